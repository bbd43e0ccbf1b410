//! `ringfence demo --failover`: two servers and a witness on this computer. Every outcome is checked.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use api::failure::Failure;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use serde_json::Value;

use super::daemon::Daemon;
use super::narrator::Narrator;
use super::stage::Stage;
use super::story::{expect, kept, run};
use super::vm::{Outcome, Vm};

const KEYS: [u64; 2] = [0xa1, 0xb2];
const VOLUME: &str = "shared";
/// The first volume of a pool has this LUN.
const LUN: u16 = 0;
/// However slow the computer is, nothing takes longer.
const PATIENCE: Duration = Duration::from_secs(60);

/// A computer of the demo, and its addresses.
struct Computer {
    name: &'static str,
    portal: SocketAddr,
    link: SocketAddr,
    /// They keep other programs from the two ports.
    _held: [OwnedFd; 2],
}

/// A free port, and a socket that holds it without listening. A daemon can listen there, because it too sets `SO_REUSEADDR`.
pub fn hold_port(ip: [u8; 4]) -> std::io::Result<(SocketAddr, OwnedFd)> {
    let socket = net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    net::bind(&socket, &SocketAddr::from((ip, 0)))?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok((net::getsockname(&socket)?.try_into()?, socket))
}

impl Computer {
    /// The daemons restart, so their ports are chosen first.
    fn new(name: &'static str, host: u8) -> Result<Self, Failure> {
        let hold = || {
            hold_port([127, 0, 34, host])
                .map_err(|error| Failure::failed(format!("no port is free: {error}")))
        };
        let ((portal, first), (link, second)) = (hold()?, hold()?);
        Ok(Self {
            name,
            portal,
            link,
            _held: [first, second],
        })
    }

    fn start<'a>(&self, stage: &'a Stage) -> Result<Daemon<'a>, Failure> {
        let options = ["--server", self.name, "--link", &self.link.to_string()];
        Daemon::start_with(stage, self.name, self.portal, &options)
    }
}

/// Tells the story.
pub fn tell(narrator: &Narrator, stage: &Stage) -> Result<(), Failure> {
    narrator.say(
        "Two servers, a and b, have one local disk each and share nothing. A small third computer, c, is the witness.\nHere they are \
         three daemons on this computer.",
    );
    let computers = [
        Computer::new("a", 1)?,
        Computer::new("b", 2)?,
        Computer::new("c", 3)?,
    ];
    let (a, b, c) = (
        computers[0].start(stage)?,
        computers[1].start(stage)?,
        computers[2].start(stage)?,
    );
    set_up(narrator, stage, [&a, &b, &c])?;
    fence(narrator, &a)?;
    let before = kept(&a.json(&["keys", VOLUME])?);

    narrator.chapter("Server a crashes: kill -9");
    let killed = Instant::now();
    a.kill()?;
    wait_until(&b, "b to take over", |all| {
        all.iter()
            .any(|it| it["name"] == "b" && it["state"] == "active")
    })?;
    narrator.say(&format!(
        "   After {:.1} s, b has fenced its own disks and the witness against a, and serves the pool.",
        killed.elapsed().as_secs_f32()
    ));
    if kept(&b.json(&["keys", VOLUME])?) != before {
        return Err(Failure::failed("the keys changed in the failover"));
    }
    run(narrator, &b, &["keys", VOLUME])?;
    continue_at(narrator, &b)?;

    narrator.chapter("Server a returns, and copies only what has changed");
    let _a = computers[0].start(stage)?;
    wait_until_protected(&b)?;
    run(narrator, &b, &["volume", "verify", VOLUME])?;
    run(narrator, &b, &["server", "list"])
}

fn set_up(narrator: &Narrator, stage: &Stage, [a, b, c]: [&Daemon<'_>; 3]) -> Result<(), Failure> {
    narrator.chapter("From three empty daemons to a mirrored volume");
    let disk = |name: &str| stage.path(&format!("{name}.img")).display().to_string();
    run(
        narrator,
        a,
        &["device", "add", "a1", &disk("a1"), "--size", "128M"],
    )?;
    for (name, joining, invite) in [
        ("b", b, &["server", "invite"][..]),
        ("c", c, &["server", "invite", "--witness"]),
    ] {
        let line = a.command(invite)?;
        narrator.command(invite, &line);
        narrator.say(&format!("   On {name}:"));
        run(
            narrator,
            joining,
            &line.split_whitespace().skip(1).collect::<Vec<_>>(),
        )?;
    }
    let on_b = format!("b:{}", disk("b1"));
    run(
        narrator,
        a,
        &["device", "add", "b1", &on_b, "--size", "128M"],
    )?;
    run(narrator, a, &["volume", "create", VOLUME, "--size", "16M"])?;
    for index in 0..KEYS.len() {
        a.command(&["grant", VOLUME, &Vm::initiator_name(index), "rw"])?;
    }
    wait_until_protected(a)?;
    run(narrator, a, &["server", "list"])
}

fn fence(narrator: &Narrator, a: &Daemon<'_>) -> Result<(), Failure> {
    narrator.chapter("Two guests register at server a, and vm1 fences vm2");
    let log_in = |index| Vm::log_in(a.portal(), index, KEYS[index], LUN);
    let mut vms = [log_in(0)?, log_in(1)?];
    for (vm, key) in vms.iter_mut().zip(KEYS) {
        expect(Outcome::Good, vm.register()?)?;
        narrator.act(vm.name(), &format!("REGISTER key {key:#x}"), "GOOD");
    }
    let [vm1, _] = &mut vms;
    expect(Outcome::Good, vm1.reserve()?)?;
    narrator.act(
        vm1.name(),
        "RESERVE write exclusive, registrants only",
        "GOOD",
    );
    expect(Outcome::Good, vm1.preempt_and_abort(KEYS[1])?)?;
    narrator.act(
        vm1.name(),
        &format!("PREEMPT AND ABORT key {:#x}", KEYS[1]),
        "GOOD",
    );
    expect(Outcome::Good, vm1.write(1)?)?;
    narrator.act(vm1.name(), "WRITE record 1", "GOOD");
    Ok(())
}

fn continue_at(narrator: &Narrator, b: &Daemon<'_>) -> Result<(), Failure> {
    narrator.chapter("The guests reconnect. On a real network, the pool's address has moved to b");
    let log_in = |index| Vm::log_in(b.portal(), index, KEYS[index], LUN);
    let (mut vm1, mut vm2) = (log_in(0)?, log_in(1)?);
    if vm1.read_record(vm1.block())? != 1 {
        return Err(Failure::failed("an acknowledged write was lost"));
    }
    narrator.act(vm1.name(), "READ its block", "record 1");
    expect(Outcome::Good, vm1.write(2)?)?;
    narrator.act(vm1.name(), "WRITE record 2", "GOOD");
    expect(Outcome::Conflict, vm2.write(2)?)?;
    narrator.act(
        vm2.name(),
        "WRITE record 2",
        "RESERVATION CONFLICT: still fenced",
    );
    vm1.log_out().and(vm2.log_out())
}

fn wait_until_protected(server: &Daemon<'_>) -> Result<(), Failure> {
    let is_protected = |it: &Value| {
        let local = &it["local_disks"];
        let is_there = ["active", "standby", "online"]
            .iter()
            .any(|state| it["state"] == *state);
        is_there && local["votes"] == true && local["survives_loss"] == true
    };
    wait_until(
        server,
        "the pool to survive the loss of any server or the witness",
        |all| all.iter().all(is_protected),
    )
}

/// Waits until the list of computers is as wanted.
fn wait_until(
    server: &Daemon<'_>,
    what: &str,
    is_so: impl Fn(&[Value]) -> bool,
) -> Result<(), Failure> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match server.json(&["server", "list"]) {
            Ok(Value::Array(computers)) if is_so(&computers) => return Ok(()),
            last if Instant::now() > deadline => {
                return Err(Failure::failed(format!(
                    "waited in vain for {what}: {last:?}"
                )));
            }
            _ => std::thread::sleep(Duration::from_millis(100)),
        }
    }
}
