//! Servers on shared disks die, freeze and lose access to disks. The next server must have every write that the last one
//! acknowledged.

use futures_lite::future::or;

use super::*;
use block::simulation::{Effect, Fault, Operations, Task};
use pool_device::lease::Lease;
use pool_device::mark::Server;
use volume_manager::pool::{devices, documents, servers};
use volume_manager::standby::{self, PROMPT, Takeover, Watch};

pub(super) const DISKS: usize = 3;

pub(super) fn computer(number: u64) -> Server {
    Server {
        computer: format!("stor{number}"),
        boot: Uuid::from_u128(number.into()),
        daemon: Uuid::from_u128(1),
    }
}

pub(super) fn sources(world: &SimWorld) -> Vec<DeviceSource<SimDevice>> {
    (0..DISKS).map(|disk| source(world, disk)).collect()
}

/// Creates a pool of three disks with a volume of one copy, and stops it cleanly.
pub(super) async fn prepare(world: &SimWorld) {
    for _ in 0..DISKS {
        world.add(64 * MIB, 512);
    }
    let pool = Pool::open_as(Vec::new(), computer(99), world.clock())
        .await
        .unwrap();
    let pool = Arc::new(pool);
    for disk in 0..DISKS {
        add(&pool, world, disk).await;
    }
    pool.volume_create(request("v", 4, 1, &["d1"]))
        .await
        .unwrap();
    pool.close().await.unwrap();
    servers::leave(&pool).await;
}

/// Watches the serving marks until this server may take over.
pub(super) async fn turn(
    world: &SimWorld,
    disks: &[Arc<SimDevice>],
    watch: &mut Watch,
) -> Takeover {
    let clock = world.clock();
    loop {
        for (disk, handle) in disks.iter().enumerate() {
            let (device, begun) = (Uuid::from_u128(disk as u128), clock.now());
            let late = async {
                clock.sleep(PROMPT).await;
                None
            };
            match or(async { Some(standby::mark(&**handle).await) }, late).await {
                Some(Ok(mark)) => watch.note(device, begun, clock.now(), mark),
                Some(Err(_)) => watch.silent(device),
                None => watch.late(device),
            }
        }
        if let Some(takeover) = watch.takes_over(clock.now()) {
            return takeover;
        }
        clock.sleep(Duration::from_millis(250)).await;
    }
}

/// Stands by until this server serves.
async fn take_over(world: &SimWorld, number: u64) -> TestPool {
    let disks: Vec<_> = (0..DISKS).map(|disk| world.device(disk)).collect();
    let mut watch = Watch::new(computer(number), number);
    watch.has_devices(DISKS);
    loop {
        let Takeover { still, .. } = turn(world, &disks, &mut watch).await;
        let server = ServerClaim {
            key: number,
            still,
            alone: false,
        };
        match Pool::open_as_server(sources(world), computer(number), server, world.clock()).await {
            Ok(pool) => return Arc::new(pool),
            Err(_) => {
                let pause = Duration::from_millis(world.chance(200..3000));
                watch.failed(world.time(), pause);
            }
        }
        world.clock().sleep(Duration::from_millis(250)).await;
    }
}

/// A server that is active, or still considers itself active.
pub(super) struct Serving {
    number: u64,
    /// The simulation, with this server's own clock.
    world: SimWorld,
    pub(super) pool: TestPool,
    lease: Arc<Lease>,
    life: RefCell<Option<Task<()>>>,
    frozen_until: Cell<Duration>,
    pub(super) over: Cell<bool>,
}

impl Serving {
    pub(super) fn start(number: u64, world: &SimWorld, pool: TestPool) -> Rc<Self> {
        Rc::new(Serving {
            number,
            world: world.clone(),
            lease: servers::lease(&pool),
            life: RefCell::new(Some(live(&pool))),
            frozen_until: Cell::default(),
            over: Cell::new(false),
            pool,
        })
    }

    /// Waits while the server is frozen.
    pub(super) async fn awake(&self) {
        while let left = self.frozen_until.get().saturating_sub(self.world.time())
            && !left.is_zero()
        {
            self.world.clock().sleep(left).await;
        }
    }

    /// Whether the server may answer a request now: it is running, and its lease is in force.
    fn may_answer(&self) -> bool {
        !self.over.get() && self.lease.is_in_force(self.world.time())
    }

    fn freeze(self: &Rc<Self>, duration: Duration) {
        if let Some(life) = self.life.take() {
            life.cancel();
        }
        self.frozen_until.set(self.world.time() + duration);
        let server = self.clone();
        drop(spawn(async move {
            server.awake().await;
            if !server.over.get() {
                server.life.replace(Some(live(&server.pool)));
            }
        }));
    }

    /// Ends the server: it stops its heartbeat, and answers no more requests.
    pub(super) fn end(&self) {
        self.over.set(true);
        if let Some(life) = self.life.take() {
            life.cancel();
        }
    }
}

fn live(pool: &TestPool) -> Task<()> {
    let pool = pool.clone();
    spawn(async move { servers::run_heartbeat(&pool).await })
}

/// What the initiators have sent, and what was acknowledged to them.
#[derive(Default)]
pub(super) struct Truth {
    pub(super) servers: RefCell<Vec<Rc<Serving>>>,
    sent: Cell<u64>,
    pub(super) acknowledged: Cell<u64>,
    /// The last acknowledged value of a second test number, which is stored in a document of the configuration. Servers answer
    /// reads of it from memory, as they do for registrations.
    noted: Cell<u64>,
    pub(super) answers: Cell<u64>,
    pub(super) takeovers: Cell<u64>,
}

impl Truth {
    /// Picks any server that considers itself active, because an initiator may still have a connection to each.
    fn pick(&self, world: &SimWorld) -> Option<Rc<Serving>> {
        let servers = self.servers.borrow();
        let count = servers.len() as u64;
        (count > 0).then(|| servers[world.chance(0..count) as usize].clone())
    }

    async fn read(&self, world: &SimWorld) {
        let known = self.acknowledged.get();
        let Some(server) = self.pick(world) else {
            return;
        };
        server.awake().await;
        let Ok(volume) = server.pool.volume("v") else {
            return;
        };
        let (read, buf) = volume.read(0, aligned_buffer(512)).await;
        server.awake().await;
        if read.is_err() || !server.may_answer() {
            return;
        }
        let value = u64::from_le_bytes(std::array::from_fn(|at| buf[at]));
        assert!(
            value >= known,
            "stor{} answers {value}, and {known} was acknowledged before it was asked",
            server.number
        );
        self.answers.set(self.answers.get() + 1);
    }

    /// As [`Truth::read`], but for the number in the configuration, which a server answers from memory without reading a disk.
    async fn recall(&self, world: &SimWorld) {
        let known = self.noted.get();
        let Some(server) = self.pick(world) else {
            return;
        };
        server.awake().await;
        let found = documents::get(&server.pool, "test", "number").await;
        server.awake().await;
        if !server.may_answer() {
            return;
        }
        let number = found.map_or(0, |found| {
            u64::from_le_bytes(std::array::from_fn(|at| found.body[at]))
        });
        assert!(
            number >= known,
            "stor{} remembers {number}, and {known} was acknowledged before it was asked",
            server.number
        );
    }

    async fn note(&self, world: &SimWorld) {
        let Some(server) = self.pick(world) else {
            return;
        };
        server.awake().await;
        let value = self.sent.get() + 1;
        self.sent.set(value);
        let pool = server.pool.clone();
        // The commit runs in its own task, so that it finishes even if the initiator stops waiting.
        let noting = spawn(async move {
            let body = value.to_le_bytes().to_vec();
            documents::keep(&pool, "test", "number", body).await.is_ok()
        });
        let late = async {
            world.clock().sleep(Duration::from_secs(5)).await;
            false
        };
        let noted = or(noting, late).await;
        server.awake().await;
        if noted && server.may_answer() {
            self.noted.set(value);
        }
    }

    /// Starts initiators that write, read and check the answers for ever.
    pub(super) fn ask_on(self: &Rc<Self>, world: &SimWorld) {
        for work in 0..5 {
            let (world, truth) = (world.clone(), self.clone());
            drop(spawn(async move {
                loop {
                    match work {
                        0 => truth.write(&world).await,
                        1 => truth.note(&world).await,
                        2 => truth.read(&world).await,
                        _ => truth.recall(&world).await,
                    }
                    let pause = Duration::from_micros(world.chance(100..50_000));
                    world.clock().sleep(pause).await;
                }
            }));
        }
    }

    async fn write(&self, world: &SimWorld) {
        let Some(server) = self.pick(world) else {
            return;
        };
        server.awake().await;
        let Ok(volume) = server.pool.volume("v") else {
            return;
        };
        let value = self.sent.get() + 1;
        self.sent.set(value);
        let mut block = aligned_buffer(512);
        block[..8].copy_from_slice(&value.to_le_bytes());
        let written = volume.write(0, block.freeze()).await;
        server.awake().await;
        if written.is_ok() && server.may_answer() {
            self.acknowledged.set(value);
        }
    }
}

/// Runs one server for ever: it stands by, serves until another server has taken its disks, and stands by again.
async fn computer_lives(world: SimWorld, truth: Rc<Truth>, number: u64) {
    let clock = world.clock();
    loop {
        let pool = take_over(&world, number).await;
        truth.takeovers.set(truth.takeovers.get() + 1);
        let server = Serving::start(number, &world, pool);
        truth.servers.borrow_mut().push(server.clone());
        while !server.over.get() {
            clock.sleep(Duration::from_millis(100)).await;
            server.awake().await;
            for disk in 0..DISKS {
                if !world.device(disk).is_taken_with(number).await.unwrap() {
                    server.end();
                }
            }
        }
        let is_other = |other: &Rc<Serving>| !Rc::ptr_eq(other, &server);
        truth.servers.borrow_mut().retain(is_other);
        clock
            .sleep(Duration::from_millis(world.chance(50..4000)))
            .await;
    }
}

pub(super) async fn something_happens(world: &SimWorld, truth: &Truth) {
    let clock = world.clock();
    let millis = |from, to| Duration::from_millis(world.chance(from..to));
    match world.chance(0..6) {
        0 | 1 => {
            if let Some(server) = truth.pick(world) {
                server.freeze(millis(500, 12_000));
            }
        }
        2 => {
            if let Some(server) = truth.pick(world) {
                server.end();
            }
        }
        3 => {
            let disk = world.chance(0..DISKS as u64) as usize;
            world.hang(disk);
            clock.sleep(millis(500, 8000)).await;
            world.resume(disk);
        }
        4 => {
            (0..DISKS).for_each(|disk| world.hang(disk));
            clock.sleep(millis(500, 12_000)).await;
            (0..DISKS).for_each(|disk| world.resume(disk));
        }
        _ => {}
    }
    clock.sleep(millis(0, 8000)).await;
}

/// No server returns data older than an acknowledged write, and in the end some server is active.
#[test]
fn what_one_server_acknowledged_the_next_one_knows() {
    let (mut answers, mut takeovers) = (0, 0);
    let seeds = random::any_seeds(0..300, 2);
    for seed in seeds.clone() {
        let world = SimWorld::seeded(seed);
        world.run(async {
            prepare(&world).await;
            let truth = Rc::new(Truth::default());
            for number in 1..=3 {
                // Each server's clock has a large offset, and runs up to 5% too fast or too slow.
                let ahead = Duration::from_secs(world.chance(0..100_000));
                let pace = world.chance(950..1051) as u32;
                let its_own = world.with_clock(ahead, pace);
                drop(spawn(computer_lives(its_own, truth.clone(), number)));
            }
            truth.ask_on(&world);
            for _ in 0..12 {
                something_happens(&world, &truth).await;
            }
            let before = truth.acknowledged.get();
            until(&world, 60, "somebody serves", || {
                truth.acknowledged.get() > before + 3
            })
            .await;
            assert!(truth.servers.borrow().len() <= 3);
            answers += truth.answers.get();
            takeovers += truth.takeovers.get();
        });
    }
    let histories = seeds.end - seeds.start;
    assert!(
        answers > 34 * histories && takeovers > 2 * histories,
        "{answers} {takeovers}"
    );
}

/// After a takeover, the old server's writes in flight never land, and the old server notices the takeover.
#[test]
fn who_was_taken_over_from_writes_nothing_more() {
    let world = SimWorld::seeded(1);
    world.run(async {
        prepare(&world).await;
        let old = take_over(&world, 1).await;
        let life = live(&old);
        let volume = old.volume("v").unwrap();
        let block = || aligned_buffer(512).freeze();
        volume.write(0, block()).await.unwrap();
        life.cancel();
        let began = world.time();
        let new = take_over(&world, 2).await;
        let took = world.time() - began;
        assert!(
            took >= Duration::from_secs(3) && took < Duration::from_secs(5),
            "{took:?}"
        );
        assert!(volume.write(0, block()).await.is_err());
        assert!(!servers::lease(&old).is_in_force(world.time()));
        let _life = live(&new);
        new.volume("v").unwrap().write(0, block()).await.unwrap();
    });
}

#[test]
fn a_server_that_was_named_goes_on_at_once() {
    let world = SimWorld::seeded(2);
    world.run(async {
        prepare(&world).await;
        let first = take_over(&world, 1).await;
        let _life = live(&first);
        let others = [2, 3].map(|number| {
            let world = world.clone();
            spawn(async move { (number, take_over(&world, number).await) })
        });
        world.clock().sleep(Duration::from_secs(10)).await;
        let opening = servers::last_sign(&first).0;
        servers::leave_to(&first, 3);
        first.close().await.unwrap();
        servers::leave(&first).await;
        let began = world.time();
        let [second, third] = others;
        let (number, pool) = third.await;
        assert!(number == 3 && world.time() - began < Duration::from_secs(1));
        let _life = live(&pool);
        world.clock().sleep(Duration::from_secs(10)).await;
        assert_eq!(servers::last_sign(&pool).0, opening + 1);
        second.cancel();
    });
}

#[test]
fn a_pool_is_shared_and_no_more() {
    let world = SimWorld::seeded(3);
    world.run(async {
        prepare(&world).await;
        let pool = Pool::open_as(sources(&world), computer(1), world.clock())
            .await
            .unwrap();
        let pool = Arc::new(pool);
        let _life = live(&pool);
        servers::share(&pool, 1).await.unwrap();
        assert!(world.device(0).is_taken_with(1).await.unwrap());
        let stranger = world.device(0);
        assert!(
            stranger
                .write(MIB, aligned_buffer(512).freeze())
                .await
                .is_err()
        );
        world.clock().sleep(Duration::from_secs(5)).await;
        assert!(servers::lease(&pool).is_in_force(world.time()));
        // A disk that is added later is reserved too.
        world.add(64 * MIB, 512);
        add(&pool, &world, DISKS).await;
        assert!(world.device(DISKS).is_taken_with(1).await.unwrap());
        // A disk with foreign data is refused, and keeps the reservation of its owner.
        world.add(64 * MIB, 512);
        world.overwrite(DISKS + 1, 0x438, &[0x53, 0xef]);
        world.device(DISKS + 1).take(77).await.unwrap();
        let foreign = devices::add(&pool, "foreign", source(&world, DISKS + 1));
        assert!(matches!(foreign.await, Err(PoolError::Foreign { .. })));
        assert!(world.device(DISKS + 1).is_taken_with(77).await.unwrap());
        // Simulate a target that has lost power, and has forgotten the reservation.
        assert!(servers::not_taken_any_more(&pool).await.is_empty());
        world.device(1).let_go(1).await.unwrap();
        assert_eq!(servers::not_taken_any_more(&pool).await, ["d1"]);
        servers::share_no_more(&pool).await;
        assert!(
            stranger
                .write(MIB, aligned_buffer(512).freeze())
                .await
                .is_ok()
        );
    });
}

/// Opens a pool that is not shared yet. The next read of its second disk takes `time`, or hangs if that is `None`.
async fn with_slow_disk(world: &SimWorld, time: Option<Duration>) -> TestPool {
    prepare(world).await;
    let pool = Pool::open_as(sources(world), computer(1), world.clock()).await;
    let slow = Fault::new(Effect::Hang(time)).on(Operations::READS);
    world.inject(1, slow.once());
    Arc::new(pool.unwrap())
}

#[test]
fn a_busy_disk_is_waited_for_when_a_pool_is_shared_and_the_pool_goes_on_meanwhile() {
    let world = SimWorld::seeded(4);
    world.run(async {
        let pool = with_slow_disk(&world, Some(Duration::from_secs(20))).await;
        let shared = pool.clone();
        let sharing = spawn(async move { servers::share(&shared, 1).await });
        world.clock().sleep(Duration::from_secs(1)).await;
        pool.volume_rename("v", "w").await.unwrap();
        assert!(!sharing.is_done());
        world.add(64 * MIB, 512);
        add(&pool, &world, DISKS).await;
        sharing.await.unwrap();
        for disk in 0..=DISKS {
            assert!(world.device(disk).is_taken_with(1).await.unwrap(), "{disk}");
        }
    });
}

#[test]
fn a_disk_that_is_being_added_is_taken_and_let_go_with_the_others() {
    let world = SimWorld::seeded(6);
    world.run(async {
        prepare(&world).await;
        let pool = Pool::open_as(sources(&world), computer(1), world.clock()).await;
        let pool = Arc::new(pool.unwrap());
        for (disk, shares) in [(DISKS, true), (DISKS + 1, false)] {
            world.add(64 * MIB, 512);
            let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(5))));
            world.inject(disk, slow.on(Operations::CHANGES).once());
            let adding = add(&pool, &world, disk);
            let changing = async {
                world.clock().sleep(Duration::from_secs(1)).await;
                match shares {
                    true => servers::share(&pool, 1).await.unwrap(),
                    false => servers::share_no_more(&pool).await,
                }
            };
            futures_lite::future::zip(adding, changing).await;
            assert_eq!(world.device(disk).is_taken_with(1).await.unwrap(), shares);
        }
    });
}

#[test]
fn a_disk_that_comes_back_during_a_join_is_taken_with_the_others() {
    let world = SimWorld::seeded(7);
    world.run(async {
        prepare(&world).await;
        let pool = Pool::open_as(sources(&world), computer(1), world.clock()).await;
        let pool = Arc::new(pool.unwrap());
        devices::fail(&pool, "d2").await.unwrap();
        let slow = Fault::new(Effect::Hang(Some(Duration::from_secs(5))));
        world.inject(0, slow.once());
        let coming = async {
            world.clock().sleep(Duration::from_secs(1)).await;
            devices::online(&pool, "d2", source(&world, 2))
                .await
                .unwrap();
        };
        let (shared, ()) = futures_lite::future::zip(servers::share(&pool, 1), coming).await;
        shared.unwrap();
        assert!(world.device(2).is_taken_with(1).await.unwrap());
    });
}

#[test]
fn a_pool_with_a_disk_that_never_answers_stays_as_it_was() {
    let world = SimWorld::seeded(5);
    world.run(async {
        let pool = with_slow_disk(&world, None).await;
        let refused = servers::share(&pool, 1).await.unwrap_err().to_string();
        assert!(refused.contains("does not answer"), "{refused}");
        assert!(!pool.is_shared());
        for disk in 0..DISKS {
            assert!(
                !world.device(disk).is_taken_with(1).await.unwrap(),
                "{disk}"
            );
        }
    });
}
