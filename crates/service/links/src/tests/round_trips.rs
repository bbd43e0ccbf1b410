//! Tests how many round trips to the lender each operation needs.

use block::Written;
use futures_lite::future::poll_once;

use super::*;

/// Counts the round trips of `operation`, by polling it only when all its requests are answered. The disk's connection must be on
/// the same reactor.
async fn counted<T>(disk: &LentDisk, operation: impl Future<Output = io::Result<T>>) -> (T, u32) {
    let (mut operation, mut round_trips) = (std::pin::pin!(operation), 0);
    loop {
        if let Some(result) = poll_once(&mut operation).await {
            return (result.unwrap(), round_trips);
        }
        round_trips += 1;
        while disk.in_flight() > 0 {
            reactor::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[test]
fn a_durable_write_takes_one_round_trip_whatever_else_is_unflushed() {
    let [a, b, _w] = pool(true);
    let disk = a.open("b", &b.file("1"));
    a.links.begin_term(1).unwrap();
    disk.take().unwrap();
    disk.run(async |disk| {
        let data = |length| aligned_buffer(length).freeze();
        for length in [BLOCK, 512 << 10, 1 << 20] {
            let write = || counted(disk, disk.write_durably(BLOCK as u64, data(length)));
            disk.write_through(0, data(BLOCK)).await.unwrap();
            assert_eq!(write().await, (Written::Durable, 1));
            assert_eq!(
                counted(disk, disk.flush()).await.1,
                1,
                "the heartbeat was not durable yet"
            );
            assert_eq!(write().await, (Written::Durable, 1));
            assert_eq!(counted(disk, disk.flush()).await.1, 0);
        }
    });
}
