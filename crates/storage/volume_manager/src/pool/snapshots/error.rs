//! Why an operation on snapshots is refused.

use pool_model::HumanSize;
use thiserror::Error;
use volume::SnapshotReadError;

use crate::pool::PoolErrorKind;

/// Why an operation on snapshots failed. The text says what to do.
#[derive(Debug, Error)]
pub enum SnapshotError {
    /// The volume has no snapshot of that name.
    #[error(
        "volume {volume} has no snapshot named {name}; `{}` shows them",
        advice::command!("snapshot list {}", .volume)
    )]
    NoSuchSnapshot {
        /// The volume.
        volume: String,
        /// The name.
        name: String,
    },
    /// The request names no volume.
    #[error("a snapshot needs at least one volume")]
    NoVolumes,
    /// The name is in use.
    #[error("volume {volume} already has a snapshot named {name}; choose another name")]
    NameTaken {
        /// The volume.
        volume: String,
        /// The name.
        name: String,
    },
    /// The volume has the most snapshots that it can have.
    #[error(
        "volume {volume} has {} snapshots, which is the limit; delete some first",
        super::create::MAX_SNAPSHOTS
    )]
    TooMany {
        /// The volume.
        volume: String,
    },
    /// The volume has more chunks than a table can name.
    #[error("volume {volume} is too large for snapshots; it must have less than {}", HumanSize(*limit_bytes))]
    TooLarge {
        /// The volume.
        volume: String,
        /// The limit.
        limit_bytes: u64,
    },
    /// The name is that of a store.
    #[error(
        "{name} is hidden storage that belongs to a volume, and follows that volume; name the volume instead"
    )]
    IsStore {
        /// The name.
        name: String,
    },
    /// The name is that of a slab.
    #[error("{name} holds chunks of thin volumes, and the pool looks after it; {advice}")]
    IsSlab {
        /// The name.
        name: String,
        /// Which volumes to name instead.
        advice: String,
    },
    /// The volume is protected from deletion and rollback.
    #[error(
        "volume {volume} is protected from deletion and rollback; if you mean to give up its data, first run `{}`",
        advice::command!("volume set {} --protected off", .volume)
    )]
    Protected {
        /// The volume.
        volume: String,
    },
    /// A volume with snapshots is not deleted.
    #[error(
        "volume {volume} has snapshots ({count}); delete them first, see `{}`, or delete them with the volume: `{}`",
        advice::command!("snapshot list {}", .volume),
        advice::command!("volume delete {} --snapshots", .volume)
    )]
    VolumeHasSnapshots {
        /// The volume.
        volume: String,
        /// How many.
        count: usize,
    },
    /// A volume is not deleted together with a snapshot that something needs.
    #[error("volume {volume} cannot be deleted with its snapshots, because {why}")]
    StillNeeded {
        /// The volume.
        volume: String,
        /// What needs a snapshot, and what to do about it.
        why: String,
    },
    /// The volume is being rolled back.
    #[error(
        "volume {volume} is being rolled back; wait until that has ended, see `{}`",
        advice::command!("volume show {}", .volume)
    )]
    RollingBack {
        /// The volume.
        volume: String,
    },
    /// The snapshot is the source of a rollback.
    #[error(
        "volume {volume} is being rolled back to this snapshot; wait until that has ended, or use --force to leave the volume with a mixture of old and new data"
    )]
    IsSource {
        /// The volume.
        volume: String,
    },
    /// A view cannot be changed.
    #[error(
        "volume {volume} is a read-only view of a snapshot; create a clone instead, without --view"
    )]
    IsView {
        /// The volume.
        volume: String,
    },
    /// A clone has no checksums until it is filled. If it is thin, or its source was deleted by force, it has no snapshots
    /// either.
    #[error(
        "volume {volume} is a clone that is not filled yet; wait for that with `{}`",
        advice::command!("job wait {}", .volume)
    )]
    IsFilling {
        /// The volume.
        volume: String,
    },
    /// A view reads from the snapshot.
    #[error(
        "volume {view} is a view of snapshot {snapshot}; delete the view first: `{}`",
        advice::command!("volume delete {}", .view)
    )]
    HasView {
        /// The snapshot, with its volume.
        snapshot: String,
        /// The view.
        view: String,
    },
    /// A clone is being filled from the snapshot.
    #[error(
        "clone {clone} is still being filled from snapshot {snapshot}; wait with `{}`, or delete the \
         clone, or use --force to leave its unfilled part zeroed and lose its own snapshots, with their views and unfilled clones",
        advice::command!("job wait {}", .clone)
    )]
    HasClone {
        /// The snapshot, with its volume.
        snapshot: String,
        /// The clone.
        clone: String,
    },
    /// A clone cannot be smaller than its snapshot.
    #[error(
        "a clone of snapshot {snapshot} must have at least {least}, and a view has exactly that; leave out the size"
    )]
    WrongSize {
        /// The snapshot, with its volume.
        snapshot: String,
        /// Its size.
        least: HumanSize,
    },
    /// An image is being written to the volume.
    #[error(
        "volume {volume} is receiving an image; wait until that has ended. If its sender is gone, it is undone within a minute"
    )]
    Receiving {
        /// The volume.
        volume: String,
    },
    /// The transfer is not known.
    #[error(
        "the transfer to volume {volume} has ended: its job was cancelled, the volume was deleted, it was silent for too long, or \
         the daemon was restarted or failed over; look at `ringfence job list --all` before you repeat the command"
    )]
    NoTransfer {
        /// The volume.
        volume: String,
    },
    /// The volume lacks the snapshot that an increment builds on.
    #[error(
        "volume {volume} does not have the snapshot that this increment builds on (UUID {base}); receive the earlier images first"
    )]
    NoBase {
        /// The volume.
        volume: String,
        /// The snapshot.
        base: uuid::Uuid,
    },
    /// The volume differs from the snapshot that an increment builds on.
    #[error(
        "volume {volume} was changed after snapshot {base}, which this increment builds on; to discard those changes, run `{}`",
        advice::command!("snapshot rollback {}@{}", .volume, .base)
    )]
    BaseChanged {
        /// The volume.
        volume: String,
        /// The snapshot.
        base: String,
    },
    /// The volume is in no state for a snapshot or a rollback now.
    #[error("nothing was changed, because volume {volume} {why}; try again later")]
    NotNow {
        /// The volume.
        volume: String,
        /// What it does, as the rest of the sentence.
        why: String,
    },
    /// The pool lacks the room for a store, a reservation or a rollback.
    #[error("no room for {what} of volume {volume}: {reason}")]
    NoRoom {
        /// The volume.
        volume: String,
        /// What needs the room.
        what: &'static str,
        /// What the placement has said.
        reason: String,
    },
    /// A snapshot or its store cannot be read.
    #[error("{}", about(.volume, .source))]
    Unreadable {
        /// The volume.
        volume: String,
        /// Why.
        source: SnapshotReadError,
    },
}

/// The text of `error`, which begins with the volume's name once.
fn about(volume: &str, error: &SnapshotReadError) -> String {
    let (subject, text) = (format!("volume {volume}"), error.to_string());
    match text
        .strip_prefix(&subject)
        .is_some_and(|rest| rest.starts_with([' ', ':']))
    {
        true => text,
        false => format!("{subject}: {text}"),
    }
}

impl SnapshotError {
    /// Checks that the data of a volume may be given up.
    ///
    /// # Errors
    /// [`SnapshotError::Protected`].
    pub fn check_unprotected(record: &pool_config::VolumeRecord) -> Result<(), Self> {
        match record.protected {
            true => Err(Self::Protected {
                volume: record.name.clone(),
            }),
            false => Ok(()),
        }
    }

    /// What kind of failure it is.
    pub fn kind(&self) -> PoolErrorKind {
        match self {
            Self::NoSuchSnapshot { .. }
            | Self::Unreadable {
                source: SnapshotReadError::Deleted,
                ..
            } => PoolErrorKind::NotFound,
            Self::NoVolumes | Self::WrongSize { .. } => PoolErrorKind::Usage,
            Self::NameTaken { .. }
            | Self::TooMany { .. }
            | Self::TooLarge { .. }
            | Self::IsStore { .. }
            | Self::IsSlab { .. }
            | Self::VolumeHasSnapshots { .. }
            | Self::Protected { .. }
            | Self::StillNeeded { .. }
            | Self::RollingBack { .. }
            | Self::IsSource { .. }
            | Self::IsView { .. }
            | Self::IsFilling { .. }
            | Self::HasView { .. }
            | Self::HasClone { .. }
            | Self::Receiving { .. }
            | Self::NoBase { .. }
            | Self::BaseChanged { .. }
            | Self::NotNow { .. }
            | Self::NoRoom { .. }
            | Self::Unreadable {
                source: SnapshotReadError::Lost(_),
                ..
            } => PoolErrorKind::Refused,
            Self::Unreadable { .. } | Self::NoTransfer { .. } => PoolErrorKind::Failed,
        }
    }
}
