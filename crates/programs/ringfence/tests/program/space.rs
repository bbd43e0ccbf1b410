//! The space of thin volumes in a real daemon: the overcommit, the figures, health, tenants and backups.

use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::common::{Daemon, await_events, events, text, wait_for, wait_until};
use crate::snapshots::{MIB, connect, fill, lun};
use crate::tenants::run;

fn pool(sizes: &[&str]) -> Daemon {
    let daemon = Daemon::start();
    for (number, size) in (1..).zip(sizes) {
        daemon.add_device(&format!("d{number}"), size);
    }
    daemon
}

fn space(daemon: &Daemon) -> Value {
    let space = run(daemon, "pool space");
    let sum = |fields: &[&str]| fields.iter().map(|it| bytes(&space, it)).sum::<u64>();
    assert_eq!(sum(&["used", "free"]), sum(&["size"]), "{space}");
    assert_eq!(
        sum(&["thick", "snapshot_store", "thin", "overhead"]),
        sum(&["used"]),
        "{space}"
    );
    space
}

fn bytes(object: &Value, field: &str) -> u64 {
    object[format!("{field}_bytes")].as_u64().unwrap()
}

/// The error of a command that is refused.
fn refusal(daemon: &Daemon, line: &str) -> Value {
    let output = daemon.run(&Vec::from_iter(line.split(' ').chain(["--json"])));
    assert_eq!(output.status.code(), Some(6), "{line}: {output:?}");
    serde_json::from_slice::<Value>(&output.stderr).unwrap()["error"].take()
}

/// The first command that an error or a problem advises, without `ringfence`.
fn advised(error: &Value) -> &str {
    let (_, rest) = error["advice"]
        .as_str()
        .unwrap()
        .split_once("'ringfence ")
        .unwrap();
    rest.split_once('\'').unwrap().0
}

fn problem(daemon: &Daemon, kind: &str) -> Option<Value> {
    let mut health: Value =
        serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let mut problems = std::mem::take(health["problems"].as_array_mut().unwrap()).into_iter();
    problems.find(|it| it["id"].as_str().unwrap().starts_with(kind))
}

/// Writes the first `mib` MiB of the volume at LUN 0.
fn write(daemon: &Daemon, volume: &str, mib: usize) {
    run(daemon, &format!("grant {volume} * rw"));
    let mut guest = connect(daemon, "guest");
    for piece in 0..mib as u64 {
        // The threshold is reported to the guest once, in place of a write.
        wait_until("a write", || {
            guest
                .write(lun(0), piece << 11, vec![1; MIB].into(), 512, false)
                .is_ok()
        });
    }
    guest.logout().unwrap();
}

#[test]
fn every_command_that_promises_too_much_is_refused_with_advice_that_works() {
    let daemon = pool(&["256M", "256M"]);
    run(&daemon, "volume create thick --size 16M");
    run(&daemon, "volume create thin --size 64M --thin");
    run(&daemon, "snapshot create thin@one");
    let image = daemon.path("image.raw");
    std::fs::File::create(&image)
        .unwrap()
        .set_len(64 << 20)
        .unwrap();
    let import = format!(
        "volume create imported --thin --from-file {} --format raw",
        text(&image)
    );
    for (number, (line, mib)) in [
        ("volume create more --size 900M --thin", 900),
        ("volume create fat --size 8M", 8),
        ("volume grow thin +32M", 32),
        ("volume grow thick +8M", 8),
        ("volume create clone --from thin@one", 64),
        ("snapshot create thin@kept --reserve", 96),
        ("snapshot create thick@kept --reserve", 24),
        ("volume add-copy fat", 8),
        // Its clone and its reserved snapshot get the copy too.
        ("volume add-copy thin", 256),
        (&import, 64),
    ]
    .into_iter()
    .enumerate()
    {
        let left = bytes(&space(&daemon)["room"][0], "thin");
        if left > 0 {
            run(
                &daemon,
                &format!("volume create rest{number} --thin --size {left}"),
            );
        }
        let before = space(&daemon);
        assert_eq!(before["room"][0]["thick_bytes"], 0);
        let error = refusal(&daemon, line);
        assert_eq!(error["code"], "no-space", "{line}: {error}");
        assert_eq!(
            space(&daemon)["promised_bytes"],
            before["promised_bytes"],
            "{line}"
        );
        run(&daemon, advised(&error));
        assert!(
            daemon
                .run(&Vec::from_iter(line.split(' ')))
                .status
                .success(),
            "{line}"
        );
        assert_eq!(
            bytes(&space(&daemon), "promised"),
            bytes(&before, "promised") + (mib << 20),
            "{line}"
        );
    }

    // A lower limit stops only what promises more.
    run(&daemon, "pool set --overcommit 100");
    run(&daemon, "snapshot create thin@two");
    run(&daemon, "volume rename more less");
    run(&daemon, "volume delete less");
    refusal(&daemon, "volume grow thin +1M");
    run(&daemon, "pool set --overcommit unlimited");
    run(&daemon, "volume grow thin 1T");
    assert_eq!(space(&daemon)["room"][0]["thin_bytes"], json!(null));
    assert_eq!(
        events(&daemon, "space-set").pop().unwrap()["overcommit"],
        "unlimited"
    );
}

#[test]
fn the_largest_thick_volume_that_is_reported_can_be_created() {
    let daemon = pool(&["256M", "128M", "96M"]);
    for copies in 1..=3 {
        let largest = bytes(&space(&daemon)["room"][copies - 1], "thick");
        let create = |size: u64| format!("volume create v --copies {copies} --size {size}");
        assert_eq!(
            refusal(&daemon, &create(largest + (8 << 20)))["code"],
            "no-space"
        );
        run(&daemon, &create(largest));
        assert_eq!(bytes(&space(&daemon), "thick"), largest * copies as u64);
        assert_eq!(problem(&daemon, "thin"), None);
        run(&daemon, "volume delete v");
        wait_until("the space", || bytes(&space(&daemon), "used") == 0);
    }
    assert_eq!(space(&daemon)["room"][3]["size_bytes"], 0);
}

#[test]
fn shared_data_counts_once_for_each_copy() {
    let mut daemon = pool(&["256M", "256M"]);
    run(&daemon, "pool set --overcommit 3x");
    run(&daemon, "volume create base --size 100M --thin --copies 2");
    write(&daemon, "base", 8);
    run(&daemon, "snapshot create base@gold");
    run(&daemon, "volume create vm --from base@gold");
    run(&daemon, "grant vm * rw");
    fill(
        &mut crate::snapshots::log_in(&daemon, "guest"),
        1,
        2 * MIB,
        2,
    );
    for _ in 0..2 {
        wait_until("the figures", || {
            let (pool, vm) = (space(&daemon), run(&daemon, "volume show vm"));
            let figures = [
                &pool["thin_bytes"],
                &pool["shared_bytes"],
                &vm["used_bytes"],
                &vm["shared_bytes"],
            ];
            json!(figures) == json!([20 * MIB, 16 * MIB, 8 * MIB, 6 * MIB])
        });
        let pool = space(&daemon);
        assert_eq!(
            (bytes(&pool, "promised"), &pool["overcommit_percent"]),
            (400 << 20, &json!(300))
        );
        assert_eq!(
            (
                &pool["groups"][0]["volumes"],
                bytes(&pool["groups"][0], "used")
            ),
            (&json!(2), 10 << 20)
        );
        daemon.kill();
        daemon.restart(&crate::snapshots::PORTAL);
    }
    assert!(events(&daemon, "space-low").is_empty());
}

#[test]
fn a_mirror_that_runs_out_in_a_pool_with_room_is_reported_until_a_device_is_added() {
    let daemon = pool(&["2G", "128M"]);
    run(&daemon, "pool set --warn-at 50%");
    run(&daemon, "volume create vm --size 200M --thin --copies 2");
    write(&daemon, "vm", 8);
    assert_eq!(problem(&daemon, "thin"), None);
    write(&daemon, "vm", 60);
    let low = wait_for("the warning", || problem(&daemon, "thin"));
    assert_eq!(low["level"], "warning");
    assert!(
        low["what"]
            .as_str()
            .unwrap()
            .contains("thin volume vm with 2 copies"),
        "{low}"
    );
    let pool = space(&daemon);
    assert!(bytes(&pool, "used") < bytes(&pool, "size") / 10);
    assert_eq!(await_events(&daemon, "space-low", 1).len(), 1);

    // What is reported as free can be written, except for the keys and logs of the last slabs.
    let mib = 60 + (bytes(&pool["groups"][0], "free") >> 20) as usize;
    write(&daemon, "vm", mib - 12);
    let mut guest = connect(&daemon, "guest");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for piece in mib - 12..mib + 30 {
                wait_until("a write", || {
                    guest
                        .write(
                            lun(0),
                            (piece as u64) << 11,
                            vec![1; MIB].into(),
                            512,
                            false,
                        )
                        .is_ok()
                });
            }
        });
        let full = wait_for("a full group", || problem(&daemon, "thin-full"));
        assert_eq!(
            (&full["level"], advised(&full)),
            (&json!("critical"), "device add NAME PATH")
        );
        daemon.add_device("d3", "1G");
    });
    wait_until("room", || problem(&daemon, "thin").is_none());
    await_events(&daemon, "space-full", 1);
    await_events(&daemon, "space-recovered", 1);
}

#[test]
fn a_missing_slab_is_reported_with_its_volumes_and_is_no_lack_of_space() {
    let mut daemon = pool(&["128M", "128M", "128M"]);
    run(&daemon, "volume create vm --size 64M --thin --on d1");
    run(&daemon, "volume create other --size 64M --thin --on d2");
    write(&daemon, "vm", 1);
    daemon.terminate();
    let (path, away) = (daemon.path("d1.img"), daemon.path("away"));
    std::fs::rename(&path, &away).unwrap();
    daemon.restart(&crate::snapshots::PORTAL);
    let missing = wait_for("the slab", || problem(&daemon, "slab-missing"));
    assert!(
        missing["what"]
            .as_str()
            .unwrap()
            .ends_with("this stops 1 volume (vm)"),
        "{missing}"
    );
    assert_eq!(problem(&daemon, "thin"), None);

    std::fs::rename(&away, &path).unwrap();
    run(&daemon, "device online d1");
    wait_until("the slab's return", || problem(&daemon, "slab").is_none());
}

/// What a command prints for people, with its errors and warnings.
fn printed(daemon: &Daemon, line: &str) -> String {
    let output = daemon.run(&Vec::from_iter(line.split(' ')));
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn the_reports_name_the_slab_of_a_volume_before_and_after_its_device_fails() {
    let daemon = pool(&["128M", "128M", "128M"]);
    run(&daemon, "volume create vm --size 64M --thin --on d1");
    write(&daemon, "vm", 1);
    let map = run(&daemon, "volume map vm");
    let data = map["extents"].as_array().unwrap().iter();
    let data = Vec::from_iter(data.filter(|it| it["region"] == "public"));
    assert!(
        data.iter()
            .all(|it| it["slab"].is_string() && it["device"] == "d1"),
        "{map}"
    );
    let slab = data[0]["slab"].as_str().unwrap();
    let says = |line: &str, words: &str| {
        let text = printed(&daemon, line);
        assert!(text.contains(words), "{line}: {text}");
        text
    };
    let shown = says(&format!("volume show {slab}"), "chunks of thin volumes");
    assert!(
        !shown.contains("cached") && !shown.contains("LUN"),
        "{shown}"
    );
    says("volume show slab:99", "volume map");
    says("volume map vm 0", "no fixed place");
    says(
        "volume create v --size 1M --thin --copies 4",
        "a volume with 4 copies needs 4 devices",
    );
    says("pool reclaim", "nothing to do");
    let give_up = "volume accept-older-data vm --without-lost-slabs";
    says(give_up, "nothing to do");

    run(&daemon, "snapshot create vm@one");
    crate::snapshots::log_out(&daemon, connect(&daemon, "guest"));
    let rollback = "snapshot rollback vm@one";
    assert!(!says(rollback, "to undo it").contains("warning"));
    run(&daemon, "pool set --warn-at 1");
    says(&format!("{rollback} --dry-run"), "--reserve");
    says(rollback, "'ringfence snapshot hold vm@before-rollback-2'");

    run(&daemon, "device fail d1 --force");
    wait_for("the slab", || problem(&daemon, "slab-missing"));
    let pool = space(&daemon);
    assert!(
        pool["groups"][0]["trouble"]
            .as_str()
            .unwrap()
            .contains(slab),
        "{pool}"
    );
    assert!(
        (1..128 << 20).contains(&bytes(&pool, "free_out_of_use")),
        "{pool}"
    );
    assert_eq!(bytes(&pool, "free_for_keys"), 16 << 20);
    says(give_up, &format!("{slab} on d1 is missing"));
}

#[test]
fn a_tenant_sees_its_quota_which_counts_whole_sizes() {
    let daemon = pool(&["256M", "256M"]);
    run(&daemon, "pool set --overcommit unlimited");
    run(&daemon, "volume create other --size 5G --thin");
    run(&daemon, "tenant create acme --quota 1G");
    run(&daemon, "--tenant acme volume create vm --size 400M --thin");
    run(&daemon, "--tenant acme snapshot create vm@free");
    run(&daemon, "--tenant acme snapshot create vm@kept --reserve");
    for line in [
        "snapshot create vm@more --reserve",
        "snapshot hold vm@free",
        "volume create vm2 --from vm@free",
        "volume grow vm 700M",
    ] {
        assert_eq!(
            refusal(&daemon, &format!("--tenant acme {line}"))["code"],
            "over-quota",
            "{line}"
        );
    }
    let own = run(&daemon, "--tenant acme pool space");
    let figures =
        ["size", "used", "thin", "promised", "free"].map(|field| bytes(&own, field) >> 20);
    assert_eq!(figures, [1024, 800, 400, 800, 224]);
    assert_eq!(
        (&own["groups"], bytes(&own["room"][1], "thin")),
        (&json!([]), 112 << 20)
    );
    assert_eq!(own["room"][2]["size_bytes"], 0, "there are two devices");
    assert_eq!(run(&daemon, "--tenant acme pool show")["space"], own);
    assert_eq!(
        refusal(&daemon, "--tenant acme pool set --warn-at 1")["code"],
        "not-permitted"
    );
}

#[test]
fn an_import_into_a_full_pool_is_refused_for_lack_of_space() {
    let daemon = pool(&["32M"]);
    run(&daemon, "pool set --overcommit 3x");
    let image = daemon.path("image.raw");
    std::fs::write(&image, vec![1; 32 * MIB]).unwrap();
    let output = daemon.run(&[
        "volume",
        "create",
        "v",
        "--thin",
        "--from-file",
        text(&image),
        "--format",
        "raw",
    ]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(6), "{error}");
    assert!(
        error.contains("no free space for the data of thin volume v, which needs"),
        "{error}"
    );
}

#[test]
fn the_setting_for_the_snapshots_of_a_full_pool_is_logged_and_restored() {
    let (old, new) = (pool(&["128M"]), pool(&["128M"]));
    assert_eq!(space(&old)["give_up_snapshots"], "own");
    run(&old, "pool set --give-up-snapshots none");
    let events = old.run(&["events"]).stdout;
    assert!(String::from_utf8_lossy(&events).contains("give-up-snapshots to none"));
    let (file, backup) = (new.path("pool.json"), run(&old, "pool backup -"));
    assert_eq!(backup["version"], 4);
    std::fs::write(&file, backup.to_string()).unwrap();
    run(&new, &format!("pool restore {} --yes", text(&file)));
    assert_eq!(space(&new)["give_up_snapshots"], "none");
}

#[test]
fn the_dirty_limit_is_checked_logged_and_restored() {
    let (old, new) = (pool(&["128M"]), pool(&["128M"]));
    assert_eq!(run(&old, "pool show")["dirty_limit_bytes"], 8_u64 << 30);
    assert_eq!(run(&old, "pool show")["dirty_unlimited"], true);
    let refusal = old.fails(2, &["pool", "set", "--dirty-limit", "1M"]);
    assert!(refusal.contains("16 MiB"), "{refusal}");
    run(&old, "pool set --dirty-limit 256M");
    let events = old.run(&["events"]).stdout;
    assert!(String::from_utf8_lossy(&events).contains("dirty limit set to 256 MiB"));
    let (file, backup) = (new.path("pool.json"), run(&old, "pool backup -"));
    assert_eq!(backup["version"], 4);
    std::fs::write(&file, backup.to_string()).unwrap();
    run(&new, &format!("pool restore {} --yes", text(&file)));
    assert_eq!(run(&new, "pool show")["dirty_limit_bytes"], 256 << 20);
    run(&new, "pool set --dirty-limit 8G");
    assert!(run(&new, "pool backup -")["dirty_limit_bytes"].is_null());
    assert!(run(&new, "pool show")["dirty_unlimited"].is_null());
    assert_eq!(
        run(&new, "pool set --dirty-limit Unlimited")["dirty_unlimited"],
        true
    );
    // It has no effect on a single server, whose backup an older version can still read.
    assert!(run(&new, "pool backup -")["dirty_unlimited"].is_null());
    // A backup without a limit means 8 GiB, although the new pool has begun without one.
    let third = pool(&["128M"]);
    std::fs::write(&file, run(&new, "pool backup -").to_string()).unwrap();
    run(&third, &format!("pool restore {} --yes", text(&file)));
    assert!(run(&third, "pool show")["dirty_unlimited"].is_null());
}

#[test]
fn a_backup_restores_thin_volumes_and_the_settings() {
    let old = pool(&["128M", "128M"]);
    assert_eq!(run(&old, "pool backup -")["version"], 1);
    run(&old, "pool set --overcommit 50x --warn-at 70");
    run(&old, "volume create thick --size 32M");
    run(&old, "volume create vm --size 2G --thin --copies 2");
    run(&old, "volume create big --size 4G --thin --chunk-size 256K");
    let backup = run(&old, "pool backup -");
    // Older versions read up to version 2, so they refuse the file.
    assert_eq!(backup["version"], 3);
    assert!(
        backup["devices"][0]["needs_bytes"].is_null() && backup["placement"].is_null(),
        "{backup}"
    );

    let new = pool(&["128M", "128M"]);
    let (file, mut tight) = (new.path("pool.json"), backup.clone());
    tight["overcommit"] = json!("200%");
    std::fs::write(&file, tight.to_string()).unwrap();
    let error = refusal(&new, &format!("pool restore {} --dry-run", text(&file)));
    tight["overcommit"] = json!(error["advice"].as_str().unwrap().split('"').nth(3));
    std::fs::write(&file, tight.to_string()).unwrap();
    run(&new, &format!("pool restore {} --dry-run", text(&file)));
    assert_eq!(space(&new)["overcommit_percent"], 100);

    std::fs::write(&file, backup.to_string()).unwrap();
    run(&new, &format!("pool restore {} --yes", text(&file)));
    let again = run(&new, "pool backup -");
    for part in ["volumes", "overcommit", "warn_at"] {
        assert_eq!(again[part], backup[part], "{part}");
    }
    assert_eq!(run(&new, "volume show big")["chunk_bytes"], 256 << 10);
    assert_eq!(space(&new)["thin_volumes"], 2);
}

#[test]
fn an_image_is_received_only_if_its_data_fits() {
    let (from, to) = (pool(&["256M"]), pool(&["32M"]));
    run(&to, "pool set --overcommit 3x");
    let mut sparse = vec![0; 32 * MIB];
    sparse[..MIB].fill(1);
    for (name, data, fits) in [("full", vec![1; 32 * MIB], false), ("sparse", sparse, true)] {
        let (raw, image) = (
            from.path(&format!("{name}.raw")),
            from.path(&format!("{name}.qcow2")),
        );
        std::fs::write(&raw, data).unwrap();
        let (raw, image, snapshot) = (text(&raw), text(&image), format!("{name}@s"));
        for args in [
            &[
                "volume",
                "create",
                name,
                "--from-file",
                raw,
                "--format",
                "raw",
            ][..],
            &["snapshot", "create", &snapshot][..],
            &["snapshot", "send", &snapshot, image][..],
        ] {
            let output = from.run(args);
            assert!(output.status.success(), "{output:?}");
        }
        let mut cat = Command::new("cat")
            .arg(image)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = to
            .cli(&["snapshot", "receive", name, "-", "--thin"])
            .stdin(cat.stdout.take().unwrap())
            .output()
            .unwrap();
        cat.wait().unwrap();
        let has_figure = String::from_utf8_lossy(&output.stderr).contains("which needs");
        assert_eq!(
            (output.status.success(), has_figure),
            (fits, !fits),
            "{output:?}"
        );
    }
}
