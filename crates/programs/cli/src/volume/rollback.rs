//! `volume accept-older-data`.

use api::commands;
use api::failure::Failure;
use api::model::VolumeState;
use api::names::object_name;
use api::names::owned_name;
use clap::Args;

use super::super::Context;
use super::super::confirm::{confirm, show_first};

/// `volume accept-older-data`.
#[derive(Debug, Args)]
#[command(
    after_help = "A volume is not served when a disk was reverted to an older state, such as a snapshot, and no other \
complete copy is available. If a missing device has a current copy, bring that device back instead. The volume is then \
served automatically.

This command discards everything that was written after the older state. Stop the guests first, because their caches do \
not match the older data. A volume that was created, grown or moved after the snapshot holds whatever was in its place \
then, possibly data of a deleted volume. Delete such a volume instead.

If the keys were reverted too, run 'ringfence keys recover' next."
)]
pub struct AcceptRollbackArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Continue with the copy on this device [default: a copy that was complete, unless another may be newer]
    #[arg(long, value_name = "DEVICE", value_parser = object_name)]
    pub believe: Option<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

pub(super) fn accept(context: &Context, args: AcceptRollbackArgs) -> Result<(), Failure> {
    let AcceptRollbackArgs { name, believe, yes } = args;
    if !yes {
        let request = commands::VolumeShow { name: name.clone() };
        // Otherwise the daemon says why there is nothing to accept.
        if context.ask(request)?.rolled_back {
            let loss = format!(
                "Volume {name} continues with older data. Everything that was written later is lost."
            );
            show_first(context, &loss);
            confirm("the volume's name", &name)?;
        }
    }
    let request = commands::VolumeAcceptRollback { name, believe };
    let volume = context.ask(request)?;
    context.output.show(&volume, |volume| {
        let name = &volume.name;
        match volume
            .reason
            .as_ref()
            .filter(|_| volume.state != VolumeState::Online)
        {
            Some(reason) => format!(
                "the older data of volume {name} is accepted; it is not served yet: {reason}"
            ),
            None => format!("volume {name} is served with the data that was accepted"),
        }
    })
}
