//! Carrying out a takeover. The [role] decides when each step is due.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use api::events::Event;
use api::failure::Failure;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use host::state_file::worker;
use volume_manager::lease::LEASE;
use volume_manager::mark::ServingMark;
use volume_manager::pool::servers;
use volume_manager::{DeviceSource, Pool, ServerClaim};

use crate::fences::{Fences, Progress};
use crate::notice::KnownServer;
use crate::record::{Record, Unreadable};
use crate::role::{self, Action, Due, Input};
use crate::standby::Standby;

/// The progress of a takeover since this server last saw an active server.
#[derive(Default)]
pub(super) struct Takeover {
    /// Fences the other servers.
    fences: Fences,
    /// Why the last attempt failed.
    failure: Option<String>,
}

impl Takeover {
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.clone()
    }
}

/// The result of one round of a takeover.
pub(super) enum Outcome {
    /// No takeover is due, or the takeover must wait.
    Waits,
    /// The pool could not be opened.
    Failed,
    /// This server has opened the pool. The second value is the previous active server.
    Opened(Arc<Pool<Disk>>, Option<KnownServer>),
}

impl Standby {
    /// Forgets the failure and the fences of the last attempt to take over, if a server is active again.
    pub(super) fn forget_takeover_if_served(&mut self) {
        if self.devices.is_served(LEASE) {
            role::handle(Input::ServerSeen);
            self.takeover.failure = None;
            self.takeover.fences.forget();
        }
    }

    /// Takes as many steps of a takeover as are possible now.
    pub(super) fn try_takeover(&mut self) -> Result<Outcome, Failure> {
        let due = self.devices.watch.takes_over(reactor::now());
        let Some(due) = due.filter(|_| !self.devices.is_removed()) else {
            role::handle(Input::NotDue);
            return Ok(Outcome::Waits);
        };
        let (sources, has_late_device) = self.devices.sources(self.takeover.failure.is_some());
        let mut action = role::handle(Input::Due(self.situation(due.alone, has_late_device)));
        if action == Some(Action::FenceOthers) {
            action = self.fence_others().and_then(role::handle);
        }
        match action {
            Some(Action::Open { alone }) => self.open_pool(sources, due.still, alone),
            _ => Ok(Outcome::Waits),
        }
    }

    fn situation(&self, alone: bool, has_late_device: bool) -> Due {
        let last = self.devices.watch.last();
        let servers = self
            .prover
            .servers_within(Duration::MAX)
            .unwrap_or_default();
        let fit = || servers.iter().filter(|it| it.automatic && !it.serving);
        let (others, reserved) = self.devices.others();
        // A rival is a standby that tries to take over before this one. Standbys take turns in the order of their names, and the
        // previous active server is no rival.
        let is_rival =
            |it: &&KnownServer| Some(it.key) != last.map(|mark| mark.key) && it.name < self.me.name;
        let has_crashed =
            |mark: &ServingMark| mark.serving && self.me.server.succeeds(&mark.server);
        Due {
            may_be_removed: self.links.is_in_pool() && self.links.is_disowned() != Some(false),
            alone,
            lacks_notice: self.devices.notice().is_none()
                && last.is_some_and(|mark| mark.notice != 0),
            has_better_standby: fit().count() > 0 && fit().all(|it| it.name != self.me.name),
            standby_knows_more: last.is_some_and(has_crashed)
                && self.devices.notice().is_some_and(|it| it.relies_on_standby),
            rivals: match reserved {
                true => 0,
                false => others.iter().filter(is_rival).count() as u32, // a pool has few servers, so this fits
            },
            has_late_device,
        }
    }

    /// Continues to fence the other servers. Returns the input for the role once none of them can write.
    fn fence_others(&mut self) -> Option<Input> {
        let (others, reserved) = self.devices.others();
        let dead = self.status.declared_dead();
        let progress = self.takeover.fences.go_on(&others, reserved, &dead);
        for event in self.takeover.fences.events() {
            self.log.record(Event::Server(event));
        }
        match progress {
            Progress::Done { alone } => {
                if alone {
                    self.devices.watch.others_are_off();
                }
                Some(Input::OthersFenced { alone })
            }
            Progress::UnderWay => None,
            Progress::Failed(problem) => {
                self.takeover.failure = Some(problem);
                None
            }
        }
    }

    /// Takes the devices, and opens the pool. `still` has the serving marks whose lease has expired.
    fn open_pool(
        &mut self,
        sources: Vec<DeviceSource<Disk>>,
        still: Vec<ServingMark>,
        alone: bool,
    ) -> Result<Outcome, Failure> {
        // Do not begin while the state directory hangs, because the takeover would hang too. This server could then no longer
        // report that nobody serves the pool.
        if let Err(error) = worker::check(&self.me.state) {
            return Ok(self.not_taken_over(&error));
        }
        let before = self.devices.before();
        self.portals.hold();
        if self.takeover.failure.is_none() {
            tracing::info!(devices = sources.len(), "taking the pool over");
        }
        if self.links.is_in_pool()
            && let Err(failure) = self.links.begin_term(self.me.key)
        {
            return Ok(self.not_taken_over(&failure));
        }
        // From here on this server writes, so it must stop when another one takes the devices.
        role::handle(Input::Shared(true));
        let key = self.me.key;
        let claim = ServerClaim { key, still, alone };
        let (server, counters) = (self.me.server.clone(), self.devices.counters());
        let opened = on_reactor(&self.devices.opener.control, move || async move {
            let opened =
                Pool::open_lazily(sources, server, Some(claim), counters, reactor::clock()).await;
            let pool = opened.map_err(|error| error.to_string())?;
            match Record::load(&pool).await {
                Ok(record) => {
                    pool.withhold(record.withheld(key));
                    Ok(pool)
                }
                // Close the pool again. Without the record, this server would not know which servers were removed, or which
                // features the other servers understand.
                Err(error) => {
                    servers::leave(&pool).await;
                    Err(format!("{error}; {}", Unreadable::ADVICE))
                }
            }
        })?;
        Ok(match opened {
            Ok(pool) => Outcome::Opened(Arc::new(pool), before),
            Err(error) => self.not_taken_over(&error),
        })
    }

    fn not_taken_over(&mut self, error: &dyn Display) -> Outcome {
        let failure = Some(format!("it could not take the pool over: {error}"));
        if self.takeover.failure != failure {
            tracing::warn!(%error, "the pool was not taken over; this server keeps trying");
        }
        self.links.end_term();
        self.takeover.failure = failure;
        self.devices.watch.failed(reactor::now(), pause());
        Outcome::Failed
    }
}

/// A random pause before the next attempt, so that two servers do not block each other forever.
fn pause() -> Duration {
    let mut byte = [0];
    // An error leaves a fixed pause. The servers still drift apart then, because their attempts take different times.
    let _ = getrandom::fill(&mut byte);
    Duration::from_millis(200 + 10 * u64::from(byte[0]))
}
