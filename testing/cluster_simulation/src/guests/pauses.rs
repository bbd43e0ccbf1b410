//! How long a guest at the pool address waits during a failover and during a switch. `docs/operators/failover.md` has the limits.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_lite::future::{or, try_zip};
use serde_json::json;
use simulated_kernel::{Condition, File, Hardware, note, now, sleep, spawn, timeout};

use super::Guests;
use super::initiator::{Answer, Guest, Refusal, Request, Session, Unit};
use super::volume::{Place, Volume};
use crate::cases::Case;
use crate::forecast::survives_loss;
use crate::sick::file_of;
use crate::world::{Fault, Plan, Topology, World, eventually};

const VOLUMES: usize = 250;
const BLOCK_BYTES: u64 = 4096;
/// A guest tries to log in this often, and waits this long for each try. Real guests are slower, which adds to their pause.
const LOGIN_INTERVAL: Duration = Duration::from_millis(10);
const LOGIN_TIMEOUT: Duration = Duration::from_millis(200);

fn plan(disks: usize) -> Plan {
    let mut plan = Plan::new(&[Topology::LocalDisks]);
    let site = &mut plan.sites[0];
    (site.pool_address, site.disks, site.disk_bytes) = (true, disks, 64 << 30);
    plan
}

/// The cases of this module.
pub const CASES: &[Case] = &[
    Case {
        name: "many-volumes-one-guest",
        plan: || plan(1),
        script: |world| Box::pin(death(world, Hardware::HardDisk, 1, 6)),
    },
    Case {
        name: "many-volumes-many-guests",
        plan: || plan(1),
        script: |world| Box::pin(death(world, Hardware::HardDisk, VOLUMES, 25)),
    },
    Case {
        name: "many-volumes-fast-disks",
        plan: || plan(1),
        script: |world| Box::pin(death(world, Hardware::Fast, VOLUMES, 5)),
    },
    Case {
        name: "requests-of-an-opening",
        plan: || plan(1),
        script: |world| Box::pin(requests_of_an_opening(world)),
    },
    Case {
        name: "fence-while-opening",
        plan: || plan(1),
        script: |world| Box::pin(fence_while_opening(world)),
    },
    Case {
        name: "planned-switch",
        plan: || plan(1),
        script: |world| Box::pin(planned_switch(world)),
    },
    Case {
        name: "switch-beside-a-hung-disk",
        plan: || plan(2),
        script: |world| Box::pin(switch_beside_a_hung_disk(world)),
    },
];

/// A guest with one volume. It logs in again at once after each failure.
struct Writer {
    guest: Guest,
    target: String,
    portal: Ipv4Addr,
    unit: Unit,
    session: RefCell<Option<Rc<Session>>>,
}

impl Writer {
    async fn start(world: &World, name: &str, volume: &str) -> Result<Rc<Self>> {
        let guest = Guest {
            name: name.into(),
            ..Guests::of(world).all[0].clone()
        };
        let place = Place::new(0, volume);
        place.grant(world, &guest, "rw").await?;
        let Volume { target, unit, .. } = Volume::look_up(world, &place).await;
        let writer = Self {
            guest,
            target,
            portal: world
                .site()
                .pool_address
                .context("there is no pool address")?,
            unit,
            session: RefCell::default(),
        };
        writer.write(1).await?;
        Ok(Rc::new(writer))
    }

    async fn session(&self) -> Rc<Session> {
        loop {
            if let Some(session) = self.session.borrow().clone().filter(|it| !it.has_ended()) {
                return session;
            }
            match timeout(
                LOGIN_TIMEOUT,
                Session::open(&self.guest, &self.target, self.portal),
            )
            .await
            {
                Some(Ok(session)) => drop(self.session.replace(Some(Rc::new(session)))),
                _ => sleep(LOGIN_INTERVAL).await,
            }
        }
    }

    /// Repeats a request until it has an answer.
    async fn execute(&self, request: &Request) -> Answer {
        loop {
            let session = self.session().await;
            let ended = async {
                session.watch().await;
                Err(Refusal::NoAnswer)
            };
            match or(session.execute(self.unit, request), ended).await {
                Err(Refusal::NoAnswer) => {}
                answer => return answer,
            }
        }
    }

    async fn write(&self, byte: u8) -> Answer<()> {
        self.write_at(0, byte).await
    }

    async fn write_at(&self, offset: u64, byte: u8) -> Answer<()> {
        let request = Request::Write {
            range: offset..offset + BLOCK_BYTES,
            data: vec![byte; BLOCK_BYTES as usize].into(),
            fua: false,
        };
        self.execute(&request).await.map(drop)
    }

    async fn expect(&self, byte: u8) -> Result<()> {
        let data = self.execute(&Request::Read(0..BLOCK_BYTES)).await?;
        ensure!(
            data.iter().all(|it| *it == byte),
            "{} has lost a write",
            self.guest.name
        );
        Ok(())
    }
}

/// Creates the volumes `v0`, `v1` and so on.
async fn create(
    world: &World,
    numbers: std::ops::Range<usize>,
    is_thin: impl Fn(usize) -> bool,
) -> Result<()> {
    for number in numbers {
        let request = json!({"op": "volume-create", "name": format!("v{number}"), "size_bytes": 4 << 20, "thin": is_thin(number)});
        world.site().request(request).await?;
    }
    Ok(())
}

async fn wait_until_sound(world: &World) -> Result<()> {
    eventually("the pool forecasts its survival", async || {
        for computer in world.computers() {
            survives_loss(world.site(), computer).await?;
        }
        Ok(())
    })
    .await
}

fn check_pause(what: &str, pause: Duration, limit: Duration) -> Result<()> {
    let found = format!("PAUSE {what}: {pause:.2?}");
    note(&found);
    ensure!(pause <= limit, "{found}, and the limit is {limit:?}");
    Ok(())
}

/// The active server loses power. The guests are on the volumes that would be opened last, and every other volume is thin.
async fn death(
    world: Rc<World>,
    hardware: Hardware,
    guests: usize,
    limit_seconds: u64,
) -> Result<()> {
    create(&world, 0..VOLUMES, |number| number % 2 == 1).await?;
    let mut writers = Vec::new();
    for number in VOLUMES - guests..VOLUMES {
        writers
            .push(Writer::start(&world, &format!("guest{number}"), &format!("v{number}")).await?);
    }
    wait_until_sound(&world).await?;
    for writer in &writers {
        writer.write(2).await?;
        // This stands for the reset that the new server sends, which the simulated kernel does not deliver.
        writer.session.take();
    }
    world
        .site()
        .disks
        .iter()
        .for_each(|it| it.file.set_hardware(hardware));
    let (_fault, died) = (world.fault(Fault::PowerCut), now());
    world.site().servers[0].cut_power();
    let resume = |writer: &Rc<Writer>| {
        let writer = Rc::clone(writer);
        spawn(async move { writer.write_at(BLOCK_BYTES, 3).await })
    };
    for task in Vec::from_iter(writers.iter().map(resume)) {
        task.await?;
    }
    let what = format!("after a death, {guests} guests on {hardware:?}");
    check_pause(&what, now() - died, Duration::from_secs(limit_seconds))?;
    for writer in writers {
        writer.expect(2).await?;
    }
    Ok(())
}

/// Counts the requests that one disk gets for each idle volume in a switch. None of them may be a write.
async fn requests_of_an_opening(world: Rc<World>) -> Result<()> {
    const COUNT: usize = 100;
    let (site, disk) = (world.site(), file_of(&world, "b1"));
    let mut counts = Vec::new();
    for (first, is_thin) in [(0, None), (0, Some(false)), (COUNT, Some(true))] {
        if let Some(is_thin) = is_thin {
            create(&world, first..first + COUNT, |_| is_thin).await?;
        }
        sleep(Duration::from_secs(30)).await;
        wait_until_sound(&world).await?;
        let before = (disk.requests(), disk.revision());
        site.command("server switch b").await?;
        site.wait_until_open().await?;
        counts.push((disk.requests() - before.0, disk.revision() - before.1));
        wait_until_sound(&world).await?;
        site.command("server switch a").await?;
    }
    for (kind, pair) in ["thick", "thin"].into_iter().zip(counts.windows(2)) {
        let [requests, changes] = [(pair[0].0, pair[1].0), (pair[0].1, pair[1].1)]
            .map(|(fewer, more)| more.saturating_sub(fewer) as f64 / COUNT as f64);
        let found =
            format!("REQUESTS for an idle {kind} volume: {requests:.1}, with {changes:.1} changes");
        note(&found);
        ensure!(requests < 9.0 && changes < 0.5, found);
    }
    Ok(())
}

/// A fence arrives while the new server opens the volumes. It must cover one that is not open, and stay after a second failover.
async fn fence_while_opening(world: Rc<World>) -> Result<()> {
    let site = world.site();
    create(&world, 0..100, |number| number % 2 == 1).await?;
    let victims = [
        Writer::start(&world, "victim", "v98").await?,
        Writer::start(&world, "victim2", "v99").await?,
    ];
    let others = [
        Writer::start(&world, "other", "v98").await?,
        Writer::start(&world, "other2", "v99").await?,
    ];
    for line in [
        "domain create web --volumes v98,v99",
        "domain create idle --volumes v0",
        "domain member add idle one --initiator iqn.x:idle",
        "grant v97 domain:idle rw",
    ] {
        site.command(line).await?;
    }
    for (member, writers) in [("victim", &victims), ("other", &others)] {
        let [first, second] = writers.each_ref().map(|it| it.guest.initiator_name());
        site.command(&format!(
            "domain member add web {member} --initiator {first} --initiator {second}"
        ))
        .await?;
    }
    wait_until_sound(&world).await?;
    site.disks
        .iter()
        .for_each(|it| it.file.set_hardware(Hardware::HardDisk));
    let _fault = world.fault(Fault::PowerCut);
    site.servers[0].cut_power();
    let new = &site.servers[1];
    while site.active().await.is_none() {
        sleep(LOGIN_INTERVAL).await;
    }
    new.command("fence web victim").await?;
    // `revoke` begins with this question. It must not miss a volume that is not open.
    let grants = new.request(json!({"op": "grants-to", "initiator": "iqn.x:idle"}));
    let grants = grants.await?.to_string();
    ensure!(grants.contains("v97"), "a grant is missing: {grants}");
    let health = new.request(json!({"op": "health"})).await?.to_string();
    ensure!(
        health.contains("volumes-opening"),
        "the fence or the list of grants has waited for all volumes: {health}"
    );
    for round in 0..2 {
        for (victim, other) in victims.iter().zip(&others) {
            victim.session.take();
            if let Some(Ok(())) = timeout(Duration::from_secs(2), victim.write(9)).await {
                bail!("a fenced guest has written in round {round}");
            }
            other.expect(1).await?;
        }
        if round == 0 {
            site.servers[0].start();
            wait_until_sound(&world).await?;
            new.cut_power();
            site.wait_until_open().await?;
        }
    }
    Ok(())
}

/// Runs `server switch` beside guests that write all the time. Returns their longest pause, and whether it has succeeded.
async fn switch(world: &World, writers: &[Rc<Writer>], to: &str) -> Result<(Duration, bool)> {
    let (is_done, longest) = (Cell::new(false), Cell::new(Duration::ZERO));
    let writing = async {
        let mut byte = 1_u8;
        while !is_done.get() {
            for writer in writers {
                let sent = now();
                writer.expect(byte).await?;
                writer.write(byte.wrapping_add(1)).await?;
                longest.set(longest.get().max(now() - sent));
            }
            byte = byte.wrapping_add(1);
            sleep(LOGIN_INTERVAL).await;
        }
        for writer in writers {
            writer.write(1).await?;
        }
        anyhow::Ok(())
    };
    let switching = async {
        let old = world.site().active().await.context("no server is active")?;
        let has_switched = old.command(&format!("server switch {to}")).await.is_ok();
        // The command has returned only when the next one works.
        old.command("volume list").await?;
        let active = world.site().active().await.context("no server is active")?;
        ensure!(
            (active.name == to) == has_switched,
            "the command's result is wrong"
        );
        sleep(Duration::from_secs(3)).await;
        is_done.set(true);
        Ok(has_switched)
    };
    let ((), has_switched) = try_zip(writing, switching).await?;
    Ok((longest.get(), has_switched))
}

async fn two_writers(world: &World) -> Result<[Rc<Writer>; 2]> {
    for line in [
        "volume create thick --size 4M --on a1,b1",
        "volume create thin --size 4M --thin",
    ] {
        world.site().command(line).await?;
    }
    Ok([
        Writer::start(world, "first", "thick").await?,
        Writer::start(world, "second", "thin").await?,
    ])
}

async fn planned_switch(world: Rc<World>) -> Result<()> {
    let writers = two_writers(&world).await?;
    for to in ["b", "a", "b"] {
        wait_until_sound(&world).await?;
        let (pause, has_switched) = switch(&world, &writers, to).await?;
        ensure!(has_switched, "the switch to {to} has failed");
        check_pause("in a planned switch", pause, Duration::from_millis(300))?;
    }
    let events = world.site().servers[1].events("plex-detached").await?;
    ensure!(
        events.is_empty(),
        "a switch has detached copies: {events:?}"
    );
    Ok(())
}

/// Each disk hangs in turn, for long or only just. The switch may be refused.
async fn switch_beside_a_hung_disk(world: Rc<World>) -> Result<()> {
    let (site, mut writers) = (world.site(), two_writers(&world).await?.to_vec());
    site.command("volume create other --size 4M --on a2,b2")
        .await?;
    writers.push(Writer::start(&world, "third", "other").await?);
    let witness = site
        .witness
        .as_ref()
        .and_then(|it| it.host.file("/var/lib/ringfence/pool-witness.disk"));
    let disks = site.disks.iter().map(|it| (&*it.name, it.file.clone()));
    let all: Vec<(&str, File)> = disks
        .chain([("the witness", witness.context("there is no witness")?)])
        .collect();
    for (name, file) in all {
        for seconds in [0, 15] {
            wait_until_sound(&world).await?;
            if site.active().await.is_some_and(|it| it.name != "a") {
                site.command("server switch a").await?;
                wait_until_sound(&world).await?;
            }
            let _fault = world.fault(Fault::SlowDisk);
            note(format_args!("the disk of {name} hangs"));
            file.set_condition(Condition::Hung);
            // A write that meets a disk which has just begun to hang waits for 6 s, with or without a switch.
            let measured = match (name, seconds) {
                ("a1" | "b1", 0) => &writers[2..],
                ("a2" | "b2", 0) => &writers[..1],
                _ => &writers[..],
            };
            if seconds > 0 {
                for writer in &writers {
                    writer.write(1).await?;
                }
                sleep(Duration::from_secs(seconds)).await;
            }
            let (pause, has_switched) = switch(&world, measured, "b").await?;
            let what = format!("beside {name}, hung for {seconds} s, switched: {has_switched}");
            check_pause(&what, pause, Duration::from_secs(3))?;
            file.set_condition(Condition::Sound);
        }
    }
    // A real kernel would keep the former server from restarting, and so from lending the only copy of this volume.
    wait_until_sound(&world).await?;
    site.command("volume create alone --size 4M --copies 1 --on b2")
        .await?;
    file_of(&world, "b1").set_condition(Condition::Hung);
    let refusal = site
        .command("server switch a")
        .await
        .err()
        .context("the switch was accepted")?;
    ensure!(refusal.to_string().contains("while b1 hangs"), "{refusal}");
    Ok(())
}
