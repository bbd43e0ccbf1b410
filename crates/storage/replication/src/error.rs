//! Why an operation on a group has failed.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use volume_manager::pool::SnapshotError;
use volume_manager::volume::SnapshotReadError;
use volume_manager::{PoolError, PrivateRegionError, VolumeError};

/// A site of 0.2.0 begins its refusal with these words if it does not have the group, and looks for them in ours.
pub(crate) const NO_GROUP: &str = "it has no replica of group";

/// Why the receiving site has refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// It does not have the group.
    NoGroup,
    /// Its pool is too full for the point.
    NoRoom,
    /// The sender only shows the reason.
    #[serde(other)]
    Other,
}

impl Cause {
    /// Reads the cause from the refusal of a site of 0.2.0, which sends only a sentence.
    pub(crate) fn of_old_site(refusal: &str) -> Self {
        match refusal.starts_with(NO_GROUP) {
            true => Self::NoGroup,
            false => Self::Other,
        }
    }
}

/// An error of replication.
#[derive(Debug, Error)]
pub enum ReplicaError {
    /// This site has no such group.
    #[error("there is no replica group {0}")]
    NoGroup(String),
    /// The state of the group does not allow it.
    #[error("{what}")]
    Refused {
        /// What is in the way.
        what: String,
        /// What the operator can do.
        advice: String,
    },
    /// The other site has sent something that no version of ringfence sends.
    #[error("the other site has sent an invalid message: {0}")]
    Invalid(String),
    /// A replica is being prepared. It ends by itself.
    #[error("{0}")]
    Busy(String),
    /// The other site did not answer.
    #[error("{0}")]
    Unreachable(String),
    /// The other site has refused a request, with this reason.
    #[error("the other site says: {1}")]
    Remote(Cause, String),
    /// This site refuses a request for a cause that the other site acts on.
    #[error("{1}")]
    RefusedFor(Cause, String),
    /// A command has stopped the round.
    #[error("another command or a cancelled job has interrupted the transfer")]
    Interrupted,
    /// The daemon could not do its part.
    #[error("{0}")]
    Service(String),
    /// An error of the pool.
    #[error(transparent)]
    Pool(#[from] PoolError),
}

impl ReplicaError {
    pub(crate) fn refused(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::Refused {
            what: what.into(),
            advice: advice.into(),
        }
    }

    pub(crate) fn invalid(what: impl Into<String>) -> Self {
        Self::Invalid(what.into())
    }

    pub(crate) fn unreadable(volume: &str, source: SnapshotReadError) -> Self {
        PoolError::from(SnapshotError::Unreadable {
            volume: volume.to_owned(),
            source,
        })
        .into()
    }

    /// Whether the snapshot that is being sent can never be read.
    pub(crate) fn is_of_bad_snapshot(&self) -> bool {
        use SnapshotReadError::{Damaged, FailsChecksum};
        matches!(
            self,
            Self::Pool(PoolError::Snapshot(SnapshotError::Unreadable {
                source: Damaged { .. } | FailsChecksum { .. },
                ..
            }))
        )
    }

    /// Whether the other site does not have the group.
    pub fn is_of_lost_group(&self) -> bool {
        matches!(self, Self::Remote(Cause::NoGroup, _))
    }

    /// The message with its advice.
    pub fn in_full(&self) -> String {
        match self {
            Self::Refused { what, advice } => format!("{what}; {advice}"),
            other => other.to_string(),
        }
    }
}

/// Whether this site may still create a volume if it asks for fewer copies than the other site has. A site that lacks devices,
/// space or servers must still receive a group, and take it over.
pub(crate) fn may_fit_with_fewer_copies(error: &PoolError) -> bool {
    matches!(
        error,
        PoolError::TooFewDevices { .. } | PoolError::NoSpace { .. } | PoolError::Computers { .. }
    )
}

impl From<VolumeError> for ReplicaError {
    fn from(error: VolumeError) -> Self {
        PoolError::from(error).into()
    }
}

impl From<PrivateRegionError> for ReplicaError {
    fn from(error: PrivateRegionError) -> Self {
        PoolError::from(error).into()
    }
}

pub(crate) type Result<T, E = ReplicaError> = std::result::Result<T, E>;
