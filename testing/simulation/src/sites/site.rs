//! One site from its start to its crash: a pool, and a stand-in for its daemon.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use async_lock::{Mutex, OnceCell};
use block::simulation::{SimDevice, SimWorld, spawn};
use fencing::Domain;
use futures_lite::future::or;
use replication::{Group, Happening, Lack, Replicator, Services, SiteFacts};
use uuid::Uuid;
use volume_manager::config::DocumentKind;
use volume_manager::pool::thin::{self, ThinSizes};
use volume_manager::pool::{devices, documents};
use volume_manager::{CreateVolume, Pool, Volume};

use super::Plant;
use super::life::{GROUP, MIB, Plan};
use crate::thin::{must, source};
use crate::volumes::Summary;
use crate::volumes::state::boot_id;

const DOMAINS: DocumentKind<Domain> = DocumentKind::new("domain");

pub struct Site {
    pub number: usize,
    pub pool: Arc<Pool<SimDevice>>,
    pub replicator: Replicator<SimDevice, Daemon>,
    /// Held by the guest for each request, and by an operator who needs the guest stopped.
    pub guest: Mutex<()>,
    devices: RefCell<Vec<Arc<SimDevice>>>,
    has_crashed: OnceCell<()>,
}

/// The fence domain is a document, as in the daemon.
pub struct Daemon {
    world: SimWorld,
    pool: Arc<Pool<SimDevice>>,
    plant: Option<Plant>,
    summary: Rc<RefCell<Summary>>,
    pub running: RefCell<Option<Domain>>,
    /// How far its wall clock is ahead.
    pub clock_error_ms: Cell<i64>,
}

/// The numbers of a site's disks.
pub fn disks_of(plan: &Plan, number: usize) -> Range<usize> {
    let first = plan.disks[..number].iter().sum();
    first..first + plan.disks[number]
}

impl Site {
    /// Opens the pool of a site, or creates it on blank disks.
    pub async fn open(
        world: &SimWorld,
        plan: &Plan,
        summary: &Rc<RefCell<Summary>>,
        number: usize,
        is_new: bool,
    ) -> Rc<Site> {
        let mut sources = Vec::from_iter(disks_of(plan, number).map(|disk| source(world, disk)));
        let devices = RefCell::new(sources.iter().map(|it| it.device.clone()).collect());
        let blank = if is_new {
            std::mem::take(&mut sources)
        } else {
            Vec::new()
        };
        // The boot is always the same, so that a crash removes no keys.
        let pool = Arc::new(must(
            "the opening",
            Pool::open(sources, boot_id(1), world.clock()).await,
        ));
        thin::set_sizes(
            &pool,
            ThinSizes {
                chunk_bytes: 64 << 10,
                least_slab_bytes: 4 * MIB,
                most_slab_bytes: 4 * MIB,
                least_spare_bytes: 0,
            },
        );
        let daemon = Daemon {
            world: world.clone(),
            pool: pool.clone(),
            plant: plan.plant,
            summary: summary.clone(),
            running: RefCell::new(None),
            clock_error_ms: Cell::new(0),
        };
        let replicator = Replicator::new(pool.clone(), world.clock(), daemon);
        let site = Rc::new(Site {
            number,
            pool: pool.clone(),
            replicator,
            guest: Mutex::new(()),
            devices,
            has_crashed: OnceCell::new(),
        });
        site.spawn(async move { upkeep::keep(&pool).await });
        for (disk, source) in blank.into_iter().enumerate() {
            must(
                "adding a disk",
                devices::add(&site.pool, &format!("d{disk}"), source).await,
            );
        }
        let daemon = site.replicator.services();
        daemon
            .running
            .replace(must("reading the domain", daemon.stored().await));
        must("reading the groups", site.replicator.refresh().await);
        site
    }

    /// Runs something until it ends or the site crashes.
    pub async fn until_crash<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let crashed = async {
            self.has_crashed.wait().await;
            None
        };
        or(crashed, async { Some(Box::pin(work).await) }).await
    }

    pub fn spawn<T: 'static>(self: &Rc<Self>, work: impl Future<Output = T> + 'static) {
        let site = self.clone();
        drop(spawn(async move { site.until_crash(work).await }));
    }

    /// Nothing of this start reaches a disk or the network any more.
    pub async fn crash(&self) {
        self.devices
            .take()
            .iter()
            .for_each(|device| device.switch_off());
        self.has_crashed.get_or_init(async || ()).await;
    }

    pub fn group(&self) -> Arc<Group> {
        must("finding the group", self.replicator.group(GROUP))
    }

    pub fn standing(&self) -> String {
        let describe = |it: Arc<Group>| {
            format!(
                "{:?} in epoch {}, rival {:?}, {} points",
                it.role,
                it.epoch,
                it.rival,
                it.points.len()
            )
        };
        self.replicator
            .group(GROUP)
            .map(describe)
            .unwrap_or_default()
    }

    /// The volumes in the order of their names.
    pub fn volumes(&self) -> Vec<Arc<Volume<SimDevice>>> {
        let mut volumes = self.pool.volumes();
        volumes.sort_by_key(|it| it.record().name.clone());
        volumes
    }
}

impl Daemon {
    async fn stored(&self) -> Result<Option<Domain>, String> {
        self.pool
            .documents_of(DOMAINS)
            .load(GROUP)
            .await
            .map_err(|error| error.to_string())
    }

    pub async fn store(&self, domain: Domain) -> Result<(), String> {
        let document = DOMAINS
            .encode(domain.uuid, GROUP, &domain)
            .map_err(|error| error.to_string())?;
        documents::put(&self.pool, document)
            .await
            .map_err(|error| error.to_string())?;
        self.running.replace(Some(domain));
        Ok(())
    }
}

impl Services for Daemon {
    fn now_ms(&self) -> i64 {
        1_800_000_000_000 + self.world.time().as_millis() as i64 + self.clock_error_ms.get()
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        Ok(work())
    }

    async fn follow(&self, _: Vec<Uuid>) -> Result<(), String> {
        Ok(())
    }

    async fn adapt(&self, request: CreateVolume) -> Result<CreateVolume, String> {
        Ok(request)
    }

    fn domain(&self, uuid: Uuid) -> Option<Domain> {
        self.running.borrow().clone().filter(|it| it.uuid == uuid)
    }

    async fn stop_domain(&self, _: Uuid) -> Result<Option<Domain>, String> {
        self.running.take();
        self.stored().await
    }

    async fn remove_domain(&self, _: Uuid, _: Uuid) -> Result<(), String> {
        self.pool
            .documents_of(DOMAINS)
            .remove(GROUP)
            .await
            .map_err(|error| error.to_string())
    }

    fn check_domain(&self, _: &Domain) -> Result<(), String> {
        Ok(())
    }

    async fn create_domain(&self, mut domain: Domain, _: CreateVolume) -> Result<(), String> {
        if self.plant == Some(Plant::ForgottenFence) {
            domain.state.fenced.clear();
        }
        self.store(domain).await
    }

    fn facts(&self) -> SiteFacts {
        SiteFacts::default()
    }

    fn lacks(&self, _: &Group) -> Vec<Lack> {
        Vec::new()
    }

    fn record(&self, _: &Group, happening: Happening) {
        let kind = match happening {
            Happening::Accepted => "event: accepted",
            Happening::Compared(_) => "event: compared",
            Happening::RivalFound => "event: conflict",
            Happening::Closed => "event: closed",
            Happening::HandedOver => "event: handed over",
            Happening::TakenOver => "event: taken over",
        };
        *self.summary.borrow_mut().done.entry(kind).or_default() += 1;
    }
}
