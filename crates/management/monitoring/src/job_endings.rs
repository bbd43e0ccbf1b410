//! The outcomes of recently ended jobs, for commands such as `job wait`.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use api::model::{JobEnd, JobKind, JobOutcome};
use api::protocol::JobChoice;
use uuid::Uuid;

/// How many ended jobs are remembered.
const REMEMBERED: usize = 1024;

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The job has completed.
    Done,
    /// The job was cancelled.
    Cancelled,
    /// Its volume was deleted.
    VolumeDeleted,
    /// It failed for this reason.
    Failed(String),
}

/// A job that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The job's ID.
    pub id: Uuid,
    /// The current name of the job's volume. Empty if the volume was deleted since.
    pub volume: String,
    /// The kind of job.
    pub job: JobKind,
    /// How it ended.
    pub ending: Ending,
}

/// The most recently ended jobs, the oldest first.
#[derive(Debug, Default)]
pub struct Endings(Mutex<VecDeque<Ended>>);

impl Endings {
    /// Records that a job has ended.
    pub fn note(&self, ended: Ended) {
        let mut endings = self.lock();
        if endings.len() >= REMEMBERED {
            endings.pop_front();
        }
        endings.push_back(ended);
    }

    /// How the job `id` ended. `None` if it has not ended, or is no longer remembered.
    pub fn of(&self, id: Uuid) -> Option<Ended> {
        self.lock()
            .iter()
            .rev()
            .find(|ended| ended.id == id)
            .cloned()
    }

    /// The most recently ended job of `volume` that `choice` allows. A job of a kind that
    /// [`job wait` prefers](JobKind::is_awaited) is returned even if a job of another kind has ended later.
    pub fn last_of(&self, volume: &str, choice: JobChoice<'_>) -> Option<Ended> {
        let endings = self.lock();
        let found = endings.iter().rev().filter(|ended| {
            ended.volume == volume && choice.allows(ended.job, &ended.id.to_string())
        });
        found.min_by_key(|ended| !ended.job.is_awaited()).cloned()
    }

    /// Records that the volume `old` was renamed to `new`. An empty `new` means that it was deleted.
    pub fn renamed(&self, old: &str, new: &str) {
        for ended in self.lock().iter_mut().filter(|ended| ended.volume == old) {
            new.clone_into(&mut ended.volume);
        }
    }

    /// Ignores poisoning, because no change leaves the list half done.
    fn lock(&self) -> MutexGuard<'_, VecDeque<Ended>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Ended> for JobEnd {
    fn from(ended: Ended) -> Self {
        let (outcome, reason) = match ended.ending {
            Ending::Done => (JobOutcome::Done, None),
            Ending::Cancelled => (JobOutcome::Cancelled, None),
            Ending::VolumeDeleted => (
                JobOutcome::Unknown,
                Some("the volume was deleted".to_owned()),
            ),
            Ending::Failed(reason) => (JobOutcome::Failed, Some(reason)),
        };
        Self {
            volume: ended.volume,
            job: ended.job,
            outcome,
            reason,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_endings_are_remembered() {
        let endings = Endings::default();
        let id = Uuid::from_u128;
        let ended = |number, volume: &str, ending| Ended {
            id: id(number),
            volume: volume.to_owned(),
            job: JobKind::Migrate,
            ending,
        };
        for number in 0..2000 {
            endings.note(ended(number, "v", Ending::Done));
        }
        endings.note(ended(7, "w", Ending::Cancelled));
        let of = |number| endings.of(id(number)).map(|ended| ended.ending);
        assert_eq!(of(0), None);
        assert_eq!(of(1999), Some(Ending::Done));
        assert_eq!(of(7), Some(Ending::Cancelled));
        assert_eq!(endings.0.lock().unwrap().len(), REMEMBERED);
        endings.renamed("v", "x");
        let last = |volume| {
            endings
                .last_of(volume, JobChoice(None))
                .map(|ended| ended.id)
        };
        assert_eq!(last("v"), None);
        assert_eq!((last("x"), last("w")), (Some(id(1999)), Some(id(7))));
    }
}
