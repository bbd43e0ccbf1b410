//! Jobs as text for people.

use api::model::{Job, JobStatus};
use api::size::HumanSize;

use crate::output::{fields, names, table};
use crate::progress::{duration, job_word, rounded};

pub(super) fn list(jobs: &[Job]) -> String {
    let (finished, current): (Vec<&Job>, Vec<&Job>) =
        jobs.iter().partition(|job| job.ended.is_some());
    match finished.is_empty() {
        true => current_table(&current),
        false => format!(
            "{}\n\n{}",
            current_table(&current),
            finished_table(&finished)
        ),
    }
}

/// The finished ones among `jobs`, which has the newest first. The parts of a device's job, or of work on slabs, share a row if
/// they have the same result and no more than a minute lies between them.
pub(super) fn combine_finished(jobs: Vec<Job>) -> Vec<Job> {
    let mut rows: Vec<Job> = Vec::new();
    for mut job in jobs {
        let Some(ended) = job.ended else { continue };
        let of_slab =
            pool_model::StoreKind::slab_in_name(&job.volume).map(|_| Job::THIN_VOLUMES.to_owned());
        if let Some(name) = job.device.clone().or(of_slab) {
            (job.volume, job.combined) = (name, true);
        }
        let row = rows.iter_mut().rfind(|it| {
            it.combined
                && job.combined
                && (&it.volume, it.job, it.state) == (&job.volume, job.job, job.state)
                && it
                    .started
                    .is_some_and(|started| started.duration_since(ended).as_secs() <= 60)
        });
        match row {
            Some(row) => row.started = row.started.min(job.started),
            None => rows.push(job),
        }
    }
    rows
}

fn finished_table(jobs: &[&Job]) -> String {
    let time = |time: Option<jiff::Timestamp>| {
        time.map_or("-".to_owned(), |time| {
            time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
        })
    };
    let rows = jobs.iter().map(|job| {
        let took = job
            .ended
            .zip(job.started)
            .map(|(ended, started)| ended.duration_since(started).as_secs());
        vec![
            job.volume.clone(),
            job_word(job.job.as_str()).to_owned(),
            time(job.started),
            time(job.ended),
            took.and_then(|took| u64::try_from(took).ok())
                .map_or("-".to_owned(), duration),
            job.reason.as_ref().map_or_else(
                || job.state.to_string(),
                |why| format!("{}: {why}", job.state),
            ),
        ]
    });
    table(
        &["NAME", "JOB", "STARTED", "ENDED", "TOOK", "RESULT"],
        &[4],
        rows,
    )
}

fn current_table(jobs: &[&Job]) -> String {
    if jobs.is_empty() {
        return "no jobs".to_owned();
    }
    let rows = jobs.iter().map(|job| {
        vec![
            job.volume.clone(),
            job_word(job.job.as_str()).to_owned(),
            job.exact_state().to_string(),
            format!("{}%", job.percent),
            HumanSize(job.total_bytes).to_string(),
            rate_text(job),
            job.eta_s.map_or("-".to_owned(), duration),
            names(&job.to),
        ]
    });
    let mut text = table(
        &["NAME", "JOB", "STATE", "DONE", "OF", "RATE", "LEFT", "TO"],
        &[3, 4, 5, 6],
        rows,
    );
    let mut queued = std::collections::BTreeMap::<&str, usize>::new();
    for what in jobs.iter().filter_map(|job| job.waits_for.as_deref()) {
        *queued.entry(what).or_default() += 1;
    }
    for (what, count) in queued {
        text.push_str(&format!("\n{count} queued, waiting for {what}"));
    }
    text
}

fn rate_text(job: &Job) -> String {
    job.rate_bytes_per_second.map_or("-".to_owned(), |rate| {
        format!("{}/s", HumanSize(rounded(rate)))
    })
}

/// A job in one line, for `volume show`.
pub fn in_words(job: &Job) -> String {
    let mut text = format!(
        "{}, {}, {}%",
        job_word(job.job.as_str()),
        job.exact_state(),
        job.percent
    );
    if job.state == JobStatus::Running && job.rate_bytes_per_second.is_some() {
        text.push_str(&format!(", {}", rate_text(job)));
    }
    if let Some(eta_s) = job.eta_s {
        text.push_str(&format!(", {} left", duration(eta_s)));
    }
    if let Some(reason) = &job.reason {
        text.push_str(&format!(": {reason}"));
    }
    text
}

/// The first few jobs, as fields of a status.
pub fn first_rows(jobs: &[Job]) -> Vec<(&'static str, String)> {
    const SHOWN: usize = 3;
    let mut jobs = Vec::from_iter(jobs);
    jobs.sort_by_key(|job| (!job.combined, job.waits_for.is_some()));
    let mut lines = Vec::from_iter(
        jobs.iter()
            .take(SHOWN)
            .map(|job| format!("{}: {}", job.volume, in_words(job))),
    );
    if jobs.len() > SHOWN {
        lines.push(format!(
            "and {} more: 'ringfence job list'",
            jobs.len() - SHOWN
        ));
    }
    crate::output::under("Jobs", lines)
}

pub(super) fn describe(job: &Job) -> String {
    let limit = job.limit_bytes_per_second.map_or_else(
        || "none (yields to initiator I/O)".to_owned(),
        |limit| format!("{}/s", HumanSize(limit)),
    );
    let mut rows = vec![
        (
            if job.combined { "Name" } else { "Volume" },
            job.volume.clone(),
        ),
        ("Job", job_word(job.job.as_str()).to_owned()),
        ("ID", job.id.clone()),
        ("State", job.exact_state().to_string()),
    ];
    rows.extend((!job.with.is_empty()).then(|| ("With", names(&job.with))));
    rows.extend(job.waits_for.iter().map(|what| ("Waits for", what.clone())));
    rows.extend(job.reason.iter().map(|reason| ("Why", reason.clone())));
    rows.extend(job.without_copy.iter().map(|range| {
        let text = format!("{} bytes at {}", range.length_bytes, range.offset_bytes);
        ("Without copy", text)
    }));
    rows.extend(job.device.iter().map(|device| ("Device", device.clone())));
    rows.extend([
        ("To", names(&job.to)),
        (
            "Done",
            format!(
                "{} of {} ({}%)",
                HumanSize(job.done_bytes),
                HumanSize(job.total_bytes),
                job.percent
            ),
        ),
        ("Rate", rate_text(job)),
        ("Limit", limit),
        ("Left", job.eta_s.map_or("-".to_owned(), duration)),
    ]);
    fields(&rows)
}

#[cfg(test)]
mod tests {
    use api::model::JobKind;

    use super::*;

    fn job() -> Job {
        Job {
            volume: "shared".to_owned(),
            id: "4f".to_owned(),
            job: JobKind::Replace,
            device: Some("d1".to_owned()),
            to: vec!["d3".to_owned()],
            with: Vec::new(),
            state: JobStatus::Running,
            reason: None,
            combined: false,
            without_copy: Vec::new(),
            warnings: Vec::new(),
            done_bytes: 5 << 30,
            total_bytes: 20 << 30,
            percent: 25,
            rate_bytes_per_second: Some(512 << 20),
            limit_bytes_per_second: None,
            eta_s: Some(30),
            waits_for: None,
            started: None,
            ended: None,
        }
    }

    #[test]
    fn jobs_in_words() {
        let stalled = Job {
            state: JobStatus::Stalled,
            reason: Some("device d1 is missing".to_owned()),
            rate_bytes_per_second: None,
            eta_s: None,
            ..job()
        };
        let text = [
            list(&[job(), stalled.clone()]),
            in_words(&job()),
            in_words(&stalled),
            describe(&job()),
        ];
        insta::assert_snapshot!(text.join("\n\n"), @r"
        NAME    JOB      STATE    DONE      OF       RATE  LEFT  TO
        shared  replace  running   25%  20 GiB  512 MiB/s  0:30  d3
        shared  replace  stalled   25%  20 GiB          -     -  d3

        replace, running, 25%, 512 MiB/s, 0:30 left

        replace, stalled, 25%: device d1 is missing

        Volume  shared
        Job     replace
        ID      4f
        State   running
        Device  d1
        To      d3
        Done    5 GiB of 20 GiB (25%)
        Rate    512 MiB/s
        Limit   none (yields to initiator I/O)
        Left    0:30
        ");
    }

    #[test]
    fn queued_and_finished_jobs_in_words() {
        let at = |second| jiff::Timestamp::from_second(second).ok();
        let queued = Job {
            waits_for: Some("a place".to_owned()),
            ..job()
        };
        let failed = Job {
            state: JobStatus::Failed,
            reason: Some("why".to_owned()),
            started: at(0),
            ended: at(75),
            ..job()
        };
        insta::assert_snapshot!(list(&[queued, failed]), @r"
        NAME    JOB      STATE   DONE      OF       RATE  LEFT  TO
        shared  replace  queued   25%  20 GiB  512 MiB/s  0:30  d3
        1 queued, waiting for a place

        NAME    JOB      STARTED                  ENDED                    TOOK  RESULT
        shared  replace  1970-01-01 00:00:00 UTC  1970-01-01 00:01:15 UTC  1:15  failed: why
        ");
    }
}
