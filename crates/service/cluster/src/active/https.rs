//! Turning [HTTPS](crate::https) on and off for the whole pool.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::commands::PoolHttpsOn;
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::{Https, HttpsOptions, HttpsServer};
use disks::explain::explain;
use tls::certificates::{Pair, is_address};
use volume_manager::Feature;

use super::{ActiveServer, LOOK_AGAIN, SILENT};
use crate::https::{KeyExchange, Served, Settings, guest_ports};

/// How long the command waits for the servers to open their ports.
const PATIENCE: Duration = Duration::from_secs(10);
/// The limit on the number of host names in the options, and on the number of networks.
const MOST_VALUES: usize = 32;

/// Applies `request` to `options`, and validates the result. An option that the request omits keeps its value.
fn changed(mut options: HttpsOptions, request: PoolHttpsOn) -> Result<HttpsOptions, String> {
    options.port = request.port.unwrap_or(options.port);
    options.agent_port = request.agent_port.unwrap_or(options.agent_port);
    options.names = request.names.unwrap_or(options.names);
    if let Some(networks) = request.networks {
        let parsed = networks.iter().map(|it| api::serve::network(it));
        options.networks = parsed
            .map(|it| Ok(it?.to_string()))
            .collect::<Result<_, String>>()?;
    }
    if options.port == 0 || options.agent_port == 0 || options.port == options.agent_port {
        return Err(
            "HTTPS and the agent port need two different ports, from 1 to 65535".to_owned(),
        );
    }
    if options.names.len().max(options.networks.len()) > MOST_VALUES {
        return Err(format!(
            "give at most {MOST_VALUES} names and {MOST_VALUES} networks"
        ));
    }
    match options.names.iter().find(|it| !is_address(it)) {
        Some(name) => Err(format!("{name:?} is neither a host name nor an IP address")),
        None => Ok(options),
    }
}

impl ActiveServer {
    fn https_settings(&self) -> Option<Settings> {
        self.record.lock().https.clone()
    }

    /// Copies the pool's HTTPS settings to this server's state directory, and returns them.
    pub(super) fn follow_https(&self) -> Option<Settings> {
        // The lock is held throughout, so that older settings cannot overwrite newer ones.
        let record = self.record.lock();
        self.parts
            .https
            .follow(record.https.as_ref(), &record.addresses);
        record.https.clone()
    }

    /// Handles a standby's exchange of the CA's private key. If the standby has sent the key, this stores it. Otherwise this
    /// returns the key for the standby, if this server has it.
    pub(crate) fn exchange_ca_key(&self, theirs: KeyExchange) -> Result<Option<String>, Failure> {
        if self
            .known_servers()
            .iter()
            .all(|it| it.key != theirs.server_key)
        {
            return Err(Failure::refused("the pool does not know this server"));
        }
        if theirs.ca_key.is_some() {
            self.parts.https.receive_key(theirs.ca_key)?;
            return self.write_notice().map(|()| None);
        }
        Ok(self.parts.https.ca().map(|it| it.key))
    }

    /// The pool's CA.
    ///
    /// # Errors
    /// This server lacks its key.
    pub fn pool_ca(&self) -> Result<Pair, Failure> {
        self.parts.https.ca().ok_or_else(|| {
            Failure::refused("this server lacks the key of the pool's CA").advise(
                "start a server that has it; if none has, run 'ringfence pool https on --new-ca', and update the clients as docs/operators/certificates.md says",
            )
        })
    }

    /// The problems of HTTPS on this server.
    pub fn https_problems(&self) -> Vec<String> {
        self.parts.https.problems()
    }

    /// The latest HTTPS report of each server, this server first. The report is `None` for a server that is silent.
    fn https_reports(&self) -> Vec<(String, Option<Served>)> {
        let (reports, own) = (
            self.reports(),
            self.parts.https.served().unwrap_or_default(),
        );
        let others = self.known_servers().into_iter();
        let others = others.filter(|it| it.name != self.me.name).map(|server| {
            let heard = reports
                .get(&server.name)
                .filter(|it| it.at.elapsed() < SILENT);
            let served = heard.map(|it| it.says.proof.clone().and_then(|it| it.https));
            (server.name, served.map(Option::unwrap_or_default))
        });
        [(self.me.name.clone(), Some(own))]
            .into_iter()
            .chain(others)
            .collect()
    }

    /// The pool's HTTPS settings, with the addresses and problems that each server reports for them.
    pub fn https_show(&self) -> Https {
        let settings = self.https_settings();
        let ca = settings.as_ref().map(|it| it.ca.clone());
        let settings = settings.unwrap_or_default();
        let reports = self.https_reports().into_iter().filter(|_| settings.on);
        let servers = reports.map(|(server, served)| match served {
            Some(served) if served.digest == settings.digest() => HttpsServer {
                server,
                ..served.server
            },
            _ => HttpsServer {
                server,
                addresses: Vec::new(),
                problems: vec![
                    "it has not confirmed these settings; it follows when it is running".to_owned(),
                ],
            },
        });
        Https {
            servers: servers.collect(),
            on: settings.on,
            options: settings.options,
            ca,
        }
    }

    /// Opens the HTTPS port and the agent port on all servers. Waits up to 10 s until the running servers have done so.
    pub fn https_on(&self, request: PoolHttpsOn, by: &Operator) -> Result<Https, Failure> {
        let settings = {
            let (_staying, _turn) = (self.parts.pool_lock.shared()?, self.changing_https.lock());
            if self.device_states()?.is_empty() {
                return Err(Failure::refused("there is no pool yet").advise("add a device first"));
            }
            self.parts
                .pool
                .require(Feature::PoolHttps, "HTTPS with the pool's own CA")
                .map_err(|error| explain(&error))?;
            let old = self.https_settings();
            let new_ca = request.new_ca || old.is_none();
            let old = old.unwrap_or_default();
            let options = changed(old.options, request).map_err(Failure::usage)?;
            self.check_ports_are_free(&options)?;
            let ca = if new_ca {
                Pair::new_ca()?
            } else {
                self.pool_ca()?
            };
            self.parts.https.keep_key(ca.key)?;
            self.set_https_needed(true)?;
            let settings = Settings {
                on: true,
                options,
                ca: ca.certificate,
                revision: old.revision + 1,
            };
            self.change_record(|record| record.https = Some(settings.clone()))?;
            let by = by.clone();
            self.parts
                .log
                .record(Event::Service(ServiceEvent::HttpsSet {
                    on: true,
                    new_ca,
                    by,
                }));
            settings
        };
        let (digest, deadline) = (settings.digest(), Instant::now() + PATIENCE);
        let is_done = |(_, served): &(String, Option<Served>)| {
            served
                .as_ref()
                .is_none_or(|it| it.has_key && it.digest == digest)
        };
        while !self.https_reports().iter().all(is_done) && Instant::now() < deadline {
            std::thread::sleep(LOOK_AGAIN);
        }
        Ok(self.https_show())
    }

    /// Refuses a port to which guests connect, or at which this server already listens because of a command-line option.
    fn check_ports_are_free(&self, options: &HttpsOptions) -> Result<(), Failure> {
        let ports = [options.port, options.agent_port];
        let of_guests = guest_ports(&self.me.options.portal_ports, &self.address_list());
        if let Some(port) = ports.iter().find(|it| of_guests.contains(it)) {
            return Err(Failure::refused(format!("guests connect to port {port}"))
                .advise("choose other ports with --port and --agent-port"));
        }
        let mut listeners = self.me.options.listeners.iter();
        match listeners.find(|(_, at)| !at.ip().is_loopback() && ports.contains(&at.port())) {
            Some((option, at)) => Err(Failure::refused(format!(
                "this server already listens at {at}, because of its option {option}"
            ))
            .advise("choose other ports with --port and --agent-port, or first remove that option from /etc/ringfence/ringfence.env")),
            None => Ok(()),
        }
    }

    /// Turns HTTPS off. All servers close the HTTPS port and the agent port within a few seconds.
    pub fn https_off(&self, by: &Operator) -> Result<Https, Failure> {
        let (_staying, _turn) = (self.parts.pool_lock.shared()?, self.changing_https.lock());
        if let Some(settings) = self.https_settings().filter(|it| it.on) {
            self.change_record(|record| {
                record.https = Some(Settings {
                    on: false,
                    ..settings
                })
            })?;
            let (on, new_ca, by) = (false, false, by.clone());
            self.parts
                .log
                .record(Event::Service(ServiceEvent::HttpsSet { on, new_ca, by }));
        }
        self.set_https_needed(false)?;
        Ok(self.https_show())
    }

    /// Sets whether the pool requires the HTTPS feature, which keeps older versions from opening it. An older version would drop
    /// the settings from the record, and lock the fence agents out.
    fn set_https_needed(&self, is_needed: bool) -> Result<(), Failure> {
        let pool = Arc::clone(&self.parts.pool);
        self.run(move || async move { pool.set_needed(Feature::PoolHttps, is_needed).await })?
            .map_err(|error| explain(&error))
    }
}
