//! Commands on alerts, tokens, CHAP accounts and certificates.

use crate::alert::{Alert, Destination, Format};
use crate::credentials::{ChapAccount, ChapUser};
use crate::health::Level;
use crate::model::{self, TokenRole};
use crate::protocol::command::commands;

commands! { $
    /// Adds an alert, which reports problems to a receiver.
    AlertAdd {
        /// Its name.
        name: String,
        /// The receiver of the alert.
        to: Destination,
        /// The lowest severity that is reported.
        from: Level,
        /// How often a heartbeat is sent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        heartbeat_seconds: Option<u64>,
        /// The message format that the webhook expects. By default it is guessed from the URL.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
        /// The body to send instead of that of a format, with placeholders such as `{{text}}`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        template: Option<String>,
        /// Headers to send, as `Name: value`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        headers: Vec<String>,
        /// The CA that signed the receiver's certificate, in PEM form.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ca: Option<String>,
        /// Report fences too.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        fences: bool,
    } -> Alert,
    route: POST "/alerts", role: Operate, runs_on: AnyServer, rules: {
        fn only_local(&self) -> Option<&'static str> {
            match &self.to {
                Destination::Command(_) => Some("alert programs can be set"),
                // With TLS the receiver must prove its name, so nothing else can be reached through this computer.
                Destination::Webhook(url) if !url.starts_with("https://") => Some("webhooks without https can be set"),
                Destination::Webhook(_) => self.ca.is_some().then_some("webhooks with their own CA can be set"),
            }
        }
    };

    /// Lists the alerts.
    AlertList {} -> Vec<Alert>,
    route: GET "/alerts", role: Read, runs_on: AnyServer;

    /// Sends a test message.
    AlertTest {
        /// The alert.
        name: String,
    } -> (),
    route: POST "/alerts/{name}/test", role: Operate, runs_on: AnyServer;

    /// Removes an alert.
    AlertRemove {
        /// The alert.
        name: String,
    } -> (),
    route: DELETE "/alerts/{name}", role: Operate, runs_on: AnyServer;

    /// Creates a token for the HTTP API. Only this reply contains the token.
    TokenAdd {
        /// The name of the token.
        name: String,
        /// What the holder of the token may do.
        role: TokenRole,
        /// After how many seconds the token stops working. By default it never does.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lifetime_s: Option<u64>,
    } -> model::Token,
    route: POST "/tokens", role: Admin, runs_on: AnyServer;

    /// Lists the tokens.
    TokenList {} -> Vec<model::Token>,
    route: GET "/tokens", role: Admin, runs_on: AnyServer;

    /// Removes a token.
    TokenRemove {
        /// The name of the token.
        name: String,
    } -> (),
    route: DELETE "/tokens/{name}", role: Admin, runs_on: AnyServer;

    /// Adds CHAP accounts to the pool.
    ChapAdd {
        /// The accounts.
        accounts: Vec<ChapAccount>,
        /// Replace existing accounts that have the same user names.
        #[serde(default)]
        replace: bool,
    } -> Vec<ChapUser>,
    route: POST "/chap", role: Admin, runs_on: AnyServer, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Lists the CHAP accounts.
    ChapList {} -> Vec<ChapUser>,
    route: GET "/chap", role: Admin, runs_on: AnyServer;

    /// Removes a CHAP account from the pool.
    ChapRemove {
        /// The user name of the account.
        user: String,
        /// Remove the account even if it is the last one.
        #[serde(default)]
        force: bool,
    } -> (),
    route: DELETE "/chap/{user}", role: Admin, runs_on: AnyServer, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Lists the certificates that the daemon knows, including refused ones.
    CertificateList {} -> Vec<model::CertificateInfo>,
    route: GET "/certificates", role: Read, runs_on: Serving;

    /// Refuses the certificates of a name or the one with a serial number, or accepts them again.
    CertificateChange {
        /// The name or serial number.
        certificate: String,
        /// True refuses the certificate. False accepts it again.
        refuse: bool,
    } -> Vec<model::CertificateInfo>,
    route: POST "/certificates/{certificate}", role: Operate, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            self.refuse
        }
    };

    /// Revokes all certificates that the pool's CA has issued for a member. New ones can be issued afterwards.
    CertificateRevoke {
        /// The fence domain.
        domain: String,
        /// The member.
        member: String,
    } -> Vec<model::CertificateInfo>,
    route: DELETE "/domains/{domain}/members/{member}/certificates", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            6
        }

        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Shows whether and where the pool serves HTTPS and the agent port with its own CA.
    PoolHttpsShow {} -> model::Https,
    route: GET "/pool/https", role: Read, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            5
        }
    };

    /// Opens HTTPS and the agent port on all servers, with certificates from the pool's own CA. What is left out keeps its value.
    /// It waits up to 10 s for the servers, and the reply has their problems.
    PoolHttpsOn {
        /// The TCP port of the web UI and the API.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        port: Option<u16>,
        /// The TCP port for fence agents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        agent_port: Option<u16>,
        /// Further host names and addresses for the certificates, at most 32.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        names: Option<Vec<String>>,
        /// The networks in which the servers listen, at most 32. An empty list means all their addresses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        networks: Option<Vec<String>>,
        /// Replace the CA. All clients then need the new one, and fence agents new certificates.
        #[serde(default)]
        new_ca: bool,
    } -> model::Https,
    route: POST "/pool/https", role: Admin, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }

        fn link_version(&self) -> u8 {
            5
        }
    };

    /// Closes those ports on all servers, within a few seconds. The CA stays.
    PoolHttpsOff {} -> model::Https,
    route: DELETE "/pool/https", role: Admin, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }

        fn link_version(&self) -> u8 {
            5
        }
    };

    /// Creates a token or a certificate for a client, and the commands that set it up.
    ClientAdd {
        /// What it is.
        kind: model::ClientKind,
        /// The name of the token, which is also that of a Proxmox storage. For Pacemaker, a member of `domain`.
        name: String,
        /// For Pacemaker: the only fence domain in which the certificate is valid.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// The addresses or host names that the client connects to. The default is the first pool address, or the only address
        /// of the only server.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        addresses: Vec<String>,
    } -> model::ClientSetup,
    route: POST "/clients", role: Admin, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            5
        }
    };
}
