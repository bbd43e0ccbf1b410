//! `volume accept-older-data`.

use api::commands;
use api::failure::Failure;
use api::model::{VolumeState, ZeroAgain};
use api::names::object_name;
use api::names::owned_name;
use api::size::HumanSize;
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

If the keys were reverted too, run 'ringfence keys recover' next.

A new or grown volume that is still being zeroed has a map of its zeroed chunks. If that map is damaged or may be out of \
date, the new space is not served until you give --zero. Try 'unmarked' first. Snapshots that include the new space are lost.

A thin volume keeps its chunks in slabs, which it shares with other volumes. If a slab is damaged or its devices are lost \
for good, --without-lost-slabs deletes it. Its chunks then read as zeroes or as older data. Each other volume that reads a \
reverted or deleted slab loses its snapshots too, and is not served until you run this command for it."
)]
pub struct AcceptRollbackArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Continue with the copy on this device [default: a copy that was complete, unless another may be newer]
    #[arg(long, value_name = "DEVICE", value_parser = object_name)]
    pub believe: Option<String>,
    /// What to zero in a volume whose map of zeroed chunks is damaged or may be out of date
    #[arg(long, value_enum, value_name = "WHAT")]
    pub zero: Option<ZeroAgain>,
    /// Give up the slabs of a thin volume that are damaged, or whose devices are out of use
    #[arg(long)]
    pub without_lost_slabs: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// What a choice of `--zero` costs a volume with `new_bytes` of new space.
fn loss(name: &str, zero: ZeroAgain, new_bytes: u64) -> String {
    let size = HumanSize(new_bytes);
    let data = match zero {
        ZeroAgain::Unmarked => format!(
            "Volume {name} loses what guests wrote wherever its map is damaged or out of date. That can be most of its {size} of new space."
        ),
        ZeroAgain::All => {
            format!("Volume {name} loses everything that guests wrote to its {size} of new space.")
        }
        ZeroAgain::None => {
            format!("The guests of volume {name} may be able to read the data of deleted volumes.")
        }
    };
    format!(
        "{data}\nIts snapshots that include the new space are lost, and so are their views and the unfilled parts of their clones."
    )
}

pub(super) fn accept(context: &Context, args: AcceptRollbackArgs) -> Result<(), Failure> {
    let AcceptRollbackArgs {
        name,
        believe,
        zero,
        without_lost_slabs,
        yes,
    } = args;
    if !yes {
        let request = commands::VolumeShow { name: name.clone() };
        // Otherwise the daemon says why there is nothing to accept.
        let volume = context.ask(request)?;
        let older = format!(
            "Volume {name} continues with older data. Everything that was written later is lost."
        );
        let zeroed = zero
            .zip(volume.zeroing.as_ref())
            .map(|(zero, zeroing)| loss(&name, zero, zeroing.total_bytes));
        let slabs = match without_lost_slabs {
            true => Some(format!(
                "The lost and damaged slabs of volume {name} are deleted, even if their devices return. Every volume and snapshot \
                 with chunks in them loses that data."
            )),
            false => volume.thin.then(|| {
                "Every volume and snapshot with chunks in a reverted slab of this volume loses its later writes too.".to_owned()
            }).filter(|_| volume.rolled_back),
        };
        let losses = Vec::from_iter(
            volume
                .rolled_back
                .then_some(older)
                .into_iter()
                .chain(zeroed)
                .chain(slabs),
        );
        if !losses.is_empty() {
            show_first(context, &losses.join("\n"));
            confirm("the volume's name", &name)?;
        }
    }
    let request = commands::VolumeAcceptRollback {
        name,
        believe,
        zero,
        without_lost_slabs,
    };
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
            None if zero.is_none() && volume.zeroing.is_some() => format!(
                "the older data of volume {name} is accepted; its new space is not served until you run this command with --zero"
            ),
            None => format!("volume {name} is served with the data that was accepted"),
        }
    })
}
