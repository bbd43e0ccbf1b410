//! The last chapter of the demo: a fence across the two protocols.

use api::failure::Failure;
use initiator::nvme_host::commands::{self, Acquire};
use initiator::nvme_host::{Config, Error, Host};
use nvme::command::opcode;

use super::daemon::Daemon;
use super::narrator::Narrator;
use super::story::{expect, run};
use super::vm::{Outcome, Vm};

const NQN: &str = "nqn.2026-11.com.example:vm4";
const KEY: u64 = 0xd4;

/// An NVMe host joins the cluster, and preempts `victim`, which is logged in over iSCSI.
pub fn tell(
    narrator: &Narrator,
    daemon: &Daemon<'_>,
    (volume, lun): (&str, u16),
    mut victim: Vm,
    its_key: u64,
) -> Result<(), Failure> {
    narrator.chapter("vm4 connects over NVMe/TCP, and fences a guest that uses iSCSI");
    run(narrator, daemon, &["grant", volume, NQN, "rw"])?;
    let status = daemon.json(&["status"])?;
    let portal = status["nvme"]["portals"][0]
        .as_str()
        .and_then(|portal| portal.parse().ok());
    let (portal, subsystem) = portal
        .zip(status["nvme"]["nqn"].as_str())
        .ok_or_else(|| Failure::failed("the daemon has no NVMe portal"))?;
    let failed = |error: Error| Failure::failed(format!("vm4: {error}"));
    let mut host = Host::connect(&Config::new(portal, subsystem, NQN, [4; 16])).map_err(failed)?;
    let namespace = u32::from(lun) + 1;
    host.with_keys(commands::register_anyway(namespace), 0, KEY)
        .map_err(failed)?;
    narrator.act(
        "vm4",
        &format!("Reservation Register key {KEY:#x}"),
        "success",
    );
    host.with_keys(
        commands::acquire(namespace, Acquire::PreemptAndAbort),
        KEY,
        its_key,
    )
    .map_err(failed)?;
    narrator.act(
        "vm4",
        &format!("Preempt and Abort key {its_key:#x}"),
        "success",
    );
    expect(Outcome::Conflict, victim.write(4)?)?;
    narrator.act(victim.name(), "WRITE record 4", "RESERVATION CONFLICT");
    host.io
        .execute(commands::blocks(opcode::WRITE, namespace, 3, 1), &[4; 512])
        .map_err(failed)?;
    narrator.act("vm4", "Write to its block 3", "success");
    run(narrator, daemon, &["keys", volume])?;
    victim.log_out()
}
