//! Errors of the pool and the state directory, as failures with advice.

use api::failure::{Code, Failure, FailureKind};
use volume_manager::config::{ConfigError, StoreKind};
use volume_manager::page_store::StoreError;
use volume_manager::pool::SnapshotError;
use volume_manager::pool::jobs::JobError;
use volume_manager::volume::SnapshotReadError;
use volume_manager::{PoolError, PoolErrorKind};

/// Converts an error of the pool into a failure with a code and advice.
pub fn explain(error: &PoolError) -> Failure {
    let kind = match error.kind() {
        PoolErrorKind::NotFound => FailureKind::NotFound,
        PoolErrorKind::Usage => FailureKind::Usage,
        PoolErrorKind::Refused => FailureKind::Refused,
        PoolErrorKind::Failed => FailureKind::Failed,
    };
    let mut failure = Failure::new(kind, error.to_string());
    failure.code = code(error).unwrap_or(failure.code);
    if let PoolError::NoSuchVolume { name } = error
        && StoreKind::slab_in_name(name).is_some()
    {
        failure.message = format!("no slab named {name}");
        return failure.advise("'ringfence volume map NAME' shows the slabs of a thin volume");
    }
    if let PoolError::Overcommitted(refusal) = error {
        return failure.advise(format!(
            "add a device, or allow it with '{}'; writes can then fail when the pool is full",
            advice::command!(
                "pool set --overcommit {}",
                api::model::space::overcommit_allowing(refusal.needed_percent)
            )
        ));
    }
    if let PoolError::Job(JobError::WrongDevice { .. }) = error {
        return failure.advise(
            "name its own disk with --path; for a new disk, see 'ringfence device replace --help'",
        );
    }
    match way_out(error) {
        Some(advice) => failure.advise(advice),
        None => failure,
    }
}

/// The advice for a pool that cannot be opened because its copies of the configuration are damaged, have no majority, or
/// contradict one another.
pub fn way_out(error: &PoolError) -> Option<String> {
    if let PoolError::NotOpened {
        source:
            ConfigError::Store(
                StoreError::PageDamaged { .. } | StoreError::Torn { .. } | StoreError::Device(_),
            ),
        ..
    } = error
    {
        return Some("these devices have no intact copy of the configuration, and no command can rebuild it from them. Attach any other \
             device of the pool, and check the cables. If that does not help, keep the disks as they are, and restore the pool on \
             others: see \"Restore a whole pool\" in docs/operators/backup.md".to_owned());
    }
    let PoolError::NotOpened {
        devices,
        source: ConfigError::Store(StoreError::LostQuorum { .. } | StoreError::Fork { .. }),
        ..
    } = error
    else {
        return None;
    };
    Some(format!(
        "bring the missing devices back. If they are in other servers that still run, join those again: run \
         'ringfence server invite --replace NAME' there, with this server's old name. Only if they are permanently lost: {}",
        advice::command!("pool recover")
            .with_values(devices)
            .with_flag("--dry-run", true)
    ))
}

/// The specific failure code for a pool error. `None` if the default code of the error's kind fits.
fn code(error: &PoolError) -> Option<Code> {
    use PoolError as E;
    Some(match error {
        E::NameTaken { .. }
        | E::AlreadyMember { .. }
        | E::LunTaken { .. }
        | E::IdentityTaken { .. }
        | E::NotEmpty { .. } => Code::Exists,
        E::NoSpace { .. } | E::Overcommitted(_) | E::NoLun | E::ConfigFull { .. } => Code::NoSpace,
        E::TooFewDevices { .. } | E::NoDevice => Code::TooFewDevices,
        E::OverQuota { .. } => Code::OverQuota,
        E::TenantInUse { .. } => Code::InUse,
        E::NotLarger { .. } => Code::NotLarger,
        E::DeviceInUse { .. }
        | E::UnreclaimedSlabs { .. }
        | E::QuorumDevice { .. }
        | E::OtherPool { .. }
        | E::Served { .. } => Code::InUse,
        E::UnderWay { .. } | E::KeysBusy { .. } | E::Growing { .. } => Code::TryAgain,
        E::Job(
            JobError::Busy { .. }
            | JobError::InTheWay { .. }
            | JobError::Resync { .. }
            | JobError::StillBusy { .. },
        ) => Code::TryAgain,
        E::ServerTooOld { .. } => Code::ServerTooOld,
        E::Snapshot(SnapshotError::NameTaken { .. }) => Code::Exists,
        E::Snapshot(SnapshotError::NoRoom { .. } | SnapshotError::TooMany { .. }) => Code::NoSpace,
        E::Snapshot(
            SnapshotError::VolumeHasSnapshots { .. }
            | SnapshotError::IsSource { .. }
            | SnapshotError::HasView { .. }
            | SnapshotError::HasClone { .. },
        ) => Code::InUse,
        E::Snapshot(
            SnapshotError::NotNow { .. }
            | SnapshotError::RollingBack { .. }
            | SnapshotError::IsFilling { .. }
            | SnapshotError::NoTransfer { .. }
            | SnapshotError::Receiving { .. },
        ) => Code::TryAgain,
        E::Snapshot(
            SnapshotError::TooLarge { .. }
            | SnapshotError::Protected { .. }
            | SnapshotError::StillNeeded { .. }
            | SnapshotError::IsView { .. }
            | SnapshotError::NoBase { .. }
            | SnapshotError::BaseChanged { .. }
            | SnapshotError::Unreadable {
                source: SnapshotReadError::Lost(_),
                ..
            },
        ) => Code::WrongState,
        _ => return None,
    })
}
