//! The rounds in which an operator does something: a switch, commands on the standby, a new computer.

use anyhow::{Result, ensure};
use jiff::Timestamp;

use super::faults::How;
use super::lab::{Lab, LabRole, NAMES, Roles, eventually, items};
use super::round::Trial;
use crate::copies::Copies;

impl Trial {
    /// The ledger is thin and the guest's volume is on its way when the server dies. The standby serves both from its own copies
    /// of the slabs, and finishes the job.
    pub fn convert_through_failover(&mut self, roles: Roles) -> Result<()> {
        let run = |trial: &Self, command: &str| {
            trial.lab.computers[roles.standby].cli_ok(&Vec::from_iter(command.split(' ')))
        };
        run(self, "volume migrate ledger --thin")?;
        run(self, "volume migrate shared --thin --rate 64K --detach")?;
        self.continues()?;
        self.take_down(roles.active, How::Kill)?;
        self.continues_without(roles.standby, roles.active)?;
        // The job may have ended, if the guest has written little.
        let _ = run(self, "job rate shared auto");
        eventually("the volumes to be thin", || {
            for name in ["ledger", "shared"] {
                let volume =
                    self.lab.computers[roles.standby].cli_json(&["volume", "show", name])?;
                ensure!(
                    volume["thin"] == true
                        && volume["job"].is_null()
                        && volume["health"] == "degraded",
                    "{volume}"
                );
            }
            Ok(())
        })?;
        self.resumes()?;
        self.bring_back(roles.active, How::Kill)?;
        self.lab.check_placement(self.lab.wait_until_well()?)?;
        self.lab.verify(roles.standby)?;
        run(self, "volume migrate ledger --thick")?;
        run(self, "volume migrate shared --thick").map(drop)
    }

    /// Switches to the standby, with the command given on either server; returns the new server. The old server restarts. Its
    /// disks stay lent, so nothing is copied.
    pub fn switch(&mut self, roles: Roles, is_witness_down: bool) -> Result<usize> {
        if is_witness_down {
            self.take_down(roles.witness, How::Kill)?;
            self.continues_without(roles.active, roles.witness)?;
        }
        let (on, since) = (*self.random.one_of(&self.lab.servers), Timestamp::now());
        self.lab.computers[on].cli_ok(&["head", "switch", NAMES[roles.standby]])?;
        eventually("the old server to stand by", || {
            ensure!(!self.lab.serves(roles.active)?, "it serves");
            Ok(())
        })?;
        self.lab.wait_until_serving(roles.standby)?;
        self.continues()?;
        if is_witness_down {
            self.bring_back(roles.witness, How::Kill)?;
        }
        self.lab.wait_until_well()?;
        self.lab.copied_nothing(since)?;
        Ok(roles.standby)
    }

    /// Old data is saved on one server at a time, and read on the other. The standby passes the commands on.
    pub fn snapshot_through_failovers(&mut self, roles: Roles) -> Result<()> {
        self.lab.computers[roles.standby].cli_ok(&[
            "snapshot",
            "create",
            "shared,ledger@before",
        ])?;
        let images = |lab: &Lab, on: usize| -> Result<Vec<Vec<u8>>> {
            let image = |snapshot| {
                let file = lab.computers[on].path("image");
                lab.computers[on].cli_ok(&[
                    "snapshot",
                    "send",
                    snapshot,
                    "--format",
                    "raw",
                    &file.to_string_lossy(),
                ])?;
                let image = std::fs::read(&file)?;
                std::fs::remove_file(file)?;
                Ok(image)
            };
            ["shared@before", "ledger@before"]
                .into_iter()
                .map(image)
                .collect()
        };
        let before = images(&self.lab, roles.standby)?;
        ensure!(
            before.iter().all(|image| *image != vec![0_u8; image.len()]),
            "a snapshot is empty"
        );
        for (lost, other) in [(roles.active, roles.standby), (roles.standby, roles.active)] {
            self.lab.wait_until_well()?;
            self.take_down(lost, How::PowerLoss)?;
            self.continues_without(other, lost)?;
            ensure!(
                images(&self.lab, other)? == before,
                "a snapshot has changed with the loss of {}",
                NAMES[lost]
            );
            self.bring_back(lost, How::PowerLoss)?;
        }
        let roles = self.lab.wait_until_well()?;
        let copies = Copies::begin(&self.lab.computers[roles.standby], "shared")?;
        self.take_down(roles.active, How::PowerLoss)?;
        self.continues_without(roles.standby, roles.active)?;
        self.bring_back(roles.active, How::PowerLoss)?;
        copies.finish(&self.lab.computers[self.lab.wait_until_well()?.active])?;
        self.lab.verify(self.lab.wait_until_well()?.active)?;
        self.lab.computers[roles.active]
            .cli_ok(&["snapshot", "delete", "shared,ledger@before"])
            .map(drop)
    }

    /// The standby passes commands and their errors on, and a path is one of its own. The witness refuses them.
    pub fn commands_on_standby(&mut self, roles: Roles) -> Result<()> {
        let [active, standby, witness] = roles.all().map(|computer| &self.lab.computers[computer]);
        let created = standby.cli_json(&["volume", "create", "extra", "--size", "1M"])?;
        let shown = active.cli_json(&["volume", "show", "extra"])?;
        ensure!(
            shown["uuid"] == created["uuid"],
            "{created} was created, and the server has {shown}"
        );
        self.lab.check_placement(roles)?;
        standby.cli_ok(&["volume", "delete", "extra", "--yes"])?;
        let show = ["volume", "show", "extra"];
        let (there, here) = (active.cli_finish(&show)?, standby.cli_finish(&show)?);
        ensure!(
            there.code != 0 && here.code == there.code,
            "for a deleted volume, the server says {} and the standby {}",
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

    /// The section "Replace a machine" of the guide. The old computer is the spare one afterwards.
    pub fn replace(&mut self, roles: Roles, role: LabRole) -> Result<()> {
        let (active, old, new) = (roles.active, roles.of(role), self.lab.spare()?);
        let is_gone = self.random.one_in(2);
        println!(
            "{} replaces {}, which {}",
            NAMES[new],
            NAMES[old],
            if is_gone { "is gone" } else { "runs" }
        );
        if is_gone {
            self.lab.kill(old)?;
            self.continues_without(active, old)?;
        }
        self.lab.start_computer(new)?;
        if role == LabRole::Witness {
            self.lab.join(active, new, &["--witness"])?;
            self.lab.computers[active].cli_ok(&["head", "remove", NAMES[old]])?;
            self.lab.witness = new;
        } else {
            self.lab.join(active, new, &[])?;
            self.lab.add_device_of(active, new)?;
            self.lab.computers[active].cli_ok(&["head", "remove", NAMES[old]])?;
            self.lab.computers[active].cli_ok(&["pool", "protect"])?;
            self.lab.servers = [active, new];
        }
        self.continues()?;
        match is_gone {
            true => self.lab.reinstall(old)?,
            false => self.lab.leave(old)?,
        }
        self.lab.disks()?.unplug(old)
    }
}

impl Lab {
    /// A computer that is down loses its state directory.
    pub fn reinstall(&self, computer: usize) -> Result<()> {
        let state = self.computers[computer].state();
        std::fs::remove_dir_all(&state)?;
        Ok(std::fs::create_dir(&state)?)
    }

    /// A computer that was removed reports that, forgets the pool, and is shut down. It keeps its state directory.
    fn leave(&mut self, computer: usize) -> Result<()> {
        eventually("the removed computer to notice", || {
            let health = self.health(computer)?;
            ensure!(health.to_string().contains("server leave"), "{health}");
            Ok(())
        })?;
        self.computers[computer].cli_ok(&["pool", "leave"])?;
        eventually("the removed computer to have no pool", || {
            let devices = self.computers[computer].cli_json(&["device", "list"])?;
            ensure!(items(&devices).count() == 0, "{devices}");
            Ok(())
        })?;
        self.shut_down(computer)
    }
}
