//! While the pool must survive what happens, the guests are as strict as Linux: they accept only a pause.

use std::rc::Rc;
use std::time::Duration;

use simulated_kernel::{note, now, sleep};

use super::Guests;
use super::disk::{Disk, Excuse};
use super::initiator::{Answer, Refusal};
use crate::world::World;

/// The default timeout of a SCSI or NVMe command in Linux.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// No read or write takes longer while one part is sick, and its partner is healthy.
pub const BESIDE_A_SICK_PART: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The guests are strict until this is dropped.
#[must_use]
pub struct Strict(Rc<Guests>);

pub fn be_strict(world: &World) -> Strict {
    accept_pauses_up_to(world, LONGEST_PAUSE)
}

/// As [`be_strict`], while at most one part is sick.
pub fn be_impatient(world: &World) -> Strict {
    accept_pauses_up_to(world, BESIDE_A_SICK_PART)
}

fn accept_pauses_up_to(world: &World, longest: Duration) -> Strict {
    note("the guests are strict");
    let guests = Guests::of(world);
    assert!(guests.strict_since.replace(Some(now())).is_none());
    guests.longest_pause.set(longest);
    Strict(guests)
}

impl Drop for Strict {
    fn drop(&mut self) {
        self.0.strict_since.set(None);
    }
}

impl Disk {
    /// Whether the guests have been strict with this volume since `time`.
    fn is_strict_since(&self, time: Duration) -> bool {
        !self.has_excuse(Excuse::Unserved)
            && self.guests.strict_since.get().is_some_and(|it| it <= time)
    }

    /// Whether a request that was sent at this time must not get this answer, unless its guest is being fenced.
    pub(super) fn is_forbidden(&self, refusal: &Refusal, sent: Duration) -> bool {
        match refusal {
            Refusal::NoAnswer | Refusal::NotReady | Refusal::Conflict => false,
            Refusal::NoSpace if self.has_excuse(Excuse::NoSpace) => false,
            _ => self.is_strict_since(sent),
        }
    }

    /// A strict guest repeats a request until it has an answer for its application. Any other tries it once.
    pub(super) async fn repeat<T>(
        &self,
        guest: usize,
        request: impl AsyncFn() -> Answer<T>,
    ) -> Answer<T> {
        let sent = now();
        loop {
            let answer = request().await;
            if !self.is_strict_since(sent) || !self.standing(guest).may_register() {
                return answer;
            }
            if now() - sent > self.guests.longest_pause.get() {
                self.violation(format_args!(
                    "vm{guest} has waited since {sent:.3?}: {:?}",
                    answer.as_ref().err()
                ));
            }
            if !matches!(answer, Err(Refusal::NoAnswer | Refusal::NotReady)) {
                return answer;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
