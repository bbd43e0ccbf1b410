//! Commands and completions (NVMe Base 2.1, 4.1 and 4.2).

use bytes::Bytes;

use crate::status::Status;
use crate::wire::{put, u16_at, u32_at, u64_at};

/// Operation codes.
#[allow(missing_docs)] // the standard's names
pub mod opcode {
    pub const FLUSH: u8 = 0x00;
    pub const WRITE: u8 = 0x01;
    pub const READ: u8 = 0x02;
    pub const COMPARE: u8 = 0x05;
    pub const WRITE_ZEROES: u8 = 0x08;
    pub const DATASET_MANAGEMENT: u8 = 0x09;
    pub const RESERVATION_REGISTER: u8 = 0x0d;
    pub const RESERVATION_REPORT: u8 = 0x0e;
    pub const RESERVATION_ACQUIRE: u8 = 0x11;
    pub const RESERVATION_RELEASE: u8 = 0x15;

    pub const GET_LOG_PAGE: u8 = 0x02;
    pub const IDENTIFY: u8 = 0x06;
    pub const ABORT: u8 = 0x08;
    pub const SET_FEATURES: u8 = 0x09;
    pub const GET_FEATURES: u8 = 0x0a;
    pub const EVENT_REQUEST: u8 = 0x0c;
    pub const KEEP_ALIVE: u8 = 0x18;

    pub const FABRICS: u8 = 0x7f;
}

/// Types of fabrics commands.
#[allow(missing_docs)] // the standard's names
pub mod fabrics_type {
    pub const PROPERTY_SET: u8 = 0x00;
    pub const CONNECT: u8 = 0x01;
    pub const PROPERTY_GET: u8 = 0x04;
    pub const AUTHENTICATION_SEND: u8 = 0x05;
    pub const AUTHENTICATION_RECEIVE: u8 = 0x06;
}

/// The SGL of data that is in the capsule.
pub const SGL_IN_CAPSULE: u8 = 0x01;
/// The SGL of data that travels in PDUs of its own.
pub const SGL_TRANSPORT: u8 = 0x5a;

/// A submission queue entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command(pub [u8; 64]);

impl Command {
    /// A command without data, with all other fields zero.
    pub fn new(opcode: u8, namespace: u32) -> Self {
        let command = Self([0; 64]).with_dword(0, u32::from(opcode) | 0x4000);
        command.with_dword(1, namespace).with_sgl(SGL_TRANSPORT, 0)
    }

    /// The same with another value in one of its 16 dwords.
    #[must_use]
    pub fn with_dword(mut self, number: usize, value: u32) -> Self {
        put(&mut self.0, 4 * number, value.to_le_bytes());
        self
    }

    /// The same with another identifier.
    #[must_use]
    pub fn with_id(mut self, id: u16) -> Self {
        put(&mut self.0, 2, id.to_le_bytes());
        self
    }

    /// The same with data of this SGL type and length.
    #[must_use]
    pub fn with_sgl(self, kind: u8, length_bytes: u32) -> Self {
        self.with_dword(8, length_bytes)
            .with_dword(9, u32::from(kind) << 24)
    }

    /// The operation code.
    pub fn opcode(&self) -> u8 {
        self.0[0]
    }

    /// The type of a fabrics command; `None` for other commands.
    pub fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == opcode::FABRICS).then_some(self.0[4])
    }

    /// The FUSE field: 1 and 2 are the halves of a fused operation.
    pub fn fuse(&self) -> u8 {
        self.0[1] & 3
    }

    /// The command identifier.
    pub fn id(&self) -> u16 {
        u16_at(&self.0, 2)
    }

    /// The namespace identifier.
    pub fn namespace(&self) -> u32 {
        self.dword(1)
    }

    /// One of the 16 dwords.
    pub fn dword(&self, number: usize) -> u32 {
        u32_at(&self.0, 4 * number)
    }

    /// Two dwords, starting with this one.
    pub fn qword(&self, number: usize) -> u64 {
        u64_at(&self.0, 4 * number)
    }

    /// The type of the SGL descriptor.
    pub fn sgl_type(&self) -> u8 {
        self.0[39]
    }

    /// The length of the data according to the SGL descriptor.
    pub fn data_bytes(&self) -> usize {
        self.dword(8) as usize
    }

    /// Whether the operation code says that the host sends data.
    pub fn sends_data(&self) -> bool {
        self.fabrics_type().unwrap_or(self.opcode()) & 1 == 1
    }

    /// Checks that the SGL describes exactly `wanted_bytes`, in a form that fits the direction of the data.
    ///
    /// # Errors
    /// The status that fails the command.
    pub fn check_data(&self, wanted_bytes: usize) -> Result<(), Status> {
        if wanted_bytes > crate::TRANSFER_MAX_BYTES {
            return Err(Status::INVALID_FIELD);
        }
        if self.data_bytes() != wanted_bytes {
            return Err(Status::DATA_LENGTH_INVALID);
        }
        match self.sgl_type() {
            _ if wanted_bytes == 0 => Ok(()),
            SGL_TRANSPORT => Ok(()),
            SGL_IN_CAPSULE if self.sends_data() => Ok(()),
            _ => Err(Status::SGL_TYPE_INVALID),
        }
    }
}

/// How a command ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The status.
    pub status: Status,
    /// The command-specific dwords 0 and 1.
    pub result: u64,
    /// Data for the host.
    pub data: Bytes,
}

impl Completion {
    /// Success, with a command-specific result.
    pub fn result(result: impl Into<u64>) -> Self {
        Self {
            result: result.into(),
            ..Status::SUCCESS.into()
        }
    }

    /// Success, with data.
    pub fn data(data: impl Into<Bytes>) -> Self {
        Self {
            data: data.into(),
            ..Status::SUCCESS.into()
        }
    }
}

impl From<Status> for Completion {
    fn from(status: Status) -> Self {
        Self {
            status,
            result: 0,
            data: Bytes::new(),
        }
    }
}
