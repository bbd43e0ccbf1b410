//! What an idle session and a volume cost in memory, on targets just started.

use std::path::Path;

use anyhow::{Result, ensure};

use super::load::Subject;
use super::process_cost::resident_kib;
use super::session::{Pattern, Session};
use super::subjects::Subjects;
use super::table::{Bar, Row};

const IDLE_SESSIONS: u32 = 200;
const IDLE_VOLUMES: u32 = 32;
const GIB_IN_KIB: f64 = (1 << 20) as f64;

/// Measures once: other programs do not change these figures.
///
/// # Errors
/// When a target does not start or refuses a command.
pub fn measure(folder: &Path, binary: &Path, baseline: Option<&Path>) -> Result<Vec<Row>> {
    let mut subjects = Subjects::start(folder, binary, baseline, true, 64)?;
    let (mut sessions, mut volumes) = (Vec::new(), Vec::new());
    for index in 0..2 {
        let (subject, pid) = subjects.process(index)?;
        let session_kib = per_session_kib(&subject, pid, IDLE_SESSIONS)?;
        // Freed memory that is used again would hide what volumes take.
        subjects.restart(index)?;
        let (_, pid) = subjects.process(index)?;
        let volume_kib = per_volume_kib(pid, IDLE_VOLUMES, |volume| {
            subjects.create_small_volume(index, volume)
        })?;
        ensure!(
            session_kib > 0.0 && volume_kib > 0.0,
            "the memory of {} has not grown",
            subject.name
        );
        sessions.push(GIB_IN_KIB / session_kib);
        volumes.push(GIB_IN_KIB / volume_kib);
    }
    subjects.stop()?;
    let row =
        |measure, values: &[f64]| Row::beside(measure, &values[..1], subjects.peer(), &values[1..]);
    Ok(vec![
        row("idle sessions per GiB of memory", &sessions).with_bar(Bar::AtLeast(4096.0)),
        row("volumes per GiB of memory", &volumes),
    ])
}

/// KiB of resident memory that `sessions` sessions add, each. Each has read and written once, so that what a session
/// keeps after its work counts too.
///
/// # Errors
/// When the target refuses or is gone.
fn per_session_kib(subject: &Subject, pid: u32, sessions: u32) -> Result<f64> {
    let pattern = Pattern::reads(1 << 20);
    let login = |index| {
        let mut session =
            Session::login(subject.portal, &subject.name, subject.lun, index, pattern)?;
        let mut write_10 = [0; 10];
        (write_10[0], write_10[8]) = (0x2a, 8);
        session.command(&write_10, &[0; 4096])?;
        session.start()?;
        session.turn()?;
        session.finish()?;
        anyhow::Ok(session)
    };
    // What the first session makes the target set up once is not the others' cost.
    let first = login(0)?;
    let before = resident_kib(pid)?;
    let open = (1..=sessions).map(login).collect::<Result<Vec<_>>>()?;
    let after = resident_kib(pid)?;
    drop((first, open));
    Ok(after.saturating_sub(before) as f64 / f64::from(sessions))
}

/// KiB of resident memory that each of `volumes` volumes adds, which `create` makes one by one.
///
/// # Errors
/// When the target refuses or is gone.
fn per_volume_kib(
    pid: u32,
    volumes: u32,
    mut create: impl FnMut(u32) -> Result<()>,
) -> Result<f64> {
    create(0)?;
    let before = resident_kib(pid)?;
    for index in 1..=volumes {
        create(index)?;
    }
    let after = resident_kib(pid)?;
    Ok(after.saturating_sub(before) as f64 / f64::from(volumes))
}
