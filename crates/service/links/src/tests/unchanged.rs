//! What a lender remembers of the writes to its disk.

use block::Recalled::{Nothing, Unchanged, Written, Zeroed};
use block::{Moment, checksum};

use super::*;

const LENGTH: u64 = BLOCK as u64;

#[test]
fn each_change_by_either_server_ends_what_was_vouched_for_its_bytes() {
    let [a, b, _w] = pool(true);
    let path = b.file("1");
    let (remote, local) = (a.open("b", &path), b.open("b", &path));
    let vouch = || {
        remote.run(async |disk| {
            let now = disk.vouch(Moment(0), &[]).await?;
            disk.vouch(now, &[0..LENGTH, LENGTH..DISK_BYTES])
                .await
                .map(drop)
        })
    };
    let recall = |first: u64| {
        let mut blocks = [Nothing; 8];
        local.0.recall(first * LENGTH, &mut blocks);
        blocks
    };
    let change = |disk: &Disk, first: u64| {
        let at = move |number| (first + number) * LENGTH;
        disk.run(async move |disk| {
            let data = || aligned_buffer(BLOCK).freeze();
            disk.allocate(at(0), LENGTH).await.unwrap();
            disk.write(at(1), data()).await.unwrap();
            assert!(disk.write_durably(at(2), data()).await.is_ok());
            disk.write_through(at(3), data()).await.unwrap();
            disk.write_zeroes(at(4), LENGTH, false).await.unwrap();
            disk.write_zeroes(at(5), LENGTH, true).await.unwrap();
            disk.discard(at(6), LENGTH).await.unwrap();
        });
        recall(first)
    };
    a.links.begin_term(1).unwrap();
    remote.take().unwrap();
    assert_eq!(recall(0), [Nothing; 8]);
    vouch().unwrap();
    let data = Written(checksum(&[0; BLOCK]));
    assert_eq!(
        change(&remote, 0),
        [
            Unchanged, data, data, data, Zeroed, Zeroed, Nothing, Unchanged
        ]
    );
    b.links.begin_term(2).unwrap();
    local.take().unwrap();
    // The active server has the checksums of its own writes in its table.
    for first in [0, 8] {
        assert_eq!(
            change(&local, first),
            [
                Unchanged, Nothing, Nothing, Nothing, Nothing, Nothing, Nothing, Unchanged
            ]
        );
    }
    assert!(is_taken(vouch()));
}
