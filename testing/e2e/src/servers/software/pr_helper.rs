//! Two hypervisors run Debian's `qemu-pr-helper` on a multipath device, as `docs/operators/qemu.md` says.
//!
//! The hypervisors are emulated guests themselves, so a script takes the place of their QEMU.

use anyhow::{Result, ensure};

use super::guide::block_of_guide;
use super::lab::Scene;
use crate::context::Context;
use crate::vm::writer::Writer;

const GUIDE: &str = include_str!("../../../../../docs/operators/qemu.md");
const CLIENT: &str = include_str!("../../../vm/pr-helper.py");
/// WRITE (10) of block 4096, which no other writer uses.
const WRITE: &str = "2a 0 0 0 10 0 0 0 1 0";
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const GOOD: u8 = 0;
const RESERVATION_CONFLICT: u8 = 0x18;

/// The keys cover both paths only with the guide's setting. A fence while one server is down holds after the next failover.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "helper", 2, |scene| {
        scene.volume("shared", "8M")?;
        let map = scene.map("shared")?;
        let send =
            |scene: &mut Scene, index: usize, [action, key, action_key]: [u8; 3], expected: u8| {
                let status = scene.guests[index].ok(&format!(
                    "python3 /run/client.py {map} {action} {key} {action_key}"
                ))?;
                ensure!(
                    status.trim().parse() == Ok(expected),
                    "service action {action} has the status {status}"
                );
                Ok(())
            };
        for (index, key) in [(0, 1), (1, 2)] {
            scene.connect(index, &["shared"])?;
            scene.guests[index].put("/run/client.py", "644", CLIENT)?;
            scene.guests[index].ok("qemu-pr-helper --daemon --socket /run/qemu-pr-helper.sock")?;
            send(scene, index, [REGISTER, 0, key], GOOD)?;
        }
        send(scene, 0, [RESERVE, 1, 0], GOOD)?;
        scene.fails_check(0, "path-without-key")?;
        ensure!(
            scene.writable_paths(0, "shared")? == 1,
            "the guide says that this helper registers one path"
        );

        let setting = block_of_guide(GUIDE, "ringfence volume set")?;
        scene
            .active()?
            .cli_ok(&Vec::from_iter(setting.split_whitespace().skip(1)))?;
        for index in 0..2 {
            scene.passes_check(index)?;
            ensure!(
                scene.writable_paths(index, "shared")? == 2,
                "a path has no key"
            );
        }
        let mut writer = Writer::start_slow(&mut scene.guests[1], &map)?;
        // QEMU passes the commands of its guest through, as this loop does.
        scene.guests[0].ok(&format!(
            "until [ -e /run/stop ]; do sg_raw -s 512 -i /dev/zero {map} {WRITE}; echo $? >> /run/codes; sleep 0.5; done > /dev/null 2>&1 &"
        ))?;
        let writes_again = "sleep 2; tail -n 1 /run/codes | grep -qx 0";
        scene.guests[0].wait_until(writes_again, 10, "cat /run/codes")?;
        let (pause_s, failed) = scene.fail_over(|scene| {
            let pause_s = writer.longest_pause(&mut scene.guests[1])?;
            let guest = &mut scene.guests[0];
            guest.ok("echo failover >> /run/codes")?;
            guest.wait_until(writes_again, 30, "cat /run/codes")?;
            let failed: u32 = guest
                .ok("touch /run/stop; grep '^[1-9]' /run/codes | wc -l")?
                .trim()
                .parse()?;
            send(scene, 1, [PREEMPT_AND_ABORT, 2, 1], GOOD)?;
            ensure!(
                !scene.guests[0].can_write(&map)?,
                "the fenced hypervisor can write"
            );
            Ok((pause_s, failed))
        })?;
        scene.wait_for_check(1)?;
        scene.fail_over(|scene| writer.longest_pause(&mut scene.guests[1]))?;
        scene.wait_for_map(0, "shared")?;
        ensure!(
            scene.writable_paths(0, "shared")? == 0,
            "a failover has lifted the fence"
        );
        send(scene, 0, [PREEMPT_AND_ABORT, 1, 2], RESERVATION_CONFLICT)?;
        scene.fails_check(0, "no-key")?;
        writer.longest_pause(&mut scene.guests[1])?;
        Ok(format!(
            "pause {pause_s:.1} s, in which {failed} passed-through writes have failed; the fence has closed both paths"
        ))
    })
}
