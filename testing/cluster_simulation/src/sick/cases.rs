//! Slow disks and bad cables, on two servers and a witness.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use simulated_kernel::{Condition, Hardware, Link, now, sleep};

use super::load::{Load, Work};
use super::{Sickness, blamed, cable, file_of};
use crate::Case;
use crate::guests::{be_impatient, be_strict};
use crate::table::rack::Rack;
use crate::world::{Fault, Plan, Topology, World, eventually, items};

macro_rules! cases {
    ($($name:literal, $plan:ident: |$world:ident| $script:expr;)*) => {
        &[$(Case { name: $name, plan: $plan, script: |$world| Box::pin($script) }),*]
    };
}

/// Each is also a case for `--case`.
pub const CASES: &[Case] = cases! {
    "slow-disk-under-reads", local: |world| slow_disk_under_reads(world);
    "slow-disk-under-writes", local: |world| slow_disk_under_writes(world, "a1");
    "slow-standby-disk", local: |world| slow_disk_under_writes(world, "b1");
    "ssd-beside-a-hard-disk", local: |world| ssd_beside_a_hard_disk(world);
    "lossy-active-cable", local: |world| lossy_cable(world, "a");
    "lossy-standby-cable", local: |world| lossy_cable(world, "b");
    "lossy-witness-cable", local: |world| lossy_cable(world, "c");
    "lossy-cable-without-a-successor", local: |world| lossy_cable_without_a_successor(world);
    "switch-to-a-bad-cable", local: |world| switch_to_a_bad_cable(world);
    "standby-cable-fails-in-a-switch", local: |world| cable_fails_in_a_switch(world, "b");
    "active-cable-fails-in-a-switch", local: |world| cable_fails_in_a_switch(world, "a");
    "dying-cable", local: |world| dying_cable(world);
    "restart-beside-a-hung-disk", local: |world| restart_beside_a_hung_disk(world);
    "stop-beside-a-hung-disk", local: |world| stop_beside_a_hung_disk(world);
    "lossy-first-link", two_networks: |world| lossy_first_link(world);
    "first-link-returns", two_networks: |world| first_link_returns(world);
};

fn local() -> Plan {
    Plan::new(&[Topology::LocalDisks])
}

fn two_networks() -> Plan {
    let mut plan = local();
    plan.sites[0].networks = 2;
    plan
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Guests whose volumes are mirrored on disks of these kinds.
async fn loaded(world: &Rc<World>, guests: usize, kinds: [Hardware; 2]) -> Result<(Rack, Load)> {
    let (rack, load) = (Rack::empty(world), Load::new(world, guests).await?);
    load.run(Work::Writes, seconds(1)).await?;
    all_copies_are_current(&rack).await?;
    for (disk, kind) in ["a1", "b1"].into_iter().zip(kinds) {
        file_of(world, disk).set_hardware(kind);
    }
    Ok((rack, load))
}

async fn all_copies_are_current(rack: &Rack) -> Result<()> {
    eventually("the volumes are good", async || {
        let volumes = rack.ask("volume-list").await?;
        ensure!(
            items(&volumes).all(|it| it["health"] == "good"),
            "{volumes}"
        );
        Ok(())
    })
    .await
}

/// `health` names this part, and no other disk or link.
async fn is_named(rack: &Rack, id: &str) -> Result<()> {
    let health = rack.ask("health").await?;
    let ids = items(&health["problems"]).filter_map(|it| it["id"].as_str());
    let parts = Vec::from_iter(
        ids.filter(|it| it.starts_with("device-slow") || it.starts_with("link-bad")),
    );
    ensure!(parts == [id], "health must name only {id}: {health}");
    Ok(())
}

/// No advice of any computer points to a part of another one than `sick`.
async fn blames_no_other(world: &World, sick: &str) -> Result<()> {
    let healthy = world.computers().filter(|it| it.name != sick);
    let parts = [
        "switch port of",
        "firewall of",
        "server remove",
        "device replace",
    ];
    let wrong =
        Vec::from_iter(healthy.flat_map(|it| parts.map(|part| format!("{part} {}", it.name))));
    for computer in world.computers() {
        // A server that restarts does not answer.
        let Ok(health) = computer.request(json!({"op": "health"})).await else {
            continue;
        };
        for problem in items(&health["problems"]) {
            let advice = problem["advice"].as_str().unwrap_or_default();
            let is_wrong =
                advice.contains("recover --lost") || wrong.iter().any(|it| advice.contains(it));
            ensure!(
                !is_wrong,
                "{} blames a healthy part: {problem}",
                computer.name
            );
        }
    }
    Ok(())
}

/// Reads go to the other server, and that costs no copy.
async fn slow_disk_under_reads(world: Rc<World>) -> Result<()> {
    let (rack, load) = loaded(&world, 6, [Hardware::HardDisk; 2]).await?;
    let work = async {
        load.run(Work::Reads, seconds(16)).await?;
        is_named(&rack, "device-slow:a1").await
    };
    let detaches = Sickness::Disk("a1", 12)
        .alone(&world, world.site(), work)
        .await?;
    ensure!(detaches == 0, "reads have cost {detaches} copies");
    Ok(())
}

/// The disk is left out once, stays out while it is slow, and then returns by itself.
async fn slow_disk_under_writes(world: Rc<World>, disk: &str) -> Result<()> {
    let (rack, load) = loaded(&world, 2, [Hardware::HardDisk; 2]).await?;
    let work = async {
        for _ in 0..3 {
            load.run(Work::Writes, seconds(6)).await?;
            sleep(seconds(10)).await;
        }
        is_named(&rack, &format!("device-slow:{disk}")).await
    };
    let factor = world.random().within(10..=100) as u32;
    let detaches = Sickness::Disk(disk, factor)
        .alone(&world, world.site(), work)
        .await?;
    ensure!(detaches == 2, "2 volumes had {detaches} detaches");
    all_copies_are_current(&rack).await
}

/// Neither the hard disk's queue nor the SSD's deallocations cost a copy.
async fn ssd_beside_a_hard_disk(world: Rc<World>) -> Result<()> {
    let (_, load) = loaded(&world, 4, [Hardware::Ssd, Hardware::HardDisk]).await?;
    for work in [Work::Writes, Work::Unmaps] {
        load.run(work, seconds(8)).await?;
    }
    let blamed = blamed(world.site()).await?;
    ensure!(blamed.is_empty(), "{blamed:?}");
    Ok(())
}

/// The cable has only just turned bad, so the standby's proofs are still good.
async fn switch_to_a_bad_cable(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let _strict = be_impatient(&world);
    let switch = async {
        sleep(seconds(1)).await;
        let refused = rack.run("a: server switch b").await.err();
        let said = refused.map(|it| format!("{it:#}")).unwrap_or_default();
        ensure!(
            said.contains("b cannot serve the pool: its link loses packets"),
            "the switch was not refused for the link: {said}"
        );
        rack.let_guests_work().await
    };
    Sickness::Cable("b", 25).during(&world, switch).await?;
    rack.wait_until_sound().await?;
    rack.run("a: server switch b").await?;
    rack.check_data().await
}

/// The cable of a server turns bad while the active one closes the pool.
async fn cable_fails_in_a_switch(world: Rc<World>, server: &str) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    // An offer of the pool may follow a part of the close, so that pause is longer.
    let _strict = match server {
        "a" => be_strict(&world),
        _ => be_impatient(&world),
    };
    // The API answers as soon as the switch has begun.
    let switch = json!({"op": "head-switch", "head": "b"});
    rack.computer("a").request(switch).await?;
    let lasting = sleep(seconds(40));
    Sickness::Cable(server, 25).during(&world, lasting).await;
    rack.wait_until_sound().await?;
    rack.check_data().await
}

/// Only the disks behind the cable may be left out, and they return when it is mended.
async fn lossy_cable(world: Rc<World>, computer: &str) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let (_strict, percent) = (be_impatient(&world), world.random().within(5..=50));
    let work = async {
        let begun = now();
        // The manual gives `health` this long to tell a lossy link from a dead computer.
        sleep(seconds(15)).await;
        while now() < begun + seconds(30) {
            blames_no_other(&world, computer).await?;
            sleep(seconds(3)).await;
        }
        if computer == "c" || percent < 15 {
            return Ok(());
        }
        eventually("the server names its own cable", async || {
            let health = rack
                .computer(computer)
                .request(json!({"op": "health"}))
                .await?;
            let advice = format!("switch port of {computer}");
            ensure!(health.to_string().contains(&advice), "{health}");
            Ok(())
        })
        .await
    };
    Sickness::Cable(computer, percent)
        .alone(&world, world.site(), work)
        .await?;
    rack.wait_until_sound().await?;
    rack.check_data().await
}

/// The standby has reported that it cannot take over, so the guests do not wait for an offer.
async fn lossy_cable_without_a_successor(world: Rc<World>) -> Result<()> {
    let (rack, _load) = loaded(&world, 1, [Hardware::Fast; 2]).await?;
    let loss = async {
        sleep(seconds(10)).await;
        Sickness::Cable("a", 15)
            .during(&world, sleep(seconds(15)))
            .await;
    };
    Sickness::SystemDisk("b", Condition::Failing)
        .during(&world, loss)
        .await;
    let offers = rack.computer("a").events("head-hands-over").await?;
    ensure!(offers.is_empty(), "{offers:?}");
    Ok(())
}

/// The active server's cable loses packets for some seconds, and then dies. The standby must still be current.
async fn dying_cable(world: Rc<World>) -> Result<()> {
    let (rack, random) = (Rack::new(&world).await?, &mut world.random());
    rack.wait_until_sound().await?;
    let _strict = be_strict(&world);
    let lossy = sleep(seconds(random.within(3..=12)));
    Sickness::Cable("a", random.within(35..=50))
        .during(&world, lossy)
        .await;
    let _dead = cable(&world, "a", Fault::CutLink, Link::Cut);
    sleep(seconds(10)).await;
    rack.let_guests_work().await?;
    rack.check_data().await
}

/// The standby takes over while one of its disks hangs. It must keep the disks of the server that restarts.
async fn restart_beside_a_hung_disk(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let (_strict, _fault) = (be_strict(&world), world.fault(Fault::SlowDisk));
    rack.file("b2").set_condition(Condition::Hung);
    sleep(Duration::from_millis(world.random().within(0..8000))).await;
    if world.random().one_in(2) || rack.run("server switch b").await.is_err() {
        rack.computer("a").stop().await;
        rack.computer("a").start();
    }
    rack.let_guests_work().await?;
    sleep(seconds(15)).await;
    let health = rack.ask("health").await?;
    ensure!(!health.to_string().contains("attach it"), "{health}");
    blames_no_other(&world, "b").await?;
    rack.check_data().await
}

/// The active server does not wait for the resync of a copy that is left out.
async fn stop_beside_a_hung_disk(world: Rc<World>) -> Result<()> {
    let (rack, load) = loaded(&world, 1, [Hardware::Fast; 2]).await?;
    let _fault = world.fault(Fault::SlowDisk);
    rack.file("b1").set_condition(Condition::Hung);
    load.run(Work::Writes, seconds(1)).await?;
    let begun = now();
    rack.computer("a").stop().await;
    ensure!(
        now() - begun < seconds(3),
        "the stop took {:?}",
        now() - begun
    );
    Ok(())
}

/// The second link is the cheaper remedy, so the pool stays. `health` names the first, although it is not in use.
async fn lossy_first_link(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    sleep(seconds(6)).await;
    let (_strict, percent) = (be_impatient(&world), world.random().within(15..=50));
    let work = async {
        sleep(seconds(20)).await;
        eventually("health names the cable", async || {
            let health = rack.ask("health").await?;
            ensure!(health.to_string().contains("switch port of"), "{health}");
            Ok(())
        })
        .await?;
        // The link to the witness is only checked now. Few of those checks get through, so the evidence comes and goes.
        for _ in 0..10 {
            blames_no_other(&world, "a").await?;
            sleep(seconds(2)).await;
        }
        Ok(())
    };
    Sickness::Cable("a", percent)
        .alone(&world, world.site(), work)
        .await?;
    let offers = rack.computer("a").events("head-hands-over").await?;
    ensure!(offers.is_empty(), "{offers:?}");
    rack.check_data().await
}

/// After a short outage of the first link, the mirror returns to it.
async fn first_link_returns(world: Rc<World>) -> Result<()> {
    let rack = Rack::new(&world).await?;
    rack.wait_until_sound().await?;
    let uses = async |expected: [bool; 2]| {
        let status = rack.ask("status").await?;
        let standby = items(&status["machines"]).filter(|it| it["name"] == "b");
        let used = Vec::from_iter(
            standby
                .flat_map(|it| items(&it["links"]))
                .map(|it| it["in_use"] == true),
        );
        ensure!(used == expected, "{}", status["machines"]);
        Ok(())
    };
    uses([true, false]).await?;
    let _strict = be_impatient(&world);
    let outage = cable(&world, "b", Fault::CutLink, Link::Cut);
    sleep(seconds(3)).await;
    drop(outage);
    sleep(seconds(30)).await;
    uses([false, true]).await?;
    eventually("the first link is used", async || uses([true, false]).await).await?;
    let blamed = blamed(world.site()).await?;
    ensure!(blamed.is_empty(), "{blamed:?}");
    rack.check_data().await
}
