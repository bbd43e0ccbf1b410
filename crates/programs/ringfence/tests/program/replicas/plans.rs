//! The plans of a switch and of a promotion, and the room of a receiving site.

use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::{
    assert_same, await_first_point, empty_site, last_point, pair, problems, promote, refusal, run,
    sees_disks,
};
use crate::common::{Daemon, text, wait_until};
use crate::snapshots::{MIB, PORTAL, TYPE, daemon, fill, holds, log_in, log_out, lun};

/// Site a has sent the first point of group `web`. Its domain has the member vm1, and the volumes `db` and `log` of 16 MiB.
fn sites() -> (Daemon, Daemon) {
    let (a, b) = (daemon("1G", "16M"), empty_site("256M"));
    pair(&a, &b);
    run(&a, "domain create web --volumes db,log");
    run(&a, "domain member add web vm1 --initiator iqn.x:vm1");
    run(&a, "replica create domain:web --to b --every 1d");
    await_first_point(&a, "web");
    (a, b)
}

fn try_to(site: &Daemon, line: &str) -> std::process::Output {
    site.run(&Vec::from_iter(line.split(' ')))
}

#[track_caller]
fn assert_says(site: &Daemon, line: &str, words: &str) {
    let output = try_to(site, line);
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains(words),
        "{line}: {output:?}"
    );
}

#[track_caller]
fn assert_fails(site: &Daemon, line: &str, words: &str) {
    let output = try_to(site, line);
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(words),
        "{line}: {output:?}"
    );
}

/// Creates volumes until not even one of the size of a mailbox fits.
fn use_up(site: &Daemon) {
    let mut count = 0;
    for size in ["64M", "16M", "4M", "1M"] {
        while try_to(site, &format!("volume create filler{count} --size {size}"))
            .status
            .success()
        {
            count += 1;
        }
    }
    assert_fails(site, "volume create last --size 1M", "no space");
}

/// Overwrites `db`, and returns the name of the point with that data.
fn send_new_data(a: &Daemon, byte: u8) -> String {
    let mut guest = log_in(a, "vm1");
    fill(&mut guest, 0, 16 * MIB, byte);
    log_out(a, guest);
    last_point(&run(a, "replica sync web")).to_owned()
}

#[test]
fn a_full_site_is_promoted_as_its_dry_run_said() {
    let (mut a, mut b) = sites();
    run(&b, "replica set web --quorum-device d1");
    let good = send_new_data(&a, 1);
    run(&b, &format!("snapshot hold db@{good}"));
    let mut guest = log_in(&a, "vm1");
    guest.register(lun(1), 0, 0xa, true).unwrap();
    guest.reserve(lun(1), 0xa, TYPE).unwrap();
    log_out(&a, guest);
    send_new_data(&a, 2);
    run(&a, "domain member add web vm2 --initiator iqn.x:vm2");
    run(&a, "fence web vm2");
    run(&a, "replica sync web");
    assert_says(
        &b,
        "replica promote web --force --dry-run --members vm2",
        "vm2 was fenced",
    );
    a.kill();
    b.kill();
    b.restart(&PORTAL);
    use_up(&b);

    assert_fails(&b, "replica set web --drop-points", "the only copy");
    assert_says(&b, "replica set web --keep 2d", "oldest point needs up to");
    for option in [" --dry-run", ""] {
        assert_fails(
            &b,
            &format!("replica promote web --force --at {good}{option}"),
            "more for each copy",
        );
    }
    assert_fails(&b, &format!("replica test web --at {good}"), "full copy");
    assert_says(
        &b,
        "replica promote web --force --dry-run",
        "add --clear-keys",
    );
    let planned = run(&b, "replica promote web --force --dry-run");
    assert!(planned["group"]["role"] == "replica" && !sees_disks(&b));
    let done = promote(&b, "web --force");
    for field in ["point", "fenced", "suspended", "recovered"] {
        assert_eq!(planned[field], done[field], "{field}");
    }
    assert_eq!(run(&b, "domain show web")["quorum"]["device"], "d1");
}

#[test]
fn a_site_that_a_transfer_has_filled_is_promoted_after_a_restart() {
    let (mut a, mut b) = sites();
    send_new_data(&a, 1);
    use_up(&b);
    fill(&mut log_in(&a, "vm1"), 0, 16 * MIB, 2);
    // The room for a comparison is not known beforehand.
    assert_fails(&a, "replica sync web --compare", "--drop-points");
    assert_fails(&a, "replica switch web --dry-run", "--drop-points");
    a.kill();
    b.kill();
    b.restart(&PORTAL);
    promote(&b, "web --force --members vm1");
    assert!(holds(&mut log_in(&b, "vm1"), 0, 16 * MIB, 1));
}

#[test]
fn a_point_that_does_not_fit_is_refused_with_the_room_that_it_needs() {
    let (a, b) = sites();
    send_new_data(&a, 1);
    use_up(&b);
    fill(&mut log_in(&a, "vm1"), 0, 16 * MIB, 2);
    // Only the commands take points.
    run(&a, "replica set web --pause on");
    let [first, second] = [(); 2].map(|()| {
        assert_fails(&a, "replica sync web", "more for each copy");
        let listed = run(&a, "snapshot list db");
        listed.as_array().unwrap().last().unwrap()["uuid"].clone()
    });
    assert_ne!(first, second, "the refused point was offered again");
    run(&b, "volume delete filler0");
    run(&a, "replica sync web");
}

#[test]
fn a_quota_counts_saved_data_and_fewer_points_give_space_back() {
    let (a, b) = sites();
    run(&b, "site set a --quota 40M");
    let first = send_new_data(&a, 1);
    run(&b, "site set a --quota none");
    run(&b, &format!("snapshot hold db@{first}"));
    send_new_data(&a, 2);
    let store_bytes = || {
        run(&b, "volume show db")["snapshots"]["store_bytes"]
            .as_u64()
            .unwrap()
    };
    assert!(store_bytes() > 16 * MIB as u64);
    assert_fails(&b, "replica set web --keep 2d --drop-points", "is held");
    assert_eq!(run(&b, "replica show web")["keep_s"], 86_400);
    assert_fails(
        &a,
        "replica set web --pause on --add db",
        "its fence domain",
    );
    assert_eq!(run(&a, "replica show web")["paused"], false);
    run(&b, &format!("snapshot release db@{first}"));
    run(&b, "replica set web --keep none");
    wait_until("the store shrinks", || store_bytes() < 16 * MIB as u64);
}

#[test]
fn a_site_without_room_for_old_data_receives_after_it_has_dropped_its_points() {
    let (a, b) = sites();
    send_new_data(&a, 1);
    use_up(&b);
    assert_fails(&a, "replica set web --drop-points", "at site b");
    run(&a, "replica sync web");
    assert_says(&b, "replica set web --drop-points", "no recovery point");
    assert_fails(&b, "replica promote web --force", "no complete copy");
    let point = send_new_data(&a, 2);
    run(&b, "replica promote web --force --dry-run");
    b.add_device("d2", "256M");
    assert_same([&a, &b], &format!("db@{point}"));
}

#[test]
fn a_switch_is_refused_while_the_old_site_serves_and_warns_of_the_way_back() {
    let (a, b) = sites();
    b.add_device("d2", "256M");
    run(&b, "replica set web --quorum-device d2");
    assert!(run(&a, "replica switch web --dry-run")["warnings"].is_null());
    run(&b, "device evacuate d2");
    run(&b, "device remove d2");
    let planned = refusal(&a, "replica switch web --dry-run");
    assert!(planned.contains("--quorum-device"), "{planned}");
    assert_fails(&a, "replica switch web", "--quorum-device");
    assert_eq!(run(&a, "replica show web")["role"], "primary");
    for site in [&a, &b] {
        assert!(problems(site).contains(&"replica-lacks:web".to_owned()));
    }
    assert_eq!(run(&b, "replica set web --no-quorum")["lacks"], json!([]));

    run(&a, "site listen none");
    wait_until("the port is closed", || {
        run(&a, "replica switch web --dry-run")["warnings"]
            .to_string()
            .contains("switch back")
    });
    assert_says(&a, "replica switch web", "switch back");
}

#[test]
fn schedules_are_suspended_while_their_site_is_the_replica() {
    let (a, b) = sites();
    for subject in ["log", "domain:web"] {
        run(
            &a,
            &format!("snapshot schedule {subject} --every 365d --keep 2"),
        );
    }
    for (from, is_suspended) in [(&a, true), (&b, false)] {
        run(from, "replica switch web");
        let all = run(&a, "snapshot schedule");
        assert_eq!(all[1]["domain"], "web", "{all}");
        for schedule in all.as_array().unwrap() {
            assert_eq!(schedule["suspended"] == true, is_suspended, "{all}");
        }
    }
}

#[test]
fn a_member_without_a_chap_account_is_a_lack() {
    let (a, b) = sites();
    let add = |site: &Daemon, member: &str| {
        let file = site.path("secret");
        std::fs::write(&file, format!("the-secret-of-{member}")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        run(
            site,
            &format!(
                "chap add {member} --secret-file {} --initiator iqn.x:{member}",
                text(&file)
            ),
        );
    };
    add(&a, "vm1");
    add(&b, "vm2");
    assert_says(&a, "replica sync web", "no CHAP account for iqn.x:vm1");
    add(&b, "vm1");
    assert_eq!(run(&a, "replica sync web")["lacks"], json!([]));
}

#[test]
fn an_older_point_has_its_names_and_members_and_is_served_without_a_lost_volume_on_request() {
    let (a, b) = sites();
    let first = last_point(&run(&b, "replica show web")).to_owned();
    run(&b, &format!("snapshot hold db@{first}"));
    let naa = run(&a, "volume show db")["naa"].clone();
    for line in [
        "domain volume remove web db",
        "volume delete db --force --snapshots",
        "volume create db --size 8M",
        "domain volume add web db",
        "domain member add web vm2 --initiator iqn.x:vm2",
        "domain member remove web vm1",
        "replica sync web",
    ] {
        run(&a, line);
    }
    run(&b, &format!("snapshot delete log@{first}"));
    let promote = format!("replica promote web --force --at {first}");
    assert_fails(&b, &promote, "--without-lost");
    assert_says(
        &b,
        &format!("{promote} --without-lost --members vm1"),
        "lost 1 of its 2 volumes",
    );
    assert_eq!(
        run(&b, "replica show web")["members"],
        json!(["vm1", "vm2"])
    );
    assert_eq!(run(&b, "replica show web")["volumes"], json!(["db"]));
    assert_eq!(run(&b, "volume show db")["naa"], naa);
    assert_eq!(run(&b, "volume show log")["replica_of"], "a");
}

#[test]
fn a_volume_that_is_known_to_have_left_is_not_promoted_and_another_is_a_conflict() {
    let (a, b) = sites();
    run(&a, "volume create third --size 1M");
    run(&a, "domain volume add web third");
    run(&a, "replica sync web");
    let promote = format!(
        "replica promote web --force --at {}",
        last_point(&run(&b, "replica show web"))
    );
    run(&a, "domain volume remove web third");
    for _ in 0..2 {
        run(&a, "replica sync web");
    }
    run(&a, "replica set web --pause on");
    run(&a, "domain volume remove web log");
    assert_fails(&b, &promote, "site a still has it");
    let promoted = run(&b, &format!("{promote} --without-lost"));
    assert_eq!(promoted["group"]["volumes"], json!(["db", "log"]));
    run(&a, "replica rejoin web");
    wait_until("the rollbacks", || {
        ["db", "log"]
            .iter()
            .all(|it| run(&b, &format!("volume show {it}"))["snapshots"]["rollback"].is_null())
    });
    assert_fails(&b, "replica sync web", "replica adopt");
    let is_conflict = || problems(&a).contains(&"replica-conflict:web".to_owned());
    assert!(is_conflict());
    run(&a, "replica adopt log --from b");
    run(&b, "replica sync web");
    assert!(!is_conflict());
}

#[test]
fn a_new_group_names_the_room_of_clones_and_a_drill_spares_what_was_kept() {
    let (a, b) = (daemon("2G", "8M"), empty_site("2G"));
    pair(&a, &b);
    run(&a, "volume create gold --size 8M --thin");
    run(&a, "grant gold * rw");
    let mut guest = log_in(&a, "vm1");
    guest.clear_unit_attentions(lun(2)).unwrap();
    fill(&mut guest, 2, MIB, 1);
    run(&a, "snapshot create gold@base");
    run(&a, "volume create copy --from gold@base --thin");
    assert_says(
        &a,
        "replica create gold,copy --to b --every 1d",
        "will take 2",
    );
    run(&a, "replica sync gold");

    run(&b, "replica test gold");
    run(&b, "volume rename gold-test rescued");
    run(&b, "snapshot create copy-test@mine");
    assert_fails(&b, "replica test gold --end", "copy-test has snapshots");
    assert_says(&b, "replica test gold --end --force", "copy-test");
    run(&b, "volume show rescued");

    run(&a, "tenant create acme --quota 64M");
    run(&a, "volume create acme/data --size 8M");
    assert_fails(&a, "replica create acme/data --to b", "belongs to a tenant");
}

/// Site a has sent the first point of group `db`. It has the thin volumes `db` of 16 MiB, which is full, and `log` of 32 MiB.
fn thin_sites() -> (Daemon, Daemon) {
    let (a, b) = (empty_site("256M"), empty_site("256M"));
    pair(&a, &b);
    for (name, size) in [("db", "16M"), ("log", "32M")] {
        run(&a, &format!("volume create {name} --size {size} --thin"));
        run(&a, &format!("grant {name} * rw"));
    }
    for (site, left_mib) in [(&a, 83), (&b, 91)] {
        let size_mib = run(site, "pool space")["size_bytes"].as_u64().unwrap() >> 20;
        run(
            site,
            &format!(
                "volume create filler --lun 9 --size {}M",
                size_mib - left_mib
            ),
        );
    }
    overwrite(&a, 0, 16, 1);
    run(&a, "replica create db,log --to b --every 1d");
    await_first_point(&a, "db");
    (a, b)
}

fn overwrite(site: &Daemon, number: u16, mib: usize, byte: u8) {
    let mut guest = log_in(site, "vm1");
    fill(&mut guest, number, mib * MIB, byte);
    log_out(site, guest);
}

#[test]
fn a_thin_primary_gives_up_its_point_for_another_volume_while_the_other_site_is_down() {
    let (a, mut b) = thin_sites();
    b.kill();
    overwrite(&a, 0, 16, 2);
    overwrite(&a, 1, 32, 3);
    assert_says(&a, "snapshot list db", "lost");
    b.restart(&PORTAL);
    for site in [&a, &b] {
        run(site, "volume delete filler");
    }
    let point = last_point(&run(&a, "replica sync db")).to_owned();
    assert_same([&a, &b], &format!("db@{point}"));
}

#[test]
fn points_leave_thin_replicas_their_room_unless_the_pool_is_overcommitted() {
    let (mut a, b) = thin_sites();
    let dry_run = "replica promote db --force --dry-run";
    overwrite(&a, 0, 16, 2);
    run(&a, "replica sync db");
    overwrite(&a, 0, 16, 3);
    assert_fails(&a, "replica sync db", "has promised to its volumes");
    assert_fails(&a, "replica sync db", "Waiting does not help");
    assert!(!run(&b, dry_run).to_string().contains("promised to thin"));
    run(&b, "pool set --overcommit 110%");
    run(&a, "replica sync db");
    a.kill();
    assert_says(&b, dry_run, "promised to thin volumes");
    promote(&b, "db --force");
    run(&b, "replica set db --keep none");
    run(&b, "grant db * rw");
    run(&b, "grant log * rw");
    overwrite(&b, 1, 32, 4);
}
