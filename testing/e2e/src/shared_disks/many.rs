//! A pool of a thousand volumes is taken over: how long that takes from the decision to the first answer.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use initiator::{Config, Session};
use jiff::Timestamp;
use scsi::Lun;
use tools::process::wait_for;

use super::guest::TARGET;
use super::{Cluster, PATIENCE};
use crate::context::Context;
use crate::targets::Target;
use crate::vm::network::enter;

const VOLUMES: usize = 1000;
const ROUNDS: u32 = 5;
/// How long one attempt to log in may take.
const ONE_ATTEMPT: Duration = Duration::from_millis(100);
/// What the log of a server says when it has decided.
const DECIDED: &str = "taking the pool over";

/// The scenario.
///
/// # Errors
/// The other server does not serve all volumes.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("shared-many")?;
    let mut cluster = Cluster::start(context, &folder, &[])?;
    let mut serves = cluster.wait_until_well()?;
    let begun = Instant::now();
    let there = cluster.servers[serves].cli_json(&["volume", "list"])?;
    for number in there.as_array().map_or(0, Vec::len)..VOLUMES {
        let name = format!("many{number}");
        cluster.servers[serves].cli_ok(&["volume", "create", &name, "--size", "64K"])?;
    }
    let made = begun.elapsed();
    let mut times = Vec::new();
    for _ in 0..context.rounds.unwrap_or(ROUNDS) {
        let hub = cluster.network.hub().hub()?;
        let portal = cluster.portal;
        cluster.servers[serves].kill()?;
        let answered = std::thread::spawn(move || {
            enter(&hub)?;
            first_answer(portal)
        });
        let answered = answered.join().ok().context("the guest panicked")??;
        let dead = serves;
        serves = 1 - dead;
        let decided = decided(&cluster.servers[serves].log_tail())?;
        times.push(answered.duration_since(decided)?);
        let listed = cluster.servers[serves].cli_json(&["volume", "list"])?;
        let count = listed.as_array().map_or(0, Vec::len);
        ensure!(count == VOLUMES, "{count} volumes are there");
        cluster.servers[dead].start()?;
        wait_for("both servers", PATIENCE, || cluster.serving())?;
    }
    times.sort();
    let seconds = |time: &Duration| time.as_secs_f32();
    Ok(format!(
        "{VOLUMES} volumes made in {:.0} s; from the decision to the first answer {:.2} s, at most {:.2} s",
        seconds(&made),
        seconds(&times[times.len() / 2]),
        times.last().map_or(0.0, seconds)
    ))
}

/// When somebody answers at the portal, which is asked all the time.
fn first_answer(portal: SocketAddr) -> Result<SystemTime> {
    let target_name = TARGET.to_owned();
    let kind = iscsi::initiator::Session::Normal { target_name };
    let port = [0x80, 0, 0, 0, 0, 9];
    let config = Config {
        login_timeout: ONE_ATTEMPT,
        ..Config::new("iqn.2026-11.com.example:first", port, kind)
    };
    wait_for("an answer", PATIENCE, || {
        let mut session = Session::connect(portal, config.clone()).ok()?;
        session.clear_unit_attentions(Lun::default()).ok()?;
        Some(SystemTime::now())
    })
}

/// When a server decided last, as its log says.
fn decided(log: &str) -> Result<SystemTime> {
    let line = log.lines().rfind(|line| line.contains(DECIDED));
    let time = line.and_then(|line| line.split_whitespace().next());
    let time: Timestamp = time.context("the server has not decided")?.parse()?;
    Ok(time.into())
}
