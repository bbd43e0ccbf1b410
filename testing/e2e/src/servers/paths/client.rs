//! A client with a path to each server. It ignores ALUA and writes through both in turn, so a standby often holds a write when it
//! fails. It repeats a command at once when a connection is closed, and after 3 s of silence.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::mpsc::{self, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use initiator::{Config, Error, ReservationType, Session};
use scsi::Lun;

use crate::shared_disks::guest::{BLOCK, TARGET, block_with, number_in};
use crate::vm::network::enter;

const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const SILENCE: Duration = Duration::from_secs(3);
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(10);
/// The blocks that it writes in turn. Each is read before it is written again.
const PLACES: u64 = 5;

fn log_in(portal: SocketAddr, name: &str, path: usize, lun: Lun) -> Result<Session, Error> {
    let target = iscsi::initiator::Session::Normal {
        target_name: TARGET.to_owned(),
    };
    let config = Config::new(
        format!("iqn.2026-11.com.example:{name}"),
        [0, 2, 0x3d, 0, 0, path as u8],
        target,
    );
    let mut session = Session::connect(
        portal,
        Config {
            login_timeout: SILENCE,
            ..config
        },
    )?;
    session.set_timeout(SILENCE);
    session.clear_unit_attentions(lun).map(|()| session)
}

/// One node registers on both paths, and another preempts it through the path `through`. Then neither path takes its writes.
pub(super) fn fence(portals: [SocketAddr; 2], through: usize) -> Result<()> {
    let (lun, block) = (Lun::new(1).context("a LUN")?, Bytes::from(block_with(1)));
    let mut victim = [
        log_in(portals[0], "victim", 0, lun)?,
        log_in(portals[1], "victim", 1, lun)?,
    ];
    let mut survivor = log_in(portals[through], "survivor", through, lun)?;
    survivor.register_and_ignore(lun, 1, false)?;
    survivor.reserve(lun, 1, KIND)?;
    for path in &mut victim {
        path.register_and_ignore(lun, 2, false)?;
        path.write(lun, 0, block.clone(), BLOCK, false)?;
    }
    survivor.preempt_and_abort(lun, 1, 2, KIND)?;
    for mut path in victim {
        path.clear_unit_attentions(lun)?;
        let written = path.write(lun, 0, block.clone(), BLOCK, false);
        ensure!(
            written.as_ref().is_err_and(Error::is_reservation_conflict),
            "a fenced node's write was answered with {written:?}"
        );
        path.logout()?;
    }
    survivor.clear(lun, 1)?;
    Ok(survivor.logout()?)
}

/// Where the client sends its longest pause, when it has compared all its blocks.
type Check = mpsc::Sender<Duration>;

enum Path {
    Up(Box<Session>),
    LoggingIn(JoinHandle<Result<Session, Error>>),
    Down,
}

struct Paths {
    portals: [SocketAddr; 2],
    paths: [Path; 2],
    longest: Duration,
}

impl Paths {
    /// The session of a path. One that has failed logs in again on another thread.
    fn session(&mut self, path: usize) -> Option<&mut Session> {
        let portal = self.portals[path];
        self.paths[path] = match std::mem::replace(&mut self.paths[path], Path::Down) {
            Path::LoggingIn(thread) if thread.is_finished() => match thread.join() {
                Ok(Ok(session)) => Path::Up(Box::new(session)),
                _ => Path::Down,
            },
            Path::Down => Path::LoggingIn(std::thread::spawn(move || {
                log_in(portal, "guest", path, Lun::default())
                    .inspect_err(|_| std::thread::sleep(10 * PAUSE))
            })),
            other => other,
        };
        match &mut self.paths[path] {
            Path::Up(session) => Some(session),
            _ => None,
        }
    }

    /// Asks on these paths in turn, until there is an answer. An error in it is one that no guest must see.
    fn insist<T>(
        &mut self,
        order: &[usize],
        ask: impl Fn(&mut Session) -> Result<T, Error>,
    ) -> Result<T> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            for &path in order {
                match self.session(path).map(&ask) {
                    None => {}
                    Some(Err(error)) if !matches!(error, Error::Command(_)) => {
                        self.paths[path] = Path::Down
                    }
                    Some(answer) => {
                        self.longest = self.longest.max(begun.elapsed());
                        return answer.with_context(|| format!("on path {path}"));
                    }
                }
            }
            std::thread::sleep(PAUSE);
        }
        bail!("no path has answered")
    }

    /// Writes until `checks` is closed, and answers each check after a whole turn through its blocks.
    fn work(&mut self, checks: &mpsc::Receiver<Check>) -> Result<u64> {
        let lun = Lun::default();
        for path in 0..2 {
            self.insist(&[path], |it| it.register_and_ignore(lun, 0xfeed, false))?;
        }
        self.insist(&[0], |it| it.reserve(lun, 0xfeed, KIND))?;
        let mut check = None;
        for value in 1_u64.. {
            let (lba, first) = (value % PLACES, (value % 2) as usize);
            let found =
                number_in(&self.insist(&[first, 1 - first], |it| it.read(lun, lba, 1, BLOCK))?);
            ensure!(
                found == value.saturating_sub(PLACES),
                "before {value}, block {lba} has {found}"
            );
            // A fault that comes during this pause meets the write.
            std::thread::sleep(PAUSE);
            self.insist(&[first, 1 - first], |it| {
                it.write(lun, lba, block_with(value).into(), BLOCK, false)
            })?;
            match checks.try_recv() {
                Ok(answer) => check = Some((answer, value + PLACES)),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Ok(value),
            }
            if let Some((answer, _)) = check.take_if(|(_, due)| *due == value) {
                answer.send(std::mem::take(&mut self.longest))?;
            }
        }
        bail!("it has run out of values")
    }
}

/// The client, at work in a thread.
pub(crate) struct Client(Option<(mpsc::Sender<Check>, JoinHandle<Result<u64>>)>);

impl Client {
    /// Reserves LUN 0 from a network namespace, and begins to write.
    pub(crate) fn start(hub: File, portals: [SocketAddr; 2]) -> Result<Self> {
        let (checks, asked) = mpsc::channel();
        let work = move || {
            enter(&hub)?;
            Paths {
                portals,
                paths: [Path::Down, Path::Down],
                longest: Duration::ZERO,
            }
            .work(&asked)
        };
        Ok(Self(Some((
            checks,
            std::thread::Builder::new().spawn(work)?,
        ))))
    }

    /// Waits until it has compared all its blocks. Returns its longest pause since the last call.
    pub(crate) fn check(&mut self) -> Result<Duration> {
        let (answer, answered) = mpsc::channel();
        if self
            .0
            .as_ref()
            .is_some_and(|(checks, _)| checks.send(answer).is_ok())
            && let Ok(pause) = answered.recv()
        {
            return Ok(pause);
        }
        self.end()?;
        bail!("the client has ended")
    }

    /// Returns how many writes were acknowledged.
    pub(crate) fn end(&mut self) -> Result<u64> {
        let (checks, thread) = self.0.take().context("a client that works")?;
        drop(checks);
        thread.join().ok().context("the client panicked")?
    }
}
