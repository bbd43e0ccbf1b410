//! Checksums on two servers whose disks damage data silently: they flip bits, and lose and misdirect writes. The crate `damage`
//! injects these faults, and judges whether the pool handles them correctly.

use std::rc::Weak;

use damage::{Auditor, Damage, Faults, Ledger, PageFaults, Scene, Served};

use super::*;
use volume_manager::VolumeError;
use volume_manager::pool::block_checksums;

/// A disk may stay unreachable for this long after a fault has ended.
const AFTERMATH: Duration = Duration::from_secs(10);

/// Whether the volumes of a history have checksums, and whether its disks damage data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Checksums {
    Off,
    /// The disks damage nothing, so any report of damage is false.
    On,
    WithSilentFaults,
}

impl Checksums {
    /// The seeds from this one on may have checksums.
    pub(super) const FIRST_SEED: u64 = 400;

    pub(super) fn of(seed: u64) -> Checksums {
        match seed % 7 {
            1 if seed >= Self::FIRST_SEED => Checksums::WithSilentFaults,
            2 if seed >= Self::FIRST_SEED => Checksums::On,
            _ => Checksums::Off,
        }
    }
}

/// The kind of damage for a seed with silent faults: flipped bits, or one of two kinds of unreadable sector. The formula combines
/// each kind with each of the fault settings that `Audit::new` derives from the seed. The first two such seeds have only flipped
/// bits.
fn damage_of(seed: u64) -> Damage {
    match seed < Checksums::FIRST_SEED + 14 {
        true => Damage::Rot,
        false => Damage::KINDS[(seed / 7 + seed / 42) as usize % 3],
    }
}

/// Gives the `Auditor` of the crate `damage` access to a history's servers, disks and counters.
pub(super) struct Stage {
    seed: u64,
    site: Weak<Site>,
    net: Net,
    counts: Rc<RefCell<Counts>>,
    /// The server that has opened the pool last.
    server: RefCell<Option<Server>>,
    disks: RefCell<BTreeMap<Uuid, usize>>,
    last_fault: Cell<Duration>,
}

impl Stage {
    /// Whether a server may have been out of reach lately.
    fn is_troubled(&self) -> bool {
        self.net.is_disturbed() || self.net.world.time() < self.last_fault.get() + AFTERMATH
    }
}

impl Scene for Stage {
    fn volumes(&self) -> Vec<Arc<dyn Served>> {
        let server = self.server.borrow();
        let volumes = server
            .iter()
            .flat_map(|server| server.pool.volumes_and_stores());
        volumes.map(|volume| volume as Arc<dyn Served>).collect()
    }

    fn disk_of(&self, device: Uuid) -> Option<usize> {
        let mut disks = self.disks.borrow_mut();
        if let Some(disk) = disks.get(&device) {
            return Some(*disk);
        }
        let path = self
            .server
            .borrow()
            .as_ref()?
            .pool
            .handle_of(device)?
            .path();
        Some(*disks.entry(device).or_insert(self.net.disk(&path)))
    }

    fn is_guest_data(&self, record: &VolumeRecord, _: u64, _: &[u8]) -> bool {
        record.store.is_none()
    }

    fn may_be_unreadable(&self, disk: usize) -> bool {
        self.is_troubled() || self.net.world.is_dead(disk)
    }

    fn is_remembered(&self, disk: usize, offset_bytes: u64) -> bool {
        let (server, block) = (self.server.borrow(), offset_bytes..offset_bytes + 4096);
        server
            .iter()
            .any(|it| !self.net.recall(it.computer, disk, &block).is_empty())
    }

    /// No silent fault is injected while another server is opening the pool. Faults are placed by the records of `self.server`,
    /// which may be outdated then.
    fn allows_faults(&self) -> bool {
        self.server
            .borrow()
            .as_ref()
            .is_some_and(|server| server.is_alive() && self.net.is_only_term(server.computer))
    }

    fn count(&self, kind: &'static str, times: u64) {
        *self.counts.borrow_mut().damage.entry(kind).or_default() += times;
    }

    fn trace(&self, line: std::fmt::Arguments<'_>) {
        if let Some(site) = self.site.upgrade() {
            site.note(line.to_string());
        }
    }

    fn violation(&self, problem: &str) -> ! {
        let story = self.site.upgrade().map(|site| site.story());
        panic!(
            "seed {}: {problem}\n{}",
            self.seed,
            story.unwrap_or_default()
        );
    }
}

/// Injects and judges the silent faults of a history, or of the clone that is made for a crash point.
pub(super) struct Audit {
    stage: Rc<Stage>,
    pub(super) auditor: Rc<Auditor>,
}

impl Audit {
    /// Creates the audit of a history. The clone for a crash point passes the history's audit as `original`, and inherits its
    /// record of the injected damage.
    pub(super) fn new(
        seed: u64,
        site: &Rc<Site>,
        counts: &Rc<RefCell<Counts>>,
        original: Option<&Audit>,
    ) -> Audit {
        let world = &site.net.world;
        let stage = Rc::new(Stage {
            seed,
            site: Rc::downgrade(site),
            net: site.net.clone(),
            counts: original.map_or(counts, |it| &it.stage.counts).clone(),
            server: RefCell::default(),
            disks: original
                .map(|it| it.stage.disks.clone())
                .unwrap_or_default(),
            last_fault: Cell::new(world.time()),
        });
        let faults = (Checksums::of(seed) == Checksums::WithSilentFaults).then_some(Faults {
            data_one_in: [30, 100][seed as usize / 7 % 2],
            pages_one_in: 20,
            pages: [
                PageFaults::Flips,
                PageFaults::LostWrites(0),
                PageFaults::LostWrites(1),
            ][seed as usize / 14 % 3],
            damage: damage_of(seed),
        });
        let ledger = original.map_or_else(Ledger::default, |it| it.auditor.ledger().clone());
        let auditor = Auditor::new(world, stage.clone(), faults, ledger);
        let audit = Audit {
            stage: stage.clone(),
            auditor: auditor.clone(),
        };
        site.on_opening(move |server| {
            stage.server.replace(Some(server.clone()));
            auditor.note_opening();
            auditor.rot();
        });
        audit
    }

    /// Notes that a fault of a server, a link or a disk begins or ends.
    pub(super) fn note_fault(&self) {
        self.stage.last_fault.set(self.stage.net.world.time());
    }

    /// Whether data that a guest has read has damage that the pool could not have noticed, for example because the volume had no
    /// checksums then.
    pub(super) fn excuses(&self, volume: &Volume<Lent>, offset_bytes: u64, data: &[u8]) -> bool {
        let is_excused = self
            .auditor
            .ledger()
            .is_damaged(volume.uuid(), offset_bytes, data, true);
        if is_excused {
            self.stage.count("damage: excused", 1);
        }
        is_excused
    }

    /// Fails the history if a guest has read a sector that no guest can have written.
    pub(super) fn assert_intact(&self, volume: &Volume<Lent>, offset_bytes: u64, data: &[u8]) {
        let mut sectors = data.chunks(BLOCK as usize);
        if let Some(number) = sectors.position(|it| it[8..] != it[..it.len() - 8]) {
            let (at, record) = (offset_bytes + number as u64 * BLOCK, volume.record());
            let problem = format!("a read returns damage at {at} of {}", record.name);
            self.stage.violation(&problem);
        }
    }

    /// Whether a request for these bytes has failed because no copy that answers has them intact.
    pub(super) fn explains(
        &self,
        volume: &Volume<Lent>,
        bytes: std::ops::Range<u64>,
        error: &VolumeError,
    ) -> bool {
        let is_refusal =
            matches!(error, VolumeError::Damaged { .. }) && self.auditor.has_just_refused();
        let is_unanswered = error.is_outage()
            && (self.stage.is_troubled()
                || self.auditor.has_busy_disk()
                || self.auditor.has_just_raced());
        (is_refusal || is_unanswered) && self.auditor.ledger().was_hit(volume.uuid(), &bytes)
    }
}

impl History {
    /// Starts a task that now and then flips bits on the disks. It also empties a volume's cache of checksums, so that they must
    /// be read from the disks again.
    pub(super) fn rot_now_and_then(self: &Rc<Self>) {
        self.repeat(3000, |this| {
            this.audit.auditor.rot();
            for volume in this
                .site
                .servers()
                .iter()
                .filter_map(|server| server.pool.volumes().pop())
            {
                volume.mirror().checksum_memory().empty_cache();
            }
        });
    }

    /// Picks a random volume. Turns its checksums on if they are off, and off with a chance of 1 in 400 if they are on.
    pub(super) async fn switch_checksums(&self, pool: &LentPool) -> Result<(), PoolError> {
        let (name, _) = self.pick(&VOLUMES).unwrap();
        let is_on = pool.volume(name)?.record().checksums.is_some();
        if !is_on || self.chance(0..400) == 0 {
            block_checksums::set(pool, name, !is_on).await?;
            self.site
                .note(format!("the operator gives {name} checksums: {}", !is_on));
        }
        Ok(())
    }
}

#[test]
fn no_damaged_block_is_returned_and_no_good_one_is_refused_through_takeovers() {
    let counts = Rc::default();
    let seeds = random::seeds(Checksums::FIRST_SEED..Checksums::FIRST_SEED + 350, 8);
    seeds
        .filter(|seed| Checksums::of(*seed) != Checksums::Off)
        .for_each(|seed| run(seed, 80, &counts));
    let counts = counts.borrow();
    assert!(counts.takeovers > counts.histories, "{counts:?}");
    counts.assert_damage_was_met();
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn an_unreadable_sector_costs_only_its_block_through_takeovers() {
    for kind in [Damage::PROMPT, Damage::LATE] {
        let counts = Rc::<RefCell<Counts>>::default();
        let has_it = |seed: &u64| {
            Checksums::of(*seed) == Checksums::WithSilentFaults && damage_of(*seed) == kind
        };
        let seed = (Checksums::FIRST_SEED..).find(has_it).unwrap();
        run(seed, 80, &counts);
        let counts = counts.borrow();
        assert!(
            counts.damage.contains_key("fault: unreadable sector"),
            "{counts:?}"
        );
    }
}

impl Counts {
    /// Asserts that each kind of silent fault has happened. A run with hardly any of them would prove nothing.
    pub(super) fn assert_damage_was_met(&self) {
        for kind in [
            "fault: bit at rest",
            "fault: lost write",
            "hit a leaf",
            "hit a dirty page",
            "damage: caught",
            "damage: repaired",
        ] {
            assert!(
                self.damage
                    .get(kind)
                    .is_some_and(|count| *count > self.histories),
                "{kind}: {self:?}"
            );
        }
    }
}

#[test]
fn a_dirty_bit_on_one_server_alone_is_detected() {
    use volume::checksums::probes::{Rule, break_rule};

    break_rule(Some(Rule::DirtyOnBothServers));
    let mut seeds = (Checksums::FIRST_SEED..)
        .filter(|seed| Checksums::of(*seed) == Checksums::On)
        .take(5);
    let panic =
        seeds.find_map(|seed| std::panic::catch_unwind(|| run(seed, 40, &Rc::default())).err());
    break_rule(None);
    let problem = panic
        .expect("no history fails")
        .downcast::<String>()
        .unwrap();
    assert!(problem.contains("is called damaged"), "{problem}");
}
