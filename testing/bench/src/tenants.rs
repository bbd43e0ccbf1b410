//! Rate limits under overload, a quiet tenant beside a noisy one, and a pool with many tenants.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use e2e::targets::Target;
use e2e::targets::ringfence::Ringfence;

use crate::load::{self, Subject};
use crate::pinned::{self, Place};
use crate::process_cost::resident_kib;
use crate::reservations::Duel;
use crate::session::{Pattern, Session};
use crate::table::{Bar, Row};

const SPAN_BYTES: u64 = 64 << 20;
const IOPS: f64 = 5000.0;
const MIB_PER_SECOND: f64 = 100.0;

/// Runs a command whose words are separated by spaces.
pub(crate) fn cli(daemon: &Ringfence, command: &str) -> Result<String> {
    daemon.cli_ok(&command.split(' ').collect::<Vec<_>>())
}

/// Runs `measure` while an initiator keeps 64 reads waiting.
fn beside_overload(noisy: &Subject, measure: impl Fn() -> Result<f64>) -> Result<f64> {
    let is_done = std::sync::atomic::AtomicBool::new(false);
    let mut session = Session::login(
        noisy.portal,
        &noisy.name,
        noisy.lun,
        9,
        Pattern {
            depth: 64,
            ..Pattern::reads(SPAN_BYTES)
        },
    )?;
    session.start()?;
    std::thread::scope(|scope| {
        let noise = scope.spawn(|| {
            while !is_done.load(std::sync::atomic::Ordering::Relaxed) {
                session.turn()?;
            }
            session.finish()
        });
        let result = measure();
        is_done.store(true, std::sync::atomic::Ordering::Relaxed);
        noise
            .join()
            .map_err(|_| anyhow!("the noisy initiator has panicked"))?
            .and(result)
    })
}

/// Measures in alternating runs.
///
/// # Errors
/// The daemon or an initiator fails.
pub fn measure(folder: &Path, binary: &Path, rounds: u32, run: Duration) -> Result<Vec<Row>> {
    let (mut daemon, provider) =
        pinned::ringfence(folder, binary, Place::CachedDisk, 2, 16 << 10, 4)?;
    let tenant = |name: &str| {
        cli(
            &daemon,
            &format!("tenant create {name} --quota 1G --from 127.0.0.1"),
        )?;
        cli(
            &daemon,
            &format!("volume create {name}/v --size {SPAN_BYTES} --writes cached"),
        )?;
        cli(&daemon, &format!("grant {name}/v * rw"))?;
        let subject = Subject {
            name: format!("{}:{name}", provider.name),
            ..provider.clone()
        };
        load::fill(&subject, 256 << 10, 8, SPAN_BYTES).map(|()| subject)
    };
    let (quiet, noisy) = (tenant("quiet")?, tenant("noisy")?);
    cli(
        &daemon,
        &format!("tenant set noisy --iops {IOPS} --rate {MIB_PER_SECOND}M"),
    )?;
    let small = Pattern {
        depth: 32,
        ..Pattern::reads(SPAN_BYTES)
    };
    let large = Pattern {
        write: true,
        length_bytes: 256 << 10,
        ..small
    };
    let rate =
        |subject, pattern, sessions| Ok(load::run(subject, pattern, sessions, run)?.per_second);
    let preempt = || {
        let mut duel = Duel::start(&noisy)?;
        let times = (0..100)
            .map(|_| Ok(duel.round()?[1].as_secs_f64() * 1e6))
            .collect::<Result<Vec<_>>>()?;
        duel.end()?;
        crate::table::median(&times).context("no time")
    };
    let mut rows = vec![
        Row::in_turn(
            "4 KiB reads of four sessions under overload, IOPS (compared with the limit)"
                .to_owned(),
            Bar::RatioAtLeast(0.95),
            rounds,
            || rate(&noisy, small, 4),
            || Ok(IOPS),
        )?,
        Row::in_turn(
            "256 KiB writes under overload, MiB/s (compared with the limit)".to_owned(),
            Bar::RatioAtLeast(0.95),
            rounds,
            || Ok(rate(&noisy, large, 1)? / 4.0),
            || Ok(MIB_PER_SECOND),
        )?,
        Row::in_turn(
            "PREEMPT on an overloaded volume, µs (compared with an idle one)".to_owned(),
            Bar::RatioAtMost(2.0),
            rounds,
            || beside_overload(&noisy, preempt),
            preempt,
        )?,
        Row::in_turn(
            "4 KiB reads of a tenant beside an overloaded one, IOPS (compared with alone)"
                .to_owned(),
            Bar::RatioAtLeast(0.9),
            rounds,
            || beside_overload(&noisy, || rate(&quiet, small, 1)),
            || rate(&quiet, small, 1),
        )?,
    ];
    let mut count = 2;
    for wanted in [250, 500, 1000] {
        for number in count..wanted {
            cli(&daemon, &format!("tenant create t{number} --quota 1G"))?;
            cli(
                &daemon,
                &format!("--tenant t{number} token add ci --role volumes"),
            )?;
            cli(&daemon, &format!("volume create t{number}/v --size 1M"))?;
        }
        count = wanted;
        daemon.terminate()?;
        let begun = Instant::now();
        daemon.start()?;
        let figures = [
            ("start, ms", begun.elapsed().as_secs_f64() * 1e3),
            (
                "memory, MiB",
                resident_kib(daemon.pid().context("a daemon")?)? as f64 / 1024.0,
            ),
        ];
        rows.extend(figures.map(|(what, value)| Row {
            measure: format!("{count} tenants with a volume and a token each: {what}"),
            ours: vec![value],
            theirs: Vec::new(),
            limit: Vec::new(),
            bar: Bar::None,
        }));
    }
    Ok(rows)
}
