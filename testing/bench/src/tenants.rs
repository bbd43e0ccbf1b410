//! Rate limits under overload, a quiet tenant beside a noisy one, and a pool with many tenants.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use e2e::targets::Target;
use e2e::targets::ringfence::Ringfence;

use crate::load::{self, Subject};
use crate::pinned::{self, Place};
use crate::plan::Plan;
use crate::process_cost::resident_kib;
use crate::reservations::duel_rates;
use crate::session::{Pattern, Session};
use crate::table::{Bar, Row, grouped};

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
pub fn measure(memory: &Path, disk: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut rows = overload(memory, binary, plan)?;
    rows.extend(many_tenants(disk, binary, &plan.at_most(3))?);
    Ok(rows)
}

fn overload(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let (daemon, provider) = pinned::ringfence(folder, binary, Place::Memory, 2, 16 << 10, 4)?;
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
    let rate = |subject, pattern, sessions| {
        Ok(load::run(subject, pattern, sessions, plan.run)?.per_second)
    };
    let preempt = || Ok(duel_rates(&noisy, plan.run)?[1]);
    Ok(vec![
        plan.compare(
            "PREEMPT on an overloaded volume, per second",
            "an idle volume",
            Bar::RatioAtLeast(0.5),
            || beside_overload(&noisy, preempt),
            preempt,
        )?,
        plan.compare(
            "4 KiB reads of a tenant beside an overloaded one, IOPS",
            "the tenant alone",
            Bar::RatioAtLeast(0.9),
            || beside_overload(&noisy, || rate(&quiet, small, 1)),
            || rate(&quiet, small, 1),
        )?,
        Row::alone(
            &format!(
                "4 KiB reads of four sessions with a limit of {} IOPS, IOPS",
                grouped(IOPS as u64)
            ),
            &plan.repeat(|_| rate(&noisy, small, 4))?,
        )
        .with_bar(Bar::AtLeast(0.95 * IOPS)),
        Row::alone(
            &format!("256 KiB writes with a limit of {MIB_PER_SECOND} MiB/s, MiB/s"),
            &plan.repeat(|_| Ok(rate(&noisy, large, 1)? / 4.0))?,
        )
        .with_bar(Bar::AtLeast(0.95 * MIB_PER_SECOND)),
    ])
}

fn many_tenants(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let (mut daemon, _) = pinned::ringfence(folder, binary, Place::Disk, 2, 16 << 10, 4)?;
    let (mut rows, mut count) = (Vec::new(), 0);
    for wanted in [250, 1000] {
        for number in count..wanted {
            cli(&daemon, &format!("tenant create t{number} --quota 1G"))?;
            cli(
                &daemon,
                &format!("--tenant t{number} token add ci --role volumes"),
            )?;
            cli(&daemon, &format!("volume create t{number}/v --size 1M"))?;
        }
        count = wanted;
        let start_ms = plan.repeat(|_| {
            daemon.terminate()?;
            let begun = Instant::now();
            daemon.start().map(|()| begun.elapsed().as_secs_f64() * 1e3)
        })?;
        let memory_mib = resident_kib(daemon.pid().context("a daemon")?)? as f64 / 1024.0;
        let tenants = format!("{} tenants with a volume and a token each", grouped(count));
        rows.push(Row::alone(&format!("start with {tenants}, ms"), &start_ms));
        rows.push(Row::alone(
            &format!("memory with {tenants}, MiB"),
            &[memory_mib],
        ));
    }
    Ok(rows)
}
