//! One history: its two pools, its lives and its crashes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use block::simulation::{Effect, Fault, Operations, SimWorld, Stop};
use fencing::domain::{DEFAULT_ATTEMPT_TIMEOUT_MS, DEFAULT_ATTEMPTS, DEFAULT_WINDOW_MS};
use fencing::{Domain, DomainState, Method, Prefer, Secret};
use futures_lite::future::or;
use random::Random;
use replication::{NewGroup, Settings, SiteRole, Subject};
use uuid::Uuid;
use volume_manager::{CreateVolume, Writes};

use super::check::{self, MEMBERS};
use super::life::{Cluster, GROUP, Life, MIB, Model, Plan, SLOTS, VOLUME_BYTES};
use super::network::Way;
use super::site::{Site, disks_of};
use super::{Plant, guest, operator};
use crate::thin::must;
use crate::volumes::Summary;
use crate::volumes::violation::{trace, violation};
use crate::{Failure, Length};

const DISK_BYTES: u64 = 4096 * MIB;
const LIVES: u64 = 3;
/// The crash points of a life.
const LOOKS: u64 = 50;

/// Runs the history of a seed.
///
/// # Errors
/// [`Failure`] when a rule is broken.
pub fn run(seed: u64, plant: Option<Plant>, length: Length) -> Result<Summary, Failure> {
    Failure::catch(seed, || {
        let mut random = Random::new(seed);
        let (lives, looks) = length.limit(LIVES, LOOKS);
        let plan = Plan::new(&mut random, plant, looks);
        trace!("{plan:?}");
        let (world, summary) = (
            SimWorld::seeded(random.bits()),
            Rc::new(RefCell::new(Summary {
                episodes: 1,
                ..Summary::default()
            })),
        );
        let mut crash = world.run(Box::pin(first_life(plan, &world, &summary)));
        for _ in 1..lives {
            crash = crash.restart(async |life| live(life).await);
        }
        crash.restart(async |life| operator::heal(life).await);
        summary.take()
    })
}

async fn open(
    plan: Plan,
    world: &SimWorld,
    summary: &Rc<RefCell<Summary>>,
    model: Option<Model>,
) -> Rc<Life> {
    let mut sites = Vec::new();
    for number in 0..2 {
        sites.push(Box::pin(Site::open(world, &plan, summary, number, model.is_none())).await);
    }
    Rc::new(Life {
        plan,
        world: world.clone(),
        summary: summary.clone(),
        model: RefCell::new(model.unwrap_or_default()),
        sites: RefCell::new(sites),
        is_calm: Cell::new(false),
        active: RefCell::default(),
    })
}

async fn first_life(plan: Plan, world: &SimWorld, summary: &Rc<RefCell<Summary>>) -> Crash {
    for disk in 0..plan.disks.iter().sum() {
        world.add(DISK_BYTES, 512);
        if plan.has_hard_disks {
            world.hard_disk(disk, 2_000_000_000);
        }
    }
    let life = open(plan, world, summary, None).await;
    let (site, names) = (
        life.site(0),
        Vec::from_iter((0..plan.volumes).map(|number| format!("v{number}"))),
    );
    for (number, name) in names.iter().enumerate() {
        let (thin, mirrors) = (plan.thin >> number & 1 == 1, plan.disks[0].min(2));
        let request = CreateVolume {
            name: name.clone(),
            size_bytes: VOLUME_BYTES,
            thin,
            mirrors,
            writes: Writes::Durable,
            ..CreateVolume::default()
        };
        must(
            "creating a volume",
            Box::pin(site.pool.volume_create(request)).await,
        );
    }
    let subject = if plan.has_domain {
        Subject::Domain(create_domain(&site).await)
    } else {
        Subject::Volumes(names)
    };
    {
        let model = &mut *life.model.borrow_mut();
        model.states.push(Rc::new(vec![0; plan.volumes * SLOTS]));
        let acknowledged = Cluster {
            data: model.states[0].clone(),
            keys: vec![Default::default(); plan.volumes],
            ..Cluster::default()
        };
        (model.sites[0].acknowledged, model.sites[0].served_in) = (acknowledged, Some(1));
    }
    for _ in 0..life.chance(0..20) {
        guest::change(&life, &site).await;
    }
    let settings = Settings {
        every_s: 60,
        rate_bytes_per_second: None,
        compress: false,
        thin: plan.has_thin_replicas,
        keep_s: Settings::DEFAULT_KEEP_S,
    };
    let new = NewGroup {
        name: GROUP.to_owned(),
        site: "other".to_owned(),
        subject,
        settings,
    };
    life.is_calm.set(true);
    must(
        "creating the group",
        Box::pin(site.replicator.create(new, &Way(life.clone(), 1))).await,
    );
    life.is_calm.set(false);
    if plan.plant == Some(Plant::LyingFlush) {
        disks_of(&plan, 1)
            .for_each(|disk| world.inject(disk, Fault::new(Effect::Lose).on(Operations::FLUSHES)));
    }
    live(&life).await
}

async fn create_domain(site: &Site) -> Uuid {
    let mut domain = Domain {
        uuid: Uuid::from_u128(0xd0),
        name: GROUP.to_owned(),
        volumes: site.volumes().iter().map(|it| it.uuid()).collect(),
        mailbox: Uuid::from_u128(0xb0),
        members: BTreeMap::new(),
        quorum: None,
        prefer: Prefer::Largest,
        window_ms: DEFAULT_WINDOW_MS,
        fence_on_preempt: false,
        attempt_timeout_ms: DEFAULT_ATTEMPT_TIMEOUT_MS,
        attempts: DEFAULT_ATTEMPTS,
        secret: Secret::new([7; 32]),
        state: DomainState::default(),
    };
    for member in MEMBERS {
        must(
            "adding a member",
            domain.add_member(
                member,
                &[format!("iqn.2026-11.com.example:{member}")],
                1,
                &[Method::Reservation],
            ),
        );
    }
    let uuid = domain.uuid;
    must(
        "creating the domain",
        site.replicator.services().store(domain).await,
    );
    uuid
}

fn start_work(life: &Rc<Life>, site: &Rc<Site>) {
    site.spawn(guest::run(life.clone(), site.clone()));
    site.spawn(operator::schedule(life.clone(), site.clone()));
    site.spawn(operator::run(life.clone(), site.clone()));
}

/// One site loses its power or its daemon, while the other one continues.
async fn restart_site(life: &Rc<Life>, number: usize) {
    trace!("{:?} site {number} crashes", life.world.time());
    life.site(number).crash().await;
    if life.rarely(2) {
        disks_of(&life.plan, number).for_each(|disk| life.world.power_cycle(disk));
    }
    *life
        .summary
        .borrow_mut()
        .faults
        .entry("crashes of one site")
        .or_default() += 1;
    // The oracle must not take the memory of the crashed site for its state meanwhile.
    let other = life.site(1 - number);
    let _stopped = other.guest.lock().await;
    let site = Box::pin(Site::open(
        &life.world,
        &life.plan,
        &life.summary,
        number,
        false,
    ))
    .await;
    guest::complete(life, &site).await;
    life.sites.borrow_mut()[number] = site.clone();
    start_work(life, &site);
}

/// Waits until just after a write has reached a disk.
async fn next_moment(life: &Life, most_writes: u64) {
    or(
        life.world.landings(life.chance(1..most_writes)),
        life.doze(60_000_000),
    )
    .await;
}

async fn live(life: &Rc<Life>) -> Crash {
    life.sites
        .borrow()
        .iter()
        .for_each(|site| start_work(life, site));
    for _ in 0..life.plan.looks {
        next_moment(life, 120).await;
        Crash::of(life).restart(async |copy| match copy.chance(0..12) {
            0 => operator::heal(copy).await,
            1 => disaster(copy).await,
            _ => {}
        });
        if life.rarely(12) {
            Box::pin(restart_site(life, life.chance(0..2) as usize)).await;
        }
    }
    next_moment(life, 120).await;
    life.summary.borrow_mut().virtual_seconds += life.world.time().as_secs();
    Crash::of(life)
}

/// A replica that has received a point can be promoted, whatever the crash has interrupted.
async fn disaster(life: &Rc<Life>) {
    for site in [life.site(0), life.site(1)] {
        let group = site.group();
        let has_received = group.role == SiteRole::Replica
            && group
                .points
                .last()
                .is_some_and(|last| site.replicator.volumes_at(&group, last).is_some());
        // The crash may have interrupted the deletion of an older point.
        let is_partly_deleted = |refusal: String| {
            let mut older = group.points.iter().rev().skip(1);
            older.any(|it| refusal.contains(&format!("point {} has lost", it.name)))
        };
        if has_received
            && let Err(error) = operator::force(life, &site).await
            && !is_partly_deleted(error.to_string())
        {
            violation(&format!("site {} cannot be promoted: {error}", site.number));
        }
    }
}

/// The disks of both sites and the model, right after a crash.
struct Crash {
    plan: Plan,
    world: SimWorld,
    summary: Rc<RefCell<Summary>>,
    model: Model,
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
        for kind in life.active.borrow().iter() {
            *life
                .summary
                .borrow_mut()
                .interrupted
                .entry(kind)
                .or_default() += 1;
        }
        let world = life.world.after(stop, life.chance(0..u64::MAX));
        Crash {
            plan: life.plan,
            world,
            summary: life.summary.clone(),
            model: life.model.borrow().clone(),
            stop,
        }
    }

    /// Opens and checks both pools, and runs the next life.
    fn restart<T>(self, work: impl AsyncFnOnce(&Rc<Life>) -> T) -> T {
        trace!("{:?} {:?} {{", self.world.time(), self.stop);
        let result = self.world.run(Box::pin(async {
            let life = open(self.plan, &self.world, &self.summary, Some(self.model)).await;
            for site in [life.site(0), life.site(1)] {
                guest::complete(&life, &site).await;
                Box::pin(check::all(&life, &site)).await;
            }
            self.summary.borrow_mut().crash_points += 1;
            Box::pin(work(&life)).await
        }));
        trace!("}}");
        result
    }
}
