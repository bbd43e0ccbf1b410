//! A guest whose disk has several portals, of which another one may answer from one moment to the next.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use scsi::Lun;
use scsi::sense::AdditionalSense;

use crate::{Config, Error, Session};

/// How long a portal may take for a login.
const LOGIN: Duration = Duration::from_secs(1);
/// How long it may take for a command: Linux's initiator pings after 5 seconds and gives up after 5 more.
const ANSWER: Duration = Duration::from_secs(2);
/// Between two rounds in which no portal lets it in.
const PAUSE: Duration = Duration::from_millis(20);

/// A session at whichever portal lets it in. What is not answered is sent again, to whoever answers then.
#[derive(Debug)]
pub struct Failover {
    portals: Vec<SocketAddr>,
    config: Config,
    lun: Lun,
    patience: Duration,
    session: Option<Session>,
    longest: Duration,
}

impl Failover {
    /// Logs in with the first command; waits for at most `patience` for each.
    pub fn new(portals: Vec<SocketAddr>, config: Config, patience: Duration) -> Self {
        Self {
            portals,
            config: Config {
                login_timeout: LOGIN,
                ..config
            },
            lun: Lun::default(),
            patience,
            session: None,
            longest: Duration::ZERO,
        }
    }

    /// For another disk than that with LUN 0.
    #[must_use]
    pub fn with_lun(self, lun: Lun) -> Self {
        Self { lun, ..self }
    }

    /// Asks until there is an answer.
    ///
    /// # Errors
    /// [`Error::Command`]: the answer is one. [`Error::Timeout`]: nobody has answered.
    pub fn insist<T>(
        &mut self,
        mut ask: impl FnMut(&mut Session) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let began = Instant::now();
        while began.elapsed() < self.patience {
            if self.session.is_none() {
                self.session = self.portals.iter().find_map(|portal| self.log_in(*portal));
            }
            let Some(session) = &mut self.session else {
                std::thread::sleep(PAUSE);
                continue;
            };
            match ask(session) {
                Err(error) if !matches!(error, Error::Command(_)) => self.session = None,
                // Linux repeats such a command too. It is not carried out, and the guest's program sees no error.
                Err(error)
                    if error.sense().is_some_and(|sense| {
                        sense.additional == AdditionalSense::CAPACITY_DATA_HAS_CHANGED
                            || sense.additional == AdditionalSense::INQUIRY_DATA_HAS_CHANGED
                    }) => {}
                answer => {
                    self.longest = self.longest.max(began.elapsed());
                    return answer;
                }
            }
        }
        Err(Error::Timeout)
    }

    /// The longest time that an answer took since this was asked last.
    pub fn take_longest(&mut self) -> Duration {
        std::mem::take(&mut self.longest)
    }

    fn log_in(&self, portal: SocketAddr) -> Option<Session> {
        let mut session = Session::connect(portal, self.config.clone()).ok()?;
        session.set_timeout(ANSWER);
        session.clear_unit_attentions(self.lun).ok()?;
        Some(session)
    }
}
