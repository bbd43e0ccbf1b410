//! This server's copy of the pool's settings for HTTPS, and the key of the pool's CA (decision 35).
//!
//! The settings and the CA's certificate are in the pool's [record](crate::record), and reach the standbys in the
//! [notice](crate::notice). The key is only in the servers' state directories. It travels inside TLS between a standby and the
//! active server, from whichever of the two has it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::failure::Failure;
use api::model::{HttpsOptions, HttpsServer, PoolAddress};
use host::state_file::StateFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tls::certificates::Pair;
use tls::pool_ca::is_key_of;

const FILE: StateFile<Stored> =
    StateFile::new("https.json").advice("another server of the pool supplies its content again");

/// The number of CA keys that are kept. Older keys may be needed again: storing a new CA in the pool may fail, and an exported
/// pool may be imported again.
const KEPT_KEYS: usize = 8;

/// The HTTPS settings that the pool stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Whether the ports are open. The CA stays while they are closed, so that clients need no new certificates afterwards.
    pub on: bool,
    /// The ports, host names and networks.
    pub options: HttpsOptions,
    /// The certificate of the CA in PEM form.
    pub ca: String,
    /// Counts how often HTTPS was turned on. It changes the digest each time, so that a server's earlier report is never mistaken
    /// for a confirmation of the new settings.
    pub revision: u64,
}

impl Settings {
    /// A SHA-256 digest that identifies these settings.
    pub fn digest(&self) -> String {
        // Strings and numbers can always be encoded.
        hex::encode(Sha256::digest(serde_json::to_vec(self).unwrap_or_default()))
    }
}

/// A server's report of how it has applied the HTTPS settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Served {
    /// The [`Settings::digest`] of the settings that the server has applied.
    pub digest: String,
    /// Whether the server has the key of the CA in those settings.
    pub has_key: bool,
    /// The server's HTTPS addresses and problems.
    pub server: HttpsServer,
}

/// A standby's request for the key of the CA, or its offer of that key.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyExchange {
    /// The key with which the standby takes devices. The active server uses it to refuse a server that was removed.
    pub(crate) server_key: u64,
    pub(crate) ca_key: Option<String>,
}

/// The configuration with which this server should serve HTTPS.
#[derive(Clone)]
pub struct Wanted {
    /// The pool's settings.
    pub settings: Settings,
    /// The pool addresses.
    pub addresses: Vec<PoolAddress>,
    /// The pool's CA. `None` while this server lacks its key.
    pub ca: Option<Pair>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    /// A copy of the pool's settings, so that this server can open its ports before it has read the pool.
    settings: Option<Settings>,
    addresses: Vec<PoolAddress>,
    /// The keys of the latest CAs, the newest last.
    keys: Vec<String>,
}

impl Stored {
    fn ca(&self) -> Option<Pair> {
        let certificate = &self.settings.as_ref()?.ca;
        let key = self.keys.iter().find(|key| is_key_of(key, certificate))?;
        Some(Pair {
            certificate: certificate.clone(),
            key: key.clone(),
        })
    }
}

/// This server's copy of the HTTPS settings, and its CA keys.
pub struct PoolHttps {
    state: PathBuf,
    /// `None` after this server has left its pool.
    stored: Mutex<Option<Stored>>,
    served: Mutex<Option<Served>>,
    on_change: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl PoolHttps {
    /// Reads the copy in the state directory.
    pub fn load(state: &Path) -> Self {
        Self {
            state: state.to_owned(),
            stored: Mutex::new(Some(FILE.load_or_ignore(state).unwrap_or_default())),
            served: Mutex::default(),
            on_change: OnceLock::new(),
        }
    }

    /// Registers `call`, which runs after each change of [`Self::wanted`]. Only the first registration counts.
    pub fn on_change(&self, call: impl Fn() + Send + Sync + 'static) {
        self.on_change.get_or_init(|| Box::new(call));
    }

    fn changed(&self) {
        self.on_change.get().inspect(|call| call());
    }

    /// The configuration with which this server should serve HTTPS. `None` while HTTPS is off.
    pub fn wanted(&self) -> Option<Wanted> {
        let stored = self.stored.lock().clone()?;
        Some(Wanted {
            settings: stored.settings.clone().filter(|it| it.on)?,
            ca: stored.ca(),
            addresses: stored.addresses,
        })
    }

    /// The pool's CA, if this server has its key.
    pub fn ca(&self) -> Option<Pair> {
        self.stored.lock().as_ref()?.ca()
    }

    /// This server's report of how it has applied the HTTPS settings. `None` while HTTPS is off.
    pub fn served(&self) -> Option<Served> {
        self.served.lock().clone()
    }

    /// Stores the report for [`Self::served`].
    pub fn set_served(&self, served: Option<Served>) {
        *self.served.lock() = served;
    }

    /// The problems of HTTPS on this server.
    pub fn problems(&self) -> Vec<String> {
        self.served()
            .map(|it| it.server.problems)
            .unwrap_or_default()
    }

    /// Copies the pool's settings and addresses to the state directory. The CA keys are kept even if `settings` is `None`,
    /// because an exported pool may be imported again.
    pub(crate) fn follow(&self, settings: Option<&Settings>, addresses: &[PoolAddress]) {
        let addresses = if settings.is_some() { addresses } else { &[] };
        let mut locked = self.stored.lock();
        let is_new =
            |it: &&mut Stored| (it.settings.as_ref(), &*it.addresses) != (settings, addresses);
        let Some(stored) = locked.as_mut().filter(is_new) else {
            return;
        };
        (stored.settings, stored.addresses) = (settings.cloned(), addresses.to_vec());
        if let Err(failure) = FILE.store(&self.state, stored) {
            tracing::warn!(%failure, "after a restart, HTTPS has its old settings until the pool is seen");
        }
        drop(locked);
        self.changed();
    }

    /// Stores the private key of a CA durably. The oldest key is dropped if there are more than [`KEPT_KEYS`], but never the key
    /// of the current CA.
    pub(crate) fn keep_key(&self, key: String) -> Result<(), Failure> {
        if let Some(stored) = &mut *self.stored.lock() {
            let (mut next, in_use) = (stored.clone(), stored.ca().map(|it| it.key));
            next.keys.retain(|it| *it != key);
            next.keys.push(key);
            if next.keys.len() > KEPT_KEYS {
                next.keys
                    .remove(usize::from(in_use.as_ref() == next.keys.first()));
            }
            FILE.store(&self.state, &next)?;
            *stored = next;
        }
        self.changed();
        Ok(())
    }

    /// Stores the key that another server has sent, if it is that of the pool's CA and this server lacks it.
    pub(crate) fn receive_key(&self, key: Option<String>) -> Result<(), Failure> {
        let stored = self.stored.lock().clone().filter(|it| it.ca().is_none());
        match stored.and_then(|it| it.settings).zip(key) {
            Some((settings, key)) if is_key_of(&key, &settings.ca) => self.keep_key(key),
            _ => Ok(()),
        }
    }

    /// Deletes the CA keys, and closes the ports until the daemon restarts. It is called when this server has left its pool.
    pub fn forget(&self) {
        if self.stored.lock().take().is_none() {
            return;
        }
        match std::fs::remove_file(FILE.path(&self.state)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, "the key of the pool's CA cannot be deleted");
            }
            _ => {}
        }
        self.changed();
    }
}

/// The TCP ports of a server's own `portals` and of the pool addresses. A standby must leave them free for a takeover.
pub fn guest_ports(portals: &[u16], addresses: &[PoolAddress]) -> Vec<u16> {
    let nvme = addresses.iter().filter_map(|it| Some(it.nvme?.tcp_port));
    let iscsi = addresses.iter().map(|it| it.tcp_port);
    iscsi.chain(nvme).chain(portals.iter().copied()).collect()
}

impl Wanted {
    /// The addresses to listen at: the pool addresses, and those of `own` that the options allow. A loopback address is included
    /// only if the options list it as a network.
    pub fn listening_addresses(&self, own: &[IpAddr]) -> Vec<IpAddr> {
        let networks = self.settings.options.networks.iter();
        let networks = Vec::from_iter(networks.filter_map(|it| api::serve::network(it).ok()));
        let is_allowed = |ip: &IpAddr| {
            let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            !is_link_local
                && (self.settings.options.networks.is_empty()
                    || networks.iter().any(|it| it.contains(ip)))
        };
        let loopback = networks.iter().map(|it| it.addr());
        let pool = self.addresses.iter().map(|it| it.address);
        pool.chain(own.iter().copied().filter(is_allowed))
            .chain(loopback.filter(IpAddr::is_loopback))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(ca: &Pair) -> Settings {
        Settings {
            on: true,
            ca: ca.certificate.clone(),
            ..Settings::default()
        }
    }

    #[test]
    fn no_step_towards_a_new_ca_loses_the_key_of_the_stored_one() {
        let state = tempfile::tempdir().unwrap();
        let key_after_restart = || PoolHttps::load(state.path()).ca().map(|it| it.key);
        let [old, new] = [(); 2].map(|()| Pair::new_ca().unwrap());
        let https = PoolHttps::load(state.path());
        https.follow(Some(&settings(&old)), &[]);
        https.receive_key(Some(new.key.clone())).unwrap();
        assert!(https.wanted().unwrap().ca.is_none());
        https.receive_key(Some(old.key.clone())).unwrap();
        let failed = (0..KEPT_KEYS).map(|_| Pair::new_ca().unwrap());
        for next in failed.chain([new.clone()]) {
            https.keep_key(next.key).unwrap();
            assert_eq!(key_after_restart().as_ref(), Some(&old.key));
        }
        https.follow(None, &[]);
        assert!(https.wanted().is_none());
        https.follow(Some(&settings(&new)), &[]);
        assert_eq!(key_after_restart().as_ref(), Some(&new.key));

        https.forget();
        https.follow(Some(&settings(&old)), &[]);
        https.keep_key(old.key).unwrap();
        assert!(https.wanted().is_none() && !FILE.path(state.path()).exists());
    }

    #[test]
    fn a_server_listens_only_in_the_named_networks() {
        let own = ["10.0.1.11", "192.0.2.7", "fe80::1"].map(|it| it.parse().unwrap());
        let listened = |networks: &[&str]| {
            let mut wanted = Wanted {
                settings: Settings::default(),
                addresses: Vec::new(),
                ca: None,
            };
            wanted.settings.options.networks = networks.iter().map(ToString::to_string).collect();
            format!("{:?}", wanted.listening_addresses(&own))
        };
        assert_eq!(listened(&[]), "[10.0.1.11, 192.0.2.7]");
        assert_eq!(listened(&["0.0.0.0/0", "::/0"]), "[10.0.1.11, 192.0.2.7]");
        assert_eq!(listened(&["10.0.1.0/24"]), "[10.0.1.11]");
        assert_eq!(listened(&["127.0.0.5/32"]), "[127.0.0.5]");
        assert_eq!(listened(&["of a later version"]), "[]");
    }
}
