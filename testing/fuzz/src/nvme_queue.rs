//! What an NVMe host sends after ICReq. Every command goes to every parser. Nothing panics, and no response is longer than its
//! command has room for.

use nvme::auth::{self, Authentication};
use nvme::controller::{Action, Controller, Namespace, Port, Settings, Subsystem};
use nvme::fabrics::Connect;
use nvme::queue::{Event, Queue};
use nvme::{Command, Completion, Status, io, reservations};

struct OneNamespace;

impl Subsystem for OneNamespace {
    fn nqn(&self) -> &str {
        "nqn.x:subsystem"
    }

    fn namespace(&self, lun: u16) -> Option<Namespace> {
        (lun == 0).then_some(Namespace {
            blocks: 9,
            block_bytes: 512,
            deallocates: true,
            deallocation_unit_bytes: 4096,
            used_blocks: Some(4),
            is_read_only: false,
            guid: [1; 16],
            uuid: [2; 16],
        })
    }

    fn luns(&self) -> Vec<u16> {
        vec![0]
    }

    fn ports(&self) -> Vec<Port> {
        vec![Port {
            id: 1,
            host: "::1".into(),
            tcp_port: 4420,
        }]
    }
}

struct Parsers {
    controller: Controller,
    authentication: Authentication,
    previous: Command,
}

impl Parsers {
    fn take(&mut self, command: Command, data: &[u8]) -> Completion {
        let _ = Connect::parse(&command, data);
        let _ = reservations::change(&command, data);
        let _ = io::translate_fused(
            &std::mem::replace(&mut self.previous, command),
            &command,
            4096,
        );
        if let Ok(translation) = io::translate(&command, 4096) {
            assert!(
                translation.data_in_bytes.max(translation.data_out_bytes)
                    <= nvme::TRANSFER_MAX_BYTES
            );
            translation.cdb.encode();
            io::unmap_list(&command, data);
        }
        let verdict = match auth::check(&command) {
            Ok(()) if command.sends_data() => self.authentication.take(data, None),
            Ok(()) => {
                self.authentication
                    .give(command.data_bytes(), &[7; auth::RANDOM_BYTES])
                    .1
            }
            Err(_) => None,
        };
        assert!(
            verdict.is_none_or(|verdict| verdict.is_err()),
            "a host without an account was let in"
        );
        self.controller.namespace_changed(command.id());
        self.controller.poll_event();
        match self.controller.command(&command, data, &OneNamespace) {
            Action::Complete(completion) => completion,
            _ => Status::SUCCESS.into(),
        }
    }
}

pub fn run(data: &[u8]) {
    let [options, piece, bytes @ ..] = data else {
        return;
    };
    let mut queue = Queue::default();
    if options & 0x80 == 0 {
        let request = [
            &[0, 0, 128, 0, 128, 0, 0, 0, 0, 0, options >> 4, options & 3][..],
            &[0; 116],
        ]
        .concat();
        assert!(queue.receive(&mut &request[..]).is_ok());
        queue.connected(1, 8, options & 4 == 0);
    }
    let settings = Settings {
        id: 1,
        host_id: [1; 16],
        is_discovery: options & 8 != 0,
        keep_alive_ms: 1,
        keep_alive_max_ms: 25_000,
        queues_max: 4,
        capsule_data_bytes: nvme::IO_CAPSULE_DATA_BYTES,
    };
    let mut parsers = Parsers {
        controller: Controller::new(settings),
        authentication: Authentication::new("nqn.x:host".into(), "nqn.x:subsystem".into()),
        previous: Command::new(0, 0),
    };
    parsers.take(
        Command::new(0x7f, 0).with_dword(11, 0x14).with_dword(12, 1),
        &[],
    );
    let mut waiting = std::collections::HashMap::new();
    for mut input in bytes.chunks(usize::from(*piece) + 1) {
        loop {
            let (id, data) = match queue.receive(&mut input) {
                Err(_) => return,
                Ok(None) => break,
                Ok(Some(Event::Data(id, data))) => (id, Some(data)),
                Ok(Some(Event::Command(capsule))) => {
                    let command = capsule.command;
                    waiting.insert(command.id(), command);
                    (
                        command.id(),
                        if command.sends_data() {
                            queue.fetch(capsule)
                        } else {
                            Some(Ok(Default::default()))
                        },
                    )
                }
            };
            let Some(data) = data else { continue };
            let command = waiting
                .remove(&id)
                .expect("data is only for a command that waits");
            let completion =
                data.map_or_else(Completion::from, |data| parsers.take(command, &data));
            assert!(completion.data.is_empty() || completion.data.len() == command.data_bytes());
            queue.respond(id, completion);
            queue.poll_transmit(&mut Vec::new(), usize::MAX);
        }
    }
}
