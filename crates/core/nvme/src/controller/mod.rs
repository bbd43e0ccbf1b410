//! A controller: its properties, admin commands and asynchronous events (NVMe Base 2.1, 3.1 and 5).

mod events;
mod features;
mod identify;
mod logs;
mod subsystem;

use std::collections::BTreeMap;

use reservation::{HostId, Notice};
pub use subsystem::{Namespace, Port, Subsystem};

use crate::command::{Command, Completion, fabrics_type, opcode};
use crate::status::Status;
use events::Events;

/// The version that is reported: 1.4.
const VERSION: u32 = 0x0001_0400;

/// Offsets of properties.
#[allow(missing_docs)] // the standard's names
pub mod property {
    pub const CAP: u32 = 0x00;
    pub const VS: u32 = 0x08;
    pub const CC: u32 = 0x14;
    pub const CSTS: u32 = 0x1c;
}

/// What an admin command comes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// It ends with this completion.
    Complete(Completion),
    /// It ends with this completion, and the keep-alive time begins again.
    KeepAlive(Completion),
    /// It succeeds after the I/O queues have been ended: the controller was reset or shut down.
    EndQueues {
        /// Write caches must be flushed first.
        is_shutdown: bool,
    },
    /// It is an Asynchronous Event Request, which [`Controller::poll_event`] will complete.
    Wait,
    /// It asks whether the reservations of this LUN persist through power loss.
    GetPersistence(u16),
    /// It sets that.
    SetPersistence(u16, bool),
}

/// What is fixed when a controller is created.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The controller identifier.
    pub id: u16,
    /// The host's identifier.
    pub host_id: HostId,
    /// Whether it is a discovery controller.
    pub is_discovery: bool,
    /// The keep-alive time of Connect.
    pub keep_alive_ms: u32,
    /// The most I/O queues, at least one.
    pub queues_max: u16,
    /// How much data the host is told to put into a capsule, at most [`IO_CAPSULE_DATA_BYTES`](crate::IO_CAPSULE_DATA_BYTES).
    pub capsule_data_bytes: usize,
    /// The longest keep-alive time that the host may set.
    pub keep_alive_max_ms: u32,
}

/// The state of one controller.
#[derive(Debug)]
pub struct Controller {
    settings: Settings,
    /// CC.
    configuration: u32,
    is_shut_down: bool,
    keep_alive_ms: u32,
    queues: u16,
    has_queues: bool,
    write_atomicity: u32,
    hints: features::Hints,
    /// Advanced Command Retry Enable.
    takes_delays: bool,
    /// The reservation notices that are masked, by LUN.
    masks: BTreeMap<u16, u32>,
    events: Events,
    /// The generation of the discovery log.
    generation: u64,
    /// How often a namespace has changed, for the ANA log.
    namespace_changes: u64,
}

impl Controller {
    /// A controller that is not enabled.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            configuration: 0,
            is_shut_down: false,
            keep_alive_ms: settings.keep_alive_ms,
            queues: settings.queues_max,
            has_queues: false,
            write_atomicity: 0,
            hints: features::Hints::default(),
            takes_delays: false,
            masks: BTreeMap::new(),
            events: Events::default(),
            generation: 0,
            namespace_changes: 0,
        }
    }

    /// Whether it takes commands other than those on properties.
    pub fn is_ready(&self) -> bool {
        self.configuration & 1 == 1 && !self.is_shut_down
    }

    /// The keep-alive time, if it is running.
    pub fn keep_alive_ms(&self) -> Option<u32> {
        (self.is_ready() && self.keep_alive_ms > 0).then_some(self.keep_alive_ms)
    }

    /// Whether the host has enabled retry delays.
    pub fn takes_delays(&self) -> bool {
        self.takes_delays
    }

    /// How many I/O queues the host may connect now.
    pub fn granted_queues(&self) -> u16 {
        match self.is_ready() && !self.settings.is_discovery {
            true => self.queues,
            false => 0,
        }
    }

    /// Checks that the I/O queue with this number may be connected.
    ///
    /// # Errors
    /// The completion of Connect.
    pub fn accept_queue(&mut self, queue: u16) -> Result<(), Completion> {
        if self.settings.is_discovery || queue > self.queues {
            return Err(crate::fabrics::Field::Queue.into());
        }
        if !self.is_ready() {
            return Err(Status::SEQUENCE_ERROR.into());
        }
        self.has_queues = true;
        Ok(())
    }

    /// Whether an admin command has data that [`Controller::command`] needs.
    pub fn needs_data(command: &Command) -> bool {
        command.opcode() == opcode::SET_FEATURES
            && command.check_data(features::HOST_BEHAVIOR_BYTES).is_ok()
    }

    /// Carries out a command of the admin queue, other than Connect and those of authentication.
    pub fn command(&mut self, command: &Command, data: &[u8], subsystem: &dyn Subsystem) -> Action {
        // SPDK gives its event requests up before a shutdown, and uses their identifiers again.
        self.events.requests.retain(|id| *id != command.id());
        let complete = |completion| Ok(Action::Complete(completion));
        let action = match (command.fabrics_type(), command.opcode()) {
            _ if command.fuse() != 0 => Err(Status::INVALID_FIELD),
            (Some(fabrics_type::PROPERTY_GET), _) => {
                self.get_property(command).map(Action::Complete)
            }
            (Some(fabrics_type::PROPERTY_SET), _) => self.set_property(command),
            (Some(_), _) => Err(Status::INVALID_OPCODE),
            _ if !self.is_ready() => Err(Status::SEQUENCE_ERROR),
            (_, opcode::KEEP_ALIVE) => Ok(Action::KeepAlive(Status::SUCCESS.into())),
            (_, opcode::IDENTIFY) => self.identify(command, subsystem).map(Action::Complete),
            (_, opcode::GET_LOG_PAGE) => self.log_page(command, subsystem).map(Action::Complete),
            (_, opcode::GET_FEATURES) => self.get_feature(command, subsystem),
            (_, opcode::SET_FEATURES) => self.set_feature(command, data, subsystem),
            (_, opcode::EVENT_REQUEST) => self.events.request(command.id()).map(|()| Action::Wait),
            // Bit 0 says that the command was not aborted.
            (_, opcode::ABORT) => complete(Completion::result(1_u32)),
            _ => Err(Status::INVALID_OPCODE),
        };
        action.unwrap_or_else(|status| Action::Complete(status.into()))
    }

    fn get_property(&self, command: &Command) -> Result<Completion, Status> {
        // MQES, contiguous queues, a timeout of 15 s, and the NVM command set.
        let capabilities = u64::from(crate::QUEUE_ENTRIES_MAX - 1) | 1 << 16 | 30 << 24 | 1 << 37;
        let status = self.configuration & 1 | if self.is_shut_down { 2 << 2 } else { 0 };
        match (command.dword(11), command.dword(10) & 7) {
            (property::CAP, 1) => Ok(Completion::result(capabilities)),
            (property::VS, 0) => Ok(Completion::result(VERSION)),
            (property::CC, 0) => Ok(Completion::result(self.configuration)),
            (property::CSTS, 0) => Ok(Completion::result(status)),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn set_property(&mut self, command: &Command) -> Result<Action, Status> {
        if (command.dword(11), command.dword(10) & 7) != (property::CC, 0) {
            return Err(Status::INVALID_FIELD);
        }
        let (value, was_ready) = (command.dword(12), self.is_ready());

        if self.configuration & 1 == 1 && value & 1 == 0 {
            *self = Self {
                generation: self.generation,
                ..Self::new(self.settings)
            };
        }
        self.is_shut_down =
            value >> 14 & 3 != 0 || (self.is_shut_down && self.configuration & 1 == 1);
        self.configuration = value;
        Ok(match (was_ready, self.is_ready()) {
            (true, false) => {
                self.events.requests.clear();
                Action::EndQueues {
                    is_shutdown: self.is_shut_down,
                }
            }
            (false, true) => Action::KeepAlive(Status::SUCCESS.into()),
            _ => Action::Complete(Status::SUCCESS.into()),
        })
    }

    /// Notes that a namespace has changed for the host.
    pub fn namespace_changed(&mut self, lun: u16) {
        self.namespace_changes += 1;
        if self.is_ready() && !self.settings.is_discovery {
            self.events.namespace_changed(lun);
        }
    }

    /// Notes that the discovery log has changed for the host, and has this generation now.
    pub fn discovery_changed(&mut self, generation: u64) {
        self.generation = self.generation.max(generation);
        self.events.has_discovery_changed |= self.is_ready() && self.settings.is_discovery;
    }

    /// Logs a reservation notice, unless the host has masked its kind.
    pub fn reservation_changed(&mut self, lun: u16, notice: Notice) {
        let kind = match notice {
            Notice::RegistrationsPreempted => 1,
            Notice::ReservationsReleased => 2,
            Notice::ReservationsPreempted => 3,
        };
        let is_masked = self
            .masks
            .get(&lun)
            .is_some_and(|mask| mask >> kind & 1 == 1);
        if self.is_ready() && !self.settings.is_discovery && !is_masked {
            self.events.reservation_changed(lun, kind);
        }
    }

    /// The next Asynchronous Event Request to complete, with its completion.
    pub fn poll_event(&mut self) -> Option<(u16, Completion)> {
        self.events.poll()
    }
}

/// The LUN of the active namespace that a command names.
fn active_lun(command: &Command, subsystem: &dyn Subsystem) -> Result<u16, Status> {
    let lun = crate::lun_of(command.namespace()).filter(|lun| subsystem.namespace(*lun).is_some());
    lun.ok_or(Status::INVALID_NAMESPACE)
}
