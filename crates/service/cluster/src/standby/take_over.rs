//! Taking the pool over: who served before is kept from the devices first.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Event;
use api::failure::Failure;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use volume_manager::mark::Mark;
use volume_manager::pool::servers;
use volume_manager::standby::Takeover;
use volume_manager::{DeviceSource, Head as PoolHead, Pool};

use crate::fences::Progress;
use crate::notice::KnownServer;
use crate::record::{Record, Unreadable};
use crate::standby::Standby;

/// How much longer each server waits than the one before it when they have to switch each other off.
const AFTER_RIVAL: Duration = Duration::from_secs(60);
/// How long a server that would not serve every volume leaves the takeover to one that would.
const AFTER_BETTER: Duration = Duration::from_secs(5);
/// How long a server that has read no notice yet tries to, before it takes over without one.
const NOTICE_PATIENCE: Duration = Duration::from_secs(3);

impl Standby {
    /// Who served last, when it was another server.
    pub(crate) fn before(&self) -> Option<KnownServer> {
        let last = self.watch.last().filter(|mark| mark.key != self.key)?;
        let known = self.notice.iter().flat_map(|notice| &notice.servers);
        let named = known.clone().find(|server| server.key == last.key).cloned();
        Some(named.unwrap_or_else(|| KnownServer {
            name: last.server.machine.clone(),
            key: last.key,
            ..KnownServer::default()
        }))
    }

    /// The other servers that may write to the devices, and whether all of these know reservations.
    pub(crate) fn others(&self) -> (Vec<KnownServer>, bool) {
        let notice = self.notice.as_ref();
        let servers = notice.iter().flat_map(|notice| &notice.servers);
        let mut others: Vec<KnownServer> = servers
            .filter(|server| server.key != self.key)
            .cloned()
            .collect();
        others.extend(
            self.before()
                .filter(|before| others.iter().all(|other| other.key != before.key)),
        );
        let unreserved =
            notice.is_some_and(|notice| notice.devices.iter().any(|device| device.unreserved));
        (others, !unreserved)
    }

    /// Sees to it that no other server writes to the devices when the pool is opened; `None` when that is not so yet. What it
    /// gives is whether it holds without reservations.
    pub(crate) fn is_safe(&mut self, takeover: &Takeover) -> Option<bool> {
        // A pool that was recovered without this computer must not be served a second time, so the other servers are asked first.
        if self.links.is_in_pool() && self.links.is_disowned() != Some(false) {
            return None;
        }
        if takeover.alone {
            return Some(true);
        }
        if self.awaits_notice() || self.gives_way() {
            return None;
        }
        let (others, reserved) = self.others();
        if !reserved && !self.is_first(&others) {
            return None;
        }
        let dead = self.view.lock().dead.clone();
        let progress = self.fences.go_on(&others, reserved, &dead);
        for event in self.fences.events() {
            self.log.record(Event::Head(event));
        }
        match progress {
            Progress::Done { alone } => {
                if alone {
                    self.watch.others_are_off();
                }
                Some(alone)
            }
            Progress::UnderWay => None,
            Progress::Failed(problem) => {
                self.failed = Some(problem);
                None
            }
        }
    }

    /// Whether this server still tries to read the notice, which may say that it was removed. A torn notice never becomes
    /// readable.
    fn awaits_notice(&mut self) -> bool {
        let since = *self.turn_since.get_or_insert_with(Instant::now);
        let is_named = self.watch.last().is_some_and(|mark| mark.notice != 0);
        self.notice.is_none() && is_named && since.elapsed() < NOTICE_PATIENCE
    }

    /// Whether this server still waits for a standby that was last judged fit to take over while it was not.
    fn gives_way(&mut self) -> bool {
        let servers = self
            .conversation
            .servers
            .iter()
            .flat_map(|(servers, _)| servers);
        let fit: Vec<_> = servers
            .filter(|server| server.automatic && !server.serving)
            .collect();
        let since = *self.turn_since.get_or_insert_with(Instant::now);
        !fit.is_empty()
            && fit.iter().all(|server| server.head != self.name)
            && since.elapsed() < AFTER_BETTER
    }

    /// Whether this server is the one to switch the others off. Of several that stand by all would do it, and each other too:
    /// they begin one after the other, by name.
    fn is_first(&mut self, others: &[KnownServer]) -> bool {
        let last = self.watch.last().map(|mark| mark.key);
        let rivals = others.iter().filter(|server| Some(server.key) != last);
        let before = rivals.filter(|server| server.name < self.name).count() as u32; // a few servers
        let since = *self.turn_since.get_or_insert_with(Instant::now);
        since.elapsed() >= AFTER_RIVAL * before
    }

    /// Takes the devices and opens the pool; `None` when that cannot be done now.
    pub(crate) fn take_over(
        &mut self,
        sources: Vec<DeviceSource<Disk>>,
        still: Vec<Mark>,
        alone: bool,
    ) -> Result<Option<Arc<Pool<Disk>>>, Failure> {
        if self.failed.is_none() {
            tracing::info!(devices = sources.len(), "taking the pool over");
        }
        if self.links.is_in_pool()
            && let Err(failure) = self.links.begin_term(self.key)
        {
            return Ok(self.not_taken_over(&failure));
        }
        // From here on it writes, and learns when another server takes the devices.
        self.devices.opener.shared_pool().set(true);
        let (server, claim) = (
            self.server.clone(),
            PoolHead {
                key: self.key,
                still,
                alone,
            },
        );
        let counters = self.remembered.follower.counters().clone();
        let opened = on_reactor(&self.devices.control, move || async move {
            let key = claim.key;
            let opened =
                Pool::open_knowing(sources, server, Some(claim), counters, reactor::clock()).await;
            let pool = opened.map_err(|error| error.to_string())?;
            match Record::load(&pool).await {
                Ok(record) => {
                    pool.withhold(record.withheld(key));
                    Ok(pool)
                }
                // Without the record, this server would not know which servers were removed, or what the others understand.
                Err(error) => {
                    servers::leave(&pool).await;
                    Err(format!("{error}; {}", Unreadable::ADVICE))
                }
            }
        })?;
        match opened {
            Ok(pool) => Ok(Some(Arc::new(pool))),
            Err(error) => Ok(self.not_taken_over(&error)),
        }
    }

    fn not_taken_over(&mut self, error: &dyn Display) -> Option<Arc<Pool<Disk>>> {
        let failed = Some(format!("it could not take the pool over: {error}"));
        if self.failed != failed {
            tracing::warn!(%error, "the pool was not taken over; this server keeps trying");
        }
        self.links.end_term();
        self.failed = failed;
        self.watch.failed(reactor::now(), pause());
        None
    }
}

/// By chance, so that two servers do not disturb each other for ever.
fn pause() -> Duration {
    let mut byte = [0];
    // Without chance they are told apart by what they do.
    let _ = getrandom::fill(&mut byte);
    Duration::from_millis(200 + 10 * u64::from(byte[0]))
}
