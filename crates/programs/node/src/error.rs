//! Why a node cannot run.

use std::io;
use std::path::PathBuf;

use fencing::mailbox::ReadError;
use thiserror::Error;

/// Why a node cannot run, or cannot be asked.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The options do not go together.
    #[error("{0}")]
    Usage(String),
    /// The mailbox disk cannot be opened.
    #[error("the domain's disk {path} cannot be opened: {error}")]
    Disk {
        /// The disk.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// The disk is not a mailbox.
    #[error("{path} is not the mailbox of a domain: {error}")]
    Mailbox {
        /// The disk.
        path: PathBuf,
        /// What is wrong with its contents.
        error: ReadError,
    },
    /// The guest has no name that identifies its member.
    #[error("{0}")]
    Member(String),
    /// The mailbox does not list this member yet.
    #[error("{0}")]
    NoMember(String),
    /// A file or socket cannot be used.
    #[error("{what} {path}: {error}")]
    File {
        /// Its purpose.
        what: &'static str,
        /// Its path.
        path: String,
        /// The system's error.
        error: io::Error,
    },
    /// `check` has found nothing to check.
    #[error(
        "this guest has no ringfence volume; connect it first, or check on the hypervisor if that makes the connection"
    )]
    NoVolume,
    /// `check` has printed problems.
    #[error("{failed} of {all} disks did not pass the check")]
    CheckFailed {
        /// How many disks have the answer "no" or "unknown".
        failed: usize,
        /// How many disks were checked.
        all: usize,
    },
    /// No node answers.
    #[error(
        "no node answers at {path} ({error}); start one with `ringfence node --domain-disk DISK --listen ADDRESS:PORT`"
    )]
    NoNode {
        /// Its socket.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
}

impl NodeError {
    /// Whether waiting may help. The server needs a moment to write a new domain or a new member to the mailbox.
    pub fn is_temporary(&self) -> bool {
        match self {
            NodeError::NoMember(_) => true,
            NodeError::Mailbox { error, .. } => {
                matches!(error, ReadError::Empty | ReadError::Torn)
            }
            _ => false,
        }
    }

    /// 2 for wrong usage, 4 when there is no node to ask, else 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            NodeError::Usage(_) => 2,
            NodeError::NoNode { .. } => 4,
            _ => 1,
        }
    }
}
