//! Commands on the pool as a whole.

use std::path::PathBuf;

use crate::model::{self};
use crate::protocol::Backup;
use crate::protocol::arguments::has_stonith;
use crate::protocol::command::commands;

commands! { $
    /// Shows the pool.
    PoolShow {} -> model::Pool,
    route: GET "/pool", role: Read, runs_on: Serving;

    /// Shows what is used, shared, promised and free, and the room for new volumes.
    PoolSpace {} -> model::PoolSpace,
    route: GET "/pool/space", role: Read, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            3
        }
    };

    /// Lists the volumes and the snapshots that take the most space.
    PoolLargest {
        /// How many of each. The default is 10.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<usize>,
    } -> model::Largest,
    route: GET "/pool/space/largest", role: Read, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 4 } };

    /// Shows when the pool was verified, and what was found.
    PoolVerifyShow {} -> model::PoolVerification,
    route: GET "/pool/verification", role: Read, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 4 } };

    /// Starts one job that verifies and repairs all volumes, unless it is running. It continues after a restart or a failover.
    PoolVerifyStart {
        /// The rate limit in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> model::Job,
    route: POST "/pool/verification", role: Operate, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 4 } };

    /// Changes the settings of the pool. At least one must be given, and the others do not change.
    PoolSet {
        /// How long a device must be failed or missing before its copies are rebuilt, such as `10m` (1s to 30d), or `never`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        repair_after: Option<String>,
        /// How much a pool with thin volumes may promise, in percent of its size, such as `300%`, or `unlimited`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        overcommit: Option<String>,
        /// The part of the space in use at which a pool with thin volumes warns, such as `80%`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        warn_at: Option<String>,
        /// Whose snapshots a full pool may give up for a write to a thin volume.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        give_up_snapshots: Option<model::GiveUpSnapshots>,
        /// Whether only encrypted devices may be added. It cannot be turned on until all devices are encrypted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        require_encryption: Option<bool>,
        /// Which new volumes get checksums.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checksums: Option<model::ChecksumsDefault>,
        /// The memory for cached checksums, from 256 KiB to 64 GiB. With 0, it follows the server's memory.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checksum_cache_bytes: Option<u64>,
        /// How often the volumes without a schedule of their own are verified, such as `30d`, or `never`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        verify_every: Option<String>,
        /// The most data that has to be compared after a crash, from 16 MiB to 64 TiB.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        dirty_limit_bytes: Option<u64>,
        /// Lifts that limit for volumes that have checksums and current copies on two servers. Without `dirty_limit_bytes`, the
        /// other volumes get 8 GiB. `dirty_limit_bytes` alone ends this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        dirty_unlimited: bool,
    } -> model::Pool,
    route: POST "/pool/set", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.dirty_unlimited {
                return 6;
            }
            if self.give_up_snapshots.is_some() || self.dirty_limit_bytes.is_some() {
                return 4;
            }
            let is_of_checksums = self.checksums.is_some() || self.checksum_cache_bytes.is_some() || self.verify_every.is_some();
            let is_of_space = self.overcommit.is_some() || self.warn_at.is_some();
            if is_of_checksums || is_of_space || self.require_encryption.is_some() { 3 } else { 1 }
        }
    };

    /// Suspends automatic repair.
    PoolRepairSuspend {} -> model::Pool,
    route: POST "/pool/repair/suspend", role: Operate, runs_on: Serving;

    /// Ends a suspension of automatic repair, and allows repairs that were cancelled.
    PoolRepairResume {} -> model::Pool,
    route: POST "/pool/repair/resume", role: Operate, runs_on: Serving;

    /// After a recovery of the pool, lets it erase the chunks that no thin volume and no snapshot reads.
    PoolReclaim {} -> model::Pool,
    route: POST "/pool/reclaim", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            3
        }
    };

    /// Deletes a record of the pool that cannot be read, so that what depends on it starts again without it.
    PoolDiscardRecord {
        /// The record, as the problem `record-unreadable` names it.
        record: String,
    } -> model::Pool,
    route: POST "/pool/discard-record", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            4
        }
    };

    /// Imports the pool on these devices. The daemon must have no pool.
    PoolImport {
        /// The absolute paths of the pool's devices.
        paths: Vec<PathBuf>,
        /// Bypass the page cache (O_DIRECT). That is the default for block devices, and for files on ext4 and XFS.
        #[serde(default)]
        direct: bool,
        /// Use the page cache instead.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        page_cache: bool,
        /// The secret for network disks, as for `device-add`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secret_file: Option<PathBuf>,
    } -> model::Pool,
    route: POST "/pool/import", role: Operate, runs_on: Serving, rules: {
        fn only_local(&self) -> Option<&'static str> {
            self.secret_file.is_some().then_some("files with secrets can be read")
        }

        fn disks(&self) -> &[PathBuf] {
            &self.paths
        }
    };

    /// Releases the pool. The reply shows the pool as it was.
    PoolExport {
        /// Export the pool even if initiators are logged in.
        #[serde(default)]
        force: bool,
    } -> model::Pool,
    route: POST "/pool/export", role: Operate, runs_on: Serving;

    /// Returns the configuration needed to create the pool again. It has no data and no keys.
    PoolBackup {
        /// Include the options of fence agents, which may contain passwords.
        #[serde(default)]
        secrets: bool,
    } -> Backup,
    route: GET "/pool/backup", role: Read, runs_on: Serving, rules: {
        fn only_local(&self) -> Option<&'static str> {
            self.secrets.then_some("secrets can be shown")
        }
    };

    /// Records that a backup has begun or ended, so that `health` can warn. `ringfence backup create` sends it.
    BackupNote {
        /// The directory, as an absolute path of at most 1,024 bytes.
        directory: String,
        /// Which volumes are backed up, in words. Each choice has its own record.
        volumes: String,
        /// `health` warns when the last good backup is older. Without it, it never does.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        warn_after_s: Option<u32>,
        /// How long the backup has taken. Without it, the backup has only begun.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        took_s: Option<u32>,
        /// With `took_s`: why it has failed, if it has.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failure: Option<String>,
    } -> (),
    route: POST "/pool/backups", role: Operate, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 6 } };

    /// Ends the warnings about the backups to a directory. Its files stay.
    BackupForget {
        /// The directory.
        directory: String,
    } -> (),
    route: POST "/pool/backups/forget", role: Operate, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 6 } };

    /// Creates the volumes and domains of a backup on empty devices.
    PoolRestore {
        /// The backup to restore.
        backup: Box<Backup>,
        /// Only check whether the backup can be restored.
        #[serde(default)]
        dry_run: bool,
    } -> model::Restore,
    route: POST "/pool/restore", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.backup.lowest_version() >= 4 || self.backup.all_volumes().any(|it| it.allow_degraded) { 4 } else { 1 }
        }

        fn only_local(&self) -> Option<&'static str> {
            let mut members = self.backup.domains.iter().flat_map(|domain| domain.members.values());
            members.any(has_stonith).then_some("fence agents (stonith:) can be set")
        }
    };
}
