//! ringfence beside itself: what digests cost, and that sessions without work, other volumes and the length of a volume cost nothing.
//! On files in memory; the target has one processor and the client another.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::load::{self, Subject};
use super::pinned::{Client, Place, SPAN_MIB, ringfence};
use super::session::{Pattern, identity};
use super::table::{Bar, Row};
use super::volumes::many::make_volumes;
use super::{KIB_4, KIB_256};
use e2e::targets::Target as _;
use e2e::wire;
use tools::process::signal;

/// As far apart as it takes to reach the end of a volume of 10 TiB.
const FAR: u64 = (10 << 20) / SPAN_MIB;
const BUSY_SESSIONS: u32 = 10;
const IDLE_SESSIONS: u32 = 990;

/// Measures in alternating runs; `volumes` is how many other ones there are.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn measure(
    folder: &Path,
    binary: &Path,
    volumes: u32,
    only: &str,
    rounds: u32,
    run: Duration,
) -> Result<Vec<Row>> {
    let start = |name: &str, volume_mib| {
        // Room for the other volumes.
        let device_mib = volume_mib + (128 << 10);
        ringfence(
            &folder.join(name),
            binary,
            Place::Memory,
            1,
            device_mib,
            volume_mib,
        )
    };
    let (_plain, plain) = start("plain", SPAN_MIB)?;
    let (_long, long) = start("long", SPAN_MIB * FAR)?;
    let (crowded_daemon, crowded) = start("crowded", SPAN_MIB)?;
    make_volumes(&crowded_daemon, 0, volumes)?;

    let _client = Client::pin()?;
    let near = |pattern| Pattern {
        span_bytes: SPAN_MIB << 20,
        polls: true,
        ..pattern
    };
    let far = |pattern| Pattern {
        spread: FAR,
        ..pattern
    };
    let deep = near(Pattern { depth: 32, ..KIB_4 });
    load::fill_as(&plain, deep)?;
    load::fill_as(&crowded, deep)?;
    load::fill_as(&long, far(deep))?;

    // What it does when it is idle would count against the others.
    let crowded_pid = crowded_daemon.pid().context("the target runs")?;
    signal(crowded_pid, Signal::STOP)?;

    let rate = |subject: &Subject, pattern, sessions| {
        anyhow::Ok(load::run(subject, pattern, sessions, run)?.per_second)
    };
    let mut rows = Vec::new();
    let mut beside = |measure: String,
                      bar,
                      with: &dyn Fn() -> Result<f64>,
                      without: &dyn Fn() -> Result<f64>| {
        if measure.contains(only) {
            rows.push(Row::in_turn(
                measure,
                Bar::RatioAtLeast(bar),
                rounds,
                with,
                without,
            )?);
        }
        anyhow::Ok(())
    };
    for write in [false, true] {
        let what = if write { "writes" } else { "reads" };
        let deep = Pattern { write, ..deep };
        let long_ones = near(Pattern { write, ..KIB_256 });
        for (pattern, name, bar) in [
            (deep, format!("random 4 KiB {what}, depth 32"), 0.9),
            (
                long_ones,
                format!("sequential 256 KiB {what}, depth 8"),
                0.85,
            ),
        ] {
            let digests = Pattern {
                digests: true,
                ..pattern
            };
            beside(
                format!("with digests, {name}: per second"),
                bar,
                &|| rate(&plain, digests, 1),
                &|| rate(&plain, pattern, 1),
            )?;
        }
        let few = Pattern { depth: 4, ..deep };
        beside(
            format!(
                "{IDLE_SESSIONS} idle sessions, random 4 KiB {what}, {BUSY_SESSIONS} of depth 4: per second"
            ),
            0.95,
            &|| {
                let _idle = idle_sessions(&plain)?;
                rate(&plain, few, BUSY_SESSIONS)
            },
            &|| rate(&plain, few, BUSY_SESSIONS),
        )?;
        beside(
            format!("{volumes} other volumes, random 4 KiB {what}, depth 32: per second"),
            0.95,
            &|| {
                signal(crowded_pid, Signal::CONT)?;
                let measured = rate(&crowded, deep, 1);
                signal(crowded_pid, Signal::STOP).and(measured)
            },
            &|| rate(&plain, deep, 1),
        )?;
        beside(
            format!("a volume of 10 TiB, random 4 KiB {what}, depth 32: per second"),
            0.95,
            &|| rate(&long, far(deep), 1),
            &|| rate(&plain, deep, 1),
        )?;
    }
    Ok(rows)
}

fn idle_sessions(subject: &Subject) -> Result<Vec<wire::Session>> {
    // The busy ones come first.
    let indices = BUSY_SESSIONS + 1..=BUSY_SESSIONS + IDLE_SESSIONS;
    let login = |index| wire::Session::login(subject.portal, &identity(index), &subject.name);
    indices.map(login).collect()
}
