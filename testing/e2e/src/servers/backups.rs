//! A month of nightly backups of two servers, and then the loss of both. Each night both servers run the timer's command.
//!
//! The oracle is a plain file for each volume. `qemu-io` makes the same writes to it and to the volume, and `qemu-img` compares
//! it with each night's chain of images and with the restored volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use random::Random;
use serde_json::{Value, json};
use tools::process::{command, run as run_command};

use super::lab::{Lab, NAMES, eventually, items};
use super::setup::A;
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;

const NIGHTS: u64 = 30;
/// The gate has each event twice.
const GATE_NIGHTS: u64 = 2 * EVENTS.len() as u64;
const VOLUME_MIB: u64 = 6;
const OPTIONS: [&str; 5] = ["--if-active", "--increments", "3", "--chains", "2"];
const IMAGES_MAX: usize = 8;

/// What happens in a night.
#[derive(Clone, Copy, Debug)]
enum Event {
    NewVolume,
    KilledBackup,
    Switch,
    DeletedVolume,
    KilledServer,
}

const EVENTS: [Event; 5] = [
    Event::NewVolume,
    Event::KilledBackup,
    Event::Switch,
    Event::DeletedVolume,
    Event::KilledServer,
];

struct Month {
    lab: Lab,
    folder: PathBuf,
    directory: String,
    random: Random,
    /// The LUN of each volume.
    volumes: BTreeMap<String, u64>,
    deleted: Vec<String>,
}

/// # Errors
/// A backup is missing or has wrong data, or the restored pool differs.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("servers-backups-files")?;
    let directory = folder.join("backup").display().to_string();
    std::fs::create_dir(&directory)?;
    let mut month = Month {
        lab: Lab::start(context, "backups")?,
        folder,
        directory,
        random: Random::new(context.seed),
        volumes: BTreeMap::new(),
        deleted: Vec::new(),
    };
    let nights = if random::is_long() {
        NIGHTS
    } else {
        GATE_NIGHTS
    };
    month.set_up()?;
    for (night, event) in (0..nights).zip(EVENTS.into_iter().cycle()) {
        month
            .night(night, event)
            .with_context(|| format!("night {night}, {event:?}\n{}", month.lab.logs()))?;
    }
    month.lose_and_restore(context)?;
    Ok(format!(
        "{nights} nights, {} volumes restored",
        month.volumes.len()
    ))
}

fn compare(expected: &Path, found: &str, format: &str) -> Result<()> {
    run_command(
        command("qemu-img", ["compare", "-f", "raw", "-F", format])
            .arg(expected)
            .arg(found),
    )
    .map(drop)
}

fn url(lun: u64) -> String {
    format!("iscsi://{POOL_ADDRESS}/{TARGET}/{lun}")
}

impl Month {
    fn ask(&self, server: usize, line: &str) -> Result<Value> {
        self.lab.computers[server].cli_json(&Vec::from_iter(line.split(' ')))
    }

    fn oracle(&self, volume: &str) -> PathBuf {
        self.folder.join(format!("{volume}.raw"))
    }

    fn set_up(&mut self) -> Result<()> {
        self.lab.set_up_pool()?;
        let guests =
            "--guest vm1=iqn.2026-11.com.example:vm1 --guest vm2=iqn.2026-11.com.example:vm2";
        self.ask(
            A,
            &format!("cluster web --for pacemaker --disk data={VOLUME_MIB}M {guests}"),
        )?;
        self.ask(A, &format!("cluster web --disk logs={VOLUME_MIB}M --thin"))?;
        ["data", "logs"]
            .into_iter()
            .try_for_each(|name| self.follow(A, name))
    }

    /// Lets QEMU write to a new volume.
    fn follow(&mut self, active: usize, name: &str) -> Result<()> {
        self.ask(active, &format!("grant {name} * rw"))?;
        let lun = self.ask(active, &format!("volume show {name}"))?["lun"].as_u64();
        self.volumes.insert(name.to_owned(), lun.context("a LUN")?);
        Ok(std::fs::File::create(self.oracle(name))?.set_len(VOLUME_MIB << 20)?)
    }

    fn work(&mut self) -> Result<()> {
        for (name, lun) in &self.volumes {
            let random = &mut self.random;
            let writes = [(); 4].map(|()| {
                let (kib, offset_kib) = (
                    random.within(1..=256) * 4,
                    random.below((VOLUME_MIB - 1) << 8) * 4,
                );
                match random.below(5) {
                    0 => format!("write -z -u {offset_kib}k {kib}k"),
                    _ => format!("write -P {} {offset_kib}k {kib}k", random.within(1..=255)),
                }
            });
            let writes = writes.each_ref().map(String::as_str);
            qemu_io(&self.oracle(name).display().to_string(), "raw", &writes)?;
            self.lab
                .network
                .as_guest(|| qemu_io(&url(*lun), "raw", &writes))?;
        }
        Ok(())
    }

    fn start_backup(&self, server: usize) -> Result<Child> {
        let mut backup =
            self.lab.computers[server].cli(&["backup", "create", &self.directory, "--json"]);
        Ok(backup
            .args(OPTIONS)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?)
    }

    /// Starts a backup, and returns when it is at work on some volume.
    fn backup_under_way(&mut self, active: usize) -> Result<Child> {
        let names = || {
            anyhow::Ok(Vec::from_iter(
                items(&self.ask(active, "snapshot list")?).map(|it| it["name"].to_string()),
            ))
        };
        let before: Vec<String> = names()?;
        let backup = self.start_backup(active)?;
        let has_begun = || {
            names()
                .is_ok_and(|now: Vec<_>| now.iter().any(|it| !before.contains(it)))
                .then_some(())
        };
        tools::process::wait_for("the first snapshot", super::lab::PATIENCE, has_begun)?;
        std::thread::sleep(std::time::Duration::from_millis(self.random.below(300)));
        Ok(backup)
    }

    fn night(&mut self, night: u64, event: Event) -> Result<()> {
        let mut roles = self.lab.wait_until_well()?;
        self.work()?;
        match event {
            Event::NewVolume => {
                for (name, option) in [("thick", "--thick"), ("thin", "--thin")] {
                    let name = format!("{name}{night}");
                    self.ask(
                        roles.active,
                        &format!("volume create {name} --size {VOLUME_MIB}M {option}"),
                    )?;
                    self.follow(roles.active, &name)?;
                }
            }
            Event::DeletedVolume => {
                let name = self
                    .random
                    .one_of(&Vec::from_iter(
                        self.volumes.keys().filter(|it| it.starts_with("thi")),
                    ))
                    .to_string();
                self.ask(
                    roles.active,
                    &format!("volume delete {name} --snapshots --force"),
                )?;
                self.volumes.remove(&name);
                self.deleted.push(name);
            }
            Event::KilledBackup => {
                let mut backup = self.backup_under_way(roles.active)?;
                backup.kill().and_then(|()| backup.wait())?;
            }
            Event::Switch | Event::KilledServer => {
                let backup = self.backup_under_way(roles.active)?;
                if let Event::Switch = event {
                    self.lab.computers[roles.active].cli_ok(&[
                        "server",
                        "switch",
                        NAMES[roles.standby],
                    ])?;
                } else {
                    self.lab.kill(roles.active)?;
                    self.lab.wait_until_serving(roles.standby)?;
                    self.lab.start_computer(roles.active)?;
                }
                let ended = backup.wait_with_output()?;
                ensure!(
                    ended.status.success(),
                    "the backup has not outlasted it: {ended:?}"
                );
                roles = self.lab.wait_until_well()?;
                self.check_images()?;
                self.work()?;
            }
        }
        let mut made = 0;
        for backup in [
            self.start_backup(roles.standby)?,
            self.start_backup(roles.active)?,
        ] {
            let ended = backup.wait_with_output()?;
            ensure!(ended.status.success(), "{ended:?}");
            made += usize::from(String::from_utf8_lossy(&ended.stdout).contains(r#"{"backup":"#));
        }
        ensure!(made == 1, "the two servers have made {made} backups");
        let snapshots = self.ask(roles.active, "snapshot list")?;
        ensure!(
            items(&snapshots).count() == self.volumes.len(),
            "each volume needs one snapshot: {snapshots}"
        );
        self.check_images()
    }

    /// The newest image of each volume has its data, also if it was deleted, and the old chains are gone.
    fn check_images(&self) -> Result<()> {
        let listed = self.ask(A, &format!("backup list {}", self.directory))?;
        for name in self.volumes.keys().chain(&self.deleted) {
            let volume = items(&listed)
                .find(|it| it["volume"] == **name)
                .with_context(|| format!("{name} is not in {listed}"))?;
            let folder = volume["directory"].as_str().context("a directory")?;
            let newest = items(&volume["snapshots"])
                .last()
                .and_then(|it| it["name"].as_str())
                .context("an image")?;
            // A deleted volume was written once more after its last backup.
            if !self.deleted.contains(name) {
                compare(
                    &self.oracle(name),
                    &format!("{folder}/{name}@{newest}.qcow2"),
                    "qcow2",
                )?;
                // A killed run may have left one more chain, until the next one begins.
                let files = std::fs::read_dir(folder)?.count() - 1;
                ensure!(
                    files == items(&volume["snapshots"]).count() && files <= IMAGES_MAX * 3 / 2,
                    "{folder} has {files} files"
                );
            }
        }
        Ok(())
    }

    /// All three computers are lost. New ones are set up as before, and get everything back.
    fn lose_and_restore(&mut self, context: &Context) -> Result<()> {
        let mut before = self.ask(self.lab.wait_until_well()?.active, "pool backup -")?;
        // A restore makes all volumes of two servers durable, and a mailbox is one of them.
        before["domains"][0]["mailbox"]["writes"] = json!("durable");
        self.lab = Lab::start(context, "restored")?;
        self.lab.computers[A].cli_ok(&["snapshot", "verify", &self.directory])?;
        self.lab.set_up_pool()?;
        self.lab.computers[A].cli_ok(&[
            "backup",
            "restore",
            &self.directory,
            "--yes",
            "--members",
            "vm1",
        ])?;
        let after = self.ask(A, "pool backup -")?;
        for part in ["volumes", "domains"] {
            ensure!(
                after[part] == before[part],
                "the {part} were {}, and are {}",
                before[part],
                after[part]
            );
        }
        ensure!(
            self.ask(A, "volume show logs")?["fenced"] == json!(["vm2"]),
            "vm2 alone must be fenced"
        );
        self.ask(A, "unfence web vm2")?;
        let roles = self.lab.wait_until_well()?;
        // The second copies are read too.
        for (stopped, active) in [(None, roles.active), (Some(roles.active), roles.standby)] {
            stopped
                .map(|server| self.lab.shut_down(server))
                .transpose()?;
            self.lab.wait_until_serving(active)?;
            for (name, lun) in &self.volumes {
                eventually("the volume to answer", || {
                    self.lab
                        .network
                        .as_guest(|| qemu_io(&url(*lun), "raw", &["read 0 4k"]))
                })?;
                self.lab
                    .network
                    .as_guest(|| compare(&self.oracle(name), &url(*lun), "raw"))?;
            }
        }
        let adopted = self.lab.computers[roles.standby].cli_ok(&[
            "backup",
            "create",
            &self.directory,
            "--adopt",
            "--increments",
            "9",
        ])?;
        ensure!(
            !adopted.contains("complete image"),
            "the chains do not continue: {adopted}"
        );
        self.check_images()
    }
}
