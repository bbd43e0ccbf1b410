//! Servers on disks that do not support reservations. A server that takes over first powers the others off.

use futures_lite::future::or;

use super::shared_disks::{
    DISKS, Serving, Truth, computer, prepare, something_happens, sources, turn,
};
use super::*;
use pool_device::mark::Server;
use volume_manager::pool::{devices, servers};
use volume_manager::standby::{Takeover, Watch};

/// A server that the others can power off.
struct Computer {
    world: SimWorld,
    truth: Rc<Truth>,
    number: u64,
    /// How often it has been powered off. A process from an earlier boot can no longer do I/O.
    boot: Cell<u64>,
    /// The disks that its process has open.
    open: RefCell<Vec<Arc<SimDevice>>>,
    serving: RefCell<Option<Rc<Serving>>>,
}

impl Computer {
    fn new(world: &SimWorld, truth: &Rc<Truth>, number: u64) -> Rc<Self> {
        Rc::new(Computer {
            world: world.clone(),
            truth: truth.clone(),
            number,
            boot: Cell::default(),
            open: RefCell::default(),
            serving: RefCell::default(),
        })
    }

    async fn pause(&self, millis: std::ops::Range<u64>) {
        let pause = Duration::from_millis(self.world.chance(millis));
        self.world.clock().sleep(pause).await;
    }

    /// Opens a disk for a process that was started in the boot with the number `boot`. If the computer has been powered off
    /// since, the handle does no I/O.
    fn device(&self, boot: u64, disk: usize) -> Arc<SimDevice> {
        let device = self.world.device(disk);
        if self.boot.get() != boot {
            device.switch_off();
        }
        self.open.borrow_mut().push(device.clone());
        device
    }

    /// Ends its process, and drops all I/O that the process had in flight.
    fn end_process(&self) {
        self.open.take().iter().for_each(|disk| disk.switch_off());
        if let Some(serving) = self.serving.take() {
            serving.end();
        }
        let servers = &self.truth.servers;
        servers.borrow_mut().retain(|server| !server.over.get());
    }

    fn switch_off(&self) {
        self.boot.set(self.boot.get() + 1);
        self.end_process();
    }

    /// Tries to power the other servers off. Returns whether that is confirmed.
    async fn fence(&self, others: &[Rc<Computer>]) -> bool {
        for other in others.iter().filter(|other| other.number != self.number) {
            self.pause(100..6000).await;
            let luck = self.world.chance(0..10);
            if luck > 1 {
                other.switch_off();
            }
            if luck < 3 {
                return false;
            }
        }
        true
    }

    /// Runs one process of the daemon: it stands by, and then serves until it ends.
    async fn process(&self, all: &[Rc<Computer>]) {
        let boot = self.boot.get();
        let server = Server {
            boot: Uuid::from_u128(u128::from(self.number) << 64 | u128::from(boot)),
            ..computer(self.number)
        };
        let mut watch = Watch::new(server.clone(), self.number);
        watch.has_devices(DISKS);
        let disks: Vec<_> = (0..DISKS).map(|disk| self.device(boot, disk)).collect();
        let pool = loop {
            let Takeover { still, alone } = turn(&self.world, &disks, &mut watch).await;
            if !alone {
                match self.fence(all).await {
                    true => watch.others_are_off(),
                    false => watch.failed(self.world.time(), Duration::from_secs(1)),
                }
                continue;
            }
            if self.world.chance(0..4) == 0 {
                // The server freezes at the worst moment, just before it opens the pool.
                self.pause(0..12_000).await;
            }
            let source = |disk| DeviceSource {
                path: format!("/disk{disk}"),
                device: self.device(boot, disk),
            };
            let (key, sources) = (self.number, (0..DISKS).map(source).collect());
            let claim = ServerClaim { key, still, alone };
            match Pool::open_as_server(sources, server.clone(), claim, self.world.clock()).await {
                Ok(pool) => break Arc::new(pool),
                Err(_) => watch.failed(self.world.time(), Duration::from_secs(1)),
            }
        };
        self.truth.takeovers.set(self.truth.takeovers.get() + 1);
        let serving = Serving::start(self.number, &self.world, pool);
        self.serving.replace(Some(serving.clone()));
        self.truth.servers.borrow_mut().push(serving.clone());
        while !serving.over.get() {
            self.pause(50..150).await;
            if self.world.chance(0..300) == 0 {
                let heir = self.world.chance(0..4);
                servers::leave_to(&serving.pool, heir);
                let leaving = async {
                    if serving.pool.close().await.is_ok() {
                        servers::leave(&serving.pool).await;
                    }
                };
                or(leaving, self.pause(3000..3001)).await;
                serving.end();
            }
        }
    }

    /// Runs the server for ever: it starts a new process whenever the last one has ended or the server was powered off.
    async fn live(self: Rc<Self>, all: Rc<Vec<Rc<Computer>>>) {
        loop {
            let boot = self.boot.get();
            let is_off = async {
                while self.boot.get() == boot {
                    self.pause(1..2).await;
                }
            };
            or(is_off, self.process(&all)).await;
            self.end_process();
            match self.boot.get() == boot {
                true => self.pause(50..4000).await,
                false => self.pause(3000..10_000).await,
            }
        }
    }
}

/// The same guarantee as with reservations: no server returns data older than an acknowledged write.
#[test]
fn who_is_switched_off_loses_nothing_that_was_acknowledged() {
    let (mut answers, mut takeovers) = (0, 0);
    let seeds = random::any_seeds(0..300, 1);
    for seed in seeds.clone().chain([140]) {
        let world = SimWorld::seeded(seed);
        world.run(async {
            prepare(&world).await;
            (0..DISKS).for_each(|disk| world.without_reservations(disk));
            let truth = Rc::new(Truth::default());
            let computers = 2 + seed % 2;
            let computer = |number| Computer::new(&world, &truth, number);
            let all: Rc<Vec<_>> = Rc::new((1..=computers).map(computer).collect());
            for computer in all.iter() {
                drop(spawn(computer.clone().live(all.clone())));
            }
            truth.ask_on(&world);
            for _ in 0..12 {
                something_happens(&world, &truth).await;
            }
            let before = truth.acknowledged.get();
            until(&world, 300, "somebody serves", || {
                truth.acknowledged.get() > before + 3
            })
            .await;
            answers += truth.answers.get();
            takeovers += truth.takeovers.get();
        });
    }
    let histories = seeds.end - seeds.start + 1;
    assert!(
        answers > 100 * histories && takeovers > 2 * histories,
        "{answers} {takeovers}"
    );
}

/// Unless the other servers are known to be powered off, a disk without reservations counts as missing.
#[test]
fn a_disk_that_others_cannot_be_kept_from_is_missing() {
    let world = SimWorld::seeded(1);
    world.run(async {
        prepare(&world).await;
        world.without_reservations(0);
        let open = async |alone| {
            let server = ServerClaim {
                key: 1,
                alone,
                ..ServerClaim::default()
            };
            let opened =
                Pool::open_as_server(sources(&world), computer(1), server, world.clock()).await;
            opened.unwrap()
        };
        let pool = open(false).await;
        let present = async |pool: &Pool<SimDevice>| {
            let devices = devices::list(pool).await;
            devices.iter().filter(|device| device.present).count()
        };
        assert_eq!(present(&pool).await, 2);
        // A new disk without reservations can still be added, because no other server has written to it for this pool.
        let pool = Arc::new(pool);
        world.add(64 * MIB, 512);
        world.without_reservations(DISKS);
        add(&pool, &world, DISKS).await;
        assert_eq!(present(&pool).await, 3);
        assert_eq!(servers::unreserved(&pool).len(), 1);
        let back = devices::online(&pool, "d0", source(&world, 0)).await;
        assert!(matches!(back, Err(PoolError::NotTaken { .. })));
        servers::leave(&pool).await;
        let pool = open(true).await;
        assert_eq!(present(&pool).await, 3);
    });
}
