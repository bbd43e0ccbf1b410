//! The tests of all crates, run by nextest. `.config/nextest.toml` defines the sets and their time limits.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::checkout::{CARGO_LIMIT, TESTED, cargo, linting, metadata};
use tools::process::{finish, run_within, succeeds, tail};

/// The version of nextest that is installed if there is none.
const VERSION: &str = "0.9.143";
/// Ends a nextest that hangs. Its own limits are lower.
const LIMIT: Duration = Duration::from_secs(3600);
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";
/// How many lines of the failures are shown.
const SHOWN_LINES: usize = 200;
/// How many of the slowest tests are shown.
const SLOWEST: usize = 10;

/// Crates that have no tests of their own, and how the tests that exercise them begin in nextest's list.
const TESTED_ELSEWHERE: [(&str, &str); 2] = [
    ("relay", "iscsi_disk::tgt "),
    ("device_contract", "reactor::file "),
];

/// A set of tests.
#[derive(Clone, Copy)]
pub enum Set {
    /// What `cargo xtask check` runs.
    Quick,
    /// Every test that is not ignored.
    All,
}

impl Set {
    /// A command of nextest for this set. It builds what the steps with real clients build, so nothing is built twice.
    fn nextest(self, subcommand: &str) -> Command {
        let profile = match self {
            Self::Quick => "--profile=quick",
            Self::All => "--profile=default",
        };
        let mut nextest = cargo(&["nextest", subcommand, profile, "--locked", "--color=never"]);
        linting(nextest.args(TESTED));
        nextest
    }
}

/// What a run of tests printed, of which none failed.
#[derive(Debug, Default)]
pub struct Report {
    /// The seconds and the name of each test, the slowest first.
    times: Vec<(f32, String)>,
    /// Why tests have skipped themselves.
    skipped: BTreeSet<String>,
}

impl Report {
    /// Reads lines such as `PASS [   0.012s] ( 7/2050) api access::tests::roles`.
    fn read(output: &str) -> Self {
        let time = |line: &str| {
            let (status, rest) = line.split_once('[')?;
            let (seconds, rest) = rest.split_once("s] (")?;
            let name = rest.split_once(") ")?.1;
            let has_passed = matches!(status.trim(), "PASS" | "LEAK");
            has_passed.then_some((seconds.trim().parse().ok()?, name.to_owned()))
        };
        let mut times: Vec<(f32, String)> = output.lines().filter_map(time).collect();
        times.sort_by(|a, b| b.0.total_cmp(&a.0));
        let reason = |line: &str| Some(line.trim().strip_prefix("SKIPPED: ")?.to_owned());
        let skipped = output.lines().filter_map(reason).collect();
        Self { times, skipped }
    }

    /// The number of tests, and a line for each of the slowest.
    pub fn summary(&self) -> String {
        let mut text = format!("{} tests. The slowest:", self.times.len());
        for (seconds, name) in self.times.iter().take(SLOWEST) {
            text += &format!("\n{seconds:>28.1} s  {name}");
        }
        for reason in &self.skipped {
            text += &format!("\nSKIPPED: {reason}");
        }
        text
    }
}

/// Installs nextest if cargo does not have it. The result is a clause that says so, or is empty.
///
/// # Errors
/// When it cannot be installed.
pub fn ensure_installed() -> Result<String> {
    if succeeds(&mut cargo(&["nextest", "--version"])) {
        return Ok(String::new());
    }
    println!("Building cargo-nextest {VERSION}, once. https://nexte.st also has it prebuilt.");
    let install = ["install", "--locked", "cargo-nextest", "--version", VERSION];
    run_within(&mut cargo(&install), CARGO_LIMIT).context("cargo-nextest cannot be installed")?;
    Ok(format!("; installed cargo-nextest {VERSION}"))
}

/// Runs the whole set, also after a failure. Property tests draw their cases from `seed`, unless the environment names another.
///
/// # Errors
/// When a test fails or the set does not finish. The message has what the failed tests printed.
pub fn run(set: Set, seed: u64) -> Result<Report> {
    let mut nextest = set.nextest("run");
    // The environment could allow retries, which hide a test that fails sometimes.
    nextest.arg("--retries=0");
    // A test that skips itself says so in its output.
    nextest.args(["--status-level=pass", "--success-output=immediate"]);
    nextest.args(["--final-status-level=fail", "--failure-output=final"]);
    if std::env::var_os(PROPTEST_SEED).is_none() {
        nextest.env(PROPTEST_SEED, seed.to_string());
    }
    let finished = finish(&mut nextest, LIMIT)?;
    ensure!(finished.code == 0, "{}", failures(&finished.stderr));
    let report = Report::read(&finished.stderr);
    ensure!(
        !report.times.is_empty(),
        "the output of nextest names no test:\n{}",
        tail(&finished.stderr, 20)
    );
    Ok(report)
}

/// What nextest printed of a run that failed: its summary and the names of the failed tests, and then their output.
fn failures(output: &str) -> String {
    let Some(start) = output.find("\n     Summary [") else {
        return tail(output, SHOWN_LINES);
    };
    let end = &output[start + 1..];
    let is_result = |line: &&str| line.contains("s] ") && line.get(12..14) == Some(" [");
    let results: Vec<&str> = end.lines().filter(is_result).collect();
    format!("{}\n\n{}", results.join("\n"), tail(end, SHOWN_LINES))
}

/// Checks that the quick set has tests for every crate of the workspace.
///
/// # Errors
/// When it leaves a crate out.
pub fn ensure_every_crate_is_covered() -> Result<String> {
    let mut list = Set::Quick.nextest("list");
    let list = run_within(list.arg("--message-format=oneline"), CARGO_LIMIT)?;
    let metadata = metadata()?;
    let packages = metadata["packages"]
        .as_array()
        .context("cargo's packages")?;
    let crates: Vec<&str> = packages.iter().flat_map(|it| it["name"].as_str()).collect();
    let missing = uncovered(&crates, &list);
    ensure!(
        missing.is_empty(),
        "the profile \"quick\" of .config/nextest.toml has no test for: {}",
        missing.join(", ")
    );
    Ok(format!("the quick set covers all {} crates", crates.len()))
}

/// The crates that have no test in `list`, whose lines are `CRATE TEST` or `CRATE::PROGRAM TEST`.
fn uncovered<'a>(crates: &[&'a str], list: &str) -> Vec<&'a str> {
    let covers = |line: &str, name: &str| {
        let mut elsewhere = TESTED_ELSEWHERE.iter();
        line.split([' ', ':']).next() == Some(name)
            || elsewhere.any(|(tested, by)| *tested == name && line.starts_with(by))
    };
    let is_missing = |name: &&str| !list.lines().any(|line| covers(line, name));
    crates.iter().copied().filter(is_missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "    Starting 3 tests across 2 binaries
        PASS [   0.012s] (1/3) api access::roles
        SLOW [> 60.000s] (───) ringfence::program full::disk
        PASS [  61.500s] (2/3) ringfence::program full::disk
  stderr ───
    SKIPPED: root is required for mounting
        FAIL [   0.100s] (3/3) api keys::lost
────────────
     Summary [  61.600s] 3 tests run: 2 passed (1 slow), 1 failed, 0 skipped
        FAIL [   0.100s] (3/3) api keys::lost
  stderr ───
    assertion failed
error: test run failed
";

    #[test]
    fn the_report_has_the_slowest_test_first_and_what_was_skipped() {
        let summary = Report::read(RUN).summary();
        let lines: Vec<&str> = summary.lines().map(str::trim).collect();
        let expected = [
            "2 tests. The slowest:",
            "61.5 s  ringfence::program full::disk",
            "0.0 s  api access::roles",
            "SKIPPED: root is required for mounting",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_failed_test_is_named_first_however_much_it_prints() {
        let shown = failures(&format!("{RUN}{}", "noise\n".repeat(SHOWN_LINES)));
        let lines: Vec<&str> = shown.lines().map(str::trim).collect();
        assert!(lines[0].starts_with("Summary"), "{shown}");
        assert_eq!(lines[1], "FAIL [   0.100s] (3/3) api keys::lost");
        assert!(failures(RUN).contains("assertion failed"));
        assert!(!failures(RUN).contains("access::roles"));
        assert_eq!(failures("error: no build"), "error: no build");
    }

    #[test]
    fn a_crate_without_a_test_is_found() {
        let crates = ["api", "iscsi", "iscsi_name", "relay", "ringfence"];
        let list = "api access::roles\niscsi_name equal\nringfence::program full::disk\n";
        assert_eq!(uncovered(&crates, list), ["iscsi", "relay"]);
        let list = format!("{list}iscsi_disk::tgt login::redirect\n");
        assert_eq!(uncovered(&crates, &list), ["iscsi"]);
    }
}
