//! Pacemaker with SBD on a multipath device, set up as `docs/operators/sbd-sanlock.md` says.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::guide::Guide;
use super::lab::Scene;
use super::pacemaker;
use crate::cluster::cache_metadata;
use crate::context::Context;
use crate::servers::lab::eventually;

/// Longer than the guide's watchdog timeout.
const WATCHED: Duration = Duration::from_secs(45);

/// Each server loses power. In between, a split ends with the reset of one guest.
///
/// # Errors
/// A failover resets a guest, or the fence does not.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "sbd", 2, |scene| {
        let disk = set_up(scene)?;
        scene.fail_over(|scene| stay_up(scene, 2))?;

        scene.split(1, true)?;
        let console = scene.guests[1].wait_reset(Duration::from_secs(40))?;
        ensure!(
            console.contains("sysrq: Resetting"),
            "SBD has not reset the guest:\n{console}"
        );
        pacemaker::wait_for_fence(scene, 1)?;
        scene.guests[0].ok(&format!("sbd -d {disk} list | grep 'guest2.reset.guest1'"))?;

        // The two sessions of the reset guest time out one after the other. A failover between them would leave a warning
        // that it has only one path.
        eventually("the sessions of the reset guest to end", || {
            let sessions = scene.active()?.cli_ok(&["sessions"])?;
            ensure!(!sessions.contains("guest2"), "{sessions}");
            Ok(())
        })?;
        stay_up(scene, 1)?;

        // Without its peer, a guest survives only as long as it reads the disk.
        scene.fail_over(|scene| stay_up(scene, 1))?;
        Ok("a split has reset one guest, and two failovers none".to_owned())
    })
}

/// Returns the device of SBD.
fn set_up(scene: &mut Scene) -> Result<String> {
    let guide = Guide::read("sbd-sanlock.md")?;
    guide.blocks("SBD")?[0].run(scene)?;
    for index in 0..2 {
        cache_metadata(&mut scene.guests[index], "fence_sbd")?;
        scene
            .active()?
            .cli_ok(&["grant", "sbd", &scene.guests[index].initiator, "rw"])?;
        scene.connect(index, &["sbd"])?;
        scene.passes_check(index)?;
    }
    let disk = scene.map("sbd")?;
    let guide = guide.with(&[("$DISK", &disk), ("node1", "guest1"), ("node2", "guest2")])?;
    let [_volume, format, settings, agent] = guide.blocks("SBD")?[..] else {
        bail!("the guide has other steps");
    };
    pacemaker::configure(scene)?;
    format.run(scene)?;
    settings.run(scene)?;
    pacemaker::start(scene)?;
    agent.run(scene)?;
    pacemaker::wait_until(scene, 0, "crm_mon -1 | grep -q 'fence_sbd.*Started'")?;
    Ok(disk)
}

/// The first `count` guests outlast their running watchdogs, and SBD has never given the disk up.
fn stay_up(scene: &mut Scene, count: usize) -> Result<()> {
    std::thread::sleep(WATCHED);
    for guest in &mut scene.guests[..count] {
        let watchdog = guest.ok("cd /sys/class/watchdog/watchdog0 && cat state timeout")?;
        ensure!(watchdog == "active\n30\n", "the watchdog: {watchdog}");
        let log = guest.ok("systemctl is-active sbd && journalctl -u sbd")?;
        ensure!(!log.contains("Majority of devices lost"), "{log}");
    }
    pacemaker::check_no_failure(scene, 0)
}
