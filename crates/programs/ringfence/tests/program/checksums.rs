//! The settings of checksums and the pool's schedule of verifications. The step `checksums` damages data.

use initiator::nvme_host::commands;
use nvme::Status;
use serde_json::{Value, json};

use crate::clones::rot;
use crate::common::{Daemon, events, text, wait_until};
use crate::nvme_commands;
use crate::snapshots::{MIB, connect, fill, log_out, lun};

fn pool_of_two() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "256M");
    daemon.add_device("d2", "256M");
    daemon
}

fn run(daemon: &Daemon, line: &str) -> Value {
    daemon.json(&Vec::from_iter(line.split(' ')))
}

fn with_checksums(daemon: &Daemon) -> Vec<String> {
    let volumes = run(daemon, "volume list");
    let volumes = volumes.as_array().unwrap().iter();
    let chosen = volumes.filter(|it| it["checksums"].is_object());
    chosen
        .map(|it| it["name"].as_str().unwrap().to_owned())
        .collect()
}

fn cache_bytes(daemon: &Daemon) -> u64 {
    run(daemon, "pool show")["checksums"]["cache_bytes"]
        .as_u64()
        .unwrap()
}

#[test]
fn only_a_chosen_size_of_the_cache_is_stored() {
    let daemon = pool_of_two();
    let default = cache_bytes(&daemon);
    for (size, bytes, stored) in [
        ("256M", 256 << 20, json!(256 << 20)),
        ("0", default, json!(null)),
    ] {
        run(&daemon, &format!("pool set --checksum-cache {size}"));
        assert_eq!(cache_bytes(&daemon), bytes);
        assert_eq!(
            run(&daemon, "pool backup -")["checksum_cache_bytes"],
            stored
        );
    }
}

#[test]
fn the_default_applies_to_new_mirrors_and_a_backup_keeps_every_choice() {
    let daemon = pool_of_two();
    let cache_bytes = cache_bytes(&daemon);
    assert_eq!(
        run(&daemon, "pool show")["checksums"],
        json!({"default": "mirrored", "withheld": false, "cache_bytes": cache_bytes, "verify_every_s": 30 * 86_400})
    );
    run(&daemon, "volume create single --size 1M");
    run(
        &daemon,
        "volume create plain --size 1M --copies 2 --no-checksums",
    );
    assert_eq!(run(&daemon, "pool backup -")["version"], 1);
    run(
        &daemon,
        "volume create mirror --size 1M --copies 2 --verify-every never",
    );
    run(&daemon, "volume create chosen --size 1M --checksums");
    run(&daemon, "volume create later --size 1M");
    assert!(
        daemon
            .run(&["volume", "add-copy", "later"])
            .status
            .success()
    );
    run(
        &daemon,
        "pool set --checksums off --checksum-cache 1M --verify-every 7d",
    );
    run(&daemon, "volume create after --size 1M --copies 2");
    run(
        &daemon,
        "volume create scheduled --size 1M --copies 2 --verify-every 9d",
    );
    run(
        &daemon,
        "volume create declined --size 1M --copies 2 --verify-every 9d --checksums=off",
    );
    let chosen = ["mirror", "chosen", "later", "scheduled"];
    assert_eq!(with_checksums(&daemon), chosen);
    assert!(
        daemon
            .fails(2, &["pool", "set", "--checksum-cache", "4K"])
            .contains("256 KiB")
    );

    let (backup, file, new) = (
        run(&daemon, "pool backup -"),
        daemon.path("pool.json"),
        pool_of_two(),
    );
    assert_eq!(backup["version"], 3);
    std::fs::write(&file, backup.to_string()).unwrap();
    new.json(&["pool", "restore", text(&file), "--yes"]);
    assert_eq!(with_checksums(&new), chosen);
    assert_eq!(
        run(&new, "pool show")["checksums"],
        run(&daemon, "pool show")["checksums"]
    );
    assert_eq!(run(&new, "volume show mirror")["verify"], Value::Null);
    let verify = &run(&new, "volume set mirror --verify-every pool")["verify"];
    assert_eq!(
        (&verify["every_s"], &verify["of_pool"]),
        (&json!(7 * 86_400), &json!(true))
    );
}

#[test]
fn the_pools_schedule_repairs_what_nobody_reads_and_leaves_other_schedules_alone() {
    let daemon = pool_of_two();
    run(&daemon, "volume create db --size 1M --copies 2");
    run(
        &daemon,
        "volume create exempt --size 1M --copies 2 --verify-every never",
    );
    run(&daemon, "volume create single --size 1M");
    run(
        &daemon,
        "volume create own --size 1M --copies 2 --verify-every 30d",
    );
    rot(&daemon, "db", 1, 5000);
    run(&daemon, "pool set --verify-every 1s");
    let runs = |volume: &str| {
        let mut all = events(&daemon, "volume-verified");
        all.retain(|it| it["volume"] == volume);
        all
    };
    wait_until("two runs", || runs("db").len() >= 2);
    assert_eq!(runs("db")[0]["repaired_bytes"], 4096);
    assert_eq!(runs("db")[1]["mismatched_bytes"], 0);
    assert_eq!(
        ["exempt", "single", "own"].map(|it| runs(it).len()),
        [0, 0, 1]
    );
    assert!(run(&daemon, "volume show db")["verify"]["last"].is_string());
}

#[test]
fn an_nvme_host_gets_a_read_error_until_the_damage_is_accepted() {
    let daemon = nvme_commands::daemon();
    run(&daemon, "volume set v --checksums on");
    wait_until("the checksums", || {
        run(&daemon, "volume show v")["checksums"]["computing"] == false
    });
    let mut host = nvme_commands::host(&daemon, nvme_commands::VM1);
    assert_eq!(
        nvme_commands::write(&mut host.io, 0, &[1; 16384]),
        Status::SUCCESS
    );
    rot(&daemon, "v", 0, 5000);
    let mut read = || nvme_commands::status(host.io.execute(commands::read(1, 0, 32), &[]));
    assert_eq!(read(), Status::READ_ERROR);
    run(&daemon, "snapshot create v@s");
    let snapshot = run(&daemon, "snapshot show v@s");
    assert!(snapshot["reason"].as_str().unwrap().contains("DAMAGED"));
    run(&daemon, "snapshot delete v@s");
    let advice = "ringfence volume verify v --repair --believe DEVICE";
    assert!(
        String::from_utf8_lossy(&daemon.run(&["volume", "verify", "v"]).stderr).contains(advice)
    );
    assert!(
        daemon
            .run(&["volume", "verify", "v", "--repair", "--believe", "d1"])
            .status
            .success()
    );
    assert_eq!(read(), Status::SUCCESS);
    assert_eq!(run(&daemon, "volume show v")["damaged"], Value::Null);
}

#[test]
fn a_tenant_chooses_checksums_at_creation_and_learns_of_its_damage() {
    let daemon = pool_of_two();
    run(&daemon, "tenant create acme --quota 100M");
    run(
        &daemon,
        "--tenant acme volume create db --size 1M --checksums",
    );
    let off = [
        "--tenant",
        "acme",
        "volume",
        "set",
        "db",
        "--checksums",
        "off",
    ];
    assert!(daemon.fails(6, &off).contains("a tenant cannot"));
    rot(&daemon, "acme/db", 0, 5000);
    assert_eq!(
        daemon.run(&["volume", "verify", "acme/db"]).status.code(),
        Some(1)
    );
    assert_eq!(
        run(&daemon, "--tenant acme volume show db")["damaged"],
        json!([{"volume": "db", "offset_bytes": 4096, "length_bytes": 4096}])
    );
    let health = daemon.run(&["--tenant", "acme", "health"]);
    let said = String::from_utf8_lossy(&health.stdout);
    assert!(said.contains("4 KiB at byte 4096 of db"), "{said}");
    let off = run(&daemon, "volume set acme/db --checksums off");
    assert!(off["warnings"][0].as_str().unwrap().contains("byte 4096"));
}

/// Fills the first MiB of the volume `db`, which has LUN 0.
fn fill_db(daemon: &Daemon, byte: u8) {
    run(daemon, "grant db * rw");
    let mut guest = connect(daemon, "guest");
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, MIB, byte);
    log_out(daemon, guest);
}

#[test]
fn a_damaged_snapshot_is_sent_and_rolled_back_only_on_request() {
    let daemon = pool_of_two();
    run(&daemon, "volume create db --size 1M --checksums");
    fill_db(&daemon, 1);
    run(&daemon, "snapshot create db@s");
    rot(&daemon, "db", 0, 5000);
    fill_db(&daemon, 2);
    let damage =
        json!([{"volume": "db", "snapshot": "s", "offset_bytes": 4096, "length_bytes": 4096}]);
    wait_until("the damage is listed", || {
        run(&daemon, "volume show db")["damaged"] == damage
    });
    let said = |code, line: &str| {
        let output = daemon.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };

    let image = daemon.path("s.raw");
    let send = format!("snapshot send db@s {} --format raw", text(&image));
    assert!(said(1, &send).contains("--skip-damaged"));
    assert!(said(0, &format!("{send} --skip-damaged")).contains("byte 4096 of db@s"));
    let mut expected = vec![1; MIB];
    expected[4096..8192].copy_from_slice(&b"ringfence: this block was lost.\n".repeat(128));
    assert!(std::fs::read(image).unwrap() == expected);
    let image = daemon.path("s.qcow2");
    said(
        0,
        &format!("snapshot send db@s {} --skip-damaged", text(&image)),
    );
    let verified = format!("{:?}", daemon.run(&["snapshot", "verify", text(&image)]));
    let received = format!(
        "{:?}",
        pool_of_two().run(&["snapshot", "receive", "db", text(&image)])
    );
    for output in [verified, received] {
        assert!(output.contains("the first at byte 4096"), "{output}");
    }

    assert_eq!(
        run(&daemon, "snapshot rollback db@s --dry-run")["damaged"],
        damage
    );
    let rollback = "snapshot rollback db@s --no-undo --yes";
    assert!(said(6, rollback).contains("--accept-damage"));
    assert!(said(0, &format!("{rollback} --accept-damage")).contains("byte 4096 of db@s"));
    let warnings = run(&daemon, "volume set db --checksums off")["warnings"].to_string();
    assert!(
        warnings.contains("this block was lost") && warnings.contains("byte 4096 of db,"),
        "{warnings}"
    );
}

#[test]
fn a_rollback_without_undo_finds_unknown_damage_before_it_changes_anything() {
    for (checksums, words) in [("off", "checksum"), ("on", "--accept-damage")] {
        let daemon = Daemon::start();
        daemon.add_device("d1", "256M");
        run(&daemon, &format!("pool set --checksums {checksums}"));
        run(&daemon, "volume create db --size 1M");
        fill_db(&daemon, 0x5a);
        run(&daemon, "snapshot create db@s");
        fill_db(&daemon, 2);
        rot_first_block_of(&daemon, 0x5a);
        let output = daemon.run(&["snapshot", "rollback", "db@s", "--no-undo", "--yes"]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(words),
            "{output:?}"
        );
        let dry_run = daemon.run(&["snapshot", "rollback", "db@s", "--dry-run"]);
        assert!(checksums == "on" || !dry_run.status.success());
        run(&daemon, "snapshot create db@now");
        let image = daemon.path("now.raw");
        let send = [
            "snapshot",
            "send",
            "db@now",
            text(&image),
            "--format",
            "raw",
        ];
        assert!(daemon.run(&send).status.success());
        assert!(std::fs::read(image).unwrap() == vec![2; MIB]);
    }
}

/// Damages the first block of the device `d1` that is full of this byte.
fn rot_first_block_of(daemon: &Daemon, byte: u8) {
    let device = run(daemon, "device show d1");
    let path = device["path"].as_str().unwrap();
    let block = std::fs::read(path)
        .unwrap()
        .chunks(4096)
        .position(|it| it == [byte; 4096]);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let at = block.unwrap() as u64 * 4096;
    std::os::unix::fs::FileExt::write_all_at(&file, &[0], at).unwrap();
    if let damage::Damage::Unreadable(delay) = damage::kind() {
        daemon.make_unreadable("d1", at, delay);
    }
}

#[test]
fn turning_checksums_off_says_that_a_shared_slab_keeps_them() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    for name in ["db", "other"] {
        run(
            &daemon,
            &format!("volume create {name} --size 1M --thin --checksums"),
        );
    }
    fill_db(&daemon, 0x5a);
    rot_first_block_of(&daemon, 0x5a);
    let is_clean = |name| daemon.run(&["volume", "verify", name]).status.success();
    assert!(is_clean("other") && !is_clean("db"));
    let warnings = run(&daemon, "volume set db --checksums off")["warnings"].to_string();
    assert!(
        warnings.contains("still cannot be read") && !warnings.contains("as if they were good"),
        "{warnings}"
    );
    daemon.run(&["volume", "verify", "db", "--repair", "--believe", "d1"]);
    assert!(is_clean("db"));
}

#[test]
fn damage_is_not_given_up_unnoticed_while_a_copy_is_detached() {
    let daemon = pool_of_two();
    daemon.add_device("d3", "256M");
    run(&daemon, "volume create db --size 1M --copies 2 --on d1,d2");
    (0..2).for_each(|copy| rot(&daemon, "db", copy, 5000));
    daemon.fail_device("d2");
    for (line, code, words) in [
        ("volume verify db", 1, "bring its device back first"),
        ("volume set db --checksums off", 6, "detached copy on d2"),
        ("volume remove-copy db --on d2", 0, "byte 4096 of db"),
    ] {
        let output = daemon.run(&Vec::from_iter(line.split(' ')));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && said.contains(words),
            "{line}: {output:?}"
        );
    }
}

#[test]
fn replacing_a_failed_device_names_the_blocks_that_only_it_may_have() {
    replace_beside_damage(true);
    replace_beside_damage(false);
}

fn replace_beside_damage(is_known: bool) {
    let daemon = pool_of_two();
    daemon.add_device("d3", "256M");
    let volume = run(&daemon, "volume create db --size 1M --copies 2 --on d1,d2");
    fill_db(&daemon, 1);
    let old = volume["plexes"][1]["devices"][0].as_str().unwrap();
    daemon.fail_device(old);
    rot(&daemon, "db", 0, 5000);
    if is_known {
        assert!(!daemon.run(&["volume", "verify", "db"]).status.success());
    }
    daemon.add_device("d4", "256M");
    let output = daemon.run(&["device", "replace", old, "d4"]);
    let names_it = String::from_utf8_lossy(&output.stderr).contains("byte 4096 of db");
    assert!(output.status.success() && names_it, "{output:?}");
}

#[test]
fn volume_show_advises_a_higher_dirty_limit_while_writes_wait_for_the_log() {
    let daemon = pool_of_two();
    run(&daemon, "volume create db --size 200M --copies 2");
    run(&daemon, "pool set --dirty-limit 64M");
    run(&daemon, "grant db * rw");
    let mut guest = connect(&daemon, "guest");
    guest.clear_unit_attentions(lun(0)).unwrap();
    wait_until("the advice is shown", || {
        for lba in (0..50).map(|extent| extent * 8192) {
            guest
                .write(lun(0), lba, vec![1; 4096].into(), 512, false)
                .unwrap();
        }
        let shown = String::from_utf8(daemon.run(&["volume", "show", "db"]).stdout).unwrap();
        shown.contains("% of the latest writes; if that lasts, a higher dirty limit")
    });
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    the_pools_schedule_repairs_what_nobody_reads_and_leaves_other_schedules_alone,
    #[ignore = "needs root and FUSE"]
    an_nvme_host_gets_a_read_error_until_the_damage_is_accepted,
    #[ignore = "needs root and FUSE"]
    a_tenant_chooses_checksums_at_creation_and_learns_of_its_damage,
    #[ignore = "needs root and FUSE"]
    a_damaged_snapshot_is_sent_and_rolled_back_only_on_request,
    #[ignore = "needs root and FUSE"]
    a_rollback_without_undo_finds_unknown_damage_before_it_changes_anything,
    #[ignore = "needs root and FUSE"]
    damage_is_not_given_up_unnoticed_while_a_copy_is_detached,
    #[ignore = "needs root and FUSE"]
    replacing_a_failed_device_names_the_blocks_that_only_it_may_have,
}

::damage::also_unreadable! {
    late:
    #[ignore = "needs root and FUSE"]
    a_damaged_snapshot_is_sent_and_rolled_back_only_on_request,
}
