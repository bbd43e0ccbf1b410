//! A ring whose submission queue runs over.

use std::sync::mpsc;

use rustix::event::{EventfdFlags, eventfd};

use super::*;

const ENTRIES: u32 = 2;

fn counter(count: u32) -> Arc<OwnedFd> {
    Arc::new(eventfd(count, EventfdFlags::CLOEXEC).unwrap())
}

fn readable(fd: Arc<OwnedFd>) -> Request {
    let events = u32::from(POLLIN);
    Request::Poll { fd, events }
}

#[test]
fn a_task_whose_operation_ended_while_room_was_made_is_woken() {
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        let mut ring = Ring::new(ENTRIES, counter(0)).unwrap();
        let ends = ring.start(readable(counter(1)));
        let context = Context::from_waker(Waker::noop());
        assert!(ring.poll(ends, &context).is_pending());
        // These never end.
        for _ in 0..ENTRIES {
            ring.start(readable(counter(0)));
        }
        ring.enter(None).unwrap();
        let mut woken = Vec::new();
        ring.take_woken(&mut woken, &mut Vec::new());
        tell.send(woken.len()).unwrap();
    });
    assert_eq!(told.recv_timeout(Duration::from_secs(60)), Ok(1));
}
