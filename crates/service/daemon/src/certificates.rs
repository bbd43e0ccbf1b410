//! The certificates that the daemon has to do with: its own, those of the clients that came, and those that are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::events::{Event, ServiceEvent};
use api::failure::Failure;
use api::model::CertificateInfo;
use disks::disk::Disk;
use event_log::repeats::Repeats;
use event_log::writer::EventLog;
use jiff::Timestamp;
use server::agent_port::Guard;
use tls::Identity;
use tls::validity::Certificate;
use volume_manager::Pool;
use volume_manager::config::DocumentKind;
use volume_manager::pool::devices;

/// Kind and name of the document in which the pool keeps what is refused. A daemon that does not know it leaves it alone.
const KIND: DocumentKind<BTreeSet<String>> = DocumentKind::new("certificates");
const NAME: &str = "refused";

/// How often the same thing is recorded.
pub const REST: Duration = Duration::from_secs(24 * 3600);

/// How many clients are kept in mind.
const CLIENTS_MAX: usize = 1000;

/// What is known of certificates.
pub struct Certificates {
    log: EventLog,
    /// The daemon's own, with their files.
    own: Mutex<Vec<(String, Certificate)>>,
    /// Those that clients came with, by serial number, with the last address.
    clients: Mutex<BTreeMap<String, (String, Certificate)>>,
    /// Names and serial numbers; why they are not known, where they cannot be read.
    refused: Mutex<Result<BTreeSet<String>, String>>,
    told: Mutex<Repeats>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each is changed in one step.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Certificates {
    /// Knows none yet.
    pub fn new(log: EventLog) -> Self {
        Self {
            log,
            own: Mutex::default(),
            clients: Mutex::default(),
            refused: Mutex::new(Ok(BTreeSet::new())),
            told: Mutex::new(Repeats::new(REST)),
        }
    }

    /// Takes note of the daemon's own, when they come into force.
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

    /// Records which of the daemon's own end soon: each once a day.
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

    /// All that are known, the daemon's own first, and what is refused.
    pub fn list(&self) -> Vec<CertificateInfo> {
        let refused = lock(&self.refused).clone().unwrap_or_default();
        let now = Timestamp::now();
        let info = |at: &str, certificate: &Certificate| CertificateInfo {
            name: certificate.name.clone(),
            serial: Some(certificate.serial.clone()),
            at: Some(at.to_owned()),
            ends: Some(certificate.ends),
            days_left: Some(certificate.days_left(now)),
            refused: refused.iter().any(|entry| certificate.is_called(entry)),
        };
        let own = lock(&self.own);
        let clients = lock(&self.clients);
        let mut all: Vec<CertificateInfo> = own
            .iter()
            .map(|(file, certificate)| info(file, certificate))
            .chain(clients.values().map(|(peer, c)| info(peer, c)))
            .collect();
        for entry in &refused {
            let known = own.iter().map(|(_, certificate)| certificate);
            let mut known = known.chain(clients.values().map(|(_, certificate)| certificate));
            if !known.any(|certificate| certificate.is_called(entry)) {
                all.push(CertificateInfo {
                    name: entry.clone(),
                    serial: None,
                    at: None,
                    ends: None,
                    days_left: None,
                    refused: true,
                });
            }
        }
        all
    }

    /// The names and serial numbers that are refused.
    ///
    /// # Errors
    /// In words: the pool's list cannot be understood.
    pub fn refused(&self) -> Result<BTreeSet<String>, String> {
        lock(&self.refused).clone()
    }

    /// Refuses what the pool says.
    pub async fn follow(&self, pool: &Pool<Disk>) {
        let refused = pool.documents_of(KIND).load(NAME).await;
        let refused = refused.map(Option::unwrap_or_default).map_err(|error| {
            format!("the pool's list of refused certificates cannot be understood: {error}")
        });
        *lock(&self.refused) = refused;
    }

    /// Adds an entry to what the pool refuses, or takes it away; false when it was so already.
    ///
    /// # Errors
    /// In words; nothing has changed then.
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

impl Guard for Certificates {
    fn admit(&self, certificate: &Certificate, peer: SocketAddr) -> Result<(), Failure> {
        let is_refused = match &*lock(&self.refused) {
            Ok(refused) => refused.iter().any(|entry| certificate.is_called(entry)),
            // Nobody knows who is meant.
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
            let seen = (peer.ip().to_string(), certificate.clone());
            clients.insert(certificate.serial.clone(), seen);
        }
        Ok(())
    }

    fn handshake_failed(&self, peer: SocketAddr, reason: &str) {
        self.turned_away(None, peer, reason);
    }
}
