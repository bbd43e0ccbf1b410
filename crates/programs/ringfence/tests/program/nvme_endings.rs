//! No write of an NVMe host lands late: not after a fence, and not after the host has given its association up.

use std::time::Duration;

use initiator::nvme_host::commands::{self, Acquire, blocks};
use initiator::nvme_host::{Config, Error, Host, Queue, Received};
use nvme::command::opcode;
use nvme::controller::property;
use nvme::{Command, Status};
use relay::{Action, Relay};
use rustix::process::Signal;
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, await_events, many_connections, wait_until};
use crate::nvme_commands::{OPTIONS, VM1, VM2, block, daemon, host, status, write};

/// Sends a write of ones without its data, and waits until the target asks for that.
fn begin_write(queue: &mut Queue) -> (u16, u16) {
    queue
        .submit(blocks(opcode::WRITE, 1, 0, 64), &[1; 64 * 512])
        .unwrap();
    match queue.receive().unwrap() {
        Received::Request { id, tag } => (id, tag),
        other => panic!("{other:?}"),
    }
}

fn is_closed(queue: &mut Queue) -> bool {
    matches!(queue.next_completion(), Err(Error::Disconnected))
}

#[test]
fn a_fence_does_not_wait_for_the_data_of_its_victim() {
    let daemon = daemon();
    let (mut winner, mut victim) = (host(&daemon, VM1), host(&daemon, VM2));
    winner
        .with_keys(commands::register_anyway(1), 0, 1)
        .unwrap();
    winner
        .with_keys(commands::acquire(1, Acquire::Acquire), 1, 0)
        .unwrap();
    for (action, wanted) in [
        (Acquire::Preempt, Status::RESERVATION_CONFLICT),
        (Acquire::PreemptAndAbort, Status::PREEMPTED),
    ] {
        victim
            .with_keys(commands::register_anyway(1), 0, 2)
            .unwrap();
        let (id, tag) = begin_write(&mut victim.io);
        winner
            .with_keys(commands::acquire(1, action), 1, 2)
            .unwrap();
        if wanted == Status::PREEMPTED {
            // A write that was aborted stays so, even if its host registers again.
            victim
                .with_keys(commands::register_anyway(1), 0, 2)
                .unwrap();
        }
        victim.io.send_data(id, tag).unwrap();
        assert_eq!(victim.io.next_completion().unwrap().1.status, wanted);
        assert_eq!(block(&mut winner.io, 0)[0], 0);
    }
}

#[test]
fn losing_any_connection_ends_all_of_them() {
    let daemon = daemon();
    let config = daemon.nvme_host(VM1);
    for (round, loses_admin) in [true, false].into_iter().enumerate() {
        let Host {
            admin,
            mut io,
            controller,
        } = Host::connect(&config).unwrap();
        let (other, _) = config.connect_queue(2, controller).unwrap();
        assert_eq!(
            status(config.connect_queue(2, controller)),
            Status::SEQUENCE_ERROR
        );
        begin_write(&mut io);
        let (lost, mut kept) = if loses_admin {
            (admin, other)
        } else {
            (other, admin)
        };
        drop(lost);
        assert!(is_closed(&mut io) && is_closed(&mut kept));
        await_events(&daemon, "session-ended", round + 1);
        // Linux would delete the disk after Do Not Retry.
        assert_eq!(status(config.connect_queue(1, controller)), Status(0x182));
    }
    assert_eq!(daemon.json(&["session", "list"]), serde_json::json!([]));
}

#[test]
fn a_reset_ends_the_queues_and_the_controller_can_be_used_again() {
    let daemon = daemon();
    let config = daemon.nvme_host(VM1);
    let mut host = Host::connect(&config).unwrap();
    // SPDK uses the identifier of an event request again.
    let id = host
        .admin
        .submit(Command::new(opcode::EVENT_REQUEST, 0), &[])
        .unwrap();
    let again = Command::new(opcode::KEEP_ALIVE, 0).with_id(id);
    host.admin
        .send_raw(&[&[4, 0, 72, 0, 72, 0, 0, 0][..], &again.0].concat())
        .unwrap();
    assert_eq!(host.admin.next_completion().unwrap().0, id);
    begin_write(&mut host.io);
    host.admin
        .execute(commands::set_property(property::CC, 0), &[])
        .unwrap();
    assert!(is_closed(&mut host.io));
    assert_eq!(
        status(host.admin.execute(commands::identify(0, 1), &[])),
        Status::SEQUENCE_ERROR
    );
    assert_eq!(
        status(config.connect_queue(1, host.controller)),
        Status::SEQUENCE_ERROR
    );
    host.admin
        .execute(commands::set_property(property::CC, 1), &[])
        .unwrap();
    assert_eq!(
        block(&mut config.connect_queue(1, host.controller).unwrap().0, 0)[0],
        0
    );
}

#[test]
fn a_daemon_that_was_stopped_drops_what_came_meanwhile() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    host.admin
        .execute(commands::set_feature(0, 0x0f, 1000), &[])
        .unwrap();
    daemon.signal(Signal::STOP);
    // On a slow computer the association has ended already.
    let _ = host.admin.submit(Command::new(opcode::KEEP_ALIVE, 0), &[]);
    let _ = host.io.submit(blocks(opcode::WRITE, 1, 0, 1), &[1; 512]);
    // Longer than the keep-alive time.
    std::thread::sleep(Duration::from_millis(1200));
    daemon.signal(Signal::CONT);
    assert!(is_closed(&mut host.io) && is_closed(&mut host.admin));
    assert_eq!(
        await_events(&daemon, "session-ended", 1)[0]["reason"],
        "the keep-alive time ran out"
    );
    assert_eq!(block(&mut self::host(&daemon, VM1).io, 0)[0], 0);

    for keep_alive_ms in [0, 3_600_001] {
        let config = Config {
            keep_alive_ms,
            ..daemon.nvme_host(VM1)
        };
        assert_eq!(status(Host::connect(&config)), Status::KEEP_ALIVE_INVALID);
        let set = commands::set_feature(0, 0x0f, keep_alive_ms);
        assert_eq!(
            status(self::host(&daemon, VM1).admin.execute(set, &[])),
            Status::KEEP_ALIVE_INVALID
        );
    }
}

#[test]
fn a_new_write_waits_for_the_old_one_that_hangs_at_a_device() {
    let storage = daemon();
    let relay = Relay::start(storage.portals[0].parse().unwrap()).unwrap();
    let mut daemon = Daemon::without_process();
    daemon.restart(&OPTIONS);
    daemon.json(&[
        "device",
        "add",
        "san",
        &format!("iscsi://{}/{TARGET_NAME}/0", relay.address()),
    ]);
    daemon.json(&[
        "volume", "create", "v", "--size", "4M", "--writes", "cached",
    ]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let (mut old, mut new, mut other) =
        (host(&daemon, VM1), host(&daemon, VM1), host(&daemon, VM2));
    let (held, was_held) = std::sync::mpsc::channel();
    // Nothing else writes 13 blocks.
    relay.on_command(
        move |command| match command.opcode() == 0x8a && command.cdb[13] == 13 {
            true => held
                .send(())
                .map_or(Action::Forward, |()| Action::HoldAnswer),
            false => Action::Forward,
        },
    );
    old.io
        .submit(blocks(opcode::WRITE, 1, 0, 13), &[1; 13 * 512])
        .unwrap();
    was_held.recv().unwrap();
    drop(old.admin);
    assert!(is_closed(&mut old.io));
    new.io
        .submit(blocks(opcode::WRITE, 1, 0, 1), &[2; 512])
        .unwrap();
    assert_eq!(
        write(&mut other.io, 100, &[3; 512]),
        Status::SUCCESS,
        "other hosts do not wait"
    );
    new.admin
        .execute(Command::new(opcode::KEEP_ALIVE, 0), &[])
        .unwrap();
    assert_eq!(block(&mut other.io, 0)[0], 1);
    // A host that gives up again and again leaves only its first association behind.
    let mut again = host(&daemon, VM1);
    again
        .io
        .submit(blocks(opcode::WRITE, 1, 0, 1), &[4; 512])
        .unwrap();
    let open_files = || {
        std::fs::read_dir(format!("/proc/{}/fd", daemon.pid()))
            .unwrap()
            .count()
    };
    again
        .admin
        .execute(Command::new(opcode::KEEP_ALIVE, 0), &[])
        .unwrap();
    let before = open_files();
    drop(again);
    wait_until("its sockets are closed", || open_files() <= before - 2);
    relay.release();
    assert_eq!(new.io.next_completion().unwrap().1.status, Status::SUCCESS);
    assert_eq!(block(&mut other.io, 0)[0], 2);
}

#[test]
fn an_idle_host_keeps_a_volume_from_being_deleted() {
    let daemon = daemon();
    let mut host = host(&daemon, VM1);
    host.admin.execute(commands::identify(1, 0), &[]).unwrap();
    assert!(
        daemon
            .fails(6, &["volume", "delete", "v", "--yes"])
            .contains(VM1)
    );
    daemon.json(&["volume", "delete", "v", "--yes", "--force"]);
    assert_eq!(write(&mut host.io, 0, &[1; 512]), Status::INVALID_NAMESPACE);
}

#[test]
fn bad_and_stalled_hosts_cost_others_nothing() {
    let _turn = many_connections();
    let daemon = daemon();
    let mut good = host(&daemon, VM1);
    let silent: Vec<_> = (0..300)
        .map(|_| std::net::TcpStream::connect(daemon.nvme[0]).unwrap())
        .collect();
    // It asks for 100 MiB and reads nothing.
    let mut stalled = host(&daemon, VM2);
    for _ in 0..100 {
        stalled.io.submit(commands::read(1, 0, 2048), &[]).unwrap();
    }
    let mut bad = host(&daemon, VM2);
    bad.io
        .send_raw(&[4, 0, 72, 72, 0xff, 0xff, 0xff, 0x7f])
        .and_then(|()| bad.io.send_raw(&[0; 64]))
        .unwrap();
    assert!(matches!(
        bad.io.next_completion(),
        Err(Error::Terminated(5))
    ));
    assert_eq!(write(&mut good.io, 0, &[1; 512]), Status::SUCCESS);
    assert_eq!(block(&mut host(&daemon, VM1).io, 0)[0], 1);
    assert!(
        await_events(&daemon, "login-refused", 1)[0]["reason"]
            .as_str()
            .unwrap()
            .contains("needed its place")
    );
    (0..100).for_each(|_| assert_eq!(stalled.io.next_completion().unwrap().1.data.len(), 1 << 20));
    drop(silent);
}
