//! One run of a workload against one target.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use e2e::targets::Target;
use rustix::event::epoll;

use super::process_cost::{CpuTime, Source};
use super::session::{Pattern, Session};

const WARM_UP: Duration = Duration::from_millis(100);
/// The name of a row that shows [`Sample::per_cpu_second`].
pub const PER_CPU_SECOND: &str = "… commands per second of the target's processor time";

/// Where a target is reached, and whose time it takes.
#[derive(Debug, Clone)]
pub struct Subject {
    pub portal: SocketAddr,
    pub name: String,
    pub lun: u16,
    pub cost: Source,
}

impl Subject {
    /// A LUN of a running target.
    ///
    /// # Errors
    /// When the target does not run.
    pub fn of(target: &dyn Target, lun: u16) -> Result<Self> {
        Ok(Self {
            portal: target.portals()[0],
            name: target.name().into(),
            lun,
            cost: Source::Process(target.pid().context("the target does not run")?),
        })
    }
}

/// What a run has shown.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// Commands a second.
    pub per_second: f64,
    /// Commands for each second of the target's processor time.
    pub per_cpu_second: f64,
    /// The same for the client.
    pub per_client_cpu_second: f64,
    /// The 99.9th percentile of the commands' times, if they were timed.
    pub tail: Option<Duration>,
}

/// Runs `pattern` in `sessions` sessions for `duration`.
///
/// # Errors
/// When the target refuses a command or goes away.
pub fn run(
    subject: &Subject,
    pattern: Pattern,
    sessions: u32,
    duration: Duration,
) -> Result<Sample> {
    let mut sessions: Vec<Session> = (1..=sessions)
        .map(|index| Session::login(subject.portal, &subject.name, subject.lun, index, pattern))
        .collect::<Result<_>>()?;
    for session in &mut sessions {
        session.start()?;
    }
    drive(&mut sessions, WARM_UP)?;
    sessions.iter_mut().for_each(|it| it.times.clear());
    let cpu = CpuTime::read(&subject.cost)?;
    let own = own_cpu_ns();
    let done: u64 = sessions.iter().map(Session::completed).sum();
    let start = Instant::now();
    drive(&mut sessions, duration)?;
    let elapsed = start.elapsed();
    let own = own_cpu_ns() - own;
    let cpu = CpuTime::read(&subject.cost)?.since_ns(&cpu);
    let done = sessions.iter().map(Session::completed).sum::<u64>() - done;
    for session in &mut sessions {
        session.finish()?;
    }
    let done = done.max(1) as f64;
    let mut times = Vec::from_iter(sessions.into_iter().flat_map(|it| it.times));
    times.sort_unstable();
    Ok(Sample {
        tail: times.get(times.len() * 999 / 1000).copied(),
        per_second: done / elapsed.as_secs_f64(),
        per_cpu_second: done * 1e9 / cpu.max(1) as f64,
        per_client_cpu_second: done * 1e9 / own.max(1) as f64,
    })
}

/// Writes the first `span_bytes` of a volume once, in order and in pieces of `length_bytes`: holes cost more than what is
/// measured.
///
/// # Errors
/// As for [`run`].
pub fn fill(subject: &Subject, length_bytes: u32, depth: u32, span_bytes: u64) -> Result<()> {
    let pattern = Pattern {
        length_bytes,
        depth,
        ..Pattern::reads(span_bytes)
    };
    fill_as(subject, pattern)
}

/// As [`fill`], what `pattern` reads or writes.
///
/// # Errors
/// As for [`run`].
pub fn fill_as(subject: &Subject, pattern: Pattern) -> Result<()> {
    let pattern = Pattern {
        write: true,
        random: false,
        ..pattern
    };
    write_as(subject, pattern)
}

/// Runs `pattern` for as many commands as its span has room for.
///
/// # Errors
/// As for [`run`].
pub fn write_as(subject: &Subject, pattern: Pattern) -> Result<()> {
    let mut session = Session::login(subject.portal, &subject.name, subject.lun, 1, pattern)?;
    session.start()?;
    while session.completed() < pattern.span_bytes / u64::from(pattern.length_bytes) {
        session.turn()?;
    }
    session.finish()
}

fn drive(sessions: &mut [Session], duration: Duration) -> Result<()> {
    let end = Instant::now() + duration;
    if let [session] = sessions {
        while Instant::now() < end {
            session.turn()?;
        }
        return Ok(());
    }
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    for (index, session) in sessions.iter().enumerate() {
        let data = epoll::EventData::new_u64(index as u64);
        epoll::add(&poll, &session.stream, data, epoll::EventFlags::IN)?;
    }
    let mut events = Vec::with_capacity(sessions.len());
    let polls = sessions.iter().any(|session| session.polls());
    let wait = polls.then(rustix::event::Timespec::default);
    while Instant::now() < end {
        events.clear();
        epoll::wait(
            &poll,
            rustix::buffer::spare_capacity(&mut events),
            wait.as_ref(),
        )?;
        for event in &events {
            // Level-triggered: one read does not block.
            sessions[event.data.u64() as usize].turn()?;
        }
    }
    Ok(())
}

fn own_cpu_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs()
}
