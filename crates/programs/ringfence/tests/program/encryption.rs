//! Locked disks and `--require-encryption`, on one server and on several. No device here lies on dm-crypt: a test locks a file by
//! moving it away and recording a container for it. The step `encryption` of the long run has real mappings.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};
use uuid::Uuid;
use volume_manager::{DeviceSource, Feature, Pool};

use crate::common::{Daemon, await_events, events, held_address, text, wait_for, wait_until};
use crate::snapshots::PORTAL;
use crate::tenants::run;

/// A file that is locked.
struct Locked {
    file: PathBuf,
}

impl Locked {
    /// The daemon must not be running.
    fn new(daemon: &Daemon, file: PathBuf) -> Self {
        std::fs::rename(&file, file.with_extension("away")).unwrap();
        let container = file.with_extension("container");
        std::fs::write(&container, "").unwrap();
        let record = daemon.state().join("device-locks.json");
        let mut all =
            std::fs::read(&record).map_or(json!({}), |it| serde_json::from_slice(&it).unwrap());
        all[text(&file)] = json!({"containers": [{"uuid": Uuid::from_u128(1), "path": container, "mapping": "m"}]});
        std::fs::write(record, all.to_string()).unwrap();
        Self { file }
    }

    fn unlock(self) {
        std::fs::rename(self.file.with_extension("away"), &self.file).unwrap();
    }

    fn pull_the_disk(self) {
        std::fs::remove_file(self.file.with_extension("container")).unwrap();
    }
}

/// The output of `health`, once it has the problem `id`.
fn health_with(daemon: &Daemon, id: &str) -> Value {
    wait_for(id, || {
        let health: Value =
            serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).ok()?;
        let has_it = health["problems"]
            .as_array()?
            .iter()
            .any(|it| it["id"] == id);
        has_it.then_some(health)
    })
}

fn wait_until_online(daemon: &Daemon) {
    wait_until("a whole pool", || {
        let pool = serde_json::from_slice::<Value>(&daemon.run(&["pool", "show", "--json"]).stdout);
        pool.is_ok_and(|pool| pool["state"] == "online")
    });
}

/// Waits until repair has seen the locked device, with a delay that would have been over at once.
fn assert_repair_waits(daemon: &Daemon) {
    run(daemon, "pool set --repair-after 1s");
    let repair = wait_for("the volume's repair", || {
        run(daemon, "pool show")["repair"]["volumes"]
            .get(0)
            .cloned()
    });
    assert_eq!(
        (&repair["state"], &repair["starts_in_s"]),
        (&json!("waiting"), &Value::Null),
        "{repair}"
    );
}

fn assert_no_failure(daemon: &Daemon) {
    for kind in ["device-failed", "device-not-opened", "job-started"] {
        let found = events(daemon, kind)
            .into_iter()
            .filter(|event| event["job"] != "zero");
        assert_eq!(Vec::from_iter(found), Vec::<Value>::new());
    }
}

#[test]
fn a_single_server_waits_for_its_locked_disks_and_repairs_only_a_lost_one() {
    let mut daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "64M");
    }
    run(
        &daemon,
        "volume create v --size 4M --copies 2 --on d1,d2,d3",
    );
    assert_eq!(
        run(&daemon, "volume show v")["devices"],
        json!(["d1", "d2"])
    );
    assert_eq!(daemon.terminate(), 0);
    let [d1, d2, d3] =
        ["d1.img", "d2.img", "d3.img"].map(|name| Locked::new(&daemon, daemon.path(name)));

    daemon.restart(&PORTAL);
    let health = health_with(&daemon, "disks-locked");
    assert_eq!(health["level"], "critical");
    assert!(!health.to_string().contains("recover"), "{health}");
    assert!(daemon.fails(6, &["volume", "list"]).contains("locked"));
    assert_eq!(daemon.terminate(), 0, "it stops while it waits");
    daemon.restart(&PORTAL);
    d1.unlock();
    wait_until("an attempt with one disk", || {
        !health_with(&daemon, "disks-locked")
            .to_string()
            .contains("d1.img")
    });
    d3.unlock();

    health_with(&daemon, "device-locked:d2");
    let device = run(&daemon, "device show d2");
    assert_eq!(
        (&device["state"], &device["locked"]),
        (&json!("missing"), &json!(true))
    );
    assert_repair_waits(&daemon);
    d2.unlock();
    wait_until_online(&daemon);
    assert_no_failure(&daemon);

    run(&daemon, "pool set --repair-after 1h");
    assert_eq!(daemon.terminate(), 0);
    let d2 = Locked::new(&daemon, daemon.path("d2.img"));
    daemon.restart(&PORTAL);
    assert_repair_waits(&daemon);
    d2.pull_the_disk();
    health_with(&daemon, "device-missing:d2");
    wait_until("the repair", || {
        run(&daemon, "volume show v")["devices"] == json!(["d1", "d3"])
    });
}

#[test]
fn a_locked_disk_is_repaired_once_an_operator_fails_it() {
    let mut daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "64M");
    }
    run(
        &daemon,
        "volume create v --size 4M --copies 2 --on d1,d2,d3",
    );
    assert_eq!(daemon.terminate(), 0);
    Locked::new(&daemon, daemon.path("d2.img"));
    daemon.restart(&PORTAL);
    assert_repair_waits(&daemon);
    daemon.fail_device("d2");
    wait_until("the repair", || {
        run(&daemon, "volume show v")["devices"] == json!(["d1", "d3"])
    });
}

/// A daemon that can be one of several servers, and its options.
pub(crate) fn computer(name: &str, host: u8) -> (Daemon, Vec<String>) {
    let options = [
        "--server",
        name,
        "--portal",
        &held_address(host),
        "--link",
        &held_address(host),
    ];
    let mut daemon = Daemon::without_process();
    daemon.restart(&options);
    (daemon, options.map(str::to_owned).into())
}

fn start_again((daemon, options): &mut (Daemon, Vec<String>)) {
    daemon.restart(&Vec::from_iter(options.iter().map(String::as_str)));
}

pub(crate) fn invitation(active: &Daemon, options: &str) -> String {
    let invited = run(active, format!("server invite {options}").trim_end());
    invited["invitation"].as_str().unwrap().to_owned()
}

#[test]
fn two_servers_and_a_witness_wait_for_their_locked_disks() {
    let [mut a, mut b, mut c] =
        [("a", 1), ("b", 2), ("c", 3)].map(|(name, host)| computer(name, host));
    a.0.add_device("a1", "64M");
    b.0.json(&["server", "join", "--invitation", &invitation(&a.0, "")]);
    c.0.json(&[
        "server",
        "join",
        "--invitation",
        &invitation(&a.0, "--witness"),
    ]);
    // Sharing the pool is no failover, although the server and its host have different names.
    assert!(await_events(&a.0, "head-serves", 1)[0]["before"].is_null());
    let on_b = |name: &str| format!("b:{}", b.0.path(name).display());
    a.0.json(&["device", "add", "b1", &on_b("b1.img"), "--size", "64M"]);
    run(&a.0, "volume create v --size 4M");
    // A repair could use it.
    a.0.json(&["device", "add", "b2", &on_b("b2.img"), "--size", "64M"]);
    write_container(&b.0.path("container"));
    assert!(
        a.0.fails(6, &["device", "add", "b3", &on_b("container")])
            .contains("is a LUKS container")
    );
    let wait_until_protected = |active: &Daemon| {
        wait_until("a pool that survives each loss", || {
            let listed =
                serde_json::from_slice::<Value>(&active.run(&["machine", "list", "--json"]).stdout);
            listed.is_ok_and(|all| {
                all.as_array()
                    .unwrap()
                    .iter()
                    .all(|it| it["survives_loss"] == true)
            })
        });
    };
    wait_until_protected(&a.0);

    b.0.terminate();
    let b1 = Locked::new(&b.0, b.0.path("b1.img"));
    start_again(&mut b);
    health_with(&a.0, "device-locked:b1");
    health_with(&b.0, "device-locked:b1");
    assert_repair_waits(&a.0);
    run(&a.0, "pool set --repair-after 1h");
    b1.unlock();
    wait_until_online(&a.0);
    wait_until_protected(&a.0);

    c.0.terminate();
    let vote = Locked::new(&c.0, c.0.state().join("pool-witness.disk"));
    start_again(&mut c);
    health_with(&c.0, "disks-locked");
    health_with(&a.0, "device-locked:witness");
    vote.unlock();
    wait_until_online(&a.0);
    wait_until_protected(&a.0);
    assert_no_failure(&a.0);

    // After a power cut, no server has a disk.
    a.0.kill();
    b.0.kill();
    let disks = [(&a.0, "a1.img"), (&b.0, "b1.img"), (&b.0, "b2.img")]
        .map(|(daemon, name)| Locked::new(daemon, daemon.path(name)));
    start_again(&mut a);
    start_again(&mut b);
    let health = health_with(&a.0, "disks-locked");
    assert!(
        health["line"].as_str().unwrap().contains("a1.img"),
        "{health}"
    );
    disks.into_iter().for_each(Locked::unlock);
    wait_until_online(&a.0);
    assert_no_failure(&a.0);
    assert_no_failure(&b.0);
}

fn write_container(path: &Path) {
    let mut bytes = b"LUKS\xba\xbe\0\x02".to_vec();
    bytes.resize(32 << 20, 0);
    std::fs::write(path, bytes).unwrap();
}

/// Turns the rule on in a pool that nobody serves, as if its devices had been encrypted then.
fn require_encryption(paths: Vec<PathBuf>) {
    let requiring = async move {
        let source = |path: &PathBuf| DeviceSource {
            path: path.display().to_string(),
            device: Arc::new(reactor::FileDevice::open(path, Default::default()).unwrap()),
        };
        let pool = Pool::open(
            paths.iter().map(source).collect(),
            Uuid::from_u128(1),
            reactor::clock(),
        );
        let pool = pool.await.unwrap();
        pool.set_needed(Feature::RequiredEncryption, true)
            .await
            .unwrap();
        pool.close().await.unwrap();
    };
    reactor::block_on(&reactor::Config::default(), requiring).unwrap();
}

#[test]
#[ignore = "needs a temporary folder on an unencrypted disk"]
fn a_pool_that_requires_encryption_takes_no_plain_device() {
    let (mut a, c) = (computer("a", 1), computer("c", 3).0);
    a.0.add_device("d1", "64M");
    let is_read = |device: &Value| device["no_disks"] != "its disks have not been read yet";
    let device = wait_for("the facts", || {
        Some(run(&a.0, "device show d1")).filter(is_read)
    });
    assert_eq!(device["encryption"], "plain", "the temporary folder");
    assert!(
        a.0.fails(6, &["pool", "set", "--require-encryption"])
            .contains("not encrypted: d1 (")
    );
    assert_eq!(a.0.terminate(), 0);
    require_encryption(vec![a.0.path("d1.img")]);
    start_again(&mut a);
    let (a, _) = a;
    health_with(&a, "unencrypted:d1");

    let new = a.path("d2.img");
    for command in [
        &["device", "add", "d2"][..],
        &["device", "replace", "d1", "--path"],
    ] {
        let refusal = a.fails(
            6,
            &[command, &[text(&new), "--size", "64M", "--force"]].concat(),
        );
        assert!(
            refusal.contains("the pool requires encryption") && !new.exists(),
            "{refusal}"
        );
    }
    let join = [
        "server",
        "join",
        "--invitation",
        &invitation(&a, "--witness"),
    ];
    assert!(
        c.fails(6, &join)
            .contains("the state directory of the witness c is not encrypted")
    );

    let backup = a.path("backup.json");
    a.json(&["pool", "backup", text(&backup)]);
    // The rule does not keep the last device in the pool.
    run(&a, "device remove d1");
    a.add_device("d3", "64M");
    assert!(
        a.fails(6, &["pool", "restore", text(&backup)])
            .contains("the backup requires encryption")
    );
    assert_eq!(run(&a, "pool show")["require_encryption"], false);
}

#[test]
#[ignore = "needs a temporary folder on an unencrypted disk"]
fn no_tiebreaker_is_made_in_a_plain_state_directory_until_the_rule_is_off() {
    let mut daemon = Daemon::start();
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "64M");
    }
    await_events(&daemon, "witness-removed", 1);
    assert_eq!(daemon.terminate(), 0);
    require_encryption(
        ["d1.img", "d2.img", "d3.img"]
            .map(|name| daemon.path(name))
            .into(),
    );
    daemon.restart(&PORTAL);
    run(&daemon, "device remove d3");
    assert_ne!(
        run(&daemon, "device show d1")["encryption"],
        "encrypted",
        "the temporary folder"
    );
    health_with(&daemon, "unencrypted-tiebreaker");
    assert_eq!(run(&daemon, "pool show")["devices"], json!(["d1", "d2"]));
    assert_eq!(
        run(&daemon, "pool set --require-encryption off")["require_encryption"],
        false
    );
    await_events(&daemon, "witness-added", 2);
    assert_eq!(
        await_events(&daemon, "encryption-set", 1)[0]["required"],
        false
    );
}
