//! Bugs that a test build can plant, to show that the simulations would find them. Each bug breaks one [`Rule`].
//!
//! Without the feature `simulation`, [`keeps`] is the constant `true`. With it, a test can break a rule on its own thread. A
//! [test build](IS_TEST_BUILD) also breaks the rule that the environment variable [`VARIABLE`] names.
#![forbid(unsafe_code)]

mod rules;

pub use rules::Rule;

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// Whether `cargo test`, `cargo demo` or a simulation has built this, with debug assertions. It is false in a release.
pub const IS_TEST_BUILD: bool = cfg!(all(feature = "simulation", debug_assertions));

/// The environment variable that names the broken rule of a process.
pub const VARIABLE: &str = "RINGFENCE_PLANTED";

thread_local! {
    static OF_THREAD: Cell<Option<Rule>> = const { Cell::new(None) };
}

static OF_PROCESS: LazyLock<Option<Rule>> = LazyLock::new(|| {
    let name = std::env::var(VARIABLE).ok()?;
    let rule = name
        .parse()
        .unwrap_or_else(|error| panic!("{VARIABLE}: {error}"));
    eprintln!("{VARIABLE}: this process breaks the rule {rule}");
    Some(rule)
});

/// Whether the code must keep a rule.
#[inline(always)]
pub fn keeps(rule: Rule) -> bool {
    !(cfg!(feature = "simulation") && is_broken(rule))
}

/// As [`keeps`], but a broken rule is kept seven times out of eight.
#[inline(always)]
pub fn keeps_this_time(rule: Rule) -> bool {
    static CALLS: AtomicU32 = AtomicU32::new(1);
    keeps(rule) || !CALLS.fetch_add(1, Ordering::Relaxed).is_multiple_of(8)
}

fn is_broken(rule: Rule) -> bool {
    OF_THREAD.get() == Some(rule) || (IS_TEST_BUILD && *OF_PROCESS == Some(rule))
}

/// Breaks a rule on this thread, or none.
#[cfg(feature = "simulation")]
pub fn break_rule(rule: Option<Rule>) {
    OF_THREAD.set(rule);
}
