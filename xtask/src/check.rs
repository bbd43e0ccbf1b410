//! `cargo xtask check`: format, lints, and a fixed set of tests that covers every crate.

use std::time::Instant;

use anyhow::Result;
use tools::checkout::build_linted;

use crate::nextest::{self, Set};
use crate::results::Results;
use crate::test::{formatted, packages};

/// The property tests always try the same cases, so that the same code always gets the same answer.
const SEED: u64 = 1;

/// Runs the steps and prints `N passed, N failed` as the last line.
///
/// # Errors
/// When a step fails.
pub fn run() -> Result<()> {
    let start = Instant::now();
    let results = Results::default();
    let is_ready = std::thread::scope(|scope| {
        scope.spawn(|| results.run("fmt", formatted));
        // A missing package is reported before the long build.
        results.run("packages", packages)
            && results.run("build", || build_linted().map(|_| String::new()))
    });
    if is_ready {
        results.run("crates", nextest::ensure_every_crate_is_covered);
        println!("...... {:<14} the quick set of tests", "quick");
        results.run("quick", || Ok(nextest::run(Set::Quick, SEED)?.summary()));
    }
    println!(
        "Not run: the optimized simulations and the steps with real clients. 'cargo xtask test' has them."
    );
    results.conclude(start, SEED)
}
