//! One history: its disks, its lives and its crashes.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use block::simulation::{Effect, Fault, Image, Operations, SimWorld, Stop, Task, spawn};
use damage::{Auditor, Ledger, Watching};
use futures_lite::future::or;
use random::Random;
use volume_manager::config::{GiveUpSnapshots, Overcommit};
use volume_manager::label::Areas;
use volume_manager::pool::thin::{self, ThinSizes};
use volume_manager::pool::{SmallLogs, capacity, devices, servers};
use volume_manager::volume::checksums::probes::break_rule;
use volume_manager::{CreateVolume, Pool};

use super::life::{Life, Model, SECTOR, must, source, sources};
use super::plan::{Hardship, Plan, Plant};
use super::shared::History;
use super::silent::Stage;
use super::{check, ending, faults, guests, operator, races};
use crate::volumes::state::{Counters, boot_id};
use crate::volumes::violation::trace;
use crate::volumes::{Summary, content};
use crate::{Failure, Length};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 512 * MIB;
/// So much at each end of a disk has poison. The slabs lie at its start, or in a full pool at its end.
const POISON_BYTES: u64 = 16 * MIB;

/// A disk that was used before. Its clones share their blocks.
static POISONED: LazyLock<Image> = LazyLock::new(|| {
    let mut image = Image::default();
    let start = Areas::of(DISK_BYTES).map_or(0, |areas| areas.data_offset_bytes);
    let poison = content::data(content::EARLIER, 0, MIB / SECTOR, 1);
    // A disk with data in its last MiB would be refused.
    for start in [start, DISK_BYTES - MIB - POISON_BYTES] {
        (start..start + POISON_BYTES)
            .step_by(MIB as usize)
            .for_each(|at| image.write(at, &poison));
    }
    image
});

/// Runs the history of a seed.
///
/// # Errors
/// [`Failure`] when a rule is broken.
pub fn run(seed: u64, plant: Option<Plant>, length: Length) -> Result<Summary, Failure> {
    // No kept seed gets checksums, so those histories stay the same.
    let has_checksums = seed % 4 == 1 && plant.is_none();
    run_plan(seed, length, &|random| Plan {
        has_checksums,
        ..Plan::new(random, plant)
    })
}

/// Runs the history of a plan.
pub fn run_plan(
    seed: u64,
    length: Length,
    plan: &dyn Fn(&mut Random) -> Plan,
) -> Result<Summary, Failure> {
    Failure::catch(seed, || {
        let mut random = Random::new(seed);
        let mut plan = plan(&mut random);
        (plan.lives, plan.looks) = length.limit(plan.lives, plan.looks);
        plan.logs = SmallLogs::of(seed);
        break_rule(plan.broken.or(plan.plant.and_then(Plant::rule)));
        trace!("{plan:?}");
        let summary = RefCell::new(Summary {
            episodes: 1,
            ..Summary::default()
        });
        let history = Rc::new(History {
            plan,
            counters: Counters::default(),
            summary,
            devices: RefCell::default(),
        });
        let world = SimWorld::seeded(random.bits());
        let mut crash = world.run(first_life(&history, &world));
        for _ in 1..plan.lives {
            crash = crash.restart(async |life| {
                start_work(life).await;
                look(life, plan.looks).await;
                Crash::of(life)
            });
        }
        crash.restart(async |life| {
            check_all(life).await;
            last_life(life).await;
        });
        history.summary.take()
    })
}

/// Opens a pool and starts its keeper. The boot is always the same, so that a crash removes no keys.
async fn open(
    history: &Rc<History>,
    world: &SimWorld,
    (model, ledger): (Model, Ledger),
) -> (Rc<Life>, Watching) {
    let stage = Rc::new(Stage {
        history: history.clone(),
        pool: OnceCell::new(),
        failed_disk: Cell::new(model.failed_disk),
        is_calm: Cell::new(false),
    });
    let busy_until = ledger.busy_until;
    let auditor = Auditor::new(world, stage.clone(), history.plan.faults, ledger);
    let watching = auditor.watch();
    let pool = loop {
        let has_busy_disk = world.time() < busy_until;
        match Pool::open(sources(world), boot_id(1), world.clock()).await {
            // A disk still works on the reads of the killed process. The daemon exits, and systemd starts it again.
            Err(_) if has_busy_disk => world.clock().sleep(Duration::from_secs(3)).await,
            opened => break Arc::new(must("the opening", opened)),
        }
    };
    stage.pool.get_or_init(|| pool.clone());
    auditor.note_opening();
    thin::set_sizes(
        &pool,
        ThinSizes {
            chunk_bytes: (history.plan.chunk_sectors * SECTOR) as u32,
            least_slab_bytes: history.plan.slab_bytes,
            most_slab_bytes: history.plan.slab_bytes,
            least_spare_bytes: 0,
        },
    );
    if let Some(logs) = history.plan.logs {
        logs.apply(&pool);
    }
    let keeper = pool.clone();
    drop(spawn(async move { upkeep::keep(&keeper).await }));
    if history.plan.has_heartbeat {
        let pool = pool.clone();
        drop(spawn(async move { servers::run_heartbeat(&pool).await }));
    }
    (Life::new((stage, auditor), world, pool, model), watching)
}

async fn first_life(history: &Rc<History>, world: &SimWorld) -> Crash {
    let plan = history.plan;
    let (life, _watching) = open(history, world, Default::default()).await;
    for disk in 0..plan.disks {
        world.add(DISK_BYTES, plan.alignment_bytes);
        world.swap(disk, POISONED.clone());
        let added = devices::add(&life.pool, &format!("d{disk}"), source(world, disk)).await;
        history
            .devices
            .borrow_mut()
            .push(must("adding a disk", added).uuid);
    }
    must(
        "allowing overcommit",
        capacity::set(
            &life.pool,
            Some(Overcommit::Unlimited),
            None,
            Some(GiveUpSnapshots::Any),
        )
        .await,
    );
    let free_bytes = ending::free_bytes(&life).await;
    life.model.borrow_mut().empty_free_bytes = free_bytes;
    operator::create(&life, !plan.is_about_checksums() || life.rarely(3)).await;
    if plan.hardship == Hardship::FullPool {
        operator::create(&life, true).await;
        fill_pool(&life).await;
    }
    for disk in 0..plan.disks {
        world.stragglers(disk, plan.stragglers);
        if plan.has_hard_disks {
            world.hard_disk(disk, 2_000_000_000);
        }
        if plan.plant == Some(Plant::LyingFlush) {
            world.inject(disk, Fault::new(Effect::Lose).on(Operations::FLUSHES));
        }
    }
    spawn_work(&life);
    look(&life, plan.looks).await;
    Crash::of(&life)
}

/// Leaves a few MiB of each disk free.
async fn fill_pool(life: &Life) {
    for device in devices::list(&life.pool).await {
        let ballast = CreateVolume {
            name: format!("ballast-{}", device.name),
            size_bytes: (device.free_bytes / MIB - life.chance(7..12)) * MIB,
            on: vec![device.name.clone()],
            keys_on: vec![device.name],
            ..CreateVolume::default()
        };
        must("filling the pool", life.pool.volume_create(ballast).await);
    }
}

fn spawn_work(life: &Rc<Life>) -> Vec<Task<()>> {
    if let Some((limit, volume)) = life.plan.changed_bytes.zip(life.pool.volumes().first()) {
        volume.mirror().checksum_memory().set_changed_bytes(limit);
    }
    choose_cold_regions(life);
    let guests = (0..life.plan.guests).map(|_| spawn(guests::run(life.clone())));
    let operators = (0..life.plan.operators).map(|_| spawn(operator::run(life.clone())));
    let faults = match life.plan.hardship {
        Hardship::FailingDisks => Some(spawn(faults::fail_disks(life.clone()))),
        Hardship::FailingWrites => Some(spawn(faults::fail_writes(life.clone()))),
        Hardship::None | Hardship::FullPool => None,
    };
    guests
        .chain(operators)
        .chain(faults)
        .chain(
            life.plan
                .is_about_checksums()
                .then(|| spawn(faults::rot(life.clone()))),
        )
        .chain([spawn(guests::change_keys(life.clone()))])
        .collect()
}

/// Damage is noticed only in regions that are clean at a crash, so guests leave some alone.
fn choose_cold_regions(life: &Life) {
    if life.plan.is_about_checksums() {
        let some = || life.chance(0..u64::MAX);
        life.cold
            .set([0, some(), some(), some() | some()][life.chance(0..4) as usize]);
    }
}

/// Reads everything after a crash. That makes the crash a crash point.
async fn check_all(life: &Life) {
    check::data(life).await;
    life.history.summary.borrow_mut().crash_points += 1;
}

/// Sometimes guests begin at once, and meet tables that are not read and copies that still differ.
async fn start_work(life: &Rc<Life>) {
    let needs_reading = life
        .model
        .borrow()
        .volumes
        .values()
        .any(|it| it.is_rolling_back() || !it.atomics.is_empty());
    if needs_reading || !life.rarely(3) {
        check_all(life).await;
    }
    spawn_work(life);
}

async fn last_life(life: &Rc<Life>) {
    // After a failed write, a volume may need another opening. So those histories end without one.
    if life.plan.hardship != Hardship::FailingWrites {
        let tasks = spawn_work(life);
        look(life, life.plan.looks).await;
        life.is_ending.set(true);
        for task in tasks {
            task.await;
        }
    }
    life.is_ending.set(true);
    // The ending expects every write to succeed.
    if let Some(volume) = life.pool.volumes().first() {
        volume
            .mirror()
            .checksum_memory()
            .set_changed_bytes(64 << 20);
    }
    let crashing = async {
        look(life, life.plan.looks / 2).await;
        std::future::pending().await
    };
    match life.plan.faults {
        _ if life.auditor.was_crowded() => {}
        Some(_) => or(Box::pin(ending::after_damage(life)), crashing).await,
        None => or(Box::pin(ending::run(life)), crashing).await,
    }
    life.history.summary.borrow_mut().virtual_seconds += life.world.time().as_secs();
}

/// Waits until just after a write has reached a disk, or for a short time.
async fn next_moment(life: &Life, most_writes: u64) {
    match life.rarely(4) {
        true => life.doze(life.plan.pause_us * 4).await,
        false => {
            or(
                life.world.landings(life.chance(1..most_writes)),
                life.doze(20_000_000),
            )
            .await
        }
    }
}

/// Crashes copies of the history. Now and then all rest, so that the keeper does what it leaves for idle times.
async fn look(life: &Rc<Life>, looks: u64) {
    for _ in 0..looks {
        if let Some(logs) = life.plan.logs
            && life.rarely(looks)
        {
            logs.convert(&life.pool);
        }
        if life.plan.has_races && !life.is_ending.get() && life.rarely(5) {
            let crash = || Crash::of(life).restart(async |copy| check_all(copy).await);
            Box::pin(races::run(life, &crash)).await;
            continue;
        }
        let busy_looks = if life.plan.is_about_checksums() {
            8
        } else {
            25
        };
        if life.rarely(if life.is_resting.get() { 4 } else { busy_looks }) {
            life.is_resting.set(!life.is_resting.get());
            choose_cold_regions(life);
        }
        next_moment(life, if life.is_resting.get() { 8 } else { 60 }).await;
        let second = Crash::of(life).restart(async |copy| {
            match copy.chance(0..8) {
                // The second crash interrupts what the first has left to do.
                0 => next_moment(copy, 10).await,
                1 | 2 if !life.is_ending.get() => {
                    start_work(copy).await;
                    next_moment(copy, 40).await;
                }
                _ => {
                    check_all(copy).await;
                    return None;
                }
            }
            Some(Crash::of(copy))
        });
        if let Some(second) = second {
            second.restart(async |copy| check_all(copy).await);
        }
    }
    life.is_resting.set(false);
}

/// The disks and the model right after a crash.
struct Crash {
    history: Rc<History>,
    world: SimWorld,
    model: Model,
    ledger: Ledger,
    stop: Stop,
}

impl Crash {
    /// A crash at this moment. The life itself continues.
    fn of(life: &Life) -> Crash {
        let stop = if life.rarely(3) {
            Stop::Kill
        } else {
            Stop::PowerCut
        };
        let is_forgetful = life.plan.plant == Some(Plant::ForgetfulKill);
        let world = life.world.after(
            if is_forgetful { Stop::PowerCut } else { stop },
            life.chance(0..u64::MAX),
        );
        if life.plan.plant != Some(Plant::LyingFlush) {
            (0..world.disks()).for_each(|disk| world.clear_faults(disk));
        }
        let mut summary = life.history.summary.borrow_mut();
        for kind in life.active.borrow().values() {
            *summary.interrupted.entry(kind).or_default() += 1;
        }
        let mut model = life.model.borrow().clone();
        if life.may_fail_writes() || life.auditor.has_just_refused() {
            // An atomic write that the disk has failed may be torn, also before its error has reached the guest.
            model
                .volumes
                .values_mut()
                .for_each(|shadow| shadow.atomics.clear());
        }
        Crash {
            history: life.history.clone(),
            world,
            model,
            ledger: life.auditor.ledger().clone(),
            stop,
        }
    }

    /// Opens the pool again, and runs the next life.
    fn restart<T>(self, work: impl AsyncFnOnce(&Rc<Life>) -> T) -> T {
        let Crash {
            history,
            world,
            mut model,
            ledger,
            stop,
        } = self;
        trace!("{:?} {stop:?} {{", world.time());
        for shadow in model.volumes.values_mut() {
            shadow.crash(
                stop == Stop::PowerCut,
                [history.counters.tick(), history.counters.tick()],
            );
        }
        if model.failed_disk.is_none() && history.plan.faults.is_none() && world.chance(0..16) == 0
        {
            check::offline(&world);
        }
        let result = world.run(Box::pin(async {
            let (life, _watching) = open(&history, &world, (model, ledger)).await;
            if history.plan.faults.is_some() {
                (0..life.chance(0..3)).for_each(|_| life.auditor.rot());
            }
            check::records(&life).await;
            work(&life).await
        }));
        trace!("}}");
        result
    }
}
