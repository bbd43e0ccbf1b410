//! The sample with the pool's own CA, a domain that fences on PREEMPT, and schedules for later volumes.

use std::time::Duration;

use api::commands::DomainShow;
use client::agent_port::RemoteClient;
use initiator::ReservationType::WriteExclusiveRegistrantsOnly;
use serde_json::Value;

use super::{TARGET, check_records, log_in, lun_of, still_said, with_state};
use crate::https::{identity, run, turn_on};
use crate::stock_agents::register;

pub(super) const SAMPLE: &str = "https-0.4.0";

#[test]
fn the_ca_the_fence_and_the_schedules_of_a_released_version_keep_working() {
    let (mut daemon, mut said) = with_state(SAMPLE);
    daemon.restart(&["--target-name", TARGET]);
    // These fields depend on the day of the test, on the computer, and on its boot.
    let omit = |object: &mut Value, name| object.as_object_mut().unwrap().remove(name).unwrap();
    for schedule in said["schedules"].as_array_mut().unwrap() {
        omit(schedule, "last");
        omit(schedule, "next");
    }
    omit(&mut said["https"], "servers");
    omit(&mut said["keys data"], "generation");
    for (what, command) in [
        ("domain", "domain show dom"),
        ("keys data", "keys data"),
        ("schedules", "snapshot schedule"),
        ("https", "pool https show"),
    ] {
        still_said(what, &said[what], &run(&daemon, command));
    }

    let (volume, [mut vm1, mut vm2]) = (
        &said["volumes"][0],
        ["vm1", "vm2"].map(|name| log_in(&daemon, name, 1)),
    );
    check_records(&mut vm1, volume);
    let lun = lun_of(volume);
    let mut registers = || register(&mut vm2, 2);
    assert!(!registers(), "the fenced member has registered");
    run(&daemon, "unfence dom vm2");
    assert!(registers());
    vm1.clear_unit_attentions(lun).unwrap();
    vm1.preempt_and_abort(lun, 1, 2, WriteExclusiveRegistrantsOnly)
        .unwrap();
    assert!(!registers(), "the preempted member has registered again");

    // The sample's ports may be taken. Its CA signs new certificates for the server and for a node.
    let [_, agents] = turn_on(&daemon);
    let node = run(
        &daemon,
        "client pacemaker vm1 --domain dom --address 127.0.0.1",
    );
    assert_eq!(node["ca"], said["https"]["ca"]);
    let agent = RemoteClient::new(&identity(&daemon, &node)).unwrap();
    let show = DomainShow { name: "dom".into() };
    agent
        .ask(&agents, show.into(), Duration::from_secs(20))
        .unwrap();
}
