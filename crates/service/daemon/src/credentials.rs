//! The commands on alerts, tokens and CHAP accounts. They are the same on the active server and on a standby.

use api::alert::{Alert, Options};
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use cluster::active::credentials::older_server;
use credentials::{Credentials, Sharing};
use event_log::writer::EventLog;

/// Lets a server handle the commands on alerts, tokens and CHAP accounts, through its method `with_credentials`.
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

/// What a server has in common with other servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharingRole {
    /// Its pool is not shared.
    Alone,
    /// It serves a shared pool.
    Serving {
        /// Whether every server keeps the templates of alerts.
        knows_templates: bool,
    },
    /// It stands by.
    Standby,
}

/// Carries the commands out, on the active server or on a standby.
pub struct Commands<'a> {
    /// What they change.
    pub credentials: &'a Credentials,
    /// Merges this server's copy with the pool.
    pub share: &'a dyn Fn() -> Result<Sharing, Failure>,
    /// What this server is.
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
        // An alert is needed most when the pool is not well. Health shows if the pool lacks it.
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
        // A standby's own token would work on no other server, and its name may be taken.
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
    /// An older server would drop a template from the pool's credentials. Only the active server knows the versions of all
    /// servers.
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

    /// Fetches what was added elsewhere a moment ago, so that a standby can remove it.
    fn refresh(&self) {
        if self.role == SharingRole::Standby {
            // If this fails, so does `finish`, which says why.
            let _ = (self.share)();
        }
    }

    /// Shares a change. It fails if the change is not durable, or if `other_heads_need_it` and the pool has not stored it.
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
