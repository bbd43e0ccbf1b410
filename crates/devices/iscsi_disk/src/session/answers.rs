//! What a session does with the answer to a command.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use iscsi::initiator::{Completion, Residual};
use scsi::sense::{AdditionalSense, SenseKey};
use scsi::{Cdb, Sense, Status};
use scsi_client::{Refusal, StatusVerdict, judge};

use super::{Gate, Purpose, Session};
use crate::end::End;
use crate::examine::SYNCHRONIZE_CACHE;
use crate::request::Request;

/// How long a LUN may answer NOT READY at one portal.
const NOT_READY_LIMIT: Duration = Duration::from_secs(5);
/// How long it may refuse a command for another reason that should pass, such as BUSY.
const BUSY_LIMIT: Duration = Duration::from_secs(60);
/// After this many refusals a command is no longer repeated at once.
const QUICK_REPEATS: u32 = 8;

impl Session<'_> {
    pub(super) fn completed(&self, mut completion: Completion) {
        let Some(sent) = self.sent.borrow_mut().remove(&completion.itt) else {
            return;
        };
        self.idle.borrow_mut().answered(Instant::now());
        let sense = (Status::from_code(completion.status) == Some(Status::CheckCondition))
            .then(|| Sense::parse(&completion.sense).ok())
            .flatten();
        if sense.is_some_and(|sense| sense.key == SenseKey::UnitAttention) {
            self.attention();
        }
        match sent.what {
            Purpose::Request { request, .. } => match verdict(&completion, &request) {
                StatusVerdict::Done => {
                    self.succeeded(request, std::mem::take(&mut completion.data_in))
                }
                StatusVerdict::Again(after) => self.repeat(request, after, sense),
                StatusVerdict::Failed(error) => self.failed(request, error),
            },
            Purpose::Synchronize(writes) => self.synchronized(writes, &completion, sense),
        }
    }

    fn succeeded(&self, request: Request, data: BytesMut) {
        let facts = self.facts.borrow();
        let is_cached = facts.as_ref().is_some_and(|f| f.may_cache(&request.cdb));
        drop(facts);
        match is_cached {
            true => self.cached.borrow_mut().push(request),
            false => self.deliver(request, data),
        }
    }

    /// Passes a good result on, unless another disk may have given it.
    fn deliver(&self, request: Request, data: BytesMut) {
        match self.is_in_doubt(&request) {
            true => self.waiting.borrow_mut().push(request),
            false => request.finish(Ok(data)),
        }
    }

    /// A target reports a change to one command, and carries out those that are behind it. They are repeated after the
    /// examination. A reservation command cannot be repeated, and its sender reads the result back anyway.
    fn is_in_doubt(&self, request: &Request) -> bool {
        let changed = match self.gate.get() {
            Gate::Open => false,
            Gate::Comparing | Gate::Examining => true,
            Gate::Leaving => self.attentions.get() != self.examined_at.get(),
        };
        changed
            && !request.belongs_to(&self.own)
            && !matches!(request.cdb, Cdb::PersistentReserveOut(_))
    }

    fn failed(&self, mut request: Request, error: io::Error) {
        // Not every target announces that a LUN was unmapped, has lost FUA or has new limits. A valid command is refused then.
        let is_illegal =
            Refusal::sense_of(&error).is_some_and(|sense| sense.key == SenseKey::IllegalRequest);
        let is_basic = matches!(request.cdb, Cdb::Read(_) | Cdb::Write(_));
        let is_gone = Refusal::sense_of(&error)
            .is_some_and(|sense| sense.additional == AdditionalSense::LOGICAL_UNIT_NOT_SUPPORTED);
        if is_illegal
            && (is_basic || is_gone)
            && !request.belongs_to(&self.own)
            && !std::mem::replace(&mut request.caused_examination, true)
        {
            self.attention();
            return self.send(request);
        }
        request.finish(Err(error));
    }

    /// Sends a command again that was refused for a reason that may pass, or gives the portal up.
    fn repeat(&self, mut request: Request, mut after: Duration, sense: Option<Sense>) {
        let now = Instant::now();
        let refused_for = now - *request.refused_since.get_or_insert(now);
        let not_ready = sense.filter(|sense| sense.key == SenseKey::NotReady);
        let is_own = request.belongs_to(&self.own);
        let gives_up = match not_ready.map(|sense| sense.additional.qualifier) {
            // The port is in ALUA standby, or unavailable.
            Some(0x0b | 0x0c) => true,
            // The LUN is stopped. The examination starts it.
            Some(0x02) => true,
            Some(_) => refused_for >= NOT_READY_LIMIT,
            None => refused_for >= BUSY_LIMIT,
        };
        if gives_up {
            let error = match sense {
                Some(sense) => io::Error::other(Refusal(sense)),
                None => io::Error::new(ErrorKind::ResourceBusy, "the target stays busy"),
            };
            if is_own {
                return request.finish(Err(error));
            }
            request.refused_since = None;
            self.leave(End::NotReady(error));
            return self.send(request);
        }
        request.refusals += 1;
        if request.refusals > QUICK_REPEATS {
            after = after.max(Duration::from_millis(20));
        }
        if after.is_zero() {
            self.send(request);
        } else {
            self.later.borrow_mut().push((now + after, request));
            self.rearm.set(true);
        }
    }

    /// Sends one SYNCHRONIZE CACHE for all writes that wait for one.
    pub(super) fn synchronize(&self) {
        if self.synchronizing.get() || self.cached.borrow().is_empty() {
            return;
        }
        self.synchronizing.set(true);
        let writes = Purpose::Synchronize(self.cached.take());
        self.submit(&SYNCHRONIZE_CACHE, Bytes::new(), 0, writes);
    }

    /// The writes succeed only if SYNCHRONIZE CACHE succeeds at its first attempt, in the same session. After a unit attention
    /// the cache may be gone, so the writes themselves are repeated.
    fn synchronized(
        &self,
        mut writes: Vec<Request>,
        completion: &Completion,
        sense: Option<Sense>,
    ) {
        self.synchronizing.set(false);
        let facts = self.facts.borrow().clone();
        let has_cache = facts.is_some_and(|facts| facts.volatile_cache == Some(true));
        let is_unknown = sense.is_some_and(|sense| {
            sense.additional == AdditionalSense::INVALID_COMMAND_OPERATION_CODE
        });
        if is_unknown && !has_cache {
            return writes
                .into_iter()
                .for_each(|write| self.deliver(write, BytesMut::new()));
        }
        if !matches!(outcome(completion, 0), StatusVerdict::Done) {
            // The target reports a lost cache once, and the loss may include these.
            writes.append(&mut self.cached.borrow_mut());
        }
        for write in writes {
            match outcome(completion, write.refusals) {
                StatusVerdict::Done => self.deliver(write, BytesMut::new()),
                StatusVerdict::Again(after) => self.repeat(write, after, sense),
                StatusVerdict::Failed(error) => self.failed(write, error),
            }
        }
    }
}

fn outcome(completion: &Completion, refusals: u32) -> StatusVerdict {
    match completion.response {
        0 => judge(completion.status, &completion.sense, refusals),
        _ => StatusVerdict::Failed(io::Error::other(
            "the target could not complete the command",
        )),
    }
}

/// As [`outcome`], and a write of which the target took only a part has failed.
fn verdict(completion: &Completion, request: &Request) -> StatusVerdict {
    match (outcome(completion, request.refusals), completion.residual) {
        (StatusVerdict::Done, Residual::Underflow(bytes) | Residual::Overflow(bytes))
            if bytes > 0 && matches!(request.cdb, Cdb::Write(_)) =>
        {
            let why = format!("the target did not write {bytes} bytes of the command");
            StatusVerdict::Failed(io::Error::new(ErrorKind::WriteZero, why))
        }
        (verdict, _) => verdict,
    }
}
