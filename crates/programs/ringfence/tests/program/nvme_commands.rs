//! The commands of NVMe hosts against a real daemon: data, namespaces, events and reservations.

use bytes::Bytes;
use initiator::nvme_host::commands::{self, Acquire, blocks, read};
use initiator::nvme_host::{Config, Error, Host, Queue};
use initiator::{ReservationType, Session};
use nvme::command::opcode;
use nvme::{Command, Status};
use scsi::Lun;

use crate::common::{Daemon, events};

pub const VM1: &str = "nqn.2026-11.com.Example:vm1";
pub const VM2: &str = "nqn.2026-11.com.example:vm2";
pub const OPTIONS: [&str; 6] = [
    "--portal",
    "127.0.0.1:0",
    "--nvme",
    "127.0.0.1:0",
    "--nvme",
    "127.0.0.1:0",
];

/// A daemon with the volume `v`, which everyone may write.
pub fn daemon() -> Daemon {
    let mut daemon = Daemon::without_process();
    daemon.restart(&[&OPTIONS[..], &["--reactors", "2"]].concat());
    daemon.add_device("d1", "256M");
    daemon.json(&["volume", "create", "v", "--size", "64M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    daemon
}

pub fn host(daemon: &Daemon, name: &str) -> Host {
    Host::connect(&daemon.nvme_host(name)).unwrap()
}

pub fn status<T>(result: Result<T, Error>) -> Status {
    match result {
        Ok(_) => Status::SUCCESS,
        Err(Error::Status(status)) => status,
        Err(error) => panic!("{error}"),
    }
}

pub fn write(queue: &mut Queue, lba: u32, data: &[u8]) -> Status {
    status(queue.execute(blocks(opcode::WRITE, 1, lba, data.len() as u32 / 512), data))
}

pub fn block(queue: &mut Queue, lba: u32) -> Bytes {
    queue.execute(read(1, lba, 1), &[]).unwrap().data
}

fn scsi(daemon: &Daemon) -> Session {
    crate::write_cache::log_in(daemon)
}

#[test]
fn data_arrives_whole_with_every_digest_and_is_the_same_over_iscsi() {
    let daemon = daemon();
    let mut session = scsi(&daemon);
    for digests in 0..4 {
        let mut host = Host::connect(&Config {
            digests,
            ..daemon.nvme_host(VM1)
        })
        .unwrap();
        for count in [1, 16, 17, 129, 2048] {
            let data: Vec<u8> = (0..count * 512)
                .map(|at| (at % 251) as u8 ^ digests)
                .collect();
            assert_eq!(write(&mut host.io, 3, &data), Status::SUCCESS);
            assert!(host.io.execute(read(1, 3, count), &[]).unwrap().data == data);
            assert!(session.read(Lun::default(), 3, count, 512).unwrap() == data);
        }
        // More than the target asks for at one time.
        for _ in 0..9 {
            host.io
                .submit(blocks(opcode::WRITE, 1, 0, 2048), &vec![7; 1 << 20])
                .unwrap();
        }
        (0..9)
            .for_each(|_| assert_eq!(host.io.next_completion().unwrap().1.status, Status::SUCCESS));
    }
}

#[test]
fn each_wrong_command_gets_its_status_and_the_queue_goes_on() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    let end = 64 << 11;
    for (command, data, wanted) in [
        (read(1, end - 1, 2), &[][..], Status::LBA_OUT_OF_RANGE),
        (read(1, 0, 2049), &[], Status::INVALID_FIELD),
        (
            read(1, 0, 1).with_dword(12, 1),
            &[],
            Status::DATA_LENGTH_INVALID,
        ),
        (
            read(1, 0, 1).with_sgl(0x40, 512),
            &[],
            Status::SGL_TYPE_INVALID,
        ),
        (read(0, 0, 1), &[], Status::INVALID_NAMESPACE),
        (read(2, 0, 1), &[], Status::INVALID_NAMESPACE),
        (
            Command::new(opcode::FLUSH, u32::MAX),
            &[],
            Status::INVALID_NAMESPACE,
        ),
        (Command::new(0x7e, 1), &[], Status::INVALID_OPCODE),
        (
            blocks(opcode::WRITE, 1, 0, 2),
            &[0; 512],
            Status::DATA_LENGTH_INVALID,
        ),
        (
            blocks(opcode::COMPARE, 1, 0, 1),
            &[1; 512],
            Status::COMPARE_FAILURE,
        ),
        (
            commands::report(1).with_dword(11, 0),
            &[],
            Status::HOST_IDENTIFIER_FORMAT,
        ),
        (blocks(opcode::COMPARE, 1, 0, 1), &[0; 512], Status::SUCCESS),
        (Command::new(opcode::FLUSH, 1), &[], Status::SUCCESS),
    ] {
        assert_eq!(
            status(host.io.execute(command, data)),
            wanted,
            "{command:?}"
        );
    }
}

#[test]
fn zeroes_and_deallocation_cover_exactly_their_blocks() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    let ranges =
        |lba: u64, count: u32| [&[0; 4][..], &count.to_le_bytes(), &lba.to_le_bytes()].concat();
    let hint = Command::new(opcode::DATASET_MANAGEMENT, 1);
    for (command, data, zeroes) in [
        // With FUA, and longer than one WRITE SAME.
        (
            blocks(opcode::WRITE_ZEROES, 1, 1, 65536).with_dword(12, 0xffff | 1 << 30),
            Vec::new(),
            true,
        ),
        (hint.with_dword(11, 4), ranges(1, 65536), true),
        (
            hint.with_dword(11, 4),
            [ranges(1, 65536), vec![0xff; 4080]].concat(),
            true,
        ),
        (hint, ranges(1, 65536), false),
    ] {
        let places = [0, 1, 32768, 32769, 65536, 65537];
        places
            .iter()
            .for_each(|lba| assert_eq!(write(&mut host.io, *lba, &[9; 512]), Status::SUCCESS));
        host.io.execute(command, &data).unwrap();
        let inside = if zeroes { 0 } else { 9 };
        assert_eq!(
            places.map(|lba| block(&mut host.io, lba)[511]),
            [9, inside, inside, inside, inside, 9]
        );
    }
}

#[test]
fn a_fused_pair_is_one_compare_and_write() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    let half = |opcode, fuse: u32, count| {
        let command = blocks(opcode, 1, 5, count);
        command.with_dword(0, command.dword(0) | fuse << 8)
    };
    let mut pair = |count: u32, old: u8, new: u8, second: u32| {
        let data = |byte| vec![byte; count as usize * 512];
        let first = host
            .io
            .submit(half(opcode::COMPARE, 1, count), &data(old))
            .unwrap();
        host.io
            .submit(half(opcode::WRITE, second, count), &data(new))
            .unwrap();
        let mut both = [(); 2].map(|()| host.io.next_completion().unwrap());
        both.sort_by_key(|(id, _)| *id != first);
        (
            both.map(|(_, completion)| completion.status),
            block(&mut host.io, 5)[0],
        )
    };
    assert_eq!(pair(1, 0, 1, 2), ([Status::SUCCESS; 2], 1));
    assert_eq!(
        pair(1, 0, 2, 2),
        ([Status::COMPARE_FAILURE, Status::FAILED_FUSED], 1)
    );
    assert_eq!(
        pair(1, 1, 0, 0),
        ([Status::MISSING_FUSED, Status::SUCCESS], 0)
    );
    assert_eq!(pair(255, 0, 3, 2), ([Status::SUCCESS; 2], 3));
    assert_eq!(
        pair(256, 3, 4, 2),
        ([Status::ATOMIC_UNIT_EXCEEDED, Status::FAILED_FUSED], 3)
    );
    let mut other = self::host(&daemon, VM2);
    other.with_keys(commands::register_anyway(1), 0, 2).unwrap();
    other
        .with_keys(commands::acquire(1, Acquire::Acquire), 2, 0)
        .unwrap();
    assert_eq!(
        pair(1, 3, 5, 2),
        ([Status::RESERVATION_CONFLICT, Status::FAILED_FUSED], 3)
    );
    for alone in [half(opcode::WRITE, 2, 1), half(opcode::COMPARE, 1, 1)] {
        assert_eq!(
            status(host.io.execute(alone, &[3; 512])),
            Status::MISSING_FUSED
        );
    }
}

/// Waits for the next asynchronous event.
fn event(admin: &mut Queue) -> u64 {
    admin
        .execute(Command::new(opcode::EVENT_REQUEST, 0), &[])
        .unwrap()
        .result
}

#[test]
fn a_host_is_told_when_its_namespaces_change() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    host.admin
        .execute(commands::set_feature(0, 0x0b, 1 << 8), &[])
        .unwrap();
    daemon.json(&["volume", "create", "w", "--size", "4M", "--lun", "7"]);
    let mut after = |change: &[&str]| {
        // The request is there before the change.
        host.admin
            .submit(Command::new(opcode::EVENT_REQUEST, 0), &[])
            .unwrap();
        daemon.json(change);
        assert_eq!(host.admin.next_completion().unwrap().1.result, 0x04_0002);
        let mut ask = |command| host.admin.execute(command, &[]).unwrap().data;
        assert_eq!(
            ask(commands::log_page(4, 4096))[..8],
            [8, 0, 0, 0, 0, 0, 0, 0]
        );
        let (list, namespace) = (ask(commands::identify(0, 2)), ask(commands::identify(8, 0)));
        let written = status(host.io.execute(blocks(opcode::WRITE, 8, 0, 1), &[0; 512]));
        (list[4], namespace[1], namespace[99], written)
    };
    assert_eq!(
        after(&["grant", "w", VM1, "ro"]),
        (8, 0x20, 1, Status::WRITE_PROTECTED)
    );
    assert_eq!(
        after(&["grant", "w", VM1, "rw"]),
        (8, 0x20, 0, Status::SUCCESS)
    );
    assert_eq!(
        after(&["volume", "grow", "w", "--size", "8M"]),
        (8, 0x40, 0, Status::SUCCESS)
    );
    assert_eq!(
        after(&["grant", "w", VM1, "none"]),
        (0, 0, 0, Status::INVALID_NAMESPACE)
    );
}

#[test]
fn each_side_sees_and_preempts_the_other_and_the_keys_survive_a_crash() {
    let mut daemon = daemon();
    let (mut session, mut first) = (scsi(&daemon), host(&daemon, VM1));
    // Another controller of the same host, at the other portal.
    let mut second = Host::connect(&Config {
        portal: daemon.nvme[1],
        ..daemon.nvme_host(VM1)
    })
    .unwrap();
    let (lun, kind) = (
        Lun::default(),
        ReservationType::WriteExclusiveRegistrantsOnly,
    );
    session.register(lun, 0, 0xa, false).unwrap();
    first
        .with_keys(commands::register_anyway(1), 0, 0xb)
        .unwrap();
    second
        .with_keys(commands::acquire(1, Acquire::Acquire), 0xb, 0)
        .unwrap();
    assert_eq!(write(&mut first.io, 0, &[1; 512]), Status::SUCCESS);
    let (generation, seen) = session.read_full_status(lun).unwrap();
    assert_eq!(
        (generation, seen[1].key, seen[1].all_tg_pt, seen[1].holder),
        (2, 0xb, true, Some((0, 5)))
    );
    let report = first.io.execute(commands::report(1), &[]).unwrap().data;
    assert_eq!(report[..10], [2, 0, 0, 0, 3, 2, 0, 0, 0, 1]);
    assert_eq!(
        (
            report[66],
            report[72],
            report[130],
            report[136],
            &report[144..160]
        ),
        (0, 0xa, 1, 0xb, &[1; 16][..])
    );
    let keys = daemon.json(&["keys", "v"]);
    assert_eq!(keys["registrations"][1]["initiator"], VM1);
    assert_eq!(
        keys["registrations"][1]["host_id"],
        "01010101-0101-0101-0101-010101010101"
    );

    // Neither the identifier nor the name alone makes a host the registrant.
    for config in [
        daemon.nvme_host(VM2),
        daemon.nvme_host(&VM1.to_lowercase()),
        Config {
            host_id: [2; 16],
            ..daemon.nvme_host(VM1)
        },
    ] {
        assert_eq!(
            write(&mut Host::connect(&config).unwrap().io, 0, &[2; 512]),
            Status::RESERVATION_CONFLICT
        );
        let joined = config.connect_queue(2, first.controller);
        assert_eq!(status(joined).code(), Status::CONNECT_PARAMETERS.code());
    }

    second
        .admin
        .execute(commands::set_feature(1, 0x82, 0), &[])
        .unwrap();
    session.preempt(lun, 0xa, 0xb, kind).unwrap();
    for host in [&mut first, &mut second] {
        assert_eq!(
            write(&mut host.io, 0, &[3; 512]),
            Status::RESERVATION_CONFLICT
        );
        assert_eq!(event(&mut host.admin), 0x80_0006);
        let mut notice = || {
            host.admin
                .execute(commands::log_page(0x80, 64), &[])
                .unwrap()
                .data
        };
        assert_eq!(
            notice()[..16],
            [1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0]
        );
        assert_eq!(notice()[..16], [0; 16]);
    }
    let fenced = events(&daemon, "fenced")
        .into_iter()
        .filter(|event| event["party"]["initiator"] == VM1);
    assert_eq!(fenced.count(), 1, "one event for all queues of the host");

    first
        .with_keys(commands::register_anyway(1), 0, 0xc)
        .unwrap();
    first
        .with_keys(commands::acquire(1, Acquire::Preempt), 0xc, 0xa)
        .unwrap();
    first
        .admin
        .execute(commands::set_feature(1, 0x83, 0), &[])
        .unwrap();
    daemon.kill();
    daemon.restart(&OPTIONS);
    let mut again = host(&daemon, VM1);
    assert_eq!(write(&mut again.io, 0, &[4; 512]), Status::SUCCESS);
    assert_eq!(
        again
            .admin
            .execute(
                Command::new(opcode::GET_FEATURES, 1).with_dword(10, 0x83),
                &[]
            )
            .unwrap()
            .result,
        0
    );
    let refused = scsi(&daemon).write(lun, 0, vec![5; 512].into(), 512, false);
    assert!(refused.unwrap_err().is_reservation_conflict());
    // The setting is for iSCSI initiators, so it can change while a host is registered.
    for registrants in ["initiator", "session"] {
        daemon.json(&["volume", "set", "v", "--registrants", registrants]);
        assert_eq!(write(&mut again.io, 0, &[6; 512]), Status::SUCCESS);
    }
    daemon.json(&["keys", "remove", "v", VM1, "--yes"]);
    assert_eq!(
        daemon.json(&["keys", "v"])["registrations"],
        serde_json::json!([])
    );
}

#[test]
fn a_scsi_2_reservation_keeps_hosts_out() {
    let daemon = daemon();
    let (mut session, mut host) = (scsi(&daemon), host(&daemon, VM1));
    let reserve = iscsi::initiator::Command {
        cdb: Bytes::from_static(&[0x16, 0, 0, 0, 0, 0]),
        ..Default::default()
    };
    assert_eq!(session.execute(reserve).unwrap().status, 0);
    assert_eq!(
        status(host.io.execute(read(1, 0, 1), &[])),
        Status::RESERVATION_CONFLICT
    );
    assert_eq!(
        status(host.io.execute(commands::report(1), &[])),
        Status::RESERVATION_CONFLICT
    );
    assert_eq!(
        status(host.with_keys(commands::register_anyway(1), 0, 1)),
        Status::RESERVATION_CONFLICT
    );
    host.admin.execute(commands::identify(1, 0), &[]).unwrap();
}
