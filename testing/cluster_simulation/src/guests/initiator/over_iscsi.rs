//! Requests as SCSI commands over iSCSI.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use iscsi::initiator::{self, Command, Completion, Config, Event, Fatal};
use scsi::cdb::{self, PersistentReserveOutAction as Action, TransferSize};
use scsi::pr::{BasicParameters, LU_SCOPE, OutParameters};
use scsi::sense::{AdditionalSense, SenseKey};
use scsi::unmap::{self, UnmapBlockDescriptor};
use scsi::{Cdb, Lun, Sense};

use super::connection::{Connection, Protocol};
use super::{Answer, Keys, Refusal, Request, Unit};

/// The tag of the login, and then of each ping. No command has it.
const SESSION_TAG: u32 = u32::MAX;
const ALLOCATION_LENGTH: u16 = 4096;

pub struct Iscsi {
    machine: initiator::Connection,
    /// The computer's clock stands still, because the session keeps the time.
    instant: Instant,
}

pub enum Message {
    Login,
    Ping,
    Command(Command),
}

impl Iscsi {
    pub fn new(config: Config) -> Self {
        let instant = Instant::now();
        Self {
            machine: initiator::Connection::new(Arc::new(config), [0; 32], instant),
            instant,
        }
    }
}

impl Protocol for Iscsi {
    type Command = Message;
    type Completion = Option<Completion>;

    fn submit(&mut self, message: Message) -> u32 {
        match message {
            // A new computer has queued it.
            Message::Login => {}
            Message::Ping => self.machine.ping_with(b"ping"),
            Message::Command(command) => return self.machine.submit(command),
        }
        SESSION_TAG
    }

    fn receive(&mut self, bytes: &[u8]) -> Option<Vec<(u32, Option<Completion>)>> {
        match self.machine.receive(bytes, self.instant) {
            Err(Fatal::LoginRefused(_)) => return None,
            result => result.expect("the target follows RFC 7143"),
        }
        let events = std::iter::from_fn(|| self.machine.poll_event());
        let completions = events.filter_map(|event| match event {
            Event::LoggedIn { .. } | Event::Pong(_) => Some((SESSION_TAG, None)),
            Event::Completed(completion) => Some((completion.itt, Some(completion))),
            _ => None,
        });
        Some(completions.collect())
    }

    fn take_output(&mut self) -> Vec<u8> {
        let mut chunks = VecDeque::new();
        self.machine.poll_transmit(&mut chunks, usize::MAX);
        Vec::from(chunks).concat()
    }
}

/// Repeats the command after each unit attention.
pub async fn execute(connection: &Connection<Iscsi>, unit: Unit, request: &Request) -> Answer {
    loop {
        let completion = connection
            .execute(Message::Command(command(unit, request)))
            .await?;
        let Completion {
            response,
            status,
            sense,
            data_in,
            ..
        } = completion.expect("a command has a status");
        let sense = Sense::parse(&sense).map(|it| (it.key, it.additional));
        return Err(match (status, sense) {
            (0, _) if response == 0 => return Ok(data_in.freeze()),
            (0x18, _) => Refusal::Conflict,
            (_, Ok((SenseKey::UnitAttention, _))) => continue,
            // BUSY and TASK SET FULL.
            (0x08 | 0x28, _) => Refusal::NotReady,
            (
                _,
                Ok((
                    SenseKey::NotReady,
                    AdditionalSense::BECOMING_READY
                    | AdditionalSense::NOT_READY_OPERATION_IN_PROGRESS,
                )),
            ) => Refusal::NotReady,
            (_, Ok((_, AdditionalSense::SPACE_ALLOCATION_FAILED_WRITE_PROTECT))) => {
                Refusal::NoSpace
            }
            (
                _,
                Ok((SenseKey::DataProtect, _) | (_, AdditionalSense::LOGICAL_UNIT_NOT_SUPPORTED)),
            ) => Refusal::NoAccess,
            (_, Ok((SenseKey::MediumError, _))) => Refusal::Damaged,
            (_, sense) => Refusal::Other(format!("status {status:02x}h, sense {:?}", sense.ok())),
        });
    }
}

fn command(unit: Unit, request: &Request) -> Command {
    let (size, allocation_length) = (TransferSize::Sixteen, ALLOCATION_LENGTH);
    let transfer = |range: &Range<u64>, fua| {
        let (lba, length_blocks) = unit.blocks(range);
        cdb::Transfer {
            size,
            lba,
            length_blocks,
            dpo: false,
            fua,
        }
    };
    let mut command = Command {
        lun: Lun::new(unit.lun)
            .expect("the daemon has chosen it")
            .encode(),
        ..Command::default()
    };
    let mut reserve_out = |action, kind, reservation_key, service_action_reservation_key| {
        let parameters = BasicParameters {
            reservation_key,
            service_action_reservation_key,
            aptpl: !matches!(request, Request::RegisterWithoutAptpl { .. }),
            ..BasicParameters::default()
        };
        command.data_out = OutParameters::Basic(parameters).encode().into();
        let parameter_list_length = command.data_out.len() as u32;
        Cdb::PersistentReserveOut(cdb::PersistentReserveOut {
            action,
            scope: LU_SCOPE,
            kind,
            parameter_list_length,
        })
    };
    let cdb = match request {
        Request::Read(range) => {
            command.data_in_length_bytes = (range.end - range.start) as u32;
            Cdb::Read(transfer(range, false))
        }
        Request::Write { range, data, fua } => {
            command.data_out = data.clone();
            Cdb::Write(transfer(range, *fua))
        }
        Request::Trim(range) => {
            let (lba, length_blocks) = unit.blocks(range);
            Cdb::WriteSame(cdb::WriteSame {
                size,
                lba,
                length_blocks,
                unmap: true,
                anchor: false,
                no_data_out_buffer: true,
            })
        }
        Request::Unmap(range) => {
            let (lba, length_blocks) = unit.blocks(range);
            command.data_out = unmap::encode(&[UnmapBlockDescriptor { lba, length_blocks }]).into();
            Cdb::Unmap(cdb::Unmap {
                anchor: false,
                parameter_list_length: command.data_out.len() as u16,
            })
        }
        Request::Flush => Cdb::SynchronizeCache(cdb::SynchronizeCache {
            size,
            immediate: false,
            lba: 0,
            length_blocks: 0,
        }),
        Request::Identify => {
            command.data_in_length_bytes = allocation_length.into();
            Cdb::Inquiry(cdb::Inquiry {
                vpd_page: Some(0x83),
                allocation_length,
            })
        }
        Request::ReadKeys => {
            command.data_in_length_bytes = allocation_length.into();
            let action = cdb::PersistentReserveInAction::ReadFullStatus;
            Cdb::PersistentReserveIn(cdb::PersistentReserveIn {
                action,
                allocation_length,
            })
        }
        &Request::Register { key } | &Request::RegisterWithoutAptpl { key } => {
            reserve_out(Action::RegisterAndIgnoreExistingKey, 0, 0, key)
        }
        &Request::Reserve { key, kind } => reserve_out(Action::Reserve, kind as u8, key, 0),
        &Request::Preempt {
            key,
            victim,
            kind,
            abort,
        } => {
            let action = if abort {
                Action::PreemptAndAbort
            } else {
                Action::Preempt
            };
            reserve_out(action, kind as u8, key, victim)
        }
    };
    command.cdb = Bytes::copy_from_slice(&cdb.encode());
    command
}

pub fn keys(data: &[u8]) -> Keys {
    let (generation, all) = scsi::pr::parse_full_status(data).expect("the target follows SPC-4");
    Keys {
        generation,
        registered: all.iter().map(|it| it.key).collect(),
        holders: all
            .iter()
            .filter(|it| it.holder.is_some())
            .map(|it| it.key)
            .collect(),
    }
}
