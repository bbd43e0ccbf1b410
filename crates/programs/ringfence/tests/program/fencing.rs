//! A fence is complete before it is acknowledged, over TCP: several initiators on several reactors write what they can while they
//! are fenced. What has landed is looked up in the file that backs the volume. The same test runs for each pair of transports.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use initiator::nvme_host::commands::{self, Acquire};
use initiator::nvme_host::{self, Host};
use initiator::{Config, Error, ReservationType, Session};
use iscsi::initiator::Command;
use nvme::command::opcode;
use scsi::Lun;
use scsi::cdb::{Cdb, Transfer, TransferSize};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, Stop, wait_until};

const TYPE: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const VICTIMS: usize = 4;
/// Each victim writes to this many bytes of its own.
const AREA_BYTES: usize = 64 << 10;
const QUEUE: usize = 12;
const KEY: u64 = 0xbad;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fence {
    Preempt,
    PreemptAndAbort,
    ReadOnly,
    Dropped,
    KeysRemoved,
}

const FENCES: [Fence; 5] = [
    Fence::Preempt,
    Fence::PreemptAndAbort,
    Fence::ReadOnly,
    Fence::Dropped,
    Fence::KeysRemoved,
];

pub fn lun() -> Lun {
    Lun::new(0).unwrap()
}

fn connect(daemon: &Daemon, name: String) -> Session {
    let kind = iscsi::initiator::Session::Normal {
        target_name: TARGET_NAME.to_owned(),
    };
    let config = Config::new(name, [0x80, 0, 0, 0, 0, 1], kind);
    Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap()
}

pub fn log_in(daemon: &Daemon, name: String) -> Session {
    let mut session = connect(daemon, name);
    session.clear_unit_attentions(lun()).unwrap();
    session
}

/// What the test needs of a transport.
trait Client: Send + Sized {
    fn name(index: usize) -> String;
    fn connect(daemon: &Daemon, index: usize) -> Self;
    fn register(&mut self, key: u64);
    fn reserve(&mut self);
    fn preempt(&mut self, abort: bool);
    fn outstanding(&self) -> usize;
    /// Sends a write; false if the connection is gone.
    fn submit(&mut self, lba: u32, data: Vec<u8>, fua: bool) -> bool;
    /// Whether a write has succeeded within a short time; `None` if the connection is gone.
    fn next(&mut self) -> Option<bool>;
}

/// What a fence ended may get no response. The writer then looks whether it is to stop.
const SHORT: Duration = Duration::from_millis(100);

impl Client for Session {
    fn name(index: usize) -> String {
        format!("iqn.2026-11.com.example:vm{index}")
    }

    fn connect(daemon: &Daemon, index: usize) -> Self {
        connect(daemon, Self::name(index))
    }

    fn register(&mut self, key: u64) {
        self.clear_unit_attentions(lun()).unwrap();
        self.register_and_ignore(lun(), key, false).unwrap();
    }

    fn reserve(&mut self) {
        Session::reserve(self, lun(), 1, TYPE).unwrap();
    }

    fn preempt(&mut self, abort: bool) {
        self.clear_unit_attentions(lun()).unwrap();
        let preempt = if abort {
            Session::preempt_and_abort
        } else {
            Session::preempt
        };
        preempt(self, lun(), 1, KEY, TYPE).unwrap();
    }

    fn outstanding(&self) -> usize {
        Session::outstanding(self)
    }

    fn submit(&mut self, lba: u32, data: Vec<u8>, fua: bool) -> bool {
        let transfer = Transfer {
            size: TransferSize::Sixteen,
            lba: lba.into(),
            length_blocks: data.len() as u32 / 512,
            dpo: false,
            fua,
        };
        let command = Command {
            lun: lun().encode(),
            cdb: Bytes::from(Cdb::Write(transfer).encode().to_vec()),
            data_out: Bytes::from(data),
            attribute: 1,
            ..Command::default()
        };
        Session::submit(self, command).is_ok()
    }

    fn next(&mut self) -> Option<bool> {
        self.set_timeout(SHORT);
        match self.next_completion() {
            Ok(completion) => Some(completion.status == 0),
            Err(error) => matches!(error, Error::Timeout).then_some(false),
        }
    }
}

impl Client for Host {
    fn name(index: usize) -> String {
        format!("nqn.2026-11.com.example:vm{index}")
    }

    fn connect(daemon: &Daemon, index: usize) -> Self {
        // The session may be dropped between the two queues.
        crate::common::wait_for("a controller", || {
            Host::connect(&daemon.nvme_host(&Self::name(index))).ok()
        })
    }

    fn register(&mut self, key: u64) {
        self.with_keys(commands::register_anyway(1), 0, key)
            .unwrap();
    }

    fn reserve(&mut self) {
        self.with_keys(commands::acquire(1, Acquire::Acquire), 1, 0)
            .unwrap();
    }

    fn preempt(&mut self, abort: bool) {
        let action = if abort {
            Acquire::PreemptAndAbort
        } else {
            Acquire::Preempt
        };
        self.with_keys(commands::acquire(1, action), 1, KEY)
            .unwrap();
    }

    fn outstanding(&self) -> usize {
        self.io.outstanding()
    }

    fn submit(&mut self, lba: u32, data: Vec<u8>, fua: bool) -> bool {
        let write = commands::blocks(opcode::WRITE, 1, lba, data.len() as u32 / 512);
        self.io
            .submit(
                write.with_dword(12, write.dword(12) | u32::from(fua) << 30),
                &data,
            )
            .is_ok()
    }

    fn next(&mut self) -> Option<bool> {
        self.io.set_timeout(SHORT).ok()?;
        match self.io.next_completion() {
            Ok((_, completion)) => Some(completion.status == nvme::Status::SUCCESS),
            Err(error) => matches!(error, nvme_host::Error::Timeout).then_some(false),
        }
    }
}

/// Sends a write of one of several sizes, with content that was never written before.
fn write(client: &mut impl Client, victim: usize, count: usize) -> bool {
    let length = [512, 4096, AREA_BYTES, 8192, 512][count % 5];
    let offset = victim * AREA_BYTES + count % (AREA_BYTES / length) * length;
    client.submit(
        offset as u32 / 512,
        (count as u64).to_le_bytes().repeat(length / 8),
        count.is_multiple_of(7),
    )
}

/// Keeps writes in flight until `stop`, or until the target has nothing more to say; the connection is cut then. One
/// that `comes_and_goes` cuts it every now and then, in the middle of its writes, and logs in again.
fn writer<C: Client>(
    daemon: &Daemon,
    mut client: C,
    (victim, comes_and_goes): (usize, bool),
    count: &AtomicUsize,
    good: &AtomicUsize,
    stop: &AtomicBool,
) {
    while !stop.load(SeqCst) {
        while client.outstanding() < QUEUE {
            if !write(&mut client, victim, count.fetch_add(1, SeqCst)) {
                return;
            }
        }
        let Some(is_good) = client.next() else { return };
        good.fetch_add(usize::from(is_good), SeqCst);
        if comes_and_goes && count.load(SeqCst).is_multiple_of(16) {
            drop(client);
            // A fence may abort any command. So its writes, which may fail, are what clears the unit attentions.
            client = C::connect(daemon, victim);
        }
    }
}

fn content(file: &File, offset: u64) -> Vec<u8> {
    let mut content = vec![0; VICTIMS * AREA_BYTES];
    file.read_exact_at(&mut content, offset).unwrap();
    content
}

fn take<By: Client, Victim: Client>(daemon: &Daemon, by: &mut By, fence: Fence) {
    match fence {
        Fence::Preempt => by.preempt(false),
        Fence::PreemptAndAbort => by.preempt(true),
        Fence::KeysRemoved => {
            let key = format!("{KEY:#x}");
            daemon.json(&["keys", "remove", "v1", &key, "--yes"]);
        }
        Fence::ReadOnly => {
            for victim in 0..VICTIMS {
                daemon.json(&["grant", "v1", &Victim::name(victim), "ro"]);
            }
        }
        Fence::Dropped => {
            // First by the reservation, so that they do not come back.
            by.preempt(false);
            let sessions = daemon.json(&["session", "list"]);
            for session in sessions.as_array().unwrap() {
                if session["initiator"] != By::name(VICTIMS) {
                    // One that comes and goes may have gone.
                    daemon.run(&["session", "drop", &session["id"].to_string()]);
                }
            }
        }
    }
}

#[test]
fn after_the_answer_nothing_of_the_fenced_lands_in_the_file() {
    fence::<Session, Session>();
}

#[test]
fn an_iscsi_initiator_fences_nvme_hosts() {
    fence::<Session, Host>();
}

#[test]
fn an_nvme_host_fences_iscsi_initiators() {
    fence::<Host, Session>();
}

#[test]
fn an_nvme_host_fences_nvme_hosts() {
    fence::<Host, Host>();
}

fn fence<By: Client, Victim: Client>() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&[
        "--portal",
        "127.0.0.1:0",
        "--nvme",
        "127.0.0.1:0",
        "--reactors",
        "3",
    ]);
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "--size", "16M"]);
    daemon.json(&["grant", "v1", "*", "rw"]);
    let map = daemon.json(&["volume", "map", "v1", "0"]);
    let offset = map["extents"][0]["device_offset_bytes"].as_u64().unwrap();
    let file = File::open(daemon.path("d1.img")).unwrap();
    let mut by = By::connect(&daemon, VICTIMS);
    by.register(1);
    by.reserve();
    let count = AtomicUsize::new(1);
    let mut before = content(&file, offset);
    let repeats = if random::is_long() { 3 } else { 1 };
    for round in 0..repeats * FENCES.len() {
        let fence = FENCES[round % FENCES.len()];
        let sessions: Vec<Victim> = (0..VICTIMS)
            .map(|victim| {
                daemon.json(&["grant", "v1", &Victim::name(victim), "rw"]);
                let mut session = Victim::connect(&daemon, victim);
                session.register(KEY);
                session
            })
            .collect();
        let stop = AtomicBool::new(false);
        let good: Vec<AtomicUsize> = (0..VICTIMS).map(|_| AtomicUsize::new(0)).collect();
        let at_answer = thread::scope(|scope| {
            for (victim, session) in sessions.into_iter().enumerate() {
                let (daemon, count, stop, good) = (&daemon, &count, &stop, &good[victim]);
                let who = (victim, victim == VICTIMS - 1);
                scope.spawn(move || writer(daemon, session, who, count, good, stop));
            }
            let _stop = Stop(&stop);
            wait_until("writes of every victim", || {
                good.iter().all(|good| good.load(SeqCst) >= 3 + round)
            });
            take::<By, Victim>(&daemon, &mut by, fence);
            let at_answer = content(&file, offset);
            // The fenced keep writing for this long, and nothing of it may land.
            thread::sleep(Duration::from_millis(20));
            at_answer
        });
        let at_end = content(&file, offset);
        assert!(at_answer == at_end, "round {round}, {fence:?}");
        assert!(at_answer != before, "they have been writing");
        before = at_end;
    }
}

#[test]
fn the_case_of_a_name_opens_no_way_round_a_grant() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v1", "--size", "16M"]);
    daemon.json(&["grant", "v1", "*", "rw"]);
    daemon.json(&["grant", "v1", &Session::name(1), "ro"]);
    let mut shouting = log_in(&daemon, Session::name(1).replace("example", "EXAMPLE"));
    let block = Bytes::from(vec![1; 512]);
    let refused = shouting.write(lun(), 0, block, 512, false).unwrap_err();
    assert!(refused.sense().is_some(), "{refused}");
    let sessions = daemon.json(&["session", "list"]);
    assert_eq!(sessions[0]["initiator"], Session::name(1));
}
