//! Computers that are off, reinstalled or lost, or have new addresses.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::super::lab::{NAMES, eventually, items};
use super::scene::{A, B, C, Scene, VOLUME, command_in, filled};
use crate::qemu::qemu_io;

/// The server with the only current copy is reinstalled. It joins again, and its data is served.
pub fn reinstalled_server(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    let refusal = scene.refused(A, &["head", "invite", "--replace", "b"])?;
    ensure!(refusal.contains("b is running"), "{refusal}");
    scene.leave_b_behind()?;
    scene.switch_off(&[A])?;
    scene.switch_on(&[B])?;
    scene.wait_until_stale(B)?;
    scene.reinstall(A)?;
    // Health and both refusals name the same command.
    let invite = scene.advised(B, "server invite --replace")?;
    let old_disk = scene.file(A).display().to_string();
    let refusal = scene.refused(A, &["device", "add", "a1", &old_disk])?;
    let advised = command_in(&refusal, "server invite --replace")?;
    ensure!(filled(advised, &[("SERVER", "a")]) == invite, "{refusal}");
    let plain = scene.run(B, &["head", "invite"])?;
    let join: Vec<&str> = plain.split_whitespace().skip(1).collect();
    for refusal in [
        scene.refused(A, &join)?,
        scene.refused(B, &["head", "remove", "a"])?,
    ] {
        ensure!(
            command_in(&refusal, "server invite --replace")? == invite,
            "{refusal}"
        );
    }
    // No server can take a disk that is not there, so only the join can have raised the fence.
    let (disk, away) = (scene.file(A), scene.lab.computers[A].path("away"));
    std::fs::rename(&disk, &away)?;
    let since = jiff::Timestamp::now().to_string();
    scene.paste(A, &scene.run(B, &invite)?)?;
    let fence =
        |computer: usize| std::fs::read(scene.lab.computers[computer].state().join("fence"));
    ensure!(
        fence(A)? == fence(B)?,
        "the new fence does not have the active server's ballot"
    );
    std::fs::rename(&away, &disk)?;
    scene.read()?;
    scene.lab.wait_until_well()?;
    let mut copied_bytes = 0;
    for line in scene
        .run(
            B,
            &[
                "events",
                "--json",
                "--kind",
                "resync-started",
                "--since",
                &since,
            ],
        )?
        .lines()
    {
        copied_bytes += serde_json::from_str::<Value>(line)?["size_bytes"]
            .as_u64()
            .context("a size")?;
    }
    ensure!(
        (1..=8 << 20).contains(&copied_bytes),
        "{copied_bytes} bytes were copied for 1 MiB that had changed"
    );
    Ok(())
}

/// Two computers are off. The third one shows them, promises no takeover, and says to start one.
pub fn two_off(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[A, C])?;
    scene.advised(B, "pool recover")?;
    eventually("machine list to show both as unreachable", || {
        let listed = scene.lab.computers[B].cli_json(&["machine", "list"])?;
        let states: Vec<&Value> = items(&listed).map(|it| &it["state"]).collect();
        ensure!(
            states == ["unreachable", "online", "unreachable"],
            "{listed}"
        );
        ensure!(
            items(&listed).all(|it| it["serving"] == false && it["votes"] == true),
            "{listed}"
        );
        Ok(())
    })?;
    let refusal = scene.refused(B, &["head", "take-over", "--dead", "a", "--yes"])?;
    command_in(&refusal, "pool recover --lost a,c")?;
    ensure!(refusal.contains("start ringfence on a or c"), "{refusal}");
    let refusal = scene.refused(B, &["grant", VOLUME, "*", "ro"])?;
    ensure!(
        refusal.contains("as far as this one can tell")
            && refusal.contains("check this server's network"),
        "{refusal}"
    );
    scene.switch_on(&[C])?;
    scene.read()?;
    scene.switch_on(&[A])
}

/// Gives a computer that is off new addresses on both networks. Returns the one on the guests' network.
fn renumber(scene: &Scene, computer: usize) -> Result<String> {
    let (network, name) = (&scene.lab.network, NAMES[computer]);
    for (interface, subnet) in [("front", 0), ("san", 1)] {
        network.ip(name, &["address", "flush", "dev", interface])?;
        let address = format!("10.79.{subnet}.{}/24", 21 + computer);
        network.ip(name, &["address", "add", &address, "dev", interface])?;
    }
    Ok(format!("10.79.0.{}", 21 + computer))
}

/// Renumbers `moved` while all computers are off, and tells the server a of each other one as it advises.
fn new_addresses(scene: &mut Scene, moved: &[usize]) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[A, B, C])?;
    let addresses = moved.iter().map(|it| Ok((*it, renumber(scene, *it)?)));
    let addresses: Vec<(usize, String)> = addresses.collect::<Result<_>>()?;
    scene.lab.renumbered = moved.to_vec();
    scene.switch_on(&[A, B, C])?;
    let own = addresses.iter().find(|(computer, _)| *computer == A);
    let (_, own) = own.context("a has moved")?;
    let mut commands = Vec::new();
    for (computer, address) in addresses.iter().filter(|(computer, _)| *computer != A) {
        let start = format!("server address {}", NAMES[*computer]);
        commands.push((scene.advised(A, &start)?, address));
    }
    for (words, address) in commands {
        let refusal = scene.refused(A, &filled(words.clone(), &[("ADDRESS", own)]))?;
        ensure!(
            refusal.contains("another computer answers there"),
            "{refusal}"
        );
        scene.run(A, &filled(words, &[("ADDRESS", address)]))?;
    }
    // The pool itself has the new addresses in the end.
    let active = scene.lab.wait_until_well()?.active;
    eventually("the new addresses in the roster", || {
        let listed = scene.lab.computers[active]
            .cli_json(&["machine", "list"])?
            .to_string();
        ensure!(
            addresses.iter().all(|(_, it)| listed.contains(it)),
            "{listed}"
        );
        Ok(())
    })
}

/// Both servers have new addresses, and the witness has not.
pub fn two_new_addresses(scene: &mut Scene) -> Result<()> {
    new_addresses(scene, &[A, B])
}

/// No computer finds another.
pub fn all_new_addresses(scene: &mut Scene) -> Result<()> {
    new_addresses(scene, &[A, B, C])
}

/// No computer finds another, and the operator begins on the witness. The servers do not learn the addresses from it.
pub fn new_addresses_on_witness(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[A, B, C])?;
    let addresses = [
        renumber(scene, A)?,
        renumber(scene, B)?,
        renumber(scene, C)?,
    ];
    scene.lab.renumbered = vec![A, B, C];
    scene.switch_on(&[A, B, C])?;
    for server in [A, B] {
        let said = scene.run(
            C,
            &["machine", "address", NAMES[server], &addresses[server]],
        )?;
        command_in(&said, "health")?;
    }
    let active = eventually("an active server", || {
        let serves = |server: &usize| scene.lab.serves(*server).unwrap_or(false);
        [A, B].into_iter().find(serves).context("none serves")
    })?;
    let other = scene.lab.other_server(active);
    let words = scene.advised(active, &format!("server address {}", NAMES[other]))?;
    let words = filled(words, &[("ADDRESS", &addresses[other])]);
    scene.run(active, &words).map(drop)
}

/// The witness is down for a while. A volume's first snapshot and a new volume work meanwhile.
pub fn witness_down(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[C])?;
    scene.lab.wait_until_missed(A, C)?;
    let (snapshot, old) = (format!("{VOLUME}@old"), scene.newest);
    scene.run(A, &["snapshot", "create", &snapshot])?;
    scene.write()?;
    let image = scene.lab.computers[A].path("old.qcow2");
    let image = image.to_string_lossy();
    scene.run(A, &["snapshot", "send", &snapshot, &image])?;
    qemu_io(&image, "qcow2", &[&format!("read -P {old} 1M 1M")])?;
    scene.run(A, &["volume", "create", "second", "--size", "1M"])?;
    scene.switch_on(&[C])?;
    scene.lab.wait_until_well().map(drop)
}

/// The witness is lost, and a new one has its name.
pub fn lost_witness(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[C])?;
    scene.lab.wait_until_missed(A, C)?;
    let listed = scene.lab.computers[A].cli_json(&["machine", "list"])?;
    let witness = items(&listed).filter(|it| it["name"] == NAMES[C]);
    let links: Vec<&Value> = witness.flat_map(|it| items(&it["links"])).collect();
    ensure!(
        !links.is_empty() && links.iter().all(|it| it["state"] == "unreachable"),
        "a dead link is not shown as such: {listed}"
    );
    scene.renew(C)?;
    scene.follow(A, "server remove c")?;
    scene.write()?;
    scene.paste(C, &scene.follow(A, "server invite --witness")?)
}

/// The standby is lost with its disk, and a new server has its name. The volumes get their copies back without a command.
pub fn lost_server(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[B])?;
    scene.renew(B)?;
    scene.follow(A, "server remove b")?;
    scene.write()?;
    scene.paste(B, &scene.follow(A, "server invite")?)?;
    scene.add_advised_disk(A, B)?;
    scene.lab.wait_until_well().map(drop)
}
