//! `ringfence job ...`, and waiting for the jobs that other commands start.

use api::commands;
use api::failure::{Failure, FailureKind};
use api::model::{Job, JobEnd, JobOutcome, JobStatus};
use api::names::volume_or_store_name;
use api::protocol::{JobAction, JobName};
use api::size::{HumanSize, parse_rate};
use clap::{Args, Subcommand};
use serde_json::json;
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;

use super::Context;
use super::output::{fields, names, table};
use super::progress::{duration, job_word, rounded};

/// The exit code of a process that Ctrl-C has ended, as shells have it.
const INTERRUPTED: i32 = 130;

/// The commands on jobs.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A job is a long-running operation on a volume: a migration, a new copy, or the evacuation or \
replacement of a device. Jobs run in the daemon. A job continues if you end the command that started it, and after a \
restart. A volume has one job at a time.

The daemon starts a 'resync' job automatically when a copy has missed writes. Those jobs are listed here too."
)]
pub enum JobCommand {
    /// List the current jobs
    List,
    /// Show the job of a volume
    Show(VolumeArgs),
    /// Wait for the job of a volume and show its progress
    Wait(VolumeArgs),
    /// Pause the job of a volume
    Pause(VolumeArgs),
    /// Resume the job of a volume
    Resume(VolumeArgs),
    /// Cancel the job of a volume, and leave the volume as it was before
    Cancel(VolumeArgs),
    /// Limit the speed of a job while it runs
    Rate(RateArgs),
}

/// A job by its volume.
#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name)]
    pub volume: String,
}

/// `job rate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence job rate shared 200M      at most 200 MiB per second
  ringfence job rate shared auto      no limit; the job yields to initiator I/O automatically")]
pub struct RateArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name)]
    pub volume: String,
    /// Bytes per second (K, M, G are powers of 1024), or 'auto'
    #[arg(value_parser = rate_or_auto)]
    pub rate: Rate,
}

/// The value of `job rate`: bytes per second, or none for `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate(pub Option<u64>);

fn rate_or_auto(text: &str) -> Result<Rate, String> {
    match text {
        "auto" => Ok(Rate(None)),
        _ => match parse_rate(text) {
            Ok(rate) => Ok(Rate(Some(rate))),
            Err(error) => Err(format!("{error}; 'auto' sets no limit")),
        },
    }
}

/// The options of every command that starts a job.
#[derive(Clone, Debug, Args)]
pub struct StartArgs {
    /// Copy at most this many bytes per second, such as 200M [default: no limit, but yield to initiator I/O]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub rate: Option<u64>,
    /// Return immediately and leave the job running. To wait for it later, run 'ringfence job wait VOLUME'
    #[arg(long)]
    pub detach: bool,
}

/// Carries a job command out.
pub fn run(context: &Context, command: JobCommand) -> Result<(), Failure> {
    match command {
        JobCommand::List => {
            let jobs = context.ask(commands::JobList {})?;
            context.output.show(&jobs, |jobs| list(jobs))
        }
        JobCommand::Show(VolumeArgs { volume }) => {
            let job = context.ask(commands::JobShow { volume })?;
            context.output.show(&job, describe)
        }
        JobCommand::Wait(VolumeArgs { volume }) => {
            let request = commands::JobShow {
                volume: volume.clone(),
            };
            match context.ask(request) {
                Ok(job) => wait(context, &[job]),
                Err(failure) if failure.kind == FailureKind::NotFound => {
                    // It may have ended before anybody waited.
                    let request = commands::JobEnded { volume };
                    let ends = context.ask(request)?;
                    ended(context, &ends)
                }
                Err(failure) => Err(failure),
            }
        }
        JobCommand::Pause(VolumeArgs { volume }) => {
            steer(context, volume, JobAction::Pause, "is paused")
        }
        JobCommand::Resume(VolumeArgs { volume }) => {
            steer(context, volume, JobAction::Resume, "is resumed")
        }
        JobCommand::Cancel(VolumeArgs { volume }) => {
            steer(context, volume, JobAction::Cancel, "is cancelled")
        }
        JobCommand::Rate(RateArgs { volume, rate }) => {
            let limit = rate.0.map_or_else(
                || "has no limit".to_owned(),
                |rate| format!("is limited to {}/s", HumanSize(rate)),
            );
            steer(context, volume, JobAction::Rate(rate.0), &limit)
        }
    }
}

/// Does `action` with the job of `volume`, and says that it `done`.
pub fn steer(
    context: &Context,
    volume: String,
    action: JobAction,
    done: &str,
) -> Result<(), Failure> {
    let job = context.ask(commands::JobControl { volume, action })?;
    context.output.show(&job, |job| {
        format!("{} of {} {done}", job_word(job.job.as_str()), job.volume)
    })
}

/// Goes on after a command has started `jobs`: waits for them, or with `detach` says what was begun.
pub fn started(context: &Context, jobs: &[Job], detach: bool) -> Result<(), Failure> {
    started_or(context, jobs, detach, "nothing to do")
}

/// The same, with what is said where there was nothing to do.
pub fn started_or(
    context: &Context,
    jobs: &[Job],
    detach: bool,
    nothing: &str,
) -> Result<(), Failure> {
    if jobs.is_empty() {
        return context
            .output
            .show(&json!({ "jobs": [] }), |_| nothing.to_owned());
    }
    if !detach {
        return wait(context, jobs);
    }
    context.output.show(&json!({ "jobs": jobs }), |_| {
        let lines: Vec<String> = jobs
            .iter()
            .map(|job| {
                format!(
                    "{} of {} continues in the background; wait for it with: ringfence job wait {}",
                    job_word(job.job.as_str()),
                    job.volume,
                    job.volume
                )
            })
            .collect();
        lines.join("\n")
    })
}

/// Waits for `jobs` and shows how far they are.
pub fn wait(context: &Context, jobs: &[Job]) -> Result<(), Failure> {
    if jobs.is_empty() {
        return context
            .output
            .show(&json!({ "jobs": [] }), |_| "nothing to do".to_owned());
    }
    let volumes: Vec<&str> = jobs.iter().map(|job| job.volume.as_str()).collect();
    let left = format!(
        "{} of {} continues in the background; 'ringfence job list' shows its progress, and 'ringfence job cancel VOLUME' cancels it",
        jobs.first().map_or("it", |job| job_word(job.job.as_str())),
        volumes.join(", ")
    );
    leave_on_interrupt(left.clone())?;
    let request = commands::JobWait {
        jobs: jobs
            .iter()
            .map(|job| JobName {
                volume: job.volume.clone(),
                id: job.id.clone(),
            })
            .collect(),
    };
    let ends = context
        .ask_with_progress(context.connect()?, request)
        .map_err(|failure| match failure.kind {
            FailureKind::Unreachable => {
                failure.advise(format!("once the daemon is running again, {left}"))
            }
            _ => failure,
        })?;
    ended(context, &ends)
}

/// Says that jobs are done, or fails when one is not.
fn ended(context: &Context, ends: &[JobEnd]) -> Result<(), Failure> {
    if let Some(failure) = ends.iter().find_map(not_done) {
        return Err(failure);
    }
    context.output.line(&json!({ "jobs": ends }), || {
        let lines: Vec<String> = ends
            .iter()
            .map(|end| format!("{} of {} done", job_word(end.job.as_str()), end.volume))
            .collect();
        lines.join("\n")
    })
}

fn not_done(end: &JobEnd) -> Option<Failure> {
    let (volume, job) = (&end.volume, job_word(end.job.as_str()));
    match end.outcome {
        JobOutcome::Done => None,
        JobOutcome::Stalled => Some(Failure::failed(format!("{job} of {volume} is stalled: {}", end.reason.as_deref().unwrap_or("the reason is not known"))).advise(match end.job {
            api::model::JobKind::Clone => "'ringfence status' says what to do".to_owned(),
            _ => format!("the job continues automatically once that is fixed ('ringfence device online NAME' brings a device back). To cancel it: ringfence job cancel {volume}"),
        })),
        JobOutcome::Failed => Some(
            Failure::failed(format!(
                "{job} of {volume} failed: {}",
                end.reason.as_deref().unwrap_or("the reason is not known")
            ))
            .advise("the volume is unchanged"),
        ),
        JobOutcome::Unknown => Some(Failure::failed(format!(
            "the result of {job} of {volume} is unknown: {}",
            end.reason.as_deref().unwrap_or("the reason is not known")
        ))),
        JobOutcome::Cancelled => Some(Failure::failed(format!("{job} of {volume} was cancelled"))),
    }
}

/// From now on Ctrl-C ends this process with a word on what goes on without it.
fn leave_on_interrupt(left: String) -> Result<(), Failure> {
    let mut signals = Signals::new([SIGINT])
        .map_err(|error| Failure::failed(format!("signals cannot be handled: {error}")))?;
    std::thread::spawn(move || {
        if signals.forever().next().is_some() {
            eprintln!("\n{left}");
            std::process::exit(INTERRUPTED);
        }
    });
    Ok(())
}

fn list(jobs: &[Job]) -> String {
    if jobs.is_empty() {
        return "no jobs".to_owned();
    }
    let rows = jobs.iter().map(|job| {
        vec![
            job.volume.clone(),
            job_word(job.job.as_str()).to_owned(),
            job.state.to_string(),
            format!("{}%", job.percent),
            HumanSize(job.total_bytes).to_string(),
            rate_text(job),
            job.eta_s.map_or("-".to_owned(), duration),
            names(&job.to),
        ]
    });
    table(
        &["VOLUME", "JOB", "STATE", "DONE", "OF", "RATE", "LEFT", "TO"],
        &[3, 4, 5, 6],
        rows,
    )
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
        job.state,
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

fn describe(job: &Job) -> String {
    let limit = job.limit_bytes_per_second.map_or_else(
        || "none (yields to initiator I/O)".to_owned(),
        |limit| format!("{}/s", HumanSize(limit)),
    );
    let mut rows = vec![
        ("Volume", job.volume.clone()),
        ("Job", job_word(job.job.as_str()).to_owned()),
        ("State", job.state.to_string()),
    ];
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
            state: JobStatus::Running,
            reason: None,
            without_copy: Vec::new(),
            done_bytes: 5 << 30,
            total_bytes: 20 << 30,
            percent: 25,
            rate_bytes_per_second: Some(512 << 20),
            limit_bytes_per_second: None,
            eta_s: Some(30),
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
        VOLUME  JOB      STATE    DONE      OF       RATE  LEFT  TO
        shared  replace  running   25%  20 GiB  512 MiB/s  0:30  d3
        shared  replace  stalled   25%  20 GiB          -     -  d3

        replace, running, 25%, 512 MiB/s, 0:30 left

        replace, stalled, 25%: device d1 is missing

        Volume  shared
        Job     replace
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
    fn a_job_that_did_not_end_well_is_a_failure() {
        let end = |outcome| JobEnd {
            volume: "v".to_owned(),
            job: JobKind::Migrate,
            outcome,
            reason: Some("x".to_owned()),
        };
        assert_eq!(not_done(&end(JobOutcome::Done)), None);
        for outcome in [
            JobOutcome::Cancelled,
            JobOutcome::Failed,
            JobOutcome::Stalled,
            JobOutcome::Unknown,
        ] {
            let failure = not_done(&end(outcome)).unwrap();
            assert_eq!(failure.kind, FailureKind::Failed);
        }
    }

    #[test]
    fn rates() {
        assert_eq!(rate_or_auto("auto"), Ok(Rate(None)));
        assert_eq!(rate_or_auto("2M"), Ok(Rate(Some(2 << 20))));
        assert_eq!(rate_or_auto("2M/s"), Ok(Rate(Some(2 << 20))));
        assert!(rate_or_auto("0").is_err());
        assert!(rate_or_auto("fast").is_err());
    }
}
