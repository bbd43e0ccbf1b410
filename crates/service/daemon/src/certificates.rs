//! Tracks the daemon's own certificates, those that clients have presented, and those that are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::events::{Event, ServiceEvent};
use api::failure::Failure;
use api::model::{CertificateInfo, Https};
use disks::disk::Disk;
use event_log::repeats::Repeats;
use event_log::writer::EventLog;
use jiff::Timestamp;
use server::agent_port::Guard;
use tls::Identity;
use tls::pool_ca::check_client;
use tls::validity::Certificate;
use volume_manager::Pool;
use volume_manager::config::DocumentKind;
use volume_manager::pool::devices;

use crate::domains::Domains;

/// The kind and name of the pool document that lists the refused certificates. Versions that do not know the document ignore it.
const KIND: DocumentKind<BTreeSet<String>> = DocumentKind::new("certificates");
const NAME: &str = "refused";

/// The shortest time between two identical events about a certificate.
pub const REST: Duration = Duration::from_secs(24 * 3600);

/// The maximum number of client certificates that are remembered.
const CLIENTS_MAX: usize = 1000;

/// A client's certificate.
#[derive(Clone)]
struct Known {
    certificate: Certificate,
    /// The address from which it was last used.
    at: Option<String>,
    /// When the certificate was last used. If no use is known, when it was issued.
    latest: Timestamp,
    /// Whether the pool's CA issued the certificate. The pool's record then decides whether it is still valid.
    is_of_pool: bool,
}

impl Known {
    /// Whether `other` replaces this certificate: it has the same name and domain, expires no earlier, and was used or issued
    /// later.
    fn is_replaced_by(&self, other: &Known) -> bool {
        let (old, new) = (&self.certificate, &other.certificate);
        (&old.name, &old.domain) == (&new.name, &new.domain)
            && old.ends <= new.ends
            && self.latest < other.latest
    }
}

/// The daemon's own certificates, those of its clients, and the list of refused ones.
pub struct Certificates {
    log: EventLog,
    /// The daemon's own certificates, each with the path of its file.
    own: Mutex<Vec<(String, Certificate)>>,
    domains: Arc<Domains>,
    /// The certificates that clients have presented, by serial number.
    clients: Mutex<BTreeMap<String, Known>>,
    /// The refused names and serial numbers, or the reason why the pool's list cannot be read.
    refused: Mutex<Result<BTreeSet<String>, String>>,
    told: Mutex<Repeats>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A poisoned lock is safe to use, because each value is changed in one step.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Certificates {
    /// Starts without any known certificate.
    pub fn new(log: EventLog, domains: Arc<Domains>) -> Self {
        Self {
            log,
            domains,
            own: Mutex::default(),
            clients: Mutex::default(),
            refused: Mutex::new(Ok(BTreeSet::new())),
            told: Mutex::new(Repeats::new(REST)),
        }
    }

    /// Reads the daemon's own certificate and CA files, at the start or after a reload. Warns about certificates that expire
    /// soon.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn use_own(&self, identity: &Identity) -> Result<(), Failure> {
        let mut own = Vec::new();
        for path in [&identity.certificate, &identity.authority] {
            let all = Certificate::read(path)?.into_iter();
            own.extend(all.map(|certificate| (path.display().to_string(), certificate)));
        }
        *lock(&self.own) = own;
        self.warn();
        Ok(())
    }

    /// Records a warning for each of the daemon's own certificates that expires soon, at most once a day for each.
    pub fn warn(&self) {
        for (file, certificate) in lock(&self.own).iter() {
            self.warn_of(certificate, file);
        }
    }

    fn warn_of(&self, certificate: &Certificate, at: &str) {
        if certificate.ends_soon(Timestamp::now())
            && lock(&self.told).is_due(&certificate.serial, Instant::now())
        {
            let ends = ServiceEvent::CertificateEnds {
                certificate: certificate.name.clone(),
                serial: certificate.serial.clone(),
                at: at.to_owned(),
                ends: certificate.ends,
            };
            tracing::warn!("{ends}");
            self.log.record(Event::Service(ends));
        }
    }

    fn turned_away(&self, certificate: Option<&Certificate>, peer: SocketAddr, reason: &str) {
        let who = certificate.map_or_else(|| peer.ip().to_string(), |c| c.serial.clone());
        if lock(&self.told).is_due(&format!("{who} turned away"), Instant::now()) {
            self.log
                .record(Event::Service(ServiceEvent::ApiClientRefused {
                    certificate: certificate.map(|certificate| certificate.name.clone()),
                    serial: certificate.map(|certificate| certificate.serial.clone()),
                    address: peer.to_string(),
                    reason: reason.to_owned(),
                }));
        }
    }

    /// The client certificates: those that the pool has issued for domain members, and those of other CAs that clients have used.
    fn of_clients(&self) -> Vec<Known> {
        let (holders, mut used) = (self.domains.holders(), lock(&self.clients).clone());
        let issued = holders.into_iter().flat_map(|it| it.certificates);
        let mut all = Vec::from_iter(issued.map(|(certificate, latest)| {
            used.remove(&certificate.serial).unwrap_or(Known {
                certificate,
                at: None,
                latest,
                is_of_pool: true,
            })
        }));
        all.extend(used.into_values().filter(|it| !it.is_of_pool));
        all
    }

    /// Lists the daemon's own certificates, then those of clients, then the refused entries that match no known certificate.
    pub fn list(&self) -> Vec<CertificateInfo> {
        let (refused, now) = (self.refused().unwrap_or_default(), Timestamp::now());
        let is_refused = |it: &Certificate| refused.iter().any(|entry| it.is_called(entry));
        let info = |at: Option<&String>, certificate: &Certificate, replaced| CertificateInfo {
            name: certificate.name.clone(),
            serial: Some(certificate.serial.clone()),
            at: at.cloned(),
            ends: Some(certificate.ends),
            days_left: Some(certificate.days_left(now)),
            refused: is_refused(certificate),
            domain: certificate.domain.clone(),
            replaced,
        };
        let (own, clients) = (lock(&self.own).clone(), self.of_clients());
        let mut all = Vec::from_iter(own.iter().map(|(file, it)| info(Some(file), it, false)));
        for known in &clients {
            let mut newer = clients.iter().filter(|it| known.is_replaced_by(it));
            let replaced = newer.any(|it| !is_refused(&it.certificate));
            all.push(info(known.at.as_ref(), &known.certificate, replaced));
        }
        for entry in &refused {
            let own = own.iter().map(|(_, certificate)| certificate);
            let mut known = own.chain(clients.iter().map(|it| &it.certificate));
            if !known.any(|certificate| certificate.is_called(entry)) {
                all.push(CertificateInfo {
                    name: entry.clone(),
                    serial: None,
                    at: None,
                    ends: None,
                    days_left: None,
                    refused: true,
                    domain: None,
                    replaced: false,
                });
            }
        }
        all
    }

    /// Returns the domain members whose fence agents could not use the pool if it had the HTTPS settings `https`, and also
    /// refused the certificate name or serial number `more`. Maps `DOMAIN/MEMBER` to the reason. Covers only the domains in which
    /// some member has a certificate of the pool's CA.
    pub fn unable_to_fence(
        &self,
        https: &Https,
        more: Option<&String>,
    ) -> BTreeMap<String, String> {
        let refused = self.refused().unwrap_or_default();
        let check = |certificate: &Certificate| {
            let ca = https.ca.as_ref().filter(|_| https.on);
            let ca = ca.ok_or("the pool does not serve the agent port")?;
            if refused
                .iter()
                .chain(more)
                .any(|it| certificate.is_called(it))
            {
                return Err("its certificate is refused".to_owned());
            }
            check_client(ca, certificate, Timestamp::now())
        };
        let unable = self.domains.holders().into_iter().filter_map(|holder| {
            let checked = holder.certificates.iter().map(|(it, _)| check(it));
            let checked = checked.reduce(|latest, older| older.or(latest));
            let checked =
                checked.unwrap_or_else(|| Err("the pool knows no certificate of it".to_owned()));
            let why = checked
                .err()
                .or_else(|| unreached(https, &holder.addresses))?;
            Some((holder.name(), why))
        });
        unable.collect()
    }

    /// The names and serial numbers that are refused.
    ///
    /// # Errors
    /// A message, if the pool's list cannot be parsed.
    pub fn refused(&self) -> Result<BTreeSet<String>, String> {
        lock(&self.refused).clone()
    }

    /// Loads the list of refused certificates from the pool, and puts it in force.
    pub async fn follow(&self, pool: &Pool<Disk>) {
        let refused = pool.documents_of(KIND).load(NAME).await;
        let refused = refused.map(Option::unwrap_or_default).map_err(|error| {
            format!("the pool's list of refused certificates cannot be understood: {error}")
        });
        *lock(&self.refused) = refused;
    }

    /// Adds `entry` to the pool's list of refused certificates if `refuse` is set, and removes it otherwise. Returns whether the
    /// list has changed.
    ///
    /// # Errors
    /// A message for the operator. The list in force is then unchanged.
    pub async fn change(
        &self,
        pool: &Pool<Disk>,
        entry: String,
        refuse: bool,
    ) -> Result<bool, String> {
        if devices::states(pool).await.is_empty() {
            return Err("there is no pool to store the list in: add a device first".to_owned());
        }
        self.follow(pool).await;
        let mut refused = lock(&self.refused).clone()?;
        let changed = match refuse {
            true => refused.insert(entry),
            false => refused.remove(&entry),
        };
        if !changed {
            return Ok(false);
        }
        pool.documents_of(KIND)
            .store(NAME, &refused)
            .await
            .map_err(|error| error.to_string())?;
        *lock(&self.refused) = Ok(refused);
        Ok(true)
    }
}

/// Looks for a server that listens on none of the `known` addresses, which fence agents are known to use. Returns a message about
/// that server. Returns `None` if there is no such server, or if `known` is empty, because nothing is known about the agents
/// then.
fn unreached(https: &Https, known: &[IpAddr]) -> Option<String> {
    let mut servers = https.servers.iter().filter(|it| it.problems.is_empty());
    let server = servers
        .find(|it| !known.is_empty() && !it.addresses.iter().any(|it| known.contains(it)))?;
    Some(format!(
        "its option ip is not known to reach server {}",
        server.server
    ))
}

/// Admits fence agents with certificates of the pool's CA.
pub struct OfPool(pub Arc<Certificates>);

impl Guard for OfPool {
    fn admit(
        &self,
        certificate: &Certificate,
        peer: SocketAddr,
        local: IpAddr,
    ) -> Result<(), Failure> {
        if let Some(domain) = &certificate.domain {
            let checked = self.0.domains.check_certificate(domain, certificate, local);
            checked.inspect_err(|it| self.0.turned_away(Some(certificate), peer, &it.message))?;
        }
        self.0.admit_unless_refused(certificate, peer, true)
    }

    fn handshake_failed(&self, peer: SocketAddr, reason: &str) {
        self.0.handshake_failed(peer, reason);
    }
}

impl Guard for Certificates {
    fn admit(&self, certificate: &Certificate, peer: SocketAddr, _: IpAddr) -> Result<(), Failure> {
        self.admit_unless_refused(certificate, peer, false)
    }

    fn handshake_failed(&self, peer: SocketAddr, reason: &str) {
        self.turned_away(None, peer, reason);
    }
}

impl Certificates {
    fn admit_unless_refused(
        &self,
        certificate: &Certificate,
        peer: SocketAddr,
        is_of_pool: bool,
    ) -> Result<(), Failure> {
        let is_refused = match &*lock(&self.refused) {
            Ok(refused) => refused.iter().any(|entry| certificate.is_called(entry)),
            // The list is unreadable, so any certificate may be on it: refuse all.
            Err(reason) => return Err(Failure::refused(reason.clone())),
        };
        if is_refused {
            self.turned_away(Some(certificate), peer, "its certificate is refused");
            return Err(Failure::refused(format!(
                "the certificate of {} (serial {}) is refused here",
                certificate.name, certificate.serial
            )));
        }
        self.warn_of(certificate, &peer.to_string());
        let mut clients = lock(&self.clients);
        if clients.len() < CLIENTS_MAX || clients.contains_key(&certificate.serial) {
            let known = Known {
                certificate: certificate.clone(),
                at: Some(peer.ip().to_string()),
                latest: Timestamp::now(),
                is_of_pool,
            };
            clients.insert(certificate.serial.clone(), known);
        }
        Ok(())
    }
}
