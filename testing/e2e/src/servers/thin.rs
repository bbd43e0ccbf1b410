//! Thin volumes that share chunks go from one server to two, and then lose the first one for good.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};

use super::lab::{Lab, NAMES, eventually, items};
use super::setup::{A, B};
use crate::context::Context;
use crate::qemu::qemu_io;
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;

/// The name of the case.
pub const NAME: &str = "thin volumes through pool protect, a failover and server remove";
const SIZE_BYTES: usize = 4 << 20;
/// The unit of the writes. It is half a chunk, so some of them have to copy a shared chunk.
const UNIT_BYTES: usize = 32 << 10;

/// A volume, and the byte that fills each of its units.
#[derive(Clone)]
struct Expected {
    lun: u8,
    units: Vec<u8>,
}

impl Expected {
    fn run(&self, lab: &Lab, portal: Ipv4Addr, commands: &[String]) -> Result<()> {
        let url = format!("iscsi://{portal}/{TARGET}/{}", self.lun);
        let commands = Vec::from_iter(commands.iter().map(String::as_str));
        lab.network
            .as_guest(|| qemu_io(&url, "raw", &commands).map(drop))
    }

    fn write(
        &mut self,
        lab: &Lab,
        portal: Ipv4Addr,
        units: std::ops::Range<usize>,
        byte: u8,
    ) -> Result<()> {
        let (at, length) = (units.start * UNIT_BYTES, units.len() * UNIT_BYTES);
        self.units[units].fill(byte);
        self.run(
            lab,
            portal,
            &[format!("write -P {byte} {at} {length}"), "flush".into()],
        )
    }

    fn check(&self, lab: &Lab) -> Result<()> {
        let units = self.units.iter().enumerate();
        let reads = units
            .map(|(unit, byte)| format!("read -q -P {byte} {} {UNIT_BYTES}", unit * UNIT_BYTES));
        self.run(lab, POOL_ADDRESS, &Vec::from_iter(reads))
    }

    fn check_snapshot(&self, lab: &Lab, server: usize) -> Result<()> {
        let file = lab.computers[server].path("image");
        lab.computers[server].cli_ok(&[
            "snapshot",
            "send",
            "base@gold",
            "--format",
            "raw",
            &file.to_string_lossy(),
        ])?;
        let image = std::fs::read(&file)?;
        std::fs::remove_file(file)?;
        let expected = Vec::from_iter(self.units.iter().map(|byte| vec![*byte; UNIT_BYTES]));
        ensure!(
            image == expected.concat(),
            "the snapshot has other data on {}",
            NAMES[server]
        );
        Ok(())
    }
}

/// Runs the case in a lab of its own.
pub fn run(context: &Context) -> Result<()> {
    let mut lab = Lab::start(context, "thin")?;
    lose_first_server(&mut lab).with_context(|| format!("{NAME}\n{}", lab.logs()))
}

fn lose_first_server(lab: &mut Lab) -> Result<()> {
    let run = |lab: &Lab, server: usize, command: &str| {
        lab.computers[server].cli_ok(&Vec::from_iter(command.split(' ')))
    };
    let own_address = lab.network.server_address(A, "front");
    lab.add_first_devices()?;
    run(
        lab,
        A,
        &format!("volume create base --size {SIZE_BYTES} --thin"),
    )?;
    run(lab, A, "grant base * rw")?;
    let mut base = Expected {
        lun: 0,
        units: vec![0; SIZE_BYTES / UNIT_BYTES],
    };
    base.write(lab, own_address, 0..64, 1)?;
    run(lab, A, "snapshot create base@gold")?;
    run(lab, A, "volume create clone --from base@gold")?;
    run(lab, A, "grant clone * rw")?;
    let (gold, mut clone) = (
        base.clone(),
        Expected {
            lun: 1,
            ..base.clone()
        },
    );
    base.write(lab, own_address, 1..8, 2)?;
    clone.write(lab, own_address, 61..70, 3)?;

    lab.add_computers()?;
    run(lab, A, "pool protect")?;
    let roles = lab.wait_until_well()?;
    ensure!(roles.active == A, "the first server no longer serves");
    lab.check_placement(roles)?;
    base.write(lab, POOL_ADDRESS, 21..24, 4)?;
    lab.verify(A)?;

    lab.kill(A)?;
    lab.wait_until_serving(B)?;
    // Only the address may take a while. The data must be right at once.
    eventually("the pool's address on b", || {
        base.run(lab, POOL_ADDRESS, &["length".into()])
    })?;
    base.check(lab)?;
    clone.check(lab)?;
    gold.check_snapshot(lab, B)?;
    clone.write(lab, POOL_ADDRESS, 5..30, 5)?;

    lab.wait_until_missed(B, A)?;
    run(lab, B, "server remove a")?;
    base.write(lab, POOL_ADDRESS, 100..110, 6)?;
    base.check(lab)?;
    clone.check(lab)?;
    gold.check_snapshot(lab, B)?;
    let volumes = lab.computers[B].cli_json(&["volume", "list"])?;
    let is_alone = |it: &serde_json::Value| {
        it["thin"] == true
            && it["missing_copies"] == 1
            && it["devices"] == serde_json::json!(["b1"])
    };
    ensure!(
        items(&volumes).count() == 2 && items(&volumes).all(is_alone),
        "{volumes}"
    );
    Ok(())
}
