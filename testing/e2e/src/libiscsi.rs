//! libiscsi's conformance suite. None of its tests may fail; those that skip are listed in
//! `testing/e2e/libiscsi-skips.txt`, and a skip that is not in the list is a failure.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::context::Context;
use crate::targets::layout::Layout;
use crate::targets::{Target, TargetKind};
use tools::process::{command, finish, tail};

/// The suite's program.
pub const PROGRAM: &str = "iscsi-test-cu";
const SKIPS: &str = include_str!("../libiscsi-skips.txt");
const FAULTS: &str = include_str!("../libiscsi-faults.txt");
/// Only a suite that hangs reaches this limit. It is below the limit of the step.
const LIMIT: Duration = Duration::from_secs(1700);
/// The longest command of the suite has 65,536 blocks. It leaves that command out on a smaller volume.
pub const SIZE_MIB: u32 = 32;
/// With fewer tests than this the suite has not run: libiscsi 1.19 has 230.
const TESTS_AT_LEAST: usize = 200;

/// What the whole suite says of its test for write-protected disks, which has a run of its own.
const READ_ONLY_SKIP: &str =
    "ReadOnly.ReadOnlySBC: Logical unit is not write-protected. Skipping test.";

/// What a test of libiscsi 1.20 says if the test before it has closed the session.
const NO_SESSION_SKIP: &str = ": Not an iSCSI device. Skipping test";

/// What a run of the suite said.
#[derive(Debug, Default, PartialEq, Eq)]
struct Report {
    /// Tests run.
    tests: usize,
    /// `Suite.Test` of each that failed.
    failed: Vec<String>,
    /// `Suite.Test: reason` of each that skipped something.
    skipped: BTreeSet<String>,
}

/// A layout, and the length of blocks in bytes. Those with large blocks also try the fall-back where io_uring is forbidden.
pub type Run = (Layout, u32);

/// The gate runs these suites a second time, with blocks of 4096 bytes and epoll.
const WITH_LARGE_BLOCKS: &[&str] = &[
    "ReadCapacity16",
    "Read16",
    "Write16.Simple",
    "Unmap.Simple",
    "iSCSIResiduals",
    "ProutPreempt",
];
/// The runs that [`run_short`] leaves out.
pub const REST: &[Run] = &[
    (Layout::Linear, 4096),
    (Layout::Linear, 512),
    (Layout::Striped, 512),
    (Layout::Mirrored, 4096),
];

/// The whole suite on striped mirrors, and a part of it with large blocks and epoll.
///
/// # Errors
/// When a test fails, or skips without being in the list.
pub fn run_short(context: &Context) -> Result<String> {
    let whole = run(context, &[(Layout::StripedMirror, 512)])?;
    let folder = context.folder("libiscsi-epoll")?;
    let mut target = context.start_target_on(&folder, 1, Layout::Linear, Some("epoll"))?;
    let lun = target.create_volume("suite", SIZE_MIB, 4096)?;
    let tests = run_suites(target.as_ref(), lun, &folder, WITH_LARGE_BLOCKS);
    target.check_running()?;
    Ok(format!(
        "{whole}; linear 4096: {} tests",
        tests.context("linear 4096")?
    ))
}

/// The whole suite with two portals, side by side: much of the time it sleeps.
///
/// # Errors
/// When a test fails, or skips without being in the list.
pub fn run(context: &Context, runs: &[Run]) -> Result<String> {
    let runs = match context.target_kind {
        TargetKind::Ringfence => runs,
        TargetKind::Tgt => &[(Layout::Linear, 512)],
    };
    let mut results = Vec::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> = runs
            .iter()
            .map(|&(layout, block_size_bytes)| {
                scope.spawn(move || conformance(context, layout, block_size_bytes))
            })
            .collect();
        for run in threads {
            results.push(match run.join() {
                Ok(result) => result,
                Err(_) => Err(anyhow::anyhow!("the thread of a run panicked")),
            });
        }
    });
    let (mut words, mut failed) = (Vec::new(), Vec::new());
    for ((layout, block_size_bytes), result) in runs.iter().zip(results) {
        let name = format!("{} {block_size_bytes}", layout.name());
        match result {
            Ok(text) => words.push(format!("{name}: {text}")),
            Err(error) => failed.push(format!("{name}: {error:#}")),
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(words.join("; "))
}

fn conformance(context: &Context, layout: Layout, block_size_bytes: u32) -> Result<String> {
    std::thread::scope(|scope| {
        // It sleeps for a minute and a half, so it runs beside the whole suite.
        let sanitize = (block_size_bytes == 512)
            .then(|| scope.spawn(|| sanitize_with_one_portal(context, layout)));
        let whole = whole_suite(context, layout, block_size_bytes);
        if let Some(thread) = sanitize {
            thread
                .join()
                .map_err(|_| anyhow::anyhow!("the thread of Sanitize panicked"))??;
        }
        whole
    })
}

/// With two portals Sanitize.Reservations leaves the volume reserved by its second one (see the faults).
fn sanitize_with_one_portal(context: &Context, layout: Layout) -> Result<()> {
    let folder = context.folder(&format!("libiscsi-{}-sanitize", layout.name()))?;
    let mut target = context.start_target(&folder, 1, layout)?;
    let lun = target.create_volume("suite", SIZE_MIB, 512)?;
    let sanitize = run_part(target.as_ref(), lun, &folder, "ALL.Sanitize");
    target.check_running()?;
    let sanitize = sanitize?;
    ensure!(
        sanitize.tests > 8 && sanitize.failed.is_empty(),
        "with one portal: {sanitize:?}"
    );
    Ok(())
}

fn whole_suite(context: &Context, layout: Layout, block_size_bytes: u32) -> Result<String> {
    let folder = context.folder(&format!("libiscsi-{}-{block_size_bytes}", layout.name()))?;
    let io = (block_size_bytes == 4096).then_some("epoll");
    let mut target = context.start_target_on(&folder, 2, layout, io)?;
    let lun = target.create_volume("suite", SIZE_MIB, block_size_bytes)?;
    let urls = [0, 1].map(|portal| target.url(portal, lun));
    let protect = || target.make_read_only("suite");
    let report = run_whole(&installed, &urls, block_size_bytes, &folder, protect);
    target.check_running()?;
    report.with_context(|| target.log_tail())
}

fn installed() -> Command {
    command::<&str>(PROGRAM, [])
}

/// Runs the whole suite on two paths of a volume. `protect` makes the volume read-only.
///
/// # Errors
/// When a test fails, or skips without being in the list.
pub fn run_whole(
    program: &dyn Fn() -> Command,
    urls: &[String; 2],
    block_size_bytes: u32,
    folder: &Path,
    protect: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let mut report = run_tests(program(), urls, folder, "ALL")?;
    ensure!(
        report.tests >= TESTS_AT_LEAST,
        "too few tests ran: {report:?}"
    );
    for skip in report.skipped.clone() {
        if let Some(test) = skip.strip_suffix(NO_SESSION_SKIP) {
            passes_alone(program(), &urls[1], folder, test)?;
            report.skipped.remove(&skip);
        }
    }
    // The one suite for disks that are write-protected, with a grant that makes this one so.
    protect()?;
    passes_alone(program(), &urls[0], folder, "ReadOnly").context("on a volume granted ro")?;
    report.skipped.remove(READ_ONLY_SKIP);
    let known = known_lines(SKIPS, block_size_bytes);
    let faulty = known_lines(FAULTS, block_size_bytes);
    report.failed.retain(|test| !faulty.contains(test));
    let grown: Vec<&String> = report
        .skipped
        .iter()
        .filter(|skip| !known.contains(*skip))
        .collect();
    if !report.failed.is_empty() || !grown.is_empty() {
        bail!(
            "{} tests, {} failed: {:#?}\nskipped but not in testing/e2e/libiscsi-skips.txt: {grown:#?}",
            report.tests,
            report.failed.len(),
            report.failed
        );
    }
    Ok(format!(
        "{} tests, none failed, {} skips all listed",
        report.tests,
        report.skipped.len()
    ))
}

/// Runs some suites, and returns the number of their tests. They may skip only what is listed for blocks of 512 bytes.
///
/// # Errors
/// When a test fails, or skips without being in the list.
pub fn run_suites(target: &dyn Target, lun: u16, folder: &Path, suites: &[&str]) -> Result<usize> {
    let known = known_lines(SKIPS, 512);
    let mut tests = 0;
    for suite in suites {
        let report = run_part(target, lun, folder, &format!("ALL.{suite}"))
            .with_context(|| suite.to_string())?;
        ensure!(
            report.tests > 0 && report.failed.is_empty() && report.skipped.is_subset(&known),
            "{suite}: {report:?}"
        );
        tests += report.tests;
    }
    Ok(tests)
}

/// Runs a part of the suite with one portal.
fn run_part(target: &dyn Target, lun: u16, folder: &Path, part: &str) -> Result<Report> {
    run_tests(installed(), &[target.url(0, lun)], folder, part)
}

/// Runs one test on one path.
///
/// # Errors
/// When it fails or skips.
pub fn passes_alone(program: Command, url: &str, folder: &Path, test: &str) -> Result<()> {
    let report = run_tests(program, &[url.to_owned()], folder, &format!("ALL.{test}"))?;
    ensure!(
        report.tests == 1 && report.failed.is_empty() && report.skipped.is_empty(),
        "{test}: {report:?}"
    );
    Ok(())
}

fn run_tests(mut program: Command, urls: &[String], folder: &Path, tests: &str) -> Result<Report> {
    program.args(["--dataloss", "--allow-sanitize", &format!("--test={tests}")]);
    let finished = finish(program.args(urls).current_dir(folder), LIMIT)?;
    std::fs::write(folder.join(format!("{tests}.log")), finished.text())?;
    parse(&finished.stdout).with_context(|| tail(&finished.text(), 30))
}

/// Reads the suite's own listing: `Suite: S`, `  Test: T ...` and, until the next of these, what the test said. The
/// totals come from its summary, and must be the same.
fn parse(text: &str) -> Result<Report> {
    let mut report = Report::default();
    let (mut suite, mut test) = (String::new(), String::new());
    let mut total = None;
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("Suite: ") {
            suite = name.trim().to_owned();
            continue;
        }
        let mut rest = line.trim();
        if let Some((name, after)) = rest
            .strip_prefix("Test: ")
            .and_then(|rest| rest.split_once(" ..."))
        {
            test = format!("{suite}.{}", name.trim());
            rest = after.trim();
            report.tests += 1;
        }
        if rest.starts_with("FAILED") && report.failed.last() != Some(&test) {
            report.failed.push(test.clone());
        }
        if let Some((_, reason)) = rest.split_once("[SKIPPED]") {
            report.skipped.insert(format!("{test}: {}", reason.trim()));
        }
        let words: Vec<&str> = rest.split_whitespace().collect();
        if let ["tests", _, ran, _, failed, ..] = words[..] {
            total = Some((ran.parse::<usize>()?, failed.parse::<usize>()?));
        }
    }
    let (ran, failed) = total.context("the suite printed no summary")?;
    ensure!(
        (ran, failed) == (report.tests, report.failed.len()),
        "the summary says {ran} tests and {failed} failed, the listing {} and {:?}",
        report.tests,
        report.failed
    );
    Ok(report)
}

/// Lines that begin with a block size hold for that one only.
fn known_lines(list: &str, block_size_bytes: u32) -> BTreeSet<String> {
    let prefix = format!("{block_size_bytes}: ");
    list.lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty())
        .map(|line| line.strip_prefix(&prefix).unwrap_or(line).to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "Suite: GetLBAStatus\n  Test: Simple ...passed\n  Test: BeyondEol ...    [FAILED] why\nFAILED\n    \
        1. test_get.c:38  - CU_ASSERT_EQUAL(_r,0)\nSuite: NoMedia\n  Test: NoMediaSBC ...    [SKIPPED] Not removable. Skipping test\n\
        passed\n  Test: Other ...passed    [FAILED] a message of the suite's end\n\n";

    #[test]
    fn failures_and_skips_belong_to_their_test() {
        let text = format!("{LISTING}               tests    4      4      3      1        0\n");
        let report = parse(&text).unwrap();
        assert_eq!(report.tests, 4);
        assert_eq!(report.failed, ["GetLBAStatus.BeyondEol"]);
        assert_eq!(
            report.skipped.into_iter().collect::<Vec<_>>(),
            ["NoMedia.NoMediaSBC: Not removable. Skipping test"]
        );
    }

    #[test]
    fn a_listing_that_contradicts_its_summary_or_has_none_is_an_error() {
        assert!(parse(LISTING).is_err());
        let text = format!("{LISTING}               tests    4      4      2      2        0\n");
        assert!(parse(&text).is_err());
    }
}
