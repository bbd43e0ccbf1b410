//! The options of a server that decide whether a login succeeds. A standby reports them in its proof. A successful login through
//! a standby says nothing about that standby's options, because the active server decides every forwarded login.

use std::collections::BTreeSet;

use host::chap_file::Accounts;
use portals::LoginRules;
use serde::{Deserialize, Serialize};

/// A server's options for logins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Logins {
    /// Whether `--chap-file` is given. Its content is compared by [digest](crate::options).
    pub has_chap_file: bool,
    /// `--no-chap-from`.
    pub no_chap_from: BTreeSet<String>,
    /// `--nvme-keep-alive-max`.
    pub keep_alive_max_ms: u32,
}

impl Logins {
    /// The login rules of a server with these options and these CHAP `accounts`.
    pub fn rules(&self, accounts: Option<Accounts>) -> LoginRules {
        let networks = self.no_chap_from.iter().filter_map(|it| it.parse().ok());
        LoginRules {
            accounts,
            no_chap_from: networks.collect(),
            keep_alive_max_ms: self.keep_alive_max_ms,
            changed_tenant: None,
        }
    }

    /// A message for each option that differs from that of the `active` server. The difference may affect guests that log in
    /// later.
    pub fn differences(&self, active: &Logins) -> Vec<String> {
        let options = [
            ("--no-chap-from", self.no_chap_from != active.no_chap_from),
            (
                "--nvme-keep-alive-max",
                self.keep_alive_max_ms != active.keep_alive_max_ms,
            ),
        ];
        let differing = options.into_iter().filter(|(_, differs)| *differs);
        differing
            .map(|(option, _)| format!("its {option} is not that of the active server"))
            .collect()
    }
}
