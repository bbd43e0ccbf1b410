//! The commands of an I/O queue as CDBs (NVM Command Set 1.1, 3.3).

use bytes::{BufMut, BytesMut};
use scsi::cdb::{
    ByteCheck, Cdb, CompareAndWrite, PersistentReserveIn, PersistentReserveInAction,
    SynchronizeCache, Transfer, TransferSize, Unmap, Verify, WriteSame,
};

use crate::command::{Command, opcode};
use crate::reservations;
use crate::status::Status;
use crate::wire::{u32_at, u64_at};

/// The most blocks of a fused Compare and Write.
pub const COMPARE_AND_WRITE_MAX_BLOCKS: u8 = u8::MAX;
/// The most blocks of one WRITE SAME, whatever their size. Write Zeroes can have twice as many.
const WRITE_SAME_MAX_BLOCKS: u32 = 32768;
const RANGE_BYTES: usize = 16;
const SIZE: TransferSize = TransferSize::Sixteen;
const FLUSH: Cdb = Cdb::SynchronizeCache(SynchronizeCache {
    size: SIZE,
    immediate: false,
    lba: 0,
    length_blocks: 0,
});

/// What becomes of the host's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The host sends none.
    None,
    /// It is the data of the CDB.
    Blocks,
    /// [`unmap_list`] makes the data of the CDB from it.
    Ranges,
    /// [`reservations::change`] makes the change from it. The CDB only selects the row of the access table.
    Keys,
    /// The host sends none, and gets [`reservations::report`]. The CDB only selects the row of the access table.
    Report,
}

/// How a command is carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Translation {
    /// The CDB.
    pub cdb: Cdb,
    /// CDBs without data that run after it, as long as each succeeds.
    pub then: Vec<Cdb>,
    /// What becomes of the host's data.
    pub payload: Payload,
    /// The length of the CDB's data from the initiator.
    pub data_out_bytes: usize,
    /// The length of its data to the initiator.
    pub data_in_bytes: usize,
}

impl Translation {
    /// A CDB that has no data of its own.
    pub fn new(cdb: Cdb, payload: Payload) -> Self {
        Self {
            cdb,
            then: Vec::new(),
            payload,
            data_out_bytes: 0,
            data_in_bytes: 0,
        }
    }

    fn sending(cdb: Cdb, payload: Payload, data_out_bytes: usize) -> Self {
        Self {
            data_out_bytes,
            ..Self::new(cdb, payload)
        }
    }
}

/// The blocks that a command names.
fn blocks(command: &Command) -> Transfer {
    Transfer {
        size: SIZE,
        lba: command.qword(10),
        length_blocks: (command.dword(12) & 0xffff) + 1,
        dpo: false,
        fua: command.dword(12) & 1 << 30 != 0,
    }
}

/// Translates a command for a namespace with blocks of `block_bytes`, at most 4096.
///
/// # Errors
/// The status that fails it.
pub fn translate(command: &Command, block_bytes: usize) -> Result<Translation, Status> {
    let transfer = blocks(command);
    let length_bytes = transfer.length_blocks as usize * block_bytes;
    match command.opcode() {
        opcode::READ => {
            command.check_data(length_bytes)?;
            Ok(Translation {
                data_in_bytes: length_bytes,
                ..Translation::new(Cdb::Read(transfer), Payload::None)
            })
        }
        opcode::WRITE => {
            command.check_data(length_bytes)?;
            Ok(Translation::sending(
                Cdb::Write(transfer),
                Payload::Blocks,
                length_bytes,
            ))
        }
        opcode::COMPARE => {
            command.check_data(length_bytes)?;
            let verify = Verify {
                size: SIZE,
                lba: transfer.lba,
                length_blocks: transfer.length_blocks,
                dpo: false,
                byte_check: ByteCheck::Compare,
            };
            Ok(Translation::sending(
                Cdb::Verify(verify),
                Payload::Blocks,
                length_bytes,
            ))
        }
        opcode::FLUSH => Ok(flush()),
        opcode::WRITE_ZEROES => Ok(write_zeroes(transfer, command.dword(12) & 1 << 25 != 0)),
        opcode::DATASET_MANAGEMENT => {
            let used_bytes = ranges(command) * RANGE_BYTES;
            // Linux always sends room for the most ranges that there can be.
            command.check_data(command.data_bytes().clamp(used_bytes, 256 * RANGE_BYTES))?;
            let unmap = Unmap {
                anchor: false,
                // At most 4104.
                parameter_list_length: (8 + used_bytes) as u16,
            };
            Ok(Translation::sending(
                Cdb::Unmap(unmap),
                Payload::Ranges,
                8 + used_bytes,
            ))
        }
        opcode::RESERVATION_REPORT => {
            command.check_data(
                (command.dword(10) as usize)
                    .saturating_add(1)
                    .saturating_mul(4),
            )?;
            match command.dword(11) & 1 {
                1 => Ok(report()),
                _ => Err(Status::HOST_IDENTIFIER_FORMAT),
            }
        }
        opcode::RESERVATION_REGISTER
        | opcode::RESERVATION_ACQUIRE
        | opcode::RESERVATION_RELEASE => {
            Ok(Translation::new(reservations::cdb(command)?, Payload::Keys))
        }
        _ => Err(Status::INVALID_OPCODE),
    }
}

/// The translation of Flush.
pub fn flush() -> Translation {
    Translation::new(FLUSH, Payload::None)
}

/// The translation of a command that only reads the reservations.
pub fn report() -> Translation {
    let cdb = PersistentReserveIn {
        action: PersistentReserveInAction::ReadKeys,
        allocation_length: 0,
    };
    Translation::new(Cdb::PersistentReserveIn(cdb), Payload::Report)
}

fn write_zeroes(transfer: Transfer, deallocate: bool) -> Translation {
    let part = |skipped: u32, length_blocks| {
        Cdb::WriteSame(WriteSame {
            size: SIZE,
            lba: transfer.lba.saturating_add(skipped.into()),
            length_blocks,
            unmap: deallocate,
            anchor: false,
            no_data_out_buffer: true,
        })
    };
    let first_blocks = transfer.length_blocks.min(WRITE_SAME_MAX_BLOCKS);
    let rest_blocks = transfer.length_blocks - first_blocks;
    let rest = (rest_blocks > 0).then(|| part(first_blocks, rest_blocks));
    Translation {
        then: rest
            .into_iter()
            .chain(transfer.fua.then_some(FLUSH))
            .collect(),
        ..Translation::new(part(0, first_blocks), Payload::None)
    }
}

/// Translates a fused pair. The data of the CDB is that of `compare`, followed by that of `write`.
///
/// # Errors
/// The status that fails the first command.
pub fn translate_fused(
    compare: &Command,
    write: &Command,
    block_bytes: usize,
) -> Result<Translation, Status> {
    let (first, second) = (blocks(compare), blocks(write));
    if (compare.opcode(), write.opcode()) != (opcode::COMPARE, opcode::WRITE)
        || (compare.namespace(), first.lba, first.length_blocks)
            != (write.namespace(), second.lba, second.length_blocks)
    {
        return Err(Status::INVALID_FIELD);
    }
    let length_blocks =
        u8::try_from(first.length_blocks).map_err(|_| Status::ATOMIC_UNIT_EXCEEDED)?;
    let length_bytes = usize::from(length_blocks) * block_bytes;
    compare.check_data(length_bytes)?;
    write.check_data(length_bytes)?;
    let cdb = CompareAndWrite {
        lba: first.lba,
        length_blocks,
        dpo: false,
        fua: second.fua,
    };
    Ok(Translation::sending(
        Cdb::CompareAndWrite(cdb),
        Payload::Blocks,
        2 * length_bytes,
    ))
}

/// The status of the second half of a pair, given that of the first. If the first may be retried, so may the second.
pub fn second_half(first: Status) -> Status {
    match first {
        Status::SUCCESS => first,
        Status::NOT_READY | Status::PREEMPTED | Status::TRANSIENT_TRANSPORT_ERROR => {
            Status(Status::FAILED_FUSED.code())
        }
        _ => Status::FAILED_FUSED,
    }
}

fn ranges(command: &Command) -> usize {
    (command.dword(10) & 0xff) as usize + 1
}

/// The parameter list of UNMAP for a Dataset Management. Without the attribute Deallocate, its ranges are empty.
pub fn unmap_list(command: &Command, data: &[u8]) -> BytesMut {
    let deallocates = command.dword(11) & 4 != 0;
    // At most 4096.
    let descriptors_bytes = (ranges(command) * RANGE_BYTES) as u16;
    let mut list = BytesMut::new();
    list.put_u16(descriptors_bytes + 6);
    list.put_u16(descriptors_bytes);
    list.put_u32(0);
    for range in data.chunks_exact(RANGE_BYTES).take(ranges(command)) {
        list.put_u64(u64_at(range, 8));
        list.put_u32(if deallocates { u32_at(range, 4) } else { 0 });
        list.put_u32(0);
    }
    list
}
