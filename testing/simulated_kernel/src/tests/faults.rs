//! What power cuts, slow disks and bad cables do.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use crate::executor::new_id;
use crate::file::Operation;
use crate::file_system::FileSystem;
use crate::socket::{Address, Socket};
use crate::{Condition, Hardware, Host, Link, Stream, now, run, set_link, sleep, spawn, timeout};

const A: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const B: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const MINUTE: Duration = Duration::from_secs(60);

fn outcomes<T: Ord + 'static, F: Future<Output = T> + 'static>(history: impl Fn() -> F) -> Vec<T> {
    let all: BTreeSet<T> = (0..300).map(|seed| run(seed, history()).value).collect();
    all.into_iter().collect()
}

#[test]
fn a_power_cut_tears_a_write_that_came_after_the_start_of_a_flush() {
    let found = outcomes(async || {
        let host = Host::new("a", &[]);
        let file = host.create_file("/disk/file", &[1; 1024]);
        file.inode.borrow_mut().write(0, &[2; 1024], false);
        let flushed = file.clone();
        let flush = spawn(async move { flushed.flush().await });
        sleep(Duration::from_micros(1)).await;
        file.inode.borrow_mut().write(0, &[3; 1024], false);
        flush.await.unwrap();
        host.cut_power();
        file.read(511, 2)
    });
    assert_eq!(found, [[2, 2], [2, 3], [3, 2], [3, 3]]);
}

#[test]
fn a_file_is_replaced_safely_only_with_two_flushes() {
    async fn replace(flushes: u8) -> String {
        let (mut files, [old, new]) = (FileSystem::new(), ["/a/old", "/a/new"].map(Path::new));
        files.provide(old, libc::S_IFREG).write(0, b"old");
        let file = files.create(new, libc::S_IFREG).unwrap();
        file.inode.borrow_mut().write(0, b"new", flushes > 0);
        files.rename(new, old).unwrap();
        files.flush(&file, new_id());
        if flushes > 1 {
            files.flush(&files.find("/a".as_ref()).unwrap(), new_id());
        }
        files.lose_cache();
        String::from_utf8(files.find(old).unwrap().read(0, 9)).unwrap()
    }
    assert_eq!(outcomes(|| replace(0)), ["", "new", "old"]);
    assert_eq!(outcomes(|| replace(1)), ["new", "old"]);
    assert_eq!(outcomes(|| replace(2)), ["new"]);
}

/// The host B, and both ends of a connection from A to it.
async fn connection() -> (Host, Stream, Socket) {
    let (b, address) = (Host::new("b", &[B]), SocketAddrV4::new(B, 80));
    let listener = Socket::new(&b.computer, Address::Inet(address));
    listener.0.listen().unwrap();
    let client = Host::new("a", &[A]).connect(address.into()).await.unwrap();
    (b, client, listener.0.accept().unwrap())
}

#[test]
fn data_arrives_after_the_repair_of_a_link_unless_the_sender_has_reset_it() {
    for (resets, expected) in [(false, 2000), (true, 0)] {
        for link in [Link::Cut, Link::DropsLargePackets] {
            run(1, async move {
                let (_b, client, server) = connection().await;
                set_link(A, B, link);
                client.send(&[1; 2000]).unwrap();
                if resets {
                    client.reset();
                }
                drop(client);
                sleep(MINUTE).await;
                assert_eq!(server.0.available(), 0);
                set_link(A, B, Link::Sound);
                sleep(MINUTE).await;
                assert_eq!(server.0.available(), expected);
            });
        }
    }
}

#[test]
fn a_host_is_silent_without_power_and_resets_old_connections_after_its_boot() {
    run(1, async {
        let (b, client, server) = connection().await;
        b.cut_power();
        drop(server);
        client.send(b"x").unwrap();
        assert!(timeout(MINUTE, client.receive()).await.is_none());
        b.power_on();
        assert_eq!(
            client.receive().await.unwrap_err().raw_os_error(),
            Some(libc::ECONNRESET)
        );
    });
}

#[test]
fn a_disk_does_its_slow_requests_one_at_a_time() {
    use {Condition::*, Hardware::*, Operation::*};
    for (hardware, condition, operation, expected_ms) in [
        (Fast, Sound, Flush, 0),
        (Fast, TimesSlower(100), Transfer, 200),
        (HardDisk, Sound, Transfer, 80),
        (HardDisk, TimesSlower(10), Transfer, 800),
        (Ssd, Sound, Transfer, 0),
        (Ssd, Sound, Deallocation, 100),
    ] {
        let took = run(1, async move {
            let (file, begun) = (Host::new("a", &[]).create_file("/disk/file", &[]), now());
            file.set_hardware(hardware);
            file.set_condition(condition);
            let start =
                |file: crate::File| spawn(async move { file.wait_for_disk(operation).await });
            for request in [(); 10].map(|()| start(file.clone())) {
                request.await.unwrap();
            }
            now() - begun
        });
        assert_eq!(
            took.value.as_millis(),
            expected_ms,
            "{hardware:?}, {condition:?}"
        );
    }
}

#[test]
fn a_lossy_cable_delays_some_data_and_loses_none() {
    let delays = outcomes(async || {
        let (_b, client, server) = connection().await;
        set_link(A, B, Link::Lossy(25));
        client.send(b"x").unwrap();
        let begun = now();
        let has_arrived = || (server.0.available() == 1).then_some(());
        server.0.changed.until(has_arrived).await;
        (now() - begun).as_millis()
    });
    assert_eq!(delays[..3], [0, 200, 600]);
}

#[test]
fn a_new_file_has_the_fault_of_the_system_disk() {
    run(1, async {
        let host = Host::new("a", &[]);
        host.set_system_disk(Condition::Failing);
        let [state, data] = ["/var/lib/new/file", "/disk/file"].map(|it| host.create_file(it, &[]));
        assert_eq!(
            (state.flush().await, data.flush().await),
            (Err(libc::EIO), Ok(()))
        );
        host.set_system_disk(Condition::Sound);
        assert_eq!(state.flush().await, Ok(()));
    });
}
