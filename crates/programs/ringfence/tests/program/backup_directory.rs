//! `backup create` and `backup restore` on one server. The step `servers-backups` has a month of runs on two.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::{Value, json};

use crate::common::{Daemon, text};
use crate::https::run;
use crate::snapshots::{connect, daemon, fill, holds, log_in, log_out, lun};

const MIB: usize = 1 << 20;

/// A pool with the volumes `db` and `log`, and an empty directory.
pub(crate) fn pool() -> (Daemon, PathBuf) {
    let daemon = daemon("512M", "8M");
    let directory = daemon.path("backup");
    fs::create_dir(&directory).unwrap();
    (daemon, directory)
}

pub(crate) fn write(daemon: &Daemon, number: u16, byte: u8) {
    let mut session = log_in(daemon, "vm");
    fill(&mut session, number, MIB, byte);
    log_out(daemon, session);
}

fn backup(daemon: &Daemon, verb: &str, directory: &Path, options: &str) -> Output {
    let line = ["--json", "backup", verb, text(directory)].into_iter();
    daemon.run(&Vec::from_iter(line.chain(options.split_whitespace())))
}

/// The objects with this key among the lines that a command has printed.
fn lines(output: &Output, key: &str) -> Vec<Value> {
    let all = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    all.filter_map(|it| it.unwrap().get(key).cloned()).collect()
}

/// Returns whether each volume has got a complete image.
pub(crate) fn create(daemon: &Daemon, directory: &Path, options: &str) -> Vec<bool> {
    let output = backup(daemon, "create", directory, options);
    assert!(output.status.success(), "{output:?}");
    lines(&output, "backed_up")
        .iter()
        .map(|it| it["complete"] == true)
        .collect()
}

pub(crate) fn fails(daemon: &Daemon, verb: &str, directory: &Path, options: &str, why: &str) {
    let output = backup(daemon, verb, directory, options);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(why),
        "{why}: {output:?}"
    );
}

fn restore(daemon: &Daemon, directory: &Path, options: &str) -> Value {
    let output = backup(daemon, "restore", directory, &format!("--yes {options}"));
    assert!(output.status.success(), "{output:?}");
    lines(&output, "restore").remove(0)
}

fn new_pool() -> Daemon {
    let daemon = Daemon::start();
    daemon.add_device("d1", "512M");
    daemon
}

/// All files of the volumes that have had this name, oldest first, except their settings.
pub(crate) fn images(directory: &Path, volume: &str) -> Vec<PathBuf> {
    let entries =
        |path: &Path| Vec::from_iter(path.read_dir().unwrap().map(|it| it.unwrap().path()));
    let folders = entries(directory)
        .into_iter()
        .filter(|it| it.file_stem().unwrap() == volume);
    let mut all = Vec::from_iter(
        folders
            .flat_map(|it| entries(&it))
            .filter(|it| !it.ends_with("settings.json")),
    );
    all.sort_by_key(|it| text(it).rsplit_once('@').unwrap().1.to_owned());
    all
}

/// Damages the data of an image.
fn rot(image: &Path) {
    let file = File::options().write(true).open(image).unwrap();
    file.write_all_at(b"rot", file.metadata().unwrap().len() - MIB as u64 / 2)
        .unwrap();
}

fn snapshot_of(image: &Path) -> &str {
    image
        .file_stem()
        .unwrap()
        .to_str()
        .unwrap()
        .split_once('@')
        .unwrap()
        .1
}

fn warning(daemon: &Daemon) -> Option<String> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let mut problems = health["problems"].as_array().unwrap().iter();
    let found = problems.find(|it| it["id"].as_str().unwrap().starts_with("backup:"))?;
    Some(found["what"].as_str().unwrap().to_owned())
}

#[test]
fn chains_are_bounded_and_leave_zeroes_out() {
    let (daemon, directory) = pool();
    let mut session = log_in(&daemon, "vm");
    fill(&mut session, 0, 8 * MIB, 0);
    log_out(&daemon, session);
    for (night, expected) in [(true, 1), (false, 2), (true, 3), (false, 4), (true, 3)]
        .into_iter()
        .enumerate()
    {
        // The directory remembers the option.
        let is_complete = create(
            &daemon,
            &directory,
            if night == 0 {
                "db --increments 1"
            } else {
                "db"
            },
        )[0];
        assert_eq!(
            (is_complete, images(&directory, "db").len()),
            expected,
            "night {night}"
        );
        if night == 0 {
            assert!(images(&directory, "db")[0].metadata().unwrap().len() < MIB as u64);
        }
        write(&daemon, 0, night as u8 + 1);
    }
    assert_eq!(run(&daemon, "snapshot list").as_array().unwrap().len(), 1);
    assert!(
        daemon
            .run(&["snapshot", "verify", text(&directory)])
            .status
            .success()
    );

    // Nothing builds on an image that was cut short, or on a snapshot that is gone.
    File::options()
        .write(true)
        .open(images(&directory, "db").pop().unwrap())
        .unwrap()
        .set_len(100_000)
        .unwrap();
    assert_eq!(create(&daemon, &directory, "db"), [true]);
    let name = run(&daemon, "snapshot list")[0]["name"].clone();
    run(
        &daemon,
        &format!("snapshot delete db@{}", name.as_str().unwrap()),
    );
    assert_eq!(create(&daemon, &directory, "db"), [true]);
}

#[test]
fn a_deleted_volume_keeps_its_backup_and_a_renamed_one_its_chain() {
    let (daemon, directory) = pool();
    write(&daemon, 0, 7);
    create(&daemon, &directory, "");
    let (old, naa) = (
        images(&directory, "db").remove(0),
        run(&daemon, "volume show db")["naa"].clone(),
    );
    run(&daemon, "volume delete db --snapshots");
    run(&daemon, "volume create db --size 8M --lun 5");
    run(&daemon, "volume rename log journal");
    assert_eq!(create(&daemon, &directory, "--chains 1"), [true, false]);
    assert_eq!(images(&directory, "journal").len(), 2);
    let listed = daemon.json(&["backup", "list", text(&directory)]);
    assert_eq!(
        listed
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["deleted"] == true)
            .count(),
        1,
        "{listed}"
    );

    run(&daemon, "volume rename db other");
    let (folder, settings) = (&directory, old.with_file_name("settings.json"));
    let restored = daemon.run(&[
        "snapshot",
        "restore",
        "db",
        text(folder),
        "--settings",
        text(&settings),
    ]);
    assert!(restored.status.success(), "{restored:?}");
    assert_eq!(run(&daemon, "volume show db")["naa"], naa);
    assert!(holds(&mut log_in(&daemon, "vm"), 0, MIB, 7));
    create(&daemon, &directory, "");
}

#[test]
fn a_size_that_is_no_multiple_of_4096_is_restored_exactly() {
    let (old, directory) = pool();
    // The command line would round the size up. The Proxmox plugin does not.
    let odd: api::protocol::VolumeCreate =
        serde_json::from_value(json!({"name": "odd", "size_bytes": 1_049_088, "lun": 7})).unwrap();
    client::connection::Client::connect(&old.state())
        .unwrap()
        .ask(odd)
        .unwrap();
    run(&old, "grant odd * rw");
    for byte in [1, 2] {
        let mut session = log_in(&old, "vm");
        session.clear_unit_attentions(lun(7)).unwrap();
        session
            .write(lun(7), 2048, vec![byte; 512].into(), 512, false)
            .unwrap();
        log_out(&old, session);
        create(&old, &directory, "odd");
    }
    let new = new_pool();
    restore(&new, &directory, "");
    assert_eq!(run(&new, "volume show odd")["size_bytes"], 1_049_088);
    let mut session = connect(&new, "vm");
    session.clear_unit_attentions(lun(7)).unwrap();
    assert_eq!(session.read(lun(7), 2048, 1, 512).unwrap(), vec![2; 512]);
}

#[test]
fn a_cluster_that_lacks_a_disk_stays_fenced_and_a_repeat_still_warns_of_chap() {
    let (old, directory) = pool();
    run(&old, "domain create web --volumes db,log");
    run(&old, "domain member add web vm --initiator iqn.x:vm");
    write(&old, 0, 1);
    let secret = old.path("secret");
    fs::write(&secret, "the-secret-of-the-guests").unwrap();
    fs::set_permissions(&secret, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    run(
        &old,
        &format!("chap add vm --secret-file {}", text(&secret)),
    );
    create(&old, &directory, "db");

    let (image, new) = (images(&directory, "db").remove(0), new_pool());
    let good = fs::read(&image).unwrap();
    rot(&image);
    fails(
        &new,
        "restore",
        &directory,
        "--yes --members vm",
        "not completely restored",
    );
    fs::write(&image, good).unwrap();
    assert!(
        restore(&new, &directory, "--members vm")["warnings"]
            .to_string()
            .contains("required CHAP")
    );
    assert_eq!(run(&new, "volume show db")["fenced"], json!(["vm"]));
}

#[test]
fn a_volume_that_is_half_restored_does_not_replace_its_backup() {
    let (daemon, directory) = pool();
    for byte in [1, 2] {
        write(&daemon, 0, byte);
        create(&daemon, &directory, "--chains 1");
    }
    run(&daemon, "volume delete db --snapshots");
    let before = images(&directory, "db");
    rot(&before[1]);
    let settings = before[0].with_file_name("settings.json");
    assert!(
        !daemon
            .run(&[
                "snapshot",
                "restore",
                "db",
                text(&directory),
                "--settings",
                text(&settings)
            ])
            .status
            .success()
    );
    fails(&daemon, "create", &directory, "", "not completely restored");
    fails(
        &daemon,
        "restore",
        &directory,
        "--yes",
        "only to empty devices",
    );
    assert_eq!(images(&directory, "db"), before);
}

#[test]
fn a_later_run_deletes_old_chains_only_if_the_newest_is_still_good() {
    let (daemon, directory) = pool();
    write(&daemon, 0, 1);
    for options in ["db --increments 0", "db --increments 9"] {
        create(&daemon, &directory, options);
    }
    let (newest, good) = images(&directory, "db")
        .pop()
        .map(|it| (it.clone(), fs::read(it).unwrap()))
        .unwrap();
    rot(&newest);
    fails(
        &daemon,
        "create",
        &directory,
        "db --chains 1",
        "fails its checksums",
    );
    assert_eq!(images(&directory, "db").len(), 3);
    fs::write(&newest, good).unwrap();
    assert_eq!(create(&daemon, &directory, "db"), [false]);
    assert_eq!(images(&directory, "db")[0], newest);
}

#[test]
fn an_earlier_backup_rescues_a_domain_and_an_incomplete_pool_is_refused() {
    let (old, directory) = pool();
    run(&old, "domain create web --volumes db,log");
    for byte in [1, 2] {
        (0..2).for_each(|number| write(&old, number, byte));
        create(&old, &directory, "");
    }
    let (logs, new) = (images(&directory, "log"), new_pool());
    rot(&logs[1]);
    fails(
        &new,
        "restore",
        &directory,
        "--yes",
        "not completely restored: db, log",
    );
    // So it would be after a crash of the daemon while it creates the volumes.
    run(&new, "domain delete web");
    fails(&new, "restore", &directory, "--yes", "only a part");
    run(&new, "domain create web --volumes db,log");
    restore(&new, &directory, &format!("--at {}", snapshot_of(&logs[0])));
    assert!(holds(&mut log_in(&new, "vm"), 0, MIB, 1));
}

#[test]
fn a_directory_that_is_away_busy_or_foreign_is_refused_and_health_says_so() {
    let (daemon, directory) = pool();
    fails(
        &daemon,
        "create",
        &directory.join("typo"),
        "",
        "mount the directory",
    );
    fails(
        &daemon,
        "create",
        &directory,
        "none-*",
        "nothing to back up",
    );
    assert_eq!(warning(&daemon), None);
    create(&daemon, &directory, "");

    let lock = File::open(directory.join("ringfence-backup.lock")).unwrap();
    lock.lock().unwrap();
    fails(&daemon, "create", &directory, "", "another backup");
    assert_eq!(warning(&daemon), None);
    lock.unlock().unwrap();

    let away = daemon.path("away");
    fs::rename(&directory, &away).unwrap();
    fs::create_dir(&directory).unwrap();
    fails(&daemon, "create", &directory, "", "may not be mounted");
    assert!(warning(&daemon).unwrap().contains("may not be mounted"));
    // This fails if anything was written there.
    fs::rename(&away, &directory).unwrap();
    assert_eq!(create(&daemon, &directory, ""), [false, false]);
    assert_eq!(warning(&daemon), None);

    create(&daemon, &directory, "--warn-after 1s");
    crate::common::wait_until("the backup is too old", || {
        warning(&daemon).is_some_and(|it| it.contains("overdue"))
    });
    daemon.json(&["backup", "forget", &format!("{}/", text(&directory))]);
    assert_eq!(warning(&daemon), None);

    // These volumes have the old identities, and are empty.
    let (other, before) = (new_pool(), images(&directory, "db"));
    other.json(&[
        "pool",
        "restore",
        text(&directory.join("pool.json")),
        "--yes",
    ]);
    fails(&other, "create", &directory, "--chains 1", "another pool");
    let (stranger, _) = pool();
    fails(&stranger, "create", &directory, "--adopt", "another pool");
    assert_eq!(images(&directory, "db"), before);
}

#[test]
fn a_failing_volume_is_skipped_and_its_domain_keeps_a_common_instant() {
    let (daemon, directory) = pool();
    run(&daemon, "volume create other --size 4M");
    run(&daemon, "domain create web --volumes db,log");
    write(&daemon, 0, 1);
    create(&daemon, &directory, "");
    write(&daemon, 0, 2);
    let obstacle = images(&directory, "log")[0].with_file_name("log@x.partial");
    fs::create_dir(&obstacle).unwrap();
    fails(
        &daemon,
        "create",
        &directory,
        "--increments 0 --chains 1",
        "skipped log",
    );
    fs::remove_dir(obstacle).unwrap();
    assert_eq!(
        ["db", "log", "other"].map(|it| images(&directory, it).len()),
        [2, 1, 1]
    );
    assert!(warning(&daemon).unwrap().contains("skipped log"));

    let new = new_pool();
    assert!(
        restore(&new, &directory, "")["warnings"]
            .to_string()
            .contains("volume db may not get its newest data")
    );
    assert!(holds(&mut log_in(&new, "vm"), 0, MIB, 1));
}

#[test]
fn a_restore_admits_nobody_before_the_data_is_back_and_never_touches_a_pool_in_use() {
    let (old, directory) = pool();
    run(&old, "domain create web --volumes db");
    run(&old, "domain member add web vm --initiator iqn.x:vm");
    run(
        &old,
        "domain member add web vm2 --initiator iqn.x:vm2 --method stonith:qmp?socket=/none&action=reset",
    );
    run(&old, "volume set db --protected");
    for byte in [1, 2] {
        write(&old, 0, byte);
        create(&old, &directory, "");
    }
    run(&old, "volume create late --size 4M");
    create(&old, &directory, "log");
    fails(
        &old,
        "restore",
        &directory,
        "--yes",
        "only to empty devices",
    );
    assert_eq!(run(&old, "volume show db")["fenced"], json!([]));

    let [first, last] = <[PathBuf; 2]>::try_from(images(&directory, "db")).unwrap();
    rot(&last);
    let new = new_pool();
    fails(
        &new,
        "restore",
        &directory,
        "--yes --members nobody",
        "has a member nobody",
    );
    fails(
        &new,
        "restore",
        &directory,
        "--yes --members vm",
        "not completely restored: db",
    );
    assert!(connect(&new, "vm").read(lun(0), 0, 1, 512).is_err());
    fails(
        &new,
        "create",
        &directory,
        "--adopt",
        "not completely restored",
    );

    assert!(crate::alerts::problems(&new).contains(&"restore:db".to_owned()));
    let at = snapshot_of(&first);
    let done = restore(&new, &directory, &format!("--members web/vm --at {at}"));
    for expected in ["not created: late", "loses its method stonith:qmp"] {
        assert!(done["warnings"].to_string().contains(expected), "{done}");
    }
    let (was, is) = (run(&old, "volume show db"), run(&new, "volume show db"));
    for field in ["naa", "serial", "lun", "protected", "labels", "domain"] {
        assert_eq!(is[field], was[field], "{field}");
    }
    assert_eq!(is["fenced"], json!(["vm2"]));
    let mut session = log_in(&new, "vm");
    assert!(holds(&mut session, 0, MIB, 1));
    log_out(&new, session);
    fails(
        &new,
        "restore",
        &directory,
        "--yes",
        "only to empty devices",
    );
    // The first command has restored the newest image of `log`, so that chain continues.
    assert_eq!(create(&new, &directory, "--adopt"), [true, false]);
}
