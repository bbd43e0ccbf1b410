//! Follows the requests of the disks and the verdicts of the pool, for one world.

mod lost_chunks;
mod strike;
mod verdicts;
mod window;

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;
use block::simulation::{Access, Damage, Request, Silent, SimWorld, tamper};
use pool_config::{Plex, VolumeRecord};
use uuid::Uuid;
use volume::Volume;
use volume::checksums::probes::{Watcher, watch};

use crate::ledger::{Cause, Ledger, Wound, is_mark};
use crate::places::{BLOCK, Part, Spot, part_at, spot_of};
use crate::{Scene, Served};

pub use strike::{Faults, PageFaults};

/// A copy that was detached while its disk was busy is back within this time.
const AFTERMATH: Duration = Duration::from_secs(30);

const ZEROES: &[u8] = &[0; BLOCK as usize];

/// The silent faults and the oracle of one world.
pub struct Auditor {
    world: SimWorld,
    scene: Rc<dyn Scene>,
    faults: Option<Faults>,
    ledger: RefCell<Ledger>,
    /// When each place was last known to be damaged, if it is intact by now. A verdict can come after the repair.
    was_damaged: RefCell<BTreeMap<Spot, Duration>>,
    /// The window of each volume, when its wounds were last exposed.
    windows: RefCell<BTreeMap<Uuid, window::Window>>,
    last_refusal: Cell<Option<Duration>>,
    last_race: Cell<Option<Duration>>,
    was_crowded: Cell<bool>,
    /// How many sectors it has made unreadable. `None` during a pause.
    unreadable_sectors: Cell<Option<u32>>,
    /// When each disk ends its last read of a sector that fails late.
    busy_until: RefCell<BTreeMap<usize, Duration>>,
    /// How long all disks together have spent on such reads.
    busy_time: Cell<Duration>,
}

/// Gives the verdicts back to the previous watcher when it is dropped, because the runs of crash points are nested.
pub struct Watching(Option<Watcher>);

impl Drop for Watching {
    fn drop(&mut self) {
        watch(self.0.take());
    }
}

/// For a simulation whose disks damage nothing.
///
/// # Panics
/// Later, when a volume on this thread calls data damaged or checksums lost.
pub fn forbid_verdicts() -> Watching {
    Watching(watch(Some(Rc::new(|seen| {
        panic!(
            "{:?} in {:?} of {}, although no disk has damaged anything",
            seen.verdict, seen.range, seen.record.name
        )
    }))))
}

/// What a request of a disk touches.
struct Target {
    volume: Arc<dyn Served>,
    record: Arc<VolumeRecord>,
    part: Part,
    offset_bytes: u64,
}

impl Target {
    /// The whole blocks of the request: their offsets in the part, and their places.
    fn blocks(&self, request: &Request<'_>) -> impl Iterator<Item = (u64, Spot)> + use<> {
        let (start, disk, on_disk) = (self.offset_bytes, request.disk, request.range.start);
        let end = (start + request.range.end - on_disk) / BLOCK * BLOCK;
        let offsets = (start.next_multiple_of(BLOCK)..end).step_by(BLOCK as usize);
        offsets.map(move |at| (at, (disk, on_disk + at - start)))
    }
}

/// Whether every block must have a checksum. Slabs, stores and unfinished copies have unused blocks, whose damage does not count.
fn is_all_used(record: &VolumeRecord) -> bool {
    record.store.is_none()
        && record.thin.is_none()
        && record.origin.is_none()
        && record.resume.conversion.is_none()
}

fn is_snapshot_store(record: &VolumeRecord) -> bool {
    record.store.is_some() && !record.is_slab()
}

/// What a request writes to the block at this place.
fn written<'a>(request: &Request<'a>, spot: Spot) -> Option<&'a [u8]> {
    match request.access {
        Access::Write(data) => {
            Some(&data[(spot.1 - request.range.start) as usize..][..BLOCK as usize])
        }
        Access::Zero | Access::Discard => Some(ZEROES),
        Access::Read => None,
    }
}

impl Auditor {
    /// Without `faults`, every verdict is a false one.
    pub fn new(
        world: &SimWorld,
        scene: Rc<dyn Scene>,
        faults: Option<Faults>,
        mut ledger: Ledger,
    ) -> Rc<Auditor> {
        ledger.unprotected_at_crash.append(&mut ledger.unprotected);
        ledger.without_directory_at_crash = ledger.without_directory.clone();
        Rc::new(Auditor {
            world: world.clone(),
            scene,
            faults,
            ledger: RefCell::new(ledger),
            was_damaged: RefCell::default(),
            windows: RefCell::default(),
            last_refusal: Cell::new(None),
            last_race: Cell::new(None),
            was_crowded: Cell::new(false),
            unreadable_sectors: Cell::new(Some(0)),
            busy_until: RefCell::default(),
            busy_time: Cell::default(),
        })
    }

    /// Begins to follow the run of its world, which this is called in.
    pub fn watch(self: &Rc<Self>) -> Watching {
        if self.faults.is_some() {
            let this = self.clone();
            tamper(move |request| this.follow(request));
        }
        let this = self.clone();
        Watching(watch(Some(Rc::new(move |observation| {
            this.judge(observation)
        }))))
    }

    /// What is known now, with the present window.
    pub fn ledger(&self) -> Ref<'_, Ledger> {
        self.expose_all();
        self.ledger.borrow()
    }

    /// Whether the pool has met a block without a good copy within the last minute. A request may have failed for that.
    pub fn has_just_refused(&self) -> bool {
        self.note_unreadable_blocks();
        self.last_refusal
            .get()
            .is_some_and(|at| self.world.time() - at < Duration::from_secs(60))
    }

    /// Whether a read of damage has raced with a new copy or the end of checksums. A saver that has failed for it tries again
    /// within 2 s.
    pub fn has_just_raced(&self) -> bool {
        let last = self.last_race.get();
        last.is_some_and(|at| self.world.time() - at < Duration::from_secs(2))
    }

    /// Makes no sector unreadable for now. Returns the time in which disks can report each earlier one twice.
    pub fn pause_unreadable_sectors(&self) -> Duration {
        match (
            self.faults.map(|it| it.damage),
            self.unreadable_sectors.take(),
        ) {
            (Some(block::simulation::Damage::Unreadable(delay)), Some(count)) => 2 * count * delay,
            _ => Duration::ZERO,
        }
    }

    /// Ends that pause.
    pub fn resume_unreadable_sectors(&self) {
        self.unreadable_sectors.set(Some(0));
    }

    /// Whether some disk is busy with a sector that fails late, or just was. It answers nothing else meanwhile.
    pub fn has_busy_disk(&self) -> bool {
        (0..self.world.disks()).any(|disk| self.is_busy(disk))
    }

    /// The same for the disk of one device.
    pub fn is_busy_device(&self, device: Uuid) -> bool {
        self.scene
            .disk_of(device)
            .is_some_and(|it| self.is_busy(it))
    }

    fn is_busy(&self, disk: usize) -> bool {
        let until = self.busy_until.borrow().get(&disk).copied();
        until.is_some_and(|until| self.world.time() < until + AFTERMATH)
    }

    fn may_be_unreadable(&self, disk: usize) -> bool {
        self.scene.may_be_unreadable(disk) || self.is_busy(disk)
    }

    /// How long all disks together have been busy with bad sectors.
    pub fn busy_time(&self) -> Duration {
        self.busy_time.get()
    }

    /// Whether settling has done all that it can. A block without a checksum stays unsettled while no current copy can read it.
    pub fn is_settled<D: BlockDevice>(&self, volume: &Volume<D>) -> bool {
        let mirror = volume.mirror();
        mirror.unsettled_bytes() == 0 || !mirror.is_settling() && self.has_unreadable_block(volume)
    }

    /// Whether a volume has a block that no current copy can read.
    pub fn has_unreadable_block(&self, volume: &dyn Served) -> bool {
        let (record, ledger) = (volume.record(), self.ledger.borrow());
        let mut blocks = ledger
            .wounds
            .range((record.uuid, 0)..(record.uuid, u64::MAX));
        blocks.any(|((_, at), wounds)| {
            wounds.iter().any(|it| it.cause == Cause::Unreadable)
                && self
                    .current_copies(volume, &record, *at)
                    .all(|it| self.is_unreadable(it))
        })
    }

    /// Whether a volume without checksums has such a block. Its resync stalls there.
    pub fn stalls_at_bad_sector(&self, volume: &dyn Served) -> bool {
        let record = volume.record();
        (!record.has_checksum_areas() || record.is_computing_checksums())
            && self.has_unreadable_block(volume)
    }

    /// Counts it as a refusal if no current copy can read a block. A volume without checksums gives no verdict for that.
    fn note_unreadable_blocks(&self) {
        let volumes = self.scene.volumes();
        let is_refused = volumes.iter().any(|it| self.stalls_at_bad_sector(&**it));
        if is_refused {
            self.last_refusal.set(Some(self.world.time()));
            self.ledger.borrow_mut().has_refused = true;
        }
    }

    /// Whether a write was refused because too many checksums were not stored.
    pub fn was_crowded(&self) -> bool {
        self.was_crowded.get()
    }

    /// A flipped bit or an unreadable sector that a current copy of this volume still has, although another current copy is
    /// intact there.
    pub fn repairable(&self, volume: &dyn Served) -> Option<String> {
        let (record, ledger) = (volume.record(), self.ledger());
        let mut blocks = ledger
            .wounds
            .range((record.uuid, 0)..(record.uuid, u64::MAX))
            .filter(|_| is_all_used(&record));
        blocks.find_map(|((_, at), wounds)| {
            let (unreadable, readable): (Vec<_>, Vec<_>) = self
                .current_copies(volume, &record, *at)
                .partition(|spot| self.is_unreadable(*spot));
            let copies = Vec::from_iter(readable.into_iter().map(|spot| self.held(spot)));
            let is_there = |wound: &Wound| match wound.cause {
                Cause::Rot => copies.contains(&wound.bad),
                Cause::Unreadable => unreadable.iter().any(|it| self.held(*it) == wound.good),
                _ => false,
            };
            let is_left = !ledger.given_up.contains(&(record.uuid, *at))
                && wounds.iter().all(|wound| !wound.is_exposed)
                && wounds
                    .iter()
                    .any(|it| is_there(it) && copies.contains(&it.good));
            is_left.then(|| format!("a copy of {} is still damaged at {at}", record.name))
        })
    }

    fn held(&self, (disk, offset_bytes): Spot) -> Rc<[u8]> {
        let mut block = vec![0; BLOCK as usize];
        self.world.peek(disk, offset_bytes, &mut block);
        block.into()
    }

    fn is_unreadable(&self, (disk, at): Spot) -> bool {
        self.world.is_unreadable(disk, &(at..at + BLOCK))
    }

    fn data_spot(&self, plex: &Plex, offset_bytes: u64) -> Option<Spot> {
        spot_of(&*self.scene, plex, Part::Data, offset_bytes)
    }

    fn current_copies(
        &self,
        volume: &dyn Served,
        record: &VolumeRecord,
        at: u64,
    ) -> impl Iterator<Item = Spot> {
        let region = (at / record.region_bytes) as u32;
        let current = record
            .plexes
            .iter()
            .filter(move |plex| plex.is_attached() && volume.is_current(plex.uuid, region));
        current.filter_map(move |plex| self.data_spot(plex, at))
    }

    fn was_damaged_within(&self, spot: Spot, time: Duration) -> bool {
        self.was_damaged
            .borrow()
            .get(&spot)
            .is_some_and(|at| self.world.time() - *at < time)
    }

    fn target_of(&self, request: &Request<'_>) -> Option<Target> {
        self.scene.volumes().into_iter().find_map(|volume| {
            let record = volume.record();
            let (part, offset_bytes) = record
                .plexes
                .iter()
                .find_map(|plex| part_at(&*self.scene, plex, request.disk, &request.range))?;
            Some(Target {
                volume,
                record,
                part,
                offset_bytes,
            })
        })
    }

    fn follow(&self, request: &Request<'_>) -> Option<Silent> {
        if let Some(Damage::Unreadable(delay)) = self.faults.map(|it| it.damage)
            && matches!(request.access, Access::Read)
            && self.world.is_unreadable(request.disk, &request.range)
        {
            self.note_unreadable_blocks();
            if !delay.is_zero() {
                let mut all = self.busy_until.borrow_mut();
                let until = all.entry(request.disk).or_default();
                *until = self.world.time().max(*until) + delay;
                let mut ledger = self.ledger.borrow_mut();
                ledger.busy_until = ledger.busy_until.max(*until);
                self.busy_time.update(|time| time + delay);
            }
        }
        let target = self.target_of(request)?;
        self.expose_all();
        if target.part == Part::Data {
            for (at, spot) in target.blocks(request) {
                if let Some(data) = written(request, spot) {
                    self.note_given_up(&target, request, spot);
                    self.follow_write(&target, at, spot, data);
                } else if self.is_unreadable(spot) {
                    self.note_failed_read(&target, at);
                }
            }
        }
        self.strike(&target, request)
    }

    /// Notes a write that replaces saved data with nothing but marks. The pool does that if damage may hide a torn save.
    fn note_given_up(&self, target: &Target, request: &Request<'_>, spot: Spot) {
        if let Access::Write(data) = request.access
            && is_snapshot_store(&target.record)
            && let Some(store) = &target.record.store
            && data.chunks(BLOCK as usize).all(is_mark)
            && !is_mark(&self.held(spot))
        {
            let chunk_bytes = &mut self.ledger.borrow_mut().lost_chunk_bytes;
            chunk_bytes.insert(store.owner, store.chunk_bytes);
        }
    }

    /// Only a later change of the window exposes a mark. The pool must not write one where it cannot keep it damaged.
    fn follow_mark(&self, record: &VolumeRecord, at: u64, data: &[u8]) {
        self.note_inherited_losses();
        let mut ledger = self.ledger.borrow_mut();
        let wounds = ledger.wounds.entry((record.uuid, at)).or_default();
        if wounds.iter().all(|wound| wound.cause != Cause::Mark) {
            wounds.push(Wound {
                cause: Cause::Mark,
                bad: data.into(),
                good: ZEROES.into(),
                is_exposed: false,
                is_in_snapshot_store: is_snapshot_store(record),
            });
            self.scene.trace(format_args!(
                "the block at {at} of {} is marked",
                record.name
            ));
            self.scene.count("damage: marked", 1);
        }
    }

    fn follow_write(&self, target: &Target, at: u64, spot: Spot, data: &[u8]) {
        let address = (target.record.uuid, at);
        if data != ZEROES && self.scene.is_guest_data(&target.record, at, data) {
            self.ledger.borrow_mut().written.insert(address);
        }
        if is_mark(data) {
            self.follow_mark(&target.record, at, data);
        }
        let ledger = self.ledger.borrow();
        let wounds = ledger.at(address);
        if wounds.is_empty() && !self.is_unreadable(spot) {
            return;
        }
        let held = self.held(spot);
        if self.is_unreadable(spot) || wounds.iter().any(|wound| wound.is_in(&held)) {
            self.was_damaged
                .borrow_mut()
                .insert(spot, self.world.time());
        }
        if wounds.iter().any(|wound| wound.is_exposed) || !is_all_used(&target.record) {
            return;
        }
        for wound in wounds.iter().filter(|wound| {
            matches!(wound.cause, Cause::Rot | Cause::Transfer) && wound.is_in(data)
        }) {
            let mut copies = self.current_copies(&*target.volume, &target.record, at);
            let is_good = |copy: Spot| {
                !self.may_be_unreadable(copy.0)
                    && !self.is_unreadable(copy)
                    && self.held(copy) == wound.good
            };
            if let Some((disk, _)) = copies.find(|copy| is_good(*copy)) {
                let (name, to) = (&target.record.name, spot.0);
                self.scene.violation(&format!("the damaged block at {at} of {name} is written to disk {to}, although disk {disk} has it intact"));
            }
            self.scene.count("damage: copied as is", 1);
        }
    }
}
