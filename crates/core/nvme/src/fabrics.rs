//! Connect (NVMe Base 2.1, 6.3).

use reservation::HostId;

use crate::command::{Command, Completion};
use crate::status::Status;
use crate::wire::{array, u16_at};

/// The name of every discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The length of Connect's data.
pub const CONNECT_DATA_BYTES: usize = 1024;
/// The controller identifier with which a host asks for a new controller.
pub const ANY_CONTROLLER: u16 = 0xffff;

/// A field that Connect can be refused for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // as in `Connect`
pub enum Field {
    Queue,
    Entries,
    HostId,
    Controller,
    Subsystem,
    Host,
}

impl From<Field> for Completion {
    /// The result has the offset of the field, and says whether that is in the data.
    fn from(field: Field) -> Self {
        const IN_DATA: u64 = 1 << 16;
        let result = match field {
            Field::Queue => 42,
            Field::Entries => 44,
            Field::HostId => IN_DATA,
            Field::Controller => IN_DATA | 16,
            Field::Subsystem => IN_DATA | 256,
            Field::Host => IN_DATA | 512,
        };
        Self {
            result,
            ..Status::CONNECT_PARAMETERS.into()
        }
    }
}

/// What a host says when it connects a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    /// The queue: 0 is the admin queue.
    pub queue: u16,
    /// Its size.
    pub entries: u16,
    /// Whether the host wants SQHD in every response.
    pub has_flow_control: bool,
    /// The keep-alive time of a new controller.
    pub keep_alive_ms: u32,
    /// The host identifier.
    pub host_id: HostId,
    /// The controller that an I/O queue belongs to.
    pub controller: u16,
    /// The subsystem NQN.
    pub subsystem: String,
    /// The host NQN.
    pub host: String,
}

impl Connect {
    /// Reads the command and its data, and checks all that does not depend on the subsystem.
    ///
    /// # Errors
    /// The completion that refuses it, and the reason in words.
    pub fn parse(command: &Command, data: &[u8]) -> Result<Self, (Completion, &'static str)> {
        if data.len() != CONNECT_DATA_BYTES {
            return Err((
                Status::DATA_LENGTH_INVALID.into(),
                "the data of Connect has the wrong length",
            ));
        }
        if u16_at(&command.0, 40) != 0 {
            return Err((
                Status::CONNECT_FORMAT.into(),
                "Connect has an unknown format",
            ));
        }
        let entries = u16_at(&command.0, 44).saturating_add(1);
        if !(2..=crate::QUEUE_ENTRIES_MAX).contains(&entries) {
            return Err((Field::Entries.into(), "a queue must have 2 to 128 entries"));
        }
        let (queue, controller) = (u16_at(&command.0, 42), u16_at(data, 16));
        if (queue == 0) != (controller == ANY_CONTROLLER) {
            return Err((
                Field::Controller.into(),
                "the subsystem has only dynamic controllers",
            ));
        }
        Ok(Self {
            queue,
            entries,
            has_flow_control: command.0[46] & 4 == 0,
            keep_alive_ms: command.dword(12),
            host_id: array(data, 0),
            controller,
            subsystem: nqn(&data[256..512]).ok_or((
                Field::Subsystem.into(),
                "the name of the subsystem is not a valid NQN",
            ))?,
            host: nqn(&data[512..768]).ok_or((
                Field::Host.into(),
                "the name of the host is not a valid NQN",
            ))?,
        })
    }

    /// The completion of a Connect that is accepted.
    pub fn accepted(controller: u16, must_authenticate: bool) -> Completion {
        Completion::result(u32::from(controller) | u32::from(must_authenticate) << 17)
    }
}

/// A host can never take the name of an iSCSI initiator, and so neither its grants nor its membership.
fn nqn(field: &[u8]) -> Option<String> {
    let text = std::ffi::CStr::from_bytes_until_nul(field)
        .ok()?
        .to_str()
        .ok()?;
    iscsi_name::initiator(text)
        .ok()
        .filter(|name| name == text && iscsi_name::is_nqn(name))
}
