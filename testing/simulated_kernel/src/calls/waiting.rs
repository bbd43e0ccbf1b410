//! The calls with which a thread waits: sleeps, futexes, poll and epoll.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use libc::{EAGAIN, EINVAL, epoll_event, pollfd};

use super::{Answer, Caller};
use crate::descriptor::{Descriptor, Interest, Kind};
use crate::executor::{sleep, within};
use crate::process::FutexWaiter;

/// The least time that a wait takes. Without it, a thread that polls would make many calls before any time passes.
pub const SPIN: Duration = Duration::from_micros(60);

/// Repeats `attempt` after each change of the descriptor while it fails with EAGAIN, unless the call must not block.
pub async fn blocking<T>(
    descriptor: &Descriptor,
    flags: i32,
    limit: Option<Duration>,
    mut attempt: impl FnMut() -> Result<T, i32>,
) -> Result<T, i32> {
    if descriptor.has(libc::O_NONBLOCK) || flags & libc::MSG_DONTWAIT != 0 {
        return attempt();
    }
    let done = descriptor
        .changed()
        .until(|| Some(attempt()).filter(|it| !matches!(it, Err(EAGAIN))));
    within(limit, done).await.unwrap_or(Err(EAGAIN))
}

/// Waits until `count` finds descriptors that are ready.
async fn until_ready(limit: Option<Duration>, mut count: impl FnMut(&Waker) -> u64) -> u64 {
    let ready = poll_fn(|context| match count(context.waker()) {
        0 => Poll::Pending,
        count => Poll::Ready(count),
    });
    within(limit.map(|it| it.max(SPIN)), ready)
        .await
        .unwrap_or(0)
}

impl Caller {
    pub(super) async fn sleep(&self, clock: i32, flags: i32, time: Option<Duration>) -> Answer {
        let mut time = time.ok_or(libc::EFAULT)?;
        if flags & libc::TIMER_ABSTIME != 0 {
            time = time.saturating_sub(self.process.computer.clock(clock));
        }
        sleep(time.max(SPIN)).await;
        Ok(0)
    }

    pub(super) async fn futex(
        &self,
        address: u64,
        operation: i32,
        value: u32,
        time: u64,
    ) -> Answer {
        let now = match operation & libc::FUTEX_CLOCK_REALTIME {
            0 => self.process.computer.uptime(),
            _ => self.process.computer.wall_clock(),
        };
        let limit = match operation & libc::FUTEX_CMD_MASK {
            libc::FUTEX_WAKE => return Ok(self.process.wake_futex(address, value.into())),
            libc::FUTEX_WAIT => self.duration(time),
            libc::FUTEX_WAIT_BITSET => self.duration(time).map(|end| end.saturating_sub(now)),
            other => panic!("futex operation {other} is not simulated"),
        };
        if self.tracee.get::<u32>(address) != value {
            return Err(EAGAIN);
        }
        let waiter = Rc::new(FutexWaiter::default());
        self.process
            .has
            .futex_waiters
            .borrow_mut()
            .push((address, Rc::downgrade(&waiter)));
        let woken = waiter.woken.until(|| waiter.is_woken.get().then_some(0));
        // Linux's timers are late by about as much.
        within(limit.map(|it| it.saturating_add(SPIN)), woken)
            .await
            .ok_or(libc::ETIMEDOUT)
    }

    pub(super) async fn poll(&self, list: u64, length: u64, limit: Option<Duration>) -> Answer {
        let addresses = (list..).step_by(size_of::<pollfd>()).take(length as usize);
        let mut entries: Vec<(u64, pollfd)> =
            addresses.map(|at| (at, self.tracee.get(at))).collect();
        let count = until_ready(limit, |waker| {
            for (_, entry) in &mut entries {
                entry.revents = match self.process.descriptor(entry.fd as u64) {
                    Ok(descriptor) => descriptor.poll(entry.events.into(), waker).0 as i16,
                    Err(_) => libc::POLLNVAL,
                };
            }
            entries.iter().filter(|it| it.1.revents != 0).count() as u64
        })
        .await;
        entries
            .into_iter()
            .for_each(|(at, entry)| self.tracee.put(at, entry));
        Ok(count)
    }

    pub(super) fn epoll_control(
        &self,
        number: u64,
        operation: i32,
        watched: u64,
        event: u64,
    ) -> Answer {
        let (epoll, target) = (
            self.process.descriptor(number)?,
            self.process.descriptor(watched)?,
        );
        let Kind::Epoll(set) = &epoll.kind else {
            return Err(EINVAL);
        };
        if operation == libc::EPOLL_CTL_DEL {
            set.borrow_mut()
                .remove(&(watched as i32))
                .ok_or(libc::ENOENT)?;
        } else {
            let interest = Interest {
                target: Rc::downgrade(&target),
                event: self.tracee.get(event),
                reported: None,
            };
            set.borrow_mut().insert(watched as i32, interest);
            epoll.changed().notify();
        }
        Ok(0)
    }

    pub(super) async fn epoll_wait(
        &self,
        number: u64,
        list: u64,
        most: u32,
        limit: Option<Duration>,
    ) -> Answer {
        let epoll = self.process.descriptor(number)?;
        let Kind::Epoll(set) = &epoll.kind else {
            return Err(EINVAL);
        };
        let report = |waker: &Waker| {
            epoll.changed().watch(waker);
            let mut set = set.borrow_mut();
            let ready = set.values_mut().filter_map(|interest| {
                let wanted = interest.event.events as i32;
                let (events, change) = interest.target.upgrade()?.poll(wanted, waker);
                let is_new = interest.reported.replace(change) != Some(change);
                let is_reported = events != 0 && (is_new || wanted & libc::EPOLLET == 0);
                is_reported.then_some(epoll_event {
                    events: events as u32,
                    ..interest.event
                })
            });
            let mut count = 0;
            for event in ready.take(most as usize) {
                self.tracee
                    .put(list + count * size_of::<epoll_event>() as u64, event);
                count += 1;
            }
            count
        };
        Ok(until_ready(limit, report).await)
    }
}
