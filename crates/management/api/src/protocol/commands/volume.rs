//! Commands on volumes.

use std::collections::BTreeMap;

use crate::labels::Labels;
use crate::model::{self, AccessRight, Registrants, Writes};
use crate::protocol::VolumeIdentity;
use crate::protocol::arguments::{Growth, Shape, usual};
use crate::protocol::command::commands;

commands! { $
    /// Creates a volume.
    VolumeCreate {
        /// Its name.
        name: String,
        /// Capacity in bytes, a multiple of the block size.
        size_bytes: u64,
        /// The devices for the data, in this order. If empty, the pool chooses.
        #[serde(default)]
        on: Vec<String>,
        /// The devices of its private region; empty lets the pool choose.
        #[serde(default)]
        keys_on: Vec<String>,
        /// Logical block size in bytes, 512 or 4096.
        #[serde(default = "usual::block_size_bytes")]
        block_size_bytes: u32,
        /// Keep reservations over a reboot of the server even when registered with APTPL=0.
        #[serde(default)]
        persist_always: bool,
        /// When a write is acknowledged.
        #[serde(default)]
        writes: Writes,
        /// Its layout.
        #[serde(default)]
        shape: Shape,
        /// Create it with fewer copies if a device or a server is down. It gets the others automatically later.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_degraded: bool,
        /// Whether it takes space only for the chunks that are written. By default a volume is thick, and a clone is like its
        /// source.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        thin: Option<bool>,
        /// The size of a thin volume's chunks: 65536, the default, or 262144.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        chunk_bytes: Option<u32>,
        /// Its LUN. By default the pool chooses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lun: Option<u16>,
        /// The identifiers that initiators see, if the volume replaces one that was lost, or a disk of other storage.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        identity: Option<VolumeIdentity>,
        /// What counts as one registrant. The default is each session.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        registrants: Option<Registrants>,
        /// Its initial grants, as for `grant`. In a backup, none of these names is a prefix.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        grants: BTreeMap<String, AccessRight>,
        /// Its grants to prefixes, each written as `PREFIX*`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        prefix_grants: BTreeMap<String, AccessRight>,
        /// Whether every read is verified against checksums. By default the pool's setting decides. A clone also gets them
        /// if its source has them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checksums: Option<bool>,
        /// How often its copies are compared and repaired, like `30d`, or `never`. By default the pool's schedule applies.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        verify_every: Option<String>,
        /// Its labels.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: Labels,
        /// The limit of commands per second, at least 10.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        iops: Option<u64>,
        /// The limit of bytes per second, at least 1 MB.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
        /// For a volume of a tenant, the limits that the tenant cannot raise. By default, these are the two limits above.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        provider_limits: Option<crate::limits::ProviderLimits>,
        /// Its UUID, if the daemon has chosen it in advance. No client can send it.
        #[serde(skip)]
        uuid: Option<uuid::Uuid>,
    } -> model::Volume,
    route: POST "/volumes", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.allow_degraded {
                return 4;
            }
            if self.thin.is_some() || self.chunk_bytes.is_some() || self.checksums.is_some() { 3 } else { 1 }
        }
    };

    /// Lists the volumes.
    #[derive(Default)]
    VolumeList {
        /// Only those of this tenant. The daemon sets it for a tenant's request.
        #[serde(skip)]
        tenant: Option<String>,
        /// Only the volume with this UUID.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        uuid: Option<String>,
        /// Only volumes with the label `KEY=VALUE`, or with any label that has the key `KEY`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        label: Option<String>,
        /// Return only what comes after this name. With this or `limit`, the list is sorted by it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// Return at most this many.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<usize>,
    } -> Vec<model::Volume>,
    route: GET "/volumes", role: Read, runs_on: Serving;

    /// Shows one volume.
    VolumeShow {
        /// Its name.
        name: String,
    } -> model::Volume,
    route: GET "/volumes/{name}", role: Read, runs_on: Serving;

    /// Shows how an initiator or an NVMe host reaches a volume.
    VolumeConnection {
        /// Its name.
        name: String,
    } -> model::Connection,
    route: GET "/volumes/{name}/connection", role: Read, runs_on: Serving;

    /// Deletes a volume.
    VolumeDelete {
        /// Its name.
        name: String,
        /// Delete the volume even if initiators are logged in or registered.
        #[serde(default)]
        force: bool,
        /// Delete its snapshots with it. Thin clones that share their data stay. Without this, a volume with snapshots is
        /// refused.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        snapshots: bool,
        /// The UUID of the newest snapshot that the caller has seen. If the newest is another one by now, nothing is deleted,
        /// and the error is `try-again`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        newest_snapshot: Option<String>,
    } -> (),
    route: DELETE "/volumes/{name}", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.newest_snapshot.is_some() { 4 } else if self.snapshots { 3 } else { 1 }
        }
    };

    /// Makes a volume larger.
    VolumeGrow {
        /// Its name.
        name: String,
        /// The new size, or the amount to add.
        growth: Growth,
    } -> model::Volume,
    route: POST "/volumes/{name}/grow", role: Volumes, runs_on: Serving;

    /// Changes the settings of a volume. Settings that are left out do not change.
    #[derive(Default)]
    VolumeSet {
        /// Its name.
        name: String,
        /// When a write is acknowledged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        writes: Option<Writes>,
        /// What counts as one registrant.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        registrants: Option<Registrants>,
        /// Whether every read is verified against checksums. A job computes those of the existing data.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checksums: Option<bool>,
        /// How often its copies are compared and repaired: a time like `30d`, `never`, or `pool` for the pool's schedule.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        verify_every: Option<String>,
        /// The limit of commands per second, at least 10. Zero removes it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        iops: Option<u64>,
        /// The limit of bytes per second, at least 1 MB. Zero removes it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
        /// Whether every deletion and rollback of the volume is refused.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        protected: Option<bool>,
        /// From now on, keys survive a reboot of the servers even without APTPL. This cannot be turned off.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        persist_always: bool,
        /// The devices that it may use. An empty list allows any. A thin volume may get a job, which the reply has in `job`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        on: Option<Vec<String>>,
        /// The labels to set. Null removes a label. Other labels stay.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, Option<String>>,
        /// The request is a tenant's. The daemon sets this.
        #[serde(skip)]
        by_tenant: bool,
    } -> model::Volume,
    route: POST "/volumes/{name}/set", role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.on.is_some() {
                return 5;
            }
            if self.protected.is_some() || self.persist_always { 4 } else if self.checksums.is_some() { 3 } else { 1 }
        }
    };

    /// Renames a volume.
    VolumeRename {
        /// Its name.
        name: String,
        /// The new name.
        new_name: String,
    } -> model::Volume,
    route: POST "/volumes/{name}/rename", role: Volumes, runs_on: Serving;

    /// Adds a copy of the data. The reply lists the jobs, which continue in the background.
    VolumeAddMirror {
        /// The volume.
        name: String,
        /// The devices of the copy; empty lets the pool choose.
        #[serde(default)]
        on: Vec<String>,
        /// The rate limit in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> Vec<model::Job>,
    route: POST "/volumes/{name}/add-mirror", role: Operate, runs_on: Serving;

    /// Removes a copy of the data: the one named by `plex` or `on`, otherwise a detached one, otherwise the last one.
    /// For a thin volume that is a job, which the reply has in `job`.
    VolumeRemoveMirror {
        /// The volume.
        name: String,
        /// The number of the copy, starting at 0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        plex: Option<usize>,
        /// Remove the copy on this device.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        on: Option<String>,
        /// The thin volumes that share chunks with it may lose a copy too. Otherwise that is refused.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        with_related: bool,
    } -> model::Volume,
    route: POST "/volumes/{name}/remove-mirror", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.with_related { 4 } else { 1 }
        }
    };

    /// Moves a volume and its keys, or makes it thin or thick. The reply lists the jobs, which continue in the background.
    VolumeMigrate {
        /// The volume.
        name: String,
        /// The devices for the data. Required without `thin`.
        #[serde(default)]
        to: Vec<String>,
        /// True makes the volume thin, and false makes it thick. It excludes `shape`. False also excludes `to` and `keys_to`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        thin: Option<bool>,
        /// The chunk size of a volume that becomes thin: 65536, which is the default, or 262144.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        chunk_bytes: Option<u32>,
        /// The devices for the keys; empty lets the pool choose from `to`.
        #[serde(default)]
        keys_to: Vec<String>,
        /// The new layout.
        #[serde(default)]
        shape: Shape,
        /// The thin volumes that share chunks with it may lose a copy too. Otherwise that is refused.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        with_related: bool,
        /// The rate limit in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> Vec<model::Job>,
    route: POST "/volumes/{name}/migrate", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.with_related {
                return 4;
            }
            if self.thin.is_some() || self.chunk_bytes.is_some() { 3 } else { 1 }
        }
    };

    /// Compares the copies of data and keys. This can take long, and reports progress.
    VolumeVerify {
        /// The volume.
        name: String,
        /// Also overwrite copies that differ from the majority. What a checksum decides is always repaired.
        #[serde(default)]
        repair: bool,
        /// With `repair`: overwrite them with the copy on this device instead, and accept its damaged blocks as they are.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        believe: Option<String>,
    } -> model::Verified,
    route: POST "/volumes/{name}/verify", role: Operate, runs_on: Serving;

    /// Starts the verification of a volume, and does not wait. Its result goes to the event log and to health.
    VolumeVerifyStart {
        /// The volume.
        name: String,
        /// Also overwrite copies that differ from the majority. What a checksum decides is always repaired.
        #[serde(default)]
        repair: bool,
        /// With `repair`: overwrite them with the copy on this device instead, and accept its damaged blocks as they are.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        believe: Option<String>,
    } -> (),
    route: POST "/volumes/{name}/verification", role: Operate, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 4 } };

    /// Compares the copies of all volumes, one after the other. This reports progress.
    VolumeVerifyAll {
        /// Also overwrite copies that differ from the majority. What a checksum decides is always repaired.
        #[serde(default)]
        repair: bool,
    } -> model::VerifiedAll,
    route: POST "/pool/verify", role: Operate, runs_on: Serving;

    /// Ends a guest's SANITIZE that is running or has failed. The volume is then served with whatever was not erased yet.
    VolumeCancelSanitize {
        /// The volume.
        name: String,
    } -> model::Volume,
    route: POST "/volumes/{name}/cancel-sanitize", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            4
        }
    };

    /// Serves a volume with its older data, after its device went back to an older state. Everything that was written later is
    /// lost.
    VolumeAcceptRollback {
        /// The volume.
        name: String,
        /// Continue with the copy on this device. The default is a copy that was complete.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        believe: Option<String>,
        /// For a volume that is being zeroed, and whose map is damaged or may be out of date: what to zero.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zero: Option<model::ZeroAgain>,
        /// For a thin volume: give up its slabs that are damaged or on devices that are out of use, with the chunks of all
        /// volumes in them.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        without_lost_slabs: bool,
    } -> model::Volume,
    route: POST "/volumes/{name}/accept-rollback", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.without_lost_slabs { 3 } else { 1 }
        }
    };

    /// Shows where a volume is stored.
    VolumeMap {
        /// Its name.
        name: String,
        /// Show only the extent that contains this byte of the public region.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset_bytes: Option<u64>,
    } -> model::VolumeMap,
    route: GET "/volumes/{name}/map", role: Read, runs_on: Serving;
}
