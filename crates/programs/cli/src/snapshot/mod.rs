//! `ringfence snapshot ...`.

pub(crate) mod backup;
mod delete;
pub(crate) mod name;
mod receive;
pub(crate) mod schedule;
pub(crate) mod send;
pub(crate) mod text;

use std::time::Duration;

use api::commands;
use api::failure::Failure;
use api::model::{JobStatus, Progress, SnapshotChanges, SpaceLevel};
use api::names::{object_name, owned_name};
use clap::{Args, Subcommand};
use pool_model::DamagedRange;
use serde_json::json;

use self::name::{Group, One};
use crate::Context;
use crate::confirm::{confirm, show_first};
use crate::progress::Meter;

/// How often the progress of a rollback is asked for.
const LOOK: Duration = Duration::from_millis(200);

/// The commands on snapshots.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A snapshot is named VOLUME@NAME. 'create', 'delete', 'rename' and 'rollback' also take several volumes, as in \
db,log@monday, or all volumes of a fence domain, as in domain:web@monday."
)]
pub enum SnapshotCommand {
    /// Take a snapshot of one volume, or of several at one instant
    Create(CreateArgs),
    /// List snapshots, with the space that deleting each would free
    List(ListArgs),
    /// Show a snapshot
    Show(ShowArgs),
    /// Delete snapshots
    Delete(delete::DeleteArgs),
    /// Rename a snapshot
    Rename(RenameArgs),
    /// Give volumes the data of a snapshot again. Their keys, grants and newer snapshots stay
    Rollback(RollbackArgs),
    /// List the ranges that were written between two snapshots
    Changes(ChangesArgs),
    /// Copy a snapshot, or what has changed since an earlier one, to an image file or a pipe
    Send(send::SendArgs),
    /// Create a volume from an image of 'snapshot send', or bring it up to date with an increment
    Receive(receive::ReceiveArgs),
    /// The commands on backups.
    #[command(flatten)]
    Backup(backup::BackupCommand),
    /// Take snapshots regularly and delete the old ones, or list the schedules
    Schedule(schedule::ScheduleArgs),
    /// Remove a schedule. Its snapshots stay
    Unschedule(schedule::UnscheduleArgs),
}

/// `snapshot create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot create db@monday
  ringfence snapshot create db,log@monday         both at one instant
  ringfence snapshot create domain:web@monday     all volumes of a fence domain at one instant

A snapshot has what a power cut would have left at that instant. It takes space only for data that is overwritten later. If the \
pool has no room for that, the oldest snapshot is lost, so that the write succeeds.")]
pub struct CreateArgs {
    /// VOLUME@NAME, VOLUME,VOLUME@NAME or domain:DOMAIN@NAME
    #[arg(value_name = "SNAPSHOT", value_parser = name::group)]
    pub snapshots: Group,
    /// Take room for the whole volume now, so that the snapshot is never lost for lack of room. For a thin volume the room is
    /// only promised
    #[arg(long)]
    pub reserve: bool,
}

/// `snapshot list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only the snapshots of this volume
    #[arg(value_parser = owned_name)]
    pub volume: Option<String>,
}

/// `snapshot show`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// VOLUME@NAME
    #[arg(value_parser = name::one)]
    pub snapshot: One,
}

/// `snapshot rename`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot rename db@monday before-upgrade

A schedule no longer deletes a snapshot that you have renamed. Do not rename the snapshots of Proxmox or Kubernetes, which find \
them by name.")]
pub struct RenameArgs {
    /// VOLUME@NAME, VOLUME,VOLUME@NAME or domain:DOMAIN@NAME
    #[arg(value_name = "SNAPSHOT", value_parser = name::group)]
    pub snapshots: Group,
    /// The new name, alone or after the same volumes
    pub new_name: String,
}

/// `snapshot rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "Stop the guests or log them out first. The command is refused while an initiator with access is logged in.

It first takes a snapshot 'before-rollback-N' of the present data. Roll back to that one to undo it. A thin volume is \
rolled back at once. The data of a thick one is not served until its rollback has ended. That continues if you end this command, and after a restart or a failover."
)]
pub struct RollbackArgs {
    /// VOLUME@NAME, VOLUME,VOLUME@NAME or domain:DOMAIN@NAME
    #[arg(value_name = "SNAPSHOT", value_parser = name::group)]
    pub snapshots: Group,
    /// Return immediately and leave the rollback running. 'ringfence volume show VOLUME' shows its progress
    #[arg(long)]
    pub detach: bool,
    /// Take no snapshot of the present data, which is then gone for good. Only newer snapshots need room
    #[arg(long)]
    pub no_undo: bool,
    /// Allow --no-undo although the snapshot has damaged blocks where the volume is intact
    #[arg(long)]
    pub accept_damage: bool,
    /// Change nothing, and fail if the rollback would
    #[arg(long, conflicts_with = "detach")]
    pub dry_run: bool,
    /// Do not ask for confirmation of --no-undo
    #[arg(long)]
    pub yes: bool,
}

/// `snapshot changes`.
#[derive(Debug, Args)]
#[command(
    after_help = "Offsets and lengths are in bytes. A write counts with each chunk of 64 KiB that it touches."
)]
pub struct ChangesArgs {
    /// The later snapshot, as VOLUME@NAME
    #[arg(value_parser = name::one)]
    pub snapshot: One,
    /// The earlier snapshot of the same volume [default: an empty volume, which lists all ranges that may have data]
    #[arg(long, value_name = "NAME")]
    pub since: Option<String>,
}

/// Carries a snapshot command out.
pub fn run(context: &Context, command: SnapshotCommand) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Create(CreateArgs {
            snapshots:
                Group {
                    volumes,
                    domain,
                    name,
                },
            reserve,
        }) => {
            let taken = context.ask(commands::SnapshotCreate {
                name,
                volumes,
                domain,
                reserve,
            })?;
            context.output.show(&taken, |taken| {
                format!("snapshot {} taken", text::group(taken))
            })
        }
        SnapshotCommand::List(ListArgs { volume }) => {
            let snapshots = context.ask(commands::SnapshotList {
                volume,
                after: None,
                limit: None,
                tenant: None,
            })?;
            context
                .output
                .show(&snapshots, |snapshots| text::list(snapshots))
        }
        SnapshotCommand::Show(ShowArgs {
            snapshot: One { volume, name },
        }) => context.output.show(
            &context.ask(commands::SnapshotShow { volume, name })?,
            text::describe,
        ),
        SnapshotCommand::Delete(args) => delete::run(context, args),
        SnapshotCommand::Rename(args) => rename(context, args),
        SnapshotCommand::Rollback(args) => roll_back(context, args),
        SnapshotCommand::Changes(ChangesArgs { snapshot, since }) => {
            let since = since
                .map(|since| snapshot.sibling(&since))
                .transpose()
                .map_err(Failure::usage)?;
            context.output.show(
                &all_changes(context, &snapshot, since.as_deref())?,
                text::changes,
            )
        }
        SnapshotCommand::Backup(command) => backup::run(context, command),
        SnapshotCommand::Receive(args) => receive::run(context, args),
        SnapshotCommand::Send(args) => send::run(context, args),
        SnapshotCommand::Schedule(args) => schedule::set_or_list(context, args),
        SnapshotCommand::Unschedule(args) => schedule::remove(context, args),
    }
}

fn rename(context: &Context, args: RenameArgs) -> Result<(), Failure> {
    let Group {
        volumes,
        domain,
        name,
    } = args.snapshots;
    let new_name = match name::group(&args.new_name) {
        Ok(new) if new.volumes == volumes && new.domain == domain => new.name,
        Ok(_) => return Err(Failure::usage("a snapshot cannot move to another volume")),
        Err(_) => object_name(args.new_name.trim_start_matches('@')).map_err(Failure::usage)?,
    };
    let renamed = context.ask(commands::SnapshotRename {
        name: name.clone(),
        new_name,
        volumes,
        domain,
    })?;
    context.output.show(&renamed, |renamed| {
        format!("snapshot {name} renamed to {}", text::group(renamed))
    })
}

fn all_changes(
    context: &Context,
    snapshot: &One,
    since: Option<&str>,
) -> Result<SnapshotChanges, Failure> {
    let ask = |from_bytes| {
        context.ask(commands::SnapshotChanges {
            volume: snapshot.volume.clone(),
            name: snapshot.name.clone(),
            since: since.map(str::to_owned),
            from_bytes,
        })
    };
    let mut all = ask(0)?;
    while let Some(from_bytes) = all.next_bytes {
        let more = ask(from_bytes)?;
        if (&more.uuid, &more.since_uuid) != (&all.uuid, &all.since_uuid) {
            return Err(replaced());
        }
        all.ranges.extend(more.ranges);
        all.next_bytes = more.next_bytes;
    }
    Ok(all)
}

/// Two replies were about different snapshots.
fn replaced() -> Failure {
    Failure::failed("the snapshot was deleted meanwhile, and another one has its name")
        .advise("repeat the command")
}

/// Adds the field `damaged` to a result, if there is damage.
fn with_damage(mut result: serde_json::Value, damaged: &[DamagedRange]) -> serde_json::Value {
    if !damaged.is_empty() {
        result["damaged"] = json!(damaged);
    }
    result
}

fn roll_back(context: &Context, args: RollbackArgs) -> Result<(), Failure> {
    let Group {
        volumes,
        domain,
        name,
    } = args.snapshots;
    let ask = |dry_run| {
        context.ask(commands::SnapshotRollback {
            name: name.clone(),
            volumes: volumes.clone(),
            domain: domain.clone(),
            no_undo: args.no_undo,
            accept_damage: args.accept_damage,
            dry_run,
        })
    };
    let all_volumes = || -> Result<Vec<String>, Failure> {
        let Some(name) = domain.clone() else {
            return Ok(volumes.clone());
        };
        let volumes = context.ask(commands::DomainShow { name })?.volumes;
        Ok(volumes.into_iter().map(|it| it.volume).collect())
    };
    let mut damaged = Vec::new();
    for volume in all_volumes()? {
        damaged.extend(context.ask(commands::VolumeShow { name: volume })?.damaged);
    }
    damaged.retain(|range| range.snapshot.as_ref() == Some(&name));
    if !damaged.is_empty() && !context.output.json {
        eprintln!(
            "warning: the snapshot has damaged blocks, which guests cannot read after a rollback: {}",
            DamagedRange::list(&damaged)
        );
    }
    if args.no_undo && !args.dry_run && !args.yes {
        ask(true)?;
        show_first(
            context,
            &format!(
                "Everything that was written after snapshot {name} is lost, unless a newer snapshot has it."
            ),
        );
        confirm("the snapshot's name", &name)?;
    }
    let undo = ask(args.dry_run)?;

    // The warning is no reason to fail, and an older daemon reports no space.
    let is_short = || {
        context
            .ask(commands::PoolSpace {})
            .is_ok_and(|it| it.level != SpaceLevel::Good)
    };
    if !args.no_undo && !context.output.json && is_short() {
        let is_thin = |name: String| {
            context
                .ask(commands::VolumeShow { name })
                .is_ok_and(|it| it.thin)
        };
        if all_volumes().is_ok_and(|all| all.into_iter().any(is_thin)) {
            let advice = match args.dry_run {
                true => "first take a snapshot of the present data with --reserve".to_owned(),
                false => format!(
                    "run '{}' now",
                    advice::command!("snapshot hold {}", text::group(&undo))
                ),
            };
            eprintln!(
                "warning: thin volumes are short of space, and a full pool gives up the snapshot that undoes the rollback; to keep \
                 that data, {advice}"
            );
        }
    }
    if args.dry_run {
        return context
            .output
            .show(&with_damage(json!({ "possible": true }), &damaged), |_| {
                format!("the rollback to {name} is possible; nothing was changed")
            });
    }
    let undoing = match args.no_undo {
        true => "it cannot be undone".to_owned(),
        false => format!(
            "to undo it: {}",
            advice::command!("snapshot rollback {}", text::group(&undo))
        ),
    };
    if args.detach {
        return context.output.show(&undo, |_| {
            format!("the rollback to {name} has begun; {undoing}")
        });
    }
    let volumes = match args.no_undo {
        true => all_volumes()?,
        false => undo.iter().map(|it| it.volume.clone()).collect(),
    };
    wait_for_rollback(context, volumes)?;
    // One line, because it follows the lines of progress.
    context
        .output
        .line(&with_damage(json!({ "undo": undo }), &damaged), || {
            format!("rolled back to {name}; {undoing}")
        })
}

fn wait_for_rollback(context: &Context, volumes: Vec<String>) -> Result<(), Failure> {
    let mut meter = Meter::new(context.output);
    for name in volumes {
        loop {
            let volume = context.ask(commands::VolumeShow { name: name.clone() })?;
            let Some(rollback) = volume.snapshots.and_then(|it| it.rollback) else {
                break;
            };
            if let Some(reason) = rollback.stalled {
                return Err(Failure::failed(format!(
                    "the rollback of volume {} has stalled: {reason}",
                    volume.name
                ))
                .advise("the daemon keeps trying; 'ringfence status' says what to do"));
            }
            meter.show(Progress {
                volume: volume.name,
                job: "rollback".to_owned(),
                state: JobStatus::Running,
                done_bytes: rollback.done_bytes,
                total_bytes: volume.size_bytes,
                rate_bytes_per_second: None,
                eta_s: None,
            })?;
            std::thread::sleep(LOOK);
        }
    }
    Ok(())
}
