//! Disks that have new names, and a new disk that has an old name.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::super::lab::{NAMES, eventually, items};
use super::super::setup::DEVICE_MIB;
use super::scene::{A, B, C, Scene, filled};
use tools::loops::LoopDevice;

/// The server and the name of each disk.
const DISKS: [(usize, &str); 4] = [(A, "a1"), (B, "b1"), (A, "a2"), (B, "b2")];

/// The name under which a server knows one of its disks.
fn name_of(scene: &Scene, disk: usize) -> PathBuf {
    let (server, name) = DISKS[disk];
    scene.lab.computers[server].path(name)
}

/// Makes the name of the disk `disk` lead to the loop device `to`, or nowhere.
fn rename(scene: &Scene, disk: usize, to: Option<usize>) -> Result<()> {
    let name = name_of(scene, disk);
    if name.is_symlink() {
        std::fs::remove_file(&name)?;
    }
    match to {
        Some(to) => Ok(std::os::unix::fs::symlink(scene.loops[to].path(), name)?),
        None => Ok(()),
    }
}

/// The disks have other names after a power cut. The pool returns without any command.
pub fn renamed(scene: &mut Scene) -> Result<()> {
    for (disk, (server, name)) in DISKS.into_iter().enumerate() {
        let file = name_of(scene, disk).with_extension("img");
        scene.loops.push(LoopDevice::create(&file, DEVICE_MIB)?);
        rename(scene, disk, Some(disk))?;
        let path = name_of(scene, disk).display().to_string();
        scene.run(A, &["device", "add", name, &path, "--head", NAMES[server]])?;
        if disk == 0 {
            scene.lab.join(A, B, &[])?;
            scene.lab.join(A, C, &["--witness"])?;
        }
    }
    scene.set_up_volume()?;
    // The standby's disks exchange their names while the other server serves.
    scene.leave_b_behind()?;
    rename(scene, 1, Some(3))?;
    rename(scene, 3, Some(1))?;
    scene.switch_on(&[B])?;
    scene.lab.wait_until_well()?;
    scene.switch_off(&[A, B, C])?;
    // In each server, one name leads to the other disk now, and one leads nowhere.
    for (disk, to) in [(0, Some(2)), (2, None), (1, Some(1)), (3, None)] {
        rename(scene, disk, to)?;
    }
    scene.switch_on(&[A, B, C])?;
    let active = scene.lab.wait_until_well()?.active;
    let devices = scene.lab.computers[active].cli_json(&["device", "list"])?;
    for (server, name) in DISKS {
        let is_home = |it: &serde_json::Value| it["name"] == name && it["head"] == NAMES[server];
        ensure!(items(&devices).any(is_home), "{devices}");
    }
    Ok(())
}

/// The files of both servers are renamed while all is off. No server can open the pool until an operator names one.
pub fn moved_files(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[A, B, C])?;
    let moved = [A, B].map(|it| scene.file(it).with_extension("moved").display().to_string());
    for server in [A, B] {
        std::fs::rename(scene.file(server), &moved[server])?;
    }
    scene.switch_on(&[A, B, C])?;
    let advised = scene.advised(A, "device online")?;
    let online =
        |name: &str, path: &str| filled(advised.clone(), &[("NAME", name), ("PATH", path)]);
    for (name, server, words) in [
        ("b1", A, "is device a1"),
        ("b1", B, "not a device of this server"),
    ] {
        // The old heartbeat on the witness counts as a sign of life at first.
        eventually(words, || {
            let refusal = scene.refused(A, &online(name, &moved[server]))?;
            ensure!(refusal.contains(words), "{refusal}");
            Ok(())
        })?;
    }
    eventually("a to accept its file", || {
        scene.run(A, &online("a1", &moved[A]))
    })?;
    scene.lab.wait_until_serving(A)?;
    scene.run(A, &online("b1", &moved[B])).map(drop)
}

/// A disk of the first server is away while the second one joins. It returns without any command.
pub fn away_at_first_join(scene: &mut Scene) -> Result<()> {
    for name in ["a1", "a2", "a3"] {
        scene.lab.computers[A].add_device(name, &format!("{DEVICE_MIB}M"))?;
    }
    let [disk, away] = ["a3.img", "away"].map(|name| scene.lab.computers[A].path(name));
    scene.lab.shut_down(A)?;
    std::fs::rename(&disk, &away)?;
    scene.switch_on(&[A])?;
    scene.lab.join(A, B, &[])?;
    scene.lab.wait_until_serving(A)?;
    std::fs::rename(&away, &disk)?;
    eventually("the disk to return", || {
        let device = scene.lab.computers[A].cli_json(&["device", "show", "a3"])?;
        ensure!(
            device["state"] == "online" && device["head"] == "a",
            "{device}"
        );
        Ok(())
    })?;
    scene.lab.join(A, C, &["--witness"])?;
    scene.lab.add_device_of(A, B)?;
    scene.set_up_volume()
}

/// The standby's disk dies, and a blank one gets its path.
pub fn blank(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    let file = scene.file(B);
    let path = file.display().to_string();
    // The disk that is in use is never taken for a new one.
    let refusal = scene.refused(A, &["device", "replace", "b1", "--path", &path, "--force"])?;
    ensure!(refusal.contains("already in the pool"), "{refusal}");
    scene.leave_b_behind()?;
    std::fs::remove_file(&file)?;
    std::fs::File::create(&file)?.set_len(DEVICE_MIB << 20)?;
    scene.switch_on(&[B])?;
    let replace = scene.advised(A, "device replace")?;
    scene.run(A, &filled(replace, &[("PATH", &path)]))?;
    eventually("the dead device to leave", || {
        scene.refused(A, &["device", "show", "b1"])
    })?;
    // The next start must still find the new disk.
    scene.lab.wait_until_well()?;
    scene.switch_off(&[A, B, C])?;
    scene.switch_on(&[A, B, C])
}
