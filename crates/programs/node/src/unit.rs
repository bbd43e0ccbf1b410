//! Tests of the packaged systemd unit.

/// The unit as it is installed.
const UNIT: &str = include_str!("../../../../packaging/ringfence-node.service");

#[test]
fn nothing_that_a_login_needs_waits_for_the_node() {
    let lines = || UNIT.lines().map(str::trim);
    assert!(lines().any(|line| line == "TimeoutStartSec=infinity"));
    // A unit that is ordered after the node would wait for as long as the node waits for its peers.
    let before: Vec<&str> = lines().filter(|line| line.starts_with("Before=")).collect();
    assert!(before.is_empty(), "{before:?}");
}

#[test]
fn the_node_starts_where_real_time_priority_is_refused() {
    assert!(!UNIT.contains("\nCPUScheduling"));
    let asked = format!("\nEnvironment={}=1\n", crate::priority::VARIABLE);
    assert!(UNIT.contains(&asked));
}
