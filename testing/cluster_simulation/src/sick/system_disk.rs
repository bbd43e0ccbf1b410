//! A state directory that is full, fails or hangs.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use simulated_kernel::{Condition, note, now, sleep};

use crate::forecast::{survives_loss, wait_until_served};
use crate::guests::{self, Content, Disk, Place};
use crate::table::rack::Rack;
use crate::world::{Fault, Server, World, eventually, items};

/// Each condition, with the words of `health` for it.
const CONDITIONS: [(Condition, &str); 3] = [
    (Condition::Full, "has only 0 KiB free"),
    (Condition::Hung, "does not answer"),
    (Condition::Failing, "Input/output error"),
];
/// The manual gives the pool this long to notice.
const TIME_TO_NOTICE: Duration = Duration::from_secs(15);
/// A command that only looks waits no longer for a state directory that is known to hang.
const PROMPTLY: Duration = Duration::from_secs(1);
const LONGEST_FENCE: Duration = Duration::from_secs(10);

/// The system disk of the computer `name` is full, hangs and fails in turn. Guests and commands must continue each time.
pub async fn each_condition(world: Rc<World>, name: &str) -> Result<()> {
    let rack = &Rack::empty(&world);
    let sick = rack.computer(name);
    if name == "c" {
        // While nothing is committed, the file of the witness gives no error.
        recover(rack).await?;
        let reports = async {
            sleep(TIME_TO_NOTICE).await;
            let promise = survives_loss(rack.site(), rack.computer("b")).await;
            ensure!(promise.is_err(), "the vote of the witness is counted");
            check_reports(rack, sick, CONDITIONS[1].1).await
        };
        super::Sickness::SystemDisk(name, Condition::Hung)
            .during(&world, reports)
            .await?;
        recover(rack).await?;
    }
    for (number, (condition, words)) in CONDITIONS.into_iter().enumerate() {
        // Each of these shapes has slabs of its own.
        let mut thin = match number {
            0 => json!({}),
            1 => json!({"chunk_bytes": 256 << 10}),
            _ => json!({"on": ["a1", "b1"]}),
        };
        (thin["name"], thin["thin"]) = (json!(format!("thin{number}")), json!(true));
        let thin = attach(rack, thin).await?;
        let thick = attach(rack, json!({"name": format!("thick{number}")})).await?;
        rack.wait_until_sound().await?;
        let strict = guests::be_impatient(&world);
        let fault = world.fault(Fault::SystemDisk);
        note(format_args!("the system disk of {name} is {condition:?}"));
        sick.host.set_system_disk(condition);
        let begun = now();
        keep_working(rack, &thin, &thick).await?;
        sleep((begun + TIME_TO_NOTICE).saturating_sub(now())).await;
        check_reports(rack, sick, words).await?;
        drop(strict);
        sick.host.set_system_disk(Condition::Sound);
        drop(fault);
        recover(rack).await?;
        for disk in [thin, thick] {
            ensure!(disk.verify().await.is_some(), "a volume cannot be read");
        }
    }
    Ok(())
}

async fn create(rack: &Rack, mut request: Value) -> Result<()> {
    (request["op"], request["size_bytes"]) = (json!("volume-create"), json!(2 << 20));
    Ok(rack.site().request(request).await.map(drop)?)
}

async fn attach(rack: &Rack, request: Value) -> Result<Disk> {
    let place = Place::new(0, request["name"].as_str().context("it has no name")?);
    create(rack, request).await?;
    let disk = guests::attach_paused(&rack.world, place, Content::default()).await;
    disk.keep_out_of_domains();
    Ok(disk)
}

/// A new slab, a fence, a new volume and a first snapshot.
async fn keep_working(rack: &Rack, thin: &Disk, thick: &Disk) -> Result<()> {
    let used_bytes =
        async || Ok::<_, anyhow::Error>(rack.ask("pool-show").await?["used_bytes"].as_u64());
    let before = used_bytes().await?;
    thin.write(0, 4096).await?;
    ensure!(used_bytes().await? > before, "the write needed no slab");
    let begun = now();
    thick.preempt().await;
    ensure!(
        now() - begun < LONGEST_FENCE,
        "a fence took {:?}",
        now() - begun
    );
    let name = thick.place().volume;
    // A witness without a copy of the new keys counts as absent.
    create(
        rack,
        json!({"name": format!("{name}-new"), "allow_degraded": true}),
    )
    .await?;
    let snapshot = json!({"op": "snapshot-create", "name": "s", "volumes": [name]});
    rack.site().request(snapshot).await?;
    thick.write(0, 4096).await?;
    Ok(())
}

async fn ask_promptly(server: &Server, op: &str) -> Result<Value> {
    let begun = now();
    let answer = server.request(json!({"op": op})).await;
    let (name, took) = (&server.name, now() - begun);
    ensure!(took <= PROMPTLY, "{op} on {name} took {took:?}");
    answer.with_context(|| format!("{op} on {name}"))
}

/// All computers answer, `health` blames only the sick one, and `server list` promises no takeover that would fail.
async fn check_reports(rack: &Rack, sick: &Server, words: &str) -> Result<()> {
    let active = rack.computer("a");
    for op in [
        "status",
        "pool-show",
        "device-list",
        "head-list",
        "machine-list",
    ] {
        ask_promptly(active, op).await?;
    }
    let own = ask_promptly(sick, "health").await?;
    ensure!(own["line"].to_string().contains(words), "{own}");
    let health = ask_promptly(active, "health").await?;
    note(format_args!("health: {health}"));
    let mut causes = items(&health["incidents"]);
    let first = causes.next().context("health is OK")?;
    let what = first["what"].as_str().unwrap_or_default();
    ensure!(
        what.contains("state directory /var/lib/ringfence")
            && what.contains(&format!(" {} ", sick.name))
            && what.contains(words)
            && causes.next().is_none(),
        "{health}"
    );
    let servers = rack.ask("head-list").await?;
    let is_automatic = items(&servers).any(|it| it["head"] == "b" && it["automatic"] == true);
    match &*sick.name {
        "a" => ensure!(is_automatic, "{servers}"),
        // On a full disk, it depends on the reserve.
        _ if words == CONDITIONS[0].1 => {}
        _ => ensure!(!is_automatic, "{servers}"),
    }
    Ok(())
}

/// Everything heals by itself, except the file of a witness that has returned errors. No disk has failed.
async fn recover(rack: &Rack) -> Result<()> {
    let devices = rack.ask("device-list").await?;
    for device in items(&devices).filter(|it| it["state"] == "failed") {
        ensure!(device["role"] == "witness", "{device}");
        let online = json!({"op": "device-online", "name": device["name"]});
        rack.site().request(online).await?;
    }
    eventually("health is OK", async || {
        for computer in rack.world.computers() {
            let health = computer.request(json!({"op": "health"})).await?;
            ensure!(health["level"] == "ok", "{health}");
        }
        rack.forecasts_survival().await
    })
    .await
}

async fn wait_for_health(server: &Server, words: &[&str]) -> Result<()> {
    sleep(TIME_TO_NOTICE).await;
    let problems = ask_promptly(server, "health").await?["problems"].to_string();
    ensure!(words.iter().all(|it| problems.contains(it)), "{problems}");
    Ok(())
}

/// The system disk of the active server hangs or fails. The standby dies and returns, and the operator then switches to it. The
/// new standby's disk is sick again when the active server dies, and it takes over once that disk works.
pub async fn with_failures(world: Rc<World>, condition: Condition) -> Result<()> {
    let rack = &Rack::empty(&world);
    let (a, b) = (rack.computer("a"), rack.computer("b"));
    let disk = attach(rack, json!({"name": "db"})).await?;
    rack.wait_until_sound().await?;
    let _fault = world.fault(Fault::SystemDisk);
    a.host.set_system_disk(condition);
    let strict = guests::be_impatient(&world);
    b.cut_power();
    disk.write(0, 4096).await?;
    wait_for_health(
        a,
        &["/var/lib/ringfence of server a", "server b is unreachable"],
    )
    .await?;
    ask_promptly(a, "pool-show").await?;
    b.start();
    eventually("the standby is current", async || {
        survives_loss(rack.site(), a).await
    })
    .await?;
    a.request(json!({"op": "head-switch", "head": "b"})).await?;
    disk.write(4096, 4096).await?;
    drop(strict);

    a.host.set_system_disk(Condition::Sound);
    rack.wait_until_sound().await?;
    a.host.set_system_disk(condition);
    sleep(TIME_TO_NOTICE).await;
    let promise = survives_loss(rack.site(), b).await;
    ensure!(promise.is_err(), "a takeover is promised");
    b.cut_power();
    wait_for_health(a, &["no server is active", "its state directory"]).await?;
    a.host.set_system_disk(Condition::Sound);
    wait_until_served(&world).await?;
    ensure!(disk.verify().await.is_some(), "the volume cannot be read");
    Ok(())
}
