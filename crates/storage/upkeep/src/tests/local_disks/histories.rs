//! Random histories of two servers and a witness. Links are cut, daemons die, and computers freeze and lose power, while an
//! operator sets the pool up and changes its voters.
//!
//! Clients check every answer that a server gives under its lease:
//! - It is not older than what any server had acknowledged before it was asked for.
//! - It is no error if the server reaches a current copy, or a majority of the keys.
//! - It is no error at all if a protected pool has met only one fault.
//!
//! In some histories the operator also makes the volumes thin and thick again and again. Some have
//! [checksums, and disks that damage data](silent).
//!
//! `cargo xtask sim --local-disks` runs them until 100,000 [crash points](crash) are checked.

use super::*;
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{Convert, SmallLogs};
use volume_manager::pool::{devices, jobs, moves, repair, servers};

mod clients;
mod crash;
mod faults;
mod hard_disks;
mod silent;

use clients::{Item, Numbers, VOLUMES};
use silent::{Audit, Checksums};

const COMPUTERS: [char; 3] = ['a', 'b', 'w'];

/// The seeds of the test that converts volumes between thick and thin. Every even seed from 200 on has such conversions, unless
/// its disks damage data.
const CONVERTING_SEEDS: std::ops::Range<u64> = 200..400;

#[derive(Debug, Default)]
struct Counts {
    histories: u64,
    /// Simulated power losses of all computers at once, each followed by a start and a check of all test data. They are not
    /// counted in `power_losses`.
    crash_points: u64,
    /// Crash points after a write has reached a disk and before the disk has answered. All other crash points directly follow an
    /// acknowledgement to a client.
    crashes_in_writes: u64,
    /// Crash points while a link was cut, or a computer was down or frozen.
    crashes_in_faults: u64,
    /// Crash points after which the computers started with cut links.
    partitioned_starts: u64,
    /// The partitioned starts in which the pool served everything.
    served_in_partitions: u64,
    /// Crash points after which the daemons ran until all copies were current.
    full_restarts: u64,
    kills: u64,
    power_losses: u64,
    cuts: u64,
    freezes: u64,
    dead_disks: u64,
    /// Faults that began while the pool did not have exactly three voters, or while its lock was held so that they could not be
    /// counted.
    between_voters: u64,
    removals: u64,
    conversions: u64,
    /// Answers that came from a thin volume.
    thin_answers: u64,
    takeovers: u64,
    /// Volumes that a takeover has opened with a complete list of the writes that the old server had announced to the standby.
    exact_takeovers: u64,
    late_writes: u64,
    answers: u64,
    errors: u64,
    /// The counts of silent faults, and of their outcomes.
    damage: BTreeMap<&'static str, u64>,
}

struct History {
    seed: u64,
    site: Rc<Site>,
    disks: Vec<String>,
    numbers: RefCell<BTreeMap<Item, Numbers>>,
    /// The requests in flight: the server, the item, and whether it is a write.
    unanswered: RefCell<BTreeSet<(char, Item, bool)>>,
    /// True if the pool could survive the loss of any one computer, and has had at most one fault since. No request may fail
    /// then.
    is_safe: Cell<bool>,
    /// The operator converts the volumes.
    converts: bool,
    /// The computer that the operator is removing.
    leaving: Cell<Option<char>>,
    /// On average, one in this many crash points is checked. It is `None` in the clone of a history that is made to check a crash
    /// point, so that the clone makes no crash points of its own.
    checks_one_in: Option<u64>,
    counts: Rc<RefCell<Counts>>,
    audit: Audit,
}

impl History {
    fn new(
        seed: u64,
        site: &Rc<Site>,
        disks: &[String],
        checks_one_in: Option<u64>,
        counts: &Rc<RefCell<Counts>>,
        original: Option<&Audit>,
    ) -> History {
        site.logs.set(SmallLogs::of(seed));
        History {
            seed,
            site: site.clone(),
            disks: disks.to_vec(),
            numbers: RefCell::new(clients::choose_items(&site.net.world)),
            unanswered: RefCell::default(),
            is_safe: Cell::new(false),
            converts: false,
            leaving: Cell::new(None),
            checks_one_in,
            counts: counts.clone(),
            audit: Audit::new(seed, site, counts, original),
        }
    }

    fn chance(&self, range: std::ops::Range<u64>) -> u64 {
        self.site.net.world.chance(range)
    }

    fn pick<T: Clone>(&self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| all[self.chance(0..all.len() as u64) as usize].clone())
    }

    fn fail(&self, what: String) -> ! {
        panic!("seed {}: {what}\n{}", self.seed, self.site.story());
    }

    /// Acts as the operator for one round. It removes the computer in `leaving`, if any. Then it adds or brings back each working
    /// disk, and gives each volume a second copy. In some histories it also switches checksums or converts volumes.
    async fn operate(&self, server: &Server) -> Result<(), PoolError> {
        let (pool, net) = (&server.pool, &self.site.net);
        if let Some(computer) = self.leaving.get() {
            let removed = match computer == server.computer {
                true => Err(PoolError::NoDevice),
                false => server.remove(computer).await,
            };
            self.site
                .note(format!("removal of {computer}: {removed:?}"));
            self.counts.borrow_mut().removals += u64::from(removed.is_ok());
            self.leaving.set(None);
        }
        repair::set_after(pool, RepairAfter::Seconds(5)).await?;
        let devices = devices::list(pool).await;
        for path in self
            .disks
            .iter()
            .filter(|it| !net.world.is_dead(net.disk(it)))
        {
            let done = match devices.iter().find(|it| it.path == *path) {
                None => server.add(path).await,
                Some(it) if it.failed.is_some() => server.bring_online(&it.name, path).await,
                Some(it) if it.closed.is_some() => devices::reopen(pool, &it.name).await.map(drop),
                Some(_) => continue,
            };
            self.site
                .note(format!("the operator takes {path} into use: {done:?}"));
        }
        for witness in devices::witnesses_to_remove(pool).await {
            if witness.volumes.is_empty() {
                devices::remove(pool, &witness.name).await?;
            }
        }
        let (name, mib) = VOLUMES[1];
        if pool.volume(name).is_err() {
            pool.volume_create(durable(name, mib, 1, &[])).await?;
        }
        if servers::default_mirrors(pool, &[]).await > 1 {
            for name in servers::unprotected_volumes(pool).await {
                jobs::add_plex(pool, &name, &[], None).await?;
            }
        }
        if Checksums::of(self.seed) != Checksums::Off {
            self.switch_checksums(pool).await?;
        }
        if let Some(logs) = self.site.logs.get()
            && self.chance(0..100) == 0
        {
            logs.convert(pool);
        }
        if self.converts {
            self.convert(pool).await?;
        }
        Ok(())
    }

    /// Sometimes converts a random volume: a thick one to thin with a chance of 1 in 4, and a thin one to thick with 1 in 40.
    /// Most conversions get a rate limit, so that they last long enough to meet faults.
    async fn convert(&self, pool: &LentPool) -> Result<(), PoolError> {
        let (name, _) = self.pick(&VOLUMES).unwrap();
        let record = pool.volume(name)?.record();
        let (to, one_in) = match record.thin {
            Some(_) => (Convert::Thick, 40),
            None => (Convert::Thin { chunk_bytes: None }, 4),
        };
        if self.chance(0..one_in) == 0 && record.thin_job().is_none() && record.job.is_none() {
            moves::convert(
                pool,
                name,
                to,
                self.pick(&[None, Some(MIB), Some(8 * MIB)]).unwrap(),
            )
            .await?;
            self.site
                .note(format!("the operator converts {name}: {to:?}"));
            self.counts.borrow_mut().conversions += 1;
        }
        Ok(())
    }

    /// Call this after all faults have ended. Waits until the pool is protected, and checks that every item can be read.
    async fn recover(&self) {
        let is_complete = async |pool: &LentPool| {
            let devices = devices::list(pool).await;
            self.leaving.get().is_none()
                && pool.volumes().len() == 2
                && devices.len() == self.disks.len()
                && devices
                    .iter()
                    .all(|it| it.online && it.closed.is_none() && it.config_current)
                && is_protected_with(pool, |it| self.audit.auditor.is_settled(it)).await
        };
        // Stop creating unreadable sectors. A read of such a sector takes long to fail, so new ones would appear faster than the
        // pool can find and repair them.
        let reading = self.audit.auditor.pause_unreadable_sectors();
        if !reading.is_zero() {
            self.site.net.sleep(reading).await;
        }
        let what = format!("seed {}: the pool is protected", self.seed);
        let server = loop {
            // Check twice, 2.5 s apart. The pool notices a lost connection only after two seconds, and a takeover may be under
            // way.
            let server = self.site.until(&what, &is_complete).await;
            self.site.net.sleep(ms(2500)).await;
            if server.answer(is_complete(&server.pool)).await == Some(true) {
                break server;
            }
        };
        self.site.note("protected".to_owned());
        self.audit.auditor.resume_unreadable_sectors();
        for item in self.items() {
            if self.ask(&server, item, false).await.is_none() {
                self.fail(format!("{item:?} is not served"));
            }
        }
    }
}

/// Prints the command that replays the history with this seed, if it is dropped during a panic.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            println!("replay it with: cargo xtask sim --local-disks --seed {seed} --replay");
        }
    }
}

fn run(seed: u64, checks_one_in: u64, counts: &Rc<RefCell<Counts>>) {
    let _replay = Replay(seed);
    let has_silent_faults = Checksums::of(seed) == Checksums::WithSilentFaults;
    let converts = seed >= CONVERTING_SEEDS.start && seed.is_multiple_of(2) && !has_silent_faults;
    let world = SimWorld::seeded(seed);
    let own = ["a1", "a1 a2", "a1", "a1 a2 a3"][seed as usize % 4];
    let disks = format!("{own} {} w1", ["b1", "b1", "b1 b2"][seed as usize % 3]);
    world.run(async {
        let site = Site::new(&world, &disks, if converts { 96 } else { 48 }, own).await;
        // In two of five histories, one or all of the computers have hard disks.
        for name in disks.split(' ') {
            if seed % 5 == 1 || seed % 5 == 2 && computer_of(name) == 'b' {
                world.hard_disk(site.net.disk(name), 40_000_000);
            }
        }
        let server = site.server().await;
        site.start('b');
        site.start('w');
        let disks: Vec<String> = disks.split(' ').map(str::to_owned).collect();
        let history = History::new(seed, &site, &disks, Some(checks_one_in), counts, None);
        let history = Rc::new(History {
            converts,
            ..history
        });
        let _watching = history.audit.auditor.watch();
        site.note_opening(&server);
        drop(server);
        if has_silent_faults {
            history.rot_now_and_then();
        }
        history.crash_now_and_then();
        history.load();
        let operator = history.clone();
        spawn(async move {
            loop {
                for server in operator.site.servers() {
                    if let Some(Err(error)) =
                        server.answer(Box::pin(operator.operate(&server))).await
                    {
                        operator.site.note(format!("the operator is told: {error}"));
                        operator.site.net.sleep(ms(1000)).await;
                    }
                }
                operator.site.net.sleep(ms(300)).await;
            }
        });
        // The first burst of overlapping faults happens while the operator is still setting the pool up.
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
                    history.leaving.set(history.pick(&COMPUTERS));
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
        counts.histories += 1;
        counts.takeovers += site.takeovers.get() - 1;
        counts.exact_takeovers += site.net.exact_takeovers.load(Ordering::SeqCst);
        counts.late_writes += site.net.late_writes.load(Ordering::SeqCst);
    });
}

#[test]
fn nothing_acknowledged_is_lost_and_no_answer_is_stale() {
    let counts = Rc::default();
    random::seeds(0..200, 2).for_each(|seed| run(seed, 40, &counts));
    let counts = counts.borrow();
    assert!(
        counts.takeovers > counts.histories
            && counts.answers > 500 * counts.histories
            && counts.served_in_partitions > counts.histories,
        "{counts:?}"
    );
}

#[test]
fn nothing_is_lost_while_volumes_are_thin_or_being_converted() {
    let counts = Rc::default();
    random::seeds(CONVERTING_SEEDS, 1)
        .step_by(2)
        .for_each(|seed| run(seed, 80, &counts));
    let counts = counts.borrow();
    assert!(
        counts.takeovers > 0
            && counts.conversions > counts.histories
            && counts.thin_answers > 100 * counts.histories,
        "{counts:?}"
    );
}

#[test]
#[ignore = "further histories: the gate runs them"]
fn a_seed_gives_the_same_trace_twice() {
    block::simulation::trace::assert_repeats(|| run(0, 400, &Rc::default()));
}

#[test]
fn a_broken_rule_of_the_log_is_detected() {
    use volume::checksums::probes::{Rule, break_rule};

    let rules = [
        Rule::MissedBeforeClean,
        Rule::WrittenAfterCrash,
        Rule::OwnExtentsAtReturn,
    ];
    for rule in rules
        .into_iter()
        .take(if random::is_long() { 3 } else { 1 })
    {
        break_rule(Some(rule));
        let mut seeds = (0..200).filter(|seed| SmallLogs::of(*seed).is_some());
        let panic =
            seeds.find_map(|seed| std::panic::catch_unwind(|| run(seed, 4, &Rc::default())).err());
        break_rule(None);
        let panic = panic.unwrap_or_else(|| panic!("no history fails without {rule}"));
        let problem = panic.downcast::<String>().unwrap();
        let first_line = problem.lines().next().unwrap();
        assert!(first_line.contains("Blocks"), "{rule}: {problem}");
    }
}

/// Runs at least one history, and further ones until enough crash points are checked.
#[test]
#[ignore = "takes minutes: cargo xtask sim --local-disks"]
fn long_run() {
    let number = |name: &str| std::env::var(name).ok().map(|it| it.parse().unwrap());
    let first: u64 = number("RINGFENCE_SEED").unwrap_or(0);
    let wanted = number("RINGFENCE_CRASH_POINTS").unwrap_or(0);
    let counts = Rc::<RefCell<Counts>>::default();
    let is_about_checksums = number("RINGFENCE_CHECKSUMS").is_some();
    for seed in (first..)
        .filter(|seed| !is_about_checksums || Checksums::of(*seed) == Checksums::WithSilentFaults)
    {
        let before = counts.borrow().crash_points;
        run(seed, 1, &counts);
        let done = counts.borrow().crash_points;
        if done >= wanted {
            break;
        }
        if done / 10_000 > before / 10_000 {
            println!("...... {done} crash points");
        }
    }
    println!("{:#?}", counts.borrow());
    if is_about_checksums {
        counts.borrow().assert_damage_was_met();
    }
}
