//! Mailboxes: a nexus may write its own window of the volume and nothing else, and may not get in the way of others.

use std::ops::Range;

use block::BlockDevice;
use scsi::Sense;
use scsi::cdb::{Cdb, CommandId};

use super::needs_write_grant;
use crate::access::Row;
use crate::gate::GateWord;
use crate::response::Failure;
use crate::scsi_target::session::Attached;

/// Checks whether a mailbox accepts this kind of command at all.
pub(crate) fn permits(id: CommandId, row: &Row) -> Result<(), Failure> {
    // PERSISTENT RESERVE IN tells that nobody is registered.
    if row.manages_reservations() && id.descriptor().operation_code != 0x5e {
        return Err(Failure::Conflict);
    }
    // MODE SELECT and the like are in force for everyone.
    if needs_write_grant(id) {
        return Err(Sense::write_protected().into());
    }
    Ok(())
}

/// Checks that a write to a mailbox stays inside the nexus's window. `None` stands for a command whose CDB names no blocks, or
/// that was sent to another unit.
pub(crate) fn contains<D: BlockDevice>(
    attached: &Attached<D>,
    word: GateWord,
    row: &Row,
    cdb: Option<&Cdb>,
) -> Result<(), Failure> {
    if !word.has(GateWord::WINDOWED) || !row.writes_medium() {
        return Ok(());
    }
    let unit = &attached.unit;
    let name = &attached.nexus.nexus.initiator.name;
    let blocks = cdb.and_then(written);
    let inside = blocks.is_some_and(|blocks| {
        let first = blocks.start.checked_mul(unit.block_bytes());
        let end = blocks.end.checked_mul(unit.block_bytes());
        let (Some(first), Some(end)) = (first, end) else {
            return false;
        };
        unit.access.lock().may_write(name, first..end)
    });
    match inside {
        true => Ok(()),
        false => Err(Sense::write_protected().into()),
    }
}

/// The blocks that a CDB writes. UNMAP, SANITIZE and FORMAT UNIT name none, so a mailbox refuses them.
fn written(cdb: &Cdb) -> Option<Range<u64>> {
    let (lba, blocks) = match cdb {
        Cdb::Write(write) => (write.lba, write.length_blocks),
        Cdb::WriteAndVerify(write) => (write.lba, write.length_blocks),
        Cdb::OrWrite16(write) => (write.lba, write.length_blocks),
        Cdb::CompareAndWrite(write) => (write.lba, write.length_blocks.into()),
        Cdb::WriteAtomic16(write) => (write.lba, write.length_blocks.into()),
        Cdb::WriteSame(write) => (write.lba, write.length_blocks),
        _ => return None,
    };
    Some(lba..lba.checked_add(blocks.into())?)
}
