//! `pool reclaim`.

use api::commands;
use api::failure::Failure;
use clap::Args;

use crate::Context;
use crate::confirm::{confirm, show_first};

/// `pool reclaim`.
#[derive(Debug, Args)]
#[command(
    after_help = "After 'pool recover', or when the whole pool was reverted, the configuration may be older than the data of \
the thin volumes. The disks can then hold chunks of volumes and snapshots that it does not list. So the pool erases no chunk, \
and deleting a thin volume or its snapshots frees no space, until you run this command.

Run it when you have checked the volumes, and will not look for a newer copy of the configuration."
)]
pub struct ReclaimArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

pub(super) fn run(context: &Context, args: &ReclaimArgs) -> Result<(), Failure> {
    if !args.yes {
        if !context.ask(commands::PoolSpace {})?.reclaim_held {
            return Err(Failure::usage(
                "the pool already reclaims the space of thin volumes by itself; nothing to do",
            ));
        }
        show_first(
            context,
            "All chunks that no listed volume and no good snapshot reads are erased for good.",
        );
        confirm("'reclaim'", "reclaim")?;
    }
    let pool = context.ask(commands::PoolReclaim {})?;
    context.output.show(&pool, |_| {
        "the pool reclaims the space of thin volumes again".to_owned()
    })
}
