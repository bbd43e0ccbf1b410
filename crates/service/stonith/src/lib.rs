//! STONITH: fence methods that power off, reset or pause a guest or a server, instead of blocking it at the target.
//!
//! Every function here blocks until it is done or its time limit is reached. Call it on a thread of its own.

mod qmp;
mod socket;
mod stonith;

use std::collections::BTreeMap;
use std::time::Duration;

use thiserror::Error;

/// The evidence that a guest or a server was fenced, as a message for the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceProof(pub String);

/// Why a method could not prove that a guest or a server is fenced. The fence may have taken effect anyway.
#[derive(Debug, Error)]
pub enum MethodFailure {
    /// The program is not there, or cannot be run.
    #[error("{agent} cannot be run: {reason}")]
    NotRunnable {
        /// The agent's name, as configured.
        agent: String,
        /// The reason, such as the operating system's error.
        reason: String,
    },
    /// The agent or QEMU did not finish within the time limit. An agent is killed then.
    #[error("{what} did not finish within {seconds} s")]
    TimedOut {
        /// What was waited for.
        what: String,
        /// The time limit.
        seconds: u64,
    },
    /// The agent or QEMU reported a failure, or did not confirm the fence.
    #[error("{what} failed: {reason}")]
    Refused {
        /// What was tried.
        what: String,
        /// The error message.
        reason: String,
    },
    /// An option is missing, or has a value that is not known.
    #[error("{0}")]
    Option(String),
}

/// The options of a method.
pub type Options = BTreeMap<String, String>;

/// Checks a STONITH method before it is needed: its options are valid, and its agent exists and answers `metadata`.
///
/// # Errors
/// [`MethodFailure`].
pub fn check(agent: &str, options: &Options) -> Result<(), MethodFailure> {
    if agent == qmp::AGENT {
        return qmp::check(options);
    }
    stonith::check(agent, options)
}

/// Tests a method by asking its agent for the power state of `member`. An agent that can report the state is assumed to be able
/// to fence too. For `qmp`, the socket must exist.
///
/// # Errors
/// [`MethodFailure`].
pub fn probe(
    agent: &str,
    options: &Options,
    member: &str,
    limit: Duration,
) -> Result<(), MethodFailure> {
    if agent == qmp::AGENT {
        return qmp::probe(options);
    }
    stonith::probe(agent, options, member, limit)
}

/// Fences the guest or server `member` with `agent`, within `limit`.
///
/// # Errors
/// [`MethodFailure`]: there is no proof that it is fenced.
pub fn fence(
    agent: &str,
    options: &Options,
    member: &str,
    limit: Duration,
) -> Result<FenceProof, MethodFailure> {
    if agent == qmp::AGENT {
        return qmp::fence(options, limit);
    }
    stonith::fence(agent, options, member, limit)
}
