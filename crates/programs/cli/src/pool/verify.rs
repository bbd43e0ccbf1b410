//! `ringfence pool verify`.

use api::commands;
use api::failure::Failure;
use api::model::{JobOutcome, PoolVerification};
use api::size::HumanSize;
use serde_json::json;

use crate::Context;
use crate::job::{self, StartArgs};
use crate::output::{counted, fields, under};
use crate::snapshot::text::time;

/// The end of the command's help.
pub const HELP: &str = "The job compares the copies of all volumes and snapshots while guests use them. It repairs a copy where a \
checksum or a majority shows the right data. It continues after Ctrl-C, a restart or a failover. If it is running already, the \
command waits for it.

'ringfence pool status' shows the progress and the result, and 'ringfence job cancel pool' ends the job. Exit code 1 means that \
damage or a difference remains, or that a part could not be verified.";

/// Carries `pool verify` out.
pub fn run(context: &Context, args: &StartArgs) -> Result<(), Failure> {
    let jobs = [context.ask(commands::PoolVerifyStart {
        rate_bytes_per_second: args.rate,
    })?];
    if args.detach {
        return job::started(context, &jobs, true);
    }
    let ends = job::ends_of(context, &jobs)?;
    let verified = context.ask(commands::PoolVerifyShow {})?;
    context
        .output
        .line(&json!({ "verification": verified }), || {
            fields(&rows(&verified))
        })?;
    if ends.iter().any(|it| it.outcome == JobOutcome::Failed) {
        return Err(
            Failure::failed("not all data could be verified and repaired")
                .advise("'ringfence pool status' shows the problems and what to do"),
        );
    }
    ends.iter().find_map(job::not_done).map_or(Ok(()), Err)
}

/// When the volumes were verified, and what the last `pool verify` has left undone.
pub fn rows(verified: &PoolVerification) -> Vec<(&'static str, String)> {
    let repaired = match verified.repaired_bytes {
        0 => "nothing repaired".to_owned(),
        bytes => format!("{} repaired", HumanSize(bytes)),
    };
    let is_running = verified.run.as_ref().is_some_and(|it| it.ended.is_none());
    let mut lines = vec![match (verified.oldest, verified.never_verified) {
        (None, 0) => "no volume has checksums or a second copy to compare".to_owned(),
        (None, _) if is_running => "not yet".to_owned(),
        (None, _) => "not yet; 'ringfence pool verify' does it now".to_owned(),
        (Some(oldest), 0) => format!("{} or later, {repaired}", time(oldest)),
        (Some(oldest), never) => format!(
            "{} or later, {repaired}; {} not yet",
            time(oldest),
            counted(never, "volume", "volumes")
        ),
    }];
    if let Some(run) = &verified.run {
        let which = run.ended.map_or("the present run".to_owned(), |ended| {
            format!("the run of {}", time(ended))
        });
        lines.extend(run.cancelled.then(|| format!("{which} was cancelled")));
        lines.extend(
            run.problem
                .iter()
                .map(|problem| format!("{which}: {problem}")),
        );
    }
    under("Last verified", lines)
}
