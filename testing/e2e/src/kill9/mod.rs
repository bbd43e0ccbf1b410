//! kill -9 of the daemon at random moments while nexuses register, reserve and preempt: after each restart the state
//! is the last acknowledged one, or the one that the command in flight was about to make.

pub mod model;
pub mod nexuses;

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use self::model::Model;
use self::nexuses::{Field, Killed};
use crate::context::Context;
use crate::targets::Target;
use crate::targets::layout::Layout;
use crate::targets::loopback_portals;
use crate::targets::ringfence::Ringfence;
use random::Random;

/// Commands that are answered before the kill can come, by round: however slow the computer is, the state goes on.
const ANSWERED_FIRST: [u32; 4] = [3, 2, 1, 0];
/// The kill comes at a random moment of this time after them, or of the time that they took if that is longer.
const KILL_WITHIN: Duration = Duration::from_millis(40);
/// One of this many rounds must have a kill between a commit and its answer.
const MOST_ROUNDS: u32 = 1000;

/// So many rounds on one volume of this layout, whose state goes on from round to round; more until a kill has come between a
/// commit and its answer.
///
/// # Errors
/// When a restart finds another state, or a command is answered otherwise than SPC-4 says.
pub fn run(context: &Context, layout: Layout, rounds: u32) -> Result<String> {
    let mut random = Random::new(context.seed);
    let folder = context.folder(&format!("kill9-{}", layout.name()))?;
    let mut target =
        Ringfence::new(context.ringfence()?, &folder, loopback_portals(1)?)?.with_layout(layout);
    target.start()?;
    let lun = target.create_volume("keys", 16, 512)?;
    let mut acknowledged = Model::default();
    let (mut commands, mut in_flight_won) = (0, 0);
    for (round, first) in (0..MOST_ROUNDS).zip(ANSWERED_FIRST.into_iter().cycle()) {
        if round >= rounds && in_flight_won > 0 {
            return Ok(format!(
                "{round} rounds, {commands} commands acknowledged, {in_flight_won} times the one in flight had been done"
            ));
        }
        let killed = kill_during_traffic(&mut target, lun, first, &mut acknowledged, &mut random)
            .with_context(|| format!("round {round} of seed {}", context.seed))?;
        commands += killed.acknowledged;
        target.start()?;
        let found =
            nexuses::read_state(&target, "keys").with_context(|| format!("round {round}"))?;
        let done = killed.settle(&mut acknowledged, found).with_context(|| {
            format!(
                "round {round} of seed {}\n{}",
                context.seed,
                target.log_tail()
            )
        })?;
        in_flight_won += u32::from(done);
    }
    bail!("no kill came between a commit and its answer, in {commands} commands")
}

/// The nexuses at work until the daemon is killed under them.
fn kill_during_traffic(
    target: &mut Ringfence,
    lun: u16,
    answered_first: u32,
    model: &mut Model,
    random: &mut Random,
) -> Result<Killed> {
    let field = Field {
        portal: target.portals()[0],
        target: target.name().into(),
        lun,
        reserve: true,
    };
    let mut sessions = nexuses::log_in(&field)?;
    let (begun, sent) = (Instant::now(), Cell::new(0));
    let enough = || sent.replace(sent.get() + 1) == answered_first;
    let first = nexuses::traffic(&mut sessions, &field, model, random, &enough)?;
    ensure!(
        first.in_flight.is_none(),
        "a session ended before the kill: {}",
        first.error
    );
    let within = KILL_WITHIN.max(begun.elapsed());
    let micros = random.below(u64::try_from(within.as_micros())?);
    let pid = target.pid().context("a running daemon")?;
    let kill_at = Instant::now() + Duration::from_micros(micros);
    let killer = std::thread::spawn(move || {
        std::thread::sleep(kill_at.saturating_duration_since(Instant::now()));
        tools::process::signal(pid, rustix::process::Signal::KILL)
    });
    let killed = nexuses::traffic(&mut sessions, &field, model, random, &|| false);
    killer.join().ok().context("the killing thread")??;
    // Reaps the process.
    target.kill()?;
    let mut killed = killed?;
    killed.acknowledged += first.acknowledged;
    Ok(killed)
}
