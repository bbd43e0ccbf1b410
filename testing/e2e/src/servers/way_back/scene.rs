//! The pool of one case, the data that it must end with, and an operator who does what he is told.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use super::super::lab::{Lab, NAMES, eventually, items};
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::shared_disks::network::POOL_ADDRESS;
use tools::loops::LoopDevice;

/// The server that serves first.
pub const A: usize = 0;
/// The other server.
pub const B: usize = 1;
/// The witness.
pub const C: usize = 2;
/// The only volume.
pub const VOLUME: &str = "shared";
/// No daemon is given a name for the target, so only the pool knows that it has this one.
const TARGET: &str = "iqn.2026-11.dev.ringfence:a";

/// Daemons are dropped before their disks.
pub struct Scene {
    /// The computers.
    pub lab: Lab,
    /// The block devices, in the cases that have any.
    pub loops: Vec<LoopDevice>,
    /// The pattern that the volume must have in the end.
    pub newest: u8,
}

/// The words of the first quoted command in `text` that begins with `ringfence` and `start`.
pub fn command_in(text: &str, start: &str) -> Result<Vec<String>> {
    let at = text.find(&format!("'ringfence {start}"));
    let at = at.with_context(|| format!("'ringfence {start}' is not advised in: {text}"))?;
    let command = text[at + 1..].split('\'').next().unwrap_or_default();
    Ok(command
        .split_whitespace()
        .skip(1)
        .map(str::to_owned)
        .collect())
}

impl Scene {
    /// Three computers that know nothing of each other.
    pub fn start(context: &Context, name: &str) -> Result<Self> {
        let mut lab = Lab::switched_off(context, name)?;
        lab.names_target = false;
        let mut scene = Self {
            lab,
            loops: Vec::new(),
            newest: 0,
        };
        scene.switch_on(&[A, B, C])?;
        Ok(scene)
    }

    /// The guide's pool on one file in each server, with data.
    pub fn set_up(&mut self) -> Result<()> {
        self.set_up_computers()?;
        self.set_up_volume()
    }

    /// The guide's computers and devices.
    pub fn set_up_computers(&self) -> Result<()> {
        self.lab.add_device_of(A, A)?;
        self.lab.join(A, B, &[])?;
        self.lab.join(A, C, &["--witness"])?;
        self.lab.add_device_of(A, B)
    }

    /// The guide's address and volume, with data.
    pub fn set_up_volume(&mut self) -> Result<()> {
        self.create_volume()?;
        self.lab.wait_until_well()?;
        self.write()
    }

    /// The guide's address and volume.
    pub fn create_volume(&self) -> Result<()> {
        self.run(A, &["pool", "address", "add", &POOL_ADDRESS.to_string()])?;
        self.run(A, &["volume", "create", VOLUME, "--size", "16M"])?;
        self.run(A, &["grant", VOLUME, "*", "rw"]).map(drop)
    }

    /// The file of a server's first device.
    pub fn file(&self, server: usize) -> PathBuf {
        self.lab.computers[server].path(&format!("{}1.img", NAMES[server]))
    }

    /// Starts daemons.
    pub fn switch_on(&mut self, computers: &[usize]) -> Result<()> {
        computers
            .iter()
            .try_for_each(|it| self.lab.start_computer(*it))
    }

    /// Kills daemons. None of them notices the end of another.
    pub fn switch_off(&mut self, computers: &[usize]) -> Result<()> {
        for computer in computers {
            self.lab.computers[*computer].signal(rustix::process::Signal::STOP)?;
        }
        computers.iter().try_for_each(|it| self.lab.kill(*it))
    }

    /// A computer that is off comes back without its state directory. Its disks are as they were.
    pub fn reinstall(&mut self, computer: usize) -> Result<()> {
        self.lab.reinstall(computer)?;
        self.lab.computers[computer].reboot()?;
        self.switch_on(&[computer])
    }

    /// A computer that is off comes back without its state directory and without its disk.
    pub fn renew(&mut self, computer: usize) -> Result<()> {
        if computer != C {
            std::fs::remove_file(self.file(computer))?;
        }
        self.reinstall(computer)
    }

    /// Runs a command that must succeed.
    pub fn run(&self, on: usize, words: &[impl AsRef<str>]) -> Result<String> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        self.lab.computers[on].cli_ok(&words)
    }

    /// Runs a command that must be refused, and gives its message.
    pub fn refused(&self, on: usize, words: &[impl AsRef<str>]) -> Result<String> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        let ended = self.lab.computers[on].cli_finish(&words)?;
        ensure!(
            ended.code != 0,
            "{words:?} was not refused: {}",
            ended.text()
        );
        Ok(ended.text())
    }

    /// Waits until `health` advises a command that begins with `start`, and gives its words.
    pub fn advised(&self, on: usize, start: &str) -> Result<Vec<String>> {
        eventually(&format!("advice on {}", NAMES[on]), || {
            command_in(
                &serde_json::Value::from(self.lab.problems(on)?).to_string(),
                start,
            )
        })
    }

    /// Runs the command that `health` advises.
    pub fn follow(&self, on: usize, start: &str) -> Result<String> {
        self.run(on, &self.advised(on, start)?)
    }

    /// Runs the line that `server invite` has printed.
    pub fn paste(&self, on: usize, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().skip(1).collect();
        self.run(on, &words).map(drop)
    }

    fn as_guest(&self, verb: &str) -> Result<()> {
        let url = format!("iscsi://{POOL_ADDRESS}/{TARGET}/0");
        let command = format!("{verb} -P {} 1M 1M", self.newest);
        self.lab
            .network
            .as_guest(|| qemu_io(&url, "raw", &[&command]).map(drop))
    }

    /// A guest writes a new pattern.
    pub fn write(&mut self) -> Result<()> {
        self.newest += 1;
        eventually("a write", || self.as_guest("write"))
    }

    /// A guest finds the newest pattern, under the old name and at the old address.
    pub fn read(&self) -> Result<()> {
        eventually("the newest data", || self.as_guest("read"))
    }

    /// The server b misses a write, so that a has the only current copy. b stays off.
    pub fn leave_b_behind(&mut self) -> Result<()> {
        self.lab.shut_down(B)?;
        self.lab.wait_until_missed(A, B)?;
        self.write()
    }

    /// Waits until `server` serves the pool without its volume, and checks that no guest gets the stale copy.
    pub fn wait_until_stale(&self, server: usize) -> Result<()> {
        self.lab.wait_until_serving(server)?;
        let volume = self.lab.computers[server].cli_json(&["volume", "show", VOLUME])?;
        let health = &volume["health"];
        ensure!(
            health == "not-served" || health == "failed",
            "a stale copy is served: {volume}"
        );
        Ok(())
    }

    /// Lets new computers join the only server `on`: one as the second server, and c as the witness.
    pub fn grow(&self, on: usize) -> Result<()> {
        let other = self.lab.other_server(on);
        self.lab.join(on, other, &[])?;
        self.paste(C, &self.follow(on, "server invite --witness")?)?;
        self.add_advised_disk(on, other)?;
        self.follow(on, "pool protect").map(drop)
    }

    /// Adds the disk that `health` asks for.
    pub fn add_advised_disk(&self, on: usize, server: usize) -> Result<()> {
        let (name, file) = (format!("{}1", NAMES[server]), self.file(server));
        let words = self.advised(on, "device add")?;
        let on_server = |path: &str| format!("{}:{path}", NAMES[server]);
        let (place, disk) = (on_server("/path"), on_server(&file.to_string_lossy()));
        let mut words = filled(words, &[("NAME", &name), (&place, &disk)]);
        words.extend(["--size".to_owned(), "256M".to_owned()]);
        self.run(on, &words).map(drop)
    }

    /// The end of every case: all is well, and both servers have the newest data.
    pub fn check_whole(&self) -> Result<()> {
        let roles = self.lab.wait_until_well()?;
        self.lab.check_placement(roles)?;
        self.read()?;
        self.lab.verify(roles.active)?;
        let devices = self.lab.computers[roles.active].cli_json(&["device", "list"])?;
        ensure!(
            items(&devices).all(|it| it["state"] == "online"),
            "{devices}"
        );
        self.run(roles.active, &["head", "switch", NAMES[roles.standby]])?;
        self.lab.wait_until_serving(roles.standby)?;
        self.read()
    }
}

/// A command with values in the place of its placeholders.
pub fn filled(words: Vec<String>, values: &[(&str, &str)]) -> Vec<String> {
    let fill = |word: String| match values.iter().find(|(placeholder, _)| *placeholder == word) {
        Some((_, value)) => (*value).to_owned(),
        None => word,
    };
    words.into_iter().map(fill).collect()
}
