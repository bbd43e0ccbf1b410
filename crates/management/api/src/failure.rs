//! What can go wrong, as an operator sees it: one sentence, what to do about it, and a stable exit code.

use pool_model::ByteRange;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schemas;
use crate::server_path::for_people;

/// The class of a failure. It decides the exit code, which is part of the interface and never changes its
/// meaning (3 is for a lost race of a fence domain alone).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The operation was tried and did not work (an I/O error, for instance). Exit code 1.
    Failed,
    /// The request makes no sense as written. Exit code 2.
    Usage,
    /// A race of a fence domain was lost: whoever asked has no access. Exit code 3.
    Lost,
    /// The daemon cannot be reached. Exit code 4.
    Unreachable,
    /// The named thing does not exist. Exit code 5.
    NotFound,
    /// Refused as things stand: in use, there already, no space left. Exit code 6.
    Refused,
    /// Another daemon has the state directory or a device. Exit code 7.
    Busy,
}

impl FailureKind {
    /// The exit code of the process, 1 to 7.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Lost => 3,
            Self::Unreachable => 4,
            Self::NotFound => 5,
            Self::Refused => 6,
            Self::Busy => 7,
        }
    }
}

/// Why a command failed, for programs. A code never changes its meaning. A later version may add codes, and may replace `other`
/// with one of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Code {
    /// The name, LUN or identifier is taken, or the object is already there.
    Exists,
    /// The named object does not exist.
    NotFound,
    /// The request is not valid as written.
    Invalid,
    /// There is not enough free space, or a limit of the pool is reached.
    NoSpace,
    /// The quota or the number of volumes of a tenant does not allow it.
    OverQuota,
    /// The layout needs more devices.
    TooFewDevices,
    /// The volume is already that large.
    NotLarger,
    /// Something else uses the object.
    InUse,
    /// The state of the named volume, snapshot, schedule or fence domain does not allow it.
    WrongState,
    /// Other work is in the way and will end. Repeat the request later.
    TryAgain,
    /// The caller lacks the right to do this.
    NotPermitted,
    /// This server is a standby. Send the request to the active server.
    Standby,
    /// A server of the pool runs a version without this feature.
    #[serde(rename = "head-too-old")]
    ServerTooOld,
    /// The first request with this idempotency key did not finish, and is not repeated. Look at the object, and use a new key.
    Interrupted,
    /// The first request with this idempotency key has succeeded, but its answer is no longer stored.
    AlreadyDone,
    /// The idempotency key was used for another request.
    KeyReused,
    /// The request is for a pool that the daemon does not have. Nothing was done.
    PoolAbsent,
    /// The request belongs to a job that is paused or queued. Nothing was done. Send the same request again.
    JobWaits,
    /// No other code applies. `kind` and `message` say more.
    #[default]
    #[serde(other)]
    Other,
}

/// A failed command. The daemon sends it over the control socket, the command line prints it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The class, and with it the exit code.
    pub kind: FailureKind,
    /// The cause. Older daemons send none.
    #[serde(default)]
    pub code: Code,
    /// What went wrong, one sentence without a full stop.
    pub message: String,
    /// What to do about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// What would have been lost, where that is why it was refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub would_lose: Vec<DeviceLoss>,
}

/// What would be lost without a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceLoss {
    /// `data`: the only valid copy of a part of a volume; `keys` or `configuration`: the majority of its copies;
    /// `quorum-device`: that of a fence domain.
    pub what: String,
    /// The volume of `data` and `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// The part of `data`; empty for all of a volume that is not served.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<schemas::ByteRange>")]
    pub ranges: Vec<ByteRange>,
    /// Current copies of `keys` or `configuration` that would be left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub have: Option<usize>,
    /// Copies of them that are needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub need: Option<usize>,
    /// Whose `quorum-device` it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<String>,
}

impl Failure {
    /// A failure of class `kind`.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            code: match kind {
                FailureKind::NotFound => Code::NotFound,
                FailureKind::Usage => Code::Invalid,
                FailureKind::Busy => Code::InUse,
                _ => Code::Other,
            },
            message: for_people(&message.into()).into_owned(),
            advice: None,
            would_lose: Vec::new(),
        }
    }

    /// The operation did not work.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Failed, message)
    }

    /// The request makes no sense.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Usage, message)
    }

    /// The server stopped, or the connection to it was lost, while it had the command.
    pub fn outcome_unknown(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Unreachable, message)
            .advise("the command may or may not have been carried out: list the object when a server is active again")
    }

    /// The race was lost.
    pub fn lost(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Lost, message)
    }

    /// Nothing of that name.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(FailureKind::NotFound, message)
    }

    /// Not as things stand.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Refused, message)
    }

    /// Another daemon has it.
    pub fn busy(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Busy, message)
    }

    /// Refused because of the state of the object. Tenants see the text, so it must not describe devices or servers.
    pub fn wrong_state(message: impl Into<String>) -> Self {
        Self::refused(message).with_code(Code::WrongState)
    }

    /// Refused because it is already there.
    pub fn exists(message: impl Into<String>) -> Self {
        Self::refused(message).with_code(Code::Exists)
    }

    /// The same with a code.
    pub fn with_code(mut self, code: Code) -> Self {
        self.code = code;
        self
    }

    /// The same with a word on what to do.
    pub fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(for_people(&advice.into()).into_owned());
        self
    }

    /// The same, saying first what it is about.
    pub fn about(mut self, what: &str) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// The same with what would have been lost.
    pub fn would_lose(mut self, losses: Vec<DeviceLoss>) -> Self {
        self.would_lose = losses;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_older_and_newer_daemons_are_read() {
        for (code, wanted) in [
            ("", Code::Other),
            (r#","code":"new""#, Code::Other),
            (r#","code":"no-space""#, Code::NoSpace),
        ] {
            let line = format!(r#"{{"kind":"refused","message":"m"{code}}}"#);
            assert_eq!(serde_json::from_str::<Failure>(&line).unwrap().code, wanted);
        }
    }

    #[test]
    fn exit_codes_are_stable() {
        let codes: Vec<u8> = [
            FailureKind::Failed,
            FailureKind::Usage,
            FailureKind::Lost,
            FailureKind::Unreachable,
            FailureKind::NotFound,
            FailureKind::Refused,
            FailureKind::Busy,
        ]
        .map(FailureKind::exit_code)
        .to_vec();
        assert_eq!(codes, [1, 2, 3, 4, 5, 6, 7]);
    }
}
