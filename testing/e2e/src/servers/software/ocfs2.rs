//! OCFS2 with its own cluster stack, as `docs/operators/sbd-sanlock.md` says.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::guide::{block_of_guide, command_of_guide};
use super::lab::Scene;
use crate::context::Context;

const GUIDE: &str = include_str!("../../../../../docs/operators/sbd-sanlock.md");
/// Writes files until the first error or `/run/stop`, and lists the checksum of each one that is durable.
const LOAD: &str = "touch /run/durable; (set -e; n=0; name=$(hostname); until [ -e /run/stop ]; do
    n=$((n + 1)); head -c 20000 /dev/urandom > /run/file; dd if=/run/file of=/mnt/$name.$n bs=20000 conv=fsync status=none
    sum=$(md5sum < /run/file); echo \"${sum%-}/mnt/$name.$n\" >> /run/durable; sleep 3
    done; touch /run/stopped) > /run/load.log 2>&1 &";

/// Both guests create files in one directory during a failover. Then they are split, and the survivor replays the
/// other's journal.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "ocfs2", 2, |scene| {
        scene.volume("files", "128M")?;
        let map = scene.map("files")?;
        for index in 0..2 {
            scene.connect(index, &["files"])?;
            scene.passes_check(index)?;
        }
        let setup = block_of_guide(GUIDE, "o2cb add-cluster")?.replace("192.0.2.", "10.78.0.");
        scene.each(&format!("set -e\n{setup}"))?;
        scene.guests[0].ok(&command_of_guide(GUIDE, "mkfs.ocfs2")?.replace("DISK", &map))?;
        for guest in &mut scene.guests {
            guest.ok(&format!("mount -t ocfs2 {map} /mnt"))?;
        }
        scene.each(LOAD)?;
        more_files(scene)?;
        scene.fail_over(more_files)?;
        let durable = more_files(scene)?;

        scene.split(1, true)?;
        let cut = Instant::now();
        let console = scene.guests[1].wait_reset(Duration::from_secs(180))?;
        let reset_s = cut.elapsed().as_secs();
        ensure!(
            console.contains("fencing this"),
            "guest2 has ended for another reason:\n{console}"
        );
        let survivor = &mut scene.guests[0];
        survivor.wait_until(
            "sleep 3; dmesg | grep -q 'End replay journal'",
            120,
            "dmesg | tail",
        )?;
        survivor.wait_until(
            "touch /run/stop; sleep 1; [ -e /run/stopped ]",
            30,
            "cat /run/load.log",
        )?;
        survivor.put("/run/all", "644", &durable)?;
        survivor.ok("echo 3 > /proc/sys/vm/drop_caches && md5sum --quiet --strict -c /run/all /run/durable && umount /mnt")?;
        let checked = survivor.ok(&format!("fsck.ocfs2 -fn {map}"))?;
        // With -n, it answers each question about a repair with "n", and can still exit with 0.
        ensure!(
            checked.contains("All passes succeeded") && !checked.contains('?'),
            "{checked}"
        );
        Ok(format!(
            "{} files are intact; guest2 has reset itself {reset_s} s after the split",
            durable.lines().count()
        ))
    })
}

/// Waits until each guest has written three more files. Returns the checksums of all durable files.
fn more_files(scene: &mut Scene) -> Result<String> {
    let wait = "n=$(wc -l < /run/durable); until [ $(wc -l < /run/durable) -ge $((n + 3)) ]; do
        ! grep . /run/load.log || exit 1; sleep 3; done; cat /run/durable";
    Ok(scene.each(wait)?.concat())
}
