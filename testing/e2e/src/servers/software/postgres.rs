//! The worked example, `docs/operators/postgresql.md`. pgbench runs while each guest is fenced and each server loses power.
//!
//! The database, a clone and the second site must have every acknowledged transaction, and `pg_amcheck` must find nothing.

use anyhow::{Context as _, Result, ensure};

use super::guide::Guide;
use super::lab::Scene;
use super::pacemaker;
use super::pgbench::{self, Bench, as_postgres};
use crate::cluster::cache_metadata;
use crate::context::Context;

const VOLUMES: [&str; 2] = ["pgdata", "pgwal"];
const CLONES: [&str; 2] = ["testdata", "testwal"];

/// Reports how many transactions were checked.
///
/// # Errors
/// A command of the page fails, an acknowledged transaction is lost, or a database is damaged.
pub fn run(context: &Context) -> Result<String> {
    let guide = Guide::read("postgresql.md")?.with(&[
        ("100G", "160M"),
        ("20G", "128M"),
        ("com.example", "dev.ringfence.test"),
    ])?;
    let mut bench = Bench::new(context.folder("pgbench")?)?;
    Scene::run(context, "postgres", 2, |scene| {
        set_up(scene, &guide)?;
        bench.create_tables(scene, 1)?;
        bench.connect(scene)?;
        lose_server(scene, &bench)?;
        split(scene, &mut bench)?;
        lose_server_and_guest(scene, &mut bench)?;
        start_clone(scene, &guide, &bench)?;
        replicate(scene, &guide)?;
        lose_site(scene, &guide, &mut bench)
    })
}

fn with_devices(scene: &Scene, guide: &Guide, [data, wal]: [&str; 2]) -> Result<Guide> {
    guide.with(&[("$DATA", &scene.map(data)?), ("$WAL", &scene.map(wal)?)])
}

/// Leaves the database on the second guest, which loses a split.
fn set_up(scene: &mut Scene, guide: &Guide) -> Result<()> {
    guide.follow(scene, "Volumes")?;
    (0..2).try_for_each(|index| scene.connect(index, &VOLUMES))?;
    let guide = with_devices(scene, guide, VOLUMES)?;
    guide.follow(scene, "The database")?;
    for guest in &mut scene.guests {
        cache_metadata(guest, "fence_mpath")?;
    }
    guide.follow(scene, "Resources")?;
    pacemaker::configure(scene)?;
    pacemaker::start(scene)?;
    guide.follow(scene, "Start the database")?;
    scene.guests[0].ok("crm_resource --resource db --ban --node guest1")?;
    pacemaker::wait_for_resource(scene, 1, "postgres")?;
    scene.guests[0].ok("crm_resource --resource db --clear")?;
    (0..2).try_for_each(|index| scene.passes_check(index))
}

/// The guest is off, or has rebooted.
fn unfence(scene: &Scene, member: &str) -> Result<()> {
    scene.active()?.cli_ok(&["unfence", "db", member]).map(drop)
}

/// Neither the clients nor Pacemaker see an error.
fn lose_server(scene: &mut Scene, bench: &Bench) -> Result<()> {
    scene.fail_over(|_| bench.wait_for_commits())?;
    let errors = bench.errors()?;
    ensure!(errors.is_empty(), "{errors:?}");
    pacemaker::check_no_failure(scene, 0)
}

/// The second guest keeps its clients and its paths, so only the fence stops its commits. It rejoins after a boot.
fn split(scene: &mut Scene, bench: &mut Bench) -> Result<()> {
    scene.split(1, true)?;
    pacemaker::wait_for_fence(scene, 1)?;
    pacemaker::wait_for_resource(scene, 0, "postgres")?;
    bench.connect(scene)?;
    scene.guests[1].ok("dmesg | grep 'reservation conflict'")?;
    for volume in VOLUMES {
        let keys = scene.active()?.cli_ok(&["keys", volume])?;
        ensure!(!keys.contains("guest2"), "the loser has a key:\n{keys}");
    }
    scene.reboot(1)?;
    unfence(scene, "guest2")?;
    scene.split(1, false)?;
    scene.connect(1, &VOLUMES)?;
    pacemaker::start_in(scene, 1)?;
    pacemaker::wait_for_both(scene)?;
    scene.passes_check(1)
}

/// The guest with the database loses power while a server is off. The other guest fences it over its last path.
fn lose_server_and_guest(scene: &mut Scene, bench: &mut Bench) -> Result<()> {
    scene.fail_over(|scene| {
        bench.wait_for_commits()?;
        pacemaker::wait_for_resource(scene, 0, "postgres")?;
        scene.guests[0].kill()?;
        pacemaker::wait_for_fence(scene, 0)?;
        pacemaker::wait_for_resource(scene, 1, "postgres")?;
        unfence(scene, "guest1")?;
        bench.connect(scene)
    })?;
    let acknowledged = bench.acknowledged()?;
    pgbench::verify(&mut scene.guests[1], &acknowledged)?;
    scene.say(&format!(
        "the database has all {} transactions",
        acknowledged.len()
    ));
    Ok(())
}

/// The first guest boots without the cluster, and recovers a snapshot that was taken under load.
fn start_clone(scene: &mut Scene, guide: &Guide, bench: &Bench) -> Result<()> {
    let acknowledged = bench.acknowledged()?;
    guide.follow(scene, "Snapshots")?;
    for clone in CLONES {
        scene
            .active()?
            .cli_ok(&["grant", clone, &scene.guests[0].initiator, "rw"])?;
    }
    scene.reboot(0)?;
    scene.connect(0, &CLONES)?;
    with_devices(scene, guide, CLONES)?.follow(scene, "Start a clone")?;
    scene.guests[0].ok("grep 'redo done' /var/log/postgresql/clone.log")?;
    pgbench::verify(&mut scene.guests[0], &acknowledged)?;
    scene.say(&format!(
        "the clone has all {} transactions",
        acknowledged.len()
    ));
    scene.guests[0].ok(&format!(
        "{} && umount /srv/data /srv/wal && udevadm settle && multipath -F && iscsiadm -m node --logout && iscsiadm -m node -o delete",
        as_postgres("pg_ctl stop -D /srv/data/pg")
    )).map(drop)
}

/// The lab's spare computer becomes the second site, and receives a first recovery point.
fn replicate(scene: &mut Scene, guide: &Guide) -> Result<()> {
    let spare = scene.pool.spare()?;
    scene.pool.names_target = false;
    scene.pool.start_computer(spare)?;
    let remote = &scene.pool.computers[spare];
    remote.add_device("d1", "2G")?;
    let invitation = remote.cli_json(&["site", "invite", "home"])?;
    let invitation = invitation["invitation"].as_str().context("an invitation")?;
    let servers = scene
        .pool
        .servers
        .map(|it| format!("{}:3265", scene.pool.network.server_address(it, "front")));
    scene.active()?.cli_ok(&[
        "site",
        "add",
        "remote",
        "--invitation",
        invitation,
        "--advertise",
        &servers.join(","),
    ])?;
    guide.follow(scene, "A second site")?;
    sync(scene)
}

fn sync(scene: &Scene) -> Result<()> {
    let mut sync = scene.active()?.cli(&["replica", "sync", "db"]);
    tools::process::run_within(&mut sync, std::time::Duration::from_secs(600)).map(drop)
}

/// Both servers and the guest with the database lose power. The other guest starts the cluster at the second site.
fn lose_site(scene: &mut Scene, guide: &Guide, bench: &mut Bench) -> Result<String> {
    bench.wait_for_commits()?;
    let acknowledged = bench.acknowledged()?;
    sync(scene)?;
    let (maps, servers) = (VOLUMES.map(|it| scene.map(it)), scene.pool.servers);
    scene.pool.lose_power(&servers, || 0)?;
    scene.guests[1].kill()?;
    guide.follow(scene, "Take over")?;
    let portal = scene.pool.network.server_portal(scene.pool.spare()?);
    scene.guests[0].ok(&format!(
        "iscsiadm -m discovery -t sendtargets -p {portal} && iscsiadm -m node --login"
    ))?;
    for map in maps {
        pacemaker::wait_until(scene, 0, &format!("[ -b {} ]", map?))?;
    }
    pacemaker::start_in(scene, 0)?;
    pacemaker::wait_until(scene, 0, "crm_mon -1 | grep -q 'Current DC: guest1'")?;
    scene.guests[0].ok("pcs quorum unblock --yes")?;
    pacemaker::wait_for_resource(scene, 0, "postgres")?;
    pgbench::verify(&mut scene.guests[0], &acknowledged)?;
    bench.connect(scene)?;
    Ok(format!(
        "none of {} acknowledged transactions is lost; a clone and the second site have recovered",
        acknowledged.len()
    ))
}
