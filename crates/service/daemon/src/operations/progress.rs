//! Waits for work on a reactor, and reports its progress to the client.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use api::failure::{Code, Failure};
use api::model::{JobStatus, Progress};
use api::protocol::{Frame, Sink};
use futures_lite::future::or;
use monitoring::job_rates::{Rates, eta_s};
use uuid::Uuid;
use volume_manager::job_engine::{Job, JobState};

/// How often the client gets a report.
const TELL: Duration = Duration::from_millis(500);

/// How long a request waits for a paused or queued job, if its client can repeat the request. Without a limit, waiting requests
/// could use up all connections of the HTTP server.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A future that completes when the request stops waiting for its job. Either the client has disconnected, or it is told to send
/// the request again because the job is paused or queued.
pub(super) type ClientGone = futures_lite::future::BoxedLocal<()>;

/// Waits for a result on `result`, and sends progress reports labelled `name` and `job` to the client. Returns `None` if the work
/// ends without a result. `reached` returns the completed bytes and the total bytes.
///
/// # Errors
/// The client has gone. The work continues.
pub(super) fn wait<T>(
    result: &Receiver<T>,
    sink: &mut dyn Sink,
    (name, job): (&str, &str),
    reached: impl Fn() -> (u64, u64),
) -> Result<Option<T>, Failure> {
    report_until(result, sink, name, || {
        Some((job.to_owned(), JobStatus::Running, reached()))
    })
}

/// Like [`wait`], but reports the progress of a volume's `job`. The reports also keep a proxy from closing the connection while
/// the job is paused or queued.
pub(super) fn wait_for_job<T>(
    result: &Receiver<T>,
    sink: &mut dyn Sink,
    volume: &str,
    job: impl Fn() -> Option<Job>,
) -> Result<Option<T>, Failure> {
    report_until(result, sink, volume, || {
        let job = job()?;
        let status = job.status()?;
        let state = match status.state {
            JobState::Paused => JobStatus::Paused,
            JobState::Stalled { .. } => JobStatus::Stalled,
            JobState::Running | JobState::Queued { .. } => JobStatus::Running,
        };
        Some((
            job.kind().to_string(),
            state,
            (status.done_bytes, status.total_bytes),
        ))
    })
}

/// Runs `work` on `reactor`, and [waits](wait_for_job) for it while the client gets the progress of `job`. Set `repeats` if the
/// client sends its request again after the error [`Code::JobWaits`]. The request then fails with that error instead of waiting
/// long for a paused or queued job.
pub(super) fn run_for_job<F>(
    reactor: &reactor::Handle,
    work: impl FnOnce(ClientGone) -> F + Send + 'static,
    sink: &mut dyn Sink,
    volume: &str,
    job: impl Fn() -> Option<Job>,
    repeats: bool,
) -> Result<F::Output, Failure>
where
    F: Future + 'static,
    F::Output: Send + 'static,
{
    let ((report, result), presence) = (channel(), Arc::new(async_lock::Mutex::new(())));
    let _present = presence.try_lock_arc();
    let watched = job().filter(|_| repeats);
    drop(reactor.spawn(move || async move {
        let has_waited = Rc::new(Cell::new(false));
        let flag = Rc::clone(&has_waited);
        let waited = async move {
            until_waiting(watched).await;
            flag.set(true);
        };
        let output = work(Box::pin(or(
            async move { drop(presence.lock().await) },
            waited,
        )))
        .await;
        // The client may have gone.
        let _ = report.send((!has_waited.get()).then_some(output));
    }));
    wait_for_job(&result, sink, volume, job)?
        .ok_or_else(|| Failure::failed("the request did not finish"))?
        .ok_or_else(|| {
            Failure::refused("the job is paused or queued")
                .with_code(Code::JobWaits)
                .advise("send the request again")
        })
}

/// Checks `job` every [`WAIT_MAX`], and returns when it is paused or queued. Never returns if `job` is `None`.
async fn until_waiting(job: Option<Job>) {
    let Some(job) = job else {
        return std::future::pending().await;
    };
    loop {
        reactor::sleep(WAIT_MAX).await;
        let state = job.status().map(|status| status.state);
        if matches!(state, Some(JobState::Paused | JobState::Queued { .. })) {
            return;
        }
    }
}

fn report_until<T>(
    result: &Receiver<T>,
    sink: &mut dyn Sink,
    volume: &str,
    progress: impl Fn() -> Option<(String, JobStatus, (u64, u64))>,
) -> Result<Option<T>, Failure> {
    let (begun, mut rates) = (Instant::now(), Rates::default());
    loop {
        match result.recv_timeout(TELL) {
            Ok(result) => return Ok(Some(result)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let Some((job, state, (done_bytes, total_bytes))) = progress() else {
            continue;
        };
        rates.note(Uuid::nil(), begun.elapsed(), done_bytes);
        let rate = rates.bytes_per_second(Uuid::nil());
        let sent = sink.send(&Frame::Progress(Progress {
            volume: volume.to_owned(),
            job,
            state,
            done_bytes,
            total_bytes,
            rate_bytes_per_second: rate,
            eta_s: eta_s(total_bytes.saturating_sub(done_bytes), rate),
        }));
        if sent.is_err() || sink.is_gone() {
            return Err(Failure::failed("the client is no longer waiting"));
        }
    }
}
