//! What the agent is told.

use std::path::PathBuf;
use std::time::Duration;

use api::names::host_and_port;
use fencing::Method;
use tls::Identity;

use super::given::Given;

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Metadata,
    Off,
    On,
    Reboot,
    Readmit,
    Status,
    Monitor,
    List,
    ListStatus,
    ValidateAll,
}

impl Action {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(match text.to_ascii_lowercase().as_str() {
            "metadata" | "meta-data" => Action::Metadata,
            // What other agents that cut a node off, and do not switch it, call it too.
            "off" | "disable" => Action::Off,
            "on" | "enable" => Action::On,
            "reboot" => Action::Reboot,
            "readmit" => Action::Readmit,
            "status" => Action::Status,
            "monitor" => Action::Monitor,
            "list" => Action::List,
            "list-status" => Action::ListStatus,
            "validate-all" => Action::ValidateAll,
            _ => {
                return Err(format!(
                    "{text:?} is not an action; the actions are on, off, reboot, readmit, status, monitor, list, list-status, metadata, validate-all"
                ));
            }
        })
    }

    /// Whether it is about one member.
    pub(super) fn needs_plug(self) -> bool {
        matches!(
            self,
            Action::Off | Action::On | Action::Reboot | Action::Status
        )
    }
}

/// The options, looked at.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) action: Action,
    /// The member.
    pub(super) plug: Option<String>,
    pub(super) domain: Option<String>,
    /// Servers, `HOST:PORT`; none for the daemon of this computer.
    pub(super) servers: Vec<String>,
    tls: [Option<PathBuf>; 3],
    /// State directory of the daemon of this computer.
    pub(super) state: PathBuf,
    pub(super) methods: Vec<Method>,
    /// How long to wait for a fence to be proven.
    pub(super) power_timeout: Duration,
    /// How long to wait for other answers.
    pub(super) login_timeout: Duration,
}

impl Options {
    /// Looks at what was given.
    ///
    /// # Errors
    /// What is wrong or missing, and what to do.
    pub(super) fn new(given: &Given) -> Result<Self, String> {
        let text = |name: &str| given.value(name);
        let path = |name: &str| Ok::<_, String>(text(name)?.map(PathBuf::from));
        let duration = |name: &str, default_seconds: u64| match text(name)? {
            None => Ok(Duration::from_secs(default_seconds)),
            Some(value) => value
                .strip_suffix('s')
                .unwrap_or(value)
                .parse::<u32>()
                .map(|seconds| Duration::from_secs(u64::from(seconds)))
                .map_err(|_| format!("{name}: {value:?} is not a number of seconds")),
        };
        let action = Action::parse(text("action")?.unwrap_or("reboot"))?;
        let plug = if action.needs_plug() || action == Action::Readmit {
            given.plug()?
        } else {
            None
        };
        let servers: Vec<String> = text("ip")?
            .map(|ip| {
                ip.split([',', ' '])
                    .filter(|server| !server.is_empty())
                    .map(str::to_owned)
                    .collect()
            })
            .unwrap_or_default();
        for server in &servers {
            host_and_port(server).map_err(|error| format!("ip: {error}"))?;
        }
        let methods = match text("method")? {
            None => Vec::new(),
            Some(all) => all
                .split(',')
                .map(|one| one.parse().map_err(|error| format!("method: {error}")))
                .collect::<Result<_, String>>()?,
        };
        let options = Self {
            action,
            plug: plug.map(str::to_owned),
            domain: text("domain")?.map(str::to_owned),
            servers,
            tls: [path("tls_cert")?, path("tls_key")?, path("tls_ca")?],
            state: path("state")?.unwrap_or_else(|| api::defaults::DEFAULT_STATE.into()),
            methods,
            power_timeout: duration("power_timeout", 60)?,
            login_timeout: duration("login_timeout", 10)?,
        };
        options.check()?;
        Ok(options)
    }

    fn check(&self) -> Result<(), String> {
        if self.action == Action::Metadata {
            return Ok(());
        }
        if self.domain.is_none() {
            return Err(
                "the option domain is missing: set it to the fence domain that the nodes are members of"
                    .into(),
            );
        }
        if self.action.needs_plug() && self.plug.is_none() {
            return Err("the option plug is missing: set it to the member to act on (Pacemaker sets it; if node and member names differ, map them in pcmk_host_map)".into());
        }
        if !self.servers.is_empty() {
            self.identity()?;
        }
        Ok(())
    }

    /// Certificate, key and authority for the servers.
    pub(super) fn identity(&self) -> Result<Identity, String> {
        match &self.tls {
            [Some(certificate), Some(key), Some(authority)] => Ok(Identity {
                certificate: certificate.clone(),
                key: key.clone(),
                authority: authority.clone(),
            }),
            _ => Err("the option ip requires the options tls_cert, tls_key and tls_ca (PEM files); to create the files, run 'ringfence client pacemaker NODE --domain DOMAIN' or 'ringfence certificate issue DIR NAME --role fence' on a server".into()),
        }
    }
}
