//! The pool's document that lists the paired sites, and the port on which this site listens for them.

use std::net::SocketAddr;
use std::sync::Arc;

use api::failure::Failure;
use api::protocol::BackupSite;
use cluster::active::ActiveServer;
use daemon_process::timer::Timer;
use disks::disk::Disk;
use jiff::Timestamp;
use links::Identity;
use parking_lot::Mutex;
use sites::{Directory, Handler, Listener, Site, checked_addresses};
use volume_manager::config::DocumentKind;
use volume_manager::pool::documents;
use volume_manager::{Feature, Pool};

use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::threads::Threads;

const KIND: DocumentKind<Directory> = DocumentKind::new("sites");
const NAME: &str = "sites";
/// The maximum number of this server's addresses that are advertised to another site by default.
const OWN_ADDRESSES: usize = 4;

/// The document of paired sites, and this site's TLS identity, which is parsed from that document.
pub(super) struct Known {
    pub(super) directory: Directory,
    pub(super) identity: Arc<Identity>,
}

/// Manages the document of paired sites, and the port on which this site listens for them.
pub(in crate::operations) struct SiteOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    timer: Timer,
    pub(super) servers: Arc<ActiveServer>,

    /// Held while the document is read, changed and written.
    editing: Mutex<()>,
    known: Mutex<Option<Arc<Known>>>,
    port: Mutex<Option<Port>>,
    unreadable: Mutex<Option<Failure>>,
}

struct Port {
    wanted: SocketAddr,
    identity: Arc<Identity>,
    listener: Result<Listener, String>,
}

pub(super) fn no_site(name: &str) -> Failure {
    Failure::not_found(format!("there is no site {name}"))
        .advise("'ringfence site list' shows the sites, and 'ringfence site add' adds one")
}

impl SiteOps {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            timer: context.timer.clone(),
            servers: Arc::clone(&context.servers),
            editing: Mutex::new(()),
            known: Mutex::new(None),
            port: Mutex::new(None),
            unreadable: Mutex::new(None),
        }
    }

    pub(super) fn known(&self) -> Option<Arc<Known>> {
        self.known.lock().clone()
    }

    /// Returns the paired site `name`, and the TLS identity with which this site authenticates to it.
    pub(super) fn site(&self, name: &str) -> Result<(Site, Arc<Identity>), Failure> {
        let found = self.known().and_then(|known| {
            Some((
                known.directory.sites.get(name)?.clone(),
                Arc::clone(&known.identity),
            ))
        });
        found.ok_or_else(|| no_site(name))
    }

    pub(in crate::operations) fn failure(&self) -> Option<String> {
        self.unreadable
            .lock()
            .as_ref()
            .map(Failure::to_string)
            .or_else(|| self.port_failure())
    }

    pub(super) fn port_failure(&self) -> Option<String> {
        self.port.lock().as_ref()?.listener.as_ref().err().cloned()
    }

    pub(super) fn note_unreadable(&self, failure: Option<Failure>) {
        *self.unreadable.lock() = failure.map(|it| it.about("nothing is replicated"));
    }

    fn read(&self) -> Result<Option<Directory>, Failure> {
        let pool = Arc::clone(&self.pool);
        let read = self
            .threads
            .run(move || async move { pool.documents_of(KIND).load(NAME).await })?;
        read.map_err(|error| {
            Failure::failed(format!("the pool's list of sites cannot be read: {error}"))
        })
    }

    fn remember(&self, directory: Option<Directory>) -> Result<(), Failure> {
        let before = self.known();
        if before.as_ref().map(|it| &it.directory) != directory.as_ref() {
            let known = directory.map(|directory| {
                let identity = Arc::new(directory.identity()?);
                let same = before
                    .map(|it| Arc::clone(&it.identity))
                    .filter(|it| it.fingerprint == identity.fingerprint);
                Ok::<_, Failure>(Arc::new(Known {
                    directory,
                    identity: same.unwrap_or(identity),
                }))
            });
            *self.known.lock() = known.transpose()?;
        }
        Ok(())
    }

    pub(super) fn load(&self) -> Result<(), Failure> {
        let _editing = self.editing.lock();
        self.remember(self.read()?)
    }

    /// Changes the document of sites. If no site and no invitation is left, the document is removed. Older versions can then open
    /// the pool again, unless it has replica groups.
    pub(super) fn edit<T>(
        &self,
        change: impl FnOnce(&mut Directory) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (_pool, _editing) = (self.locks.shared()?, self.editing.lock());
        let mut directory = self.read()?.map_or_else(Directory::new, Ok)?;
        let entries_before = directory.entries();
        let result = change(&mut directory)?;
        let is_addition = directory.entries() > entries_before;
        let directory = directory.expire(Timestamp::now()).then_some(directory);
        let (pool, stored) = (Arc::clone(&self.pool), directory.clone());
        let storing = move || async move {
            let Some(directory) = stored else {
                pool.documents_of(KIND).remove(NAME).await?;
                let has_groups = !documents::list(&pool, replication::GROUP_KIND)
                    .await
                    .is_empty();
                return pool.set_needed(Feature::Replicas, has_groups).await;
            };
            // Refuse a change that adds a site or an invitation if it would use the space that the pool's configuration keeps in
            // reserve. Other changes may use the reserve. For example, replication would stop if the new address of a known site
            // could not be stored.
            if is_addition {
                documents::check_room(&pool).await?;
            }
            if !pool.is_needed(Feature::Replicas).await {
                pool.require(Feature::Replicas, "replication")?;
                pool.set_needed(Feature::Replicas, true).await?;
            }
            pool.documents_of(KIND).store(NAME, &directory).await
        };
        self.threads
            .run(storing)?
            .map_err(|error| explain(&error))?;
        self.remember(directory).map(|()| result)
    }

    /// Removes the invitations that have expired.
    pub(super) fn expire(&self) -> Result<(), Failure> {
        let is_due = self.known().is_some_and(|known| {
            let mut directory = known.directory.clone();
            !directory.expire(Timestamp::now()) || directory != known.directory
        });
        if is_due {
            self.edit(|_| Ok(()))
        } else {
            Ok(())
        }
    }

    /// Opens, moves or closes the listening port to match the document of sites. With no `handler`, it closes the port.
    pub(super) fn follow_port(&self, handler: Option<Arc<dyn Handler>>) {
        let mut port = self.port.lock();
        let known = self.known().filter(|_| !self.timer.has_stopped());
        let Some(((known, wanted), handler)) = known
            .and_then(|it| it.directory.listen.map(|wanted| (it, wanted)))
            .zip(handler)
        else {
            *port = None;
            return;
        };
        if !port.as_ref().is_some_and(|it| {
            it.wanted == wanted && Arc::ptr_eq(&it.identity, &known.identity) && it.listener.is_ok()
        }) {
            // Close the old listener first, because the new address may overlap the old one.
            *port = None;
            let listener = Listener::open(wanted, Arc::clone(&known.identity), handler);
            let listener = listener.map_err(|error| {
                format!("the port for other sites, {wanted}, cannot be opened: {error}")
            });
            *port = Some(Port {
                wanted,
                identity: Arc::clone(&known.identity),
                listener,
            });
        }
    }

    /// Returns the addresses that are advertised to another site if the operator gives none.
    fn own_addresses(&self, listen: SocketAddr) -> Vec<String> {
        let of_pool = self.servers.address_list();
        let mut addresses = match listen.ip() {
            ip if !ip.is_unspecified() => vec![ip],
            _ if !of_pool.is_empty() => of_pool.iter().map(|it| it.address).collect(),
            _ => cluster::addresses::of_this_computer(&[]),
        };
        addresses.retain(|ip| ip.is_ipv4() || listen.is_ipv6());
        addresses
            .iter()
            .take(OWN_ADDRESSES)
            .map(|ip| SocketAddr::new(*ip, listen.port()).to_string())
            .collect()
    }

    /// Returns the addresses to advertise to the other site. A `typed` address without a port gets the port of `listen`.
    pub(super) fn advertised(
        &self,
        typed: &[String],
        listen: SocketAddr,
    ) -> Result<Vec<String>, Failure> {
        if typed.is_empty()
            && listen.ip().is_unspecified()
            && self.servers.is_shared()
            && self.servers.address_list().is_empty()
        {
            return Err(Failure::usage("this pool has several servers and no pool address, so the other site has to know each server")
                .advise("name their addresses with --advertise ADDRESS,ADDRESS"));
        }
        match typed {
            [] => Ok(self.own_addresses(listen)),
            typed => checked_addresses(typed, listen.port()),
        }
    }

    pub(in crate::operations) fn to_back_up(&self) -> Vec<BackupSite> {
        let sites = self
            .known()
            .map(|it| it.directory.sites.clone())
            .unwrap_or_default();
        sites
            .into_iter()
            .map(
                |(
                    name,
                    Site {
                        addresses,
                        quota_bytes,
                        ..
                    },
                )| BackupSite {
                    name,
                    addresses,
                    quota_bytes,
                },
            )
            .collect()
    }
}
