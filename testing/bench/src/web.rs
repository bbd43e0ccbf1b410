//! The web UI in Chromium, with a pool of 10,000 volumes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use e2e::page::browser::Browser;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};
use initiator::{Config, ReservationType, Session};
use scsi::Lun;

use crate::plan::Plan;
use crate::process_cost::{CpuTime, Source};
use crate::table::{Bar, Row};
use crate::tenants::cli;

const VOLUMES: u16 = 10_000;
/// How many commands create volumes at once.
const CREATORS: u16 = 4;
/// For how long the daemon's processor time is watched.
const WATCH: Duration = Duration::from_secs(30);
const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

/// Resolves with the size of the largest answer of `/overview` in the next three seconds.
const LARGEST_REFRESH: &str = "const sizes = [];
    new PerformanceObserver((list) => sizes.push(...list.getEntries().filter((it) => it.name.includes('/overview')).map((it) => it.transferSize)))
        .observe({ type: 'resource' });
    window.largestRefresh = new Promise((resolve) => setTimeout(() => resolve(Math.max(...sizes)), 3000));";

fn create_volumes(daemon: &Ringfence) -> Result<()> {
    let create = |first: u16| {
        (first..VOLUMES)
            .step_by(CREATORS.into())
            .try_for_each(|lun| {
                cli(
                    daemon,
                    &format!("volume create v{lun} --size 1M --lun {lun}"),
                )
                .map(drop)
            })
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CREATORS)
            .map(|first| scope.spawn(move || create(first)))
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .map_err(|_| anyhow!("a thread has panicked"))?
        })
    })
}

/// The share of one processor that the daemon takes, in percent.
fn load(daemon: &Ringfence) -> Result<f64> {
    let source = Source::Process(daemon.pid().context("a daemon")?);
    let before = CpuTime::read(&source)?;
    std::thread::sleep(WATCH);
    Ok(CpuTime::read(&source)?.since_ns(&before) as f64 / WATCH.as_nanos() as f64 * 100.0)
}

/// The milliseconds from each PREEMPT on the last volume until the page shows the new holder.
fn preempts(daemon: &Ringfence, browser: &Browser, plan: &Plan) -> Result<Vec<f64>> {
    let (last, lun) = (VOLUMES - 1, Lun::new(VOLUMES - 1).context("a LUN")?);
    cli(daemon, &format!("grant v{last} * rw"))?;
    let log_in = |number| {
        let target = iscsi::initiator::Session::Normal {
            target_name: daemon.name().to_owned(),
        };
        let name = format!("iqn.2026-11.com.example:guest{number}");
        Session::connect(
            daemon.portals()[0],
            Config::new(&name, [0x80, 0, 0, 0, 0, 1], target),
        )
    };
    let mut sessions = [log_in(0)?, log_in(1)?];
    sessions[1].clear_unit_attentions(lun)?;
    sessions[1].register(lun, 0, 2, false)?;
    sessions[1].reserve(lun, 2, KIND)?;
    browser.go(&format!("volumes/v{last}"))?;
    let (mut winner, rounds) = (1_u32, 2 * plan.rounds);
    let preempt = |round: usize| {
        winner = 1 - winner;
        let (session, key) = (&mut sessions[winner as usize], u64::from(winner) + 1);
        session.clear_unit_attentions(lun)?;
        session.register(lun, 0, key, false)?;
        // The page asks once a second. Each round begins at another point of that second.
        std::thread::sleep(
            Duration::from_secs(1) + Duration::from_secs(1) * u32::try_from(round)? / rounds,
        );
        session.preempt_and_abort(lun, key, 3 - key, KIND)?;
        let begun = Instant::now();
        browser.shows(&format!("guest{winner} holds the reservation"))?;
        Ok(begun.elapsed().as_secs_f64() * 1e3)
    };
    Plan {
        rounds,
        ..plan.clone()
    }
    .repeat(preempt)
}

/// Measures.
///
/// # Errors
/// The daemon, the browser or an initiator fails.
pub fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let http = loopback_portals(1)?[0].to_string();
    let mut daemon =
        Ringfence::new(binary, folder, loopback_portals(1)?)?.with_arguments(&["--http", &http]);
    daemon.start()?;
    let file = folder.join("disk.img").display().to_string();
    daemon.cli_ok(&["device", "add", "disk", &file, "--size", "100G"])?;
    create_volumes(&daemon)?;
    // The background work on the new volumes is not part of an idle daemon.
    std::thread::sleep(Duration::from_secs(10));
    let watch = || anyhow::Ok(plan.at_most(1).repeat(|_| load(&daemon))?[0]);
    let idle = watch()?;

    let browser = Browser::start(folder)?;
    browser.look(1280, 900, false)?;
    browser.open(&format!("http://{http}/"))?;
    browser.sign_in(&daemon, "admin")?;
    let mut addresses = (0_u32..).map(|visit| format!("http://{http}/?visit={visit}"));
    let open = |_| {
        let before = browser.processor_seconds()?;
        browser.open(&addresses.next().context("an address")?)?;
        browser.shows("Space on")?;
        Ok((browser.processor_seconds()? - before) * 1e3)
    };
    let opening = plan.repeat(open)?;
    let watched = watch()?;
    browser.run(LARGEST_REFRESH)?;
    cli(&daemon, "volume set v5000 --label team=web")?;
    let refresh = browser
        .run("return largestRefresh")?
        .as_f64()
        .context("a refresh")?;
    let slowest = preempts(&daemon, &browser, plan)?
        .into_iter()
        .fold(0.0, f64::max);

    let rows = [
        (
            "processor time of the tab until the overview is shown, ms",
            opening,
            Bar::AtMost(1000.0),
        ),
        (
            "largest refresh after one volume has changed, bytes",
            vec![refresh],
            Bar::None,
        ),
        (
            "daemon without a tab, % of a processor",
            vec![idle],
            Bar::None,
        ),
        (
            "what an open tab adds to that, % of a processor",
            vec![(watched - idle).max(0.0)],
            Bar::AtMost(1.0),
        ),
        (
            "longest time until a PREEMPT on the last volume is shown, ms",
            vec![slowest],
            Bar::AtMost(2000.0),
        ),
    ];
    Ok(rows
        .map(|(measure, ours, bar)| Row::alone(measure, &ours).with_bar(bar))
        .into())
}
