//! The active server's work in a pool of local disks: it maintains the roster, and puts the devices of a returning computer back
//! into use, which is called *taking them back*.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use api::events::Event;
use api::failure::{Code, Failure};
use block::{BlockDevice, IO_ALIGNMENT_BYTES, aligned_buffer};
use daemon_process::timer::{Next, Task};
use disks::device_list::Entry;
use disks::disk::lent;
use disks::explain::explain;
use disks::on_reactor::on_reactor;
use event_listener::Listener;
use links::{Peer, Roster, WITNESS_PATH};
use volume_manager::pool::{devices, opening, servers};
use volume_manager::{DeviceSource, Feature};

use crate::local_disks::invitation::MOST_LINKS;
use crate::members::Members;

/// How often a server is asked for its disks while they are missing.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The first pause after a device could not be taken back although its computer answers. The usual cause of the first failure is
/// that the other daemon is restarting as a standby. Each further failure doubles the pause.
const FIRST_REST: Duration = Duration::from_millis(200);
const LONGEST_REST: Duration = Duration::from_secs(3);

/// How often the devices are checked while none is missing.
const IDLE_EVERY: Duration = Duration::from_secs(5);
/// Before a missing disk is taken back, a test read checks that it answers. If that read takes this long, the disk is reported to
/// the operator. If it takes [`HANGS_AFTER`], a shutdown no longer waits for the disk's resync.
const LATE_AFTER: Duration = Duration::from_millis(500);
const HANGS_AFTER: Duration = Duration::from_secs(3);

/// The pause after a failure to take a device back.
struct Rest {
    since: Instant,
    length: Duration,
}

/// A test read and flush of a missing disk, which show whether the disk answers. They run on a separate thread.
struct Trial {
    begun: Instant,
    has_ended: Arc<AtomicBool>,
}

impl Members {
    /// Puts a server's new links into the roster.
    pub(super) fn record_peer(&self, mut peer: Peer) -> Result<(), Failure> {
        let of_pool = self.active.address_list();
        peer.links
            .retain(|link| of_pool.iter().all(|it| it.address != link.ip()));
        peer.links.truncate(MOST_LINKS);
        let is_new = |roster: &Roster| {
            !peer.links.is_empty()
                && roster
                    .with(&peer.fingerprint)
                    .is_some_and(|known| *known != peer)
        };
        if self.links.roster().is_some_and(|roster| is_new(&roster)) {
            let _turn = self.turn.lock();
            if let Some(mut roster) = self.links.roster().filter(is_new) {
                roster.put(peer);
                self.change_roster(roster)?;
            }
        }
        Ok(())
    }

    /// Adopts the roster that the pool has stored, and starts to watch the majority and the other computers.
    pub(crate) fn watch_roster(self: &Arc<Self>) -> Result<(), Failure> {
        if !self.links.is_in_pool() {
            return Ok(());
        }
        if let Some(roster) = self.active.stored_roster() {
            self.links.adopt(roster)?;
        }
        let started = self.watch_majority().and_then(|()| self.watch_servers());
        started.map_err(|error| {
            Failure::failed(format!(
                "cannot start a thread that watches the other servers: {error}"
            ))
        })
    }

    /// Restarts this server as a standby when it loses the majority. Without one it cannot record failures, and another server
    /// may take over. The check has its own thread, which waits for nothing but the lease.
    fn watch_majority(&self) -> std::io::Result<()> {
        let (lease, timer) = (servers::lease(&self.pool), self.timer.clone());
        let watch = move || {
            while !timer.has_stopped() {
                let loss = lease.next_loss();
                if lease.has_ended() {
                    crate::role::fenced(
                        "it has lost the connection to a majority of the servers and witnesses",
                    );
                }
                timer.wake(Task::Servers);
                loss.wait();
            }
        };
        let thread = std::thread::Builder::new().name("majority".to_owned());
        thread.spawn(watch).map(drop)
    }

    /// Starts the timer task that takes back the disks of returning servers. A lost connection or a change of the roster wakes
    /// the task.
    fn watch_servers(self: &Arc<Self>) -> std::io::Result<()> {
        let (this, mut rests, mut is_recorded) = (Arc::clone(self), BTreeMap::new(), false);
        let mut trials = BTreeMap::new();
        self.timer.add(
            Task::Servers,
            Next::After(Duration::ZERO),
            move |is_woken| {
                if opening::is_under_way(&this.pool) {
                    return Next::After(LOOK_EVERY);
                }
                if !is_recorded {
                    let me = this.own_peer().and_then(|me| this.record_peer(me));
                    is_recorded = me.and_then(|()| this.need_local_disks(true)).is_ok();
                }
                let is_missing = this.take_devices_back(&mut rests, &mut trials).unwrap_or_else(|failure| {
                tracing::warn!(%failure, "the devices of the other servers could not be checked");
                true
            });
                // A wake-up may come from the lease, which notices a lost connection a moment before the device is marked as
                // missing. So check again soon after a wake-up, even if nothing is missing yet.
                Next::After(match is_missing || is_woken || !is_recorded {
                    true => LOOK_EVERY,
                    false => IDLE_EVERY,
                })
            },
        )
    }

    /// Sets whether the pool requires the feature for local disks. While it does, older versions refuse the pool and name the
    /// feature.
    pub(super) fn need_local_disks(&self, is_needed: bool) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        let set = self
            .active
            .run(move || async move { pool.set_needed(Feature::Computers, is_needed).await })?;
        set.map_err(|error| explain(&error))
    }

    /// Whether another server is reachable, and its devices still need a resync of data that only this server has.
    pub fn expects_resync(&self) -> bool {
        let Some(roster) = self.links.roster() else {
            return false;
        };
        let (pool, name) = (Arc::clone(&self.pool), self.active.name().to_owned());
        let behind = self.active.run(move || async move {
            let behind = servers::devices_behind(&pool, &name).await;
            let all = devices::states(&pool).await.into_iter();
            Vec::from_iter(
                all.filter(|it| behind.contains(&it.uuid))
                    .map(|it| PathBuf::from(it.path)),
            )
        });
        let mut behind = behind.unwrap_or_default();
        behind.retain(|path| !self.not_returning.lock().contains(path));
        // Connect to the server now, because the result of the last link check may be a second old.
        roster.computers.iter().any(|peer| {
            let mut places = behind.iter().filter_map(|path| lent(path));
            places.any(|it| it.computer == peer.name) && self.links.call(peer).is_ok()
        })
    }

    /// Takes back each missing device whose computer answers, and adds the file of each new witness. Returns whether
    /// anything was missing.
    fn take_devices_back(
        &self,
        rests: &mut BTreeMap<PathBuf, Rest>,
        trials: &mut BTreeMap<PathBuf, Trial>,
    ) -> Result<bool, Failure> {
        let pool = Arc::clone(&self.pool);
        let devices = self
            .active
            .run(move || async move { devices::list_without_volumes(&pool).await })?;
        rests.retain(|_, rest| rest.since.elapsed() < 2 * LONGEST_REST);
        let is_away = |path: &PathBuf| {
            devices
                .iter()
                .any(|it| !it.present && path == Path::new(&it.path))
        };
        self.not_returning.lock().retain(is_away);
        trials.retain(|path, _| is_away(path));
        let (mut is_missing, mut has_returned) = (false, false);
        let mut locked = BTreeSet::new();
        for peer in self
            .links
            .roster()
            .into_iter()
            .flat_map(|roster| roster.computers)
        {
            let own = devices
                .iter()
                .filter(|it| lent(it.path.as_ref()).is_some_and(|it| it.computer == peer.name));
            let missing = own.clone().filter(|it| !it.present && it.failed.is_none());
            let mut wanted: Vec<_> = missing
                .clone()
                .map(|it| (PathBuf::from(&it.path), Some(&it.name)))
                .collect();
            if peer.is_witness && own.count() == 0 {
                wanted.push((
                    links::Address {
                        computer: peer.name.clone(),
                        path: WITNESS_PATH.into(),
                    }
                    .into(),
                    None,
                ));
            }
            is_missing |= !wanted.is_empty();
            wanted.retain(|(path, _)| {
                rests
                    .get(path)
                    .is_none_or(|rest| rest.since.elapsed() >= rest.length)
            });
            wanted.retain(|(path, _)| !self.is_awaited(path, trials));
            if wanted.is_empty() {
                // No attempt is due for this computer's devices. Add them to `locked`, so that `keep_locked` does not clear the
                // flag of an encrypted disk that waits to be unlocked.
                locked.extend(missing.map(|it| it.uuid));
                continue;
            }
            if peer.name != self.active.name() && self.links.call(&peer).is_err() {
                // The computer does not answer, so forget the errors that it reported earlier for its disks.
                for path in missing.map(|it| Path::new(&it.path)) {
                    self.opener.note(path, None);
                    self.not_returning.lock().remove(path);
                    rests.remove(path);
                }
                continue;
            }
            // Find the encrypted disks that wait to be unlocked before any disk is taken back. Otherwise, once another disk of
            // that server is back, the automatic repair could begin to rebuild their copies elsewhere.
            locked.extend(self.storage.find_locked(missing.collect()));
            for (path, name) in wanted {
                if name.is_some() && !self.has_answered(&path, trials)? {
                    continue;
                }
                let done = match name {
                    Some(name) => self.storage.take_back(name),
                    None => self.add_witness_of(&peer, &path),
                };
                has_returned |= done.is_ok();
                if let Err(failure) = done {
                    tracing::debug!(path = %path.display(), %failure, "the device cannot be used yet");
                    self.opener.note(&path, Some(&failure));
                    let length = rests
                        .get(&path)
                        .map_or(FIRST_REST, |last| LONGEST_REST.min(2 * last.length));
                    if length == LONGEST_REST {
                        self.not_returning.lock().insert(path.clone());
                    }
                    rests.insert(
                        path,
                        Rest {
                            since: Instant::now(),
                            length,
                        },
                    );
                }
            }
        }
        self.storage.keep_locked(&locked);
        if has_returned {
            self.storage.tidy_up();
        }
        Ok(is_missing)
    }

    /// Whether the test read of the missing disk at `path` is still running. If it takes too long, this also records that the
    /// disk does not answer.
    fn is_awaited(&self, path: &Path, trials: &BTreeMap<PathBuf, Trial>) -> bool {
        let trial = trials.get(path).filter(|it| !it.has_ended.load(SeqCst));
        let waited = trial.map_or(Duration::ZERO, |it| it.begun.elapsed());
        if waited >= LATE_AFTER {
            let failure = Failure::failed("the disk does not answer").with_code(Code::Interrupted);
            self.opener.note(path, Some(&failure));
        }
        if waited >= HANGS_AFTER {
            self.not_returning.lock().insert(path.to_owned());
        }
        trial.is_some()
    }

    /// Whether the test read of a missing disk has ended, with data or with an error. If none was started, this starts one and
    /// returns false. The caller must have ruled out a running test with `is_awaited`. The test is needed because devices are
    /// taken back one at a time, and a hung disk would block the others.
    fn has_answered(
        &self,
        path: &Path,
        trials: &mut BTreeMap<PathBuf, Trial>,
    ) -> Result<bool, Failure> {
        if trials.remove(path).is_some() {
            return Ok(true);
        }
        let (links, control, timer) = (
            Arc::clone(&self.links),
            self.control.clone(),
            self.timer.clone(),
        );
        let (address, has_ended) = (lent(path), Arc::<AtomicBool>::default());
        let ended = Arc::clone(&has_ended);
        let ask = move || {
            // Errors are ignored here. Taking the disk back gets the same errors, and reports them.
            if let Some(disk) = address.and_then(|it| links.open(&it).ok()) {
                let _ = on_reactor(&control, move || async move {
                    let _ = disk
                        .read_past_cache(0, aligned_buffer(IO_ALIGNMENT_BYTES))
                        .await;
                    let _ = disk.flush().await;
                    disk.close();
                });
            }
            ended.store(true, SeqCst);
            timer.wake(Task::Servers);
        };
        let started = std::thread::Builder::new()
            .name("disk-check".to_owned())
            .spawn(ask);
        started.map_err(|error| {
            Failure::failed(format!("cannot start a thread to check a disk: {error}"))
        })?;
        trials.insert(
            path.to_owned(),
            Trial {
                begun: Instant::now(),
                has_ended,
            },
        );
        Ok(false)
    }

    fn add_witness_of(&self, peer: &Peer, path: &Path) -> Result<(), Failure> {
        let _turn = self.turn.lock();
        // Check that the witness is still in the roster. It may have been removed while this thread waited for the lock.
        self.links.peer(&peer.name)?;
        let device = Arc::new(self.opener.open(&Entry::shared(path.to_owned()))?);
        let list = self.storage.lock_list();
        self.storage.check_encryption_at(path)?;
        let (pool, path) = (Arc::clone(&self.pool), path.display().to_string());
        let source = DeviceSource {
            path: path.clone(),
            device,
        };
        let added = self
            .active
            .run(move || async move { devices::witness_add(&pool, source).await })?;
        drop(list);
        let device = added.map_err(|error| explain(&error))?.name;
        self.log.record(Event::WitnessAdded { device, path });
        self.storage.list_shared_devices()?;
        self.active.write_notice()
    }

    /// Stores a changed roster in the pool and here, and sends it to the computers that answer.
    pub(super) fn change_roster(&self, mut roster: Roster) -> Result<Roster, Failure> {
        let stored = self.active.stored_roster().as_ref().map(|it| it.revision);
        roster.revision = roster.revision.max(stored.unwrap_or_default()) + 1;
        self.active
            .change_record(|record| record.roster = Some(roster.clone()))?;
        let before = self
            .links
            .roster()
            .map(|before| before.computers)
            .unwrap_or_default();
        self.links.adopt(roster.clone())?;
        self.timer.wake(Task::Servers);
        std::thread::scope(|scope| {
            // Send the new roster to the computers of the old one, so that a removed computer learns of its removal. A new
            // computer gets the roster with the next link check.
            for peer in before.iter().filter(|peer| peer.name != self.active.name()) {
                scope.spawn(|| self.links.send_roster(peer, &peer.links, &roster));
            }
        });
        Ok(roster)
    }
}
