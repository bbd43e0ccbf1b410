//! Volumes of each kind that an upgrade could convert. Both versions create some, and write to all of them.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::raw_image;
use crate::qemu::qemu_io;
use crate::servers::lab::{Lab, NAMES, items};
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::POOL_ADDRESS;

const SMALL_MIB: u64 = 8;
/// The regions of such a volume are larger than an extent, so its log has lists.
const LARGE_MIB: u64 = 128 << 10;
const WRITE_BYTES: u64 = 4096;
/// Only QEMU gets these volumes, so the guest that writes all the time sees no change of its LUNs.
const QEMU: &str = "iqn.2008-11.org.linux-kvm";

#[derive(Clone)]
struct Volume {
    name: String,
    lun: Value,
    size_mib: u64,
    /// The offset and the repeated byte of each write.
    writes: Vec<(u64, u8)>,
}

impl Volume {
    /// Has QEMU `read` or `write` these patterns.
    fn access(&self, lab: &Lab, verb: &str, patterns: &[(u64, u8)]) -> Result<()> {
        let url = format!("iscsi://{POOL_ADDRESS}/{TARGET}/{}", self.lun);
        let command = |(at, byte): &(u64, u8)| format!("{verb} -P {byte} {at} {WRITE_BYTES}");
        let commands = Vec::from_iter(patterns.iter().map(command));
        let commands = Vec::from_iter(commands.iter().map(String::as_str));
        let done = lab
            .network
            .as_guest(|| qemu_io(&url, "raw", &commands).map(drop));
        done.with_context(|| format!("a {verb} of {}", self.name))
    }

    fn image(&self) -> Vec<u8> {
        let mut image = vec![0; (self.size_mib << 20) as usize];
        for &(at, byte) in &self.writes {
            image[at as usize..][..WRITE_BYTES as usize].fill(byte);
        }
        image
    }
}

/// What the pool must hold.
#[derive(Default)]
pub struct Contents {
    volumes: Vec<Volume>,
    snapshots: Vec<(String, Vec<u8>)>,
    /// How often [`Self::write`] has run.
    passes: u8,
}

/// Runs a command on the active server.
fn command(lab: &Lab, line: &str) -> Result<Value> {
    let active = &lab.computers[lab.wait_until_well()?.active];
    active.cli_json(&Vec::from_iter(line.split_whitespace()))
}

impl Contents {
    /// Gives each server a sparse block device with room for two large volumes.
    pub fn new(lab: &mut Lab) -> Result<Self> {
        lab.loops.get_or_insert_default();
        for server in lab.servers {
            let (active, name) = (
                lab.wait_until_well()?.active,
                format!("{}-large", NAMES[server]),
            );
            lab.add_disk(active, server, &name, 3 * LARGE_MIB)?;
        }
        Ok(Self::default())
    }

    fn create(&mut self, lab: &Lab, name: &str, size_mib: u64, options: &str) -> Result<()> {
        command(
            lab,
            &format!("volume create {name} --size {size_mib}M {options}"),
        )?;
        self.grant(lab, name, size_mib, Vec::new())
    }

    fn grant(
        &mut self,
        lab: &Lab,
        name: &str,
        size_mib: u64,
        writes: Vec<(u64, u8)>,
    ) -> Result<()> {
        command(lab, &format!("grant {name} {QEMU} rw"))?;
        self.volumes.push(Volume {
            name: name.to_owned(),
            lun: command(lab, &format!("volume show {name}"))?["lun"].take(),
            size_mib,
            writes,
        });
        Ok(())
    }

    /// Creates a large volume, and a fence domain with a fenced member.
    pub fn add_others(&mut self, lab: &Lab, prefix: &str) -> Result<()> {
        self.create(lab, &format!("{prefix}-large"), LARGE_MIB, "")?;
        for line in [
            "volume create NAME-fenced --size 4M --persist always",
            "domain create NAME --volumes NAME-fenced",
            "domain member add NAME vm1 --initiator iqn.2026-11.com.example:NAME-vm1",
            "domain member add NAME vm2 --initiator iqn.2026-11.com.example:NAME-vm2",
            "fence NAME vm2",
        ] {
            command(lab, &line.replace("NAME", prefix))?;
        }
        Ok(())
    }

    /// Creates a thick and a thin volume. Each gets data, a snapshot and a clone.
    pub fn add_volumes(&mut self, lab: &Lab, prefix: &str) -> Result<()> {
        for (kind, options) in [("thick", ""), ("thin", "--thin")] {
            let name = format!("{prefix}-{kind}");
            self.create(lab, &name, SMALL_MIB, options)?;
            self.write(lab)?;
            let source = self.volumes.last().context("the new volume")?.clone();
            let (snapshot, clone) = (format!("{name}@one"), format!("{name}-clone"));
            command(lab, &format!("snapshot create {snapshot}"))?;
            command(lab, &format!("volume create {clone} --from {snapshot}"))?;
            self.snapshots.push((snapshot, source.image()));
            self.grant(lab, &clone, SMALL_MIB, source.writes)?;
        }
        self.write(lab)
    }

    /// Writes to new places that are spread over each volume.
    pub fn write(&mut self, lab: &Lab) -> Result<()> {
        self.passes += 1;
        for (volume, number) in self.volumes.iter_mut().zip(0_u8..) {
            let quarter_bytes = (volume.size_mib << 20) / 4;
            let offset_bytes = u64::from(self.passes) * 5 * WRITE_BYTES;
            let byte = number.wrapping_mul(37).wrapping_add(self.passes).max(1);
            let writes = [0, 1, 2, 3].map(|quarter| (quarter * quarter_bytes + offset_bytes, byte));
            volume.access(lab, "write", &writes)?;
            volume.writes.extend(writes);
        }
        Ok(())
    }

    /// Every volume and snapshot has its data, and the block after each write is still empty.
    pub fn check(&self, lab: &Lab) -> Result<()> {
        let active = &lab.computers[lab.wait_until_well()?.active];
        for volume in &self.volumes {
            let beside = volume.writes.iter().map(|(at, _)| (at + WRITE_BYTES, 0));
            let expected = Vec::from_iter(beside.chain(volume.writes.iter().copied()));
            volume.access(lab, "read", &expected)?;
        }
        for (name, image) in &self.snapshots {
            ensure!(raw_image(active, name)? == *image, "{name} has other data");
        }
        Ok(())
    }

    /// Deletes the volumes with these names, and their snapshots.
    pub fn delete(&mut self, lab: &Lab, names: &[&str]) -> Result<()> {
        for name in names {
            command(lab, &format!("volume delete {name} --snapshots --force"))?;
            self.volumes.retain(|volume| volume.name != *name);
            self.snapshots
                .retain(|(snapshot, _)| *snapshot != format!("{name}@one"));
        }
        Ok(())
    }
}

/// The pool's backup, which has all settings and grants, and the members that are fenced on each volume.
pub fn settings(lab: &Lab) -> Result<Value> {
    let volumes = command(lab, "volume list")?;
    let fenced = Vec::from_iter(items(&volumes).map(|volume| &volume["fenced"]));
    Ok(json!({ "backup": command(lab, "pool backup -")?, "fenced": fenced }))
}
