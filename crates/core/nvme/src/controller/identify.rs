//! Identify (NVMe Base 2.1, 5.1.13).

use sha2::{Digest, Sha256};

use super::events::{ANA_NOTICES, DISCOVERY_NOTICES, NAMESPACE_NOTICES, REQUESTS_MAX};
use super::logs::ANA_GROUP;
use super::{Controller, Namespace, Subsystem, VERSION};
use crate::command::{Command, Completion};
use crate::fabrics::DISCOVERY_NQN;
use crate::io::COMPARE_AND_WRITE_MAX_BLOCKS;
use crate::status::Status;
use crate::wire::{put, put_text};

const DATA_BYTES: usize = 4096;

/// The recommended size of a Deallocate in blocks: 16 MiB or 128 MiB. A snapshot may have to read and write that much first,
/// which takes 7 s at 40 MB/s.
const DEALLOCATE_BLOCKS: u32 = 32768;

pub(super) const FIRMWARE: &str = env!("CARGO_PKG_VERSION");

impl Controller {
    pub(super) fn identify(
        &self,
        command: &Command,
        subsystem: &dyn Subsystem,
    ) -> Result<Completion, Status> {
        command.check_data(DATA_BYTES)?;
        let lun = crate::lun_of(command.namespace()).ok_or(Status::INVALID_NAMESPACE);
        let mut data = vec![0; DATA_BYTES];
        match command.dword(10) & 0xff {
            1 => self.describe(&mut data, subsystem.nqn(), subsystem.has_forwarded_ports()),
            _ if self.settings.is_discovery => return Err(Status::INVALID_FIELD),
            // An inactive namespace has only zeroes.
            0 => subsystem
                .namespace(lun?)
                .iter()
                .for_each(|found| describe_namespace(&mut data, found)),
            2 if command.namespace() >= u32::MAX - 1 => return Err(Status::INVALID_NAMESPACE),
            2 => {
                let all = subsystem.luns().into_iter().map(|lun| u32::from(lun) + 1);
                let later = all.filter(|namespace| *namespace > command.namespace());
                for (entry, namespace) in data.chunks_exact_mut(4).zip(later) {
                    put(entry, 0, namespace.to_le_bytes());
                }
            }
            3 => {
                let found = subsystem.namespace(lun?).ok_or(Status::INVALID_NAMESPACE)?;
                put(
                    &mut data,
                    0,
                    [&[2, 16, 0, 0], &found.guid[..], &[3, 16, 0, 0], &found.uuid].concat(),
                );
            }
            // Only for the NVM command set.
            6 if command.dword(11) >> 24 == 0 => describe_limits(&mut data),
            _ => return Err(Status::INVALID_FIELD),
        }
        Ok(Completion::data(data))
    }

    fn describe(&self, data: &mut [u8], nqn: &str, has_ana: bool) {
        // It follows from the name, so it is the same on every head.
        let serial = hex::encode(Sha256::digest(nqn));
        put_text(&mut data[4..24], &serial);
        put_text(&mut data[24..64], "ringfence");
        put_text(&mut data[64..72], FIRMWARE);
        data[77] = (crate::TRANSFER_MAX_BYTES / 4096).ilog2() as u8; // MDTS
        put(data, 78, self.settings.id.to_le_bytes());
        put(data, 80, VERSION.to_le_bytes());
        data[259] = REQUESTS_MAX - 1; // AERL
        data[261] = 0x04; // LPA: offsets and long pages
        put(data, 320, 1_u16.to_le_bytes()); // KAS: 100 ms
        put(data, 514, crate::QUEUE_ENTRIES_MAX.to_le_bytes()); // MAXCMD
        put(data, 536, 0x30_0001_u32.to_le_bytes()); // SGLS
        if self.settings.is_discovery {
            put(data, 92, DISCOVERY_NOTICES.to_le_bytes()); // OAES
            data[111] = 2; // CNTRLTYPE
            return put(data, 768, DISCOVERY_NQN);
        }
        data[76] = if has_ana { 0x0b } else { 0x02 }; // CMIC: several controllers; several ports, and ANA
        put(data, 92, (NAMESPACE_NOTICES | ANA_NOTICES).to_le_bytes()); // OAES
        data[96] = 0x01; // CTRATT: host identifiers of 128 bits
        data[111] = 1; // CNTRLTYPE
        put(
            data,
            128,
            crate::retry::DELAYS_100_MS.map(u16::to_le_bytes).concat(),
        );
        data[258] = 3; // ACL
        data[260] = 0x03; // FRMW: one slot, read-only
        data[261] |= 0x02; // LPA: the log of effects
        // Linux keeps the CMIC of its first controller, and then requires these of all others.
        data[342] = 10; // ANATT, in seconds
        data[343] = 0x43; // ANACAP: optimized and non-optimized; a namespace stays in its group
        put(data, 344, [ANA_GROUP; 2].map(u32::to_le_bytes).concat()); // ANAGRPMAX, NANAGRPID
        put(data, 540, crate::NAMESPACES_MAX.to_le_bytes()); // MNAN
        put(data, 512, [0x66, 0x44]); // SQES, CQES
        put(data, 516, crate::NAMESPACES_MAX.to_le_bytes());
        data[520] = 0x2d; // ONCS: Compare, Dataset Management, Write Zeroes, reservations
        data[522] = 0x01; // FUSES
        data[525] = 0x05; // VWC: there is a cache, and Flush must name a namespace
        data[532] = COMPARE_AND_WRITE_MAX_BLOCKS - 1; // ACWU
        put(data, 768, nqn);
        put(
            data,
            1792,
            ((64 + self.settings.capsule_data_bytes) as u32 / 16).to_le_bytes(),
        ); // IOCCSZ
        data[1796] = 1; // IORCSZ
        data[1803] = 1; // MSDBD
    }
}

/// The limits of commands without data (NVM Command Set, CNS 06h). ONCS announces both commands, so these are recommendations.
fn describe_limits(data: &mut [u8]) {
    // Hosts queue as many Write Zeroes as writes, and a hard disk needs as long for both.
    data[1] = (crate::TRANSFER_MAX_BYTES / 4096).ilog2() as u8; // WZSL
    data[3] = u8::MAX; // DMRL
    put(data, 4, DEALLOCATE_BLOCKS.to_le_bytes()); // DMRSL
    put(data, 8, u64::from(DEALLOCATE_BLOCKS).to_le_bytes()); // DMSL
}

fn describe_namespace(data: &mut [u8], namespace: &Namespace) {
    // NCAP does not follow the pool's free space. Linux takes a namespace with an NCAP of 0 for gone.
    let used = namespace
        .used_blocks
        .unwrap_or(u64::MAX)
        .min(namespace.blocks);
    let sizes = [namespace.blocks, namespace.blocks, used];
    put(data, 0, sizes.map(u64::to_le_bytes).concat()); // NSZE, NCAP, NUSE
    data[24] = 0x10 | u8::from(namespace.used_blocks.is_some()); // NSFEAT: there are preferred sizes; THINP
    // NPWG, NPWA, NPDG, NPDA and NOWS are what the volume's SCSI page B0h says, in blocks minus one.
    let unit_bytes = namespace.deallocation_unit_bytes;
    let preferred = [4 << 10, 4 << 10, unit_bytes, unit_bytes, 1 << 20];
    let blocks =
        |bytes: u64| ((bytes / namespace.block_bytes).saturating_sub(1) as u16).to_le_bytes();
    put(data, 64, preferred.map(blocks).concat());
    data[30] = 0x01; // NMIC: shared
    data[31] = 0xff; // RESCAP
    if namespace.deallocates {
        data[33] = 0x09; // DLFEAT: deallocated blocks read as zeroes, and Write Zeroes can deallocate
    }
    put(data, 92, ANA_GROUP.to_le_bytes());
    data[99] = namespace.is_read_only.into(); // NSATTR
    put(data, 104, namespace.guid);
    data[130] = namespace.block_bytes.trailing_zeros() as u8; // LBADS of the only format
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thin_namespace_reports_less_use_than_its_size() {
        // NSZE, NCAP, NUSE, NSFEAT and NPDG.
        let fields = |used_blocks, deallocation_unit_bytes| {
            let namespace = Namespace {
                blocks: 200,
                block_bytes: 4096,
                deallocates: true,
                deallocation_unit_bytes,
                used_blocks,
                is_read_only: false,
                guid: [0; 16],
                uuid: [0; 16],
            };
            let mut data = vec![0; DATA_BYTES];
            describe_namespace(&mut data, &namespace);
            [0, 8, 16, 24, 68].map(|at| data[at])
        };
        assert_eq!(fields(None, 64 << 10), [200, 200, 200, 0x10, 15]);
        assert_eq!(fields(Some(64), 256 << 10), [200, 200, 64, 0x11, 63]);
        assert_eq!(
            fields(Some(256), 256 << 10),
            [200, 200, 200, 0x11, 63],
            "the last chunk is not whole"
        );
    }
}
