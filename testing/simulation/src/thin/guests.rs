//! Guests: they read, write, zero, unmap, flush and change keys. A fence withdraws some of their writes.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use block::simulation::SimDevice;
use block::{Written, aligned_buffer};
use bytes::Bytes;
use futures_lite::future::or;
use random::Random;
use volume_manager::{Volume, VolumeError, Writer};

use super::life::{Life, Request, SECTOR};
use crate::volumes::clients::next_state;
use crate::volumes::content;
use crate::volumes::violation::{trace, violation};

/// How long a fence may take on healthy disks, in simulated time. It is less than a write waits for a slot.
const FENCE_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Write,
    Atomic,
    Zero,
    Unmap,
}

/// A guest at one volume.
pub struct Guest<'a> {
    pub life: &'a Life,
    pub number: u32,
    pub volume: &'a Volume<SimDevice>,
}

/// Sends one request after the other, to any volume.
pub async fn run(life: Rc<Life>) {
    // Otherwise the others would send thousands of requests while one waits for a hung disk.
    while life
        .next_turn(if life.has_trouble() {
            100_000
        } else {
            life.plan.pause_us
        })
        .await
    {
        let Some(number) = any_open_volume(&life) else {
            continue;
        };
        let Some(volume) = life.volume(number) else {
            violation(&format!("v{number} is gone"));
        };
        let guest = Guest {
            life: &life,
            number,
            volume: &volume,
        };
        let (kind, sectors) = (life.chance(0..20), guest.some_sectors());
        let kind = if guest.is_cold(&sectors) {
            kind.max(13)
        } else {
            kind
        };
        let is_atomic = kind == 0;
        // The logical unit keeps atomic writes apart from other requests.
        let clashes = |other: &Request| {
            let overlaps = other.sectors.start < sectors.end && sectors.start < other.sectors.end;
            other.volume == number && overlaps && (is_atomic || other.is_atomic)
        };
        if life.requests.borrow().values().any(clashes) {
            continue;
        }
        let (id, request) = (
            life.id(),
            Request {
                volume: number,
                sectors: sectors.clone(),
                is_atomic,
            },
        );
        life.requests.borrow_mut().insert(id, request);
        let is_done = match kind {
            0 => guest.change(Change::Atomic, &sectors).await,
            1 => guest.change(Change::Zero, &sectors).await,
            2..=3 if !life.may_be_full() || life.rarely(3) => {
                guest.change(Change::Unmap, &sectors).await
            }
            2..=12 => guest.change(Change::Write, &sectors).await,
            13..=14 => guest.flush().await,
            _ => guest.read(&sectors).await,
        };
        if !is_done && is_open(&life, number) {
            // What this read finds must stay. So nothing of a withdrawn write may land later.
            guest.read(&sectors).await;
        }
        life.requests.borrow_mut().remove(&id);
    }
}

/// Whether guests may begin requests, and expect them to succeed.
fn is_open(life: &Life, number: u32) -> bool {
    life.shadow(number)
        .is_some_and(|shadow| shadow.must_exist && !shadow.is_rolling_back())
}

fn any_open_volume(life: &Life) -> Option<u32> {
    life.any_of(
        life.numbers()
            .into_iter()
            .filter(|number| is_open(life, *number)),
    )
}

/// Changes keys, as a fence does. That must not wait for space, a copy or a table.
pub async fn change_keys(life: Rc<Life>) {
    let mut random = Random::new(life.chance(0..u64::MAX));
    while life.next_turn(300_000).await {
        let Some(number) = any_open_volume(&life) else {
            continue;
        };
        let before = life
            .shadow(number)
            .filter(|it| it.keys.len() == 1)
            .map(|it| it.keys[0].clone());
        let (Some(volume), Some(before)) = (life.volume(number), before) else {
            continue;
        };
        let Some((_, after)) = next_state(&mut random, &before) else {
            continue;
        };
        life.note(number, |shadow, _| shadow.keys.push(after.clone()));
        let (begun, had_trouble) = (life.world.time(), life.has_trouble());
        let commit = async {
            let region = volume.private_region().map_err(|error| error.to_string())?;
            region
                .commit(&after)
                .await
                .map_err(|error| error.to_string())
        };
        let result = life.attempt(("change keys", number), commit).await;
        let taken = life.world.time() - begun;
        match result {
            Ok(())
                if taken > FENCE_LIMIT
                    && !had_trouble
                    && !life.has_trouble()
                    && !life.has_busy_keys(&volume).await =>
            {
                violation(&format!(
                    "a change of the keys of v{number} takes {taken:?}"
                ))
            }
            Ok(()) => drop(life.note(number, |shadow, _| shadow.keys = vec![after])),
            Err(_) if life.has_trouble() || !is_open(&life, number) => {}
            Err(error) => violation(&format!("the keys of v{number} cannot be changed: {error}")),
        }
    }
}

impl Guest<'_> {
    /// A part of a chunk, whole chunks, or any range. The first chunks are used more often, so that requests meet.
    pub fn some_sectors(&self) -> Range<u64> {
        let (life, chunk) = (self.life, self.life.plan.chunk_sectors);
        let all = self.all_sectors().end;
        let chunks = if life.rarely(3) {
            3
        } else {
            all.div_ceil(chunk)
        };
        let (start, within) = (life.chance(0..chunks) * chunk, life.chance(0..chunk));
        let (from, to) = match life.chance(0..8) {
            0..=3 => (within, life.chance(within..chunk) + 1),
            4 | 5 => (0, chunk * life.chance(1..4)),
            6 => (within, within + life.chance(1..3 * chunk)),
            _ => (0, chunk * life.chance(1..8)),
        };
        let block = life.plan.block_sectors;
        (start + from).min(all - 1) / block * block..(start + to).min(all).next_multiple_of(block)
    }

    /// Whether guests only read these sectors for now.
    fn is_cold(&self, sectors: &Range<u64>) -> bool {
        [sectors.start, sectors.end - 1].into_iter().any(|sector| {
            let region = self.life.bytes_at(sector) >> 20;
            self.life.cold.get() >> ((2 * u64::from(self.number) + region) % 64) & 1 == 1
        })
    }

    pub fn all_sectors(&self) -> Range<u64> {
        0..self
            .life
            .shadow(self.number)
            .map_or(0, |shadow| shadow.sectors())
    }

    /// Ends the history, unless the request may have failed.
    fn excuse(&self, kind: &str, error: &VolumeError) {
        // The saver and the filler refuse a write whose chunk has a block that only a detached copy may have.
        let awaits_copy = matches!(error, VolumeError::NotServed { reason, .. } if reason.contains("a detached copy may have them"));
        // A clone without checksums cannot take a chunk that has a damaged block.
        let lacks_checksums = matches!(error, VolumeError::OriginLost { reason, .. } if reason.contains("only a clone with checksums"));
        // A disk with large sectors reads one to write a part of it.
        let is_partial = matches!(
            error,
            VolumeError::Device {
                operation: "read",
                ..
            }
        ) && kind != "a read"
            && self.life.plan.alignment_bytes > SECTOR as usize;
        let is_damaged = (awaits_copy
            || lacks_checksums
            || is_partial
            || matches!(error, VolumeError::Damaged { .. }))
            && self.life.auditor.has_just_refused();
        let may_fail = is_damaged
            || self.life.may_be_not_ready(self.volume, error)
            || error.is_outage() && self.life.may_lack_an_answer()
            || self.life.may_fail_writes()
            || self.life.may_lose_origin(self.volume);
        if is_open(self.life, self.number) && !may_fail {
            self.life.trace_pool();
            violation(&format!("{kind} of v{} fails: {error}", self.number));
        }
    }

    pub async fn flush(&self) -> bool {
        let since = self.life.now();
        let result = self
            .life
            .attempt(("flush", self.number), self.volume.flush())
            .await;
        match &result {
            Ok(()) => drop(self.life.note(self.number, |shadow, _| {
                shadow.flushed(&(0..shadow.sectors()), since)
            })),
            Err(error) => self.excuse("a flush", error),
        }
        result.is_ok()
    }

    pub async fn read(&self, sectors: &Range<u64>) -> bool {
        let (life, number) = (self.life, self.number);
        let allowed = life.note(number, |shadow, now| shadow.begin_read(sectors, now));
        let data = match life.attempt(("read", number), self.data_of(sectors)).await {
            Ok(data) => data,
            Err(error) => {
                self.excuse("a read", &error);
                return false;
            }
        };
        let fits = |at: usize, value| match life.shadow(number).zip(allowed.as_ref()) {
            Some((shadow, allowed)) => {
                shadow.is_rolling_back()
                    || shadow.may_read(sectors.start + at as u64, &allowed[at], value)
            }
            None => true,
        };
        let checked = life
            .values_of(&data, sectors.start, fits)
            .and_then(|found| {
                // A read that a rollback has overtaken may show either side of it.
                match life
                    .shadow(number)
                    .filter(|shadow| !shadow.is_rolling_back())
                    .zip(allowed)
                {
                    Some((mut shadow, allowed)) => {
                        shadow.end_read(sectors.start, &allowed, &found, (life.id(), life.now()))
                    }
                    None => Ok(()),
                }
            });
        checked.unwrap_or_else(|problem| {
            violation(&format!("a read of {sectors:?} of v{number}: {problem}"))
        });
        true
    }

    /// Reads into a buffer that is not zero, so that a hole must be filled in.
    pub async fn data_of(&self, sectors: &Range<u64>) -> Result<Bytes, VolumeError> {
        let mut buf = aligned_buffer(((sectors.end - sectors.start) * SECTOR) as usize);
        buf.fill(0xee);
        let (result, buf) = self
            .volume
            .read(self.life.bytes_at(sectors.start), buf)
            .await;
        result.map(|()| buf.freeze())
    }

    /// Returns whether the change was acknowledged.
    pub async fn change(&self, change: Change, sectors: &Range<u64>) -> bool {
        let (life, number) = (self.life, self.number);
        let (id, begun, chunks) = (life.id(), life.now(), life.chunks_of(sectors));
        let (kind, value) = match change {
            Change::Write => ("write", id),
            Change::Atomic => ("atomic write", id),
            Change::Zero => ("zero", 0),
            Change::Unmap => ("unmap", 0),
        };
        trace!("  {kind} {id} of {sectors:?}");
        life.note(number, |shadow, now| {
            shadow.begin(sectors, value, id, now);
            match change {
                Change::Write => {}
                Change::Atomic => drop(shadow.atomics.insert(id, sectors.clone())),
                Change::Zero | Change::Unmap => shadow.ownership.threaten(id, chunks.clone()),
            }
        });
        let before = self.volume.record();
        let result = life
            .attempt((kind, number), self.send_until_fenced(change, sectors, id))
            .await;
        let mut may_still_land = false;
        match &result {
            Ok(()) => {}
            Err(VolumeError::Withdrawn) => life.count("withdrawn by a fence"),
            Err(error)
                if life.may_be_full()
                    && (error.is_full() || matches!(error, VolumeError::NoSlot { .. })) =>
            {
                life.count("refused by a full pool");
                let is_owned = life.note(number, |shadow, _| {
                    shadow.ownership.has_owned(chunks.clone(), begun)
                });
                let is_thick = before.thin.is_none() && self.volume.record().thin.is_none();
                // A clone that is not filled may have to fill more than the chunks of the write.
                if before.origin.is_none() && (is_thick || is_owned == Some(true)) {
                    self.excuse("a write to its own space", error);
                }
            }
            Err(error) => {
                self.excuse(kind, error);
                may_still_land = change == Change::Atomic
                    && (life.may_fail_writes() || life.auditor.has_just_refused());
            }
        }
        let is_durable = self.volume.is_durable();
        life.note(number, |shadow, now| {
            shadow.atomics.remove(&id);
            shadow.ownership.end_threat(id, now);
            if !may_still_land {
                shadow.end(sectors, id, result.is_ok(), now);
            }
            if result.is_ok() && value != 0 && before.origin.is_none() {
                shadow.ownership.written(chunks, begun, now);
            }
            if result.is_ok() && (is_durable || change == Change::Atomic) {
                shadow.flushed(sectors, now);
            }
        });
        result.is_ok()
    }

    /// Some changes meet a fence. In a pool that may be full, all do in the end.
    async fn send_until_fenced(
        &self,
        change: Change,
        sectors: &Range<u64>,
        id: u64,
    ) -> Result<(), VolumeError> {
        let (life, is_fenced) = (self.life, Cell::new(false));
        let fence = async {
            match life.chance(0..12) {
                _ if life.is_ending.get() => std::future::pending().await,
                0 => life.doze(3_000).await,
                1 if life.may_be_full() => life.doze(40_000_000).await,
                _ if life.may_be_full() => life.doze(500_000).await,
                _ => std::future::pending().await,
            }
            is_fenced.set(true);
            self.volume.wake_layers();
            // A fence must wait for a write that is queued on a disk behind a bad sector.
            let has_trouble = || life.has_trouble() || life.uses_busy_disk(self.volume);
            loop {
                let had_trouble = has_trouble();
                life.world.clock().sleep(FENCE_LIMIT).await;
                if !had_trouble && !has_trouble() {
                    violation(&format!(
                        "a fence of v{} waits for the {change:?} {id}",
                        self.number
                    ));
                }
            }
        };
        let is_withdrawn = || is_fenced.get();
        let sending = async {
            if life.rarely(3) {
                return self
                    .send(change, sectors, id, Writer::Unless(&is_withdrawn))
                    .await;
            }
            // As the logical unit does: it waits for a slot outside the volume, and sends the request again.
            loop {
                let error = match self
                    .send(change, sectors, id, Writer::Guest(&is_withdrawn))
                    .await
                {
                    Err(error @ VolumeError::NoSlot { .. }) => error,
                    result => return result,
                };
                let slot = self
                    .volume
                    .wait_for_slot((sectors.end - sectors.start) * SECTOR);
                let patience =
                    Duration::from_millis(if life.may_be_full() { 300 } else { 600_000 });
                let has_slot = life.world.clock().at_most(patience, slot).await.is_some();
                if is_fenced.get() {
                    return Err(VolumeError::Withdrawn);
                }
                if !has_slot && !life.is_ending.get() {
                    return Err(error);
                }
                life.doze(200).await;
            }
        };
        or(sending, fence).await
    }

    async fn send(
        &self,
        change: Change,
        sectors: &Range<u64>,
        id: u64,
        writer: Writer<'_>,
    ) -> Result<(), VolumeError> {
        let (volume, at, count) = (
            self.volume,
            self.life.bytes_at(sectors.start),
            sectors.end - sectors.start,
        );
        let data = || content::data(self.number, at / SECTOR, count, id);
        match change {
            Change::Write => {
                let data = data();
                let wanted = Written::durable_if(volume.is_durable());
                let written = match volume.write_now(at, &data) {
                    true => Written::Cached,
                    false => volume.write_as(at, data, writer, wanted).await?,
                };
                match !written.is_durable() && volume.is_durable() {
                    true => volume.flush().await,
                    false => Ok(()),
                }
            }
            Change::Atomic => volume.write_atomic_as(at, data(), writer).await,
            Change::Zero => {
                volume
                    .write_zeroes_as(at, count * SECTOR, false, writer)
                    .await
            }
            Change::Unmap => {
                volume
                    .write_zeroes_as(at, count * SECTOR, true, writer)
                    .await
            }
        }
    }
}
