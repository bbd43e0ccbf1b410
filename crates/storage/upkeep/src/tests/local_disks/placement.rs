//! Random commands on 2 to 4 servers with 1 to 3 disks. After each, the loss of any one computer must leave every mirror a whole
//! copy, and every quorum a majority.

use super::*;
use volume_manager::pool::jobs::{JobName, Migrate};
use volume_manager::pool::repair::{RepairAfter, RepairState};
use volume_manager::pool::{devices, jobs, repair};

const DISK_MIB: u64 = 28;

struct Trial<'a> {
    site: Rc<Site>,
    server: Server,
    /// The data disks of the pool.
    disks: Vec<String>,
    dead: Option<String>,
    created: u64,
    /// For each command: how often it was accepted, and how often it was refused.
    counts: &'a mut BTreeMap<&'static str, (u64, u64)>,
}

impl Trial<'_> {
    fn chance(&self, below: usize) -> usize {
        self.site.net.world.chance(0..below as u64) as usize
    }

    fn disk(&self) -> String {
        self.disks[self.chance(self.disks.len())].clone()
    }

    /// About two thirds of the disks.
    fn some_disks(&self) -> Vec<String> {
        let some = self.disks.iter().filter(|_| self.chance(3) > 0);
        some.cloned().collect()
    }

    fn none_or_some_disks(&self) -> Vec<String> {
        match self.chance(3) {
            0 => self.some_disks(),
            _ => Vec::new(),
        }
    }

    fn layout(&self) -> LayoutRequest {
        let striped = |columns| LayoutRequest::Striped {
            columns,
            stripe_unit_bytes: None,
        };
        match self.chance(6) {
            0 => striped(None),
            1 => striped(Some(2)),
            _ => LayoutRequest::Linear,
        }
    }

    fn mirrors(&self) -> usize {
        [1, 2, 2, 2, 3][self.chance(5)]
    }

    /// Gives one command. Returns its name, and whether it was accepted.
    async fn command(&mut self) -> (&'static str, Result<(), PoolError>) {
        let pool = self.server.pool.clone();
        let volumes = pool.volumes();
        let record = volumes[self.chance(volumes.len())].record();
        let (volume, disk, on) = (&record.name, self.disk(), self.none_or_some_disks());
        let (layout, mirrors) = (self.layout(), self.mirrors());
        self.site.note(format!(
            "with {volume}, {disk}, {on:?}, {layout:?}, {mirrors} copies"
        ));
        match self.chance(9) {
            0 | 1 => {
                self.created += 1;
                let mib = [1, 2, 3, 6, 12, 26][self.chance(6)];
                let name = format!("v{}", self.created);
                let request = CreateVolume {
                    layout,
                    on,
                    ..durable(&name, mib, mirrors, &[])
                };
                let created = pool.volume_create(request).await;
                if let Ok(volume) = &created {
                    volume.write(0, filled(1)).await.unwrap();
                }
                ("create", created.map(drop))
            }
            2 => (
                "add-mirror",
                jobs::add_mirror(&pool, volume, &on, None).await.map(drop),
            ),
            3 => {
                let size_bytes = record.size_bytes + [1, 4, 16][self.chance(3)] * MIB;
                ("grow", pool.volume_grow(volume, size_bytes).await)
            }
            4 => {
                let request = Migrate {
                    to: self.some_disks(),
                    layout: (self.chance(2) == 0).then_some(layout),
                    mirrors: (self.chance(2) == 0).then_some(mirrors),
                    ..Migrate::default()
                };
                (
                    "migrate",
                    jobs::migrate(&pool, volume, request).await.map(drop),
                )
            }
            5 => (
                "evacuate",
                jobs::evacuate(&pool, &disk, None).await.map(drop),
            ),
            6 => (
                "replace",
                jobs::replace(&pool, &disk, &self.disk(), None)
                    .await
                    .map(drop),
            ),
            7 if volumes.len() > 2 => ("delete", pool.volume_delete(volume).await),
            _ => match self.dead.take() {
                Some(dead) => {
                    self.site.net.world.revive(self.site.net.disk(&dead));
                    ("online", self.server.bring_online(&dead, &dead).await)
                }
                None => {
                    let failed = devices::fail(&pool, &disk).await;
                    if failed.is_ok() {
                        self.site.net.world.die(self.site.net.disk(&disk));
                        self.dead = Some(disk);
                    }
                    ("fail", failed)
                }
            },
        }
    }

    /// Waits for jobs and repairs. Then the disks that were emptied or replaced are taken into use again.
    async fn settle(&mut self) {
        let is_quiet = async |pool: &LentPool| {
            let repairs = repair::status(pool).await.unwrap().volumes;
            let is_stuck = |state| {
                matches!(
                    state,
                    RepairState::NoDevice | RepairState::NoRoom | RepairState::Failed
                )
            };
            let devices = Places::of(pool).await.config.devices;
            repairs.iter().all(|it| is_stuck(it.state))
                && pool.volumes().iter().all(|it| it.record().job.is_none())
                && devices.values().all(|it| it.replaced_by.is_none())
        };
        let deadline = self.site.net.world.time() + ms(15_000);
        while self.dead.is_some() && !is_quiet(&self.server.pool).await {
            self.site.net.sleep(ms(100)).await;
            // A job whose new copy reuses extents on the dead disk cannot end without that disk. So bring the disk back after
            // 15 s.
            if let Some(dead) = self.dead.take_if(|_| self.site.net.world.time() > deadline) {
                self.site.net.world.revive(self.site.net.disk(&dead));
                self.server.bring_online(&dead, &dead).await.unwrap();
                self.counts.entry("stalled").or_default().0 += 1;
            }
        }
        self.site.until("the jobs end", is_quiet).await;
        for name in self.disks.clone() {
            match devices::get(&self.server.pool, &name).await {
                Ok(device) if device.closed.is_none() => {}
                Ok(_) => drop(devices::reopen(&self.server.pool, &name).await.unwrap()),
                Err(_) => {
                    // The label of a disk is erased only after the disk has left the pool. Wait for that.
                    self.site.net.sleep(ms(500)).await;
                    self.site.net.world.revive(self.site.net.disk(&name));
                    self.dead.take_if(|dead| *dead == name);
                    self.server.add(&name).await.unwrap();
                }
            }
        }
        let is_safe = async |pool: &LentPool| {
            let places = Places::of(pool).await;
            let computers: BTreeSet<char> =
                places.online.iter().map(|it| computer_of(it)).collect();
            let is_behind = |record: &VolumeRecord| {
                let is_online = |it: &Extent| places.online.contains(&places.path(it));
                let volume = pool.volume(&record.name).unwrap();
                let mut online = record
                    .plexes
                    .iter()
                    .filter(|it| it.extents().all(is_online));
                online.any(|it| !it.is_attached() || volume.mirror().missing_bytes(it.uuid) > 0)
            };
            // Keys that are moving have more copies than wanted, because the new copy is added before the old one is removed.
            let moves_keys = |record: &VolumeRecord| record.keys.len() > record.keys_wanted.into();
            is_quiet(pool).await
                && !places.config.volumes.values().any(moves_keys)
                && !places.config.volumes.values().any(is_behind)
                && (computers.len() < 3 || places.quorums_survive() || self.is_full(pool).await)
        };
        self.site
            .until("the quorums survive any machine", is_safe)
            .await;
        // Keys that lack a copy because a disk is full may still find room on another disk. Wait for that. Otherwise the change
        // could happen during the next command, and `step` would think that a refused command has changed the records.
        let pool = &self.server.pool;
        if !Places::of(pool).await.quorums_survive() && self.is_full(pool).await {
            self.site.net.sleep(ms(5_000)).await;
        }
    }

    /// Whether a disk is too full for more copies of keys, which excuses keys that would not survive the loss of a computer.
    /// Returns false unless the configuration's voters would survive such a loss, because a full disk is no excuse for them.
    async fn is_full(&self, pool: &LentPool) -> bool {
        let (places, devices) = (Places::of(pool).await, devices::list(pool).await);
        let has_no_room = |free| free < 2 * KEYS_COPY_BYTES;
        places.survives(&places.voters)
            && devices
                .iter()
                .any(|it| it.online && has_no_room(it.free_bytes))
    }

    /// Each copy is in one computer, and the copies that remain after a job are in different ones.
    async fn check_copies(&self) {
        let places = Places::of(&self.server.pool).await;
        for record in places.config.volumes.values() {
            let retire = record.job.iter().flat_map(|job| &job.retire);
            let mut used = BTreeSet::new();
            for plex in &record.plexes {
                let computers = places.computers(plex);
                let stays = retire.clone().all(|it| *it != plex.uuid);
                let is_apart = computers.len() == 1 && (!stays || used.insert(computers));
                assert!(is_apart, "{}\n{places}", self.site.story());
            }
        }
    }

    async fn step(&mut self) {
        let pool = self.server.pool.clone();
        let (before, free_bytes) = (
            Places::of(&pool).await,
            pool.info().await.unwrap().free_bytes,
        );
        let (name, result) = Box::pin(self.command()).await;
        self.site.note(format!("{name}: {result:?}"));
        self.check_copies().await;
        let counts = self.counts.entry(name).or_default();
        if result.is_ok() {
            counts.0 += 1;
            return self.settle().await;
        }
        counts.1 += 1;
        let after = Places::of(&pool).await;
        let is_same = after.config.volumes == before.config.volumes
            && after.config.devices == before.config.devices
            && pool.info().await.unwrap().free_bytes >= free_bytes;
        assert!(
            is_same && name != "online",
            "{}\n{before}\n{after}",
            self.site.story()
        );
    }
}

fn run(seed: u64, counts: &mut BTreeMap<&'static str, (u64, u64)>) {
    println!("seed {seed}");
    let world = SimWorld::seeded(seed);
    let mut disks = Vec::new();
    let servers = 2 + seed as usize % 3;
    for computer in "abcd".chars().take(servers) {
        disks.extend((1..=world.chance(1..4)).map(|number| format!("{computer}{number}")));
    }
    let mut all = disks.clone();
    all.extend((servers == 2 || world.chance(0..2) == 0).then(|| "w1".to_owned()));
    world.run(async {
        let site = Site::new(&world, &all.join(" "), DISK_MIB, "a1").await;
        let server = site.server().await;
        for name in &all[1..] {
            server.add(name).await.unwrap();
        }
        let (pool, after) = (server.pool.clone(), RepairAfter::Seconds(1));
        repair::set_after(&pool, after).await.unwrap();
        pool.volume("v").unwrap().write(0, filled(1)).await.unwrap();
        let mut trial = Trial {
            site,
            server,
            disks,
            dead: None,
            created: 0,
            counts,
        };
        trial.settle().await;
        for _ in 0..30 {
            trial.step().await;
            trial.check_copies().await;
        }
        for volume in pool.volumes() {
            assert_eq!(number_at(&volume, 0).await, Ok(1), "seed {seed}");
        }
        let is_repair = |it: &PoolEvent| {
            matches!(
                it,
                PoolEvent::JobStarted {
                    job: JobName::Repair,
                    ..
                }
            )
        };
        let repairs = trial
            .server
            .events
            .all()
            .into_iter()
            .filter(is_repair)
            .count();
        assert_eq!(trial.site.takeovers.get(), 1);
        trial.counts.entry("repair").or_default().0 += repairs as u64;
    });
}

#[test]
fn no_command_and_no_repair_makes_a_pool_depend_on_one_computer() {
    let mut counts = BTreeMap::new();
    for seed in random::any_seeds(0..300, 4) {
        run(seed, &mut counts);
    }
    println!("done and refused: {counts:?}");
    for name in [
        "create",
        "add-mirror",
        "grow",
        "migrate",
        "evacuate",
        "fail",
    ] {
        assert!(counts[name].0 > 0, "{counts:?}");
    }
}
