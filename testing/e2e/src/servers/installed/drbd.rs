//! The usual alternative: DRBD with protocol C, and Linux's target on the primary server.

use anyhow::Result;

use super::client::Client;
use super::run_long;
use crate::vm::guest::Guest;

/// The size of each server's disk.
pub const DISK_BYTES: u64 = 512 << 20;
const SCRIPT: &str = include_str!("../../../vm/drbd.sh");
/// The address that moves with the target.
const ADDRESS: &str = "10.0.1.101";

/// Reports the write rates, and the reservation after the target has moved to the other server. It leaves nothing running.
pub fn measure([a, b, c, _]: &mut [Guest; 4]) -> Result<String> {
    for server in [&mut *a, &mut *b] {
        server.put("/usr/sbin/rf-drbd", "755", SCRIPT)?;
        run_long(server, "rf-drbd prepare")?;
    }
    let version = a.ok("cat /sys/module/drbd/version")?;
    run_long(
        a,
        &format!("rf-drbd skip_first_sync && rf-drbd serve {ADDRESS}"),
    )?;
    let client = Client::log_in(c, ADDRESS)?;
    let rates = client.write_rates(c)?;
    // A primary that has lost its peer would be faster.
    a.ok("[ $(drbdadm dstate shared) = UpToDate/UpToDate ]")?;
    client.reserve(c)?;
    run_long(a, &format!("rf-drbd stand_by {ADDRESS}"))?;
    run_long(b, &format!("rf-drbd serve {ADDRESS}"))?;
    c.ok("ip neighbour flush all")?;
    let reservation = client.reservation(c)?;
    c.ok("iscsiadm -m node --logout && iscsiadm -m node -o delete")?;
    run_long(b, &format!("rf-drbd stand_by {ADDRESS}"))?;
    for server in [a, b] {
        run_long(server, "drbdadm down shared")?;
    }
    Ok(format!(
        "DRBD {} under LIO: {rates}, after a failover: {reservation}",
        version.trim()
    ))
}
