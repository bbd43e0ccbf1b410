//! Whether this thread is a reactor, for code below the executor that must not block one.

use std::cell::Cell;

thread_local! {
    static IS_REACTOR: Cell<bool> = const { Cell::new(false) };
}

/// Whether a reactor is running on this thread.
pub(crate) fn is_reactor() -> bool {
    IS_REACTOR.get()
}

/// The executor calls this when it starts and when it stops running on this thread.
pub(crate) fn set_reactor(is_reactor: bool) {
    IS_REACTOR.set(is_reactor);
}
