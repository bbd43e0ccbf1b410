//! `snapshot hold` and `snapshot release`, and the mark on the last snapshot that was sent.

use api::commands;
use api::failure::Failure;
use api::model::{Snapshot, SnapshotState};
use clap::Args;

use crate::Context;
use crate::output::warn;
use crate::snapshot::name::{self, Group};
use crate::snapshot::text;

/// `snapshot hold` and `snapshot release`.
#[derive(Debug, Args)]
#[command(
    after_help = "Nobody can delete a held snapshot, and no schedule does. It can still be lost if the pool has no room for its data, \
unless it was taken with --reserve.

Schedules also keep the last snapshot that 'snapshot send' has sent, because the next increment builds on it. 'release' ends that too."
)]
pub struct HoldArgs {
    /// VOLUME@NAME, VOLUME,VOLUME@NAME or domain:DOMAIN@NAME
    #[arg(value_name = "SNAPSHOT", value_parser = name::group)]
    pub snapshots: Group,
}

pub(super) fn run(context: &Context, args: HoldArgs, held: bool) -> Result<(), Failure> {
    let Group {
        volumes,
        domain,
        name,
    } = args.snapshots;
    let snapshots = context.ask(commands::SnapshotKeep {
        name,
        volumes,
        domain,
        held: Some(held),
        last_sent: (!held).then_some(false),
        base: None,
    })?;
    for lost in snapshots
        .iter()
        .filter(|it| held && it.state == SnapshotState::Lost)
    {
        let name = format!("{}@{}", lost.volume, lost.name);
        warn(&format!(
            "snapshot {name} is lost, and a hold does not bring it back; before you can delete it, run: {}",
            advice::command!("snapshot release {}", name)
        ));
    }
    let is_at_risk =
        |it: &&Snapshot| held && it.state != SnapshotState::Lost && !it.thin && !it.reserved;
    for Snapshot { volume, name, .. } in snapshots.iter().filter(is_at_risk) {
        warn(&format!(
            "a hold keeps no room, so {volume}@{name} is still lost if the pool fills up; a snapshot that is taken with \
             '{}' is not",
            advice::command!("snapshot create {}@NAME --reserve", volume)
        ));
    }
    context.output.show(&snapshots, |snapshots| {
        format!(
            "snapshot {} {}",
            text::group(snapshots),
            if held { "held" } else { "released" }
        )
    })
}

/// Has schedules keep a snapshot for the next increment, and `base` too. The image has arrived, so a failure is only a warning.
/// An older daemon does not know the request.
pub(in crate::snapshot) fn keep_for_next_increment(
    context: &Context,
    volume: &str,
    name: &str,
    base: Option<String>,
) {
    let kept = context.ask(commands::SnapshotKeep {
        name: name.to_owned(),
        volumes: vec![volume.to_owned()],
        domain: None,
        held: None,
        last_sent: Some(true),
        base,
    });
    if let Err(failure) = kept {
        eprintln!(
            "warning: a schedule may delete {volume}@{name} before the next increment, because the daemon has not marked it: {}",
            api::plain::plain(&failure.message)
        );
    }
}
