//! The daemons of the computers: they stand by, take over, serve, and take devices back as the real ones do.

use block::Disconnected;
use block::join::{boxed, join_all};

use super::*;
use pool_device::counter::Counters;
use pool_device::label::Label;
use volume_manager::pool::SmallLogs;
use volume_manager::pool::{devices, servers};
use volume_manager::standby::{self, PROMPT, Watch};

/// A daemon that has opened the pool.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) computer: char,
    pub(super) pool: LentPool,
    pub(super) events: Arc<EventList>,
    net: Net,
    run: u64,
}

impl Server {
    pub(super) fn is_alive(&self) -> bool {
        self.net.run(self.computer) == Some(self.run)
    }

    /// Runs `work` as a request to this server. The answer waits until the server's lease is in force. Returns `None` if the
    /// daemon ends first.
    pub(super) async fn answer<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let answered = async {
            let answer = work.await;
            servers::lease(&self.pool)
                .in_force(|| self.pool.clock().now())
                .await;
            self.is_alive().then_some(answer)
        };
        let ended = async {
            while self.is_alive() {
                self.net.sleep(ms(100)).await;
            }
            None
        };
        or(answered, ended).await
    }

    /// Adds a disk to the pool. A disk of the witness computer `w` is added as a tiebreaker, which holds no data.
    pub(super) async fn add(&self, name: &str) -> Result<(), PoolError> {
        let source = self
            .net
            .open(self.computer, name)
            .ok_or(PoolError::NoDevice)?;
        let added = match computer_of(name) {
            'w' => devices::witness_add(&self.pool, source).await,
            _ => devices::add_with(&self.pool, name, source, true).await,
        };
        added.map(drop)
    }

    pub(super) async fn bring_online(&self, name: &str, path: &str) -> Result<(), PoolError> {
        let source = self
            .net
            .open(self.computer, path)
            .ok_or(PoolError::NoDevice)?;
        devices::release(&self.pool, name).await?;
        devices::online(&self.pool, name, source).await.map(drop)
    }

    /// Removes a computer from the pool, as the operator's command does.
    pub(super) async fn remove(&self, computer: char) -> Result<(), PoolError> {
        let devices = servers::release(&self.pool, &computer.to_string()).await?;
        let deadline = self.net.world.time() + ms(20_000);
        for name in devices {
            while !devices::get(&self.pool, &name).await?.volumes.is_empty()
                && self.net.world.time() < deadline
            {
                self.net.sleep(ms(100)).await;
            }
            devices::remove(&self.pool, &name).await?;
        }
        Ok(())
    }

    async fn take_devices_back(&self, site: &Site) {
        let mut rests = BTreeMap::new();
        loop {
            rests.retain(|_, until| self.net.world.time() < *until);
            for device in devices::list_without_volumes(&self.pool).await {
                if !device.present
                    && device.failed.is_none()
                    && !rests.contains_key(&device.path)
                    && self.net.reaches(self.computer, computer_of(&device.path))
                    && let Err(error) = self.bring_online(&device.name, &device.path).await
                {
                    site.note(format!("{} stays away: {error}", device.path));
                    rests.insert(device.path, self.net.world.time() + ms(2000));
                }
            }
            self.net.sleep(ms(100)).await;
        }
    }
}

type OnOpening = Box<dyn Fn(&Server)>;

/// The computers of one pool.
pub(super) struct Site {
    pub(super) net: Net,
    daemons: RefCell<BTreeMap<char, block::simulation::Task<()>>>,
    servers: RefCell<BTreeMap<char, Server>>,
    /// The device counters that each computer has saved in its state directory.
    counters: RefCell<BTreeMap<char, Counters>>,
    pub(super) takeovers: Cell<u64>,
    /// If set, each server applies these settings when it opens the pool. They make the region logs small, so that tests reach
    /// their limits.
    pub(super) logs: Cell<Option<SmallLogs>>,
    on_opening: RefCell<Option<OnOpening>>,
    /// What has happened, for the message of a test that fails.
    story: Arc<Story>,
}

struct Story(SimWorld, parking_lot::Mutex<Vec<String>>);

impl Story {
    fn note(&self, what: String) {
        let line = format!("{:9.3} {what}", self.0.time().as_secs_f64());
        self.1.lock().push(line);
    }
}

struct Told(char, Arc<Story>, Arc<EventList>);

impl PoolEvents for Told {
    fn record(&self, event: PoolEvent) {
        if let PoolEvent::KeysReplicaLost { device, .. } = &event {
            assert!(!device.is_empty(), "the event names no device: {event}");
        }
        self.1.note(format!("{}: {event}", self.0));
        self.2.record(event);
    }
}

impl Site {
    fn of(net: Net, story: Vec<String>) -> Rc<Site> {
        Rc::new(Site {
            story: Arc::new(Story(net.world.clone(), story.into())),
            net,
            daemons: RefCell::default(),
            servers: RefCell::default(),
            counters: RefCell::default(),
            takeovers: Cell::new(0),
            logs: Cell::new(None),
            on_opening: RefCell::default(),
        })
    }

    /// A copy in which all computers have lost power at this moment. No daemon runs in it.
    pub(super) fn after_power_loss(&self, seed: u64) -> Rc<Site> {
        let site = Site::of(self.net.after_power_loss(seed), vec![self.story()]);
        site.counters.replace(self.counters.borrow().clone());
        site
    }

    /// Creates the computers with the space-separated `disks`, of `mib` MiB each. The disks in `single` first form a pool that
    /// only server `a` uses, with the volume `v`. Then `a` is restarted as a daemon that lends its disks, so that other computers
    /// can join.
    pub(super) async fn new(world: &SimWorld, disks: &str, mib: u64, single: &str) -> Rc<Site> {
        let net = Net::new(world);
        disks.split(' ').for_each(|name| net.plug(name, mib));
        let site = Site::of(net, Vec::new());
        let opened = Pool::open_as(Vec::new(), site.identity('a'), world.clock());
        let pool: Pool<Lent> = opened.await.unwrap();
        for name in single.split(' ') {
            devices::add(&pool, name, site.net.plain(name))
                .await
                .unwrap();
        }
        if devices::witness_needed(&pool).await {
            site.net.plug("aw", mib);
            devices::witness_add(&pool, site.net.plain("aw"))
                .await
                .unwrap();
        }
        pool.volume_create(durable("v", 4, 1, &[])).await.unwrap();
        pool.close().await.unwrap();
        servers::leave(&pool).await;
        site.start('a');
        site
    }

    pub(super) fn note(&self, what: String) {
        self.story.note(what);
    }

    /// Calls `note` whenever a server has opened the pool, before its keeper starts.
    pub(super) fn on_opening(&self, note: impl Fn(&Server) + 'static) {
        self.on_opening.replace(Some(Box::new(note)));
    }

    pub(super) fn note_opening(&self, server: &Server) {
        if let Some(logs) = self.logs.get() {
            logs.apply(&server.pool);
        }
        if let Some(note) = &*self.on_opening.borrow() {
            note(server);
        }
    }

    /// The last 60 lines of the log of what has happened, for the message of a failing test.
    pub(super) fn story(&self) -> String {
        let lines = self.story.1.lock();
        lines[lines.len().saturating_sub(60)..].join("\n")
    }

    fn identity(&self, computer: char) -> pool_device::mark::Server {
        pool_device::mark::Server {
            computer: computer.to_string(),
            boot: Uuid::from_u64_pair(computer.into(), self.net.boots(computer)),
            daemon: Uuid::from_u128(computer.into()),
        }
    }

    /// The servers that consider themselves active.
    pub(super) fn servers(&self) -> Vec<Server> {
        let servers = self.servers.borrow();
        servers
            .values()
            .filter(|it| it.is_alive())
            .cloned()
            .collect()
    }

    /// Waits for a server that has its lease, and for whose pool `is` returns true.
    pub(super) async fn until(&self, what: &str, is: impl AsyncFn(&LentPool) -> bool) -> Server {
        self.until_within(|| Duration::from_secs(60), what, is)
            .await
    }

    /// [`Site::until`] with another limit, which may grow during the wait.
    pub(super) async fn until_within(
        &self,
        limit: impl Fn() -> Duration,
        what: &str,
        is: impl AsyncFn(&LentPool) -> bool,
    ) -> Server {
        for _ in (0..).take_while(|tenths| 100 * tenths < limit().as_millis()) {
            for server in self.servers() {
                if server.answer(is(&server.pool)).await == Some(true) {
                    return server;
                }
            }
            self.net.sleep(ms(100)).await;
        }
        let mut state = String::new();
        for server in self.servers() {
            state += &format!("\n{}: {}", server.computer, Places::of(&server.pool).await);
            let volumes = server.pool.volumes();
            state.extend(volumes.iter().filter_map(|it| it.fault()));
        }
        panic!("{what}: not within {:?}\n{}{state}", limit(), self.story());
    }

    pub(super) async fn server(&self) -> Server {
        self.until("a server is active", async |_| true).await
    }

    /// Runs the daemon of a computer from now on, and restarts it whenever it has ended. The witness only lends its disk, which
    /// works without this call. But it too needs the call to be restarted after it was killed.
    pub(super) fn start(self: &Rc<Self>, computer: char) {
        let (site, net) = (self.clone(), self.net.clone());
        // Each computer's clock has a large offset, and runs up to 5% too fast or too slow.
        let ahead = Duration::from_secs(net.world.chance(0..100_000));
        let own = net
            .world
            .with_clock(ahead, net.world.chance(950..1051) as u32);
        let daemon = spawn(async move {
            loop {
                if let Some(run) = net.run(computer) {
                    let ended = async {
                        while net.run(computer) == Some(run) {
                            net.sleep(ms(100)).await;
                        }
                    };
                    or(ended, Box::pin(site.daemon(computer, run, &own))).await;
                    site.servers.borrow_mut().remove(&computer);
                    site.note(format!("{computer} has ended"));
                }
                net.sleep(ms(net.world.chance(50..700))).await;
                net.start(computer);
            }
        });
        self.daemons.borrow_mut().insert(computer, daemon);
    }

    /// Opens the pool on `computer` while no daemon runs, with the disks that it reaches. The server renews its lease, but has no
    /// keeper.
    pub(super) async fn open_at_once(&self, computer: char) -> Option<Server> {
        let (net, clock) = (self.net.clone(), self.net.world.clock());
        let (mut sources, mut still) = (Vec::new(), Vec::new());
        for source in net.names().iter().filter_map(|it| net.open(computer, it)) {
            let label =
                standby::identify(source.path.clone(), source.device.clone(), clock.clone());
            if label.await.is_ok() {
                still.extend(standby::mark(&*source.device).await.ok().flatten());
                sources.push(source);
            }
        }
        let takeover = standby::Takeover {
            still,
            alone: false,
        };
        let pool = Arc::new(self.take_over(computer, sources, takeover, clock).await?);
        pool.withhold(BTreeSet::new());
        let living = pool.clone();
        spawn(async move { servers::run_heartbeat(&living).await });
        let server = Server {
            computer,
            pool,
            events: Arc::default(),
            run: net.run(computer)?,
            net,
        };
        self.note_opening(&server);
        Some(server)
    }

    async fn take_over(
        &self,
        computer: char,
        sources: Vec<DeviceSource<Lent>>,
        standby::Takeover { still, alone }: standby::Takeover,
        clock: block::Clock,
    ) -> Option<Pool<Lent>> {
        self.net.begin_term(computer);
        let key = u64::from(computer);
        let claim = Some(volume_manager::pool::servers::ServerClaim { key, still, alone });
        let counters = self.counters.borrow().get(&computer).cloned();
        let (server, counters) = (self.identity(computer), counters.unwrap_or_default());
        let opened = Box::pin(Pool::open_knowing(sources, server, claim, counters, clock)).await;
        if let Err(error) = &opened {
            self.note(format!("{computer} does not take over: {error}"));
            self.net.end_term(computer);
        }
        opened.ok()
    }

    /// Permanently stops the task that makes a computer stand by or serve. The computer still lends its disks.
    pub(super) fn stop(&self, computer: char) {
        let daemon = self.daemons.borrow_mut().remove(&computer);
        daemon.unwrap().cancel();
    }

    async fn daemon(&self, computer: char, run: u64, own: &SimWorld) {
        if computer == 'w' {
            return std::future::pending().await;
        }
        let pool = Arc::new(self.stand_by(computer, own).await);
        pool.withhold(BTreeSet::new());
        self.note(format!("{computer} serves: {}", Places::of(&pool).await));
        self.takeovers.set(self.takeovers.get() + 1);
        let (events, net) = (Arc::<EventList>::default(), self.net.clone());
        pool.set_events(Told(computer, self.story.clone(), events.clone()));
        let server = Server {
            computer,
            pool,
            events,
            net,
            run,
        };
        self.note_opening(&server);
        self.servers.borrow_mut().insert(computer, server.clone());
        let pool = &server.pool;
        let restart = async {
            while !servers::lease(pool).has_ended()
                && servers::not_taken_any_more(pool).await.is_empty()
            {
                self.counters
                    .borrow_mut()
                    .insert(computer, servers::counters(pool));
                self.net.sleep(ms(100)).await;
            }
            if server.is_alive() {
                self.net.kill(computer);
            }
        };
        let keeping = or(
            Box::pin(crate::keep(pool)),
            Box::pin(servers::run_heartbeat(pool)),
        );
        or(
            restart,
            or(keeping, Box::pin(server.take_devices_back(self))),
        )
        .await;
    }

    async fn stand_by(&self, computer: char, own: &SimWorld) -> Pool<Lent> {
        let (clock, server, key) = (own.clock(), self.identity(computer), u64::from(computer));
        let mut watch = Watch::new(server, key);
        let mut members: BTreeMap<String, (Label, Arc<Lent>)> = BTreeMap::new();
        loop {
            // Open the disks that are not open yet. Before a takeover, read all labels again, to find devices that have left or
            // joined.
            let is_any_free = watch.is_any_free(clock.now());
            let mut names = self.net.names();
            names.retain(|name| is_any_free || !members.contains_key(name));
            let labels = names.iter().map(|name| {
                let known = members.get(name).map(|it| it.1.clone());
                let clock = &clock;
                boxed(async move {
                    let disk = known.or_else(|| Some(self.net.open(computer, name)?.device))?;
                    let label = standby::identify(name.clone(), disk.clone(), clock.clone());
                    Some((clock.at_most(ms(50), label).await?.ok(), disk))
                })
            });
            let labels = join_all(labels).await;
            for (name, found) in names.into_iter().zip(labels) {
                let Some((label, disk)) = found else { continue };
                if let Some((old, _)) = members.remove(&name)
                    && label.as_ref().is_none_or(|it| it.device != old.device)
                {
                    watch.silent(old.device);
                }
                members.extend(label.map(|label| (name, (label, disk))));
            }
            let looks = members.values().map(|(_, disk)| {
                let clock = &clock;
                boxed(async move {
                    let begun = clock.now();
                    let mark = match disk.abandoned() {
                        0 => clock.at_most(PROMPT, standby::mark(&**disk)).await,
                        _ => None,
                    };
                    (begun, clock.now(), mark)
                })
            });
            let looks = join_all(looks).await;
            let mut answering = Vec::new();
            for ((name, member), (begun, ended, mark)) in members.clone().into_iter().zip(looks) {
                match mark {
                    Some(Ok(mark)) => {
                        watch.note(member.0.device, begun, ended, mark);
                        answering.push(member);
                    }
                    Some(Err(error)) if Disconnected::is_cause_of(&error) => {
                        watch.silent(member.0.device);
                        members.remove(&name);
                    }
                    Some(Err(_)) => watch.silent(member.0.device),
                    None => watch.late(member.0.device),
                }
            }
            let mut voters = BTreeSet::new();
            if watch.is_any_free(clock.now()) {
                voters = standby::voters(answering[0].0.pool, answering, clock.clone()).await;
            }
            watch.has_voters(voters);
            if let Some(takeover) = watch.takes_over(clock.now()) {
                let sources = members.iter().map(|(name, (_, disk))| DeviceSource {
                    path: name.clone(),
                    device: disk.clone(),
                });
                let opened = self.take_over(computer, sources.collect(), takeover, clock.clone());
                if let Some(pool) = opened.await {
                    return pool;
                }
                watch.failed(clock.now(), ms(own.chance(200..2750)));
            }
            clock.sleep(ms(250)).await;
        }
    }
}
