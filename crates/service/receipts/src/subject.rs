//! The requests that can be repeated after an interruption, and the requests that they conflict with.

use std::collections::BTreeSet;

use api::names::Grantee;
use api::protocol::{Request, VolumeCreate};

/// The object or property that a repeatable request changes.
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
    /// Whether a snapshot with this name exists.
    Snapshot {
        /// Its volumes.
        volumes: &'a [String],
        /// Its name.
        name: &'a str,
    },
}

impl<'a> Subject<'a> {
    /// The subject of `request`, or `None` if the request is never repeated.
    pub fn of(request: &'a Request) -> Option<Self> {
        Some(match request {
            Request::VolumeCreate(new) => Self::Existence(&new.name),
            Request::SnapshotClone(clone) => Self::Existence(&clone.new.name),
            Request::VolumeDelete(delete) => Self::Existence(&delete.name),
            Request::VolumeGrow(grow) => Self::Size(&grow.name),
            Request::VolumeSet(set) => Self::Settings(&set.name),
            // An interrupted grant to a fence domain is never repeated. Deleting the domain removes its grants, but does not mark
            // their receipts as superseded. So a retry could bring back a grant that was removed.
            Request::Grant(grant) if Grantee::parse(&grant.initiator).domain().is_some() => {
                return None;
            }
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

    /// The volume that the request changes. For a snapshot of several volumes, the first one by name.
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

const EXISTENCE: &str = "existence";
const SIZE: &str = "size";
const SETTINGS: &str = "settings";
/// All grants of a volume count as one topic (see [`Conflicts`]), because a grant to a prefix of initiator names overlaps with
/// the grants to single initiators.
const GRANTS: &str = "grants";
/// All snapshots with one name count as one topic (see [`Conflicts`]), because their sets of volumes can overlap.
const SNAPSHOT: &str = "snapshot";

/// Describes which interrupted requests must not be repeated after this request, because a repeat would undo it. This request
/// *supersedes* them. A *topic* identifies one thing that requests change, such as the size of a certain volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflicts {
    /// The name of the lock that the request takes. Requests with the same lock run one at a time.
    pub lock: String,
    /// The request's own topic first, then the others that it affects. After the request, no unfinished request on these topics
    /// is repeated.
    pub topics: Vec<String>,
    /// The tenants that own the request's volumes. Only the receipts of these tenants and of the provider (the pool's operator)
    /// can concern the same objects.
    pub tenants: BTreeSet<String>,
}

impl Conflicts {
    /// The conflicts of `request`, or `None` if it conflicts with no repeatable request.
    pub fn of(request: &Request) -> Option<Self> {
        let (name, kinds, volume): (&str, &[&str], _) = match request {
            Request::VolumeCreate(new) => (&new.name, &[EXISTENCE], None),
            Request::SnapshotClone(clone) => (&clone.new.name, &[EXISTENCE], None),
            Request::VolumeDelete(delete) => (&delete.name, &[EXISTENCE], None),
            // After a rename, no interrupted request for the old name may be repeated. Later requests use the new name, so they
            // would not supersede those requests.
            Request::VolumeRename(rename) => {
                (&rename.name, &[EXISTENCE, SIZE, SETTINGS, GRANTS], None)
            }
            Request::TenantAssign(it) => (&it.volume, &[EXISTENCE, SIZE, SETTINGS, GRANTS], None),
            Request::VolumeGrow(grow) => (&grow.name, &[SIZE], None),
            // Also supersede an interrupted `VolumeCreate` of this name, because repeating it would apply its original settings
            // again.
            Request::VolumeSet(set) => (&set.name, &[SETTINGS, EXISTENCE], None),
            Request::Grant(grant) => (&grant.volume, &[GRANTS], None),
            Request::GrantRemove(grant) => (&grant.volume, &[GRANTS], None),
            Request::SnapshotCreate(new) => (
                &new.name,
                &[SNAPSHOT],
                new.volumes.iter().min().or(new.domain.as_ref()),
            ),
            Request::SnapshotRename(it) => (
                &it.new_name,
                &[SNAPSHOT],
                it.volumes.iter().min().or(it.domain.as_ref()),
            ),
            Request::SnapshotDelete(old) => (
                &old.name,
                &[SNAPSHOT],
                old.volumes.iter().min().or(old.domain.as_ref()),
            ),
            _ => return None,
        };
        let mut topics: Vec<String> = kinds
            .iter()
            .map(|kind| crate::digest(&[kind, name]))
            .collect();
        if let Request::SnapshotRename(it) = request {
            topics.push(crate::digest(&[SNAPSHOT, &it.name]));
        }
        let owned: Vec<&str> = match request {
            Request::SnapshotRename(it) => names(&it.volumes, &it.domain),
            Request::SnapshotCreate(new) => names(&new.volumes, &new.domain),
            Request::SnapshotDelete(old) => names(&old.volumes, &old.domain),
            _ => vec![name],
        };
        let tenants = owned.into_iter().filter_map(api::names::tenant::of);
        Some(Self {
            tenants: tenants.map(str::to_owned).collect(),
            lock: format!("{}{}", topics[0], volume.map_or("", String::as_str)),
            topics,
        })
    }

    /// Whether the pool document with this name and body may hold the receipt of an interrupted request that this request
    /// supersedes.
    pub fn concern(&self, document: &str, body: &[u8]) -> bool {
        let is_of_owner =
            api::names::tenant::of(document).is_none_or(|it| self.tenants.contains(it));
        is_of_owner && self.topics.iter().any(|topic| mentions(body, topic))
    }
}

/// Whether the body of a ledger may have a receipt on a topic. This is faster than parsing the ledger.
pub(crate) fn mentions(body: &[u8], topic: &str) -> bool {
    String::from_utf8_lossy(body).contains(topic)
}

fn names<'a>(volumes: &'a [String], domain: &'a Option<String>) -> Vec<&'a str> {
    volumes.iter().chain(domain).map(String::as_str).collect()
}

/// Whether a request can only take access away. Such a request is safe to carry out twice, so it must run even if its receipt
/// cannot be stored.
pub fn only_revokes(request: &Request) -> bool {
    match request {
        Request::Grant(grant) => grant.access == api::model::AccessRight::None,
        other => matches!(other, Request::Fence(_) | Request::GrantRemove(_)),
    }
}

/// Whether a request's receipt may be stored although the pool's configuration is too full for ordinary receipts. That is allowed
/// for requests that free space or protect data. They need a receipt, because they are not safe to carry out twice.
pub fn may_use_reserve(request: &Request) -> bool {
    match request {
        Request::Grant(grant) => grant.access == api::model::AccessRight::ReadOnly,
        other => matches!(
            other,
            Request::VolumeDelete(_)
                | Request::SnapshotDelete(_)
                | Request::KeysRemove(_)
                | Request::ReplicaPromote(_)
                | Request::DeviceAdd(_)
                | Request::DeviceFail(_)
                | Request::DeviceOnline(_)
                | Request::DeviceReplace(_)
        ),
    }
}

/// The volume that a request creates, if that request can be repeated.
pub fn new_volume(request: &mut Request) -> Option<&mut VolumeCreate> {
    match request {
        Request::VolumeCreate(new) => Some(new),
        Request::SnapshotClone(clone) => Some(&mut clone.new),
        _ => None,
    }
}
