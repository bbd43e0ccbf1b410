//! An operation on a ring, as a future.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::executor::Core;
use crate::sys::{Completion, OpId, Request};

/// An operation on the ring of the reactor that made it. Dropped early, it leaves the kernel its buffers; what
/// waits for a peer is cancelled.
pub(crate) struct Operation {
    core: Rc<Core>,
    id: Option<OpId>,
}

impl Operation {
    /// Starts `request` on the ring of `core`.
    ///
    /// # Panics
    /// When `core` has no ring: the caller has looked.
    #[inline]
    pub(crate) fn start(core: &Rc<Core>, request: Request) -> Self {
        let Some(ring) = core.backend().ring() else {
            panic!("an operation for a ring was started without one");
        };
        let id = ring.start(request);
        Self {
            core: core.clone(),
            id: Some(id),
        }
    }
}

impl Future for Operation {
    type Output = Completion;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Completion> {
        let (Some(ring), Some(id)) = (self.core.backend().ring(), self.id) else {
            panic!("an operation is polled after its completion");
        };
        let polled = ring.poll(id, context);
        if polled.is_ready() {
            self.id = None;
        }
        polled
    }
}

impl Drop for Operation {
    #[inline]
    fn drop(&mut self) {
        if let (Some(ring), Some(id)) = (self.core.backend().ring(), self.id.take()) {
            ring.abandon(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::descriptor::DeviceFd;
    use crate::{BackendChoice, Config, block_on};

    /// A full socket stands for a slow device: a write to it stays in the kernel until the other end reads.
    #[test]
    #[ignore = "needs io_uring"]
    fn shutdown_waits_for_the_kernel() {
        let (mut device, mut other_end) = UnixStream::pair().unwrap();
        device.set_nonblocking(true).unwrap();
        while device.write(&[0; 4096]).is_ok() {}
        device.set_nonblocking(false).unwrap();
        let (started, has_started) = mpsc::channel();
        let (reading, is_reading) = mpsc::channel();
        let reader = std::thread::spawn(move || {
            has_started.recv().unwrap();
            // Time for a reactor that does not wait to show it.
            std::thread::sleep(Duration::from_millis(100));
            reading.send(()).unwrap();
            let mut all = Vec::new();
            other_end.read_to_end(&mut all).unwrap();
            all
        });
        let config = Config {
            backend: BackendChoice::IoUring,
            ..Config::default()
        };
        let abandon_a_write = async move {
            let request = Request::Write {
                fd: Arc::new(DeviceFd::new(device.into(), None)),
                offset_bytes: 0,
                data: Bytes::from_static(b"last"),
                _counted: None,
                is_durable: false,
            };
            drop(Operation::start(&Core::expect(), request));
            started.send(()).unwrap();
        };
        block_on(&config, abandon_a_write).unwrap();
        assert!(is_reading.try_recv().is_ok(), "it has not waited");
        assert!(reader.join().unwrap().ends_with(b"last"));
    }
}
