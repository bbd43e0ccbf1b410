//! Runs operations on thin volumes beside a model, and then crashes after every disk operation of that history.
//!
//! Each write fills its sectors with a number of its own, and the model has the numbers that each sector has had. It knows
//! nothing of chunks, branches or entries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use block::simulation::Stop;
use bytes::Bytes;

use super::rig::{Config, Rig};
use crate::tests::*;

/// The sectors that are used. With chunks of 4 KiB they are in two pages.
pub(super) const FIRST_SECTOR: usize = 1019 * 8;
pub(super) const SECTORS: usize = 10 * 8;

/// What is wrong.
pub(super) type CheckResult = Result<(), String>;

#[derive(Clone)]
struct Sector {
    values: Vec<u32>,
    /// The last value that was acknowledged, and the last one that was flushed.
    acknowledged: usize,
    durable: usize,
    is_busy: bool,
}

fn sectors_with(values: &[u32]) -> Vec<Sector> {
    let sector = |value: &u32| Sector {
        values: vec![*value],
        acknowledged: 0,
        durable: 0,
        is_busy: false,
    };
    values.iter().map(sector).collect()
}

#[derive(Clone, Default)]
struct Model {
    config: Config,
    volumes: BTreeMap<u16, Vec<Sector>>,
    snapshots: BTreeMap<Uuid, Vec<u32>>,
    /// The atomic writes in flight, by their value.
    atomic: BTreeMap<u32, (u16, Range<usize>)>,
    /// What the volume that the next commit creates or rolls back begins with.
    starting: Vec<u32>,
    last_value: u32,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum How {
    Write,
    Atomic,
    Zero,
    Unmap,
}

fn offset_of(sector: usize) -> u64 {
    ((FIRST_SECTOR + sector) * SECTOR) as u64
}

fn values_of(data: &[u8]) -> Vec<u32> {
    let value = |sector: &[u8]| match sector[4..] == sector[..SECTOR - 4] {
        true => u32::from_le_bytes(sector[..4].try_into().unwrap()),
        false => u32::MAX,
    };
    data.chunks(SECTOR).map(value).collect()
}

async fn read(rig: &Rig, lun: u16, sectors: &Range<usize>) -> Vec<u32> {
    values_of(
        &crate::tests::lab::read(
            &rig.volume(lun),
            offset_of(sectors.start),
            sectors.len() * SECTOR,
        )
        .await,
    )
}

async fn read_snapshot(rig: &Rig, lun: u16, snapshot: Uuid) -> Vec<u32> {
    values_of(
        &rig.volume(lun)
            .read_snapshot(snapshot, offset_of(0), SECTORS * SECTOR)
            .await
            .unwrap(),
    )
}

impl Model {
    /// Compares a pool with the model, and returns the model of what it has found.
    async fn check(&self, rig: &Rig, stop: Stop) -> Result<Model, String> {
        let mut found_model = Model {
            atomic: BTreeMap::new(),
            ..self.clone()
        };
        for (lun, sectors) in &self.volumes {
            let found = read(rig, *lun, &(0..SECTORS)).await;
            for (at, (value, sector)) in found.iter().zip(sectors).enumerate() {
                let allowed = &sector.values[if stop == Stop::Kill {
                    sector.acknowledged
                } else {
                    sector.durable
                }..];
                if !allowed.contains(value) {
                    return Err(format!(
                        "{stop:?}: sector {at} of volume {lun} has {value:#x}, not one of {allowed:x?}"
                    ));
                }
            }
            for (value, (_, sectors)) in self.atomic.iter().filter(|(_, (of, _))| of == lun) {
                let count = found[sectors.clone()]
                    .iter()
                    .filter(|it| *it == value)
                    .count();
                if count != 0 && count != sectors.len() {
                    return Err(format!("{stop:?}: the atomic write {value:#x} is torn"));
                }
            }
            found_model.volumes.insert(*lun, sectors_with(&found));
        }
        for (lun, snapshot) in self.config.snapshots() {
            if read_snapshot(rig, lun, snapshot).await != self.snapshots[&snapshot] {
                return Err(format!("{stop:?}: snapshot {snapshot} has changed"));
            }
        }
        Ok(found_model)
    }

    fn follow(&mut self, config: &Config) {
        self.volumes
            .retain(|lun, _| config.volumes.contains_key(lun));
        for (lun, record) in &config.volumes {
            let known = self.config.volumes.get(lun).and_then(|it| it.thin);
            if known.map(|it| it.branch) != record.thin.map(|it| it.branch) {
                self.volumes.insert(*lun, sectors_with(&self.starting));
            }
        }
        self.config = config.clone();
    }
}

/// The model, and its state at each mark of the world's history.
struct Log {
    world: SimWorld,
    model: RefCell<Model>,
    marks: RefCell<Vec<Model>>,
}

impl Log {
    fn note<T>(&self, change: impl FnOnce(&mut Model) -> T) -> T {
        let result = change(&mut self.model.borrow_mut());
        let mut marks = self.marks.borrow_mut();
        self.world.mark(marks.len() as u64);
        marks.push(self.model.borrow().clone());
        result
    }
}

/// A pool whose operations are noted. Several tasks may use it, but only one of them takes and deletes things.
pub(super) struct History {
    pub(super) rig: Rc<Rig>,
    log: Rc<Log>,
    wrong: RefCell<Option<String>>,
}

impl History {
    pub(super) fn new(rig: Rc<Rig>) -> History {
        let config = rig.config.borrow().clone();
        History::continuing(
            rig,
            Model {
                config,
                ..Model::default()
            },
        )
    }

    fn continuing(rig: Rc<Rig>, model: Model) -> History {
        let log = Rc::new(Log {
            world: rig.world.clone(),
            model: RefCell::new(model),
            marks: RefCell::default(),
        });
        rig.world.record();
        log.note(|_| ());
        let watching = log.clone();
        rig.watcher.replace(Some(Box::new(move |config| {
            watching.note(|model| model.follow(config))
        })));
        History {
            rig,
            log,
            wrong: RefCell::default(),
        }
    }

    pub(super) fn luns(&self) -> Vec<u16> {
        self.log.model.borrow().volumes.keys().copied().collect()
    }

    /// Whether the volume exists, and no operation uses these sectors of it.
    pub(super) fn is_idle(&self, lun: u16, sectors: Range<usize>) -> bool {
        let model = self.log.model.borrow();
        model
            .volumes
            .get(&lun)
            .is_some_and(|it| it[sectors].iter().all(|it| !it.is_busy))
    }

    fn each(&self, lun: u16, sectors: &Range<usize>, change: impl FnMut(&mut Sector)) {
        self.log.note(|model| {
            model.volumes.get_mut(&lun).unwrap()[sectors.clone()]
                .iter_mut()
                .for_each(change)
        });
    }

    fn expect(&self, is_right: bool, what: impl FnOnce() -> String) {
        if !is_right {
            self.wrong.borrow_mut().get_or_insert_with(what);
        }
    }

    /// Reads idle sectors. They must have a value that was acknowledged or came later, and keep it from now on.
    pub(super) async fn read(&self, lun: u16, sectors: Range<usize>) {
        self.each(lun, &sectors, |it| it.is_busy = true);
        let mut found = read(&self.rig, lun, &sectors).await.into_iter();
        self.each(lun, &sectors, |sector| {
            let (value, allowed) = (found.next().unwrap(), &sector.values[sector.acknowledged..]);
            self.expect(allowed.contains(&value), || {
                format!("volume {lun} reads {value:#x}, not one of {allowed:x?}")
            });
            sector.values.push(value);
            (sector.acknowledged, sector.is_busy) = (sector.values.len() - 1, false);
        });
    }

    /// Changes idle sectors. Returns false if there was no slot for it.
    pub(super) async fn change(&self, lun: u16, how: How, sectors: Range<usize>) -> bool {
        let value = {
            let model = &mut *self.log.model.borrow_mut();
            model.last_value += 1;
            if how == How::Atomic {
                model
                    .atomic
                    .insert(model.last_value, (lun, sectors.clone()));
            }
            if matches!(how, How::Write | How::Atomic) {
                model.last_value
            } else {
                0
            }
        };
        self.each(lun, &sectors, |sector| {
            sector.values.push(value);
            sector.is_busy = true;
        });
        let (volume, at, length) = (
            self.rig.volume(lun),
            offset_of(sectors.start),
            sectors.len() * SECTOR,
        );
        let (data, guest) = (
            Bytes::from(value.to_le_bytes().repeat(length / 4)),
            Writer::Guest(&|| false),
        );
        let changed = match how {
            How::Write if volume.write_now(at, &data) => Ok(()),
            How::Write => volume.write_waiting(at, data, guest).await,
            How::Atomic => volume.write_atomic_as(at, data, guest).await,
            How::Zero | How::Unmap => {
                volume
                    .write_zeroes_as(at, length as u64, how == How::Unmap, guest)
                    .await
            }
        };
        self.log.model.borrow_mut().atomic.remove(&value);
        if let Err(error) = changed {
            assert!(matches!(error, VolumeError::NoSlot { .. }), "{error}");
            // A write without a slot has changed nothing.
            self.each(lun, &sectors, |sector| {
                _ = sector.values.pop_if(|it| *it != 0)
            });
            self.read(lun, sectors).await;
            return false;
        }
        self.each(lun, &sectors, |sector| {
            (sector.acknowledged, sector.is_busy) = (sector.values.len() - 1, false);
            if how == How::Atomic {
                sector.durable = sector.acknowledged;
            }
        });
        true
    }

    fn acknowledged(&self, lun: u16) -> Vec<usize> {
        self.log.model.borrow().volumes[&lun]
            .iter()
            .map(|it| it.acknowledged)
            .collect()
    }

    /// The volume is neither rolled back nor deleted meanwhile.
    pub(super) async fn flush(&self, lun: u16) {
        let mut before = self.acknowledged(lun).into_iter();
        self.rig.volume(lun).flush().await.unwrap();
        self.each(lun, &(0..SECTORS), |it| {
            it.durable = it.durable.max(before.next().unwrap())
        });
    }

    /// Takes a snapshot. Unless `flushes`, it breaks the rule that the volume is flushed before the commit.
    pub(super) async fn snapshot(&self, lun: u16, flushes: bool) -> Uuid {
        let before = self.acknowledged(lun);
        let new = self.rig.begin_snapshot(lun).await;
        let (uuid, then) = (new.uuid, self.log.model.borrow().volumes[&lun].clone());
        if flushes {
            self.rig.volume(lun).flush().await.unwrap();
        }
        // Only a committed snapshot can be read. This volume is not part of the pool, and has the record that is to come.
        let mut record = VolumeRecord::clone(&self.rig.volume(lun).record());
        record.snapshots.push(new.clone());
        record.plexes.truncate(1);
        let reader = self.rig.opened(record, true).await;
        let found = values_of(
            &reader
                .read_snapshot(uuid, offset_of(0), SECTORS * SECTOR)
                .await
                .unwrap(),
        );
        let mut all = found.iter().zip(then).zip(before);
        let is_right = all.all(|((value, sector), from)| sector.values[from..].contains(value));
        self.expect(is_right, || {
            format!("a snapshot of volume {lun} is not of its instant: {found:x?}")
        });
        self.log.model.borrow_mut().snapshots.insert(uuid, found);
        self.rig.commit_snapshot(lun, new);
        uuid
    }

    fn start_from(&self, snapshot: Option<Uuid>) {
        let mut model = self.log.model.borrow_mut();
        model.starting = snapshot.map_or(vec![0; SECTORS], |it| model.snapshots[&it].clone());
    }

    pub(super) async fn create(&self, from: Option<Uuid>) -> u16 {
        self.start_from(from);
        self.rig.create(from).await
    }

    /// The volume is idle.
    pub(super) fn roll_back(&self, lun: u16, snapshot: Uuid) {
        self.start_from(Some(snapshot));
        self.rig.roll_back(lun, snapshot);
    }

    /// Checks the running pool. Nothing is in flight.
    pub(super) async fn check(&self) -> CheckResult {
        let model = self.log.model.borrow().clone();
        self.wrong.take().map_or(Ok(()), Err)?;
        model.check(&self.rig, Stop::Kill).await?;
        for (lun, snapshot) in model.config.snapshots() {
            let changes = self
                .rig
                .volume(lun)
                .snapshot_changes(snapshot, None, 0, usize::MAX - 1)
                .await
                .unwrap();
            let now = read(&self.rig, lun, &(0..SECTORS)).await;
            let mut changed = (0..SECTORS).filter(|at| now[*at] != model.snapshots[&snapshot][*at]);
            if let Some(at) =
                changed.find(|at| !changes.iter().any(|it| it.contains(&offset_of(*at))))
            {
                return Err(format!("the changes since {snapshot} lack sector {at}"));
            }
        }
        Ok(())
    }

    /// Checks kill -9 and `samples + 1` power cuts after each event of the history, or a sample of one in `stride` of them.
    /// `then` continues with the recovered pool.
    pub(super) fn check_crashes(
        &self,
        samples: u32,
        stride: u64,
        mut then: impl AsyncFnMut(History) -> CheckResult,
    ) -> CheckResult {
        let (marks, mut count, mut verdict) = (self.log.marks.borrow(), 0, Ok(()));
        self.rig.world.crashes(samples, 1, |crash| {
            // The second image of each event has all writes, as after kill -9.
            let stop = if count % (samples + 2) == 1 {
                Stop::Kill
            } else {
                Stop::PowerCut
            };
            count += 1;
            if verdict.is_err() || !crash.is_in_sample(stride) {
                return;
            }
            let (model, world) = (
                &marks[crash.mark.unwrap() as usize],
                self.rig.world.with_images(crash.images),
            );
            verdict = world.run(async {
                let rig = Rig::open(&world, self.rig.shape, model.config.clone()).await;
                let found = model.check(&rig, stop).await?;
                then(History::continuing(rig, found)).await
            });
        });
        verdict
    }

    /// Checks one crash at this moment.
    pub(super) fn check_crash(&self, stop: Stop) -> CheckResult {
        let model = self.log.model.borrow();
        self.rig
            .after(stop, async |rig| model.check(rig, stop).await.map(drop))
    }
}
