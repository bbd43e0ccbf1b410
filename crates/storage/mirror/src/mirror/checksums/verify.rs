//! Verifies data that was read, replaces damaged blocks with those of another copy, and repairs the damaged copy.
//!
//! The caller has locked the blocks. A shared lock is enough even for a repair: no write can come between, and another reader
//! verifies what it gets.

use std::ops::Range;

use block::join::boxed;
use block::{Allocation, BlockDevice, aligned_buffer};
use bytes::{Bytes, BytesMut};
use futures_lite::future::zip;
use pool_device::error::VolumeError;

use super::format::{self, BLOCK_BYTES, Sum};
use super::probes::{self, RangeVerdict, Rule, keeps};
use super::table::{Leaf, Table};
use super::{FindingKind, Sums, blocks};
use crate::chunks::{merged, push_range};
use crate::damage::{absent_copies, damage_error};
use crate::mirror::examine::offsets;
use crate::mirror::io::whole_blocks;
use crate::mirror::judge::{self, Standing, Unread, Version};
use crate::mirror::plex_fan_out::OperationKind;
use crate::mirror::read::Served;
use crate::mirror::regions::RegionTracker;
use crate::mirror::regions::copy::CHUNK_BYTES;
use crate::mirror::regions::found::Found;
use crate::mirror::write::{Change, push_copies};
use crate::mirror::{Layout, Mirror, Plexes};
use crate::translate::Area;

/// The damage that was found in some blocks.
#[derive(Default)]
pub(in crate::mirror) struct Damage {
    /// The plexes that returned damaged blocks, or have bad sectors.
    bad: Vec<Bad>,
    /// The blocks that no copy has intact.
    damaged: Vec<Range<u64>>,
}

impl Damage {
    /// Adds the verdict about some blocks of one chunk. They follow those that were added before.
    pub(in crate::mirror) fn add(&mut self, range: Range<u64>, verdict: judge::BlockVerdict) {
        let good = verdict.winner.map(|(plex, _)| plex);
        for plex in (verdict.at_fault | verdict.unreadable).iter() {
            let is_unreadable = verdict.unreadable.has(plex);
            match self.bad.iter_mut().rfind(|it| it.plex == plex) {
                Some(last)
                    if (last.range.end, last.good) == (range.start, good)
                        && last.is_unreadable == is_unreadable
                        && !range.start.is_multiple_of(CHUNK_BYTES) =>
                {
                    last.range.end = range.end
                }
                _ => self.bad.push(Bad {
                    plex,
                    range: range.clone(),
                    good,
                    is_unreadable,
                }),
            }
        }
        if verdict.is_damaged {
            push_range(&mut self.damaged, range);
        }
    }
}

struct Bad {
    /// Position in [`Layout::plexes`].
    plex: usize,
    range: Range<u64>,
    /// The plex that has the blocks intact. It is the same one if only its first read was damaged.
    good: Option<usize>,
    /// Its device has counted a read error, and gets no checksum error.
    is_unreadable: bool,
}

/// Whether some block of `data` fails its checksum.
pub(in crate::mirror) fn is_rejected(sums: &[Sum], data: &[u8]) -> bool {
    sums.iter()
        .zip(blocks(data))
        .any(|(sum, block)| sum.rejects(block))
}

impl<D: BlockDevice> Mirror<D> {
    /// Reads without waiting, if the checksums are in memory too. The path that waits deals with damage.
    pub(in crate::mirror) fn read_verified_now(
        table: &Table,
        start: u64,
        buf: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        let whole = whole_blocks(start, buf.len() as u64);
        let mut sums = Sums::from_elem(Sum::MISSING, buf.len() / BLOCK_BYTES as usize);
        whole == (start..start + buf.len() as u64)
            && table.sums_now(start, &mut sums)
            && read(buf)
            && !is_rejected(&sums, buf)
    }

    /// Reads a range whose whole blocks the caller has locked. Data and checksums are read at the same time.
    pub(in crate::mirror) async fn read_verified(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        range: &Range<u64>,
        mut buf: BytesMut,
    ) -> (Result<(), VolumeError>, BytesMut, Served) {
        let whole = whole_blocks(range.start, range.end - range.start);
        if whole != *range {
            let blocks = aligned_buffer((whole.end - whole.start) as usize);
            let (result, blocks, served) =
                boxed(self.read_verified(layout, tracker, table, &whole, blocks)).await;
            if result.is_ok() {
                buf.copy_from_slice(
                    &blocks
                        [(range.start - whole.start) as usize..(range.end - whole.start) as usize],
                );
            }
            return (result, buf, served);
        }
        let mut sums = Sums::from_elem(Sum::MISSING, buf.len() / BLOCK_BYTES as usize);
        let reading = self.read_runs(layout, tracker, range, buf);
        let ((result, mut buf, mut served), sums) = match table.sums_now(range.start, &mut sums) {
            true => (reading.await, Ok(sums)),
            false => zip(reading, boxed(self.sums(table, range))).await,
        };
        let is_unread = result.as_ref().is_err_and(VolumeError::is_bad_sector);
        let result = match if is_unread { sums } else { result.and(sums) } {
            Ok(sums)
                if is_unread
                    || tracker.in_doubt.any(tracker.regions_of(range))
                    || is_rejected(&sums, &buf) =>
            {
                let found = Found {
                    range: range.clone(),
                    data: Bytes::copy_from_slice(&buf),
                    source: None,
                    unreadable: Vec::from_iter(is_unread.then(|| range.clone())),
                    is_unanswered: false,
                };
                if is_unread {
                    // The correction repairs exactly the bad blocks.
                    served.failed.clear();
                }
                boxed(self.correct_read(layout, tracker, table, found, &sums, &mut buf, &served))
                    .await
            }
            result => result.map(drop),
        };
        (result, buf, served)
    }

    #[expect(clippy::too_many_arguments, reason = "the parts of one read")]
    async fn correct_read(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        mut found: Found,
        sums: &[Sum],
        buf: &mut [u8],
        served: &Served,
    ) -> Result<(), VolumeError> {
        let start = found.range.start;
        let damage = self
            .correct(layout, tracker, table, sums, &mut found, &|at| {
                served.source_at(at)
            })
            .await?;
        buf.copy_from_slice(&found.data);
        self.repair_damage(layout, tracker, table, &damage, &found)
            .await;
        if !found.unreadable.is_empty() && (found.is_unanswered || !table.is_active()) {
            if !found.is_unanswered {
                probes::show(self, &found.range, RangeVerdict::Raced);
            }
            return Err(self.unanswered());
        }
        // The judge calls no unused block damaged, but its reader cannot get it.
        let failing = merged([damage.damaged, found.unreadable].concat());
        match failing.first() {
            None => Ok(()),
            Some(_) if !self.may_judge() => Err(self.unanswered()),
            Some(range) => {
                // The reader gets the blocks before it.
                layout.note_seen(&(start..range.start));
                let number = |at: u64| ((at - start) / BLOCK_BYTES) as usize;
                let may_return =
                    self.may_return(layout, &sums[number(range.start)..number(range.end)]);
                Err(damage_error(
                    self.record().name.clone(),
                    range.clone(),
                    may_return,
                ))
            }
        }
    }

    /// Whether a copy that a read through `layout` has not asked may pass one of these checksums.
    fn may_return(&self, layout: &Layout<D>, sums: &[Sum]) -> bool {
        if !keeps(Rule::AbsentCopyCounts) {
            return false;
        }
        let record = self.record();
        // A copy may have returned since the read took its layout.
        let was_asked = |uuid| layout.plexes.iter().any(|it| it.uuid == uuid);
        let has_other = absent_copies(&record).next().is_some()
            || !record.plexes.iter().all(|plex| was_asked(plex.uuid));
        has_other && sums.iter().any(|sum| *sum != Sum::DAMAGED)
    }

    /// Has the blocks of `found` judged that are unreadable or may be wrong, and puts the winners in their places. `source_at`
    /// gives the plex that a block came from.
    ///
    /// # Errors
    /// An outage, if no copy passes and one has not answered.
    async fn correct(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        sums: &[Sum],
        found: &mut Found,
        source_at: &dyn Fn(u64) -> Option<usize>,
    ) -> Result<Damage, VolumeError> {
        let (start, mut damage) = (found.range.start, Damage::default());
        let evidence = layout.evidence(tracker, Some(table), start, sums);
        let number = |at: u64| ((at - start) / BLOCK_BYTES) as usize;
        let readable = |at: u64| layout.readable(tracker.regions_of(&(at..at + 1)).start);
        let is_suspect = |at: &u64| {
            !found
                .block(*at)
                .is_some_and(|it| evidence[number(*at)].accepts(it, readable(*at).len()))
        };
        let suspects = Vec::from_iter(offsets(&found.range).filter(is_suspect));
        for suspects in suspects.chunk_by(|one, next| one / CHUNK_BYTES == next / CHUNK_BYTES) {
            let span = suspects[0]..suspects[suspects.len() - 1] + BLOCK_BYTES;
            let examined = self
                .examine(
                    layout,
                    readable(span.start),
                    &span,
                    &evidence[number(span.start)..],
                )
                .await;
            if !table.is_active() {
                // The checksums were turned off, so the data may be newer than they are.
                return Ok(Damage::default());
            }
            found.is_unanswered |= examined.is_unanswered();
            for &at in suspects {
                let (mut verdict, evidence) = (examined.verdict(at), &evidence[number(at)]);
                if let Some(data) = found.block(at).filter(|_| verdict.at_fault.is_empty()) {
                    // The first read counts too. It was damaged on its way, or its plex cannot be read any more.
                    let source = source_at(at);
                    let version = Version {
                        plex: source.or(evidence.bound().first()).unwrap_or(0),
                        standing: Standing::Valid,
                        data,
                    };
                    let first = judge::judge(&[version], Unread::default(), evidence, None);
                    if verdict.winner.is_none() {
                        verdict.is_damaged =
                            first.is_damaged || verdict.is_damaged && !verdict.differ.is_empty();
                    }
                    verdict.at_fault = first.at_fault & source.into_iter().collect();
                    if let Some((plex, _)) = &mut verdict.winner {
                        *plex = (verdict.at_fault & verdict.agree).first().unwrap_or(*plex);
                    }
                }
                if verdict.is_damaged && evidence.stored != Sum::DAMAGED && examined.is_unanswered()
                {
                    return Err(self.unanswered());
                }
                damage.add(at..at + BLOCK_BYTES, verdict);
            }
            found.replace(
                suspects
                    .iter()
                    .filter_map(|at| Some((*at, examined.winner(*at)?))),
            );
        }
        Ok(damage)
    }

    /// Rewrites the damaged blocks for which a good copy was found, and reports all. It waits like a client's write.
    async fn repair_damage(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        damage: &Damage,
        found: &Found,
    ) {
        let mut repaired = Vec::new();
        for bad in &damage.bad {
            let plex = &layout.plexes[bad.plex];
            let stays = self.takes_part(plex.uuid)
                && plex.slot.as_ref().is_some_and(|slot| !slot.is_leaving());
            let Some(good) = bad.good.filter(|good| stays && *good != bad.plex) else {
                repaired.push(false);
                continue;
            };
            let regions = tracker.regions_of(&bad.range);
            let within = |at: u64| (at - found.range.start) as usize;
            let change = Change::Data(
                found
                    .data
                    .slice(within(bad.range.start)..within(bad.range.end)),
            );
            // A write that fails detaches the damaged plex only if a valid one has the data.
            let having = layout.valid(regions.start) & Plexes::only(good);
            let mut fan_out = self.fan_out(layout, tracker, OperationKind::Write, regions);
            fan_out.valid = Plexes::only(bad.plex) | having;
            let is_pushed = push_copies(
                &mut fan_out,
                layout,
                having,
                Plexes::only(bad.plex),
                &bad.range,
                &change,
            )
            .is_ok();
            repaired.push(is_pushed && fan_out.for_client().await.is_ok());
        }
        if repaired.contains(&true)
            && self
                .flushes(layout, tracker, layout.all(), 0..0)
                .for_client()
                .await
                .is_err()
        {
            repaired.fill(false);
        }
        self.report_damage(layout, table, damage, |number| repaired[number]);
    }

    /// Counts and reports damage. A block that no copy has intact is reported once, however often it is read.
    pub(in crate::mirror) fn report_damage(
        &self,
        layout: &Layout<D>,
        table: &Table,
        damage: &Damage,
        is_repaired: impl Fn(usize) -> bool,
    ) {
        let news = self.note_damaged(table, &damage.damaged);
        let mut counted = Vec::new();
        for (number, bad) in damage.bad.iter().enumerate() {
            let Some(good) = bad.good else {
                let parts = news
                    .iter()
                    .map(|new| new.start.max(bad.range.start)..new.end.min(bad.range.end));
                for part in parts.filter(|part| !part.is_empty() && !bad.is_unreadable) {
                    self.count_checksum_errors(layout, bad.plex, &part, &mut counted);
                }
                continue;
            };
            table.lock().forget_damage(&bad.range);
            let plex = layout.plexes[bad.plex].uuid;
            let device = match bad.is_unreadable {
                true => layout.device_at(bad.plex, bad.range.start),
                false => self.count_checksum_errors(layout, bad.plex, &bad.range, &mut counted),
            };
            let Some(device) = device else {
                continue;
            };
            let kind = match is_repaired(number) && self.takes_part(plex) {
                _ if good == bad.plex => FindingKind::Transient { plex, device },
                true => FindingKind::Repaired { plex, device },
                false => FindingKind::NotRepaired { plex, device },
            };
            self.report_finding(bad.range.clone(), kind);
        }
        for range in news {
            self.report_finding(range, FindingKind::Damaged);
        }
    }

    /// Whether a mismatch proves damage. A server that was frozen may read what the next one has written, with other checksums.
    fn may_judge(&self) -> bool {
        let layout = self.layout.load();
        layout.as_ref().is_none_or(|layout| layout.is_under_lease())
    }

    /// Remembers the blocks that no copy has intact, and returns those that are news.
    pub(in crate::mirror) fn note_damaged(
        &self,
        table: &Table,
        damaged: &[Range<u64>],
    ) -> Vec<Range<u64>> {
        self.note_damaged_up_to(table, damaged, crate::damage::LISTED_BYTES)
    }

    /// [`Self::note_damaged`] with another limit. A pinned block is always listed, or it would lose its pin.
    pub(super) fn note_damaged_up_to(
        &self,
        table: &Table,
        damaged: &[Range<u64>],
        most_bytes: u64,
    ) -> Vec<Range<u64>> {
        if !self.may_judge() {
            return Vec::new();
        }
        damaged
            .iter()
            .for_each(|range| probes::show(self, range, RangeVerdict::NoGoodCopy));
        let (mut state, mut news) = (table.lock(), Vec::new());
        for at in damaged
            .iter()
            .flat_map(|range| range.clone().step_by(BLOCK_BYTES as usize))
        {
            let is_listed =
                state.has_room_for_damage(most_bytes) || table.pins.touch(&(at..at + BLOCK_BYTES));
            if is_listed && state.note_damage(at) {
                push_range(&mut news, at..at + BLOCK_BYTES);
                self.mark_changed();
            }
        }
        news
    }

    /// Corrects what was read in order to copy it, and reports damage without repairing it. A block that no copy has intact
    /// stays as it is, and keeps failing its checksum wherever it is copied to.
    pub(in crate::mirror) async fn correct_found(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        table: &Table,
        found: &mut Found,
    ) -> Result<(), VolumeError> {
        let (sums, source) = (self.sums(table, &found.range).await?, found.source);
        if !found.unreadable.is_empty()
            || tracker.is_in_doubt(&found.range)
            || is_rejected(&sums, &found.data)
        {
            let damage =
                boxed(self.correct(layout, tracker, table, &sums, found, &|_| source)).await?;
            self.report_damage(layout, table, &damage, |_| false);
            // Without a lease the damage is not listed. It would be copied, and get no pin.
            if !damage.damaged.is_empty() && !self.may_judge() {
                return Err(self.unanswered());
            }
        }
        Ok(())
    }

    /// Shortens a hole to the blocks whose checksums allow one. A disk that has lost a write must not hide it from a backup.
    pub(in crate::mirror) async fn verify_hole(
        &self,
        table: &Table,
        start: u64,
        length_bytes: u64,
    ) -> Result<Allocation, VolumeError> {
        let whole = whole_blocks(start, length_bytes);
        for leaf in format::leaves_in(&whole) {
            let all = format::bytes_of(leaf, whole.end);
            let part = all.start.max(whole.start)..all.end;
            let has_changes = table.lock().changes.contains_key(&leaf);
            if !has_changes
                && matches!(self.leaf(table, leaf).await?, Leaf::Alike(sum) if sum.allows_hole())
            {
                continue;
            }
            let sums = self.sums(table, &part).await?;
            if let Some(number) = sums.iter().position(|sum| !sum.allows_hole()) {
                let at = part.start + number as u64 * BLOCK_BYTES;
                let end = if at <= start { part.end } else { at };
                return Ok(Allocation {
                    allocated: at <= start,
                    length_bytes: length_bytes.min(end - start),
                });
            }
        }
        Ok(Allocation {
            allocated: false,
            length_bytes,
        })
    }

    /// Counts the blocks of a range as errors of the plex's devices, and returns the first device. `counted` has the places that
    /// were counted before, because two plexes can share one.
    pub(in crate::mirror) fn count_checksum_errors(
        &self,
        layout: &Layout<D>,
        index: usize,
        range: &Range<u64>,
        counted: &mut Vec<(uuid::Uuid, u64)>,
    ) -> Option<uuid::Uuid> {
        if !layout.is_under_lease() {
            return None;
        }
        probes::show(
            self,
            range,
            RangeVerdict::Counted(layout.plexes[index].uuid),
        );
        let area = Area::Public {
            plex: layout.plexes[index].position,
        };
        // Damage in the record was counted when it was found. Each opening of the volume finds it again.
        let record = self.record.load();
        let is_recorded = record
            .checksums
            .iter()
            .flat_map(|it| &it.damaged)
            .any(|known| {
                known.offset_bytes <= range.start
                    && range.end - known.offset_bytes <= known.length_bytes
            });
        let mut first = None;
        for place in layout
            .map
            .translate(area, range.start, range.end - range.start)
            .ok()?
        {
            if !layout.shares || !counted.contains(&(place.device, place.device_offset_bytes)) {
                counted.push((place.device, place.device_offset_bytes));
                if !is_recorded {
                    layout
                        .device(&place)
                        .ok()?
                        .count_checksum_errors(place.length_bytes / BLOCK_BYTES);
                }
                first.get_or_insert(place.device);
            }
        }
        first
    }
}
