//! An iSCSI session or an NVMe controller, from the login until the guest gives it up.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_lite::future;
use iscsi::initiator::{self, Config};
use simulated_kernel::{now, sleep, timeout};

use super::connection::Connection;
use super::over_iscsi::{self, Iscsi, Message};
use super::over_nvme::{self, Controller, KEEP_ALIVE_TIME, Queue};
use super::{Answer, Guest, Keys, Refusal, Request, Unit};
use crate::world::{ISCSI_PORT, NVME_PORT};

const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The least that the manual allows.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// After this long the target has noticed that a session is over. NVMe asks for twice the keep-alive time.
const NOTICE_TIME: Duration = KEEP_ALIVE_TIME.saturating_mul(2);

enum Transport {
    Iscsi(Connection<Iscsi>),
    Nvme(Controller),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    ClosedByTarget,
    Silence,
    /// The guest has left although the target may still answer.
    Left,
}

pub struct Session {
    pub portal: Ipv4Addr,
    transport: Transport,
    end: Cell<Option<(End, Duration)>>,
    /// A write has been acknowledged since the guest last changed to this path.
    pub(super) has_written: Cell<bool>,
    pub(super) unanswered_writes: Cell<usize>,
    /// The guest has logged in at the same portal again.
    pub(super) is_replaced: Cell<bool>,
}

impl Session {
    pub async fn open(guest: &Guest, target: &str, portal: Ipv4Addr) -> Answer<Self> {
        let connect = async |port: u16| {
            guest
                .host
                .connect((portal, port).into())
                .await
                .or(Err(Refusal::NoAnswer))
        };
        let transport = if guest.uses_nvme {
            let controller = Controller {
                admin: Connection::new(connect(NVME_PORT).await?, Queue::default()),
                io: Connection::new(connect(NVME_PORT).await?, Queue::default()),
            };
            controller
                .connect(&target.replacen("iqn.", "nqn.", 1), &guest.initiator_name())
                .await?;
            Transport::Nvme(controller)
        } else {
            let isid = [0, 2, 0x3d, 0, 0, portal.octets()[3]];
            let session = initiator::Session::Normal {
                target_name: target.to_owned(),
            };
            let mut config = Config::new(guest.initiator_name(), isid, session);
            // Longer writes wait for an R2T, so a fence can come between a command and its data.
            config.first_burst_length_bytes = 8 << 10;
            let connection = Connection::new(connect(ISCSI_PORT).await?, Iscsi::new(config));
            connection.execute(Message::Login).await?;
            Transport::Iscsi(connection)
        };
        Ok(Self {
            portal,
            transport,
            end: Cell::default(),
            has_written: Cell::default(),
            unanswered_writes: Cell::default(),
            is_replaced: Cell::default(),
        })
    }

    pub async fn execute(&self, unit: Unit, request: &Request) -> Answer {
        let writes = usize::from(matches!(
            request,
            Request::Write { .. } | Request::Trim(_) | Request::Unmap(_)
        ));
        self.unanswered_writes
            .set(self.unanswered_writes.get() + writes);
        let answer = match &self.transport {
            Transport::Iscsi(connection) => {
                timeout(
                    COMMAND_TIMEOUT,
                    over_iscsi::execute(connection, unit, request),
                )
                .await
            }
            Transport::Nvme(controller) => {
                timeout(COMMAND_TIMEOUT, controller.execute(unit, request)).await
            }
        };
        self.unanswered_writes
            .set(self.unanswered_writes.get() - writes);
        let answer = answer.unwrap_or(Err(Refusal::NoAnswer));
        if let (Ok(data), Request::Read(range)) = (&answer, request) {
            assert_eq!(
                data.len() as u64,
                range.end - range.start,
                "a successful read returns all its data"
            );
        }
        match answer {
            Ok(_) if writes > 0 => self.has_written.set(true),
            Err(Refusal::NoAnswer) => self.give_up(),
            _ => {}
        }
        answer
    }

    pub async fn keys(&self, unit: Unit) -> Answer<Keys> {
        let data = self.execute(unit, &Request::ReadKeys).await?;
        Ok(match self.transport {
            Transport::Iscsi(_) => over_iscsi::keys(&data),
            Transport::Nvme(_) => over_nvme::keys(&data),
        })
    }

    /// Pings the target, and returns when the session has ended.
    pub async fn watch(&self) {
        let pings = async {
            sleep(PING_INTERVAL).await;
            while self.answers_ping().await {
                sleep(PING_INTERVAL).await;
            }
        };
        match &self.transport {
            Transport::Iscsi(connection) => future::or(connection.ended(), pings).await,
            Transport::Nvme(it) => {
                future::or(future::or(it.io.ended(), it.admin.ended()), pings).await
            }
        }
        self.give_up();
    }

    async fn answers_ping(&self) -> bool {
        match &self.transport {
            Transport::Iscsi(it) if it.silence() < PING_INTERVAL => true,
            Transport::Iscsi(it) => {
                timeout(PING_TIMEOUT, it.execute(Message::Ping)).await;
                it.silence() < PING_TIMEOUT
            }
            Transport::Nvme(it) => timeout(KEEP_ALIVE_TIME, it.keep_alive()).await == Some(Ok(())),
        }
    }

    fn give_up(&self) {
        let end = match &self.transport {
            Transport::Iscsi(it) if it.silence() >= PING_TIMEOUT => End::Silence,
            Transport::Iscsi(it) if it.has_ended() => End::ClosedByTarget,
            Transport::Nvme(it) if it.io.has_ended() => End::ClosedByTarget,
            _ => End::Left,
        };
        self.end.set(self.end.get().or(Some((end, now()))));
        match &self.transport {
            Transport::Iscsi(connection) => connection.abandon(),
            Transport::Nvme(it) => [&it.admin, &it.io]
                .into_iter()
                .for_each(Connection::abandon),
        }
    }

    pub(super) fn reset(&self) {
        match &self.transport {
            Transport::Iscsi(connection) => connection.reset(),
            Transport::Nvme(it) => [&it.admin, &it.io].into_iter().for_each(Connection::reset),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.end.get().is_some()
    }

    /// No write that was lost with this session may overtake one that the guest sends from this time on. The exceptions are the
    /// gaps that decision 26 lists.
    pub fn repeats_are_safe_from(&self) -> Duration {
        match self.end.get() {
            Some((End::Silence, at)) => at,
            Some((End::ClosedByTarget, at)) if self.has_written.get() => at,
            Some((_, at)) => at + NOTICE_TIME,
            None => Duration::MAX,
        }
    }

    /// Whether the target may still start a command that was lost with this session.
    pub fn may_linger(&self) -> bool {
        match self.transport {
            Transport::Iscsi(_) => !self.is_replaced.get(),
            Transport::Nvme(_) => {
                !self.is_replaced.get()
                    || self
                        .end
                        .get()
                        .is_none_or(|(_, at)| now() < at + NOTICE_TIME)
            }
        }
    }
}
