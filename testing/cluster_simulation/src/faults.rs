//! Faults of power, processes, links and clocks, and the operator's switches between them.

use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use random::Random;
use serde_json::json;
use simulated_kernel::{Host, Link, note, set_link, set_thread_delays, sleep, spawn, timeout};

use crate::guests;
use crate::sick::{SYSTEM_DISK_FAULTS, Sickness};
use crate::world::{Fault, Feature, Ongoing, Server, Site, Topology, World};

/// The kernel's default.
const USUAL_THREAD_DELAY: Duration = Duration::from_millis(2);
/// How long a fault waits for the write or the fence that it is to interrupt.
const AIMING_TIME: Duration = Duration::from_secs(3);

/// Up to three overlapping faults, each on another computer. All are repaired when this returns.
pub async fn round(world: &Rc<World>, site: &Rc<Site>, random: &mut Random) {
    let mut victims = Vec::from_iter(site.computers());
    random.shuffle(&mut victims);
    if random.one_in(2)
        && let Some(active) = site.active().await
    {
        victims.sort_by_key(|it| it.name != active.name);
    }
    if victims.len() > 1 && random.one_in(10) {
        return blackout(world, &victims, random).await;
    }
    victims.truncate(*random.one_of(&[1, 1, 2, 2, 3]));
    let mut tasks = Vec::new();
    for victim in victims {
        if !tasks.is_empty() {
            sleep(length(random) / 2).await;
        }
        let (world, site, victim) = (Rc::clone(world), Rc::clone(site), Rc::clone(victim));
        let mut random = random.fork();
        tasks.push(spawn(async move {
            disturb(&world, &site, &victim, &mut random).await
        }));
    }
    for task in tasks {
        task.await;
    }
}

/// Too short to be noticed, near the product's timeouts of 2 and 3 s, or long enough for a takeover.
fn length(random: &mut Random) -> Duration {
    let range = random.one_of(&[1..1000, 1500..4500, 4500..10_000]).clone();
    Duration::from_millis(random.within(range))
}

/// Waits for a moment at which a fault is likely to interrupt something.
async fn aim(world: &World, host: &Host, random: &mut Random) {
    let operations = if random.one_in(3) {
        timeout(AIMING_TIME, guests::fence_under_way(world)).await;
        random.within(1..=6)
    } else {
        random.within(1..=40)
    };
    timeout(AIMING_TIME, host.after_disk_operations(operations)).await;
}

async fn disturb(world: &World, site: &Site, victim: &Rc<Server>, random: &mut Random) {
    aim(world, &site.array.as_ref().unwrap_or(victim).host, random).await;
    let length = length(random);
    let is_array = site.array.as_ref().is_some_and(|it| it.name == victim.name);
    let has_failover = site.plan.topology != Topology::Single && !is_array;
    match random.below(21) {
        0..5 => {
            let _fault = break_links(world, &victim.host, peers(world, victim, random), random);
            sleep(length).await;
        }
        5..7 => freeze(world, victim, length).await,
        7 => {
            let _fault = world.fault(Fault::Shutdown);
            victim.stop().await;
            sleep(length).await;
            victim.start();
        }
        8 => {
            let _fault = world.fault(Fault::ClockJump);
            let seconds = random.one_of(&[5, 3600, 400 * 86_400]) * random.one_of(&[1, -1]);
            note(format_args!(
                "the clock of {} is off by {seconds} s",
                victim.name
            ));
            world.expect_problem("clock");
            victim.host.set_clock_offset(seconds);
            sleep(length).await;
            victim.host.set_clock_offset(0);
        }
        9 => {
            let _fault = world.fault(Fault::SlowThreads);
            note("threads are slow");
            set_thread_delays(Duration::from_millis(random.within(10..500)));
            sleep(length).await;
            set_thread_delays(USUAL_THREAD_DELAY);
        }
        10..12 if has_failover => switch(world, site, random).await,
        12 if has_failover => {
            let _feature = world.using(Feature::Maintenance);
            if prepare_maintenance(site, victim).await {
                let _fault = world.fault(Fault::Shutdown);
                victim.stop().await;
                victim.start();
            }
        }
        20 => {
            let part = Sickness::SystemDisk(&victim.name, *random.one_of(&SYSTEM_DISK_FAULTS));
            part.during(world, sleep(length)).await;
        }
        _ => crash(world, victim, length, random).await,
    }
}

/// A power cut or a kill. Further ones may interrupt the recovery.
async fn crash(world: &World, victim: &Rc<Server>, mut downtime: Duration, random: &mut Random) {
    loop {
        let _fault = if random.one_in(4) {
            victim.kill();
            world.fault(Fault::Kill)
        } else {
            victim.cut_power();
            world.fault(Fault::PowerCut)
        };
        sleep(downtime).await;
        victim.start();
        if random.one_in(2) {
            return;
        }
        timeout(
            AIMING_TIME,
            victim.host.after_disk_operations(random.within(1..=60)),
        )
        .await;
        downtime = Duration::from_millis(random.within(1..100));
    }
}

/// The whole site loses power, and its computers return one by one.
async fn blackout(world: &World, computers: &[&Rc<Server>], random: &mut Random) {
    aim(world, &computers[0].host, random).await;
    let _fault = world.fault(Fault::PowerCut);
    computers.iter().for_each(|it| it.cut_power());
    for computer in computers.iter().rev() {
        sleep(length(random) / 2).await;
        computer.start();
    }
}

/// SIGSTOP and SIGCONT.
pub async fn freeze(world: &World, victim: &Server, length: Duration) {
    let Some(daemon) = victim.daemon() else {
        return;
    };
    let _fault = world.fault(Fault::Freeze);
    note(format_args!("{} stands still for {length:?}", victim.name));
    daemon.pause();
    sleep(length).await;
    daemon.resume();
}

/// Asks either server for a switch. Faults may make it fail, but the guests' oracles apply in any case.
async fn switch(world: &World, site: &Site, random: &mut Random) {
    let Some(active) = site.active().await else {
        return;
    };
    let _feature = world.using(Feature::Switch);
    for standby in site.servers.iter().filter(|it| it.name != active.name) {
        let request = json!({"op": "head-switch", "head": standby.name});
        let _ = random.one_of(&site.servers).request(request).await;
    }
}

/// Whether the pool says within some seconds that the computer may be stopped. Otherwise the operator gives up.
pub async fn prepare_maintenance(site: &Site, computer: &Server) -> bool {
    let ask = |op: &str| site.request(json!({"op": op, "server": computer.name}));
    if ask("maintenance-begin").await.is_ok() {
        for _ in 0..10 {
            sleep(Duration::from_secs(1)).await;
            if ask("maintenance-show")
                .await
                .is_ok_and(|it| it["state"] == "ready" && it["safe"] == true)
            {
                return true;
            }
        }
    }
    // If a fault prevents this, it is repeated at the end of the history.
    let _ = ask("maintenance-cancel").await;
    false
}

/// One other computer, all servers, all guests, or everybody.
fn peers(world: &World, victim: &Server, random: &mut Random) -> Vec<Host> {
    let others = world.computers().filter(|it| it.name != victim.name);
    let servers = Vec::from_iter(others.map(|it| it.host.clone()));
    let everybody = [servers.clone(), world.guest_hosts()].concat();
    match random.below(6) {
        0 | 1 if !servers.is_empty() => vec![random.one_of(&servers).clone()],
        2 if !servers.is_empty() => servers,
        3 => world.guest_hosts(),
        4 => everybody,
        _ => Vec::from_iter(random.pick(&everybody).cloned()),
    }
}

/// Links that are repaired when this is dropped.
pub struct BrokenLinks {
    links: Vec<(Ipv4Addr, Ipv4Addr)>,
    _fault: Ongoing,
}

/// Gives the links between a host and its peers a random fault, in the first network or in both.
pub fn break_links(
    world: &World,
    host: &Host,
    peers: Vec<Host>,
    random: &mut Random,
) -> BrokenLinks {
    let delay = Duration::from_millis(*random.one_of(&[5, 40, 300, 1500]));
    let percent = random.within(5..=50);
    let (fault, link) = *random.one_of(&[
        (Fault::CutLink, Link::Cut),
        (Fault::CutLink, Link::Cut),
        (Fault::OneWayLink, Link::Cut),
        (Fault::SlowLink, Link::Slow(delay)),
        (Fault::LargePacketsLost, Link::DropsLargePackets),
        (Fault::LossyLink, Link::Lossy(percent)),
    ]);
    let (networks, direction) = (*random.one_of(&[1, 2, 2]), random.index(2));
    let mut links = Vec::new();
    for peer in peers {
        for (own, other) in host
            .addresses()
            .into_iter()
            .zip(peer.addresses())
            .take(networks)
        {
            let both = [(own, other), (other, own)];
            match fault {
                Fault::OneWayLink => links.push(both[direction]),
                _ => links.extend(both),
            }
        }
    }
    set_links(world, fault, link, links)
}

/// Gives each of these directions a fault.
pub fn set_links(
    world: &World,
    fault: Fault,
    link: Link,
    links: Vec<(Ipv4Addr, Ipv4Addr)>,
) -> BrokenLinks {
    note(format_args!("links are {link:?}: {links:?}"));
    for &(from, to) in &links {
        set_link(from, to, link);
    }
    BrokenLinks {
        links,
        _fault: world.fault(fault),
    }
}

impl Drop for BrokenLinks {
    fn drop(&mut self) {
        note(format_args!("links are repaired: {:?}", self.links));
        for &(from, to) in &self.links {
            set_link(from, to, Link::Sound);
        }
    }
}
