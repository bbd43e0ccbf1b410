//! Backups in a directory: checked without a daemon, changed by `qemu-img`, and restored after `pool restore`.

use super::formats::{assert_imports, follow, refusal, shell};
use super::*;

const DAYS: [&str; 3] = ["mon", "tue", "wed"];

/// A daemon whose volumes `db` and `log` are in the domain `web`, with a chain of each in `backup`. Also their data on each day.
fn backed_up() -> (Daemon, Vec<[Vec<u8>; 2]>) {
    let daemon = daemon("256M", "2M");
    let directory = daemon.path("backup");
    fs::create_dir(&directory).unwrap();
    let (mut guest, mut data) = (log_in(&daemon, "guest"), Vec::new());
    for (number, (day, length)) in DAYS
        .into_iter()
        .zip([MIB, MIB / 2, 3 * MIB / 2])
        .enumerate()
    {
        fill(&mut guest, 0, length, number as u8 + 1);
        fill(&mut guest, 1, length, number as u8 + 11);
        daemon.json(&["snapshot", "create", &format!("db,log@{day}")]);
        for volume in ["db", "log"] {
            let snapshot = format!("{volume}@{day}");
            let mut send = vec!["snapshot", "send", &snapshot, text(&directory)];
            send.extend(
                DAYS[..number]
                    .last()
                    .into_iter()
                    .flat_map(|base| ["--since", *base]),
            );
            succeeds(&daemon, &send);
        }
        data.push(["db", "log"].map(|volume| content(&daemon, volume)));
    }
    log_out(&daemon, guest);
    daemon.json(&["domain", "create", "web", "--volumes", "db,log"]);
    (daemon, data)
}

fn snapshots(daemon: &Daemon, volume: &str) -> Vec<String> {
    let listed = daemon.json(&["snapshot", "list", volume]);
    let names = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["name"].as_str().unwrap().to_owned());
    names.collect()
}

fn flip(file: &Path, from_the_end: usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = bytes.len() - from_the_end;
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_domain_is_restored_into_the_empty_volumes_of_a_restored_pool() {
    let ((old, data), new) = (backed_up(), empty_daemon());
    let (configuration, directory) = (old.path("pool.json"), old.path("backup"));
    succeeds(&old, &["pool", "backup", text(&configuration)]);
    succeeds(&new, &["pool", "restore", text(&configuration), "--yes"]);
    let restore = |what| ["snapshot", "restore", what, text(&directory)];

    // A gap is found before any volume is changed.
    shell(&old, "mv backup/log@tue.qcow2 away");
    assert!(
        refusal(&new, 6, &restore("domain:web"))
            .0
            .contains("log@tue.qcow2")
    );
    assert!(snapshots(&new, "db").is_empty());
    shell(&old, "mv away backup/renamed");

    // Damage leaves its volume empty, and the same command continues when it is gone.
    let damaged = directory.join("log@mon.qcow2");
    flip(&damaged, 5000);
    assert!(
        refusal(&new, 6, &restore("domain:web"))
            .0
            .contains("repeat the command")
    );
    assert!(snapshots(&new, "log").is_empty() && content(&new, "log") == vec![0; 2 * MIB]);
    flip(&damaged, 5000);
    succeeds(&new, &restore("domain:web"));
    for (volume, data) in ["db", "log"].into_iter().zip(&data[2]) {
        assert!(
            content(&new, volume) == *data && snapshots(&new, volume) == ["wed"],
            "{volume}"
        );
        let [before, after] = [&old, &new].map(|daemon| daemon.json(&["volume", "show", volume]));
        assert!(
            ["naa", "serial", "lun"]
                .iter()
                .all(|field| before[field] == after[field])
        );
    }

    // Data is never overwritten, and a volume that has changed is not called restored.
    new.json(&["grant", "db", "iqn.x:guest", "rw"]);
    let mut guest = crate::snapshots::connect(&new, "guest");
    guest.clear_unit_attentions(lun(0)).unwrap();
    fill(&mut guest, 0, MIB, 99);
    log_out(&new, guest);
    assert!(
        refusal(&new, 6, &restore("db"))
            .0
            .contains("snapshot rollback db@wed")
    );
    new.json(&["snapshot", "delete", "db@wed"]);
    assert!(refusal(&new, 6, &restore("db")).0.contains("it has data"));
    assert!(snapshots(&new, "db").is_empty() && content(&new, "db")[0] == 99);

    succeeds(
        &new,
        &[
            &restore("test@tue")[..],
            &["--from", "db", "--keep-snapshots"],
        ]
        .concat(),
    );
    assert!(content(&new, "test") == data[1][0] && snapshots(&new, "test") == DAYS[..2]);
    assert!(refusal(&new, 5, &restore("other")).1.contains("--from"));
}

#[test]
fn the_empty_snapshots_of_restored_schedules_do_not_stop_a_restore() {
    let ((old, data), new) = (backed_up(), empty_daemon());
    let (configuration, directory) = (old.path("pool.json"), old.path("backup"));
    for name in ["first", "second"] {
        old.json(&[
            "snapshot", "schedule", "db,log", "--name", name, "--every", "365d", "--keep", "3",
        ]);
    }
    succeeds(&old, &["pool", "backup", text(&configuration)]);
    succeeds(&new, &["pool", "restore", text(&configuration), "--yes"]);
    wait_until("both schedules have run", || {
        let schedules = new.json(&["snapshot", "schedule"]);
        schedules[0]["last"].is_string() && schedules[1]["last"].is_string()
    });
    let restore = |what| ["snapshot", "restore", what, text(&directory)];

    // A snapshot that the operator has taken is not deleted.
    new.json(&["snapshot", "create", "db@mine"]);
    assert!(
        refusal(&new, 6, &restore("db"))
            .1
            .contains("delete its snapshots")
    );
    new.json(&["snapshot", "delete", "db@mine"]);
    assert_eq!(snapshots(&new, "db").len(), 2);
    succeeds(&new, &restore("db"));
    assert!(content(&new, "db") == data[2][0] && snapshots(&new, "db") == ["wed"]);

    // Nor is a schedule's snapshot with data, even if the volume has only zeroes now.
    let mut guest = log_in(&new, "guest");
    fill(&mut guest, 1, MIB, 7);
    new.json(&["snapshot", "create", "log@first-20200101-000000"]);
    fill(&mut guest, 1, MIB, 0);
    log_out(&new, guest);
    assert!(refusal(&new, 6, &restore("log")).0.contains("it has data"));
    assert_eq!(snapshots(&new, "log").len(), 3);
}

#[test]
#[ignore = "needs qemu-img"]
fn images_are_verified_without_a_daemon_and_survive_a_rebase_and_a_commit() {
    let (daemon, data) = backed_up();
    let (nobody, directory) = (Daemon::without_process(), daemon.path("backup"));
    // The exit code, and what it has printed.
    let verify = |name: &str| {
        let output = nobody.run(&["snapshot", "verify", text(&directory.join(name))]);
        (
            output.status.code().unwrap(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    let good = |name| {
        let (code, report) = verify(name);
        assert_eq!(code, 0, "{report}");
        report
    };
    assert_eq!(good("").matches(": good").count(), 6);
    assert_eq!(good("db@tue.qcow2").matches(": good").count(), 2);
    shell(&daemon, "truncate -s -1 backup/log@mon.qcow2");
    let (code, report) = verify("log@wed.qcow2");
    assert!(
        code == 1 && report.contains("log@mon.qcow2: BAD: it ends too early"),
        "{report}"
    );
    assert!(!report.contains(": good"), "{report}");
    shell(&daemon, "rm backup/log@mon.qcow2");
    assert!(!verify("log@wed.qcow2").1.contains(": good"));
    assert!(
        verify("log@wed.qcow2")
            .1
            .contains("log@tue.qcow2: BAD: it builds on")
    );
    succeeds(
        &nobody,
        &[
            "snapshot",
            "verify",
            "--alone",
            text(&directory.join("log@wed.qcow2")),
        ],
    );

    shell(
        &daemon,
        "rm backup/log*; mv backup/db@mon.qcow2 backup/full",
    );
    let report = good("");
    follow(
        &daemon,
        report
            .lines()
            .find_map(|line| line.strip_prefix("  note: "))
            .unwrap(),
    );
    assert!(!good("").contains("note"));
    succeeds(
        &daemon,
        &[
            "snapshot",
            "restore",
            "copy",
            text(&directory),
            "--from",
            "db",
        ],
    );
    assert!(content(&daemon, "copy") == data[2][0]);
    let (last, linked) = (
        directory.join("db@wed.qcow2"),
        ["--format", "qcow2", "--linked-files"],
    );
    assert_imports(&daemon, &last, &linked, &data[2][0]);

    // The rebased image is still checked: its data, its tables and its label.
    let rebased = directory.join("db@tue.qcow2");
    let bytes = fs::read(&rebased).unwrap();
    let in_label = bytes.windows(5).position(|it| it == b"\"tue\"").unwrap() + 1;
    let unused_l2_entry = 4 * 65_536 + 20 * 8 + 7;
    for from_the_end in [5000, bytes.len() - unused_l2_entry, bytes.len() - in_label] {
        flip(&rebased, from_the_end);
        assert_eq!(verify("db@tue.qcow2").0, 1, "{from_the_end}");
        flip(&rebased, from_the_end);
    }

    // The first merge only overwrites clusters, and the second one adds some.
    let full = directory.join("full");
    for (merge, data) in [
        ("qemu-img commit -d backup/db@tue.qcow2", &data[1][0]),
        (
            "qemu-img commit -d -b $PWD/backup/full $PWD/backup/db@wed.qcow2",
            &data[2][0],
        ),
    ] {
        shell(&daemon, merge);
        let import = [
            "volume",
            "create",
            "v",
            "--from-file",
            text(&full),
            "--format",
            "qcow2",
        ];
        assert!(
            refusal(&daemon, 6, &import)
                .0
                .contains("--ignore-checksums")
        );
        assert_imports(
            &daemon,
            &full,
            &["--format", "qcow2", "--ignore-checksums"],
            data,
        );
    }
}

#[test]
fn a_schedule_keeps_what_is_held_and_what_the_next_increment_needs() {
    let mut daemon = daemon("256M", "2M");
    let directory = daemon.path("backup");
    fs::create_dir(&directory).unwrap();
    let schedule = |daemon: &Daemon, every, keep| {
        daemon.json(&[
            "snapshot", "schedule", "db", "--name", "auto", "--every", every, "--keep", keep,
        ]);
    };
    schedule(&daemon, "1s", "100");
    wait_until("five snapshots", || snapshots(&daemon, "db").len() >= 5);
    let names = snapshots(&daemon, "db");
    let full = Vec::from_iter(names.iter().map(|name| format!("db@{name}")));
    succeeds(&daemon, &["snapshot", "send", &full[0], text(&directory)]);
    succeeds(
        &daemon,
        &[
            "snapshot",
            "send",
            &full[1],
            "--since",
            &names[0],
            text(&directory),
        ],
    );
    assert_eq!(
        daemon.json(&["snapshot", "hold", &full[3]])[0]["held"],
        true
    );
    // The event is written after the reply, so the kill could lose it.
    await_events(&daemon, "snapshot-held", 1);
    daemon.kill();
    daemon.restart(&PORTAL);
    // The old snapshots are these, once the schedule has deleted all that it may.
    let keeps = |kept: &[usize]| {
        wait_until("the others expire", || {
            let now = snapshots(&daemon, "db");
            Vec::from_iter((0..5).filter(|at| now.contains(&names[*at]))) == kept
        });
    };
    schedule(&daemon, "1s", "1");
    keeps(&[1, 3]);
    let (message, advice) = refusal(&daemon, 6, &["snapshot", "delete", &full[3], "--force"]);
    assert!(message.contains("is held"), "{message}");

    // An image in a pipe may not arrive, so its base stays until the next one.
    succeeds(
        &daemon,
        &["snapshot", "send", &full[3], "--since", &names[1], "-"],
    );
    assert_eq!(
        daemon.json(&["snapshot", "show", &full[1]])["last_sent"],
        true
    );
    succeeds(
        &daemon,
        &[
            "snapshot",
            "send",
            &full[3],
            "--since",
            &names[1],
            text(&directory),
        ],
    );
    keeps(&[3]);
    let release = advice.split_once(": ringfence ").unwrap().1;
    daemon.json(&Vec::from_iter(release.split(' ')));
    keeps(&[]);
    await_events(&daemon, "snapshot-released", 1);
}

#[test]
fn the_advice_on_backups_destroys_nothing_and_works() {
    let (daemon, data) = backed_up();
    let (file, directory) = (daemon.path("only"), daemon.path("backup"));
    succeeds(&daemon, &["snapshot", "send", "db@mon", text(&file)]);
    let (_, advice) = refusal(
        &daemon,
        6,
        &["snapshot", "send", "db@tue", "--since", "mon", text(&file)],
    );
    assert!(
        advice.contains("mkdir") && !advice.contains("remove"),
        "{advice}"
    );

    succeeds(&daemon, &["snapshot", "delete", "db@mon"]);
    let (_, advice) = refusal(
        &daemon,
        6,
        &["snapshot", "restore", "db@mon", text(&directory)],
    );
    let (_, command) = advice.split_once(": ringfence ").unwrap();
    let command = command
        .replace("NEW", "again")
        .replace("DIRECTORY", text(&directory));
    succeeds(&daemon, &Vec::from_iter(command.split(' ')));
    assert!(content(&daemon, "again") == data[0][0]);
}
