//! The requests that can be repeated after an interruption, and the requests that they conflict with.

use api::protocol::{Request, VolumeCreate};

/// What a request changes, if it can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// Whether there is a volume with this name.
    Existence(&'a str),
    /// The size of this volume.
    Size(&'a str),
    /// The settings of this volume.
    Settings(&'a str),
    /// A grant.
    Grant {
        /// The volume.
        volume: &'a str,
        /// The grantee, as it was sent.
        initiator: &'a str,
    },
    /// Whether there is a snapshot.
    Snapshot {
        /// Its volumes.
        volumes: &'a [String],
        /// Its name.
        name: &'a str,
    },
}

impl<'a> Subject<'a> {
    /// `None` for a request that is never repeated.
    pub fn of(request: &'a Request) -> Option<Self> {
        Some(match request {
            Request::VolumeCreate(new) => Self::Existence(&new.name),
            Request::SnapshotClone(clone) => Self::Existence(&clone.new.name),
            Request::VolumeDelete(delete) => Self::Existence(&delete.name),
            Request::VolumeGrow(grow) => Self::Size(&grow.name),
            Request::VolumeSet(set) => Self::Settings(&set.name),
            Request::Grant(grant) => Self::Grant {
                volume: &grant.volume,
                initiator: &grant.initiator,
            },
            Request::GrantRemove(grant) => Self::Grant {
                volume: &grant.volume,
                initiator: &grant.initiator,
            },
            Request::SnapshotCreate(new) if new.domain.is_none() => Self::Snapshot {
                volumes: &new.volumes,
                name: &new.name,
            },
            Request::SnapshotDelete(old) if old.domain.is_none() => Self::Snapshot {
                volumes: &old.volumes,
                name: &old.name,
            },
            _ => return None,
        })
    }

    /// Its volume, or the first of them.
    pub fn volume(self) -> Option<&'a str> {
        match self {
            Self::Existence(volume)
            | Self::Size(volume)
            | Self::Settings(volume)
            | Self::Grant { volume, .. } => Some(volume),
            Self::Snapshot { volumes, .. } => volumes.iter().min().map(String::as_str),
        }
    }
}

/// A name for all requests that could undo each other. They run one at a time. All grants of a volume are one topic, because a
/// grant to a prefix overlaps with others.
pub fn topic_of(request: &Request) -> Option<String> {
    let subject = match request {
        Request::VolumeRename(rename) => Subject::Existence(&rename.name),
        other => Subject::of(other)?,
    };
    let (kind, name) = match subject {
        Subject::Existence(_) => ("existence", ""),
        Subject::Size(_) => ("size", ""),
        Subject::Settings(_) => ("settings", ""),
        Subject::Grant { .. } => ("grants", ""),
        Subject::Snapshot { name, .. } => ("snapshot", name),
    };
    Some(crate::digest(&[kind, subject.volume()?, name]))
}

/// The volume that a request creates, if that request can be repeated.
pub fn new_volume(request: &mut Request) -> Option<&mut VolumeCreate> {
    match request {
        Request::VolumeCreate(new) => Some(new),
        Request::SnapshotClone(clone) => Some(&mut clone.new),
        _ => None,
    }
}
