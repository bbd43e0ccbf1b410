//! CHAP accounts that are stored in the pool.

use std::fmt;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::credentials::SECRET_MIN_BYTES;
use crate::failure::Failure;
use crate::model::ChapSource;
use crate::names::iscsi_name;
use crate::plain::plain;

/// The longest user name or secret in bytes: the limit of a text value (RFC 7143 6.1).
const FIELD_MAX_BYTES: usize = 255;

/// A CHAP account, with its secrets.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChapAccount {
    /// The name that the initiator logs in with, or the NQN of an NVMe host.
    pub user: String,
    /// Its secret, in each form that is accepted.
    pub secrets: Vec<String>,
    /// The only initiator that may use the account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiator: Option<String>,
    /// The name and secret with which the target authenticates itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mutual: Option<(String, String)>,
    /// When it was added. The daemon sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub added: Option<Timestamp>,
}

impl fmt::Debug for ChapAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut account = f.debug_struct("ChapAccount");
        account.field("user", &self.user).finish_non_exhaustive()
    }
}

/// A CHAP account, without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct ChapUser {
    /// The name that the initiator logs in with.
    pub user: String,
    /// Where the account is stored.
    pub source: ChapSource,
    /// The only initiator that may use the account; null for any.
    pub initiator: Option<String>,
    /// The name with which the target authenticates itself; null for none.
    pub mutual_user: Option<String>,
}

impl ChapAccount {
    /// Refuses an account that breaks the rules of RFC 7143 9.2.1, alone or together with `others`.
    pub fn check(&self, others: &[ChapAccount]) -> Result<(), Failure> {
        let wrong = |why: &str| Err(Failure::usage(format!("CHAP account {}: {why}", self.user)));
        let mutual = self.mutual.as_ref();
        let mut users = [&self.user].into_iter().chain(mutual.map(|(user, _)| user));
        if users.any(|user| user.is_empty() || user.len() > FIELD_MAX_BYTES || plain(user) != *user)
        {
            return wrong("a user name must have 1 to 255 printable characters");
        }
        let mut secrets = self.secrets.iter().chain(mutual.map(|(_, secret)| secret));
        let lengths = SECRET_MIN_BYTES..=FIELD_MAX_BYTES;
        if self.secrets.is_empty() || secrets.any(|secret| !lengths.contains(&secret.len())) {
            return wrong("a secret must have 12 to 255 characters");
        }
        if let Some(of_host) = self.of_host() {
            return match of_host {
                Err(error) => wrong(&error.to_string()),
                Ok(_) if self.initiator.is_some() => wrong(
                    "the account of an NVMe host is for that host only, and takes no initiator",
                ),
                Ok(account) if account.controller.as_ref() == Some(&account.host) => {
                    wrong("the two directions need different secrets")
                }
                Ok(_) => Ok(()),
            };
        }
        if let Some(name) = &self.initiator
            && iscsi_name(name).as_ref() != Ok(name)
        {
            return wrong("its initiator is not an iSCSI name in normal form");
        }
        for other in others
            .iter()
            .filter(|other| other.of_host().is_none())
            .chain([self])
        {
            if mutual
                .zip(other.mutual.as_ref())
                .is_some_and(|(a, b)| a != b)
            {
                return wrong(
                    "the target can have only one mutual user and secret, and another account sets different ones",
                );
            }
            let reflects = |a: &ChapAccount, b: &ChapAccount| {
                (a.mutual.as_ref()).is_some_and(|(_, secret)| b.secrets.contains(secret))
            };
            if reflects(self, other) || reflects(other, self) {
                return wrong("the two directions need different secrets");
            }
        }
        Ok(())
    }

    /// The secrets for DH-HMAC-CHAP, if the user is the NQN of an NVMe host. Each host has its own mutual secret.
    pub fn of_host(&self) -> Option<Result<nvme::auth::Account, nvme::auth::SecretError>> {
        ::iscsi_name::is_nqn(&self.user).then(|| {
            Ok(nvme::auth::Account {
                host: self.secrets.first().map_or("", String::as_str).parse()?,
                controller: self
                    .mutual
                    .as_ref()
                    .map(|(_, secret)| secret.parse())
                    .transpose()?,
            })
        })
    }

    /// The account without its secrets. `source` says where it is stored.
    pub fn shown(&self, source: ChapSource) -> ChapUser {
        ChapUser {
            user: self.user.clone(),
            source,
            initiator: self.initiator.clone(),
            mutual_user: self.mutual.as_ref().map(|(user, _)| user.clone()),
        }
    }
}
