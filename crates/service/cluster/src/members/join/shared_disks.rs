//! Joining a pool of shared disks: the steps of the new server, and those of the active server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::events::{Event, ServerEvent};
use api::failure::Failure;
use api::model::ServerStatus;
use block::BlockDevice;
use disks::device_list::{Entry, unwritten};
use disks::disk::{Address, Disk, address, kept_form};
use disks::explain::explain;
use uuid::Uuid;
use volume_manager::pool::servers;
use volume_manager::standby;

use crate::active::SILENT;
use crate::members::Members;
use crate::notice::KnownServer;
use crate::proof::Sender;
use crate::role;
use crate::route::Route;
use crate::talk::{Ask, Request};
use crate::{Notice, addresses, talk};

/// A wait that is longer than the interval between two heartbeats of an active server.
const A_SIGN: Duration = Duration::from_millis(1200);

impl Members {
    /// Makes this daemon, which must have no pool, a standby for the pool on `paths`.
    pub(super) fn join_through_disks(
        &self,
        paths: Vec<PathBuf>,
        secret_file: Option<PathBuf>,
    ) -> Result<Vec<ServerStatus>, Failure> {
        self.check_no_pool(
                "export it first ('ringfence pool export'), or start a second daemon with another --state",
            )?;
        let mut list = self.storage.lock_list();
        let mut members = Vec::new();
        for path in paths {
            let path = kept_form(path)?;
            let secret_file = address(&path)?
                .filter(Address::needs_secret)
                .and(secret_file.clone());
            let entry = Entry {
                secret_file,
                ..Entry::shared(path)
            };
            let disk = Arc::new(self.opener.open(&entry)?);
            members.push((self.identify(&entry, &disk)?, entry, disk));
        }
        let pool = members.first().map(|((pool, _), ..)| *pool);
        let Some(pool) = pool.filter(|first| members.iter().all(|((pool, _), ..)| pool == first))
        else {
            return Err(
                Failure::usage("the devices do not all belong to the same pool").advise(
                    "name only devices of the pool for which this server will be a standby",
                ),
            );
        };
        let disks = members.iter().map(|(_, _, disk)| disk.clone()).collect();
        let devices = members.iter().map(|((_, device), ..)| *device).collect();
        let servers = self.ask_to_join(pool, disks, devices)?;
        for (_, entry, disk) in members {
            disk.close();
            list.put(entry).map_err(|error| unwritten(&error))?;
        }
        self.active.set_shared_pool(Some(pool))?;

        Ok(servers)
    }

    /// Reads a device's label, and returns the UUIDs of its pool and of the device.
    fn identify(&self, entry: &Entry, disk: &Arc<Disk>) -> Result<(Uuid, Uuid), Failure> {
        let (path, disk) = (entry.path.display().to_string(), Arc::clone(disk));
        let label = self
            .active
            .run(move || async move { standby::identify(path, disk, reactor::clock()).await })?;
        label
            .map(|label| (label.pool, label.device))
            .map_err(|error| {
                Failure::refused(format!(
                    "{} does not belong to a pool: {error}",
                    entry.path.display()
                ))
            })
    }

    /// Asks the active server to admit this one, and returns the pool's servers. If no server is active, the join succeeds with
    /// an empty list, and this server will take over.
    fn ask_to_join(
        &self,
        pool: Uuid,
        disks: Vec<Arc<Disk>>,
        devices: Vec<Uuid>,
    ) -> Result<Vec<ServerStatus>, Failure> {
        let look = |disks: Vec<Arc<Disk>>| {
            self.active.run(move || async move {
                let (mut marks, mut notices) = (Vec::new(), Vec::new());
                for disk in disks {
                    marks.extend(standby::mark(&*disk).await.ok().flatten());
                    notices.extend(standby::notice(&*disk).await.ok().flatten());
                }
                let mark = marks
                    .into_iter()
                    .max_by_key(|it| (it.opening, it.counter))?;
                // Use the newest notice of any device, because the notice on one device may be damaged.
                notices.retain(|it| it.pool == mark.pool);
                Some((
                    mark,
                    notices.into_iter().max_by_key(|it| (it.opening, it.number)),
                ))
            })
        };
        let Some((mark, notice)) = look(disks.clone())?.filter(|(mark, _)| mark.serving) else {
            return Ok(Vec::new());
        };
        let text = notice.and_then(|notice| Notice::decode(&notice.text));
        let of_pool = text.as_ref().map_or(&[][..], |notice| &notice.addresses);
        if let Some(address) = addresses::configured_here(of_pool) {
            return Err(Failure::refused(format!(
                "this server has the pool address {address} in its own network configuration"
            ))
            .advise("give the server another address: only the active server may have this one"));
        }
        let asked = match &text {
            None => Err(Failure::refused(format!(
                "server {} serves the pool, and its version does not support multiple servers",
                mark.server.computer
            ))
            .advise("upgrade it first")),
            Some(notice) => talk::ask(
                &Route::to_portals(notice),
                &Request {
                    pool,
                    opening: mark.opening,
                    counter: mark.counter,
                    from: Sender {
                        devices,
                        options: self.active.digests(&notice.secret),
                        has_foreign_luns: disks.iter().any(|disk| disk.is_foreign_lun()),
                        ..self.introduction()
                    },
                    ask: Ask::Join,
                },
            ),
        };
        if asked.is_err() {
            std::thread::sleep(A_SIGN);
            let moves = look(disks)?.is_none_or(|(now, _)| now != mark);
            if !moves {
                // The request failed and the serving mark has not changed, so the active server has died. Join as if no server
                // were active.
                return Ok(Vec::new());
            }
        }
        asked
    }

    /// Handles a request to join, on the active server. `counter` is the latest heartbeat that the new server has seen.
    pub(in crate::members) fn admit_through_disks(
        &self,
        from: &Sender,
        server: &KnownServer,
        counter: u64,
    ) -> Result<Vec<ServerStatus>, Failure> {
        let taken = |other: &KnownServer| other.name == server.name && other.key != server.key;
        let is_mine = server.name == self.active.name();
        let is_used = self.active.known_servers().iter().any(taken);
        let is_heard = self
            .active
            .reported_at(&server.name)
            .is_some_and(|at| at.elapsed() < SILENT);
        if is_mine || is_used && is_heard {
            return Err(Failure::exists(format!(
                "there is a server named {} already",
                server.name
            ))
            .advise("give it another name: ringfence serve --server NAME"));
        }
        let needs_restart = self.share(from)?;
        let reply = self.enrol(Some(server)).and_then(|()| {
            self.active.note_report(from.clone(), counter);
            let server = server.name.clone();
            let joined = Event::Server(ServerEvent::ServerJoined { server });
            self.log.record(joined);
            self.active.server_list()
        });
        // Ask for the restart last, because the restart waits only briefly for the reply to be sent.
        if needs_restart {
            self.active.leave(
                "its disks bypass the page cache from now on".to_owned(),
                self.active.key(),
            );
        }
        reply
    }

    /// Admits the server `with`. At the first join, this also makes the pool shared: it takes the devices, so that other servers
    /// cannot write, and makes acknowledged writes durable. Returns true if the daemon must restart to stop using the page cache.
    fn share(&self, with: &Sender) -> Result<bool, Failure> {
        if self.active.is_shared() {
            return self
                .active
                .admit(with)
                .map(|()| false)
                .inspect_err(|_| self.active.withhold_features(None));
        }
        let pool = Arc::clone(&self.pool);
        let Some(uuid) = self.active.run(move || async move { pool.uuid().await })? else {
            return Err(Failure::refused("there is no pool here"));
        };
        let (pool, key) = (Arc::clone(&self.pool), self.active.key());
        self.active
            .run(move || async move { servers::share(&pool, key).await })?
            .map_err(|error| {
                explain(&error).advise(
                    "all servers must reach the shared disks; check that this disk responds",
                )
            })?;
        if let Err(failure) = self.active.admit(with) {
            let pool = Arc::clone(&self.pool);
            self.active
                .run(move || async move { servers::share_no_more(&pool).await })?;
            self.active.withhold_features(None);
            return Err(failure);
        }
        role::handle(role::Input::Shared(true));
        self.active.set_shared_pool(Some(uuid))?;
        self.storage.make_durable_for(&with.name)?;
        self.storage.bypass_the_cache()
    }
}
