//! The pool's configuration: records, and how they are kept in the pages of a page store.
#![forbid(unsafe_code)]

pub mod change_marks;
mod document;
pub mod envelope;
#[cfg(test)]
mod format_doc;
mod needs;
mod record;
mod recover;
mod repair;
mod store;

pub use document::DocumentKind;
pub use needs::NEED_KIND;
pub use pool_model::{ChecksumsDefault, DEFAULT_WARN_AT_PERCENT, GiveUpSnapshots, Overcommit};
pub use record::checksums::{ChecksumArea, ChecksumSettings, ChecksumsRecord, PoolVerifyRecord};
pub use record::hidden::{
    DuplicateRecord, StoreKind, StoreRecord, SummedShape, VerifyRecord, VolumeKey,
};
pub use record::moves::{
    ConversionRecord, ConversionStep, RelocationGoal, RelocationRecord, RelocationSource,
};
pub use record::pool::{PoolRecord, PoolVerificationRecord};
pub use record::queue::{QueuedJob, QueuedOptions, QueuedWork};
pub use record::replica::{Arriving, Basis, ReplicaRecord};
pub use record::resume::{
    Findings, Resume, RollbackRecord, StoredJob, VerificationRecord, VerifyOptions,
};
pub use record::snapshot::{OriginRecord, Reader, SnapshotRecord, SnapshotState, Source};
pub use record::tenant::{Limits, TENANT_KIND, Tenancy, TenantRecord};
pub use record::thin::{
    BranchRecord, DEFAULT_THIN_CHUNK_BYTES, Point, THIN_CHUNK_SIZES, THIN_PLEX_BYTES, ThinRecord,
};
pub use record::{
    Access, BlockSize, Column, DeviceRecord, DeviceRole, DocumentRecord, Extent, Job, JobKind,
    KeysReplica, MAX_DOCUMENT_BYTES, MAX_PLEXES, Persist, Plex, PlexLayout, PlexState, RolledBack,
    VolumeRecord, Writes,
};
pub use recover::{ConfigCopies, ConfigVersion};
pub use repair::RepairAfter;
pub use repair::RepairRecord;
pub use store::{Change, Config, ConfigError, ConfigStore, Guard};
