//! Servers that share the disks of a third daemon: they are killed, frozen and told to switch while a guest writes. What was
//! answered is there, and keys and reservation are as before.

mod impaired;
mod maintenance;
mod paths;
mod server_commands;

use std::time::{Duration, Instant};

use bytes::Bytes;
use initiator::{Config, Failover, Session};
use reservation::ReservationType;
use rustix::process::Signal;
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, events, held_address, wait_until};

const VM: &str = "iqn.2026-11.com.example:vm1";
const KEY: u64 = 0x1234;
const BLOCK: u32 = 512;
/// What a guest works towards and has not come after so long never comes.
const NEVER: Duration = Duration::from_secs(300);

pub(crate) struct Server {
    name: &'static str,
    portal: String,
    nvme: Option<String>,
    http: String,
    pub(crate) daemon: Daemon,
}

impl Server {
    pub(crate) fn start(name: &'static str, number: u8) -> Self {
        Self::start_with(name, number, None)
    }

    /// It has an NVMe portal too, and may ping its initiators.
    fn start_for_paths(name: &'static str, number: u8) -> Self {
        Self::start_with(name, number, Some(held_address(number)))
    }

    fn start_with(name: &'static str, number: u8, nvme: Option<String>) -> Self {
        let mut server = Server {
            name,
            portal: held_address(number),
            nvme,
            http: held_address(number),
            daemon: Daemon::without_process(),
        };
        server.restart();
        server
    }

    pub(crate) fn restart(&mut self) {
        let mut options = vec![
            "--portal",
            &self.portal,
            "--head",
            self.name,
            "--http",
            &self.http,
        ];
        options.extend(
            self.nvme
                .iter()
                .flat_map(|it| ["--nvme", it, "--nop-interval", "3600"]),
        );
        self.daemon.restart(&options);
        // A standby announces no portal.
        self.daemon.portals = vec![self.portal.clone()];
        self.daemon.nvme = self.nvme.iter().map(|it| it.parse().unwrap()).collect();
    }

    /// What this server says of the server `name`, or nothing.
    pub(crate) fn state(&self, name: &str) -> Value {
        let output = self.daemon.run(&["head", "list", "--json"]);
        let servers: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let servers = servers.as_array().cloned().unwrap_or_default();
        let mut servers = servers.into_iter();
        servers
            .find(|server| server["head"] == name)
            .unwrap_or_default()
    }

    /// What it says over HTTP, where it listens a moment after it answers the command line.
    fn get(&self, path: &str) -> String {
        wait_until("HTTP", || std::net::TcpStream::connect(&self.http).is_ok());
        let answer = ureq::get(format!("http://{}{path}", self.http)).call();
        answer.unwrap().body_mut().read_to_string().unwrap()
    }

    pub(crate) fn serves(&self) -> bool {
        self.daemon
            .run(&["pool", "show", "--json"])
            .status
            .success()
    }
}

/// The disks that all servers reach.
pub(crate) fn storage() -> (Daemon, Vec<String>) {
    storage_of("256M")
}

fn storage_of(size: &str) -> (Daemon, Vec<String>) {
    let daemon = Daemon::start();
    daemon.add_device("d1", "4G");
    let disks = (0..3).map(|number| {
        let name = format!("disk{number}");
        daemon.json(&["volume", "create", &name, "--size", size]);
        daemon.json(&["grant", &name, "*", "rw"]);
        format!("iscsi://{}/{TARGET_NAME}/{number}", daemon.portals[0])
    });
    let disks = disks.collect();
    (daemon, disks)
}

/// Two servers; `a` serves a volume that the guest has reserved.
pub(crate) fn servers(disks: &[String], numbers: [u8; 2]) -> [Server; 2] {
    servers_of(Server::start, disks, numbers)
}

fn servers_of(
    start: fn(&'static str, u8) -> Server,
    disks: &[String],
    numbers: [u8; 2],
) -> [Server; 2] {
    let a = start("a", numbers[0]);
    for (number, disk) in disks.iter().enumerate() {
        a.daemon
            .json(&["device", "add", &format!("san{number}"), disk]);
    }
    a.daemon
        .json(&["volume", "create", "v", "--size", "32M", "--mirrors", "2"]);
    a.daemon.json(&["grant", "v", VM, "rw"]);
    let b = start("b", numbers[1]);
    let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
    let joined = b.daemon.json(&[&["pool", "join"], &disks[..]].concat());
    assert_eq!(joined.as_array().unwrap().len(), 2, "{joined}");
    wait_until("b would take over", || a.state("b")["automatic"] == true);
    [a, b]
}

/// A guest of both servers, which must see no error.
struct Guest(Failover);

impl Guest {
    fn new(servers: [&Server; 2]) -> Self {
        let portals = servers.map(|server| server.portal.parse().unwrap());
        let target = iscsi::initiator::Session::Normal {
            target_name: TARGET_NAME.to_owned(),
        };
        let config = Config::new(VM, [0x80, 0, 0, 0, 0, 1], target);
        let patience = Duration::from_secs(60);
        Guest(Failover::new(portals.to_vec(), config, patience))
    }

    fn insist<T>(&mut self, ask: impl FnMut(&mut Session) -> Result<T, initiator::Error>) -> T {
        self.0.insist(ask).unwrap()
    }

    fn write(&mut self, lba: u64, value: u64) {
        let mut block = vec![0; BLOCK as usize];
        block[..8].copy_from_slice(&value.to_le_bytes());
        let data = Bytes::from(block);
        self.insist(|session| session.write(Lun::default(), lba, data.clone(), BLOCK, false));
    }

    fn read(&mut self, lba: u64) -> u64 {
        let data = self.insist(|session| session.read(Lun::default(), lba, 1, BLOCK));
        u64::from_le_bytes(std::array::from_fn(|at| data[at]))
    }

    /// Writes for a while, one block after the other; gives the last value of each.
    fn work(&mut self, from: u64, until: impl Fn() -> bool) -> u64 {
        let mut value = from;
        let (mut more, mut has_happened) = (50, false);
        let begun = Instant::now();
        while more > 0 {
            assert!(begun.elapsed() < NEVER, "the guest works in vain");
            value += 1;
            self.write(value % 100, value);
            assert_eq!(self.read(value % 100), value);
            has_happened = has_happened || until();
            more -= u32::from(has_happened);
        }
        self.check(value);
        value
    }

    /// Everything that was answered is there.
    fn check(&mut self, last: u64) {
        for value in last.saturating_sub(99).max(1)..=last {
            assert_eq!(self.read(value % 100), value);
        }
    }
}

/// Registrations, reservation and generation.
fn keys(server: &Server) -> [Value; 3] {
    let keys = server.daemon.json(&["keys", "v"]);
    assert_eq!(keys["registrations"].as_array().unwrap().len(), 1, "{keys}");
    ["registrations", "reservation", "generation"].map(|field| {
        let mut value = keys[field].clone();
        if let Some(registrations) = value.as_array_mut() {
            for registration in registrations {
                registration.as_object_mut().unwrap().remove("address");
            }
        }
        value
    })
}

#[test]
fn the_pool_goes_on_without_the_server_that_served_it() {
    let (_storage, disks) = storage();
    let [mut a, b] = servers(&disks, [1, 2]);
    let mut guest = Guest::new([&a, &b]);
    guest.insist(|session| session.register_and_ignore(Lun::default(), KEY, false));
    let kind = ReservationType::WriteExclusiveRegistrantsOnly;
    guest.insist(|session| session.reserve(Lun::default(), KEY, kind));
    let before = keys(&a);

    // Whoever stands by can be looked at, too.
    assert!(b.get("/metrics").contains("ringfence_build_info"));
    wait_until("b is well", || {
        let health = b.get("/api/v1/health");
        health.contains("standing by; a serves the pool")
    });

    // Killed: the other one takes over, with keys that were not to outlive a power loss.
    let value = guest.work(0, || true);
    a.daemon.kill();
    let value = guest.work(value, || b.serves());
    assert_eq!(keys(&b), before);
    assert_eq!(b.state("a")["state"], "fenced");
    assert!(b.get("/api/v1/volumes").contains("\"v\""));
    eprintln!("killed: the guest waited {:?}", guest.0.take_longest());

    // Back, it stands by, and serves when it is told to.
    a.restart();
    wait_until("a would take over", || b.state("a")["automatic"] == true);
    let refused = a.daemon.fails(6, &["volume", "list"]);
    assert!(refused.contains("server b serves"), "{refused}");
    b.daemon.json(&["head", "switch", "a"]);
    let value = guest.work(value, || a.serves());
    assert_eq!(keys(&a), before);
    eprintln!("switched: the guest waited {:?}", guest.0.take_longest());
    wait_until("b would take over", || a.state("b")["automatic"] == true);

    // Whoever serves tells what is wrong, so that both must know whom.
    let alert = ["alert", "add", "ops", "--command", "/bin/true"];
    a.daemon.json(&alert);
    let lacks = ["it has no alert ops, as the active server has"];
    wait_until("b lacks the alert", || {
        a.state("b")["problems"] == json!(lacks)
    });
    b.daemon.json(&alert);
    b.daemon.json(&["alert", "test", "ops"]);
    wait_until("b has it", || a.state("b")["problems"] == json!([]));

    // Frozen: what it still thinks counts for nobody.
    a.daemon.signal(Signal::STOP);
    let value = guest.work(value, || b.serves());
    a.daemon.signal(Signal::CONT);
    wait_until("a stands by", || b.state("a")["automatic"] == true);
    assert_eq!(keys(&b), before);
    eprintln!("frozen: the guest waited {:?}", guest.0.take_longest());
    guest.work(value, || true);
    assert!(!events(&a.daemon, "head-stands-by").is_empty());
    assert_eq!(events(&b.daemon, "head-serves")[0]["before"], "a");
}

/// What was begun is completed by whoever serves: a fence that was answered holds, and a migration goes on.
#[test]
fn fences_and_jobs_outlive_the_server_that_began_them() {
    let (_storage, disks) = storage();
    let [mut a, b] = servers(&disks, [3, 4]);
    let mut guest = Guest::new([&a, &b]);
    let value = guest.work(0, || true);
    a.daemon
        .json(&["domain", "create", "cluster", "--volumes", "v"]);
    for (member, initiator) in [("m1", VM), ("m2", "iqn.2026-11.com.example:vm2")] {
        a.daemon.json(&[
            "domain",
            "member",
            "add",
            "cluster",
            member,
            "--initiator",
            initiator,
        ]);
    }
    a.daemon.json(&["fence", "cluster", "m2"]);
    let fenced = |server: &Server| {
        let domain = server.daemon.json(&["domain", "show", "cluster"]);
        let members = domain["members"].as_array().unwrap().clone();
        let state = |name: &str| {
            let member = members.iter().find(|member| member["member"] == name);
            member.unwrap()["state"].clone()
        };
        (domain["epoch"].clone(), state("m1"), state("m2"))
    };
    let before = fenced(&a);
    let migrate = [
        "volume",
        "migrate",
        "v",
        "--to",
        "san2,san0",
        "--rate",
        "1M",
        "--detach",
    ];
    a.daemon.json(&migrate);
    a.daemon.kill();
    let value = guest.work(value, || b.serves());
    assert_eq!(fenced(&b), before);
    b.daemon.run(&["job", "rate", "v", "auto"]);
    let waited = b.daemon.run(&["job", "wait", "v"]);
    assert!(waited.status.success(), "{waited:?}");
    let volume = b.daemon.json(&["volume", "show", "v"]);
    assert_eq!(volume["health"], "good", "{volume}");
    guest.check(value);
    let refused = b
        .daemon
        .fails(6, &["volume", "set", "v", "--writes", "cached"]);
    assert!(refused.contains("durable"), "{refused}");
    // The last server has the pool alone again.
    let refused = b.daemon.fails(6, &["pool", "leave"]);
    assert!(refused.contains("a may take it over"), "{refused}");
    a.restart();
    wait_until("a would take over", || b.state("a")["automatic"] == true);
    a.daemon.json(&["pool", "leave"]);
    wait_until("a has left", || b.state("a").is_null());
    b.daemon.json(&["pool", "leave"]);
    guest.work(value, || true);
    b.daemon.json(&["pool", "export", "--force"]);
}

#[test]
fn a_tenants_twenty_clients_make_each_volume_once_through_a_takeover() {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

    let volumes: usize = if random::is_long() { 200 } else { 40 };
    let (_storage, disks) = storage_of("1G");
    let [mut a, b] = servers(&disks, [21, 22]);
    crate::tenants::run(&a.daemon, &format!("tenant create acme --quota {volumes}M"));
    let (token, addresses, published) = (
        crate::tenants::bearer(&a.daemon, "acme", "volumes"),
        [a.http.clone(), b.http.clone()],
        AtomicUsize::new(0),
    );
    // Each client repeats its last creation only after the crash, however late that comes.
    let has_crashed = AtomicBool::new(false);
    let twice = |method: &str, path: &str, body: Value, spans_crash: bool| {
        let headers = [
            ("authorization", &*token),
            ("idempotency-key", &format!("{path}{body}")),
        ];
        let [first, second] = [false, spans_crash].map(|waits| {
            wait_until("the crash", || !waits || has_crashed.load(SeqCst));
            // A request waits for the takeover and for those of 19 other clients.
            tools::process::wait_for(path, std::time::Duration::from_secs(300), || {
                addresses
                    .iter()
                    .filter_map(|at| {
                        crate::http::try_to_ask(at, method, path, &headers, &body).ok()
                    })
                    .find(|(status, _)| *status == 200)
            })
            .unwrap()
        });
        assert_eq!(first, second);
    };
    std::thread::scope(|scope| {
        for first in 0..20 {
            let (twice, published) = (&twice, &published);
            scope.spawn(move || {
                for number in (first..volumes).step_by(20) {
                    let name = format!("v{number}");
                    twice(
                        "POST",
                        "/volumes",
                        serde_json::json!({"name": name, "size_bytes": 1 << 20}),
                        number + 20 >= volumes,
                    );
                    twice(
                        "PUT",
                        &format!("/volumes/{name}/grants/{VM}"),
                        serde_json::json!({"access": "rw", "only": true}),
                        false,
                    );
                    published.fetch_add(1, SeqCst);
                }
            });
        }
        crate::common::wait_for_count("the next volume", &published, volumes / 4);
        a.daemon.kill();
        has_crashed.store(true, SeqCst);
    });
    let tenant = b.daemon.json(&["tenant", "show", "acme"]);
    assert_eq!(
        (&tenant["volumes"], &tenant["used_bytes"]),
        (&volumes.into(), &(volumes << 20).into())
    );
    assert_eq!(
        b.daemon
            .json(&["--tenant", "acme", "grants", "--initiator", VM])
            .as_array()
            .unwrap()
            .len(),
        volumes
    );
}
