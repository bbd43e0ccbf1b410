//! `ringfence job ...`, and waiting for the jobs that other commands start.

use api::commands;
use api::failure::{Failure, FailureKind};
use api::model::{Job, JobEnd, JobOutcome, JobStatus};
use api::names::volume_or_store_name;
use api::protocol::{JobAction, JobName};
use api::protocol::{JobChoice, JobLimit, JobScope};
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
    after_help = "A job is background work on a volume: migrate, add-copy, evacuate, replace, repair, resync, clone, zero, \
rollback, verify, send or receive. Jobs run in the daemon. Four run at a time, unless 'job limit' sets another number. The \
others are queued, and those that restore redundancy come first.

A volume can have several jobs. A command means the first one that is listed, unless --job names another."
)]
pub enum JobCommand {
    /// List the current jobs
    List {
        /// Also list the jobs that finished last, with their results and times
        #[arg(long)]
        all: bool,
    },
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
    /// Show or set how many jobs run at a time
    Limit {
        /// The number of jobs for the whole pool, from 1 to 64
        #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(JobLimit::MAX)))]
        limit: Option<u16>,
    },
}

/// A job by its volume.
#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name)]
    pub volume: String,
    /// Which of the volume's jobs: its kind, such as resync, or its ID
    #[arg(long, value_name = "KIND|ID")]
    pub job: Option<String>,
}

impl VolumeArgs {
    /// Sends the request that `make` builds from the volume and the choice of a job.
    fn ask<C: api::protocol::Command>(
        &self,
        context: &Context,
        make: impl Fn(String, Option<String>) -> C,
    ) -> Result<C::Reply, Failure> {
        let job = self.job.as_deref().unwrap_or(JobChoice::ANY).to_owned();
        match context.ask(make(self.volume.clone(), Some(job))) {
            Err(failure) if self.job.is_none() && is_older_daemon(&failure, "job") => {
                context.ask(make(self.volume.clone(), None))
            }
            reply => reply,
        }
    }
}

/// Whether the daemon does not know an argument. It then has only the kinds of job that need no such argument.
fn is_older_daemon(failure: &Failure, argument: &str) -> bool {
    failure
        .message
        .contains(&format!("unknown field `{argument}`"))
}

/// `job rate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence job rate shared 200M      at most 200 MiB per second
  ringfence job rate shared auto      no limit; the job yields to initiator I/O automatically")]
pub struct RateArgs {
    /// The job.
    #[command(flatten)]
    pub job: VolumeArgs,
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
        JobCommand::List { all } => {
            let show = Some(if all {
                JobScope::All
            } else {
                JobScope::Current
            });
            let jobs = match context.ask(commands::JobList { show }) {
                Err(failure) if !all && is_older_daemon(&failure, "show") => {
                    context.ask(commands::JobList { show: None })?
                }
                reply => reply?,
            };
            context.output.show(&jobs, |jobs| list(jobs))
        }
        JobCommand::Show(args) => {
            let job = args.ask(context, |volume, job| commands::JobShow { volume, job })?;
            context.output.show(&job, describe)
        }
        JobCommand::Wait(args) => wait_for_volume(context, &args),
        JobCommand::Pause(args) => control(context, &args, JobAction::Pause, "is paused"),
        JobCommand::Resume(args) => control(context, &args, JobAction::Resume, "is resumed"),
        JobCommand::Cancel(args) => control(context, &args, JobAction::Cancel, "is cancelled"),
        JobCommand::Rate(RateArgs { job, rate }) => {
            let limit = rate.0.map_or_else(
                || "has no limit".to_owned(),
                |rate| format!("is limited to {}/s", HumanSize(rate)),
            );
            control(context, &job, JobAction::Rate(rate.0), &limit)
        }
        JobCommand::Limit { limit } => {
            let limit = match limit {
                Some(limit) => context.ask(commands::JobLimitSet { limit })?,
                None => context.ask(commands::JobLimitShow {})?,
            };
            context.output.show(&limit, |it| {
                format!("jobs that run at a time: {}", it.limit)
            })
        }
    }
}

fn wait_for_volume(context: &Context, args: &VolumeArgs) -> Result<(), Failure> {
    match args.ask(context, |volume, job| commands::JobShow { volume, job }) {
        Ok(job) if args.job.is_some() || job.job.is_awaited() => wait(context, &[job]),
        // A script that has started a migration must get its result, and not wait for a verification that happens to run.
        Ok(job) => match context.ask(commands::JobEnded {
            volume: args.volume.clone(),
            job: None,
        }) {
            Err(failure) if failure.kind == FailureKind::NotFound => wait(context, &[job]),
            ends => ended(context, &ends?),
        },
        // It may have ended before this command began.
        Err(failure) if failure.kind == FailureKind::NotFound => ended(
            context,
            &args.ask(context, |volume, job| commands::JobEnded { volume, job })?,
        ),
        Err(failure) => Err(failure),
    }
}

/// Does `action` with a job, and says that it `done`.
fn control(
    context: &Context,
    args: &VolumeArgs,
    action: JobAction,
    done: &str,
) -> Result<(), Failure> {
    let job = args.ask(context, |volume, job| commands::JobControl {
        volume,
        action,
        job,
    })?;
    show_controlled(context, &job, done)
}

/// The same for the job that moves `volume`. It never means a verification or a transfer.
pub fn steer(
    context: &Context,
    volume: String,
    action: JobAction,
    done: &str,
) -> Result<(), Failure> {
    let job = context.ask(commands::JobControl {
        volume,
        action,
        job: None,
    })?;
    show_controlled(context, &job, done)
}

fn show_controlled(context: &Context, job: &Job, done: &str) -> Result<(), Failure> {
    context.output.show(job, |job| {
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
            kind if kind == api::model::JobKind::Clone || !kind.is_basic() => "'ringfence status' says what to do".to_owned(),
            _ => format!("the job continues automatically once that is fixed ('ringfence device online NAME' brings a device back). To cancel it: ringfence job cancel {volume}"),
        })),
        JobOutcome::Failed => Some(
            Failure::failed(format!(
                "{job} of {volume} failed: {}",
                end.reason.as_deref().unwrap_or("the reason is not known")
            ))
            .advise(if end.job.is_basic() { "the volume is unchanged" } else { "'ringfence volume list' shows the state of the volume" }),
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
        &["VOLUME", "JOB", "STARTED", "ENDED", "TOOK", "RESULT"],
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
        &["VOLUME", "JOB", "STATE", "DONE", "OF", "RATE", "LEFT", "TO"],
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

fn describe(job: &Job) -> String {
    let limit = job.limit_bytes_per_second.map_or_else(
        || "none (yields to initiator I/O)".to_owned(),
        |limit| format!("{}/s", HumanSize(limit)),
    );
    let mut rows = vec![
        ("Volume", job.volume.clone()),
        ("Job", job_word(job.job.as_str()).to_owned()),
        ("ID", job.id.clone()),
        ("State", job.exact_state().to_string()),
    ];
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
            state: JobStatus::Running,
            reason: None,
            without_copy: Vec::new(),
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
        VOLUME  JOB      STATE    DONE      OF       RATE  LEFT  TO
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
        VOLUME  JOB      STATE   DONE      OF       RATE  LEFT  TO
        shared  replace  queued   25%  20 GiB  512 MiB/s  0:30  d3
        1 queued, waiting for a place

        VOLUME  JOB      STARTED                  ENDED                    TOOK  RESULT
        shared  replace  1970-01-01 00:00:00 UTC  1970-01-01 00:01:15 UTC  1:15  failed: why
        ");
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
