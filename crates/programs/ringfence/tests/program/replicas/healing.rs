//! Replicas that are damaged or lost, and volumes that would stop their group.

use serde_json::json;

use super::{
    assert_same, await_first_point, empty_site, failure, last_point, pair, problems, refusal, run,
};
use crate::clones::rot;
use crate::common::{Daemon, wait_until};
use crate::snapshots::{MIB, PORTAL, connect, daemon, fill, holds, log_in, log_out, lun};

/// The group `db` has arrived with the volumes `db` and `log` of 4 MiB. The first MiB of each has data.
fn replicated() -> (Daemon, Daemon) {
    let (a, b) = (daemon("2G", "4M"), empty_site("300M"));
    pair(&a, &b);
    let mut guest = log_in(&a, "vm1");
    (0..2).for_each(|number| fill(&mut guest, number, MIB, 1));
    log_out(&a, guest);
    run(&a, "replica create db,log --to b --every 1d");
    await_first_point(&a, "db");
    run(&a, "replica sync db");
    (a, b)
}

fn sync_and_compare(a: &Daemon, b: &Daemon, volume: &str) {
    let group = run(a, "replica sync db");
    assert_same([a, b], &format!("{volume}@{}", last_point(&group)));
}

#[test]
fn a_replica_follows_checksums_and_its_damage_is_sent_again() {
    let (a, b) = replicated();
    rot(&b, "db", 0, 5000);
    for corrected in [MIB, 0] {
        assert_eq!(
            run(&a, "replica sync db --compare")["corrected_bytes"],
            corrected
        );
    }

    // The new checksums must not vouch for earlier damage.
    rot(&b, "db", 0, 5000);
    run(&a, "volume set db --checksums on");
    sync_and_compare(&a, &b, "db");
    wait_until("the replica's checksums", || {
        run(&b, "volume show db")["checksums"]["computing"] == false
    });

    rot(&b, "db", 0, 5000);
    rot(&b, "db", 0, 3 * MIB as u64);
    let advice = failure(&b, 1, "volume verify db");
    assert!(advice.contains("replica sync"), "{advice}");
    assert!(refusal(&b, "volume verify db --repair --believe d1").contains("is a replica"));
    let is_damaged = || {
        run(&b, "replica show db")["lacks"]
            .to_string()
            .contains("damaged blocks")
    };
    assert!(is_damaged());
    let planned = run(&b, "replica promote db --force --dry-run");
    assert_eq!(planned["point"]["damaged"], true, "{planned}");
    sync_and_compare(&a, &b, "db");
    assert!(!is_damaged(), "{}", run(&b, "volume show db"));

    wait_until("only a warning about the older points", || {
        let health = String::from_utf8(b.run(&["health", "--json"]).stdout).unwrap();
        health.contains("older points") && !health.contains("critical")
    });

    // A comparison must not replace the last intact copy of a block.
    wait_until("the primary's checksums", || {
        run(&a, "volume show db")["checksums"]["computing"] == false
    });
    rot(&a, "db", 0, 5000);
    run(&a, "replica sync db --compare");
    let point = format!("db@{}", last_point(&run(&b, "replica show db")));
    let image = b.run(&["snapshot", "send", &point, "-", "--format", "raw"]);
    assert!(
        image.stdout.starts_with(&vec![1; MIB]),
        "{}",
        String::from_utf8_lossy(&image.stderr)
    );
}

#[test]
fn a_switch_is_refused_while_the_replica_has_damage_that_no_point_can_heal() {
    let (a, b) = replicated();
    b.add_device("d2", "300M");
    run(&b, "volume add-copy db");
    wait_until("the replica's checksums", || {
        run(&b, "volume show db")["checksums"]["computing"] == false
    });
    // A block cannot be overwritten while a detached copy may have it intact.
    wait_until("the failure of d2", || {
        b.run(&["device", "fail", "d2"]).status.success()
    });
    rot(&b, "db", 0, 5000);
    failure(&b, 1, "volume verify db");
    for option in [" --dry-run", ""] {
        let refused = refusal(&a, &format!("replica switch db{option}"));
        assert!(
            refused.contains("volume db has damaged blocks"),
            "{refused}"
        );
    }
    assert_eq!(run(&a, "replica show db")["role"], "primary");
}

#[test]
fn a_volume_that_does_not_fit_is_named_and_a_replaced_one_is_reported() {
    let (a, b) = replicated();
    run(&a, "volume delete log --snapshots --force");
    run(&a, "replica sync db");
    run(&a, "volume create log --size 500M");
    assert_eq!(problems(&a), ["replica-incomplete:db"]);
    let warnings = run(&a, "replica switch db --dry-run")["warnings"].to_string();
    assert!(warnings.contains("--add log"), "{warnings}");
    run(&a, "replica set db --add log");
    let refused = refusal(&a, "replica sync db");
    assert!(refused.contains("cannot store volume log"), "{refused}");
    run(&a, "replica set db --remove log");
    assert_eq!(run(&a, "replica sync db")["volumes"], json!(["db"]));
    assert_eq!(run(&b, "volume show log")["size_bytes"], 4 * MIB);
    assert_eq!(problems(&a), [""; 0]);
}

#[test]
fn a_lost_replica_is_created_again_and_a_thick_one_becomes_thin() {
    let (mut a, mut b) = replicated();
    b.add_device("d2", "300M");
    b.add_device("d3", "300M");
    run(&b, "volume migrate log --to d3");
    let device = run(&b, "device show d3");
    wait_until("the failure of d3", || {
        b.run(&["device", "fail", "d3", "--force"]).status.success()
    });
    let refused = refusal(&a, "replica sync db");
    assert!(refused.contains("replica log cannot be used"), "{refused}");
    a.kill();
    b.terminate();
    std::fs::remove_file(device["path"].as_str().unwrap()).unwrap();
    b.restart(&PORTAL);
    let refused = refusal(&b, "volume delete log --snapshots --force");
    assert!(refused.contains("the only copy"), "{refused}");
    a.restart(&PORTAL);
    wait_until("the advice for the lost replica", || {
        let output = a.run(&["replica", "sync", "db"]);
        String::from_utf8_lossy(&output.stderr).contains("volume delete log --snapshots --force")
    });
    refusal(&b, "volume delete log --snapshots");
    run(&b, "volume delete log --snapshots --force");
    sync_and_compare(&a, &b, "log");

    refusal(&b, "volume delete db --snapshots --force");
    let refused = refusal(&b, "volume migrate db --thin");
    assert!(refused.contains("replica set GROUP --thin"), "{refused}");
    run(&b, "replica set db --thin");
    run(&a, "replica sync db");
    run(&b, "volume delete db --snapshots --force");
    sync_and_compare(&a, &b, "db");
    assert_eq!(run(&b, "volume show db")["thin"], true);

    a.kill();
    b.terminate();
    b.restart(&PORTAL);
    let refused = refusal(&b, "volume delete log --snapshots --force");
    assert!(refused.contains("the only copy"), "{refused}");
}

#[test]
fn a_rebuilt_volume_gets_its_old_replica_only_after_an_adoption() {
    let (a, b) = replicated();
    let old = run(&a, "volume show db");
    let [naa, serial] = ["naa", "serial"].map(|field| old[field].as_str().unwrap());
    run(&b, "replica remove db");
    let refused = refusal(&a, "replica switch db --dry-run");
    assert!(refused.contains("replica sync db"), "{refused}");
    run(&a, "replica sync db");
    run(&a, "replica remove db");
    run(&b, "replica remove db");
    run(&a, "volume delete db --force");
    run(
        &a,
        &format!("volume create db --size 4M --naa {naa} --serial {serial}"),
    );
    let refused = refusal(&a, "replica create db --to b");
    assert!(refused.contains("replica adopt db --from a"), "{refused}");
    run(&b, "volume rename db kept");
    let kept = run(&b, "replica adopt kept --from a");
    run(&a, "replica create db --to b --every 1d");
    run(&a, "replica sync db");
    assert_eq!(run(&b, "volume show db")["uuid"], kept["uuid"]);
    // An old point of the same second may have the name that the primary has chosen.
    let point = format!("db@{}", last_point(&run(&b, "replica show db")));
    let image = b.run(&["snapshot", "send", &point, "-", "--format", "raw"]);
    assert!(image.stdout == vec![0; 4 * MIB], "{point} has old data");
}

#[test]
fn the_job_has_the_name_of_a_changed_volume_and_its_pause_is_shown() {
    let (mut a, _b) = replicated();
    // This transfer would take more than five minutes.
    run(&a, "volume grow log +28M");
    run(&a, "replica set db --rate 100K --compress off");
    fill(&mut log_in(&a, "vm1"), 1, 32 * MIB, 2);
    let mut sync = a.cli(&["replica", "sync", "db"]).spawn().unwrap();
    wait_until("the job", || {
        let jobs = run(&a, "job list");
        jobs.as_array()
            .unwrap()
            .iter()
            .any(|job| job["job"] == "send" && job["volume"] == "log")
    });
    run(&a, "job pause log");
    assert_eq!(run(&a, "replica show db")["paused"], true);
    run(&a, "replica set db --pause on --rate none");
    assert!(!sync.wait().unwrap().success());

    a.kill();
    a.restart(&PORTAL);
    let group = || run(&a, "replica show db");
    wait_until("a call", || group()["contact"].is_string());
    let warnings = run(&a, "replica switch db --dry-run")["warnings"].to_string();
    assert!(warnings.contains("paused"), "{warnings}");
    assert!(
        group()["paused"] == true && group()["sent_bytes"] == 0,
        "{}",
        group()
    );
    run(&a, "replica set db --pause off");
    wait_until("the transfer", || group()["sent_bytes"] != 0);
}

fn first_mib(site: &Daemon, point: &str) -> Vec<u8> {
    let image = site.run(&[
        "snapshot",
        "send",
        &format!("db@{point}"),
        "-",
        "--format",
        "raw",
    ]);
    assert!(
        image.status.success(),
        "{}",
        String::from_utf8_lossy(&image.stderr)
    );
    image.stdout[..MIB].to_vec()
}

#[test]
fn a_comparison_without_checksums_names_the_range_and_holds_the_other_version() {
    let (a, b) = replicated();
    let good = last_point(&run(&b, "replica show db")).to_owned();
    rot(&a, "db", 0, 5000);
    let group = run(&a, "replica sync db --compare");
    // The primary has no version of an unreadable block to send, so the replica keeps its own.
    assert_eq!(
        first_mib(&b, last_point(&group)) == vec![1; MIB],
        !damage::is_rot()
    );
    let disputed = &group["disputed"][0];
    assert!(
        disputed["volume"] == "db"
            && disputed["offset_bytes"] == 0
            && disputed["length_bytes"] == MIB,
        "{disputed}"
    );
    assert_eq!(run(&b, &format!("snapshot show db@{good}"))["held"], true);
    assert!(first_mib(&b, &good) == vec![1; MIB]);
}

#[test]
fn the_primary_fetches_a_lost_block_only_if_the_replica_has_its_present_version() {
    let (a, b) = replicated();
    run(&a, "volume set db --checksums on");
    for site in [&a, &b] {
        wait_until("the checksums", || {
            run(site, "volume show db")["checksums"]["computing"] == false
        });
        run(&a, "replica sync db");
    }
    let mut guest = log_in(&a, "vm1");
    rot(&a, "db", 0, 5000);
    guest
        .write(lun(0), 0, vec![1; 4096].into(), 512, false)
        .unwrap();
    let group = run(&a, "replica sync db");
    assert!(first_mib(&b, last_point(&group)) == vec![1; MIB] && holds(&mut guest, 0, MIB, 1));

    fill(&mut guest, 0, MIB, 2);
    rot(&a, "db", 0, 5000);
    run(&a, "replica sync db");
    failure(&a, 1, "volume verify db");
}

#[test]
fn protection_follows_a_volume_to_its_replica() {
    let (a, b) = replicated();
    run(&a, "volume set db --protected");
    run(&a, "replica switch db");
    assert!(refusal(&b, "volume delete db --snapshots --force").contains("is protected"));
    run(&b, "volume set db --protected off");
    run(&b, "replica sync db");
    assert_ne!(run(&a, "volume show db")["protected"], true);
}

#[test]
#[ignore = "needs more than 10 s for the time limit of a site"]
fn a_start_with_wait_for_sites_serves_nothing_until_the_other_site_answers() {
    let (mut a, mut b) = replicated();
    a.terminate();
    b.terminate();
    a.restart(&[&PORTAL[..], &["--wait-for-sites"]].concat());
    wait_until("the time limit", || {
        run(&a, "replica show db")["unconfirmed"] == true
    });
    let mut guest = connect(&a, "vm1");
    let mut is_ready = || (0..5).any(|_| guest.read(lun(0), 0, 1, 512).is_ok());
    assert!(!is_ready());
    b.restart(&PORTAL);
    wait_until("the volume", is_ready);
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    a_replica_follows_checksums_and_its_damage_is_sent_again,
    #[ignore = "needs root and FUSE"]
    a_switch_is_refused_while_the_replica_has_damage_that_no_point_can_heal,
    #[ignore = "needs root and FUSE"]
    a_comparison_without_checksums_names_the_range_and_holds_the_other_version,
    #[ignore = "needs root and FUSE"]
    the_primary_fetches_a_lost_block_only_if_the_replica_has_its_present_version,
}

::damage::also_unreadable! {
    late:
    #[ignore = "needs root and FUSE"]
    the_primary_fetches_a_lost_block_only_if_the_replica_has_its_present_version,
}
