//! A session that ends while its socket is full. The guest must get a prefix of the responses, without a gap.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use initiator::{Error, Session};
use iscsi::initiator::Command;
use rustix::process::Signal;
use scsi::cdb::{Transfer, TransferSize};
use scsi::{Cdb, Lun};

use crate::common::{Daemon, await_events, wait_until};
use crate::nvme_commands::daemon;
use crate::write_cache::log_in;

/// Together they are several times larger than the buffers of a socket.
const READS: usize = 100;
const READ_BYTES: u32 = 256 << 10;

/// The bytes of a connection that the receiver has not acknowledged, from `tx_queue` in `/proc/net/tcp`.
fn unsent_bytes(from: SocketAddr, to: SocketAddr) -> Option<u64> {
    let ports = [from, to].map(|it| format!(":{:04X}", it.port()));
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let mut rows = table
        .lines()
        .map(|it| Vec::from_iter(it.split_whitespace()));
    // A row can be missing while other sockets open and close.
    rows.find(|row| row[1].ends_with(&ports[0]) && row[2].ends_with(&ports[1]))
        .map(|row| u64::from_str_radix(&row[4][..8], 16).unwrap())
}

/// Sends the reads, and fetches no response.
fn fill_socket(daemon: &Daemon, session: &mut Session) {
    let cdb = Cdb::Read(Transfer {
        size: TransferSize::Ten,
        lba: 0,
        length_blocks: READ_BYTES / 512,
        dpo: false,
        fua: false,
    });
    let read = || Command {
        lun: Lun::default().encode(),
        cdb: Bytes::copy_from_slice(&cdb.encode()),
        data_in_length_bytes: READ_BYTES,
        ..Command::default()
    };
    // Directly after a long write, the daemon would receive only a few commands.
    session.ping().unwrap();
    let (guest, portal) = session.addresses().unwrap();
    // The daemon must receive all commands at once. Closing a socket with unread input would reset the connection.
    daemon.signal(Signal::STOP);
    for _ in 0..READS {
        session.submit(read()).unwrap();
    }
    wait_until("the commands have arrived", || {
        unsent_bytes(guest, portal) == Some(0)
    });
    daemon.signal(Signal::CONT);
    wait_until("the socket is full", || {
        let before = unsent_bytes(portal, guest);
        std::thread::sleep(Duration::from_millis(300));
        before > Some(0) && unsent_bytes(portal, guest) == before
    });
}

#[test]
fn a_guest_whose_session_is_dropped_during_a_read_gets_no_wrong_data() {
    let daemon = daemon();
    let mut session = log_in(&daemon);
    let data = Bytes::from_iter((0..READ_BYTES).map(|at| (at % 251) as u8));
    session
        .write(Lun::default(), 0, data.clone(), 512, false)
        .unwrap();
    let id = daemon.json(&["session", "list"])[0]["id"].to_string();
    fill_socket(&daemon, &mut session);
    std::thread::scope(|scope| {
        scope.spawn(|| daemon.json(&["session", "drop", &id]));
        await_events(&daemon, "session-dropped", 1);
        let mut completed = 0;
        let end = loop {
            match session.next_completion() {
                Ok(read) => {
                    assert_eq!(read.status, 0);
                    assert!(read.data_in == data, "wrong data with the status GOOD");
                    completed += 1;
                }
                Err(end) => break end,
            }
        };
        assert!(matches!(end, Error::Disconnected), "{end}");
        assert!((1..READS).contains(&completed), "{completed} reads ended");
    });
}
