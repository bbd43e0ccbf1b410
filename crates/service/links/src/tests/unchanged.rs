//! What a lender remembers of the writes to its disk.

use block::Recalled::{Unchanged, Written, Zeroed};
use block::{Announcement, Announcing, DataWrite, ListName, Ranges, Statement, checksum};

use super::*;

const LENGTH: u64 = BLOCK as u64;

#[test]
fn each_change_by_either_server_ends_what_was_vouched_for_its_bytes() {
    let [a, b, _w] = pool(true);
    let path = b.file("1");
    let (remote, local) = (a.open("b", &path), b.open("b", &path));
    let vouch = || {
        remote.run(async |disk| {
            let statement = Statement {
                since: disk.vouch(Statement::default()).await?,
                ranges: &[0..LENGTH, LENGTH..DISK_BYTES],
                memory_bytes: 0,
            };
            disk.vouch(statement).await.map(drop)
        })
    };
    let recall = |first: u64| -> [_; 8] {
        std::array::from_fn(|number| {
            let at = (first + number as u64) * LENGTH;
            local.0.recall(&(at..at + LENGTH)).pop().map(|it| it.1)
        })
    };
    let change = |disk: &Disk, first: u64| {
        let at = move |number| (first + number) * LENGTH;
        disk.run(async move |disk| {
            let data = || aligned_buffer(BLOCK).freeze();
            disk.allocate(at(0), LENGTH).await.unwrap();
            for (number, wanted) in [(1, block::Written::Cached), (2, block::Written::Durable)] {
                let how = DataWrite {
                    has_checksums: true,
                    ..DataWrite::plain(wanted)
                };
                match disk.computer().unwrap().is_local {
                    true => disk.write(at(number), data()).await.unwrap(),
                    false => _ = disk.write_remote(at(number), data(), how).await.unwrap(),
                }
            }
            assert!(disk.write_durably(at(3), data()).await.is_ok());
            disk.write_zeroes(at(4), LENGTH, false).await.unwrap();
            disk.write_zeroes(at(5), LENGTH, true).await.unwrap();
            disk.discard(at(6), LENGTH).await.unwrap();
        });
        recall(first)
    };
    a.links.begin_term(1).unwrap();
    remote.take().unwrap();
    assert_eq!(recall(0), [None; 8]);
    vouch().unwrap();
    let [data, same, zeroed] = [Written(checksum(&[0; BLOCK])), Unchanged, Zeroed].map(Some);
    assert_eq!(
        change(&remote, 0),
        [same, data, data, None, zeroed, zeroed, None, same]
    );
    b.links.begin_term(2).unwrap();
    local.take().unwrap();
    // The lender remembers no checksums for writes of its own computer's server. That server is active, and has the checksums
    // itself.
    for first in [0, 8] {
        assert_eq!(
            change(&local, first),
            [same, None, None, None, None, None, None, same]
        );
    }
    assert!(is_taken(vouch()));
}

#[test]
fn the_server_that_takes_over_has_the_announcements_of_the_last_term_only() {
    for has_later_term in [false, true] {
        let [a, b, _w] = pool(true);
        let path = b.file("1");
        let (remote, local) = (a.open("b", &path), b.open("b", &path));
        let write = |number: u64, complete| Announcement {
            volume: 7,
            range: number * LENGTH..(number + 1) * LENGTH,
            number,
            oldest: number,
            complete,
            ..Announcement::default()
        };
        let announce =
            || remote.run(async move |disk| disk.announce(&write(1, ListName::NONE)).await);
        a.links.begin_term(1).unwrap();
        remote.take().unwrap();
        let name = announce().unwrap();
        remote.run(async move |disk| {
            let announcing = Announcing {
                announcement: write(2, name),
                answer: Default::default(),
            };
            let how = DataWrite {
                announcing: Some(&announcing),
                ..DataWrite::plain(block::Written::Durable)
            };
            let data = aligned_buffer(BLOCK).freeze();
            disk.write_remote(0, data.clone(), how).await.unwrap();
            assert_eq!(announcing.answer.take().unwrap().unwrap(), name);
            let digests = disk.digests(0..LENGTH).await.unwrap();
            assert!(block::digests(&data).eq(digests));
        });
        if has_later_term {
            a.links.begin_term(2).unwrap();
            remote.take().unwrap();
        }
        b.links.begin_term(3).unwrap();
        local.take().unwrap();
        assert!(is_taken(announce().map(drop)));
        let listed = Ranges::from_iter([write(2, name).range]);
        assert_eq!(
            local.0.take_announced(7),
            (!has_later_term).then_some(listed)
        );
    }
}
