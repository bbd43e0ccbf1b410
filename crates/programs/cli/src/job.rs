//! `ringfence job ...`, and waiting for the jobs that other commands start.

mod text;

use api::commands;
use api::failure::{Failure, FailureKind};
use api::model::{Job, JobEnd, JobKind, JobOutcome};
use api::names::volume_or_store_name;
use api::protocol::{JobAction, JobName};
use api::protocol::{JobChoice, JobLimit, JobScope};
use api::size::{HumanSize, parse_rate};
use clap::{Args, Subcommand};
use serde_json::json;
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;

use super::Context;
use super::progress::job_word;
use text::{describe, list};
pub use text::{first_rows, in_words};

/// The exit code of a process that Ctrl-C has ended, as shells have it.
const INTERRUPTED: i32 = 130;

/// The commands on jobs.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A job is background work on a volume: migrate, add-copy, evacuate, replace, repair, resync, clone, zero, \
rollback, verify, send or receive. Jobs run in the daemon. Four run at a time, unless 'job limit' sets another number. The \
others are queued, and those that restore redundancy come first.

The replacement, evacuation, repair or resync of a device is one job, which has the name of the device. The job of 'pool \
verify' has the name 'pool'. If a volume has the same name, add an ID of the form KIND:NAME, like --job replace:disk1.

A volume can have several jobs. Without --job, a command means the one that moves it or adds a copy, or else its resync, \
or else the filling of the clone. Scripts should give --job for any other kind."
)]
pub enum JobCommand {
    /// List the current jobs
    List {
        /// Also list the jobs that finished last, with their results and times
        #[arg(long)]
        all: bool,
        /// List the part of each volume and slab separately, as --json always does
        #[arg(long)]
        details: bool,
    },
    /// Show a job
    Show(VolumeArgs),
    /// Wait for a job and show its progress
    Wait(VolumeArgs),
    /// Pause a job
    Pause(VolumeArgs),
    /// Resume a job
    Resume(VolumeArgs),
    /// Cancel a job, and leave the volumes that it has not finished as they were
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
    /// The name in 'job list': a volume, a device, or 'pool'
    #[arg(value_name = "NAME", value_parser = volume_or_store_name)]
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
        let request = make(self.volume.clone(), Some(job));
        let reply = match context.output.json {
            true => context.ask(request),
            // A cancellation may verify data first.
            false => context.ask_with_progress(context.connect()?, request),
        };
        match reply {
            Err(failure) if self.job.is_none() && is_older_daemon(&failure, "job") => {
                context.ask(make(self.volume.clone(), None))
            }
            reply => reply,
        }
    }
}

/// Whether the daemon does not know an argument. It then has only the kinds of job that need no such argument.
fn is_older_daemon(failure: &Failure, argument: &str) -> bool {
    client::older_daemon::unknown_word(failure) == Some(argument)
}

/// `job rate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence job rate shared 200M      at most 200 MiB per second
  ringfence job rate shared auto      no limit; the job yields to initiator I/O automatically

The limit of an evacuation, a replacement or a repair is for the whole device. That of a resync is for each of its volumes.")]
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
        "auto" | "none" => Ok(Rate(None)),
        _ => match parse_rate(text) {
            Ok(rate) => Ok(Rate(Some(rate))),
            Err(error) => Err(format!("{error}; 'auto' sets no limit")),
        },
    }
}

/// The options of every command that starts a job.
#[derive(Clone, Debug, Args)]
pub struct StartArgs {
    /// At most this many bytes per second, such as 200M [default: no limit, but yield to initiator I/O]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub rate: Option<u64>,
    /// Return immediately and leave the job running. To wait for it later, run 'ringfence job wait NAME'
    #[arg(long)]
    pub detach: bool,
}

/// Carries a job command out.
pub fn run(context: &Context, command: JobCommand) -> Result<(), Failure> {
    match command {
        JobCommand::List { all, details } => {
            if !(details || context.output.json)
                && let Some(mut jobs) = context.ask_if_known(commands::JobListCombined {})?
            {
                if all {
                    let show = Some(JobScope::All);
                    jobs.extend(text::combine_finished(
                        context.ask(commands::JobList { show })?,
                    ));
                }
                return context.output.show(&jobs, |jobs| list(jobs));
            }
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
        Ok(job) if args.job.is_some() || job.combined || job.job.is_awaited() => {
            wait(context, &[job])
        }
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
    name_companions(context, jobs);
    for warning in jobs.iter().flat_map(|job| &job.warnings) {
        crate::output::warn(warning);
    }
    let whole = as_one(context, jobs)?;
    let jobs = whole.as_ref().map_or(jobs, std::slice::from_ref);
    if !detach {
        return wait(context, jobs);
    }
    context.output.show(&json!({ "jobs": jobs }), |_| {
        let lines: Vec<String> = jobs
            .iter()
            .map(|job| {
                format!(
                    "{} of {} continues in the background; wait for it with: {}",
                    job_word(job.job.as_str()),
                    job.volume,
                    advice::command!("job wait {}", job.volume)
                )
            })
            .collect();
        lines.join("\n")
    })
}

/// The one job that people see for the jobs that empty a device. Programs get the job of each volume.
fn as_one(context: &Context, jobs: &[Job]) -> Result<Option<Job>, Failure> {
    match jobs
        .first()
        .and_then(|it| Some((it.job, it.device.as_ref()?)))
    {
        Some((kind @ (JobKind::Replace | JobKind::Evacuate), device)) if !context.output.json => {
            let known = context.ask_if_known(commands::JobListCombined {})?;
            Ok(known.map(|_| Job::combined(kind, device, 0, 0)))
        }
        _ => Ok(None),
    }
}

/// Waits for `jobs` and shows how far they are.
pub fn wait(context: &Context, jobs: &[Job]) -> Result<(), Failure> {
    if jobs.is_empty() {
        return context
            .output
            .show(&json!({ "jobs": [] }), |_| "nothing to do".to_owned());
    }
    ended(context, &ends_of(context, jobs)?)
}

/// Waits for jobs that a command has started, for a command that prints its own result.
pub fn complete(context: &Context, jobs: &[Job]) -> Result<(), Failure> {
    name_companions(context, jobs);
    ends_of(context, jobs)?
        .iter()
        .find_map(not_done)
        .map_or(Ok(()), Err)
}

fn name_companions(context: &Context, jobs: &[Job]) {
    for job in jobs
        .iter()
        .filter(|job| !job.with.is_empty() && !context.output.json)
    {
        eprintln!(
            "note: the job includes the volumes that share chunks with {}: {}",
            job.volume,
            job.with.join(", ")
        );
    }
}

/// Waits for jobs, and returns how they have ended.
pub fn ends_of(context: &Context, jobs: &[Job]) -> Result<Vec<JobEnd>, Failure> {
    let volumes: Vec<&str> = jobs.iter().map(|job| job.volume.as_str()).collect();
    let left = format!(
        "{} of {} continues in the background; 'ringfence job list' shows its progress, and 'ringfence job cancel NAME' cancels it",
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
    context
        .ask_with_progress(context.connect()?, request)
        .map_err(|failure| match failure.kind {
            FailureKind::Unreachable => {
                failure.advise(format!("once the daemon is running again, {left}"))
            }
            _ => failure,
        })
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

/// The error for a job that is not done.
pub fn not_done(end: &JobEnd) -> Option<Failure> {
    let (volume, job) = (&end.volume, job_word(end.job.as_str()));
    let reason = end.reason.as_deref().unwrap_or("the reason is not known");
    Some(match end.outcome {
        JobOutcome::Done => return None,
        JobOutcome::Stalled => Failure::failed(format!("{job} of {volume} is stalled: {reason}"))
            .advise(advice_if_stalled(end)),
        JobOutcome::Failed => Failure::failed(format!("{job} of {volume} failed: {reason}"))
            .advise(advice_if_failed(end.job)),
        JobOutcome::Unknown => Failure::failed(format!(
            "the result of {job} of {volume} is unknown: {reason}"
        )),
        JobOutcome::Cancelled => Failure::failed(format!("{job} of {volume} was cancelled")),
    })
}

fn advice_if_stalled(end: &JobEnd) -> String {
    if end.job == JobKind::Clone || !end.job.is_basic() {
        return "'ringfence status' says what to do".to_owned();
    }
    format!(
        "the job continues automatically once that is fixed (if a device is out of use: 'ringfence device online NAME'). To cancel it: {}",
        advice::command!("job cancel {}", end.volume)
    )
}

fn advice_if_failed(kind: JobKind) -> &'static str {
    match kind {
        JobKind::Replace | JobKind::Evacuate => "what has not moved is unchanged",
        JobKind::Verify => "correct what 'ringfence pool status' reports, and verify again",
        _ if kind.is_basic() => "the volume is unchanged",
        _ => "'ringfence volume list' shows the state of the volume",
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

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(rate_or_auto("none"), Ok(Rate(None)));
        assert_eq!(rate_or_auto("2M"), Ok(Rate(Some(2 << 20))));
        assert_eq!(rate_or_auto("2M/s"), Ok(Rate(Some(2 << 20))));
        assert!(rate_or_auto("0").is_err());
        assert!(rate_or_auto("fast").is_err());
    }
}
