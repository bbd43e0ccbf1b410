//! Which events belong to the fencing audit.

use pool_model::PoolEvent;

use super::device::DeviceEvent;
use super::domain::DomainEvent;
use super::schedule::ScheduleEvent;
use super::service::ServiceEvent;
use super::{Event, FencingEvent, SessionEvent};

impl Event {
    /// The [revision](Event::revision) that this version knows.
    pub const REVISION: u32 = 3;

    /// The revision of the events that has added this kind: 0 up to version 0.2.0, 1 for 0.3.0, 2 for 0.4.0, and 3 after it. A
    /// client gives up at a kind that it does not know, so it gets none of a later revision.
    pub fn revision(&self) -> u32 {
        if matches!(
            self,
            Self::Service(
                ServiceEvent::CertificatesRevoked { .. }
                    | ServiceEvent::BackupEnded { .. }
                    | ServiceEvent::BackupForgotten { .. }
            ) | Self::Domain(DomainEvent::DomainSet { .. })
        ) {
            return 3;
        }
        if matches!(
            self,
            Self::Service(
                ServiceEvent::VolumeDevicesSet { .. }
                    | ServiceEvent::CertificateIssued { .. }
                    | ServiceEvent::HttpsSet { .. }
            )
        ) {
            return 2;
        }
        u32::from(match self {
            Self::Pool(told) => matches!(
                told.event,
                PoolEvent::MetadataRepaired { .. }
                    | PoolEvent::MapRepaired { .. }
                    | PoolEvent::ChecksumsSkipped { .. }
                    | PoolEvent::SlabSectorsGivenUp { .. }
                    | PoolEvent::BlocksGivenUp { .. }
                    | PoolEvent::BlocksSettled { .. }
            ),
            other => matches!(
                other,
                Self::SanitizeCancelled { .. }
                    | Self::RecordDiscarded { .. }
                    | Self::Device(DeviceEvent::DeviceRenamed { .. })
                    | Self::Schedule(ScheduleEvent::SnapshotRenamed { .. })
                    | Self::Service(
                        ServiceEvent::TokenExpires { .. }
                            | ServiceEvent::DirtyLimitSet { .. }
                            | ServiceEvent::VolumePersistSet { .. }
                            | ServiceEvent::VolumeProtectionSet { .. }
                            | ServiceEvent::PoolVerifyRequested { .. }
                            | ServiceEvent::PoolVerified { .. }
                    )
            ),
        })
    }

    /// Whether it is an event that older clients cannot read. A stream has it only if the request asks for it. A new kind
    /// is listed only in [`Event::revision`].
    pub fn needs_all_jobs(&self) -> bool {
        if self.revision() > 0 {
            return true;
        }
        let Self::Pool(told) = self else {
            return matches!(
                self,
                Self::Service(ServiceEvent::JobLimitSet { .. } | ServiceEvent::AliasSet { .. })
                    | Self::Schedule(
                        ScheduleEvent::SnapshotHeld { .. } | ScheduleEvent::SnapshotReleased { .. }
                    )
                    | Self::Device(
                        DeviceEvent::DeviceUnhealthy { .. }
                            | DeviceEvent::DeviceAutoEvacuated { .. }
                            | DeviceEvent::DeviceErrorsCleared { .. }
                    )
                    | Self::Server(
                        super::ServerEvent::MaintenanceBegun { .. }
                            | super::ServerEvent::MaintenanceReady { .. }
                            | super::ServerEvent::MaintenanceEnded { .. }
                    )
                    | Self::Space(_)
                    | Self::Checksums(_)
                    | Self::Encryption(_)
                    | Self::Replica(_)
            );
        };
        match told.event {
            PoolEvent::JobStarted { job, .. }
            | PoolEvent::JobDone { job, .. }
            | PoolEvent::JobStalled { job, .. }
            | PoolEvent::JobPaused { job, .. }
            | PoolEvent::JobResumed { job, .. }
            | PoolEvent::JobCancelled { job, .. } => !crate::model::JobKind::from(job).is_basic(),
            PoolEvent::JobFailed { .. }
            | PoolEvent::BlocksRepaired { .. }
            | PoolEvent::BlocksDamaged { .. }
            | PoolEvent::ChecksumsLost { .. }
            | PoolEvent::SlabDamaged { .. }
            | PoolEvent::SlabRepaired { .. }
            | PoolEvent::SlabGivenUp { .. } => true,
            _ => false,
        }
    }

    /// Whether the event belongs to the fencing audit and is made durable at once. A new kind does, but for those of the pool and
    /// the daemon's door.
    pub fn is_fencing(&self) -> bool {
        match self {
            Self::Pool(told) => matches!(
                told.event,
                PoolEvent::QuorumLost { .. }
                    | PoolEvent::DeviceRolledBack { .. }
                    | PoolEvent::RollbackAccepted { .. }
                    | PoolEvent::KeysReplicaLost { .. }
            ),
            Self::Fencing(told) => !matches!(told.event, FencingEvent::FenceAttempt { .. }),
            Self::Domain(event) => !matches!(
                event,
                DomainEvent::MemberSuspect { .. } | DomainEvent::MemberBack { .. }
            ),
            Self::Service(event) => matches!(
                event,
                ServiceEvent::CertificateRefused { .. }
                    | ServiceEvent::CertificateAccepted { .. }
                    | ServiceEvent::CertificatesRevoked { .. }
                    | ServiceEvent::CertificateIssued { .. }
                    | ServiceEvent::HttpsSet { .. }
                    | ServiceEvent::TenantCreated { .. }
                    | ServiceEvent::TenantChanged { .. }
                    | ServiceEvent::TenantDeleted { .. }
                    | ServiceEvent::TokenAdded { .. }
                    | ServiceEvent::TokenRemoved { .. }
                    | ServiceEvent::ChapAdded { .. }
                    | ServiceEvent::ChapRemoved { .. }
                    | ServiceEvent::AlertAdded { .. }
                    | ServiceEvent::AlertRemoved { .. }
            ),
            Self::DaemonStarted { .. }
            | Self::DeviceAdded { .. }
            | Self::DeviceRemoved { .. }
            | Self::DeviceNotOpened { .. }
            | Self::Encryption(super::encryption::EncryptionEvent::DeviceLocked { .. })
            | Self::VolumeCreated { .. }
            | Self::VolumeGrown { .. }
            | Self::SnapshotCreated { .. }
            | Self::Schedule(ScheduleEvent::ScheduleMissed { .. })
            | Self::Space(_)
            | Self::Checksums(_)
            | Self::VolumeVerified { .. }
            | Self::VerifyScheduled { .. }
            | Self::VolumeRenamed { .. }
            | Self::VolumeWritesChanged { .. }
            | Self::VolumeRegistrantsChanged { .. }
            | Self::MirrorRemoved { .. }
            | Self::Session(
                SessionEvent::SessionStarted { .. }
                | SessionEvent::SessionEnded { .. }
                | SessionEvent::LoginRefused { .. },
            )
            | Self::Scsi2Reserved { .. }
            | Self::Scsi2Released { .. }
            | Self::Reset { .. }
            | Self::PoolImported { .. }
            | Self::WitnessAdded { .. }
            | Self::WitnessRemoved { .. } => false,
            _ => true,
        }
    }
}
