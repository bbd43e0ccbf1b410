//! Finds the bad sectors of a replica whose disk reports them late.
//!
//! A disk tries for 7 s or more before it reports a bad sector, and no store waits that long while commits need its lock. So each
//! attempt would end as a hang, and the sector would never be written again. After such a hang, the area is read in the
//! background until the device knows its bad blocks. The next attempt then gets their errors at once.

use std::time::Duration;

use block::{BlockDevice, aligned_buffer};

use super::{PAGE_BYTES, Replica};

/// The search ends after this many good blocks have taken longer than [`SLOW`]. The whole disk is slow then.
const MOST_SLOW_READS: u32 = 8;
const SLOW: Duration = Duration::from_millis(200);

impl<D: BlockDevice> Replica<D> {
    /// Begins to read each block of the area. Call it after a read of the area has hung.
    pub fn search_bad_blocks(&self) {
        let (device, start) = (self.device.clone(), self.offset_bytes);
        let blocks = (start..start + self.length_bytes).step_by(PAGE_BYTES as usize);
        self.device.clock().detach(Box::pin(async move {
            let mut slow_reads = 0;
            for at in blocks {
                // A device believes a slow error when it has seen it twice.
                for _ in 0..2 {
                    let (began, buf) = (device.clock().now(), aligned_buffer(PAGE_BYTES as usize));
                    match device.read_data(at, buf).await.0 {
                        Ok(()) => {
                            slow_reads += u32::from(device.clock().now() > began + SLOW);
                            break;
                        }
                        Err(error) if error.is_bad_sector() => {}
                        Err(_) => return,
                    }
                }
                if slow_reads == MOST_SLOW_READS {
                    return;
                }
            }
        }));
    }
}
