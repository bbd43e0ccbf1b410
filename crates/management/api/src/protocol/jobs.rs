//! The arguments of the commands on jobs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::model::{Job, JobKind};

/// Which jobs are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JobScope {
    /// The jobs of all kinds that have not ended.
    Current,
    /// Those, and then the jobs that finished last, newest first.
    All,
}

/// Which of a volume's jobs a request means. This is its argument `job`.
#[derive(Clone, Copy, Debug)]
pub struct JobChoice<'a>(pub Option<&'a str>);

impl JobChoice<'_> {
    /// The argument that means a job of any kind.
    pub const ANY: &'static str = "any";

    /// Whether a job with this kind and ID may be meant.
    pub fn allows(self, kind: JobKind, id: &str) -> bool {
        match self.0 {
            None => kind.is_basic(),
            Some("add-copy") => kind == JobKind::AddMirror,
            Some(word) => [Self::ANY, kind.as_str(), id].contains(&word),
        }
    }

    /// The job that is meant among those of one volume: the first of a basic kind, or else the first that the volume depends on.
    ///
    /// # Errors
    /// With `must_be_clear`, if there is no job of a basic kind and several others could be meant.
    pub fn among(self, mut jobs: Vec<Job>, must_be_clear: bool) -> Result<Option<Job>, Failure> {
        jobs.retain(|job| self.allows(job.job, &job.id));
        jobs.sort_by_key(|job| (!job.job.is_basic(), !job.job.is_awaited()));
        if let [first, _, ..] = &jobs[..]
            && must_be_clear
            && !first.job.is_basic()
        {
            let all = jobs.iter().map(|job| format!("{} ({})", job.job, job.id));
            let all = all.collect::<Vec<_>>().join(", ");
            return Err(
                Failure::usage(format!("volume {} has several jobs: {all}", first.volume))
                    .advise("name one by its kind or its ID with --job"),
            );
        }
        Ok(jobs.into_iter().next().map(|job| self.shown(job)))
    }

    /// The job as the sender of the request can read it.
    pub fn shown(self, job: Job) -> Job {
        match self.0 {
            Some(_) => job,
            None => job.for_every_client(),
        }
    }
}

/// How many jobs run at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobLimit {
    /// The number of jobs, for the whole pool.
    pub limit: u16,
}

impl JobLimit {
    /// The highest limit.
    pub const MAX: u16 = 64;

    /// Checks a limit.
    ///
    /// # Errors
    /// It is not from 1 to [`JobLimit::MAX`].
    pub fn check(limit: u16) -> Result<(), Failure> {
        match (1..=Self::MAX).contains(&limit) {
            true => Ok(()),
            false => Err(Failure::usage(format!(
                "the limit of jobs must be from 1 to {}",
                Self::MAX
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_means_one_of_several_jobs() {
        let job = |kind: &str, id: &str| -> Job {
            let fields = serde_json::json!({
                "volume": "v", "id": id, "job": kind, "to": [], "state": "queued", "waits_for": "a place",
                "done_bytes": 0, "total_bytes": 1, "percent": 0,
            });
            serde_json::from_value(fields).unwrap()
        };
        let all = [
            job("migrate", "m"),
            job("send", "s1"),
            job("send", "s2"),
            job("rollback", "r"),
        ];
        let chosen = |word, from: usize, must_be_clear| {
            let job = JobChoice(word).among(all[from..].to_vec(), must_be_clear);
            job.map(|job| job.map_or(String::new(), |job| format!("{} {}", job.id, job.state)))
                .ok()
        };
        assert_eq!(chosen(None, 0, true).unwrap(), "m running");
        assert_eq!(chosen(None, 1, true).unwrap(), "");
        assert_eq!(chosen(Some("any"), 0, true).unwrap(), "m queued");
        assert_eq!(chosen(Some("any"), 1, false).unwrap(), "r queued");
        assert_eq!(chosen(Some("any"), 1, true), None);
        assert_eq!(chosen(Some("send"), 0, true), None);
        assert_eq!(chosen(Some("s2"), 0, true).unwrap(), "s2 queued");
        assert_eq!(chosen(Some("zero"), 0, true).unwrap(), "");
    }
}
