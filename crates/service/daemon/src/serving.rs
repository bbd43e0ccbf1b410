//! The only code that updates the logical units to match the pool.
//!
//! A command commits its change, and then brings the logical unit *in line*: the unit is added, replaced, removed or updated to
//! match the pool and the fence domains. The caller names only the volume and not the change, so any code may make the call at
//! any time. The daemon's periodic tasks make it every few seconds. That also applies a commit that was reported as failed, but
//! turned out to be durable.
//!
//! When such a call returns, no initiator that lost access by the change has I/O in flight.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::events::Event;
use api::failure::Failure;
use async_lock::MutexGuardArc;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use logical_unit::{RemoveError, Target};
use reactor::Handle;
use volume_manager::Pool;
use volume_manager::pool::devices;

use super::locks::Locks;
use crate::audit::Audit;
use crate::domains::Domains;
use crate::lookup;

type Volume = Arc<volume_manager::Volume<Disk>>;

/// What was needed to make a logical unit match the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Done {
    /// No logical unit was added or removed. An existing one was at most updated.
    Told,
    /// The volume is served now, or again.
    Served,
    /// The volume is gone, and so is its logical unit.
    Withdrawn,
}

/// Brings logical units in line with the pool. Its functions that are not `async` are not to be called on a reactor.
pub struct Serving {
    control: Handle,
    pool: Arc<Pool<Disk>>,
    target: Arc<Target<Disk>>,
    domains: Arc<Domains>,
    audit: Arc<Audit>,
    /// One lock for each LUN. Code that replaces a volume's logical unit or changes its access holds that lock.
    held: Locks<u16>,
}

/// A guard that allows its owner to change a volume's logical unit and its access. Other such changes wait until it is dropped.
pub struct Held {
    serving: Arc<Serving>,
    volume: Volume,
    _order: MutexGuardArc<()>,
}

impl Held {
    /// The volume as it was when the lock was taken. The pool may have reopened the volume since.
    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Like [`Serving::bring_in_line`], but only adds or removes the logical unit and updates who may access it. It skips the
    /// flush that follows a change from cached to durable writes, because that flush may wait for a device and takes no access
    /// away.
    pub fn bring_in_line(&self) -> Result<Done, Failure> {
        let volume = Arc::clone(&self.volume);
        self.serving.run(move |serving| async move {
            let done = serving.place(&volume).await?;
            if let Some(now) = serving.placed(volume.lun())
                && done == Done::Told
            {
                serving.domains.refresh(&now).await;
            }
            Ok(done)
        })
    }

    /// Removes the volume's logical unit from the target. On success the volume has no I/O in flight. On failure it is served as
    /// before.
    pub fn withdraw(&self) -> Result<(), Failure> {
        let lun = self.volume.lun();
        self.serving
            .run(move |serving| async move { serving.withdraw(lun).await })
    }
}

impl Serving {
    /// Creates a `Serving` without adding any logical unit. [`Serving::serve_all`] adds them.
    pub fn new(
        control: Handle,
        pool: Arc<Pool<Disk>>,
        target: Arc<Target<Disk>>,
        domains: Arc<Domains>,
        audit: Arc<Audit>,
    ) -> Arc<Self> {
        Arc::new(Self {
            control,
            pool,
            target,
            domains,
            audit,
            held: Locks::default(),
        })
    }

    fn run<T: Send + 'static, F: Future<Output = Result<T, Failure>> + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<Self>) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let serving = Arc::clone(self);
        on_reactor(&self.control, move || work(serving))?
    }

    /// Locks `volume` against other changes of its logical unit and of its access.
    pub fn hold(self: &Arc<Self>, volume: Volume) -> Held {
        Held {
            _order: self.held.take(volume.lun()),
            serving: Arc::clone(self),
            volume,
        }
    }

    /// As [`Serving::hold`], for the volume `name`. A caller that also needs the lock on the volume's name (`ChangeLocks`) must
    /// take that lock first. A fence does not take the name's lock, so it never waits for a command that grows the volume.
    pub fn hold_named(self: &Arc<Self>, name: &str) -> Result<Held, Failure> {
        loop {
            let held = self.hold(lookup::volume(&self.pool, name)?);
            // While this call waited for the lock, another command may have given the name to a different volume. Then try again.
            if Arc::ptr_eq(&lookup::volume(&self.pool, name)?, held.volume()) {
                return Ok(held);
            }
        }
    }

    /// Adds, replaces, removes or updates the logical unit of `volume` to match the pool. See the [module](self).
    pub fn bring_in_line(self: &Arc<Self>, volume: &Volume) -> Result<Done, Failure> {
        let volume = Arc::clone(volume);
        self.run(move |serving| async move { serving.follow(&volume).await })
    }

    /// Like [`Serving::bring_in_line`] for many volumes, with a single call to the control reactor.
    pub fn bring_all_in_line(self: &Arc<Self>, volumes: Vec<Volume>) -> Result<(), Failure> {
        self.run(move |serving| async move {
            for volume in &volumes {
                serving.follow(volume).await?;
            }
            Ok(())
        })
    }

    /// Serves all volumes of a pool that has just been opened. It makes a single call to the control reactor, because one call
    /// for each of thousands of volumes takes seconds.
    pub fn serve_all(self: &Arc<Self>) -> Result<(), Failure> {
        self.run(move |serving| async move {
            for volume in serving.pool.volumes() {
                let name = volume.record().name.clone();
                let (log, opening) = (serving.audit.log().clone(), Arc::clone(&volume));
                reactor::begin_detached(async move {
                    opening.opening_ended().await;
                    if let Some(reason) = opening.fault() {
                        let volume = opening.record().name.clone();
                        log.record(Event::VolumeNotServed { volume, reason });
                    }
                });
                serving.follow(&volume).await.map_err(|failure| {
                    Failure::failed(format!("volume {name} cannot be served: {failure}"))
                })?;
            }
            Ok(())
        })
    }

    /// Starts to update the logical units of `luns` to match the pool, and removes from `luns` those that already match.
    ///
    /// Skips a volume that a command is changing: `is_free` gets a volume's name, and returns true if no command is changing it.
    /// Does not wait for the updates, because an initiator that loses access may have I/O that hangs.
    pub fn look_after(
        self: &Arc<Self>,
        luns: &mut BTreeSet<u16>,
        is_free: impl Fn(&String) -> bool,
    ) {
        if !self.domains.are_known() {
            return;
        }
        luns.retain(|lun| !self.held.is_idle(lun) || !self.is_in_line(*lun));
        for lun in luns.iter().copied() {
            let served = || Some(Arc::clone(self.target.logical_unit(lun)?.volume()));
            // Prefer the volume that the pool has at this LUN now. If the pool has none, use the volume that is still served
            // there, so that its logical unit is removed.
            let Some(volume) = self.pool.volume_at(lun).or_else(served) else {
                continue;
            };
            if !self.held.is_idle(&lun) || !is_free(&volume.record().name) || self.is_in_line(lun) {
                continue;
            }
            tracing::info!(
                volume = volume.record().name,
                "applying a change to the volume that was detected late"
            );
            let serving = Arc::clone(self);
            drop(self.control.spawn(move || async move {
                match serving.follow(&volume).await {
                    Ok(done) => serving.tell(&volume, done),
                    Err(failure) => {
                        tracing::warn!(volume = volume.record().name, %failure, "a change to the volume could not be applied to the target");
                    }
                }
            }));
        }
    }

    /// Records that a volume is now served or no longer served, after a change that no command asked for.
    pub fn tell(&self, volume: &Volume, done: Done) {
        let name = volume.record().name.clone();
        let reason = match done {
            Done::Told => return,
            Done::Served => volume.fault(),
            Done::Withdrawn if volume.record().replica.is_some() => {
                Some("it is a replica".to_owned())
            }
            Done::Withdrawn => Some("it was deleted".to_owned()),
        };
        self.audit.log().record(match reason {
            Some(reason) => Event::VolumeNotServed {
                volume: name,
                reason,
            },
            None => Event::VolumeServed { volume: name },
        });
    }

    /// Whether the target serves this very instance of the volume, and not one from before the volume was reopened.
    pub fn serves(&self, volume: &Volume) -> bool {
        let unit = self.target.logical_unit(volume.lun());
        unit.is_some_and(|unit| {
            Arc::ptr_eq(unit.volume(), volume) && self.target.is_with_owner(&unit)
        })
    }

    /// The pool's volume at `lun`, if the target already serves that volume there.
    fn placed(&self, lun: u16) -> Option<Volume> {
        self.to_serve(lun).filter(|now| self.serves(now))
    }

    /// The pool's volume at `lun`, unless it is a replica. A guest would mistake a replica for a second path to the other site's
    /// disk.
    fn to_serve(&self, lun: u16) -> Option<Volume> {
        self.pool
            .volume_at(lun)
            .filter(|it| it.record().replica.is_none())
    }

    fn is_in_line(&self, lun: u16) -> bool {
        match (self.to_serve(lun), self.target.logical_unit(lun)) {
            (None, None) => true,
            (Some(now), Some(unit)) => {
                self.serves(&now) && unit.is_current() && self.domains.are_followed(&now)
            }
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    async fn follow(&self, volume: &Volume) -> Result<Done, Failure> {
        let lun = volume.lun();
        // Keep this reference until the function returns. While it exists, `look_after` sees the LUN as busy and skips it.
        let order = self.held.of(lun);
        let now = match self.placed(lun) {
            Some(now) => now,
            None => {
                let _order = order.lock().await;
                match (self.place(volume).await?, self.placed(lun)) {
                    (Done::Told, Some(now)) => now,
                    (done, _) => return Ok(done),
                }
            }
        };
        // Update the capacity and the rate limits first, because those never wait. The later updates may wait for a device.
        self.target.capacity_changed(lun);
        self.target.limits_changed(lun);
        if self.is_in_line(lun) {
            return Ok(Done::Told);
        }
        self.domains.refresh(&now).await;
        self.target.writes_changed(lun).await.map_err(|error| {
            let name = &now.record().name;
            Failure::failed(format!(
                "writes to volume {name} are durable from now on, but earlier writes may be lost in a power cut: {error}"
            ))
            .advise("see 'ringfence device list'")
        })?;
        Ok(Done::Told)
    }

    /// Makes the target serve `volume` if the pool has it, and removes any other logical unit at its LUN. The caller holds the
    /// lock of that LUN.
    async fn place(&self, volume: &Volume) -> Result<Done, Failure> {
        let (lun, uuid) = (volume.lun(), volume.uuid());
        if self.placed(lun).is_some() {
            return Ok(Done::Told);
        }
        let was_served = self.target.logical_unit(lun).is_some();
        self.withdraw(lun).await?;
        let now = self.pool.volume_at(lun);
        let now = now.filter(|now| now.uuid() == uuid && !now.is_store());
        let is_replica = now
            .as_ref()
            .is_some_and(|now| now.record().replica.is_some());
        let Some(now) = now.filter(|_| !is_replica) else {
            self.target.forget_withdrawn(lun);
            // Forget the volume's grants and fences in the target, unless the volume is a replica. A replica may be about to be
            // served, and the target then already holds the fences that it must start with.
            if !is_replica {
                // The result can be ignored. The logical unit was removed above, so no initiator has I/O that the call must wait
                // for.
                let _ = self.target.forget_policy(uuid).await;
            }
            return Ok(if was_served {
                Done::Withdrawn
            } else {
                Done::Told
            });
        };
        if !self.domains.are_known() {
            return Err(Failure::refused(
                "the state of the fence domains could not be read",
            ));
        }
        if !self.domains.are_followed(&now) {
            self.domains.refresh(&now).await;
        }
        let added = self.target.add_logical_unit(now).await;
        added.map_err(|error| Failure::failed(error.to_string()))?;
        Ok(Done::Served)
    }

    async fn withdraw(&self, lun: u16) -> Result<(), Failure> {
        let Some(unit) = self.target.logical_unit(lun) else {
            return Ok(());
        };
        let Err(error) = self.target.remove_logical_unit(lun).await else {
            return Ok(());
        };
        let (record, map) = (unit.volume().record(), unit.volume().map());
        let mut devices = devices::list(&self.pool).await;
        devices.retain(|device| map.devices().contains(&device.uuid));
        if devices.iter().any(|device| device.abandoned > 0) {
            devices.retain(|device| device.abandoned > 0);
        }
        let names: Vec<String> = devices.into_iter().map(|device| device.name).collect();
        let names = names.join(" or ");
        // A write that has timed out (is *abandoned*) may still reach the device later. So advise failing the device only if the
        // volume has another copy, or if only the keys are affected.
        let can_do_without = error == RemoveError::KeysNotWritten || map.plexes() > 1;
        let advice = match can_do_without {
            true => format!("if {names} no longer responds, run: ringfence device fail NAME"),
            false => format!(
                "check {names} and its path: the kernel has I/O for it that has not completed"
            ),
        };
        let name = &record.name;
        Err(Failure::refused(format!("volume {name} is still busy: {error}")).advise(advice))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use event_log::Limits;
    use event_log::writer::EventLog;
    use logical_unit::{FenceOrder, TargetConfig};
    use reactor::{FileDevice, OpenOptions};
    use uuid::Uuid;
    use volume_manager::config::DocumentRecord;
    use volume_manager::{Access, CreateVolume, DeviceSource, VolumeSettings, Writes};

    use super::*;
    use crate::runtime;

    const LUN: u16 = 0;

    /// Creates a `Serving` for a pool on one new device.
    fn serving(state: &Path, control: &Handle) -> Arc<Serving> {
        let path = state.join("d0");
        let file = std::fs::File::create(&path).unwrap();
        file.set_len(256 << 20).unwrap();
        let device = FileDevice::open(&path, OpenOptions::default()).unwrap();
        let source = DeviceSource {
            path: path.display().to_string(),
            device: Arc::new(Disk::file(device, |_| ())),
        };
        let opened = control.spawn(move || async move {
            let pool = Pool::open(Vec::new(), Uuid::from_u128(1), reactor::clock()).await?;
            volume_manager::pool::devices::add(&pool, "d0", source).await?;
            Ok::<_, volume_manager::PoolError>(Arc::new(pool))
        });
        let pool = opened.wait().unwrap().unwrap();
        let (log, _) = EventLog::start(state, Limits::default()).unwrap();
        let audit = Arc::new(Audit::new(log));
        let config = TargetConfig {
            name: "iqn.2026-11.dev.ringfence:test".to_owned(),
            ports: Vec::new(),
            sanitize_bytes_per_second: None,
        };
        let target = Target::new(config, Arc::new(runtime::Reactors), Arc::clone(&audit) as _);
        let domains = Domains::new(
            control.clone(),
            Arc::clone(&pool),
            Arc::clone(&target),
            Arc::clone(&audit),
            None,
        );
        Serving::new(control.clone(), pool, target, domains, audit)
    }

    /// Applies `change` to the pool without notifying the target.
    fn silently<F>(serving: &Arc<Serving>, change: impl FnOnce(Arc<Serving>) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), volume_manager::PoolError>> + 'static,
    {
        let change = move |serving| async move {
            let changed = change(serving).await;
            changed.map_err(|error| Failure::failed(error.to_string()))
        };
        serving.run(change).unwrap();
    }

    fn load_domains(serving: &Arc<Serving>) -> Result<(), Failure> {
        serving.run(|serving| async move { serving.domains.load().await })
    }

    fn make_volume(serving: &Arc<Serving>) {
        silently(serving, |serving| async move {
            let request = CreateVolume {
                name: "v".to_owned(),
                size_bytes: 1 << 20,
                ..CreateVolume::default()
            };
            serving.pool.volume_create(request).await.map(drop)
        });
    }

    fn start_reactor() -> reactor::Runtime {
        let config = reactor::Config {
            reactors: 1,
            ..reactor::Config::default()
        };
        reactor::Runtime::start(&config).unwrap()
    }

    fn follow(serving: &Arc<Serving>, until: impl Fn() -> bool) {
        assert!(!until());
        let mut luns = BTreeSet::from([LUN]);
        serving.look_after(&mut luns, |_| false);
        assert!(!until());
        serving.look_after(&mut luns, |_| true);
        while !until() {
            std::thread::yield_now();
        }
    }

    /// The test changes the pool without telling the target. That simulates a commit that is reported as failed, but turns out to
    /// be durable.
    #[test]
    fn logical_units_follow_what_nobody_told_the_target() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = start_reactor();
        let serving = serving(dir.path(), &runtime.handles()[0]);
        load_domains(&serving).unwrap();
        let unit = || serving.target.logical_unit(LUN);
        make_volume(&serving);
        follow(&serving, || unit().is_some());
        silently(&serving, |serving| async move {
            serving.pool.grant("v", "*", Access::Rw).await
        });
        follow(&serving, || unit().unwrap().is_current());
        silently(&serving, |serving| async move {
            let writes = Some(match serving.pool.volume("v")?.record().writes {
                Writes::Cached => Writes::Durable,
                Writes::Durable => Writes::Cached,
            });
            let settings = VolumeSettings {
                writes,
                verify_every_s: None,
                bytes_per_second: None,
                iops: None,
            };
            serving.pool.volume_set("v", settings).await
        });
        follow(&serving, || unit().unwrap().is_current());
        silently(&serving, |serving| async move {
            serving.pool.volume_delete("v").await
        });
        follow(&serving, || unit().is_none());
        runtime.shutdown();
    }

    #[test]
    fn nothing_is_served_before_it_is_known_who_is_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = start_reactor();
        let serving = serving(dir.path(), &runtime.handles()[0]);
        make_volume(&serving);
        silently(&serving, |serving| async move {
            let of_a_later_version = DocumentRecord {
                uuid: Uuid::from_u128(7),
                kind: crate::domains::KIND.to_owned(),
                name: "web".to_owned(),
                extents: Vec::new(),
                body: b"{}".to_vec(),
            };
            volume_manager::pool::documents::put(&serving.pool, of_a_later_version).await
        });
        let volume = serving.pool.volume_at(LUN).unwrap();
        load_domains(&serving).unwrap_err();
        serving.look_after(&mut BTreeSet::from([LUN]), |_| true);
        serving.serve_all().unwrap_err();
        assert!(serving.bring_in_line(&volume).is_err());
        assert!(serving.target.logical_unit(LUN).is_none());
        silently(&serving, |serving| async move {
            volume_manager::pool::documents::remove(&serving.pool, Uuid::from_u128(7)).await
        });
        load_domains(&serving).unwrap();
        assert_eq!(serving.bring_in_line(&volume), Ok(Done::Served));
        runtime.shutdown();
    }

    /// The LUN must stay listed while its logical unit is replaced, because a Linux NVMe host removes a disk as soon as its
    /// namespace is not listed.
    #[test]
    fn a_volume_stays_listed_while_it_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = start_reactor();
        let serving = serving(dir.path(), &runtime.handles()[0]);
        load_domains(&serving).unwrap();
        make_volume(&serving);
        silently(&serving, |serving| async move {
            serving
                .pool
                .grant("v", "nqn.x:a", Access::Rw)
                .await
                .map(drop)
        });
        let held = serving.hold(serving.pool.volume_at(LUN).unwrap());
        let listed = |name: &str| {
            serving
                .target
                .node(None)
                .described_luns(&reservation::Nexus::whole_initiator(name.into()))
        };
        for _ in 0..2 {
            held.bring_in_line().unwrap();
            held.withdraw().unwrap();
            assert_eq!((listed("nqn.x:a"), listed("nqn.x:b")), (vec![LUN], vec![]));
        }
        silently(&serving, |serving| async move {
            serving.pool.close().await?;
            serving.pool.export().await
        });
        held.bring_in_line().unwrap();
        assert!(listed("nqn.x:a").is_empty());
        runtime.shutdown();
    }

    /// An export must clear the fences in the target, because a fenced initiator may be unfenced while the pool is served
    /// elsewhere.
    #[test]
    fn who_was_fenced_is_forgotten_with_the_pool() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = start_reactor();
        let serving = serving(dir.path(), &runtime.handles()[0]);
        load_domains(&serving).unwrap();
        make_volume(&serving);
        let volume = serving.pool.volume_at(LUN).unwrap();
        serving.bring_in_line(&volume).unwrap();
        let policy = || serving.target.policy(volume.uuid());
        silently(&serving, |serving| async move {
            let order = FenceOrder {
                initiators: ["iqn.x:a".to_owned()].into(),
                ..FenceOrder::default()
            };
            let volume = serving.pool.volume_at(LUN).unwrap().uuid();
            serving.target.fence(volume, &order).await.unwrap();
            Ok(())
        });
        assert!(!policy().fenced.is_empty());
        let held = serving.hold(Arc::clone(&volume));
        held.withdraw().unwrap();
        assert!(!policy().fenced.is_empty());
        silently(&serving, |serving| async move {
            serving.pool.close().await?;
            serving.pool.export().await
        });
        held.bring_in_line().unwrap();
        assert!(policy().is_empty());
        let refused = ("iqn.x:a".to_owned(), "fenced".to_owned());
        serving.target.refuse([refused].into());
        load_domains(&serving).unwrap();
        assert_eq!(serving.target.node(None).refusal("iqn.x:a"), None);
        runtime.shutdown();
    }
}
