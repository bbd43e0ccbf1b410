//! Crash points. At a random moment, the whole simulation is cloned, and all computers lose power in the clone. The original
//! history continues undisturbed.
//!
//! The pool is opened in the clone, usually with some links cut. What it serves must not be older than what was acknowledged.
//! Most checks end there. In the others, the daemons start, clients write a little, and the links are restored. Then all copies
//! of each volume must become equal.

use super::*;
use volume_manager::pool::devices;

/// The average number of disk writes between two crash points. The first value applies to a quiet pool, and the second during a
/// fault or a client's write.
const LANDINGS: [u64; 2] = [100, 14];
/// On average, one in this many acknowledgements is followed by a crash point.
const ACKNOWLEDGEMENTS: u64 = 15;
/// On average, one in this many crash points is checked with a full restart of all daemons. That is rare because it takes ten
/// times as long as only opening the pool.
const RESTARTS: u64 = 20;
/// How long the links stay cut after a restart. It is longer than two computers need to open the pool.
const OPENING: Duration = Duration::from_secs(6);
/// The links that are cut when the computers start again.
const PARTITIONS: [&[(char, char)]; 7] = [
    &[],
    &[('a', 'b')],
    &[('a', 'w'), ('b', 'w')],
    &[('a', 'b'), ('a', 'w')],
    &[('a', 'b'), ('a', 'w')],
    &[('b', 'a'), ('b', 'w')],
    &[('b', 'a'), ('b', 'w')],
];

/// The results of the reads after a crash point. No write is in flight, so later reads must return the same.
type Seen = BTreeMap<Item, Vec<u64>>;

impl History {
    /// Makes crash points right after a write has reached a disk, before it is answered or flushed.
    pub(super) fn crash_now_and_then(self: &Rc<Self>) {
        let this = self.clone();
        spawn(async move {
            let net = &this.site.net;
            loop {
                net.world.landings(this.chance(1..LANDINGS[1] * 2)).await;
                let is_writing = this.unanswered.borrow().iter().any(|(.., it)| *it);
                let is_busy = is_writing || net.is_disturbed();
                if is_busy || this.chance(0..LANDINGS[0]) < LANDINGS[1] {
                    this.crash_point(true);
                }
            }
        });
    }

    /// Sometimes makes a crash point at the moment of an acknowledgement.
    pub(super) fn after_acknowledgement(&self) {
        if self.checks_one_in.is_some() && self.chance(0..ACKNOWLEDGEMENTS) == 0 {
            self.crash_point(false);
        }
    }

    fn crash_point(&self, is_in_write: bool) {
        // Always draw the seed, so that the history does not depend on how many of its crash points are checked.
        let seed = self.chance(0..u64::MAX);
        if self
            .checks_one_in
            .is_none_or(|one_in| !seed.is_multiple_of(one_in))
        {
            return;
        }
        let mut random = random::Random::new(seed);
        let (server, other) = *random.one_of(&[('a', 'b'), ('b', 'a')]);
        let absent = *random.one_of(&[Some(other), Some(other), Some(other), Some('w'), None]);
        let serves_all = |absent| {
            let copy = self.after_power_loss(seed);
            copy.site.net.world.run(copy.open(server, absent))
        };
        let (mut is_partitioned, mut is_checked) = (false, false);
        if !random.one_in(RESTARTS) {
            is_partitioned = absent.is_some();
            is_checked = serves_all(absent);
            self.counts.borrow_mut().served_in_partitions +=
                u64::from(is_partitioned && is_checked);
            is_checked = is_checked || is_partitioned && serves_all(None);
        }
        if !is_checked {
            let copy = self.after_power_loss(seed);
            is_partitioned |= copy.site.net.world.run(copy.restart());
        }
        let mut counts = self.counts.borrow_mut();
        counts.crash_points += 1;
        counts.crashes_in_writes += u64::from(is_in_write);
        counts.crashes_in_faults += u64::from(self.site.net.is_disturbed());
        counts.partitioned_starts += u64::from(is_partitioned);
        counts.full_restarts += u64::from(!is_checked);
    }

    /// A copy of the history in which all computers have lost power. The same seed loses and tears the same writes.
    fn after_power_loss(&self, seed: u64) -> History {
        let site = self.site.after_power_loss(seed);
        History {
            numbers: self.numbers.clone(),
            ..History::new(
                self.seed,
                &site,
                &self.disks,
                None,
                &Rc::default(),
                Some(&self.audit),
            )
        }
    }

    /// Opens the pool on `computer`, which cannot reach `absent`. Checks the items that it serves, and returns whether it serves
    /// all.
    async fn open(&self, computer: char, absent: Option<char>) -> bool {
        let (site, net) = (&self.site, &self.site.net);
        let _watching = self.audit.auditor.watch();
        site.note(format!(
            "ALL LOSE POWER, and {computer} starts without {absent:?}"
        ));
        absent
            .into_iter()
            .for_each(|other| net.cut(computer, other));
        let Some(server) = site.open_at_once(computer).await else {
            return false;
        };
        let reads = async {
            let (mut serves_all, mut seen) = (true, Seen::new());
            for item in self.items_of(&server) {
                serves_all &= self.is_on_all_copies(&server, item)
                    || self.read(&server, item, &mut seen).await;
            }
            serves_all
        };
        net.world.clock().at_most(ms(1000), reads).await == Some(true)
    }

    /// If an item's blocks are unsettled, a read would first copy their whole region, which makes the test slow. This checks such
    /// blocks directly on the disks instead. Returns true if it has checked at least two copies, so that no read is needed.
    fn is_on_all_copies(&self, server: &Server, item: Item) -> bool {
        let (Ok(volume), Some(blocks)) = (server.pool.volume(item.0), item.1) else {
            return false;
        };
        if volume.fault().is_some() || !blocks.are_unsettled(&volume) {
            return false;
        }
        let Numbers { sent, acknowledged } = self.numbers.borrow()[&item];
        let copies = self.copies(server, &volume, blocks);
        let mut numbers = copies.iter().flat_map(|(_, held)| held);
        if numbers.any(|it| !(acknowledged..=sent).contains(it)) {
            self.fail(format!(
                "{acknowledged} was acknowledged for {item:?}, and the copies are {copies:?}"
            ));
        }
        copies.len() > 1
    }

    /// All items, except those of a volume that may not have been created yet.
    fn items_of(&self, server: &Server) -> Vec<Item> {
        let mut items = self.items();
        items.retain(|it| server.pool.volume(it.0).is_ok() || self.numbers.borrow()[it].sent > 0);
        items
    }

    /// Starts all computers, and checks everything. Returns whether they started with a partition.
    async fn restart(&self) -> bool {
        let (site, net) = (&self.site, &self.site.net);
        let _watching = self.audit.auditor.watch();
        let cuts = self.pick(&PARTITIONS).unwrap();
        site.note(format!("ALL LOSE POWER, and start without {cuts:?}"));
        cuts.iter().for_each(|(one, other)| net.cut(*one, *other));
        COMPUTERS
            .into_iter()
            .for_each(|computer| site.start(computer));
        let mut seen = Seen::new();
        if !cuts.is_empty() {
            let clock = net.world.clock();
            clock
                .at_most(OPENING, self.use_what_is_served(&mut seen))
                .await;
            cuts.iter().for_each(|(one, other)| net.mend(*one, *other));
            site.note("the partition is over".to_owned());
        }
        // The active server may still change, if the other server was about to take over.
        for _ in 0..3 {
            let what = format!("seed {}: all is served after a crash", self.seed);
            // The time that disks spend on bad sectors does not count, up to an hour.
            let before = self.audit.auditor.busy_time();
            let busy = || (self.audit.auditor.busy_time() - before).min(Duration::from_secs(3600));
            let limit = || Duration::from_secs(60) + busy();
            let server = site
                .until_within(limit, &what, async |it| self.is_back(it).await)
                .await;
            let mut missing = None;
            for item in self.items_of(&server) {
                if !self.read(&server, item, &mut seen).await {
                    missing = Some(item);
                }
            }
            match missing {
                None => return !cuts.is_empty(),
                Some(item) => site.note(format!("{item:?} is not served")),
            }
        }
        self.fail("not everything is served after a crash".to_owned())
    }

    /// Reads and writes a few random items during the partition. It leaves the others alone, so that some regions are still
    /// untouched when the missing computer returns.
    async fn use_what_is_served(&self, seen: &mut Seen) {
        let server = self.site.server().await;
        let reads_one_in = self.pick(&[1, 4]).unwrap();
        for item in self.items() {
            if item.1.is_none() || self.chance(0..reads_one_in) == 0 {
                self.read(&server, item, seen).await;
            }
        }
        for _ in 0..self.chance(0..3) {
            let item = self.pick(&self.items()).unwrap();
            seen.remove(&item);
            let written = self.ask(&server, item, true).await;
            seen.extend(written.map(|numbers| (item, numbers)));
        }
    }

    /// Reads an item, and returns whether it is served. All current copies must hold exactly the data that was read.
    async fn read(&self, server: &Server, item: Item, seen: &mut Seen) -> bool {
        let Some(found) = self.ask(server, item, false).await else {
            return false;
        };
        if found.is_empty() {
            return true;
        }
        if let Some(before) = seen.insert(item, found.clone()).filter(|it| *it != found) {
            self.fail(format!("{item:?} was {before:?}, and is {found:?}"));
        }
        if let (Ok(volume), Some(blocks)) = (server.pool.volume(item.0), item.1) {
            let copies = self.copies(server, &volume, blocks);
            if copies.iter().any(|(_, held)| *held != found) {
                self.fail(format!(
                    "{item:?} is {found:?}, but the copies are {copies:?}"
                ));
            }
        }
        true
    }

    /// Whether every volume is open, and each of its copies is current unless a disk of it is dead or has failed, or a bad sector
    /// stalls its resync.
    async fn is_back(&self, pool: &LentPool) -> bool {
        let net = &self.site.net;
        let devices = devices::list_without_volumes(pool).await;
        let is_lost = |extent: &Extent| {
            let device = devices.iter().find(|it| it.uuid == extent.device);
            device.is_none_or(|it| it.failed.is_some() || net.world.is_dead(net.disk(&it.path)))
        };
        pool.volumes_and_stores()
            .iter()
            .filter(|it| !it.is_store() || it.key().is_slab())
            .all(|volume| {
                let is_done = |plex: &Plex| {
                    let is_resynced = volume.mirror().missing_bytes(plex.uuid) == 0
                        || self.audit.auditor.stalls_at_bad_sector(&**volume);
                    plex.is_attached() && is_resynced || plex.extents().any(is_lost)
                };
                volume.fault().is_none()
                    && !volume.is_closed()
                    && volume.record().plexes.iter().all(is_done)
            })
    }
}
