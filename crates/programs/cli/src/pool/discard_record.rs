//! `pool discard-record`.

use api::commands;
use api::failure::Failure;
use clap::Args;

use crate::Context;
use crate::confirm::{confirm, show_first};

/// `pool discard-record`.
#[derive(Debug, Args)]
#[command(
    after_help = "If a newer version of ringfence has written the record, run that version instead.

Afterwards:
  target-ports   Restart the daemon. It numbers its portals by position, so guests may have to register again.
  boots          A guest that is fenced can return once without a restart.
  certificates   Give each member of that fence domain a new certificate.
  repair         Turn automatic repair on again with 'ringfence pool set --repair-after 10m'.
  backups        Make a backup."
)]
pub struct DiscardArgs {
    /// The record
    #[arg(value_parser = ["target-ports", "boots", "certificates", "repair", "backups"])]
    pub record: String,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

pub(super) fn run(
    context: &Context,
    DiscardArgs { record, yes }: DiscardArgs,
) -> Result<(), Failure> {
    if !yes {
        show_first(
            context,
            "The record is deleted for good, even if another version could read it.",
        );
        confirm("the record's name", &record)?;
    }
    let done = format!(
        "record {record} is discarded; 'ringfence pool discard-record --help' says what to do next"
    );
    let pool = context.ask(commands::PoolDiscardRecord { record })?;
    context.output.show(&pool, |_| done.clone())
}
