//! Waiting for a reactor from an ordinary thread.

use api::failure::Failure;
use reactor::{Handle, JoinError};

/// Runs `make`'s future on a reactor and waits for its result. Not to be called on a reactor.
pub fn on_reactor<M, F>(reactor: &Handle, make: M) -> Result<F::Output, Failure>
where
    M: FnOnce() -> F + Send + 'static,
    F: Future + 'static,
    F::Output: Send + 'static,
{
    reactor.spawn(make).wait().map_err(|error| match error {
        // Only a shutdown of the daemon cancels the task. The client gets the same failure as for a lost connection.
        JoinError::Cancelled => {
            Failure::outcome_unknown("the server stopped before the operation finished")
        }
        JoinError::Panicked(_) => Failure::failed(format!("the operation did not finish: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::failure::FailureKind;

    #[test]
    fn a_server_that_has_stopped_its_reactors_is_unreachable() {
        let runtime = reactor::Runtime::start(&reactor::Config::default()).unwrap();
        let handle = runtime.handles()[0].clone();
        assert_eq!(on_reactor(&handle, || async { 7 }).unwrap(), 7);
        drop(runtime);
        let failure = on_reactor(&handle, || async { 7 }).unwrap_err();
        assert_eq!(failure.kind, FailureKind::Unreachable);
    }
}
