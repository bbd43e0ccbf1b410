//! The commands on alerts, tokens and CHAP accounts. They are the same on the active server and on a standby.

use api::alert::{Alert, Options};
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use cluster::active::credentials::older_server;
use credentials::{Credentials, Sharing};
use event_log::writer::EventLog;

/// Implements the commands on alerts, tokens and CHAP accounts for the type `$server`. That type must have a method
/// `with_credentials`, which supplies the `Commands` that run them.
macro_rules! handles_credentials {
    ($server:ident) => {
        handles_credentials!($server: AlertAdd AlertList AlertTest AlertRemove TokenAdd TokenList TokenRemove ChapAdd ChapList ChapRemove);
    };
    ($server:ident: $($name:ident)*) => {
        api::handles! { $server (self, operator, sink): $(
            $name(command) => self.with_credentials(|commands| {
                api::protocol::Handle::carry_out(commands, command, api::protocol::Call { operator, sink })
            }),
        )* }
    };
}
pub(super) use handles_credentials;

/// Whether this server shares its pool with other servers, and in which role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharingRole {
    /// The server's pool is not shared.
    Alone,
    /// The server is the active server of a shared pool.
    Serving {
        /// Whether all servers of the pool run a version that supports alert templates.
        knows_templates: bool,
    },
    /// The server is a standby.
    Standby,
}

/// Runs the commands on alerts, tokens and CHAP accounts, on the active server or on a standby.
pub struct Commands<'a> {
    /// The credentials that the commands change.
    pub credentials: &'a Credentials,
    /// Merges this server's copy of the credentials with the pool's copy.
    pub share: &'a dyn Fn() -> Result<Sharing, Failure>,
    /// This server's role in the pool.
    pub role: SharingRole,
    /// The event log.
    pub log: &'a EventLog,
}

api::handles! { Commands<'_> (self, operator, sink):
    AlertList {} => {
        let alerts = self.credentials.alerts.list();
        Ok(alerts.iter().map(Alert::shown).collect())
    },
    AlertTest { name } => self.credentials.alerts.test(&name),
    AlertAdd { name, to, from, heartbeat_seconds, format, template, headers, ca, fences } => {
        if template.is_some() {
            self.check_template(format)?;
        }
        let mut alert = Alert::new(name, to, from, heartbeat_seconds);
        alert.options = Options {
            format,
            headers,
            ca,
            fences,
            template,
        };
        let added = self.credentials.add_alert(alert)?;
        self.record(ServiceEvent::AlertAdded {
            alert: added.name.clone(),
            to: added.to.to_string(),
            by: operator.clone(),
        });
        // Succeed even if the pool has not stored the alert: alerts matter most while the pool has problems. Health reports an
        // alert that the pool lacks.
        match added.id {
            Some(_) => self.finish(false)?,
            None => self.credentials.check_saved()?,
        }
        Ok(added)
    },
    AlertRemove { name } => {
        let commands_too = !matches!(operator, Operator::Token { .. });
        let is_published = self.credentials.remove_alert(&name, commands_too)?;
        self.record(ServiceEvent::AlertRemoved { alert: name, by: operator.clone() });
        self.finish(is_published)
    },
    TokenList {} => Ok(self.credentials.tokens.list()),
    TokenAdd { name, role, lifetime_s } => {
        let end = |seconds| jiff::Timestamp::now().checked_add(std::time::Duration::from_secs(seconds));
        let expires = lifetime_s.map(end).transpose().map_err(|_| Failure::usage("a token cannot last that long"))?;
        // A standby must first merge its credentials with the pool's. A token that only this standby has would work on no other
        // server, and the pool may already have a token of that name.
        if self.role == SharingRole::Standby && (self.share)()? != Sharing::Stored {
            return Err(older_server());
        }
        let added = self.credentials.add_token(&name, role, expires)?;
        if let Err(failure) = (self.share)()
            && self.role != SharingRole::Alone
        {
            self.credentials.remove_token(&added.name)?;
            return Err(failure.about("the token was not added"));
        }
        let token = added.name.clone();
        self.record(ServiceEvent::TokenAdded { token, role, by: operator.clone() });
        Ok(added)
    },
    TokenRemove { name } => {
        self.refresh();
        let is_published = self.credentials.remove_token(&name)?;
        self.record(ServiceEvent::TokenRemoved { token: name, by: operator.clone() });
        self.finish(is_published)
    },
    ChapList {} => Ok(self.credentials.chap_users()),
    ChapAdd { accounts, replace } => {
        for name in accounts.iter().filter_map(|account| account.initiator.as_deref()) {
            api::names::initiator_name(name).map_err(|why| Failure::usage(format!("{name:?}: {why}")))?;
        }
        match (self.share)()? {
            Sharing::Stored => {}
            Sharing::Withheld => return Err(older_server()),
            Sharing::NoPool => {
                return Err(Failure::refused(
                    "CHAP accounts are stored in the pool, and there is no pool yet",
                )
                .advise("add a device first ('ringfence device add')"));
            }
        }
        let users: Vec<String> = accounts
            .iter()
            .map(|account| account.user.clone())
            .collect();
        self.credentials.add_chap(accounts, replace)?;
        for user in users {
            self.record(ServiceEvent::ChapAdded { user, by: operator.clone() ,tenant: None});
        }
        self.finish(true)?;
        Ok(self.credentials.chap_users())
    },
    ChapRemove { user, force } => {
        self.refresh();
        let is_published = self.credentials.remove_chap(&user, force)?;
        self.record(ServiceEvent::ChapRemoved { user, by: operator.clone() ,tenant: None});
        self.finish(is_published)
    },
}

impl Commands<'_> {
    /// Refuses a template unless all servers support templates, because an older server would drop it from the pool's
    /// credentials. Only the active server knows the versions of all servers.
    fn check_template(&self, format: Option<api::alert::Format>) -> Result<(), Failure> {
        match self.role {
            _ if format.is_some() => {
                Err(Failure::usage("an alert has either a format or a template"))
            }
            SharingRole::Alone
            | SharingRole::Serving {
                knows_templates: true,
            } => Ok(()),
            SharingRole::Serving { .. } => Err(Failure::refused(
                "a server of the pool runs a version without templates for alerts",
            )
            .with_code(api::failure::Code::ServerTooOld)
            .advise("upgrade all servers ('ringfence server list')")),
            SharingRole::Standby => Err(Failure::refused(
                "an alert with a template can be added only on the active server",
            )
            .advise(
                "'ringfence server list' shows which server is active; the alert then works on every server",
            )),
        }
    }

    /// On a standby, fetches the entries that other servers have just added, so that this server can remove them.
    fn refresh(&self) {
        if self.role == SharingRole::Standby {
            // If this fails, `finish` fails too and reports the reason.
            let _ = (self.share)();
        }
    }

    /// Sends a change of the credentials to the pool. Fails if the change is saved neither in the pool nor in the state
    /// directory. With `other_servers_need_it`, a server of a shared pool also fails if the pool has not stored the change.
    fn finish(&self, other_servers_need_it: bool) -> Result<(), Failure> {
        let failure = match (self.share)() {
            Ok(Sharing::Stored) => return Ok(()),
            Ok(Sharing::NoPool) => return self.credentials.check_saved(),
            Ok(Sharing::Withheld) => older_server(),
            Err(failure) => failure,
        };
        if other_servers_need_it && self.role != SharingRole::Alone {
            return Err(Failure::failed(format!("the change is in force on this server only: {failure}"))
                .advise("the change reaches the pool automatically when the cause is fixed; until then, run the command on each server"));
        }
        self.credentials.check_saved()
    }

    fn record(&self, event: ServiceEvent) {
        self.log.record(Event::Service(event));
    }
}
