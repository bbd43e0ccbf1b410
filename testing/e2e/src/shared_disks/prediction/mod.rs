//! Health as a prediction. Each case gets a lab and one or two faults. Then `health` and `head list` are read.
//!
//! If they say "automatic", the serving server is killed with the faults in place, and every volume must be served. If they do
//! not, a switch must be refused. The faults then end, both must say "OK" and "automatic" again, and the serving server is killed
//! to test that claim. Where a guest's write has been stuck for 30 s, health must be CRITICAL.
//!
//! Other cases have a course of their own ([`STORIES`], [`half_dead`]). `RINGFENCE_FAULTS` selects cases by parts of their names,
//! with commas. It finds the long cases too.

mod disks;
mod faults;
mod half_dead;
mod paths;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::Expect::{Automatic, Either, HandedOver, Manual, Stuck};
use self::faults::Fault::{self, *};
use self::faults::Left;
use super::lab::{A, B, Lab, Said};
use super::{NAMES, PATIENCE};
use crate::context::Context;
use crate::side_by_side::side_by_side;
use crate::targets::ringfence::Ringfence;
use crate::wait::{SLOWLY, poll};

/// How many labs run at the same time. They mostly wait.
const LABS: usize = 6;
/// A fault usually shows within 5 s, says the manual. Until this time has passed, "automatic" proves nothing.
const SHOWS_AFTER: Duration = Duration::from_secs(8);
/// The standby reports a dead switch port only after several timeouts. By this time, both servers must report every fault.
const SHOWS_BY: Duration = Duration::from_secs(23);
/// A guest's I/O that has been stuck for this long is CRITICAL.
const STUCK: Duration = Duration::from_secs(30);

/// What the servers must say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    /// The standby takes over automatically.
    Automatic,
    /// It does not; the reason has these words.
    Manual(&'static str),
    /// It depends on where the pool has put the copies. Whatever is said must be true.
    Either,
    /// Server b serves by now, and server a would not take over.
    HandedOver,
    /// A write of the guest is stuck.
    Stuck,
}

/// The longest cases come first. The plain volume is on LUN 0, and the mirror on LUNs 1 and 2.
const CASES: [(&[Fault], Expect); 29] = [
    (&[Frozen(0)], Stuck),
    (&[Path(A, 0)], Stuck),
    (&[Cable(B, "front"), Cable(A, "front")], Stuck),
    (&[Cable(A, "front")], HandedOver),
    (&[Cable(A, "san")], HandedOver),
    (&[DeadPort(A)], HandedOver),
    (&[DeadPort(B)], Manual("")),
    (&[], Automatic),
    (&[Cable(B, "front")], Manual("")),
    (&[Cable(B, "san")], Manual("majority of the devices")),
    (&[Path(B, 0)], Manual("volume plain")),
    (&[Path(B, 1)], Automatic),
    (&[Path(B, 1), Path(B, 2)], Manual("majority of the devices")),
    (&[Path(A, 1)], Automatic),
    (&[Grant(0, "none")], Manual("volume plain")),
    (&[Grant(2, "none")], Automatic),
    (&[Grant(0, "ro")], Manual("may only read")),
    (&[Grant(1, "ro")], Automatic),
    (&[Frozen(1)], Automatic),
    (&[Down(2)], Automatic),
    (&[Stale(1)], Automatic),
    (&[Stale(1), Path(B, 2)], Manual("")),
    (&[StandbyFrozen], Manual("")),
    (&[StandbyDown], Manual("")),
    (&[NoInterface], Manual("no interface spare")),
    (&[PortInUse], Manual("cannot listen")),
    (&[NoSecret], Manual("secret")),
    (&[LocalFile], Manual("volume local")),
    (&[Full(2)], Automatic),
];

/// Further pairs of the faults in [`CASES`]. They run only with `RINGFENCE_LONG`.
const LONG_CASES: [(&[Fault], Expect); 7] = [
    (&[Frozen(0), Frozen(1)], Stuck),
    (&[Grant(0, "none"), Cable(A, "front")], Stuck),
    (
        &[Grant(1, "none"), Grant(2, "none")],
        Manual("majority of the devices"),
    ),
    (
        &[Grant(1, "ro"), Path(B, 2)],
        Manual("majority of the devices"),
    ),
    (
        &[Frozen(2), Grant(1, "none")],
        Manual("majority of the devices"),
    ),
    (&[NoSecret, NoInterface], Manual("volume late")),
    (&[Full(2), Grant(1, "none")], Either),
];

/// A case with a course of its own. It gets a name for its lab.
type Story = fn(&Context, &str) -> Result<()>;

/// The longest come first.
const STORIES: [(&str, Story); 12] = [
    ("blocked-between-servers", paths::blocked_between_servers),
    ("dead-network", paths::dead_network),
    ("slow-disk", disks::slow_disk),
    ("state-full", paths::state_full),
    ("standby-mtu", paths::standby_mtu),
    ("own-address", paths::own_address),
    ("last-copy-dies", disks::last_copy_dies),
    ("one-incident", disks::one_incident),
    ("clock-set-back", disks::clock_set_back),
    ("export-and-import", paths::export_and_import),
    ("portals-change", paths::portals_change),
    ("broadcast-address", paths::broadcast_address),
];

#[derive(Clone, Copy)]
enum Case {
    Faults(&'static [Fault], Expect),
    Story(Story),
    HalfDead(half_dead::Case),
}

/// Runs all cases, or the one whose number from 1 is given as the rounds, or those that `RINGFENCE_FAULTS` names.
///
/// # Errors
/// What the servers said was not true.
pub fn run(context: &Context) -> Result<String> {
    let (binary, folder) = (context.ringfence()?, context.folder("predict")?);
    let mut table = CASES.to_vec();
    let only = std::env::var("RINGFENCE_FAULTS").unwrap_or_default();
    let has_long = random::is_long() || !only.is_empty();
    if has_long {
        table.extend(LONG_CASES);
    }
    let with_faults = table
        .into_iter()
        .map(|(faults, expect)| (format!("{faults:?}"), Case::Faults(faults, expect)));
    let stories = STORIES.map(|(name, story)| (name.to_owned(), Case::Story(story)));
    let mut others = stories.to_vec();
    for case in half_dead::Case::all() {
        let name = case.name();
        if has_long || half_dead::SHORT.contains(&name.as_str()) {
            others.push((name, Case::HalfDead(case)));
        }
    }
    let slow = others.len();
    let mut cases: Vec<(u32, (String, Case))> = (1..).zip(with_faults.chain(others)).collect();
    // The cases with a guest take longest, so they begin first.
    cases.rotate_right(slow);
    cases.retain(|(number, (name, _))| {
        context.rounds.is_none_or(|only| only == *number)
            && only.split(',').any(|it| name.contains(it))
    });
    ensure!(!cases.is_empty(), "no case has this number or name");
    let results = side_by_side(&cases, LABS, |(number, (name, case))| {
        let result = match *case {
            Case::Faults(faults, expect) => {
                run_case(binary, &folder, *number, faults, expect).map(Some)
            }
            Case::HalfDead(case) => case.run(context, &format!("l{number}")).map(Some),
            Case::Story(story) => story(context, &format!("l{number}")).map(|()| None),
        };
        result.with_context(|| format!("case {number}, {name}"))
    })?;
    let count = |kind: Option<bool>| results.iter().filter(|it| **it == kind).count();
    Ok(format!(
        "{} cases; every volume was served after {} kills with the faults in place and {} after their end",
        results.len(),
        count(Some(true)),
        count(Some(false))
    ))
}

/// Waits until the problems that `health` reports have these words, or have them no more. Gives the problems.
fn until_health(daemon: &Ringfence, words: &str, has: bool) -> Result<String> {
    poll(words, PATIENCE, SLOWLY, || {
        let problems = daemon.health()?["problems"].to_string();
        ensure!(problems.contains(words) == has, "health says {problems}");
        Ok(problems)
    })
}

/// Whether the serving server was killed with the faults in place.
fn run_case(
    binary: &Path,
    folder: &Path,
    number: u32,
    faults: &[Fault],
    expect: Expect,
) -> Result<bool> {
    let mut lab = Lab::start(binary, folder, &format!("l{number}"))?;
    let result = predict(&mut lab, faults, expect)
        .map_err(|error| anyhow::anyhow!("{error:#}\n{}", lab.logs()));
    let files = lab.path("");
    drop(lab);
    std::fs::remove_dir_all(files)?;
    result
}

fn predict(lab: &mut Lab, faults: &[Fault], expect: Expect) -> Result<bool> {
    let mut left = Left::default();
    for (number, fault) in faults.iter().enumerate() {
        if number > 0 && matches!(fault, Cable(..)) {
            // The serving server hears of the first fault before it is cut off.
            lab.wait_until(A, "the first fault to show", |said| !said.automatic)?;
        }
        fault.begin(lab, &mut left)?;
    }
    let stuck = (expect == Stuck).then(|| lab.begin_write()).transpose()?;
    let unobserved = match expect {
        Stuck => STUCK + Duration::from_secs(1),
        // The reason shows that the servers have noticed this fault.
        Manual(words) if !words.is_empty() => Duration::ZERO,
        // The servers may still describe the time before the fault.
        _ => SHOWS_AFTER,
    };
    std::thread::sleep(unobserved);
    let said = match expect {
        Automatic => lab.wait_until(A, "automatic", |said| said.automatic)?,
        HandedOver => handed_over(lab, faults)?,
        Manual(_) => poll(
            "the fault to show",
            SHOWS_BY - unobserved,
            SLOWLY * 2,
            || {
                let said = lab.ask(A)?;
                warns(lab, &said, faults, expect)?;
                Ok(said)
            },
        )?,
        Either | Stuck => lab.ask(A)?,
    };
    if let Some(write) = stuck {
        ensure!(!write.is_finished(), "the write is not stuck");
        ensure!(
            said.level == "critical",
            "a write is stuck, and a says {said:?}"
        );
    } else if said.automatic {
        ensure!(
            matches!(expect, Automatic | Either),
            "it should not be automatic: {said:?}"
        );
        return kill_and_use(lab, A).map(|()| true);
    } else {
        refuses(lab, &said, faults, expect)?;
    }
    for fault in faults.iter().rev() {
        fault.end(lab, &mut left)?;
    }
    let serving = lab.wait_until_well().context("after the faults")?;
    ensure!(
        expect != HandedOver || serving == B,
        "the pool has moved back"
    );
    kill_and_use(lab, serving).map(|()| false)
}

/// Server b serves every volume without anybody's help; gives what it says then.
fn handed_over(lab: &mut Lab, faults: &[Fault]) -> Result<Said> {
    lab.wait_until(B, "server b to serve", |said| said.serving == Some(B))?;
    lab.use_volumes()?;
    if faults == [Cable(A, "front")] {
        let events = lab.servers[A].cli_ok(&["events", "--json"])?;
        ensure!(events.matches("head-hands-over").count() == 1, "{events}");
    }
    std::thread::sleep(SHOWS_AFTER);
    lab.ask(B)
}

/// No server claims that all is well, and the reason is named. Returns the active server.
fn warns(lab: &Lab, said: &Said, faults: &[Fault], expect: Expect) -> Result<usize> {
    ensure!(!said.automatic, "it should not be automatic: {said:?}");
    let serving = said
        .serving
        .with_context(|| format!("nobody serves: {said:?}"))?;
    ensure!(
        said.level != "ok",
        "OK, although nobody would take over: {said:?}"
    );
    if let Manual(words) = expect {
        ensure!(
            said.words.contains(words),
            "{words:?} is not said: {said:?}"
        );
    }
    if !faults.contains(&StandbyFrozen) && !faults.contains(&StandbyDown) {
        let own = lab.ask(1 - serving)?;
        ensure!(
            own.level != "ok" && !own.automatic,
            "the standby says {own:?}"
        );
    }
    Ok(serving)
}

/// The servers warn, and a switch is refused.
fn refuses(lab: &Lab, said: &Said, faults: &[Fault], expect: Expect) -> Result<()> {
    let serving = warns(lab, said, faults, expect)?;
    let switch = lab.servers[serving].cli_finish(&["head", "switch", NAMES[1 - serving]])?;
    ensure!(
        switch.code == 6,
        "the switch is not refused: {}",
        switch.text()
    );
    Ok(())
}

fn kill_and_use(lab: &mut Lab, serving: usize) -> Result<()> {
    lab.servers[serving].kill()?;
    lab.use_volumes().context("after the takeover")
}
