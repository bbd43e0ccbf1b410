//! Computers on loopback, with real files and real TLS. OpenSSL is the other end where the handshake is tested.

mod cable;
mod lanes;
mod round_trips;
mod unchanged;

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::{Failure, FailureKind};
use block::{BlockDevice, Disconnected, Taken, aligned_buffer};
use cable::Cable;
use reactor::{FileDevice, OpenOptions, Runtime};
use tempfile::TempDir;

use crate::{Address, LentDisk, Links, Peer, Roster, Setup};

const BLOCK: usize = 4096;
const DISK_BYTES: u64 = 16 << 20;

struct Computer {
    links: Arc<Links>,
    /// Two relays to this computer, one for each of its links.
    cables: [Cable; 2],
    folder: Arc<TempDir>,
    runtime: Runtime,
}

impl Computer {
    fn start(folder: Arc<TempDir>) -> Self {
        Self::with_reactors(folder, 1)
    }

    fn with_reactors(folder: Arc<TempDir>, reactors: usize) -> Self {
        let config = reactor::Config {
            reactors,
            ..Default::default()
        };
        let runtime = Runtime::start(&config).unwrap();
        let links = Links::new(Setup {
            state: folder.path().to_owned(),
            listen: vec!["127.0.0.1:0".parse().unwrap()],
            reactors: runtime.reactors(),
            open_file: |path| {
                FileDevice::open(path, OpenOptions::default())
                    .map_err(|error| Failure::failed(error.to_string()))
            },
            on_fenced: || (),
        })
        .unwrap();
        links.start().unwrap();
        let cables = [(); 2].map(|()| Cable::to(links.addresses().unwrap().0[0]));
        Self {
            links,
            cables,
            folder,
            runtime,
        }
    }

    fn peer(&self, name: &str) -> Peer {
        Peer {
            name: name.to_owned(),
            fingerprint: self.links.fingerprint().unwrap(),
            links: self.cables.iter().map(Cable::address).collect(),
            links_are_named: true,
            is_witness: name == "w",
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::File::create(&path)
            .unwrap()
            .set_len(DISK_BYTES)
            .unwrap();
        path
    }

    fn try_open(&self, computer: &str, path: &Path) -> Result<Disk, Failure> {
        let address = Address {
            computer: computer.to_owned(),
            path: path.to_owned(),
        };
        Ok(Disk(
            Arc::new(self.links.open(&address)?),
            self.runtime.pick().clone(),
        ))
    }

    fn open(&self, computer: &str, path: &Path) -> Disk {
        self.try_open(computer, path).unwrap()
    }
}

/// A lent disk with blocking operations, for use on the test's thread.
struct Disk(Arc<LentDisk>, reactor::Handle);

impl Disk {
    fn run<T: Send + 'static>(&self, work: impl AsyncFnOnce(&LentDisk) -> T + Send + 'static) -> T {
        let disk = Arc::clone(&self.0);
        self.1
            .spawn(move || async move { work(&disk).await })
            .wait()
            .unwrap()
    }

    fn take(&self) -> io::Result<()> {
        self.run(async |disk| disk.take(0).await)
    }

    fn write(&self, byte: u8) -> io::Result<()> {
        self.run(async move |disk| disk.write(0, vec![byte; BLOCK].into()).await)
    }

    fn read(&self) -> u8 {
        let (read, buf) = self.run(async |disk| disk.read(0, aligned_buffer(BLOCK)).await);
        read.map(|()| buf[0]).unwrap()
    }
}

fn introduce(computers: [&Computer; 3], revision: u64, encrypted: bool) {
    let peers = computers
        .iter()
        .zip(["a", "b", "w"])
        .map(|(computer, name)| computer.peer(name));
    let roster = Roster {
        pool: uuid::Uuid::nil(),
        revision,
        encrypted,
        computers: peers.collect(),
    };
    for computer in computers {
        computer.links.adopt(roster.clone()).unwrap();
    }
}

/// The servers a and b, and the witness w.
fn pool(encrypted: bool) -> [Computer; 3] {
    let computers = [(); 3].map(|()| Computer::start(Arc::new(tempfile::tempdir().unwrap())));
    introduce(computers.each_ref(), 1, encrypted);
    computers
}

fn is_taken(result: io::Result<()>) -> bool {
    result.is_err_and(|error| Taken::is_cause_of(&error))
}

fn is_disconnected(result: io::Result<()>) -> bool {
    result.is_err_and(|error| Disconnected::is_cause_of(&error))
}

#[test]
fn taking_one_disk_fences_all_disks_of_the_computer_also_for_its_own_server() {
    let [a, b, _w] = pool(true);
    let (first, second) = (a.file("1"), a.file("2"));
    let own = [a.open("a", &first), a.open("a", &second)];
    assert!(own[0].write(9).is_err(), "a standby has written");
    a.links.begin_term(9).unwrap();
    for disk in &own {
        disk.take().unwrap();
        disk.write(1).unwrap();
    }
    let other = b.open("a", &first);
    assert!(other.write(9).is_err(), "a standby has written");
    assert_eq!(other.read(), 1);
    b.links.begin_term(2).unwrap();
    other.take().unwrap();
    for disk in &own {
        assert!(is_taken(disk.write(3)) && is_taken(disk.take()));
        assert_eq!(disk.read(), 1);
    }
    other.write(2).unwrap();
    assert_eq!(own[0].read(), 2);
}

#[test]
fn a_disk_under_two_paths_has_one_writer() {
    let [a, b, _w] = pool(true);
    let (path, alias) = (a.file("1"), a.folder.path().join("alias"));
    std::os::unix::fs::symlink(&path, &alias).unwrap();
    let (old, new) = (b.open("a", &path), b.open("a", &alias));
    b.links.begin_term(2).unwrap();
    old.take().unwrap();
    old.write(1).unwrap();
    new.take().unwrap();
    new.write(2).unwrap();
    assert!(old.write(3).is_err());
    assert_eq!(new.read(), 2);
}

#[test]
fn a_new_disk_at_the_old_path_of_a_renamed_one_does_not_close_it() {
    let [a, b, _w] = pool(true);
    let (old_path, new_path) = (a.file("1"), a.folder.path().join("2"));
    b.links.begin_term(2).unwrap();
    let _before = b.open("a", &old_path);
    std::fs::rename(&old_path, &new_path).unwrap();
    let renamed = b.open("a", &new_path);
    renamed.take().unwrap();
    let blank = b.open("a", &a.file("1"));
    renamed.write(1).unwrap();
    assert_eq!((renamed.read(), blank.read()), (1, 0));
}

#[test]
fn a_fence_survives_a_restart_and_cannot_be_missing() {
    let [a, b, w] = pool(true);
    std::fs::rename(w.file("new"), w.links.witness_file()).unwrap();
    let witness = Path::new(crate::WITNESS_PATH);
    a.links.begin_term(1).unwrap();
    a.open("w", witness).take().unwrap();
    let newer = b.open("w", witness);
    b.links.begin_term(2).unwrap();
    newer.take().unwrap();
    let folder = Arc::clone(&w.folder);
    drop((newer, w));
    let w = Computer::start(Arc::clone(&folder));
    introduce([&a, &b, &w], 2, true);
    assert!(is_taken(a.open("w", witness).take()));
    std::fs::remove_file(folder.path().join(crate::fence::NAME)).unwrap();
    assert!(
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| Computer::start(folder))).is_err()
    );
}

#[test]
fn a_write_that_was_held_in_a_failed_link_does_not_land_on_a_newer_one() {
    let [a, b, _w] = pool(true);
    let disk = a.open("b", &b.file("1"));
    a.links.begin_term(1).unwrap();
    disk.take().unwrap();
    b.cables.iter().for_each(Cable::hold_connections);
    // The relays hold this write back in the old connection. It completes when it is sent again over a new connection.
    disk.write(1).unwrap();
    disk.write(2).unwrap();
    assert!(
        b.cables.iter().map(Cable::release).sum::<usize>() > BLOCK,
        "no write was held"
    );
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(disk.read(), 2);
}

#[test]
fn the_second_link_is_used_and_without_any_the_disk_is_disconnected() {
    let [a, b, _w] = pool(true);
    let path = b.file("1");
    let disk = a.open("b", &path);
    a.links.begin_term(1).unwrap();
    disk.take().unwrap();
    b.cables[0].cut();
    disk.write(1).unwrap();
    b.cables[1].cut();
    let cut = Instant::now();
    assert!(is_disconnected(disk.write(2)));
    assert!(
        cut.elapsed() > Duration::from_millis(1500),
        "it gave up after {:?}",
        cut.elapsed()
    );
    assert_eq!(disk.0.in_flight(), 0);
    // The relay still holds the failed write. That write must not land after the disk was taken again.
    b.cables.iter().for_each(Cable::repair);
    let again = a.open("b", &path);
    again.take().unwrap();
    again.write(3).unwrap();
    assert!(b.cables[1].release() > BLOCK);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(again.read(), 3);
    assert!(is_disconnected(disk.write(4)));
}

#[test]
fn a_link_that_accepts_connections_and_then_stalls_is_tried_last() {
    let [a, b, _w] = pool(true);
    let (both, mut roster) = (b.peer("b"), a.links.roster().unwrap());
    // List only the first link, so that the disk starts on it even if its handshake is slow.
    roster.revision = 2;
    roster.computers[1].links.truncate(1);
    a.links.adopt(roster.clone()).unwrap();
    let disk = a.open("b", &b.file("1"));
    a.links.begin_term(1).unwrap();
    disk.take().unwrap();
    b.cables[0].drop_large_packets();
    (roster.revision, roster.computers[1]) = (3, both.clone());
    a.links.adopt(roster).unwrap();
    disk.write(1).unwrap();
    assert_eq!(
        a.links.in_order(&both.links, &both.fingerprint),
        [both.links[1], both.links[0]]
    );
    assert_eq!(a.links.carries(&both, both.links[1], 9216), Some(true));
    assert_eq!(disk.read(), 1);
}

#[test]
fn a_writer_does_not_continue_with_a_lender_that_has_restarted() {
    let [a, b, w] = pool(true);
    let path = b.file("1");
    let (writer, reader) = (a.open("b", &path), a.open("b", &path));
    a.links.begin_term(1).unwrap();
    writer.take().unwrap();
    writer.write(1).unwrap();
    let Computer {
        links,
        cables: _cables,
        folder,
        runtime,
    } = b;
    drop((runtime, links));
    let b = Computer::start(folder);
    introduce([&a, &b, &w], 2, true);
    assert!(is_disconnected(writer.run(async |disk| disk.flush().await)));
    assert_eq!(reader.read(), 1);
}

#[test]
fn a_computer_is_told_that_it_was_removed_only_by_a_newer_roster_and_loses_its_disks() {
    let [a, b, _w] = pool(true);
    let (disk, known) = (b.open("a", &a.file("1")), b.links.roster().unwrap());
    let without_b = |revision| {
        let mut roster = Roster {
            revision,
            ..known.clone()
        };
        roster.computers.remove(1);
        a.links.adopt(roster).unwrap();
    };
    let told = |revision| {
        let (peer, own) = (
            a.peer("a"),
            Roster {
                revision,
                ..known.clone()
            },
        );
        b.links
            .send_roster(&peer, &peer.links, &own)
            .unwrap_err()
            .kind
    };
    without_b(2);
    assert_eq!(
        (told(1), told(3)),
        (FailureKind::NotFound, FailureKind::Refused)
    );
    b.links.begin_term(2).unwrap();
    assert!(is_disconnected(disk.take()));
}

#[test]
fn a_deleted_file_stays_open_and_a_swapped_one_is_opened_again() {
    let [a, b, _w] = pool(true);
    let path = b.file("1");
    a.links.begin_term(1).unwrap();
    let first = a.open("b", &path);
    first.take().and_then(|()| first.write(1)).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!(a.open("b", &path).read(), 1);
    assert_eq!(a.open("b", &b.file("1")).read(), 0);
    assert!(is_disconnected(first.write(2)));
}

#[test]
fn a_lender_that_shuts_down_says_so() {
    let [a, b, _w] = pool(true);
    let disk = a.open("b", &b.file("1"));
    b.links.say_goodbye();
    let error = disk.run(async |disk| disk.flush().await).unwrap_err();
    assert_eq!(error.to_string(), "b has shut down");
}

#[test]
fn data_of_any_length_arrives_and_is_readable_on_the_link_only_without_encryption() {
    for encrypted in [true, false] {
        let [a, b, _w] = pool(encrypted);
        let path = b.file("1");
        let disk = a.open("b", &path);
        a.links.begin_term(1).unwrap();
        disk.take().unwrap();
        let data: Vec<u8> = b"a guest's data;"
            .iter()
            .copied()
            .cycle()
            .take(9 << 20)
            .collect();
        let written = data.clone();
        let read = disk.run(async move |disk| {
            disk.write(BLOCK as u64, written.into()).await.unwrap();
            let (read, buf) = disk.read(BLOCK as u64, aligned_buffer(9 << 20)).await;
            let past_end = disk.read(DISK_BYTES, aligned_buffer(BLOCK)).await.0;
            assert!(past_end.is_err_and(|error| !Disconnected::is_cause_of(&error)));
            read.map(|()| buf).unwrap()
        });
        assert!(read == data && std::fs::read(path).unwrap()[BLOCK..][..data.len()] == data);
        assert_eq!(
            b.cables
                .iter()
                .any(|cable| cable.has_carried(b"a guest's data;")),
            !encrypted
        );
    }
}

#[test]
fn only_servers_use_disks_and_a_witness_lends_only_its_file() {
    let [a, b, w] = pool(true);
    assert_eq!(
        w.try_open("b", &b.file("1")).err().unwrap().kind,
        FailureKind::Refused
    );
    assert_eq!(
        a.try_open("w", &w.file("1")).err().unwrap().kind,
        FailureKind::Refused
    );
    // Point b's entry in the roster at w's addresses. The connection must fail, because w does not have b's certificate.
    let mut roster = a.links.roster().unwrap();
    (roster.revision, roster.computers[1].links) = (2, w.peer("w").links);
    a.links.adopt(roster).unwrap();
    let failure = a.try_open("b", &b.file("1")).err().unwrap();
    assert!(
        failure.message.contains("another computer answers"),
        "{failure}"
    );
}

#[test]
#[ignore = "needs openssl"]
fn computers_use_the_highest_common_version_and_refuse_an_unknown_request() {
    let [a, b, _w] = pool(true);
    let channel = a.links.call(&b.peer("b")).unwrap();
    assert_eq!(channel.version(), crate::Version::Six);
    // Returns OpenSSL's output when it offers these protocol versions, and sends a request that no version knows yet.
    let answer = |alpn: &[&str]| {
        let mut openssl = Command::new("openssl");
        openssl.args([
            "s_client",
            "-ign_eof",
            "-connect",
            &b.cables[0].address().to_string(),
        ]);
        openssl
            .args(alpn)
            .arg("-cert")
            .arg(a.folder.path().join(crate::identity::NAME));
        let mut child = openssl
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        writeln!(child.stdin.take().unwrap(), r#"{{"later":1}}"#).unwrap();
        String::from_utf8_lossy(&child.wait_with_output().unwrap().stdout).into_owned()
    };
    for (offered, chosen) in [
        (&[][..], "No ALPN negotiated"),
        (
            &["-alpn", "ringfence/9,ringfence/1,ringfence/2"],
            "ALPN protocol: ringfence/2",
        ),
    ] {
        let said = answer(offered);
        assert!(
            said.contains(chosen) && said.contains("does not know this request"),
            "{said}"
        );
    }
}

#[test]
fn a_frame_of_a_later_version_is_refused_and_the_connection_continues() {
    use crate::wire::{Decoder, Frame, Kind};

    let [a, b, _w] = pool(false);
    let (identity, peer) = (
        crate::identity::Identity::load(a.folder.path(), false).unwrap(),
        b.peer("b"),
    );
    let mut channel = crate::Channel::dial(
        &Arc::new(identity),
        &peer.links,
        &Default::default(),
        &peer.fingerprint,
        Duration::from_secs(60),
    )
    .unwrap();
    let hello = serde_json::json!({ "disk": { "path": b.file("1"), "reopen": null } });
    channel.ask::<serde_json::Value>("b", &hello).unwrap();
    let (mut socket, _) = channel.into_parts().unwrap();
    let mut ask = |kind| {
        socket
            .write_all(&Frame::new(kind, 0, 0).header(true))
            .unwrap();
        let (mut decoder, mut byte) = (Decoder::new(true), [0]);
        loop {
            io::Read::read_exact(&mut socket, &mut byte).unwrap();
            let frame = decoder.decode(&mut &byte[..]).unwrap();
            if let Some(frame) = frame.filter(|it| it.kind != Kind::Pong) {
                return frame.into_result();
            }
        }
    };
    assert_eq!(
        ask(Kind::Unknown).unwrap_err().kind(),
        io::ErrorKind::Unsupported
    );
    ask(Kind::Flush).unwrap();
}

#[test]
#[ignore = "needs openssl"]
fn openssl_needs_tls_1_3_and_the_key_of_a_server() {
    let [a, b, _w] = pool(true);
    let stranger = Computer::start(Arc::new(tempfile::tempdir().unwrap()));
    let hello = serde_json::json!({ "disk": { "path": b.file("1"), "reopen": null } });
    let answer = |version: &str, client: Option<&Computer>| {
        let mut openssl = Command::new("openssl");
        openssl.args([
            "s_client",
            "-quiet",
            version,
            "-connect",
            &b.cables[0].address().to_string(),
        ]);
        if let Some(client) = client {
            openssl
                .arg("-cert")
                .arg(client.folder.path().join(crate::identity::NAME));
        }
        let mut child = openssl
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // The write fails if OpenSSL has already exited after a failed handshake.
        let _ = writeln!(child.stdin.take().unwrap(), "{hello}");
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        child.kill().and_then(|()| child.wait()).unwrap();
        line
    };
    assert!(answer("-tls1_3", Some(&a)).contains(&format!("\"size_bytes\":{DISK_BYTES}")));
    assert!(answer("-tls1_3", Some(&stranger)).contains("does not know this computer"));
    assert_eq!(answer("-tls1_3", None), "");
    assert_eq!(answer("-tls1_2", Some(&a)), "");
}
