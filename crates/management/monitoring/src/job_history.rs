//! The jobs that have finished, from the event log. So the list survives a restart, and has the jobs of other servers too.

use std::collections::BTreeMap;
use std::io;

use api::events::service::ServiceEvent;
use api::events::{Event, LogEntry};
use api::model::{Job, JobKind, JobStatus};
use api::names::tenant;
use event_log::Query;
use event_log::reader::Reader;
use event_log::writer::EventLog;
use jiff::Timestamp;
use volume_manager::pool::keeper::PoolEvent;

/// How many finished jobs are listed.
const LISTED: usize = 1000;
const KINDS: [&str; 7] = [
    "job-started",
    "job-done",
    "job-cancelled",
    "job-failed",
    "resync",
    "tenant-deleted",
    "volume-renamed",
];

/// The jobs that finished last, newest first.
///
/// # Errors
/// The log cannot be read.
pub fn finished_jobs(log: &EventLog) -> io::Result<Vec<Job>> {
    let mut query = Query::default();
    query.selection.filter.kinds = KINDS.map(str::to_owned).into();
    // Read many more events than jobs are listed. Each job has a start and an end event, and thousands of jobs may have been
    // started together.
    query.selection.last = Some(10 * LISTED);
    log.settle();
    let mut history = History::default();
    Reader::of(log.directory(), log.limits().rotated_files, query).poll(|entry| {
        history.note(entry);
        Ok::<(), io::Error>(())
    })?;
    Ok(history.finished.into_iter().rev().take(LISTED).collect())
}

#[derive(Default)]
struct Start {
    time: Option<Timestamp>,
    device: Option<String>,
    to: Vec<String>,
}

#[derive(Default)]
struct History {
    /// The jobs that have started and not ended. The log has no job IDs, so an end is matched to its start by volume and kind.
    started: BTreeMap<(String, JobKind), Start>,
    finished: Vec<Job>,
}

impl History {
    fn note(&mut self, entry: LogEntry) {
        let event = match entry.event {
            Event::Pool(told) => told.event,
            // A later tenant with the same name must not see these jobs.
            Event::Service(ServiceEvent::TenantDeleted { tenant: gone, .. }) => {
                return self
                    .finished
                    .retain(|job| tenant::of(&job.volume) != Some(&gone));
            }
            Event::VolumeRenamed { volume, name, .. } => {
                let moved = Vec::from_iter(self.started.extract_if(.., |(of, _), _| *of == volume));
                return self.started.extend(
                    moved
                        .into_iter()
                        .map(|((_, kind), start)| ((name.clone(), kind), start)),
                );
            }
            _ => return,
        };
        let (volume, job, state, reason) = match event {
            PoolEvent::JobStarted {
                volume,
                job,
                device,
                to,
                ..
            } => return self.start(volume, job.into(), entry.time, device, to),
            PoolEvent::ResyncStarted { volume, .. } => {
                return self.start(volume, JobKind::Resync, entry.time, None, Vec::new());
            }
            PoolEvent::ResyncDone { volume } => (volume, JobKind::Resync, JobStatus::Done, None),
            PoolEvent::JobDone { volume, job, .. } => (volume, job.into(), JobStatus::Done, None),
            PoolEvent::JobCancelled { volume, job, .. } => {
                (volume, job.into(), JobStatus::Cancelled, None)
            }
            PoolEvent::JobFailed {
                volume,
                job,
                reason,
                ..
            } => (volume, job.into(), JobStatus::Failed, Some(reason)),
            _ => return,
        };
        let start = self
            .started
            .remove(&(volume.clone(), job))
            .unwrap_or_default();
        self.finished.push(Job {
            volume,
            id: String::new(),
            job,
            device: start.device,
            to: start.to,
            with: Vec::new(),
            state,
            reason,
            waits_for: None,
            combined: false,
            without_copy: Vec::new(),
            warnings: Vec::new(),
            done_bytes: 0,
            total_bytes: 0,
            percent: if state == JobStatus::Done { 100 } else { 0 },
            rate_bytes_per_second: None,
            limit_bytes_per_second: None,
            eta_s: None,
            started: start.time,
            ended: Some(entry.time),
        });
    }

    fn start(
        &mut self,
        volume: String,
        kind: JobKind,
        time: Timestamp,
        device: Option<String>,
        to: Vec<String>,
    ) {
        let key = (volume, kind);
        // Only send jobs can overlap on one volume. An end cannot be matched with its start then, so no start time is shown.
        let overlaps = kind == JobKind::Send && self.started.contains_key(&key);
        let time = (!overlaps).then_some(time);
        self.started.insert(key, Start { time, device, to });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn starts_and_ends_are_paired() {
        let events = [
            json!({"event": "job-started", "volume": "v", "job": "migrate", "to": ["d1"]}),
            json!({"event": "resync-started", "volume": "v", "size_bytes": 1}),
            json!({"event": "job-started", "volume": "v", "job": "send", "to": []}),
            json!({"event": "job-started", "volume": "v", "job": "send", "to": []}),
            json!({"event": "resync-done", "volume": "v"}),
            json!({"event": "job-failed", "volume": "v", "job": "send", "reason": "gone"}),
            json!({"event": "job-done", "volume": "acme/w", "job": "clone"}),
            json!({"event": "volume-renamed", "volume": "v", "name": "x", "by": {"uid": 0, "pid": 9}}),
            json!({"event": "job-cancelled", "volume": "x", "job": "migrate"}),
            json!({"event": "tenant-deleted", "tenant": "acme", "by": {"uid": 0, "pid": 9}}),
        ];
        let mut history = History::default();
        for (second, mut event) in (0..).zip(events) {
            event["sequence"] = json!(second);
            event["time"] = json!(Timestamp::from_second(second).unwrap());
            history.note(serde_json::from_value(event).unwrap());
        }
        let line = |job: &Job| {
            let [started, ended] =
                [job.started, job.ended].map(|time| time.map(Timestamp::as_second));
            format!(
                "{} {} {started:?} {ended:?} {:?} {:?}",
                job.job, job.state, job.to, job.reason
            )
        };
        let expected = [
            "resync done Some(1) Some(4) [] None",
            "send failed None Some(5) [] Some(\"gone\")",
            "migrate cancelled Some(0) Some(8) [\"d1\"] None",
        ];
        assert_eq!(
            history.finished.iter().map(line).collect::<Vec<_>>(),
            expected
        );
    }
}
