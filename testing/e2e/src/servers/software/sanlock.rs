//! Shared LVM with lvmlockd and sanlock, as `docs/operators/sbd-sanlock.md` says.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::guide::{block_of_guide, command_of_guide};
use super::lab::Scene;
use crate::context::Context;
use crate::shared_disks::network::HUB;
use crate::vm::guest::Guest;
use crate::vm::writer::Writer;

const GUIDE: &str = include_str!("../../../../../docs/operators/sbd-sanlock.md");
const TAKE: &str = "lvchange -aey shared/data";
const RENEWED: &str = "sanlock client status -D | grep -o 'renewal_last_success=[0-9]*'";

/// An exclusive lease outlasts a failover. Then its holder loses the storage, and must be reset before the other guest gets it.
pub fn run(context: &Context) -> Result<String> {
    Scene::run(context, "sanlock", 2, |scene| {
        scene.volume("lvm", "320M")?;
        for index in 0..2 {
            scene.connect(index, &["lvm"])?;
            scene.passes_check(index)?;
            let setup =
                block_of_guide(GUIDE, "echo 'global")?.replace("NUMBER", &(index + 1).to_string());
            scene.guests[index].ok(&format!("set -e\n{setup}"))?;
        }
        let create = command_of_guide(GUIDE, "vgcreate")?.replace("DISK", &scene.map("lvm")?);
        for (guest, script) in scene
            .guests
            .iter_mut()
            .zip([&*create, command_of_guide(GUIDE, "vgchange")?])
        {
            let mut answer = guest.run_within(script, Duration::from_secs(120))?;
            if answer.text.contains("invalid parameters for sanlock") {
                guest.ok(command_of_guide(GUIDE, "udevadm")?)?;
                answer = guest.run_within(script, Duration::from_secs(120))?;
            }
            ensure!(answer.code == 0, "{script}: {}", answer.text);
        }
        scene.guests[0].ok("lvcreate -aey -n data -L 8M shared")?;
        let mut writer = Writer::start_slow(&mut scene.guests[0], "/dev/shared/data")?;
        is_locked_out(&mut scene.guests[1])?;

        let pause_s = scene.fail_over(|scene| {
            let pause_s = writer.longest_pause(&mut scene.guests[0])?;
            for (index, before) in scene.each(RENEWED)?.iter().enumerate() {
                let is_renewed = format!("sleep 3; {RENEWED} | grep -vqx {}", before.trim());
                scene.guests[index].wait_until(
                    &is_renewed,
                    60,
                    "sanlock client log_dump | tail",
                )?;
            }
            is_locked_out(&mut scene.guests[1])?;
            Ok(pause_s)
        })?;
        writer.longest_pause(&mut scene.guests[0])?;

        scene
            .pool
            .network
            .ip(HUB, &["link", "set", "guest1", "down"])?;
        let cut = Instant::now();
        scene.say("guest1 has lost the storage");
        scene.guests[1].wait_until(&format!("sleep 5; {TAKE}"), 240, TAKE)?;
        let taken_s = cut.elapsed().as_secs();
        scene.guests[0].wait_reset(Duration::ZERO)?;
        let newest =
            scene.guests[1].ok("od -An -tu8 -w8 -N256K /dev/shared/data | sort -n | tail -n 1")?;
        ensure!(
            newest.trim().parse::<u64>()? >= writer.written,
            "write {} is lost",
            writer.written
        );
        ensure!(
            scene.guests[1].can_write("/dev/shared/data")?,
            "the new holder cannot write"
        );
        Ok(format!(
            "pause {pause_s:.1} s; the lease has moved {taken_s} s after its holder lost the storage"
        ))
    })
}

fn is_locked_out(guest: &mut Guest) -> Result<()> {
    let refusal = guest.fails(TAKE)?;
    ensure!(refusal.contains("locked by other host"), "{refusal}");
    Ok(())
}
