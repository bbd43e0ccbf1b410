//! The pool's configuration: records, and how they are kept in the pages of a page store.
#![forbid(unsafe_code)]

pub mod change_marks;
mod document;
pub mod envelope;
#[cfg(test)]
mod format_doc;
mod hidden;
mod needs;
mod numbered_stores;
mod record;
mod recover;
mod repair;
mod resume;
mod snapshot;
mod store;
mod tenant;

pub use document::DocumentKind;
pub use hidden::{StoreKind, StoreRecord, SummedShape, VerifyRecord, VolumeKey};
pub use needs::{NEED_KIND, TENANTS as TENANTS_NEED};
pub use record::{
    Access, BlockSize, Column, DeviceRecord, DeviceRole, DocumentRecord, Extent, Job, JobKind,
    KeysReplica, MAX_DOCUMENT_BYTES, MAX_PLEXES, Persist, Plex, PlexLayout, PlexState, PoolRecord,
    RolledBack, VolumeRecord, Writes,
};
pub use recover::{ConfigCopies, ConfigVersion};
pub use repair::RepairAfter;
pub use repair::RepairRecord;
pub use resume::{Findings, Resume, RollbackRecord, StoredJob, VerificationRecord, VerifyOptions};
pub use snapshot::{OriginRecord, Reader, SnapshotRecord, SnapshotState, Source};
pub use store::{Change, Config, ConfigError, ConfigStore};
pub use tenant::{Limits, TENANT_KIND, Tenancy, TenantRecord};
