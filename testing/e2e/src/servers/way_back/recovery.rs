//! Losses that leave no majority, no current copy or no disk at all.

use anyhow::{Context as _, Result, ensure};

use super::super::lab::{PATIENCE, eventually, items};
use super::scene::{A, B, C, Scene, VOLUME, command_in, filled};
use crate::wait::{QUICKLY, poll};

/// `words`, and then `more`.
fn with(words: &[String], more: &[&str]) -> Vec<String> {
    let more = more.iter().map(|word| (*word).to_owned());
    words.iter().cloned().chain(more).collect()
}

/// The keys are marked after a recovery. Guests get the newest data once the mark is cleared.
fn clear_keys(scene: &Scene, on: usize) -> Result<()> {
    scene.run(on, &with(&scene.advised(on, "keys clear")?, &["--yes"]))?;
    scene.read()
}

/// The serving server and the witness are lost. Both return all the same, and are not let back.
pub fn two_lost(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    let (snapshot, saved) = (format!("{VOLUME}@before"), scene.newest);
    scene.run(A, &["snapshot", "create", &snapshot])?;
    scene.write()?;
    scene.lab.wait_until_well()?;
    scene.refused(B, &["pool", "recover", "--lost", "a,c", "--yes"])?;
    scene.switch_off(&[A, C])?;
    let recover = scene.advised(B, "pool recover")?;
    scene.refused(B, &["pool", "recover", "--lost", "a", "--yes"])?;
    // Without a confirmation it only shows what it would do.
    let shown = scene.refused(B, &recover)?;
    ensure!(
        shown.contains("1 GIVEN UP") && shown.contains("--keep-snapshots"),
        "{shown}"
    );
    ensure!(!scene.lab.serves(B)?, "it was not confirmed");
    scene.run(B, &with(&recover, &["--keep-snapshots", "--yes"]))?;
    clear_keys(scene, B)?;
    scene.write()?;
    scene.switch_on(&[A, C])?;
    for computer in [A, C] {
        scene.advised(computer, "server leave")?;
    }
    ensure!(
        !scene.lab.serves(A)?,
        "the lost computers serve the pool a second time"
    );
    scene.read()?;
    eventually("the removed server to refuse commands as such", || {
        command_in(&scene.refused(A, &["volume", "list"])?, "server leave")
    })?;
    for computer in [A, C] {
        scene.follow(computer, "server leave")?;
        eventually("a computer without a pool", || {
            scene.run(computer, &["device", "list"])
        })?;
    }
    scene.lab.join(B, A, &[])?;
    scene.paste(C, &scene.follow(B, "server invite --witness")?)?;
    // The disk that the recovery gave up is taken only by force.
    let disk = scene.file(A).display().to_string();
    let add = filled(
        scene.advised(B, "device add")?,
        &[("NAME", "a1"), ("a:/path", &format!("a:{disk}"))],
    );
    let refusal = scene.refused(B, &add)?;
    ensure!(refusal.contains("may have newer writes"), "{refusal}");
    scene.run(B, &with(&add, &["--force"]))?;
    scene.follow(B, "pool protect")?;
    let image = scene.lab.computers[B].path("image");
    scene.run(
        B,
        &[
            "snapshot",
            "send",
            &snapshot,
            "--format",
            "raw",
            &image.to_string_lossy(),
        ],
    )?;
    let image = std::fs::read(image)?;
    let data = image.get(1 << 20..2 << 20).context("a whole image")?;
    ensure!(data == vec![saved; data.len()], "the snapshot has changed");
    Ok(())
}

/// The server with the only current copy is lost with its disk. The older copy is served only after it was accepted.
pub fn only_current_copy_lost(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    let older = scene.newest;
    scene.leave_b_behind()?;
    scene.switch_off(&[A])?;
    scene.renew(A)?;
    scene.newest = older;
    scene.switch_on(&[B])?;
    scene.wait_until_stale(B)?;
    let refusal = scene.refused(B, &scene.advised(B, "server remove a")?)?;
    let refusal = scene.refused(B, &with(&command_in(&refusal, "pool recover")?, &["--yes"]))?;
    ensure!(refusal.contains("has missed writes"), "{refusal}");
    scene.run(B, &with(&command_in(&refusal, "pool recover")?, &["--yes"]))?;
    clear_keys(scene, B)?;
    scene.follow(C, "server leave")?;
    scene.grow(B)
}

/// The witness is lost, and the server with the only current copy is reinstalled. The sequences show which server to recover on.
pub fn only_disks_left(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.leave_b_behind()?;
    scene.switch_off(&[A, C])?;
    scene.reinstall(A)?;
    scene.renew(C)?;
    scene.switch_on(&[B])?;
    let sequence = |scene: &Scene, on: usize, words: &[String]| -> Result<u64> {
        let plan = scene.run(on, &with(words, &["--dry-run", "--json"]))?;
        let plan: serde_json::Value = serde_json::from_str(&plan)?;
        plan["sequence"].as_u64().context("a sequence")
    };
    let of_b = sequence(scene, B, &scene.advised(B, "pool recover")?)?;
    let disk = scene.file(A).display().to_string();
    let recover = with(&[], &["pool", "recover", "--lost", "b,c", &disk]);
    let refusal = scene.refused(A, &with(&recover, &["--yes"]))?;
    ensure!(refusal.contains("stop ringfence on b"), "{refusal}");
    scene.lab.shut_down(B)?;
    let of_a = sequence(scene, A, &recover)?;
    ensure!(
        of_a > of_b,
        "a has the newer data, but the sequences are {of_a} and {of_b}"
    );
    scene.run(A, &with(&recover, &["--yes"]))?;
    clear_keys(scene, A)?;
    scene.renew(B)?;
    scene.grow(A)
}

/// A pool without a witness has all votes on its first server, which is reinstalled. Its keys and snapshots stay as they are.
pub fn without_witness(scene: &mut Scene) -> Result<()> {
    scene.lab.add_device_of(A, A)?;
    scene.lab.join(A, B, &[])?;
    scene.lab.add_device_of(A, B)?;
    scene.create_volume()?;
    scene.write()?;
    scene.run(A, &["snapshot", "create", &format!("{VOLUME}@before")])?;
    scene.switch_off(&[A])?;
    scene.reinstall(A)?;
    let refusal = scene.refused(B, &with(&scene.advised(B, "pool recover")?, &["--yes"]))?;
    ensure!(refusal.contains("none of them had a vote"), "{refusal}");
    scene.lab.shut_down(B)?;
    let disk = scene.file(A).display().to_string();
    let done =
        scene.lab.computers[A].cli_json(&["pool", "recover", "--lost", "b", "--yes", &disk])?;
    ensure!(
        done["has_majority"] == true && done["volumes"][0]["snapshots_kept"] == 1,
        "{done}"
    );
    scene.read()?;
    scene.renew(B)?;
    scene.grow(A)
}

/// The lost witness was the quorum device of a fence domain. It leaves the pool when the domain has another one.
pub fn quorum_device_lost(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.run(A, &["volume", "create", "data", "--size", "4M"])?;
    scene.run(
        A,
        &[
            "domain",
            "create",
            "web",
            "--volumes",
            "data",
            "--quorum-device",
            "witness",
        ],
    )?;
    scene.lab.wait_until_well()?;
    scene.switch_off(&[A, C])?;
    let said = scene.run(B, &with(&scene.advised(B, "pool recover")?, &["--yes"]))?;
    // Under its old name the witness would get no vote, as long as the domain has its old device.
    scene.renew(C)?;
    let line = eventually("an invitation", || {
        scene.run(B, &["server", "invite", "--witness"])
    })?;
    let refusal = scene.refused(C, &Vec::from_iter(line.split_whitespace().skip(1)))?;
    ensure!(refusal.contains("of the lost witness c"), "{refusal}");
    scene.advised(B, "domain quorum DOMAIN")?;
    scene.run(
        B,
        &filled(command_in(&said, "domain quorum")?, &[("DOMAIN", "web")]),
    )?;
    for volume in [VOLUME, "data", "web-mailbox"] {
        let clear = scene.advised(B, &format!("keys clear {volume}"))?;
        scene.run(B, &with(&clear, &["--yes"]))?;
    }
    eventually("the old witness to leave", || {
        scene.refused(B, &["device", "show", "witness"])
    })?;
    scene.renew(A)?;
    scene.grow(B)?;
    scene.follow(B, "domain quorum").map(drop)
}

/// The server crashes after it has recorded the recovery. Its start then repeats the commit too, as after a later crash.
pub fn crash(scene: &mut Scene) -> Result<()> {
    scene.set_up()?;
    scene.switch_off(&[A, C])?;
    let recover = with(&scene.advised(B, "pool recover")?, &["--yes"]);
    let file = scene.lab.computers[B].state().join("recovery.json");
    let words: Vec<&str> = recover.iter().map(String::as_str).collect();
    let log = scene.lab.computers[B].path("recover.log");
    let mut command = tools::process::Background::start(&scene.lab.computers[B].cli(&words), &log)?;
    let mut decision: serde_json::Value = poll("the commit", PATIENCE, QUICKLY, || {
        let decision: serde_json::Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        ensure!(decision["is_committed"] == true, "{decision}");
        Ok(decision)
    })?;
    scene.switch_off(&[B])?;
    command.kill()?;
    decision["is_committed"] = false.into();
    std::fs::write(&file, decision.to_string())?;
    scene.switch_on(&[B])?;
    clear_keys(scene, B)?;
    eventually("the recovery to end", || {
        ensure!(!file.exists(), "{} is still there", file.display());
        Ok(())
    })?;
    scene.renew(A)?;
    scene.renew(C)?;
    scene.grow(B)
}

/// Backs the pool up, and loses all computers and disks. Returns the words of the restore.
fn lose_everything(scene: &mut Scene) -> Result<Vec<String>> {
    scene.set_up()?;
    let backup = scene.lab.computers[A]
        .path("backup.json")
        .display()
        .to_string();
    scene.run(A, &["pool", "backup", &backup])?;
    scene.switch_off(&[A, B, C])?;
    for computer in [A, B, C] {
        // A computer that has lost its power has lost the pool's address too.
        let (network, name) = (&scene.lab.network, super::super::NAMES[computer]);
        network.ip(
            name,
            &["address", "flush", "dev", "front", "to", "10.79.0.100/32"],
        )?;
        scene.renew(computer)?;
    }
    Ok(with(&[], &["pool", "restore", &backup]))
}

/// The words of a command that ends a line of `text`.
fn line_in(text: &str, start: &str) -> Result<Vec<String>> {
    let at = text
        .find(&format!("ringfence {start}"))
        .with_context(|| text.to_owned())?;
    let line = text[at..].lines().next().unwrap_or_default();
    Ok(line.split_whitespace().skip(1).map(str::to_owned).collect())
}

/// Restores the backup, and adds the address as the restore says. The volume is empty, so a guest writes its data again.
fn restore(scene: &mut Scene, restore: &[String]) -> Result<()> {
    let words: Vec<&str> = restore
        .iter()
        .map(String::as_str)
        .chain(["--yes"])
        .collect();
    let ended = scene.lab.computers[A].cli_finish(&words)?;
    ensure!(ended.code == 0, "{}", ended.text());
    scene.run(A, &line_in(&ended.text(), "pool address add")?)?;
    let pool = scene.lab.computers[A].cli_json(&["pool", "show"])?;
    ensure!(
        pool["dirty_unlimited"] == true,
        "the restored pool has a dirty limit"
    );
    scene.write()
}

/// The backup of two servers is restored on one, which then gets the other computers.
pub fn restore_on_one(scene: &mut Scene) -> Result<()> {
    let words = lose_everything(scene)?;
    let refusal = scene.refused(A, &with(&words, &["--dry-run"]))?;
    scene.run(A, &line_in(&refusal, "device add")?)?;
    restore(scene, &words)?;
    scene.grow(A)
}

/// The backup of two servers is restored on two new ones.
pub fn restore_on_two(scene: &mut Scene) -> Result<()> {
    let words = lose_everything(scene)?;
    scene.set_up_computers()?;
    restore(scene, &words)?;
    let volumes = scene.lab.computers[A].cli_json(&["volume", "list"])?;
    ensure!(items(&volumes).count() == 1, "{volumes}");
    Ok(())
}
