//! `ringfence pool ...`.

mod address;
pub(crate) mod backup;
mod check;
mod discard_record;
mod https;
mod reclaim;
mod recover;
mod repair;
mod set;
mod space;
mod status;
mod verify;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use api::commands;
use api::failure::Failure;
use api::model::{ChecksumsDefault, Pool, PoolChecksums, PoolVerification, Server, Status};
use api::size::HumanSize;
use clap::{Args, Subcommand};
use serde_json::json;

use super::Context;
use super::job::{self, StartArgs};
use super::output::{fields, names};
use super::place;

/// How long the restarts after a join may take.
const JOIN_PATIENCE: Duration = Duration::from_secs(60);

/// The commands on the pool.
#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// Show servers, disks, redundancy, space, jobs and problems on one screen
    Status,
    /// Show the pool's totals and settings
    Show,
    /// Show how much can be written, and what takes the space
    #[command(after_help = space::HELP)]
    Space(space::SpaceArgs),
    /// Read all data, and repair what is damaged, in one job that needs no terminal
    #[command(alias = "scrub", after_help = verify::HELP)]
    Verify(StartArgs),
    /// Change the settings for repair, thin volumes, checksums, verification and encryption
    Set(set::SetArgs),
    /// Suspend automatic repair for maintenance, and resume it
    #[command(subcommand)]
    Repair(repair::RepairCommand),
    /// Import a pool from the devices of another server, or a pool that was exported here
    Import(ImportArgs),
    /// Stop serving the pool and release its devices, so that another server can import it
    Export(ExportArgs),
    /// The same as 'server join'
    #[command(hide = true)]
    Join(JoinArgs),
    /// Give every volume that is on one server a copy on another server, while guests use it
    Protect(StartArgs),
    /// The same as 'server leave'
    #[command(hide = true)]
    Leave,
    /// Manage the pool's IP addresses, which move to the active server
    #[command(subcommand)]
    Address(address::AddressCommand),
    /// Serve the web UI, the API and the agent port on the network, with the pool's own CA
    #[command(subcommand)]
    Https(https::HttpsCommand),
    /// Check the tables of thin volumes in a pool that is not served, and show who reads a sector
    Check(check::CheckArgs),
    /// Recover the pool from devices that have no majority, when the others are permanently lost
    Recover(recover::RecoverArgs),
    /// After a recovery, let the pool erase the chunks that no thin volume reads
    Reclaim(reclaim::ReclaimArgs),
    /// Delete a record of the pool that 'ringfence health' reports as unreadable
    DiscardRecord(discard_record::DiscardArgs),
    /// Back up the pool's configuration: volumes, identifiers, grants and domains
    Backup(backup::BackupArgs),
    /// Restore the configuration from a backup onto empty devices
    Restore(backup::RestoreArgs),
}

/// `pool import`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence pool import /dev/disk/by-id/nvme-A /dev/disk/by-id/nvme-B

The devices hold everything: volumes, grants and keys. Name all of the devices; a minority may be missing. A device that \
belongs to another pool, or that is out of date, is never trusted. The daemon must not have a pool yet.")]
pub struct ImportArgs {
    /// The files or block devices of the pool
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
    /// Bypass the page cache (O_DIRECT). That is the default for block devices, and for files on ext4 and XFS
    #[arg(long)]
    pub direct: bool,
    /// Use the page cache. Cached volumes and repeated reads are faster with it, and durable writes are slower
    #[arg(long, conflicts_with = "direct")]
    pub page_cache: bool,
    /// File with the secret (one line) for USER in an iscsi://USER@... address
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
}

/// `server join`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence server join --invitation rf1-...      the line that 'ringfence server invite' printed
  ringfence server join iscsi://san/iqn.2026-11.com.example:disks/0 \\
      iscsi://san/iqn.2026-11.com.example:disks/1

With an invitation, this computer becomes a server or a witness of a pool of local disks. See docs/operators/two-servers.md.

On shared disks, this is the only command that the second server needs. Both servers must reach the devices. This \
server becomes a standby now and after every restart. See 'ringfence server list' and docs/operators/shared-disks.md.

On a standby, the command adds the path or the secret of a device that was added to the pool later.")]
pub struct JoinArgs {
    /// The devices of a pool on shared disks
    #[arg(required_unless_present = "invitation")]
    pub paths: Vec<PathBuf>,
    /// The invitation from 'ringfence server invite'
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["paths", "secret_file"])]
    pub invitation: Option<String>,
    /// File with the secret (one line) for USER in an iscsi://USER@... address
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
}

/// `pool export`.
#[derive(Debug, Args)]
#[command(
    after_help = "Export is refused while initiators are logged in. When the command returns, all data is on the devices \
and the devices are closed. Like a restart of the daemon, a clean export keeps registrations that were made without APTPL."
)]
pub struct ExportArgs {
    /// Export even if initiators are logged in. Their in-flight I/O is drained, and further I/O fails
    #[arg(long)]
    pub force: bool,
}

/// Carries a pool command out.
pub fn run(context: &Context, command: PoolCommand) -> Result<(), Failure> {
    match command {
        PoolCommand::Show => {
            let pool = context.ask(commands::PoolShow {})?;
            let verified = match context.output.json {
                true => None,
                false => context.ask_if_known(commands::PoolVerifyShow {})?,
            };
            context
                .output
                .show(&pool, |pool| describe(pool, verified.as_ref()))
        }
        PoolCommand::Status => status::run(context),
        PoolCommand::Space(args) => space::run(context, &args),
        PoolCommand::Verify(args) => verify::run(context, &args),
        PoolCommand::Https(command) => https::run(context, command),
        PoolCommand::Set(args) => set::run(context, args),
        PoolCommand::Repair(command) => repair::run(context, &command),
        PoolCommand::Protect(start) => {
            let jobs = context.ask(commands::PoolProtect {
                rate_bytes_per_second: start.rate,
            })?;
            job::started_or(
                context,
                &jobs,
                start.detach,
                "every volume has copies on two servers already",
            )
        }
        PoolCommand::Join(JoinArgs {
            invitation: Some(invitation),
            ..
        }) => {
            let computers = context.ask(commands::PoolAccept { invitation })?;
            wait_until_joined(context)?;
            context.output.show(&computers, |computers| {
                let all: Vec<String> = computers.iter().map(|it| format!("{} ({})", it.name, it.role)).collect();
                format!("this computer has joined the pool, which has {}; 'ringfence server list' on a server shows its state", all.join(", "))
            })
        }
        PoolCommand::Join(args) => {
            let paths = args
                .paths
                .iter()
                .map(|path| place::own(context, path))
                .collect::<Result<_, _>>()?;
            let request = commands::PoolJoin {
                paths,
                secret_file: args
                    .secret_file
                    .as_deref()
                    .map(|path| context.absolute(path))
                    .transpose()?,
            };
            let servers = context.ask(request)?;
            context.output.show(&servers, |servers| match servers.is_empty() {
                true => "this server is now a standby; no server is active, so it will take over in a moment"
                    .to_owned(),
                false => format!("this server is now a standby\n\n{}", super::server_table::list(&Server::list(servers, &[]))),
            })
        }
        PoolCommand::Address(command) => address::run(context, command),
        PoolCommand::Leave => {
            context.ask(commands::PoolLeave {})?;
            context.output.show(&json!({ "left": true }), |_| {
                "this computer no longer shares a pool with other servers".to_owned()
            })
        }
        PoolCommand::Import(args) => {
            let paths = args
                .paths
                .iter()
                .map(|path| place::own(context, path))
                .collect::<Result<_, _>>()?;
            let request = commands::PoolImport {
                paths,
                direct: args.direct,
                page_cache: args.page_cache,
                secret_file: args
                    .secret_file
                    .as_deref()
                    .map(|path| context.absolute(path))
                    .transpose()?,
            };
            let pool = context.ask(request)?;
            context.output.show(&pool, |pool| {
                format!(
                    "pool {} imported: {} devices, {} volumes\n\n{}",
                    uuid(pool),
                    pool.devices.len(),
                    pool.volumes,
                    describe(pool, None)
                )
            })
        }
        PoolCommand::Check(args) => check::run(context, args),
        PoolCommand::DiscardRecord(args) => discard_record::run(context, args),
        PoolCommand::Reclaim(args) => reclaim::run(context, &args),
        PoolCommand::Recover(args) => recover::run(context, &args),
        PoolCommand::Backup(args) => backup::backup(context, &args),
        PoolCommand::Restore(args) => backup::restore(context, &args),
        PoolCommand::Export(ExportArgs { force }) => {
            let pool = context.ask(commands::PoolExport { force })?;
            context.output.show(&pool, |pool| {
                format!(
                    "pool {} exported; import it with: ringfence pool import PATH...",
                    uuid(pool)
                )
            })
        }
    }
}

/// After a join this daemon restarts, and at the first join the active server does too. The next command needs both.
fn wait_until_joined(context: &Context) -> Result<(), Failure> {
    let deadline = Instant::now() + JOIN_PATIENCE;
    loop {
        // A standby lists the computers also while no server is active. A witness is healthy once one is.
        let is_ready = |status: &Status| {
            status.reactors == 0
                && (status.computers.iter().any(|it| it.serving)
                    || status.servers.is_empty()
                        && status
                            .health
                            .as_ref()
                            .is_some_and(|it| it.problems.is_empty()))
        };
        match context.ask(commands::Status {}) {
            Ok(status) if is_ready(&status) => return Ok(()),
            _ if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            _ => {
                return Err(Failure::failed(
                    "this computer has joined the pool, but does not reach the active server",
                )
                .advise("check 'ringfence health' here and on that server; do not join again"));
            }
        }
    }
}

fn uuid(pool: &Pool) -> &str {
    pool.uuid.as_deref().unwrap_or("-")
}

fn checksum_rows(checksums: &PoolChecksums) -> [(&'static str, String); 2] {
    let which = match (checksums.default, checksums.withheld) {
        (ChecksumsDefault::Off, _) => "off for new volumes",
        (_, true) => "withheld from new volumes until every server is upgraded",
        (ChecksumsDefault::Mirrored, false) => "on for new mirrored volumes",
        (ChecksumsDefault::On, false) => "on for all new volumes",
    };
    let cache = HumanSize(checksums.cache_bytes);
    let schedule = checksums.verify_every_s.map_or_else(
        || "only volumes with a schedule of their own".to_owned(),
        |every_s| format!("every {}", api::time::seconds_text(every_s)),
    );
    [
        ("Checksums", format!("{which}; cache of {cache}")),
        ("Verification", schedule),
    ]
}

fn dirty_limit_row(pool: &Pool) -> Option<(&'static str, String)> {
    let text = api::model::dirty_limit_text(pool.dirty_limit_bytes?, pool.dirty_unlimited);
    Some(("Dirty limit", text))
}

fn encryption_row(pool: &Pool) -> (&'static str, String) {
    let setting = match pool.require_encryption {
        true => "required: plain devices are refused",
        false => "not required",
    };
    ("Encryption", setting.to_owned())
}

fn describe(pool: &Pool, verified: Option<&PoolVerification>) -> String {
    if pool.uuid.is_none() {
        return "no pool; create one with: ringfence device add NAME PATH, or import one with: ringfence pool import PATH...\n\
                A reinstalled server joins its pool again instead; on the active server, run: ringfence server invite --replace NAME"
            .to_owned();
    }
    let mut rows = vec![
        ("Pool", uuid(pool).to_owned()),
        ("State", pool.state.to_string()),
        ("Devices", names(&pool.devices)),
    ];
    let bad = [
        ("Devices missing or failed", &pool.devices_missing),
        ("Volumes not served", &pool.volumes_not_served),
        ("Volumes failed", &pool.volumes_failed),
        ("Volumes degraded", &pool.volumes_degraded),
        ("Volumes in resync", &pool.volumes_resync),
    ];
    rows.extend(
        bad.into_iter()
            .filter(|(_, list)| !list.is_empty())
            .map(|(name, list)| (name, names(list))),
    );
    let config = &pool.config;
    rows.extend([
        ("Volumes", pool.volumes.to_string()),
        ("Size", HumanSize(pool.size_bytes).to_string()),
        ("Used", HumanSize(pool.used_bytes).to_string()),
        ("Free", HumanSize(pool.free_bytes).to_string()),
        (
            "Configuration",
            format!(
                "{} of {} copies current, {} needed",
                config.current, config.of, config.needed
            ),
        ),
    ]);
    rows.extend(pool.config_space.as_ref().map(|space| {
        let (percent, size) = (space.used_percent(), HumanSize(space.size_bytes));
        ("Config space", format!("{percent}% of {size} used"))
    }));
    let space = pool.space.as_ref().filter(|space| space.thin_volumes > 0);
    rows.extend(space.map(|space| {
        let text = format!(
            "{}; 'ringfence pool space' shows what they use and are promised",
            space.thin_volumes
        );
        ("Thin volumes", text)
    }));
    rows.extend(pool.repair.iter().flat_map(repair::rows));
    rows.extend(pool.checksums.iter().flat_map(checksum_rows));
    rows.extend(verified.into_iter().flat_map(verify::rows));
    rows.extend(dirty_limit_row(pool));
    rows.extend(pool.require_encryption.then(|| encryption_row(pool)));
    fields(&rows)
}

#[cfg(test)]
mod tests {
    use api::model::{PoolState, Quorum};

    use super::*;

    #[test]
    fn a_pool_in_words() {
        let pool = Pool {
            uuid: Some("7d2c".to_owned()),
            backups: Vec::new(),
            state: PoolState::Degraded,
            devices: vec!["d1".to_owned(), "d2".to_owned(), "d3".to_owned()],
            devices_missing: vec!["d2".to_owned()],
            volumes: 2,
            volumes_not_served: Vec::new(),
            volumes_failed: Vec::new(),
            volumes_degraded: vec!["shared".to_owned()],
            volumes_resync: vec!["db".to_owned()],
            size_bytes: 3 << 30,
            used_bytes: 1 << 30,
            free_bytes: 2 << 30,
            config: Quorum {
                current: 2,
                of: 3,
                needed: 2,
            },
            config_space: None,
            dirty_limit_bytes: None,
            dirty_unlimited: false,
            repair: None,
            require_encryption: false,
            checksums: None,
            space: None,
        };
        insta::assert_snapshot!(describe(&pool, None), @r"
        Pool                       7d2c
        State                      degraded
        Devices                    d1,d2,d3
        Devices missing or failed  d2
        Volumes degraded           shared
        Volumes in resync          db
        Volumes                    2
        Size                       3 GiB
        Used                       1 GiB
        Free                       2 GiB
        Configuration              2 of 3 copies current, 2 needed
        ");
    }
}
