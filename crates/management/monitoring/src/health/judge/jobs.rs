//! Stalled and paused jobs that the findings about their volumes do not already cover.

use std::time::Duration;

use api::health::Level;
use api::model::{Job, JobKind, JobStatus, Volume};

use super::{Facts, Finding, of_volume};

/// The grace period for a stalled job that moves or copies a volume. Such a job may stall briefly, for example while space is
/// being freed.
const BRIEF_STALL: Duration = Duration::from_secs(10);

/// Changes the advice for a dead device that is being replaced already.
pub(super) fn with_replacement(finding: Finding, facts: &Facts) -> Finding {
    let Some(("device-failed" | "device-missing", device)) = finding.id.split_once(':') else {
        return finding;
    };
    let of_volumes = facts.volumes.iter().filter_map(|it| it.job.as_ref());
    let mut jobs = of_volumes.chain(&facts.more_jobs);
    let is_replaced =
        jobs.any(|it| it.job == JobKind::Replace && it.device.as_deref() == Some(device));
    match is_replaced {
        true => finding.advise(
            "it is being replaced; 'ringfence job list' shows the jobs and what they wait for",
        ),
        false => finding,
    }
}

/// Reports a stalled job that moves or copies a volume, if the volume has no other finding.
pub(super) fn stalled_move(volume: &Volume) -> Option<Finding> {
    use JobKind::{AddMirror, Evacuate, Migrate, Replace};
    let job = volume.job.as_ref()?;
    let is_move = matches!(job.job, AddMirror | Evacuate | Migrate | Replace);
    let finding = held_up(job).filter(|_| is_move && of_volume(volume).next().is_none())?;
    Some(finding.after(BRIEF_STALL))
}

pub(super) fn held_up(job: &Job) -> Option<Finding> {
    let (volume, kind) = (&job.volume, job.job);
    let subject = format!("{volume}:{kind}");
    match (job.state, kind) {
        (JobStatus::Stalled, JobKind::Clone | JobKind::Rollback) => None,
        (JobStatus::Stalled, _) => {
            let reason = job.reason.as_deref().unwrap_or("the reason is not known");
            let what = format!("the {kind} job of volume {volume} has stalled: {reason}");
            let advice = "it is retried automatically; look at 'ringfence device list'";
            Some(Finding::new("job-stalled", &subject, Level::Warning, what).advise(advice))
        }
        // These pauses matter, because the volume lacks redundancy or is unusable until the job ends.
        (JobStatus::Paused, JobKind::Resync | JobKind::Rollback | JobKind::Receive) => {
            let what = format!("the {kind} job of volume {volume} is paused");
            let advice = format!(
                "'{}'",
                advice::command!("job resume {} --job {}", volume, kind)
            );
            Some(Finding::new("job-paused", &subject, Level::Warning, what).advise(advice))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_not_advised_twice() {
        let job = serde_json::json!({
            "volume": "v", "id": "1", "job": "replace", "device": "d1", "to": [], "state": "queued",
            "done_bytes": 0, "total_bytes": 1, "percent": 0,
        });
        let facts = Facts {
            more_jobs: vec![serde_json::from_value(job).unwrap()],
            ..Facts::default()
        };
        let advice = |device: &str| {
            let failed = Finding::new("device-failed", device, Level::Warning, String::new());
            with_replacement(failed, &facts).advice
        };
        assert!(advice("d1").unwrap().contains("being replaced"));
        assert_eq!(advice("d2"), None);
    }

    #[test]
    fn only_a_job_that_matters_is_a_problem() {
        let what = |kind: &str, state: &str| {
            let fields = serde_json::json!({
                "volume": "v", "id": "1", "job": kind, "to": [], "state": state, "reason": "d1 is missing",
                "done_bytes": 0, "total_bytes": 1, "percent": 0,
            });
            held_up(&serde_json::from_value(fields).unwrap()).map(|finding| finding.what)
        };
        assert_eq!(
            what("zero", "stalled").unwrap(),
            "the zero job of volume v has stalled: d1 is missing"
        );
        assert_eq!(
            what("rollback", "paused").unwrap(),
            "the rollback job of volume v is paused"
        );
        assert_eq!(
            [what("verify", "paused"), what("resync", "queued")],
            [None, None]
        );
    }
}
