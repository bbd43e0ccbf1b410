//! The rounds in which an operator does something: a switch, commands on the standby, a restored disk, a new machine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use tools::process::{command, run};

use super::faults::How;
use super::lab::{Lab, NAMES, Role, Roles, eventually, items};
use super::round::Trial;

/// After this time, the other machines have recorded the counter of a disk that was written. An earlier rollback may go
/// unnoticed.
const RECORDED: Duration = Duration::from_secs(8);

impl Trial {
    /// Switches to the standby, with the command given on either server; returns the new head.
    pub fn switch(&mut self, roles: Roles) -> Result<usize> {
        let on = *self.random.one_of(&self.lab.servers);
        self.lab.machines[on].cli_ok(&["head", "switch", NAMES[roles.standby]])?;
        self.lab.wait_until_serving(roles.standby)?;
        self.continues()?;
        Ok(roles.standby)
    }

    /// The standby passes commands and their errors on, and a path is one of its own. The witness refuses them.
    pub fn commands_on_standby(&mut self, roles: Roles) -> Result<()> {
        let [head, standby, witness] = roles.all().map(|machine| &self.lab.machines[machine]);
        let created = standby.cli_json(&["volume", "create", "extra", "--size", "1M"])?;
        let shown = head.cli_json(&["volume", "show", "extra"])?;
        ensure!(
            shown["uuid"] == created["uuid"],
            "{created} was created, and the head has {shown}"
        );
        self.lab.check_placement(roles)?;
        standby.cli_ok(&["volume", "delete", "extra", "--yes"])?;
        let show = ["volume", "show", "extra"];
        let (there, here) = (head.cli_finish(&show)?, standby.cli_finish(&show)?);
        ensure!(
            there.code != 0 && here.code == there.code,
            "for a deleted volume, the head says {} and the standby {}",
            there.text(),
            here.text()
        );
        let device = standby.add_device("extra", "64M")?;
        ensure!(
            device["head"] == NAMES[roles.standby],
            "a file of the standby became {device}"
        );
        standby.cli_ok(&["device", "remove", "extra"])?;
        std::fs::remove_file(standby.path("extra.img"))?;
        let refused = witness.cli_finish(&["volume", "list"])?;
        ensure!(
            refused.code != 0,
            "the witness answered: {}",
            refused.text()
        );
        self.continues()
    }

    /// The standby's files are saved, and restored some writes later. In the end it serves, so that its copies are read.
    pub fn roll_back(&mut self, roles: Roles, are_all_down: bool) -> Result<usize> {
        let standby = roles.standby;
        let files = self.lab.files_of(standby)?;
        let saved = |file: &Path| file.with_extension("saved");
        self.lab.shut_down(standby)?;
        files.iter().try_for_each(|file| copy(file, &saved(file)))?;
        self.lab.start_machine(standby)?;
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
        files.iter().try_for_each(|file| copy(&saved(file), file))?;
        if are_all_down {
            let mut order = roles.all();
            self.random.shuffle(&mut order);
            println!(
                "they start in the order {:?}",
                order.map(|machine| NAMES[machine])
            );
            // The standby may have forgotten a commit that it made with the witness, so its vote proves nothing.
            self.start_in_order(&order, &[roles.head, roles.witness])?;
        } else {
            self.continues_without(roles.head, standby)?;
            self.bring_back(standby, How::Shutdown)?;
        }
        let now = self.lab.wait_until_well()?;
        ensure!(
            !self.lab.times_of("device-rolled-back", since)?.is_empty(),
            "no rollback was reported"
        );
        if now.head != standby {
            self.lab.machines[now.head].cli_ok(&["head", "switch", NAMES[standby]])?;
            self.lab.wait_until_serving(standby)?;
        }
        Ok(standby)
    }

    /// The section "Replace a machine" of the guide. The old machine is the spare one afterwards.
    pub fn replace(&mut self, roles: Roles, role: Role) -> Result<()> {
        let (head, old, new) = (roles.head, roles.of(role), self.lab.spare()?);
        let is_gone = self.random.one_in(2);
        println!(
            "{} replaces {}, which {}",
            NAMES[new],
            NAMES[old],
            if is_gone { "is gone" } else { "runs" }
        );
        if is_gone {
            self.lab.kill(old)?;
            self.continues_without(head, old)?;
        }
        self.lab.start_machine(new)?;
        if role == Role::Witness {
            self.lab.join(head, new, &["--witness"])?;
            self.lab.machines[head].cli_ok(&["head", "remove", NAMES[old]])?;
            self.lab.witness = new;
        } else {
            self.lab.join(head, new, &[])?;
            self.lab.add_device_of(head, new)?;
            self.lab.machines[head].cli_ok(&["head", "remove", NAMES[old]])?;
            self.lab.machines[head].cli_ok(&["pool", "protect"])?;
            self.lab.servers = [head, new];
        }
        self.continues()?;
        if is_gone {
            let state = self.lab.machines[old].state();
            std::fs::remove_dir_all(&state)?;
            std::fs::create_dir(&state)?;
        } else {
            self.lab.leave(old)?;
        }
        self.lab
            .files_of(old)?
            .iter()
            .try_for_each(|file| Ok(std::fs::remove_file(file)?))
    }
}

impl Lab {
    /// The files that are the disks of a machine.
    fn files_of(&self, machine: usize) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(self.machines[machine].path(""))? {
            files.push(entry?.path());
        }
        files.retain(|file| file.extension().is_some_and(|extension| extension == "img"));
        Ok(files)
    }

    /// A machine that was removed reports that, forgets the pool, and is shut down. It keeps its state directory.
    fn leave(&mut self, machine: usize) -> Result<()> {
        eventually("the removed machine to notice", || {
            let health = self.health(machine)?;
            ensure!(health.to_string().contains("pool leave"), "{health}");
            Ok(())
        })?;
        self.machines[machine].cli_ok(&["pool", "leave"])?;
        eventually("the removed machine to have no pool", || {
            let devices = self.machines[machine].cli_json(&["device", "list"])?;
            ensure!(items(&devices).count() == 0, "{devices}");
            Ok(())
        })?;
        self.shut_down(machine)
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    run(command("cp", ["--sparse=always"]).arg(from).arg(to)).map(drop)
}
