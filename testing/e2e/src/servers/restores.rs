//! The rounds in which a server's disks get other content: an older state, nothing, or another pool.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use tools::process::{command, run};

use super::faults::{How, Swap};
use super::lab::{Lab, LabRole, NAMES, Roles, eventually, items};
use super::round::Trial;
use super::setup::{DEVICE_MIB, VOLUMES};

/// After this time, the other computers have recorded the counter of a disk that was written. An earlier rollback may go
/// unnoticed.
const RECORDED: Duration = Duration::from_secs(8);

impl Trial {
    /// The standby's files are saved, and restored some writes later. In the end it serves, so that its copies are read.
    pub fn roll_back(&mut self, roles: Roles, are_all_down: bool) -> Result<usize> {
        let standby = roles.standby;
        self.lab.shut_down(standby)?;
        self.lab.save(standby)?;
        self.lab.start_computer(standby)?;
        self.resumes()?;
        self.lab.wait_until_well()?;
        // Both copies have this entry, so no region log names it.
        self.resumes()?;
        std::thread::sleep(RECORDED);
        let since = Timestamp::now();
        match are_all_down {
            true => self.kill_at_once(&roles.all())?,
            false => self.lab.shut_down(standby)?,
        }
        self.lab.restore(standby)?;
        if are_all_down {
            // The standby may have forgotten a commit that it made with the witness, so its vote proves nothing.
            self.start_in_any_order(roles, &[roles.active, roles.witness])?;
        } else {
            self.continues_without(roles.active, standby)?;
            self.bring_back(standby, How::Shutdown)?;
        }
        self.lab.wait_until_well()?;
        ensure!(
            !self.lab.times_of("device-rolled-back", since)?.is_empty(),
            "no rollback was reported"
        );
        self.lab.make_server(standby)
    }

    /// All disks of a server are swapped while all computers are down. The other server's copies are served, and nothing is
    /// written to the wrong disks. Then the right ones are put back. In the end their server serves, so that they are read.
    pub fn swap(&mut self, roles: Roles, role: LabRole, swap: Swap) -> Result<usize> {
        let server = roles.of(role);
        let other = roles.active + roles.standby - server;
        let wrong = self.lab.wrong_disk(swap)?;
        self.kill_at_once(&roles.all())?;
        self.lab.save(server)?;
        let files = self.lab.disks()?.contents(server);
        files.iter().try_for_each(|file| copy(&wrong, file))?;
        self.start_in_any_order(roles, &[other, roles.witness])?;
        eventually("health to report the swapped disks", || {
            let problems = serde_json::Value::from(self.lab.problems(other)?).to_string();
            let name = format!("{}1", NAMES[server]);
            ensure!(problems.contains(&name), "{problems}");
            Ok(())
        })?;
        self.resumes()?;
        // It may be the server, and serve from the other server's disks.
        self.lab.shut_down(server)?;
        self.lab.wait_until_serving(other)?;
        for file in &files {
            run(command("cmp", ["--"]).arg(&wrong).arg(file))
                .context("a wrong disk was written")?;
        }
        std::fs::remove_file(wrong)?;
        self.lab.restore(server)?;
        self.bring_back(server, How::Shutdown)?;
        let active = &self.lab.computers[other];
        for device in items(&active.cli_json(&["device", "list"])?) {
            if let (Some(name), true) = (device["name"].as_str(), device["state"] == "failed") {
                active.cli_ok(&["device", "online", name])?;
            }
        }
        self.lab.make_server(server)
    }

    fn start_in_any_order(&mut self, roles: Roles, needed: &[usize]) -> Result<()> {
        let mut order = roles.all();
        self.random.shuffle(&mut order);
        let names = order.map(|computer| NAMES[computer]);
        println!("they start in the order {names:?}");
        self.start_in_order(&order, needed, None)
    }
}

impl Lab {
    /// Copies the disks of a computer that is down.
    fn save(&self, computer: usize) -> Result<()> {
        let files = self.disks()?.contents(computer);
        files.iter().try_for_each(|file| copy(file, &saved(file)))
    }

    /// Gives the disks of a computer that is down what was saved.
    fn restore(&self, computer: usize) -> Result<()> {
        // A later power loss must not undo anything from before.
        self.disks()?.power_cycle(computer, || Ok(()))?;
        let files = self.disks()?.contents(computer);
        files.iter().try_for_each(|file| copy(&saved(file), file))
    }

    /// Makes a file with the content of a wrong disk. The spare computer makes the other pool.
    fn wrong_disk(&mut self, swap: Swap) -> Result<PathBuf> {
        let spare = self.spare()?;
        let file = self.computers[spare].path("wrong.img");
        if swap == Swap::Blank {
            std::fs::File::create(&file)?.set_len(DEVICE_MIB << 20)?;
            return Ok(file);
        }
        self.start_computer(spare)?;
        self.computers[spare].add_device("wrong", &format!("{DEVICE_MIB}M"))?;
        for (name, size) in VOLUMES {
            self.computers[spare].cli_ok(&["volume", "create", name, "--size", size])?;
            self.computers[spare].cli_ok(&["grant", name, "*", "rw"])?;
        }
        self.shut_down(spare)?;
        self.reinstall(spare)?;
        Ok(file)
    }

    /// Waits until all is well, and lets this server serve. Returns it.
    fn make_server(&self, server: usize) -> Result<usize> {
        let active = self.wait_until_well()?.active;
        if active != server {
            self.computers[active].cli_ok(&["head", "switch", NAMES[server]])?;
            self.wait_until_serving(server)?;
        }
        Ok(server)
    }
}

fn saved(file: &Path) -> PathBuf {
    file.with_extension("saved")
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(command("cp", ["--sparse=always"]).arg(from).arg(to)).map(drop)
}
