//! The speed of a hard disk: it transfers one request after the other, at a fixed rate.

use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

type Request = (Instant, Box<dyn FnOnce() + Send>);

/// The queue of one disk. When this value is dropped, the requests in the queue end at once.
pub(crate) struct HardDisk {
    bytes_per_second: u64,
    /// Shorter requests take no time, and pass the queue.
    queued_from_bytes: u64,
    /// What each request takes beyond its transfer.
    pub(crate) seek_time: Duration,
    busy_until: Instant,
    queue: Sender<Request>,
    /// Nothing is sent. Its drop wakes the thread.
    _present: Sender<()>,
}

impl HardDisk {
    pub(crate) fn new(bytes_per_second: u64, queued_from_bytes: u64) -> Self {
        let (queue, requests) = channel::<Request>();
        let (present, gone) = channel();
        std::thread::spawn(move || {
            for (ends_at, finish) in requests {
                let _ = gone.recv_timeout(ends_at.saturating_duration_since(Instant::now()));
                finish();
            }
        });
        Self {
            bytes_per_second,
            queued_from_bytes,
            seek_time: Duration::ZERO,
            busy_until: Instant::now(),
            queue,
            _present: present,
        }
    }

    pub(crate) fn queues(&self, bytes: u64) -> bool {
        bytes >= self.queued_from_bytes
    }

    /// Calls `finish` when the earlier requests and these bytes have been transferred.
    pub(crate) fn transfer(&mut self, bytes: u64, finish: impl FnOnce() + Send + 'static) {
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        self.busy_until = self.busy_until.max(Instant::now()) + self.seek_time + takes;
        // The thread receives until the sender is dropped.
        let _ = self.queue.send((self.busy_until, Box::new(finish)));
    }
}
