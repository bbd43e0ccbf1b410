//! `ringfence snapshot delete`.

use api::commands;
use api::failure::Failure;
use api::model::SnapshotState;
use api::names::owned_name;
use clap::Args;
use serde_json::{Value, json};

use super::name::{self, Group, One};
use crate::Context;

/// `snapshot delete`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot delete db@monday db@tuesday
  ringfence snapshot delete --lost db

If one of several snapshots cannot be deleted, the others still are, and the command fails.")]
pub struct DeleteArgs {
    /// VOLUME@NAME, VOLUME,VOLUME@NAME or domain:DOMAIN@NAME
    #[arg(value_name = "SNAPSHOT", value_parser = name::group, required_unless_present = "lost")]
    pub snapshots: Vec<Group>,
    /// Delete the snapshots that are lost: those of this volume, or of all volumes
    #[arg(long, value_name = "VOLUME", value_parser = owned_name, conflicts_with_all = ["snapshots", "force"])]
    pub lost: Option<Option<String>>,
    /// Delete it even if a rollback to it has not ended. The volume is left with a mixture of old and new data.
    /// Likewise if a clone is being filled from it: the unfilled part of the clone is zeroed, and its own snapshots are lost
    #[arg(long)]
    pub force: bool,
}

pub(super) fn run(context: &Context, args: DeleteArgs) -> Result<(), Failure> {
    if let [only] = args.snapshots.as_slice() {
        let deleted = delete(context, only, args.force)?;
        return context
            .output
            .show(&deleted, |_| format!("snapshot {} deleted", only.name));
    }
    let all = match args.lost {
        Some(volume) => lost(context, volume)?,
        None => args.snapshots,
    };
    if all.is_empty() && !context.output.json {
        eprintln!("no snapshot is lost");
    }
    let mut last_failure = None;
    for group in &all {
        match delete(context, group, args.force) {
            Ok(mut deleted) => {
                deleted["snapshot"] = group.to_string().into();
                context
                    .output
                    .line(&deleted, || format!("snapshot {group} deleted"))?;
            }
            Err(failure) => {
                if let Some(earlier) = last_failure.replace(failure) {
                    context.output.failure(&earlier);
                }
            }
        }
    }
    last_failure.map_or(Ok(()), Err)
}

/// A snapshot that is only unavailable may return, so it is not among these.
fn lost(context: &Context, volume: Option<String>) -> Result<Vec<Group>, Failure> {
    let all = context.ask(commands::SnapshotList {
        volume,
        after: None,
        limit: None,
        tenant: None,
    })?;
    let lost = all.into_iter().filter(|it| it.state == SnapshotState::Lost);
    Ok(Vec::from_iter(lost.map(|it| Group {
        volumes: vec![it.volume],
        domain: None,
        name: it.name,
    })))
}

fn delete(context: &Context, group: &Group, force: bool) -> Result<Value, Failure> {
    let Group {
        volumes,
        domain,
        name,
    } = group.clone();
    let mut clones = match force {
        true => unfilled_clones(context, &name)?,
        false => Vec::new(),
    };
    context.ask(commands::SnapshotDelete {
        name,
        volumes,
        domain,
        force,
    })?;
    clones.retain(|clone| is_gone(context, &clone.source));
    clones.iter().for_each(UnfilledClone::warn);
    let mut deleted = json!({ "deleted": group.name });
    if !clones.is_empty() {
        deleted["broken_clones"] = clones.iter().map(|clone| clone.name.as_str()).collect();
    }
    Ok(deleted)
}

/// A clone that loses data if its snapshot is deleted by force.
struct UnfilledClone {
    name: String,
    source: String,
    left_bytes: u64,
    /// How many snapshots of its own it has.
    snapshots: usize,
}

impl UnfilledClone {
    fn warn(&self) {
        let (name, source, left) = (
            &self.name,
            &self.source,
            api::size::HumanSize(self.left_bytes),
        );
        eprintln!(
            "warning: up to {left} of clone {name} were not filled from {source} yet, and are zeroed"
        );
        if self.snapshots > 0 {
            eprintln!("warning: the snapshots of clone {name} are lost");
        }
    }
}

/// The clones that are being filled from a snapshot with this name.
fn unfilled_clones(context: &Context, name: &str) -> Result<Vec<UnfilledClone>, Failure> {
    let volumes = context.ask(commands::VolumeList::default())?;
    let clones = volumes.into_iter().filter_map(|volume| {
        let snapshot = volume
            .origin?
            .snapshot
            .filter(|it| it.ends_with(&format!("@{name}")))?;
        let job = volume
            .job
            .filter(|job| job.job == api::model::JobKind::Clone);
        Some(UnfilledClone {
            name: volume.name,
            source: snapshot,
            left_bytes: job.map_or(volume.size_bytes, |job| {
                job.total_bytes.saturating_sub(job.done_bytes)
            }),
            snapshots: volume.snapshots.map_or(0, |all| all.count),
        })
    });
    Ok(clones.collect())
}

fn is_gone(context: &Context, snapshot: &str) -> bool {
    name::one(snapshot).is_ok_and(|One { volume, name }| {
        context
            .ask(commands::SnapshotShow { volume, name })
            .is_err()
    })
}
