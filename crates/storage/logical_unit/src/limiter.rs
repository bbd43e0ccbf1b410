//! Rate limits of a volume or of a tenant.
//!
//! A command may start when the commands before it are paid for, and is then charged itself. So a large command never waits for
//! more credit than there can be. Nothing is charged for a command that is refused while it waits, so the backlog of a fenced
//! initiator does not slow down the survivors.
//!
//! A heartbeat waits only for earlier heartbeats. It is charged like any command, so the others make up for it. While
//! another command waits, heartbeats get only half of the limit. Otherwise a stream of them would starve that command.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use volume_manager::config::Limits;

/// How much unused time is credited. It lets short bursts pass, and makes up for timers that are late.
const CREDIT: Duration = Duration::from_millis(50);

/// The most that is charged for the size of a deallocation. A guest discards a whole disk when it formats it, and would time out.
const DEALLOCATION_MAX: Duration = Duration::from_millis(500);
/// A deallocation is charged as if the limit were at least this, in bytes per second: a guest splits it into many commands.
const DEALLOCATION_RATE: NonZeroU64 = NonZeroU64::MIN.saturating_add((8 << 30) - 1);

/// What a command is charged, apart from counting as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// It reads or writes this many bytes.
    Transfer(u64),
    /// It compares and writes one block, with this many bytes. ESXi gives such a heartbeat up after 8 s.
    Heartbeat(u64),
    /// It deallocates this many bytes.
    Deallocation(u64),
}

/// The arithmetic, without a clock.
#[derive(Debug, Default)]
struct Account {
    limits: Limits,
    /// When the commands and the bytes that were charged are paid for.
    paid: [Option<Instant>; 2],
    /// The same for the heartbeats alone.
    heartbeats_paid: [Option<Instant>; 2],
}

impl Account {
    /// Charges a command, or says how long it has to wait. `overtakes` is for a heartbeat that passes a waiting command.
    fn take(&mut self, cost: Cost, now: Instant, overtakes: bool) -> Result<(), Duration> {
        let is_heartbeat = matches!(cost, Cost::Heartbeat(_));
        let owed = if is_heartbeat {
            self.heartbeats_paid
        } else {
            self.paid
        };
        if let Some(paid) = owed.into_iter().flatten().max().filter(|paid| *paid > now) {
            return Err(paid - now);
        }
        let time = |amount: u64, rate: NonZeroU64| {
            Duration::from_nanos(
                u64::try_from(u128::from(amount) * 1_000_000_000 / u128::from(rate.get()))
                    .unwrap_or(u64::MAX),
            )
        };
        let times = [
            self.limits.iops.map(|rate| time(1, rate)),
            self.limits.bytes_per_second.map(|rate| match cost {
                Cost::Transfer(bytes) | Cost::Heartbeat(bytes) => time(bytes, rate),
                Cost::Deallocation(bytes) => {
                    time(bytes, rate.max(DEALLOCATION_RATE)).min(DEALLOCATION_MAX)
                }
            }),
        ];
        let earliest = now.checked_sub(CREDIT).unwrap_or(now);
        let charge = |account: &mut [Option<Instant>; 2]| {
            for (paid, time) in account.iter_mut().zip(times) {
                // At most 585 years are added, to a time that is at most as far in the future.
                *paid = time.map(|time| paid.unwrap_or(earliest).max(earliest) + time);
            }
        };
        charge(&mut self.paid);
        if is_heartbeat {
            charge(&mut self.heartbeats_paid);
        }
        if overtakes {
            charge(&mut self.heartbeats_paid);
        }
        Ok(())
    }
}

/// The limits of one volume, or of all volumes of a tenant.
#[derive(Debug, Default)]
pub struct Limiter {
    is_on: AtomicBool,
    account: Mutex<Account>,
    /// Held by the one command that waits for the time. The others wait for it, in the order of their arrival.
    queue: async_lock::Mutex<()>,
    /// The same for heartbeats.
    heartbeats: async_lock::Mutex<()>,
    waited_ns: AtomicU64,
    /// The write data of the commands that are set aside. Only the limiter of a target node counts it.
    pub(crate) aside_bytes: AtomicUsize,
}

impl Limiter {
    /// Changes the limits. What is owed under the old ones is forgotten.
    pub fn set(&self, limits: Limits) {
        let mut account = self.account.lock();
        if account.limits != limits {
            *account = Account {
                limits,
                ..Account::default()
            };
            self.is_on.store(!limits.is_empty(), Relaxed);
        }
    }

    /// The limits in force.
    pub fn limits(&self) -> Limits {
        self.account.lock().limits
    }

    /// Whether it has a limit.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Charges a command that starts at the time `now`.
    ///
    /// # Errors
    /// It must not start yet, and should try again after this time.
    pub fn take(&self, cost: Cost, now: Instant) -> Result<(), Duration> {
        let overtakes = matches!(cost, Cost::Heartbeat(_)) && self.queue.try_lock().is_none();
        self.account.lock().take(cost, now, overtakes)
    }

    /// The queue in which a command with this cost waits.
    pub(crate) fn queue(&self, cost: Cost) -> &async_lock::Mutex<()> {
        match cost {
            Cost::Heartbeat(_) => &self.heartbeats,
            Cost::Transfer(_) | Cost::Deallocation(_) => &self.queue,
        }
    }

    pub(crate) fn note_wait(&self, time: Duration) {
        self.waited_ns
            .fetch_add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    /// For how long it has held commands back.
    pub fn waited(&self) -> Duration {
        Duration::from_nanos(self.waited_ns.load(Relaxed))
    }

    /// Starts [`Limiter::waited`] at zero again.
    pub fn forget_waits(&self) {
        self.waited_ns.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(random::tries(256, 32)))]

        /// The oracle only adds up what has started.
        #[test]
        fn a_greedy_client_gets_its_limit_and_no_more(
            iops in 10..5_000_u64,
            rate in 1_u64 << 20..1 << 30,
            sizes in prop::collection::vec(0..1_u64 << 20, 1..20),
            late_us in 0..20_000_u64,
        ) {
            let limits = Limits { iops: NonZeroU64::new(iops), bytes_per_second: NonZeroU64::new(rate) };
            let mut account = Account { limits, ..Account::default() };
            let (start, mut elapsed) = (Instant::now(), Duration::ZERO);
            let (mut commands, mut bytes, mut slowest) = (0, 0, 0.0);
            while elapsed.as_secs() < 20 {
                let size = sizes[commands % sizes.len()];
                match account.take(Cost::Transfer(size), start + elapsed, false) {
                    Err(wait) => elapsed += wait + Duration::from_micros(late_us),
                    Ok(()) => {
                        let allowed = (elapsed + CREDIT).as_secs_f64() * 1.001;
                        prop_assert!(commands as f64 <= allowed * iops as f64 && bytes as f64 <= allowed * rate as f64);
                        (commands, bytes) = (commands + 1, bytes + size);
                        slowest += (1.0 / iops as f64).max(size as f64 / rate as f64);
                    }
                }
            }
            prop_assert!(slowest >= 19.9, "only the work of {slowest} s has started");
        }
    }

    #[test]
    fn heartbeats_pass_a_debt_but_are_limited_and_charged() {
        let (limiter, now) = (Limiter::default(), Instant::now());
        limiter.set(Limits {
            iops: None,
            bytes_per_second: NonZeroU64::new(1024),
        });
        let seconds = |count| Err(Duration::from_secs(count) - CREDIT);
        assert_eq!(limiter.take(Cost::Transfer(60 * 1024), now), Ok(()));
        assert_eq!(limiter.take(Cost::Heartbeat(1024), now), Ok(()));
        assert_eq!(limiter.take(Cost::Heartbeat(1024), now), seconds(1));
        assert_eq!(limiter.take(Cost::Transfer(512), now), seconds(61));
    }

    #[test]
    fn a_stream_of_heartbeats_does_not_starve_a_waiting_command() {
        let (limiter, begun) = (Limiter::default(), Instant::now());
        limiter.set(Limits {
            iops: NonZeroU64::new(10),
            bytes_per_second: None,
        });
        let write = Cost::Transfer(512);
        assert_eq!(limiter.take(write, begun), Ok(()));
        let _waiting = limiter.queue(write).try_lock().unwrap();
        let started = (0..1000).find(|ms| {
            let now = begun + Duration::from_millis(*ms);
            while limiter.take(Cost::Heartbeat(1024), now).is_ok() {}
            limiter.take(write, now).is_ok()
        });
        assert!(started.is_some());
    }

    #[test]
    fn a_discard_in_many_commands_costs_no_more_than_in_one() {
        let (limiter, begun) = (Limiter::default(), Instant::now());
        limiter.set(Limits {
            iops: None,
            bytes_per_second: NonZeroU64::new(1 << 20),
        });
        let mut now = begun;
        for _ in 0..32 {
            while let Err(wait) = limiter.take(Cost::Deallocation(128 << 20), now) {
                now += wait;
            }
        }
        assert!(now - begun <= DEALLOCATION_MAX);
    }

    #[test]
    fn discarding_a_disk_does_not_stop_its_guest() {
        let (limiter, now) = (Limiter::default(), Instant::now());
        limiter.set(Limits {
            iops: None,
            bytes_per_second: NonZeroU64::new(1 << 20),
        });
        assert_eq!(limiter.take(Cost::Deallocation(1 << 40), now), Ok(()));
        assert_eq!(
            limiter.take(Cost::Transfer(512), now),
            Err(DEALLOCATION_MAX - CREDIT)
        );
        limiter.set(Limits::default());
        assert_eq!(limiter.take(Cost::Transfer(512), now), Ok(()));
    }
}
