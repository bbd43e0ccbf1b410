//! Features that not every version knows, and whether they may be written to the pool.
//!
//! The servers of a shared pool are upgraded one at a time, and each must still be able to take the pool over. So a feature is
//! written only when every server understands it.

use std::collections::BTreeSet;

use block::BlockDevice;
use pool_config::{Change, DocumentRecord, NEED_KIND, VolumeRecord};

use super::{Inner, Pool, PoolError, documents};

/// Defines [`Feature`] from one row for each: its name between servers, and its words in an error.
macro_rules! features {
    ($($(#[$about:meta])* $feature:ident: $name:literal, $words:literal;)*) => {
        /// Something stored in a pool that an older version would refuse, ignore or leave out of date.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$about])* $feature,)*
        }

        impl Feature {
            /// All that this version understands.
            pub const ALL: [Feature; [$($name),*].len()] = [$(Feature::$feature),*];

            /// The name under which servers report it to each other.
            pub fn name(self) -> &'static str {
                match self { $(Feature::$feature => $name,)* }
            }

            /// How an error names it.
            pub(super) fn in_words(self) -> &'static str {
                match self { $(Feature::$feature => $words,)* }
            }
        }
    };
}

features! {
    /// Counters that show when a disk was reverted.
    DeviceCounters: "device-counters", "the detection of reverted disks";
    /// Grants to all initiators whose names begin with a prefix.
    PrefixGrants: "prefix-grants", "grants to a prefix";
    /// The settings and jobs of automatic repair.
    AutomaticRepair: "automatic-repair", "automatic repair";
    /// Tokens, webhooks and CHAP accounts that are stored in the pool.
    PoolCredentials: "pool-credentials", "credentials in the pool";
    /// Devices that are the local disks of several servers.
    Computers: "machines", "pools of local disks";
    /// Snapshots of volumes, and their stores.
    Snapshots: "snapshots", "snapshots";
    /// Clones and views of snapshots.
    Clones: "clones", "clones and views";
    /// Snapshots of a clone that is not filled yet.
    CloneSnapshots: "clone-snapshots", "snapshots of a clone that is not filled yet";
    /// Volumes that are filled from an image, and identities that are kept from other storage.
    Imports: "imports", "images and identities from other storage";
    /// Scheduled verification, and the checksums that it keeps.
    Checksums: "checksums", "scheduled verification";
    /// NVMe hosts as registrants, members and accounts, and pool addresses that serve NVMe.
    Nvme: "nvme", "NVMe";
    /// Labels of volumes.
    Labels: "labels", "labels";
    /// Receipts of requests with idempotency keys.
    Receipts: "receipts", "idempotency keys";
    /// The rule that only encrypted devices may be added.
    RequiredEncryption: "required-encryption", "required encryption";
    /// Tenants.
    Tenants: "tenants", "tenants";
    /// Rate limits of volumes.
    Limits: "limits", "rate limits";
    /// Volumes whose size is not a multiple of 4096.
    ExactSizes: "exact-sizes", "sizes that are not a multiple of 4096";
    /// Holds on snapshots.
    Holds: "holds", "holds on snapshots";
    /// Volumes that initiators know by an EUI-64.
    Eui64: "eui-64", "volumes with an EUI-64";
    /// Webhooks with a template for their body.
    AlertTemplates: "alert-templates", "templates of webhooks";
    /// New space that is zeroed in the background.
    Zeroing: "zeroing", "zeroing in the background";
    /// Transfers that continue after a restart or a failover.
    ResumableTransfers: "resumable-transfers", "transfers that resume";
    /// Jobs that wait for another job or for a device.
    QueuedJobs: "queued-jobs", "queued jobs and copies that are added later";
    /// Thin volumes, their slabs and their branches.
    Thin: "thin", "thin volumes";
    /// The setting for the snapshots of a full pool, and conversions that also move their volume.
    ThinRoom: "thin-room", "--give-up-snapshots, and --thin with --to";
    /// The checksums that every read verifies.
    BlockChecksums: "block-checksums", "checksums";
    /// Other sites, and the volumes that are replicated between them.
    Replicas: "replicas", "replication";
    /// Standbys forward their portals, and each server has target ports of its own.
    Paths: "paths", "paths through a standby";
    /// Suspended tenants, and the devices and the least number of copies of a tenant.
    TenantRules: "tenant-rules", "suspending a tenant, or giving it devices or copies";
    /// Metadata that is stored twice on a device.
    DuplicateMetadata: "duplicate-metadata", "metadata that is stored twice";
    /// The fields of a replica group that version 0.2.0 cannot read.
    ReplicaRules: "replica-rules", "the newer settings of replica groups";
    /// Region logs that list active extents and missed ranges.
    ExtentLog: "extent-log", "the write log of large volumes";
    /// Volumes that are protected from deletion and rollback.
    Protection: "protection", "protected volumes";
    /// Credentials whose old removals are forgotten.
    CredentialGenerations: "credential-generations", "forgetting removed credentials";
    /// Fence domains that decide their members' preempts.
    FenceOnPreempt: "fence-on-preempt", "--fence-on-preempt";
    /// Schedules of snapshots for all volumes that match a prefix or a label.
    MatchingSchedules: "matching-schedules", "schedules for a prefix or a label";
    /// The settings for HTTPS and the agent port, with the certificate of the pool's own CA.
    PoolHttps: "pool-https", "HTTPS with the pool's own CA";
    /// Standbys keep lists of announced writes, so that a failover is exact however much is dirty. Nothing is stored for it.
    AnnouncedWrites: "announced-writes", "an unlimited dirty limit";
}

impl Feature {
    /// Whether `document` is the one with which [`Pool::set_needed`] has recorded this feature.
    pub fn is_needed_by(self, document: &DocumentRecord) -> bool {
        document.kind == NEED_KIND && document.name == self.need()
    }

    /// The name under which a record demands it of its reader. An older version can ignore the counters themselves, but not
    /// that a volume is held because its disk was reverted.
    fn need(self) -> &'static str {
        match self {
            Feature::DeviceCounters => "rolled-back",
            other => other.name(),
        }
    }
}

/// What is known about the features of a pool.
#[derive(Debug, Default)]
pub(super) struct Features {
    /// The features that some server does not understand; `None` until the daemon has set them.
    withheld: parking_lot::Mutex<Option<BTreeSet<Feature>>>,
    /// The features in use, and the sequence of the configuration that they were found in.
    in_use: parking_lot::Mutex<Option<(u64, BTreeSet<Feature>)>>,
}

impl<D: BlockDevice> Pool<D> {
    /// Whether every server of the pool understands `feature`. In a pool that is not shared this is always true. In a shared
    /// pool it is false until [`Pool::withhold`] has been called.
    pub fn may_write(&self, feature: Feature) -> bool {
        match &*self.features.withheld.lock() {
            Some(withheld) => !withheld.contains(&feature),
            None => !self.life.is_server(),
        }
    }

    /// Refuses a feature that some server does not understand. `in_words` names it for the operator.
    ///
    /// # Errors
    /// [`PoolError::ServerTooOld`].
    pub fn require(&self, feature: Feature, in_words: &'static str) -> Result<(), PoolError> {
        match self.may_write(feature) {
            true => Ok(()),
            false => Err(PoolError::ServerTooOld { feature: in_words }),
        }
    }

    /// Refuses changes of volumes with which the pool would begin to use a withheld feature. A command checks its feature when it
    /// begins, and an older server may join before it commits. A feature that any record needs already is never refused.
    pub(super) fn check_first_use(
        &self,
        inner: &Inner<D>,
        changes: &[Change],
    ) -> Result<(), PoolError> {
        let config = inner.config()?;
        let mut added = BTreeSet::new();
        for change in changes {
            if let Change::Volume(record) = change {
                let before = config
                    .volumes
                    .get(&record.uuid)
                    .map(VolumeRecord::needs)
                    .unwrap_or_default();
                added.extend(
                    record
                        .needs()
                        .into_iter()
                        .filter(|need| !before.contains(need)),
                );
            }
        }
        // A volume on a reverted disk must be held, whatever the other servers understand.
        added.remove(Feature::DeviceCounters.need());
        for feature in Feature::ALL {
            if added.contains(feature.need())
                && !self.may_write(feature)
                && !config.needs().contains(feature.need())
            {
                return Err(PoolError::ServerTooOld {
                    feature: feature.in_words(),
                });
            }
        }
        Ok(())
    }

    /// Sets the features that some server does not understand. The daemon calls it before the keeper starts, and whenever the
    /// servers change.
    pub fn withhold(&self, features: BTreeSet<Feature>) {
        let formats =
            || [Feature::DuplicateMetadata, Feature::ExtentLog].map(|it| self.may_write(it));
        let before = formats();
        *self.features.withheld.lock() = Some(features);
        let budget = &self.keeper.reports().active_budget;
        budget.set_servers_keep_lists(self.may_write(Feature::AnnouncedWrites));
        if formats() != before {
            // The keeper converts what has an older format.
            self.volumes_and_stores()
                .iter()
                .for_each(|it| it.mark_changed());
        }
    }

    /// Records whether the pool as a whole needs `feature`. While it does, a version without that feature refuses to open it.
    ///
    /// # Errors
    /// As for `put`.
    pub async fn set_needed(&self, feature: Feature, is_needed: bool) -> Result<(), PoolError> {
        match (
            is_needed,
            documents::get(self, NEED_KIND, feature.need()).await,
        ) {
            (true, None) => documents::keep(self, NEED_KIND, feature.need(), Vec::new()).await,
            (false, Some(document)) => documents::remove(self, document.uuid).await,
            (true, Some(_)) | (false, None) => Ok(()),
        }
    }

    /// Whether [`Pool::set_needed`] has recorded that the pool needs `feature`.
    pub async fn is_needed(&self, feature: Feature) -> bool {
        let document = documents::get(self, NEED_KIND, feature.need()).await;
        document.is_some()
    }

    /// The features that the records of the pool name as needed: a version without one of them refuses to open the pool. The
    /// records are read again only when the configuration has changed.
    pub async fn features_in_use(&self) -> BTreeSet<Feature> {
        let inner = self.inner.lock().await;
        let Some(store) = &inner.config else {
            return BTreeSet::new();
        };
        let mut known = self.features.in_use.lock();
        if let Some((_, features)) = known.as_ref().filter(|known| known.0 == store.sequence()) {
            return features.clone();
        }
        let names = store.config().needs();
        let used = Feature::ALL
            .into_iter()
            .filter(|feature| names.contains(feature.need()));
        known.insert((store.sequence(), used.collect())).1.clone()
    }
}
