//! The features that a reader of a record must know.
//!
//! A program that changes a record rewrites it from the fields that it has read, so unknown fields are lost. That is harmless
//! for most new fields, but not for all. For example, the guests of a volume with durable writes do not flush. Such a feature
//! has a name here, and a record lists the names of its features. A reader that does not know one of them refuses the record
//! and names the feature. Versions from before these names refuse the record by its version number.

use serde::{Deserialize, Serialize};

use super::{DocumentRecord, SnapshotState, StoreKind, VolumeRecord, Writes};

/// The writes of the volume are durable when they are acknowledged.
const DURABLE_WRITES: &str = "durable-writes";

/// The volume has grants to prefixes. A reader that ignored them would admit initiators that they keep out.
const PREFIX_GRANTS: &str = "prefix-grants";

/// The data of the volume may be old, and it must not be served.
const ROLLED_BACK: &str = "rolled-back";

/// The pool has CHAP accounts. A reader that ignored them would let everybody log in.
const POOL_CREDENTIALS: &str = "pool-credentials";

/// The devices are the local disks of several servers. A reader that ignored this would put two copies on one server.
const COMPUTERS: &str = "machines";

/// The volume has snapshots, or is their store. A reader that ignored this would overwrite their data, or serve the store.
const SNAPSHOTS: &str = "snapshots";

/// The volume is a view, a clone that is not filled, or the map of one. A reader that ignored this would serve wrong data.
const CLONES: &str = "clones";

/// A clone that is not filled has snapshots, or has lost them with its source. A reader that ignored this would take the chunks
/// that are saved for those that are filled.
const CLONE_SNAPSHOTS: &str = "clone-snapshots";

/// The volume is an incomplete import, or has the identity of another maker's disk.
const IMPORTS: &str = "imports";

/// The volume may have checksums. A reader that ignored them would write without making them void.
const CHECKSUMS: &str = "checksums";

/// Every read of the volume is verified. A reader that ignored this would write without changing the checksums.
const BLOCK_CHECKSUMS: &str = "block-checksums";

/// The volume has labels. A reader that dropped them would hide the volume from the program that owns it.
const LABELS: &str = "labels";

/// The pool has tenants. A reader that ignored them would serve their volumes to everybody.
const TENANTS: &str = "tenants";

/// A tenant is suspended, or has devices or a least number of copies. An older reader cannot read its record.
const TENANT_RULES: &str = "tenant-rules";

/// The volume has queued jobs. A reader that dropped them would leave it without a copy, or on a device that is replaced.
const QUEUED_JOBS: &str = "queued-jobs";

/// The volume has rate limits.
const LIMITS: &str = "limits";

/// Initiators know the volume by an EUI-64. A reader that ignored this would serve it as another disk.
const EUI_64: &str = "eui-64";

/// A snapshot of the volume is held. A reader that ignored this would let it be deleted.
const HOLDS: &str = "holds";

/// The size of the volume is not a multiple of 4096. A reader that ignored this would serve a larger disk.
const EXACT_SIZES: &str = "exact-sizes";

/// A transfer can be resumed. A reader that ignored this would undo a part of it, and a later one would then resume it.
const RESUMABLE_TRANSFERS: &str = "resumable-transfers";

/// A part of the volume is not zeroed yet, or it is the map of such a volume. A reader that ignored this would show earlier data.
const ZEROING: &str = "zeroing";

/// The volume is thin, or the record is a slab or a branch. A reader that ignored this would serve a volume without its data.
pub(super) const THIN: &str = "thin";

/// Only encrypted devices may be added. A reader that ignored this would put data on a plain one.
const REQUIRED_ENCRYPTION: &str = "required-encryption";

/// The pool has another site, or the volume is a replica. A reader that ignored this would serve the other site's disk.
const REPLICAS: &str = "replicas";

/// Metadata is stored twice on a device. A reader that ignored this would update only one of the two.
const DUPLICATE_METADATA: &str = "duplicate-metadata";

/// The region log has lists of extents. A reader that ignored them would take copies that differ for equal.
const EXTENT_LOG: &str = "extent-log";

/// The volume is protected. A reader that ignored this would let it be deleted.
const PROTECTION: &str = "protection";

/// The pool has forgotten which credentials were removed. A reader that ignored this would bring them back from an old copy.
const CREDENTIAL_GENERATIONS: &str = "credential-generations";

/// A fence domain has `--fence-on-preempt`. An older reader cannot read that domain.
const FENCE_ON_PREEMPT: &str = "fence-on-preempt";

/// The pool serves HTTPS with its own CA. An older server would forget that CA, and lock the fence agents out.
const POOL_HTTPS: &str = "pool-https";

/// A schedule covers all volumes, a prefix or a label. An older server would silently take none of its snapshots.
const MATCHING_SCHEDULES: &str = "matching-schedules";

/// All names that are known.
const KNOWN: &[&str] = &[
    MATCHING_SCHEDULES,
    POOL_HTTPS,
    FENCE_ON_PREEMPT,
    CREDENTIAL_GENERATIONS,
    PROTECTION,
    EXTENT_LOG,
    DUPLICATE_METADATA,
    TENANT_RULES,
    REPLICAS,
    BLOCK_CHECKSUMS,
    THIN,
    ZEROING,
    TENANTS,
    LIMITS,
    QUEUED_JOBS,
    EXACT_SIZES,
    RESUMABLE_TRANSFERS,
    LABELS,
    DURABLE_WRITES,
    PREFIX_GRANTS,
    ROLLED_BACK,
    POOL_CREDENTIALS,
    COMPUTERS,
    SNAPSHOTS,
    CLONES,
    CLONE_SNAPSHOTS,
    IMPORTS,
    CHECKSUMS,
    HOLDS,
    REQUIRED_ENCRYPTION,
    EUI_64,
];

/// The kind of a document without a body that stands for one need of the pool as a whole. Its name is the need.
pub const NEED_KIND: &str = "needs";

impl DocumentRecord {
    /// The feature that a reader of this record must know.
    pub(super) fn need(&self) -> Option<&'static str> {
        let known = KNOWN.iter().copied().find(|need| *need == self.name);
        known.filter(|_| self.kind == NEED_KIND)
    }
}

impl VolumeRecord {
    /// The features that a reader of this record must know.
    pub fn needs(&self) -> Vec<&'static str> {
        let mut needs = Vec::new();
        if self.writes == Writes::Durable {
            needs.push(DURABLE_WRITES);
        }
        if !self.prefix_grants.is_empty() {
            needs.push(PREFIX_GRANTS);
        }
        if self.rolled_back.is_some() {
            needs.push(ROLLED_BACK);
        }
        let kind = self.store_kind();
        if !self.snapshots.is_empty() || kind == Some(StoreKind::Snapshots) {
            needs.push(SNAPSHOTS);
        }
        if self.store.as_ref().is_some_and(|it| it.duplicate.is_some()) {
            needs.push(DUPLICATE_METADATA);
        }
        let filling = self
            .origin
            .as_ref()
            .map(|origin| origin.map_kind())
            .or(kind);
        if filling == Some(StoreKind::Clone) {
            needs.push(CLONES);
        }
        let mut snapshots = self.snapshots.iter();
        if snapshots.any(|it| self.origin.is_some() || it.state == SnapshotState::SourceDeleted) {
            needs.push(CLONE_SNAPSHOTS);
        }
        if filling == Some(StoreKind::Zeroing) {
            needs.push(ZEROING);
        }
        if self.incomplete || self.has_foreign_identity() {
            needs.push(IMPORTS);
        }
        if self.verify.is_some() || kind == Some(StoreKind::Checksums) {
            needs.push(CHECKSUMS);
        }
        if self.checksums.is_some() || self.has_checksum_areas() {
            needs.push(BLOCK_CHECKSUMS);
        }
        if self.resume.transfer.is_some() {
            needs.push(RESUMABLE_TRANSFERS);
        }
        if !self.resume.queue.is_empty() {
            needs.push(QUEUED_JOBS);
        }
        if self.has_eui() {
            needs.push(EUI_64);
        }
        if self.snapshots.iter().any(|snapshot| snapshot.held) {
            needs.push(HOLDS);
        }
        if self.protected {
            needs.push(PROTECTION);
        }
        if !self.labels.is_empty() {
            needs.push(LABELS);
        }
        if self.tenant().is_some() {
            needs.push(TENANTS);
        }
        if !self.limits.is_empty() {
            needs.push(LIMITS);
        }
        if self.replica.is_some() || self.known_as.is_some() {
            needs.push(REPLICAS);
        }
        if self.extent_bytes.is_some() || self.plexes.iter().any(|it| it.overflow.is_some()) {
            needs.push(EXTENT_LOG);
        }
        if self.padding_bytes > 0 {
            needs.push(EXACT_SIZES);
        }
        let has_thin_snapshot = self.snapshots.iter().any(|it| it.branch.is_some());
        if self.written_branch().is_some() || self.is_slab() || has_thin_snapshot {
            needs.push(THIN);
        }
        needs
    }
}

/// A record and the names of its features, as one JSON object.
#[derive(Serialize)]
pub(super) struct WithNeeds<'a, T> {
    pub(super) needs: &'a [&'static str],
    #[serde(flatten)]
    pub(super) record: &'a T,
}

#[derive(Deserialize)]
struct Needs {
    needs: Vec<String>,
}

/// Refuses the payload of a record that needs something unknown.
///
/// # Errors
/// A message that names the unknown features.
pub(super) fn check(payload: &[u8]) -> Result<(), String> {
    let Needs { needs } = serde_json::from_slice(payload).map_err(|error| error.to_string())?;
    let unknown: Vec<_> = needs
        .iter()
        .filter(|need| !KNOWN.contains(&need.as_str()))
        .map(|need| format!("{need:?}"))
        .collect();
    match unknown.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "it needs {}, which this version of ringfence does not know; use a newer one",
            unknown.join(" and ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_known_is_named() {
        check(br#"{"needs":["durable-writes"],"x":1}"#).unwrap();
        let refused = check(br#"{"needs":["durable-writes","time-travel"]}"#).unwrap_err();
        assert!(refused.contains(r#"needs "time-travel", "#), "{refused}");
        check(br#"{"x":1}"#).expect_err("a version 2 without names");
    }

    #[test]
    fn a_need_of_the_whole_pool_is_a_document_that_older_versions_refuse() {
        let stored = |kind: &str| {
            let record = DocumentRecord {
                uuid: uuid::Uuid::from_u128(1),
                kind: kind.to_owned(),
                name: POOL_CREDENTIALS.to_owned(),
                extents: Vec::new(),
                body: Vec::new(),
            };
            let pages = super::super::store::encode_document(&record).unwrap();
            let text = String::from_utf8_lossy(&pages[0]).into_owned();
            (
                pages[0][4],
                text.contains(r#"{"needs":["pool-credentials"],"#),
            )
        };
        assert_eq!(stored(NEED_KIND), (2, true));
        assert_eq!(stored("domain"), (1, false));
    }

    #[test]
    fn a_branch_and_a_slab_name_the_feature_to_a_reader_that_does_not_know_them() {
        let uuid = uuid::Uuid::from_u128(1);
        let branch = serde_json::json!({"uuid": uuid, "number": 1, "chunk_bytes": 65536});
        let slab = serde_json::json!({
            "uuid": uuid, "name": "slab:0", "lun": 0, "naa": "3", "serial": "s", "size_bytes": 4096, "block_size": 512,
            "persist": "aptpl", "region_bytes": 1 << 20, "plexes": [], "keys": [], "keys_wanted": 1, "grants": {},
            "store": {"owner": uuid, "kind": "slab", "chunk_bytes": 65536},
        });
        for pages in [
            crate::store::encode_branch(&serde_json::from_value(branch).unwrap()),
            crate::store::encode_volume(&serde_json::from_value(slab).unwrap()),
        ] {
            let page = &pages.unwrap()[0];
            assert_eq!(page[4], 2);
            assert!(String::from_utf8_lossy(page).contains(r#"{"needs":["thin"],"#));
        }
    }

    /// What a ringfence that knows only version 1 can and cannot read.
    #[test]
    fn only_a_record_that_needs_something_has_another_version() {
        let mut record: VolumeRecord = serde_json::from_value(serde_json::json!({
            "uuid": uuid::Uuid::from_u128(1), "name": "v", "lun": 0, "naa": "3", "serial": "s",
            "size_bytes": 4096, "block_size": 512, "persist": "aptpl", "region_bytes": 1 << 20,
            "plexes": [], "keys": [], "keys_wanted": 1, "grants": {},
        }))
        .unwrap();
        assert_eq!(
            record.writes,
            Writes::Cached,
            "as it was before there was a choice"
        );
        let version = |record: &VolumeRecord| {
            let pages = super::super::store::encode_volume(record).unwrap();
            let text = String::from_utf8_lossy(&pages[0]).into_owned();
            (pages[0][4], text.contains("needs"), text.contains("writes"))
        };
        assert_eq!(version(&record), (1, false, false));
        let none = crate::Access::None;
        record.grants.insert("iqn.x:vm*".into(), none);
        assert_eq!(version(&record), (1, false, false), "a literal name");
        record.prefix_grants.insert("iqn.x:vm".into(), none);
        assert_eq!(version(&record), (2, true, false));
        assert_eq!(record.needs(), ["prefix-grants"]);
        record.prefix_grants.clear();
        record.writes = Writes::Durable;
        assert_eq!(version(&record), (2, true, true));
        record.writes = Writes::Cached;
        record.rolled_back = Some(Default::default());
        assert_eq!(version(&record), (2, true, false));
    }
}
