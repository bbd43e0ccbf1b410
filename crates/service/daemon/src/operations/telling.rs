//! Waiting for work on the background reactor, and reporting its progress to the client.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::model::{JobStatus, Progress};
use api::protocol::{Frame, Sink};
use monitoring::job_rates::{Rates, eta_s};
use uuid::Uuid;

/// How often the one who waits is told how far it is.
const TELL: Duration = Duration::from_millis(500);

/// Waits for what the work called `job` on `name` sends to `result`; `None` when it ended without. `reached` says how many bytes
/// are done, and of how many.
///
/// # Errors
/// Who asked has gone; the work goes on.
pub(super) fn wait<T>(
    result: &Receiver<T>,
    sink: &mut dyn Sink,
    (name, job): (&str, &str),
    reached: impl Fn() -> (u64, u64),
) -> Result<Option<T>, Failure> {
    let (begun, mut rates) = (Instant::now(), Rates::default());
    loop {
        match result.recv_timeout(TELL) {
            Ok(result) => return Ok(Some(result)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let (done_bytes, total_bytes) = reached();
        rates.note(Uuid::nil(), begun.elapsed(), done_bytes);
        let rate = rates.bytes_per_second(Uuid::nil());
        let told = sink.send(&Frame::Progress(Progress {
            volume: name.to_owned(),
            job: job.to_owned(),
            state: JobStatus::Running,
            done_bytes,
            total_bytes,
            rate_bytes_per_second: rate,
            eta_s: eta_s(total_bytes.saturating_sub(done_bytes), rate),
        }));
        if told.is_err() || sink.is_gone() {
            return Err(Failure::failed("the client is no longer waiting"));
        }
    }
}
