//! When a session lets commands through: only after it has examined the disk, and again after each sign of a change.

use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use block::{Changed, Taken};
use bytes::Bytes;
use futures_lite::future::or;
use scsi::sam::TaskManagementFunction;
use scsi_client::{Ask, is_taken_with};

use super::idle::COMPARED_BYTES;
use super::{Gate, Session};
use crate::end::End;
use crate::examine::{self, Facts, SYNCHRONIZE_CACHE};

/// How long an examination may take.
const EXAMINATION_LIMIT: Duration = Duration::from_secs(20);
/// How long the commands that were sent may take when the gate closes. A reset may have aborted them without an answer.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);
/// How often a LUN without FUA is asked for its cache setting. LIO changes it without a unit attention.
const CACHE_POLL: Duration = Duration::from_secs(5);

impl Session<'_> {
    /// Opens and closes the gate until the session has to end.
    pub(super) async fn supervise(&self) -> End {
        let peer = self.stream.peer_addr();
        if let Some(lost) = self.task.lost_writes()
            && lost.unsolicited
            && !lost.is_cancelled_by(peer, self.portal_group())
        {
            return End::OtherPortalGroup(lost.portal);
        }
        if !self.task.is_open() {
            // First, because the named portal may be an ALUA standby.
            self.task.portals.discover(self.portal).await;
            if self.choose_data_mode() {
                self.task.reset_before_first_write();
            }
            return self.keep_gate().await;
        }
        self.choose_data_mode();
        let discovery = async {
            self.task.portals.discover(self.portal).await;
            self.choose_data_mode();
            pending().await
        };
        or(self.keep_gate(), discovery).await
    }

    /// Sends only solicited data if the next session may be in another portal group; returns whether that is so.
    fn choose_data_mode(&self) -> bool {
        let (peer, group) = (self.stream.peer_addr(), self.portal_group());
        let only = peer != self.portal || self.task.portals.has_other_group(peer, group);
        self.solicited_only.set(only);
        self.machine.borrow_mut().send_solicited_data_only(only);
        only
    }

    async fn keep_gate(&self) -> End {
        while self.gate.get() != Gate::Leaving {
            match reactor::timeout(EXAMINATION_LIMIT, self.recognize()).await {
                Ok(Ok(facts)) => self.open_gate(facts),
                Ok(Err(end @ End::Changed(_))) => {
                    self.leaving.take();
                    return end;
                }
                Ok(Err(end)) => self.leave(end),
                Err(_) => return End::Unanswered(EXAMINATION_LIMIT),
            }
            self.until(|| self.gate.get() != Gate::Open).await;
            let drained = self.until(|| self.sent.borrow().is_empty());
            if reactor::timeout(DRAIN_LIMIT, drained).await.is_err() {
                return End::Unanswered(DRAIN_LIMIT);
            }
        }
        self.machine.borrow_mut().logout();
        self.output.set(true);
        pending().await
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        poll_fn(|context| {
            if condition() {
                return Poll::Ready(());
            }
            self.supervisor.set(Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    fn open_gate(&self, facts: Arc<Facts>) {
        if self.gate.get() == Gate::Leaving {
            return;
        }
        self.task.ready(&facts, self.stream.peer_addr());
        self.idle.borrow_mut().recognized(&facts, Instant::now());
        self.facts.replace(Some(facts));
        self.examined_at.set(self.attentions.get());
        self.gate.set(Gate::Open);
        for request in self.waiting.take() {
            self.send(request);
        }
        self.output.set(true);
    }

    /// Examines the disk, unless the session was only idle and the disk still begins as it did.
    async fn recognize(&self) -> Result<Arc<Facts>, End> {
        let known = self.facts.borrow().clone();
        if let Some(facts) = known.filter(|_| self.gate.get() == Gate::Comparing) {
            let differs = self.compare_start(&facts).await;
            if !differs && self.gate.get() == Gate::Comparing {
                return Ok(facts);
            }
        }
        self.examine().await.map(Arc::new)
    }

    /// Reads the start of the disk; returns whether it is not what the session has seen or written there.
    async fn compare_start(&self, facts: &Facts) -> bool {
        let start = examine::read_start(self, facts, COMPARED_BYTES as u64).await;
        self.idle.borrow_mut().compare(start.ok())
    }

    /// Makes sure that this is the disk that was opened, and that no earlier write can land any more. It begins again if the
    /// target reports a change meanwhile.
    async fn examine(&self) -> Result<Facts, End> {
        loop {
            examine::await_ready(self).await.map_err(End::of_command)?;
            let attentions = self.attentions.get();
            let facts = examine::facts(self).await.map_err(End::of_command)?;
            self.task.recognize(&facts).map_err(End::Changed)?;
            self.check_reservation().await.map_err(End::of_command)?;
            // A server that was fenced resets nothing: that would abort the commands of its successor.
            let writes = |request: &_| !self.task.taking.forbids(request) && request.changes_data();
            let wants_to_write = self.waiting.borrow().iter().any(writes);
            if wants_to_write && self.task.is_reset_due() {
                self.reset_unit().await?;
                continue;
            }
            self.check_content(&facts).await?;
            self.flush_new_cache(&facts).await?;
            if self.attentions.get() == attentions {
                return Ok(facts);
            }
        }
    }

    /// A target may lose its reservations when it restarts, and another server may have taken the disk.
    async fn check_reservation(&self) -> io::Result<()> {
        let Some(key) = self.task.taking.key() else {
            return Ok(());
        };
        match is_taken_with(std::slice::from_ref(self), key).await {
            Ok(true) => {}
            Err(error) if error.kind() != ErrorKind::Unsupported => return Err(error),
            _ => self.task.taking.lose(key),
        }
        Ok(())
    }

    /// Ends the writes of earlier sessions that the target is still carrying out. A login to the same portal group should do
    /// that too, but tgt does not wait for them.
    async fn reset_unit(&self) -> Result<(), End> {
        let lun = self.task.address.lun.encode();
        let function = TaskManagementFunction::LogicalUnitReset;
        self.management.set(None);
        self.machine
            .borrow_mut()
            .task_management(function, lun, None);
        self.output.set(true);
        self.until(|| self.management.get().is_some()).await;
        if let Some(response @ 1..) = self.management.get() {
            let (peer, group) = (self.stream.peer_addr(), self.portal_group());
            let lost = self.task.lost_writes();
            if let Some(lost) = lost.filter(|lost| !lost.is_cancelled_by(peer, group)) {
                return Err(End::Unusable(io::Error::other(format!(
                    "the target cannot cancel the writes that were sent to {} (LOGICAL UNIT RESET: response {response})",
                    lost.portal
                ))));
            }
            tracing::debug!(disk = %self.task.address, response, "the target refuses a LUN reset");
        }
        self.task.note_reset();
        Ok(())
    }

    /// Runs the user's check on the start of the disk.
    async fn check_content(&self, facts: &Facts) -> Result<(), End> {
        let check = self.task.check.lock().clone();
        let Some(check) = check else {
            self.compare_start(facts).await;
            return Ok(());
        };
        let length_bytes = check.length_bytes() as u64;
        if length_bytes > facts.size_bytes {
            let why = "it is too small to hold its label".to_owned();
            return Err(End::Changed(Changed::Other(why)));
        }
        let start = examine::read_start(self, facts, length_bytes).await;
        let start = start.map_err(End::of_command)?;
        let first = start.get(..COMPARED_BYTES).map(<[u8]>::to_vec);
        self.idle.borrow_mut().compare(first);
        check.check(&start).map_err(End::Changed)
    }

    /// When a cache was switched on, it may hold writes that were acknowledged as durable.
    async fn flush_new_cache(&self, now: &Facts) -> Result<(), End> {
        let before = self.task.facts.load_full();
        let trusted = before.is_some_and(|facts| !facts.fua && facts.volatile_cache == Some(false));
        if !trusted || now.volatile_cache != Some(true) {
            return Ok(());
        }
        match self.ask(SYNCHRONIZE_CACHE, Bytes::new(), 0).await {
            Err(error) if !Taken::is_cause_of(&error) => Err(End::of_command(error)),
            _ => Ok(()),
        }
    }

    /// Closes the gate whenever the cache setting of a LUN without FUA has changed.
    pub(super) async fn poll_cache(&self) -> End {
        loop {
            reactor::sleep(CACHE_POLL).await;
            let facts = self.facts.borrow().clone();
            let Some(facts) = facts.filter(|facts| !facts.fua) else {
                continue;
            };
            let now = examine::mode(self).await;
            if (now.volatile_cache, now.fua) != (facts.volatile_cache, facts.fua) {
                self.examine_again();
            }
        }
    }
}
