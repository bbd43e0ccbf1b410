//! The options of a server that decide a login. A standby reports them in its proof, because the logins that it forwards are
//! decided by the active server and prove nothing.

use std::collections::BTreeSet;

use host::chap_file::Accounts;
use portals::LoginRules;
use serde::{Deserialize, Serialize};

/// The options.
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
    /// What decides the logins at a server with these options and `accounts`.
    pub fn rules(&self, accounts: Option<Accounts>) -> LoginRules {
        let networks = self.no_chap_from.iter().filter_map(|it| it.parse().ok());
        LoginRules {
            accounts,
            no_chap_from: networks.collect(),
            keep_alive_max_ms: self.keep_alive_max_ms,
            changed_tenant: None,
        }
    }

    /// What differs from the `active` server, and may matter to a later guest.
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
