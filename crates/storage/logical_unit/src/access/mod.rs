//! The access table: which nexus may send which SCSI command.
//!
//! The table gives [`Rights`] to each operation code and service action. It includes unsupported commands, so that it can be
//! compared with the standards. [`Row::permits`] costs one shift.

#[cfg(test)]
mod render;
mod table;
#[cfg(test)]
mod tests;

use reservation::{Column, Rights};
use scsi::cdb::CommandId;

/// One command, or one service action of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    opcode: u8,
    /// Distinguishes rows with the same operation code. It is the service action, or the field that [`row`] describes.
    selector: Option<u16>,
    /// The standard's name.
    name: &'static str,
    rights: Rights,
    writes_medium: bool,
    manages_reservations: bool,
}

impl Row {
    /// Whether a nexus in `column` may send the command.
    #[inline]
    pub(crate) const fn permits(&self, column: Column) -> bool {
        self.rights.permits(column)
    }

    /// The command changes data on the medium: a nexus with a read-only grant gets DATA PROTECT, WRITE PROTECTED.
    /// EXTENDED COPY is not such a command, its copy destinations are checked one by one; nor is SYNCHRONIZE CACHE.
    #[inline]
    pub(crate) const fn writes_medium(&self) -> bool {
        self.writes_medium
    }

    /// RESERVE, RELEASE and the PERSISTENT RESERVE commands.
    pub(crate) const fn manages_reservations(&self) -> bool {
        self.manages_reservations
    }
}

/// The row of a command. Two commands have two rows, told apart by a field of their CDB: START STOP UNIT, where the second
/// is START=1 with POWER CONDITION=0, and PREVENT ALLOW MEDIUM REMOVAL, where it is PREVENT not 0.
#[inline]
pub(crate) fn row(id: CommandId, cdb: &[u8]) -> &'static Row {
    let byte = |at: usize| cdb.get(at).copied().unwrap_or(0);
    let is_second = match id {
        CommandId::StartStopUnit => byte(4) & 0xf1 == 0x01,
        CommandId::PreventAllowMediumRemoval => byte(4) & 0x03 != 0,
        _ => false,
    };
    &table::TABLE[usize::from(table::FIRST[id as usize]) + usize::from(is_second)]
}
