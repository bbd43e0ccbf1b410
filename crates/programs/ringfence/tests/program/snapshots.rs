//! Snapshots in the real daemon: the commands, images for QEMU, kill -9, a full pool, and what health says.

mod deletion;
mod slow_disks;
mod sparse_files;
mod thin;

use bytes::Bytes;
use initiator::{Config, Error, ReservationType, Session};
use scsi::Lun;
use scsi::sense::AdditionalSense;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, await_events, text, wait_until};

pub(crate) const PORTAL: [&str; 2] = ["--portal", "127.0.0.1:0"];
pub(crate) const TYPE: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
pub(crate) const MIB: usize = 1 << 20;
const PIECE: usize = 256 << 10;

/// The volumes `db` and `log`, as LUN 0 and 1.
pub(crate) fn daemon(device_size: &str, volume_size: &str) -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", device_size);
    for name in ["db", "log"] {
        daemon.json(&["volume", "create", name, "--size", volume_size]);
        daemon.json(&["grant", name, "*", "rw"]);
    }
    daemon
}

pub(crate) fn lun(number: u16) -> Lun {
    Lun::new(number).unwrap()
}

pub(crate) fn connect(daemon: &Daemon, name: &str) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(format!("iqn.x:{name}"), [0x80, 0, 0, 0, 0, 1], kind);
    Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap()
}

pub(crate) fn log_in(daemon: &Daemon, name: &str) -> Session {
    let mut session = connect(daemon, name);
    (0..2).for_each(|number| session.clear_unit_attentions(lun(number)).unwrap());
    session
}

pub(crate) fn log_out(daemon: &Daemon, session: Session) {
    session.logout().unwrap();
    wait_until("the logout", || {
        daemon.json(&["session", "list"]) == json!([])
    });
}

/// Sends a command again if it got the warning that the pool is low on space, as an initiator does. The daemon checks the
/// space periodically, so the warning can replace any command on a thin volume.
pub(crate) fn past_space_warning<T>(mut command: impl FnMut() -> Result<T, Error>) -> T {
    let warning = AdditionalSense::THIN_PROVISIONING_SOFT_THRESHOLD_REACHED;
    loop {
        match command() {
            Err(error) if error.sense().is_some_and(|it| it.additional == warning) => {}
            result => return result.unwrap(),
        }
    }
}

pub(crate) fn fill(session: &mut Session, number: u16, length: usize, byte: u8) {
    let data = Bytes::from(vec![byte; PIECE]);
    for at in (0..length as u64).step_by(PIECE) {
        past_space_warning(|| session.write(lun(number), at / 512, data.clone(), 512, false));
    }
}

pub(crate) fn holds(session: &mut Session, number: u16, length: usize, byte: u8) -> bool {
    (0..length as u64).step_by(PIECE).all(|at| {
        past_space_warning(|| session.read(lun(number), at / 512, PIECE as u32 / 512, 512))
            == vec![byte; PIECE]
    })
}

fn problems(daemon: &Daemon) -> Vec<String> {
    let ids = crate::alerts::problems(daemon).into_iter();
    ids.filter(|id| id.starts_with("snapshot") || id.starts_with("rollback"))
        .collect()
}

#[test]
fn a_domain_is_rolled_back_through_a_crash_and_keeps_its_newer_keys() {
    let mut daemon = daemon("512M", "32M");
    daemon.json(&["domain", "create", "web", "--volumes", "db,log"]);
    let mut guest = log_in(&daemon, "guest");
    (0..2).for_each(|number| fill(&mut guest, number, 32 * MIB, 1));
    let taken = daemon.json(&["snapshot", "create", "domain:web@monday"]);
    assert!(
        taken[0]["group"].is_string()
            && taken[0]["group"] == taken[1]["group"]
            && taken[2].is_null(),
        "{taken}"
    );
    (0..2).for_each(|number| fill(&mut guest, number, 32 * MIB, 2));
    guest.register(lun(0), 0, 0xa, true).unwrap();
    assert_eq!(guest.report_luns().unwrap().len(), 2, "a store is served");
    let refusal = daemon.fails(6, &["snapshot", "rollback", "domain:web@monday"]);
    assert!(refusal.contains("iqn.x:guest"), "{refusal}");
    log_out(&daemon, guest);

    let undo = daemon.json(&["snapshot", "rollback", "domain:web@monday", "--detach"]);
    assert_eq!(undo[1]["name"], "before-rollback-1");
    daemon.kill();
    daemon.restart(&PORTAL);
    // The kill may come between the end of a rollback and its event.
    for name in ["db", "log"] {
        wait_until("the end of a rollback", || {
            daemon.json(&["volume", "show", name])["snapshots"]["rollback"].is_null()
        });
    }
    let mut guest = log_in(&daemon, "guest");
    assert!(holds(&mut guest, 0, 32 * MIB, 1) && holds(&mut guest, 1, 32 * MIB, 1));
    assert_eq!(guest.read_keys(lun(0)).unwrap().1, [0xa]);
    log_out(&daemon, guest);

    assert!(
        daemon
            .run(&["snapshot", "rollback", "log@before-rollback-1"])
            .status
            .success()
    );
    let mut guest = log_in(&daemon, "guest");
    assert!(holds(&mut guest, 0, 32 * MIB, 1) && holds(&mut guest, 1, 32 * MIB, 2));
    daemon.json(&["snapshot", "delete", "domain:web@before-rollback-2"]);
    wait_until("health without a rollback", || problems(&daemon).is_empty());
}

#[test]
fn the_commands_show_space_and_changes_and_refuse_mistakes() {
    let daemon = daemon("256M", "8M");
    let free = daemon.json(&["pool", "show"])["free_bytes"].clone();
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, 8 * MIB, 1);
    daemon.json(&["snapshot", "create", "db@one"]);
    fill(&mut guest, 0, MIB, 2);
    daemon.json(&["snapshot", "create", "db@two", "--reserve"]);
    let changes = daemon.json(&["snapshot", "changes", "db@two", "--since", "db@one"]);
    assert_eq!(
        changes["ranges"],
        json!([{"offset_bytes": 0, "length_bytes": MIB}])
    );
    let one = daemon.json(&["snapshot", "show", "db@one"]);
    assert_eq!(
        (&one["state"], &one["own_bytes"]),
        (&json!("good"), &json!(MIB))
    );
    let listed = String::from_utf8(daemon.run(&["snapshot", "list"]).stdout).unwrap();
    assert!(
        listed.contains("db@two") && listed.contains("good, reserved"),
        "{listed}"
    );
    let snapshots = &daemon.json(&["volume", "show", "db"])["snapshots"];
    assert!(
        snapshots["count"] == 2 && snapshots["reserved_bytes"].as_u64().unwrap() >= 8 << 20,
        "{snapshots}"
    );
    assert_eq!(
        daemon.json(&["volume", "list"]).as_array().unwrap().len(),
        2
    );
    assert_eq!(
        daemon.json(&["volume", "show", "db:snapshots"])["store_of"],
        "db"
    );
    let backup = daemon.path("backup.json");
    daemon.json(&["pool", "backup", text(&backup)]);
    assert!(
        !std::fs::read_to_string(backup)
            .unwrap()
            .contains("db:snapshots")
    );
    daemon.json(&["domain", "create", "web", "--volumes", "log"]);
    let mailbox = daemon.json(&["volume", "list"])[2]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    for (code, arguments, words) in [
        (
            6,
            &["snapshot", "create", "db,log@one"][..],
            "already has a snapshot",
        ),
        (
            6,
            &["snapshot", "create", &format!("{mailbox}@one")],
            "mailbox",
        ),
        (6, &["volume", "delete", "db", "--force"], "has snapshots"),
        (
            5,
            &["snapshot", "create", "db,none@three"],
            "no volume named none",
        ),
        (
            5,
            &["snapshot", "create", "domain:none@three"],
            "no fence domain",
        ),
        (
            5,
            &["snapshot", "delete", "db,log@one"],
            "has no snapshot named one",
        ),
        (
            2,
            &["snapshot", "changes", "db@one", "--since", "two"],
            "is newer",
        ),
    ] {
        let said = daemon.fails(code, arguments);
        assert!(said.contains(words), "{arguments:?}: {said}");
    }
    assert_eq!(
        daemon.json(&["snapshot", "list"]).as_array().unwrap().len(),
        2
    );
    assert!(holds(&mut guest, 0, MIB, 2));
    daemon.json(&["domain", "delete", "web"]);
    daemon.json(&["snapshot", "delete", "db@one"]);
    daemon.json(&["snapshot", "delete", "db@two"]);
    wait_until("the space is back", || {
        daemon.json(&["pool", "show"])["free_bytes"] == free
    });
}

#[test]
fn in_a_full_pool_a_waiting_write_is_fenced_and_the_next_one_loses_the_snapshot() {
    let daemon = daemon("128M", "16M");
    let (mut winner, mut loser) = (log_in(&daemon, "winner"), log_in(&daemon, "loser"));
    winner.register(lun(0), 0, 0xa, true).unwrap();
    loser.register(lun(0), 0, 0xb, true).unwrap();
    winner.reserve(lun(0), 0xa, TYPE).unwrap();
    fill(&mut winner, 0, 16 * MIB, 1);
    daemon.json(&["snapshot", "create", "db@old"]);
    while daemon
        .run(&["volume", "grow", "log", "+16M"])
        .status
        .success()
    {}
    while daemon
        .run(&["volume", "grow", "log", "+1M"])
        .status
        .success()
    {}
    fill(&mut winner, 0, 16 * MIB, 2);
    daemon.json(&["snapshot", "create", "db@new"]);
    wait_until("the warning", || problems(&daemon) == ["snapshot-space:db"]);
    let free = daemon.json(&["volume", "show", "db"])["snapshots"]["free_bytes"]
        .as_u64()
        .unwrap();
    let past_the_room = std::thread::spawn(move || {
        loser.write(
            lun(0),
            0,
            Bytes::from(vec![3; free as usize + PIECE]),
            512,
            false,
        )
    });
    wait_until("the store is full", || {
        daemon.json(&["volume", "show", "db"])["snapshots"]["free_bytes"] == 0
            || past_the_room.is_finished()
    });
    winner.preempt(lun(0), 0xa, 0xb, TYPE).unwrap();
    // On a slow computer, the write may have had its two seconds before the fence came.
    match past_the_room.join().unwrap() {
        Err(error) => {
            assert!(error.is_reservation_conflict(), "{error}");
            assert_eq!(
                daemon.json(&["snapshot", "show", "db@new"])["state"],
                "good"
            );
        }
        Ok(()) => assert_eq!(
            daemon.json(&["snapshot", "show", "db@old"])["state"],
            "lost"
        ),
    }
    fill(&mut winner, 0, 16 * MIB, 4);
    let states: Vec<Value> = daemon
        .json(&["snapshot", "list", "db"])
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["state"].clone())
        .collect();
    assert_eq!(states, ["lost", "good"]);
    assert_eq!(
        await_events(&daemon, "snapshot-lost", 1)[0]["snapshot"],
        "old"
    );
    wait_until("the loss is reported", || {
        problems(&daemon).contains(&"snapshot-lost:db".to_owned())
    });
    daemon.fails(6, &["snapshot", "changes", "db@new", "--since", "old"]);
    let warning = String::from_utf8(daemon.run(&["snapshot", "hold", "db@old"]).stderr).unwrap();
    assert!(warning.contains("db@old is lost"), "{warning}");
    daemon.json(&["snapshot", "release", "db@old"]);
    assert_eq!(
        daemon.json(&["snapshot", "delete", "--lost"]),
        json!({"deleted": "old", "snapshot": "db@old"})
    );
    daemon.json(&["snapshot", "show", "db@new"]);
    wait_until("health is clear", || problems(&daemon).is_empty());
}

fn qemu_img(daemon: &Daemon, arguments: &[&str]) -> String {
    let output = tools::process::command("qemu-img", arguments)
        .current_dir(daemon.path("backup"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The checksums behind the data, read as the format page says.
fn assert_sums(image: &[u8]) {
    let length = |at: usize| u32::from_be_bytes(image[at..at + 4].try_into().unwrap());
    let at = image.windows(4).position(|it| it == b"RFNC").unwrap();
    let label: Value = serde_json::from_slice(&image[at + 8..][..length(at + 4) as usize]).unwrap();
    let [offset, clusters] =
        ["data_offset_bytes", "data_clusters"].map(|field| label[field].as_u64().unwrap() as usize);
    let (front, rest) = image.split_at(offset);
    let (data, found) = rest.split_at(clusters << 16);
    let parts = [front].into_iter().chain(data.chunks(1 << 16));
    let sums: Vec<u8> = parts
        .flat_map(|part| crc32c::crc32c(part).to_be_bytes())
        .collect();
    assert_eq!(
        found,
        [&sums[..], &crc32c::crc32c(&sums).to_be_bytes(), b"RFNCEND1"].concat()
    );
}

#[test]
#[ignore = "needs qemu-img"]
fn qemu_restores_a_chain_of_sent_snapshots() {
    let daemon = daemon("2G", "10244K");
    let backup = daemon.path("backup");
    std::fs::create_dir(&backup).unwrap();
    let mut guest = log_in(&daemon, "guest");
    let mut shadow = vec![0; 10_244 << 10];
    let mut write = |shadow: &mut Vec<u8>, range: std::ops::Range<usize>, seed: u8| {
        shadow[range.clone()]
            .iter_mut()
            .zip(0usize..)
            .for_each(|(byte, at)| *byte = seed.wrapping_mul((at % 251) as u8));
        guest.clear_unit_attentions(lun(0)).unwrap();
        for at in range.clone().step_by(PIECE) {
            let data = Bytes::copy_from_slice(&shadow[at..range.end.min(at + PIECE)]);
            guest
                .write(lun(0), at as u64 / 512, data, 512, false)
                .unwrap();
        }
    };
    let take = |name: &str, shadow: &[u8]| {
        daemon.json(&["snapshot", "create", &format!("db@{name}")]);
        std::fs::write(backup.join(format!("{name}.expected")), shadow).unwrap();
    };
    write(&mut shadow, 512..5 * MIB, 1);
    write(&mut shadow, 10 * MIB..10 * MIB + 4096, 2);
    take("one", &shadow);
    // Zeroes over old data, and a volume that grows from the middle of a cluster.
    write(&mut shadow, MIB..2 * MIB, 0);
    daemon.json(&["volume", "grow", "db", "+6M"]);
    shadow.resize(shadow.len() + 6 * MIB, 0);
    write(&mut shadow, 12 * MIB + 512..12 * MIB + 1024, 3);
    take("two", &shadow);
    write(&mut shadow, 4 * MIB..4 * MIB + 512, 4);
    take("three", &shadow);
    write(&mut shadow, 0..16 * MIB, 5);

    let send = |arguments: &[&str]| {
        let output = daemon.run(&[&["snapshot", "send"], arguments].concat());
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        output.stdout
    };
    send(&["db@one", text(&backup)]);
    std::fs::write(
        backup.join("12:00.qcow2"),
        send(&["db@two", "--since", "one", "-", "--json"]),
    )
    .unwrap();
    send(&[
        "db@three",
        "--since",
        "two",
        "--base-file",
        "12:00.qcow2",
        text(&backup),
    ]);
    for (image, name) in [
        ("./db@one.qcow2", "one"),
        ("./12:00.qcow2", "two"),
        ("./db@three.qcow2", "three"),
    ] {
        qemu_img(&daemon, &["check", image]);
        qemu_img(
            &daemon,
            &["convert", "-f", "qcow2", "-O", "raw", image, "restored"],
        );
        let [restored, expected] = ["restored", &format!("{name}.expected")]
            .map(|file| std::fs::read(backup.join(file)).unwrap());
        assert!(restored == expected, "{image}");
        assert!(
            send(&[&format!("db@{name}"), "--format", "raw", "-"]) == expected,
            "{name}"
        );
        assert_sums(&std::fs::read(backup.join(image)).unwrap());
    }
    assert!(
        backup.join("db@three.qcow2").metadata().unwrap().len() < MIB as u64,
        "an increment has only what has changed"
    );
    send(&["db@two", "--format", "raw", text(&backup)]);
    assert!(
        std::fs::read(backup.join("db@two.raw")).unwrap()
            == std::fs::read(backup.join("two.expected")).unwrap()
    );
    let files = std::fs::read_dir(&backup).unwrap().count();
    daemon.fails(6, &["snapshot", "send", "db@one", text(&backup)]);
    let new = backup.join("new.raw");
    for base in ["db@one.qcow2", "db@two.raw"] {
        let refusal = daemon.fails(
            6,
            &[
                "snapshot",
                "send",
                "db@three",
                "--since",
                "two",
                "--base-file",
                base,
                "--format",
                "qcow2",
                text(&new),
            ],
        );
        assert!(refusal.contains(base), "{refusal}");
    }
    daemon.fails(2, &["snapshot", "send", "db@two", "--since", "two", "-"]);
    daemon.fails(2, &["snapshot", "send", "db@two", text(&new)]);
    daemon.fails(
        2,
        &[
            "snapshot",
            "send",
            "db@one",
            "--since",
            "two",
            text(&backup.join("new")),
        ],
    );
    daemon.fails(
        2,
        &[
            "snapshot", "send", "db@two", "--since", "one", "--format", "raw", "-",
        ],
    );
    daemon.fails(
        1,
        &["snapshot", "send", "db@two", text(&backup.join("none/"))],
    );
    assert_eq!(std::fs::read_dir(&backup).unwrap().count(), files);
}

#[test]
fn health_warns_before_a_pool_with_snapshots_is_full() {
    let daemon = daemon("512M", "8M");
    let is_warned = || {
        let health = daemon.run(&["health", "--json"]).stdout;
        String::from_utf8(health).unwrap().contains("pool-space")
    };
    let free = daemon.json(&["pool", "show"])["free_bytes"].as_u64();
    let size = format!("{}M", (free.unwrap() >> 20) - 22);
    daemon.json(&["volume", "create", "large", "--size", &size]);
    assert!(!is_warned(), "a full pool without snapshots is no problem");
    daemon.json(&["snapshot", "create", "db@one"]);
    wait_until("the warning", is_warned);
    assert!(problems(&daemon).is_empty(), "no snapshot is at risk yet");
    daemon.add_device("d2", "128M");
    wait_until("the warning ends", || !is_warned());
}
