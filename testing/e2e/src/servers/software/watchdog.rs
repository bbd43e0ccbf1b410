//! `fence_mpath_check` under the watchdog daemon, set up as `docs/operators/pacemaker.md` says.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::guide::Guide;
use super::lab::Scene;
use crate::context::Context;

/// Longer than the guide's `retry-timeout` and one more check.
const WATCHED: Duration = Duration::from_secs(90);

/// The guest outlasts a failover, and reboots after it has lost its key.
///
/// # Errors
/// It reboots too early, or not at all.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "watchdog", 1, |scene| {
        scene.volume("data", "8M")?;
        scene.connect(0, &["data"])?;
        let map = scene.map("data")?;
        scene.guests[0].ok(&format!("fence_mpath --action on --plug 1 --devices {map}"))?;
        Guide::read("pacemaker.md")?.follow(scene, "Reboot a fenced node")?;
        scene.fail_over(|scene| {
            std::thread::sleep(WATCHED);
            let state = scene.guests[0]
                .ok("systemctl is-active watchdog && cat /sys/class/watchdog/watchdog0/state")?;
            ensure!(state == "active\nactive\n", "the watchdog: {state}");
            Ok(())
        })?;
        scene.wait_for_check(0)?;
        let log = scene.guests[0].ok("journalctl -u watchdog | tail")?;
        scene.say(&log);

        let (initiator, fenced) = (&scene.guests[0].initiator, Instant::now());
        scene
            .active()?
            .cli_ok(&["keys", "remove", "data", initiator, "--yes"])?;
        scene.guests[0].wait_reset(WATCHED)?;
        Ok(format!(
            "the guest has outlasted a failover, and rebooted {} s after it lost its key",
            fenced.elapsed().as_secs()
        ))
    })
}
