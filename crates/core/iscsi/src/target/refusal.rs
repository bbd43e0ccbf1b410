//! Why a connection refuses a login by itself.

use iscsi_name::NameError;

use super::response::LoginStatus;
use crate::negotiate::NegotiationError;
use crate::text::TextError;

/// A login that the connection refused, for the log of the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedLogin {
    /// Who the initiator says it is, in the normal form of names; not proved. `None` when it came not so far, or is no name.
    pub initiator_name: Option<String>,
    /// The target that it asked for, in the normal form of names.
    pub target_name: Option<String>,
    /// Why.
    pub cause: LoginError,
}

/// Why a login is refused. The initiator is told the [`status`](LoginError::status) alone, which is the same for all that is
/// wrong with its authentication.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The request breaks the rules of the login phase.
    #[error("it does not follow the login phase")]
    Protocol(LoginStatus),
    /// Its text cannot be taken apart, or has what disturbs the log.
    #[error(transparent)]
    Text(#[from] TextError),
    /// A key cannot be negotiated.
    #[error(transparent)]
    Negotiation(#[from] NegotiationError),
    /// InitiatorName or TargetName is missing.
    #[error("it gives no {0}")]
    Missing(&'static str),
    /// The initiator calls itself something that is no name.
    #[error("its InitiatorName cannot be used: {0}")]
    InitiatorName(NameError),
    /// The target that it asked for is not here.
    #[error("it asked for a target that is not here")]
    TargetNotFound,
    /// What it asked for is no name.
    #[error("its TargetName cannot be used: {0}")]
    TargetName(NameError),
    /// CHAP is required and it offers none, or has skipped it.
    #[error("it does not use CHAP, which is required here")]
    ChapMissing,
    /// It wants CHAP and none is configured.
    #[error("it insists on CHAP, and there is no CHAP account here")]
    ChapNotConfigured,
    /// No algorithm, or one that is not offered here.
    #[error("it offers no CHAP algorithm that is known here (MD5 or SHA-256)")]
    ChapAlgorithm,
    /// CHAP_N, CHAP_R, CHAP_I or CHAP_C is missing or malformed.
    #[error("its CHAP answer is incomplete or malformed")]
    ChapMalformed,
    /// There is no such user.
    #[error("there is no CHAP user {0:?}")]
    UnknownUser(String),
    /// The response is not that of the secret.
    #[error("the secret of CHAP user {0:?} is wrong")]
    WrongSecret(String),
    /// The user is bound to another initiator.
    #[error("the CHAP user {user:?} is for the initiator {only} alone")]
    OtherInitiator {
        /// The user.
        user: String,
        /// Who may use it.
        only: String,
    },
    /// It wants the target to prove itself, and the target has no secret for that.
    #[error("it wants the target to prove itself, and no mutual user and secret are configured")]
    NoMutualSecret,
    /// It reflects the challenge, or both directions have one secret (RFC 7143 12.1.3).
    #[error("both directions of CHAP have the same challenge or secret")]
    Reflected,
}

impl LoginError {
    /// What the initiator is told (RFC 7143 11.13.5).
    pub fn status(&self) -> LoginStatus {
        match self {
            Self::Protocol(status) => *status,
            Self::Text(_) | Self::Negotiation(_) | Self::InitiatorName(_) => {
                LoginStatus::INITIATOR_ERROR
            }
            Self::Missing(_) => LoginStatus::MISSING_PARAMETER,
            Self::TargetNotFound | Self::TargetName(_) => LoginStatus::TARGET_NOT_FOUND,
            Self::ChapMissing
            | Self::ChapNotConfigured
            | Self::ChapAlgorithm
            | Self::ChapMalformed
            | Self::UnknownUser(_)
            | Self::WrongSecret(_)
            | Self::OtherInitiator { .. }
            | Self::NoMutualSecret
            | Self::Reflected => LoginStatus::AUTHENTICATION_FAILURE,
        }
    }
}

impl From<LoginStatus> for LoginError {
    fn from(status: LoginStatus) -> Self {
        Self::Protocol(status)
    }
}
