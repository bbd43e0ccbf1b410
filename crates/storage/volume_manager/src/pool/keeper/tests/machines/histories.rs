//! Random histories of two servers and a witness. Links are cut, daemons die, and machines freeze and lose power, while an
//! operator sets the pool up and changes its voters.
//!
//! Clients check every answer that a head gives under its lease:
//! - It is not older than what any head had acknowledged before it was asked for.
//! - It is no error if the head reaches a current copy, or a majority of the keys.
//! - It is no error at all if a protected pool has met only one fault.

use super::*;
use crate::pool::repair::RepairAfter;
use crate::private_region::PrivateRegionError;

const MACHINES: [char; 3] = ['a', 'b', 'w'];
/// The blocks of a volume that are written: one in each region.
const CELLS: u64 = 4;

#[derive(Debug, Default)]
struct Counts {
    kills: u64,
    power_losses: u64,
    cuts: u64,
    freezes: u64,
    dead_disks: u64,
    /// Faults that struck while the voters were not three disks of three machines.
    between_voters: u64,
    removals: u64,
    takeovers: u64,
    late_writes: u64,
    answers: u64,
    errors: u64,
}

/// A block of a volume, or with `None` its keys.
type Item = (&'static str, Option<u64>);

struct History {
    seed: u64,
    site: Rc<Site>,
    disks: Vec<String>,
    /// The highest number that was sent, and the highest that was acknowledged.
    numbers: RefCell<BTreeMap<Item, (u64, u64)>>,
    /// The requests under way: to which head, for what, and whether it is a write.
    unanswered: RefCell<BTreeSet<(char, Item, bool)>>,
    /// The pool was protected, and has met at most one fault since.
    is_safe: Cell<bool>,
    /// The machine that the operator is removing.
    leaving: Cell<Option<char>>,
    counts: Rc<RefCell<Counts>>,
}

impl History {
    fn chance(&self, range: std::ops::Range<u64>) -> u64 {
        self.site.net.world.chance(range)
    }

    fn pick<T: Clone>(&self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.chance(0..all.len() as u64) as usize].clone())
    }

    fn fail(&self, what: String) -> ! {
        panic!("seed {}: {what}\n{}", self.seed, self.site.story());
    }

    /// Whether the head has all that it needs for an item: a complete copy, or a majority of the keys.
    async fn has_means(&self, head: &Head, volume: &Volume<Lent>, cell: Option<u64>) -> bool {
        let (record, net) = (volume.record(), &self.site.net);
        let works = |device: Uuid| {
            head.pool.handle_of(device).is_some_and(|device| {
                let path = device.path();
                device.is_online()
                    && net.reaches(head.machine, machine_of(&path))
                    && !net.world.is_dead(net.disk(&path))
            })
        };
        let is_current = |plex: &Plex| {
            plex.is_attached()
                && volume.stale_count(plex.uuid) == 0
                && plex.extents().all(|it| works(it.device))
        };
        let Ok(region) = volume.private_region() else {
            return false;
        };
        // A volume is closed and opened again when the only copy of a part of it returns.
        if volume.is_closed() {
            return false;
        }
        if cell.is_some() {
            return record.plexes.iter().any(is_current);
        }
        let health = region.health().await;
        let current = health
            .iter()
            .filter(|it| it.health == ReplicaHealth::Current && it.device.is_some_and(works));
        2 * current.count() > health.len()
    }

    /// Every copy that counts as current must hold what was acknowledged, although only one is read.
    fn check_copies(&self, head: &Head, volume: &Volume<Lent>, cell: u64, known: u64) {
        let (record, net) = (volume.record(), &self.site.net);
        for (plex, it) in record.plexes.iter().enumerate() {
            let range = &volume
                .map()
                .translate(Area::Public { plex }, cell * MIB, BLOCK)
                .unwrap()[0];
            if it.is_attached()
                && volume.missing_bytes(it.uuid) == 0
                && let Some(device) = head.pool.handle_of(range.device)
            {
                let (path, mut block) = (device.path(), [0; BLOCK as usize]);
                net.world
                    .image(net.disk(&path))
                    .read(range.device_offset_bytes, &mut block);
                if number_of(&block) < known {
                    self.fail(format!(
                        "{path} has lost {known} in block {cell} of {}",
                        record.name
                    ));
                }
            }
        }
    }

    /// Writes the next number to an item, or reads it. Whether that has succeeded.
    async fn ask(&self, head: &Head, item: Item, is_write: bool) -> bool {
        let Ok(volume) = head.pool.volume(item.0) else {
            return false;
        };
        let (sent, known) = {
            let mut numbers = self.numbers.borrow_mut();
            let numbers = numbers.entry(item).or_default();
            numbers.0 += u64::from(is_write);
            *numbers
        };
        let had_means = self.has_means(head, &volume, item.1).await;
        let work = Box::pin(perform(
            &self.site.net,
            &volume,
            item.1,
            is_write.then_some(sent),
        ));
        let Some(answer) = head.answer(work).await else {
            return false;
        };
        let what = format!(
            "{} answers {answer:?} for {item:?} (write: {is_write})",
            head.machine
        );
        let Ok(number) = answer else {
            self.counts.borrow_mut().errors += 1;
            if self.is_safe.get() || had_means && self.has_means(head, &volume, item.1).await {
                self.fail(format!("{what}, at {:?}", self.site.net.world.time()));
            }
            return false;
        };
        self.counts.borrow_mut().answers += 1;
        let mut numbers = self.numbers.borrow_mut();
        let numbers = numbers.entry(item).or_default();
        if number < known || number > numbers.0 {
            self.fail(format!("{what}, and {known} was acknowledged"));
        }
        if is_write {
            if number < numbers.1 {
                self.fail(format!(
                    "{what} after another head has acknowledged {}",
                    numbers.1
                ));
            }
            numbers.1 = number;
        } else if let Some(cell) = item.1
            && !volume.is_closed()
        {
            self.check_copies(head, &volume, cell, known);
        }
        true
    }

    fn items() -> impl Iterator<Item = Item> {
        let cells = (0..CELLS).map(Some).chain([None]);
        cells.flat_map(|cell| [("v", cell), ("x", cell)])
    }

    /// Each item has one writer, and readers ask for any. They ask every head that thinks that it serves, and do not wait for one
    /// that is silent. A head has at most one write and one read of an item.
    fn load(self: &Rc<Self>) {
        let items: Vec<Item> = Self::items().collect();
        for own in items.iter().copied().map(Some).chain([None, None]) {
            let (this, items) = (self.clone(), items.clone());
            // Some regions are written so seldom that their logs become clean.
            let most = if own.is_none() {
                200
            } else {
                [300, 1500, 15_000][self.chance(0..3) as usize]
            };
            spawn(async move {
                loop {
                    this.site.net.sleep(ms(this.chance(1..most))).await;
                    let item = own.or_else(|| this.pick(&items)).unwrap();
                    for head in this.site.heads() {
                        let request = (head.machine, item, own.is_some());
                        // A write would hold up the reads of a frozen head, which only its lease may stop.
                        let is_frozen = !this.site.net.reaches(head.machine, head.machine);
                        if !(is_frozen && own.is_some())
                            && this.unanswered.borrow_mut().insert(request)
                        {
                            let this = this.clone();
                            spawn(async move {
                                this.ask(&head, item, own.is_some()).await;
                                this.unanswered.borrow_mut().remove(&request);
                            });
                        }
                    }
                }
            });
        }
    }

    /// What an operator does next to get a protected pool of all disks, or to remove a machine.
    async fn operate(&self, head: &Head) -> Result<(), PoolError> {
        let (pool, net) = (&head.pool, &self.site.net);
        if let Some(machine) = self.leaving.get() {
            let removed = match machine == head.machine {
                true => Err(PoolError::NoDevice),
                false => head.remove(machine).await,
            };
            self.site.note(format!("removal of {machine}: {removed:?}"));
            self.counts.borrow_mut().removals += u64::from(removed.is_ok());
            self.leaving.set(None);
        }
        pool.set_repair_after(RepairAfter::Seconds(5)).await?;
        let devices = pool.devices().await;
        for path in self
            .disks
            .iter()
            .filter(|it| !net.world.is_dead(net.disk(it)))
        {
            let done = match devices.iter().find(|it| it.path == *path) {
                None => head.add(path).await,
                Some(it) if it.failed.is_some() => head.bring_online(&it.name, path).await,
                Some(it) if it.closed.is_some() => pool.device_reopen(&it.name).await.map(drop),
                Some(_) => continue,
            };
            self.site
                .note(format!("the operator takes {path} into use: {done:?}"));
        }
        for witness in pool.witnesses_to_remove().await {
            if witness.volumes.is_empty() {
                pool.device_remove(&witness.name).await?;
            }
        }
        if pool.volume("x").is_err() {
            pool.volume_create(durable("x", CELLS, 1, &[])).await?;
        }
        if pool.default_mirrors(&[]).await > 1 {
            for name in pool.unprotected_volumes().await {
                pool.volume_add_mirror(&name, &[], None).await?;
            }
        }
        Ok(())
    }

    /// Causes one fault, and later ends it.
    async fn fault(&self) {
        let (net, site) = (&self.site.net, &self.site);
        let at = self.chance(0..3) as usize;
        let (one, other) = (
            MACHINES[at],
            MACHINES[(at + self.chance(1..3) as usize) % 3],
        );
        let lasts = ms(self.chance(0..[1500, 5000, 12_000][self.chance(0..3) as usize]));
        let mut counts = Counts::default();
        // Disks die only in a pool that is protected.
        let kind = match self.is_safe.get() && self.chance(0..3) == 0 {
            true => 5,
            false => self.chance(0..14),
        };
        let note = |what: String| site.note(format!("FAULT {kind}: {what} for {lasts:?}"));
        for head in site.heads() {
            let inner = head.pool.inner.try_lock();
            let voters = inner.and_then(|it| Some(it.config.as_ref()?.members().len()));
            counts.between_voters += u64::from(voters != Some(3));
        }
        match kind {
            0 | 1 => {
                counts.kills += 1;
                note(format!("{one} is killed"));
                net.kill(one);
            }
            2..=4 if net.run(one).is_some() => {
                counts.power_losses += 1;
                note(format!("{one} is off"));
                net.power_off(one);
                net.sleep(lasts).await;
                net.power_on(one);
            }
            5 if one != 'w' && self.is_safe.get() => {
                let own = self.disks.iter().filter(|it| machine_of(it) == one);
                let disk = net.disk(self.pick(&own.collect::<Vec<_>>()).unwrap());
                counts.dead_disks += 1;
                note(format!("disk {disk} is dead"));
                net.world.die(disk);
                net.sleep(lasts).await;
                net.world.revive(disk);
            }
            12 | 13 => {
                counts.freezes += 1;
                note(format!("{one} is frozen"));
                net.freeze(one);
                net.sleep(lasts).await;
                net.thaw(one);
            }
            6 | 7 => {
                counts.cuts += 1;
                note(format!("{one} is cut off"));
                let others = MACHINES.iter().filter(|it| **it != one);
                others.clone().for_each(|it| net.cut(one, *it));
                net.sleep(lasts).await;
                others.for_each(|it| net.mend(one, *it));
            }
            _ => {
                counts.cuts += 1;
                note(format!("{one} does not reach {other}"));
                match kind {
                    8 => net.cut_one_way(one, other),
                    _ => net.cut(one, other),
                }
                net.sleep(lasts).await;
                net.mend(one, other);
            }
        }
        site.note(format!("fault {kind} of {one} is over"));
        let mut all = self.counts.borrow_mut();
        all.kills += counts.kills;
        all.power_losses += counts.power_losses;
        all.cuts += counts.cuts;
        all.freezes += counts.freezes;
        all.dead_disks += counts.dead_disks;
        all.between_voters += counts.between_voters;
    }

    /// Waits for a moment right after a write has landed. Most writes happen while something changes.
    async fn moment(&self, most: u64) {
        let net = &self.site.net;
        let landings = net.world.landings(self.chance(1..most));
        or(landings, net.sleep(ms(self.chance(0..6000)))).await;
    }

    /// Several faults that overlap.
    async fn storm(self: &Rc<Self>) {
        let mut faults = Vec::new();
        for _ in 0..self.chance(1..5) {
            self.moment(150).await;
            let this = self.clone();
            faults.push(spawn(async move { this.fault().await }));
        }
        for fault in faults {
            fault.await;
        }
    }

    /// Everything has healed, so the pool must become protected, and every item must be there.
    async fn recover(&self) {
        let is_complete = async |pool: &LentPool| {
            let devices = pool.devices().await;
            self.leaving.get().is_none()
                && pool.volumes().len() == 2
                && devices.len() == self.disks.len()
                && devices
                    .iter()
                    .all(|it| it.online && it.closed.is_none() && it.config_current)
                && is_protected(pool).await
        };
        let what = format!("seed {}: the pool is protected", self.seed);
        let head = loop {
            // A disconnection takes two seconds to show, and a takeover may be under way.
            let head = self.site.until(&what, &is_complete).await;
            self.site.net.sleep(ms(2500)).await;
            if head.answer(is_complete(&head.pool)).await == Some(true) {
                break head;
            }
        };
        self.site.note("protected".to_owned());
        for item in Self::items() {
            if !self.ask(&head, item, false).await {
                self.fail(format!("{item:?} is not served"));
            }
        }
    }
}

/// Writes `number` to a block or to the keys, or reads it. Returns what is there.
async fn perform(
    net: &Net,
    volume: &Volume<Lent>,
    cell: Option<u64>,
    number: Option<u64>,
) -> Result<u64, String> {
    match (cell, number) {
        (Some(cell), None) => number_at(volume, cell * MIB).await,
        (Some(cell), Some(number)) => {
            let written = volume.write(cell * MIB, filled(number)).await;
            written.map(|()| number).map_err(|it| it.to_string())
        }
        (None, _) => {
            let region = volume.private_region().map_err(|it| it.to_string())?;
            let Some(number) = number else {
                // A reader waits for the outcome of a commit.
                loop {
                    match region.load().await {
                        Ok(found) => return Ok(found.generation.into()),
                        Err(PrivateRegionError::Closed) => return Err("it is closed".to_owned()),
                        Err(_) => net.sleep(ms(100)).await,
                    }
                }
            };
            // As the logical unit does.
            let state = keys(number as u32);
            match region.commit(&state).await {
                Err(error) if !region.recover().await.is_ok_and(|found| found == state) => {
                    Err(error.to_string())
                }
                _ => Ok(number),
            }
        }
    }
}

fn run(seed: u64, counts: &Rc<RefCell<Counts>>) {
    let world = SimWorld::seeded(seed);
    let own = ["a1", "a1 a2", "a1", "a1 a2 a3"][seed as usize % 4];
    let disks = format!("{own} {} w1", ["b1", "b1", "b1 b2"][seed as usize % 3]);
    world.run(async {
        let site = Site::new(&world, &disks, 32, own).await;
        site.head().await;
        site.start('b');
        site.start('w');
        let history = Rc::new(History {
            seed,
            site: site.clone(),
            disks: disks.split(' ').map(str::to_owned).collect(),
            numbers: RefCell::default(),
            unanswered: RefCell::default(),
            is_safe: Cell::new(false),
            leaving: Cell::new(None),
            counts: counts.clone(),
        });
        history.load();
        let operator = history.clone();
        spawn(async move {
            loop {
                for head in operator.site.heads() {
                    if let Some(Err(error)) = head.answer(Box::pin(operator.operate(&head))).await {
                        operator.site.note(format!("the operator is told: {error}"));
                        operator.site.net.sleep(ms(1000)).await;
                    }
                }
                operator.site.net.sleep(ms(300)).await;
            }
        });
        // The first storm meets the setup.
        history.storm().await;
        for _ in 0..6 {
            history.recover().await;
            match history.chance(0..4) {
                0 => {
                    history.is_safe.set(true);
                    history.moment(50).await;
                    history.fault().await;
                    history.recover().await;
                    history.is_safe.set(false);
                }
                1 => {
                    history.leaving.set(history.pick(&MACHINES));
                    history.storm().await;
                }
                _ => {
                    history.storm().await;
                    history.storm().await;
                }
            }
        }
        history.recover().await;
        let mut counts = counts.borrow_mut();
        counts.takeovers += site.takeovers.get() - 1;
        counts.late_writes += site.net.late_writes.load(Ordering::SeqCst);
    });
}

#[test]
fn nothing_acknowledged_is_lost_and_no_answer_is_stale() {
    let counts = Rc::default();
    let seeds = random::seeds(0..200, 2);
    let histories = seeds.end - seeds.start;
    for seed in seeds {
        println!("seed {seed}");
        run(seed, &counts);
    }
    let counts = counts.borrow();
    println!("{counts:?}");
    assert!(
        counts.takeovers > histories && counts.answers > 500 * histories,
        "{counts:?}"
    );
}
