//! `ringfence pool recover`.

mod server;

use std::path::PathBuf;

use api::failure::Failure;
use api::model::PoolRecovery;
use api::server_path::STORED_PREFIX;
use clap::Args;
use pool_model::recovery::{RecoveryVersion, RecoveryVolume};

use super::super::Context;
use super::super::confirm::{confirm, show_first};
use super::super::output::{fields, table};
use super::super::place;

/// What has to be typed.
const WORD: &str = "recover";

/// `pool recover`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence pool recover /dev/disk/by-id/nvme-A --dry-run      only show what remains
  ringfence pool recover /dev/disk/by-id/nvme-A
  ringfence pool recover --lost a,c                            on the last of several servers

With --lost, the running daemon recovers a pool of several servers on this one. It shows what it will do, and then does all \
steps. The target's name and the pool's addresses stay. See docs/operators/recovery.md.

Without --lost, use this only when the pool cannot be opened because more than half of its devices are permanently lost. First try to \
bring the missing devices back, because then nothing is lost. The command works without a daemon, since the daemon exits \
when it cannot open its pool.

Changes recorded only on the missing devices are lost: revoked grants, fenced members and detached copies of data. No \
server may serve the missing devices any more. A device that returns later is never trusted; it is overwritten with the \
current state.

Afterwards, start the daemon, or import the pool on another server ('ringfence pool import'). A volume is not served \
until you choose its keys with 'ringfence keys recover VOLUME --from DEV'.")]
pub struct RecoverArgs {
    /// All remaining files or block devices of the pool. With --lost, they are needed only after a reinstallation
    #[arg(required_unless_present = "lost")]
    pub paths: Vec<PathBuf>,
    /// All other servers and the witness, separated by commas. They are removed, and must stay off
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with_all = ["from", "direct", "secret_file"])]
    pub lost: Vec<String>,
    /// Keep the snapshots, although one that was deleted or lost just before the failure may return with wrong data
    #[arg(long, requires = "lost")]
    pub keep_snapshots: bool,
    /// Continue with this server's copies even if they are known to have missed writes
    #[arg(long, requires = "lost")]
    pub accept_older_data: bool,
    /// Use the copy of the configuration on this device [default: the newest copy]
    #[arg(long, value_name = "PATH")]
    pub from: Option<PathBuf>,
    /// Show what remains, without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Bypass the page cache (O_DIRECT)
    #[arg(long)]
    pub direct: bool,
    /// File with the secret (one line) for USER in an iscsi://USER@... address
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
}

/// Carries `pool recover` out.
pub(super) fn run(context: &Context, args: &RecoverArgs) -> Result<(), Failure> {
    if !args.lost.is_empty() {
        return server::run(context, args);
    }
    let own = |path: &PathBuf| place::own(context, path);
    let paths: Vec<PathBuf> = args.paths.iter().map(own).collect::<Result<_, _>>()?;
    let from = args.from.as_ref().map(own).transpose()?;
    let secret_file = args
        .secret_file
        .as_deref()
        .map(|path| context.absolute(path))
        .transpose()?;
    let offline = context.program.open_for_recovery(
        &paths,
        from.as_deref(),
        args.direct,
        secret_file.as_deref(),
    )?;
    let mut recovery = offline.plan();
    if args.dry_run {
        return context.output.show(&recovery, describe);
    }
    show_first(context, &describe(&recovery));
    if !args.yes {
        confirm(&format!("'{WORD}'"), WORD)?;
    }
    offline.carry_out()?;
    recovery.recovered = true;
    context.output.show(&recovery, |recovery| {
        format!(
            "pool {} recovered from {}; now start the daemon, or run on another server: ringfence pool import PATH...",
            recovery.pool,
            recovery.chosen.paths.join(", ")
        )
    })
}

/// What is left, and what is lost.
fn describe(recovery: &PoolRecovery) -> String {
    let copy =
        |copy: &RecoveryVersion| format!("sequence {} on {}", copy.sequence, copy.paths.join(", "));
    let mut head = vec![
        ("Pool", recovery.pool.clone()),
        ("Recover from", copy(&recovery.chosen)),
    ];
    head.extend(
        recovery
            .others
            .iter()
            .map(|other| ("DISCARDED", copy(other))),
    );
    head.extend(
        recovery
            .unusable
            .iter()
            .map(|why| ("Not used", why.clone())),
    );
    let mut parts = vec![fields(&head)];
    if !recovery.missing.is_empty() {
        let rows = recovery.missing.iter().map(|missing| {
            let hint = if missing.exists {
                "this path exists: if it is this device, name it too"
            } else {
                ""
            };
            vec![
                missing.device.clone(),
                missing.path.clone(),
                hint.to_owned(),
            ]
        });
        parts.push(table(&["MISSING", "WAS AT", ""], &[], rows));
    }
    if recovery
        .missing
        .iter()
        .any(|it| it.path.starts_with(STORED_PREFIX))
    {
        parts.push(
            "THESE DISKS BELONG TO A POOL OF SEVERAL SERVERS. If another server still serves it, do not recover it: run\n\
             'ringfence server invite --replace NAME' there, and this server keeps its data. If all others are lost,\n\
             start the daemon and add --lost with their names: the target's name and the pool's addresses then stay."
                .to_owned(),
        );
    }
    if !recovery.volumes.is_empty() {
        let rows = recovery
            .volumes
            .iter()
            .map(|left| vec![left.name.clone(), data(left)]);
        parts.push(table(&["VOLUME", "DATA"], &[], rows));
    }
    parts.push(
        "A missing device may hold later changes. THOSE CHANGES ARE LOST: revoked grants, fenced members and detached\n\
         copies. The remaining data may then be older than the last acknowledged write. No server may serve the\n\
         missing devices any more.\n\n\
         AFTERWARDS a volume is not served until you choose its keys. First check 'ringfence grants VOLUME' and\n\
         'ringfence domain list'. Then run 'ringfence keys recover VOLUME --from DEV'."
            .to_owned(),
    );
    parts.join("\n\n")
}

fn data(left: &RecoveryVolume) -> String {
    if left.complete {
        "a complete copy is available".to_owned()
    } else {
        format!("NOT COMPLETE: needs {}", left.missing.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use api::model::MissingDevice;

    use super::*;

    #[test]
    fn what_is_left_and_what_is_lost() {
        let recovery = PoolRecovery {
            pool: "7d2c".to_owned(),
            recovered: false,
            chosen: RecoveryVersion {
                sequence: 41,
                paths: vec!["/dev/a".to_owned()],
            },
            others: vec![RecoveryVersion {
                sequence: 39,
                paths: vec!["/dev/c".to_owned()],
            }],
            unusable: vec!["/dev/d: input/output error".to_owned()],
            missing: vec![
                MissingDevice {
                    device: "d2".to_owned(),
                    path: "/dev/b".to_owned(),
                    exists: false,
                },
                MissingDevice {
                    device: "witness".to_owned(),
                    path: "/var/lib/ringfence/witness.img".to_owned(),
                    exists: true,
                },
            ],
            volumes: vec![
                RecoveryVolume {
                    name: "shared".to_owned(),
                    complete: true,
                    missing: vec!["d2".to_owned()],
                },
                RecoveryVolume {
                    name: "solo".to_owned(),
                    complete: false,
                    missing: vec!["d2".to_owned()],
                },
            ],
        };
        insta::assert_snapshot!(describe(&recovery), @r"
        Pool          7d2c
        Recover from  sequence 41 on /dev/a
        DISCARDED     sequence 39 on /dev/c
        Not used      /dev/d: input/output error

        MISSING  WAS AT
        d2       /dev/b
        witness  /var/lib/ringfence/witness.img  this path exists: if it is this device, name it too

        VOLUME  DATA
        shared  a complete copy is available
        solo    NOT COMPLETE: needs d2

        A missing device may hold later changes. THOSE CHANGES ARE LOST: revoked grants, fenced members and detached
        copies. The remaining data may then be older than the last acknowledged write. No server may serve the
        missing devices any more.

        AFTERWARDS a volume is not served until you choose its keys. First check 'ringfence grants VOLUME' and
        'ringfence domain list'. Then run 'ringfence keys recover VOLUME --from DEV'.
        ");
    }
}
