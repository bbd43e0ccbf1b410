//! Compares each verdict of the pool with what the disks hold at that moment.

use std::time::Duration;

use pool_config::{Plex, VolumeRecord};
use uuid::Uuid;
use volume::checksums::FindingKind;
use volume::checksums::probes::{Observation, RangeVerdict};

use super::{Auditor, ZEROES, is_snapshot_store};
use crate::ledger::{Cause, Wound};
use crate::places::{BLOCK, FIRST_LEAF, LEAF_COVERS};

/// A repair is reported within this time, even if it has waited for a disk that hangs.
const LONGEST_REPAIR: Duration = Duration::from_secs(120);

/// Whether a verdict says that no copy is intact. The others blame the disk of one copy.
fn is_about_all(verdict: RangeVerdict) -> bool {
    matches!(
        verdict,
        RangeVerdict::NoGoodCopy | RangeVerdict::Found(FindingKind::Damaged)
    )
}

impl Auditor {
    pub(super) fn judge(&self, seen: &Observation<'_>) {
        let (name, range, verdict) = (&seen.record.name, &seen.range, seen.verdict);
        self.scene
            .trace(format_args!("{verdict:?} in {range:?} of {name}"));
        self.expose_all();
        let (kind, plexes) = match verdict {
            RangeVerdict::Crowded => {
                self.was_crowded.set(true);
                self.ledger.borrow_mut().was_ever_crowded = true;
                return self.scene.count("too many changes", 1);
            }
            RangeVerdict::Raced => return self.last_race.set(Some(self.world.time())),
            RangeVerdict::Found(FindingKind::Unprotected) => return self.judge_loss(seen),
            RangeVerdict::Counted(plex) => ("damage: caught", vec![plex]),
            RangeVerdict::Found(FindingKind::Repaired { plex, .. }) => {
                ("damage: repaired", vec![plex])
            }
            RangeVerdict::Found(FindingKind::NotRepaired { plex, .. }) => {
                ("damage: bypassed", vec![plex])
            }
            RangeVerdict::Found(FindingKind::Transient { plex, .. }) => {
                ("damage: read again", vec![plex])
            }
            RangeVerdict::Found(FindingKind::Damaged) => {
                ("damage: reported", seen.readable.clone())
            }
            RangeVerdict::NoGoodCopy => {
                self.last_refusal.set(Some(self.world.time()));
                self.ledger.borrow_mut().has_refused = true;
                ("damage: refused", seen.readable.clone())
            }
        };
        for at in range.clone().step_by(BLOCK as usize) {
            // A bad sector stays on its disk when the volume that it has hit gives the space up. A volume that was deleted during
            // the read has no readable plexes any more.
            let has_bad_sector = (seen.record.plexes.iter())
                .filter(|it| plexes.is_empty() || plexes.contains(&it.uuid))
                .filter_map(|it| self.data_spot(it, at))
                .any(|it| self.is_unreadable(it) || self.was_damaged_within(it, LONGEST_REPAIR));
            if self.ledger.borrow().at((seen.record.uuid, at)).is_empty() && !has_bad_sector {
                self.scene.violation(&format!(
                    "the good block at {at} of {name} is called damaged: {verdict:?}"
                ));
            }
            let is_about_all = is_about_all(verdict);
            // The readable plexes are those of the first region.
            let is_known = !is_about_all
                || at / seen.record.region_bytes == range.start / seen.record.region_bytes;
            if is_about_all && is_known {
                self.note_skipped(seen, at);
            }
            if let Some(disk) = plexes
                .iter()
                .filter(|_| is_known)
                .find_map(|plex| self.intact_on(seen, *plex, at))
                && !(is_about_all && self.may_be_unreadable(disk))
            {
                let copies = self.describe_copies(seen.record, at);
                self.scene.violation(&format!(
                    "the block at {at} of {name} is intact on disk {disk}, and is called damaged: {verdict:?}; {copies}"
                ));
            }
        }
        self.scene.count(kind, (range.end - range.start) / BLOCK);
    }

    /// A resync skips a block that no current copy can read. A stale copy keeps its other bytes there, as after a lost write.
    fn note_skipped(&self, seen: &Observation<'_>, at: u64) {
        let (current, stale): (Vec<_>, Vec<_>) =
            (seen.record.plexes.iter()).partition(|plex| seen.readable.contains(&plex.uuid));
        let mut spots = current.iter().filter_map(|it| self.data_spot(it, at));
        let Some(unreadable) = spots.find(|spot| self.is_unreadable(*spot)) else {
            return;
        };
        // Without a checksum, nothing proves that a stale copy has the right data.
        let mut volumes = self.scene.volumes().into_iter();
        let is_unproven = volumes.any(|it| {
            it.record().uuid == seen.record.uuid && self.is_in_window(&*it, seen.record, at)
        });
        let address = (seen.record.uuid, at);
        if is_unproven {
            self.ledger.borrow_mut().without_checksum.insert(address);
        }
        if is_unproven && !stale.is_empty() {
            self.ledger.borrow_mut().given_up.insert(address);
        }
        let (good, mut ledger) = (self.held(unreadable), self.ledger.borrow_mut());
        let wounds = ledger.wounds.entry((seen.record.uuid, at)).or_default();
        for spot in stale.iter().filter_map(|it| self.data_spot(it, at)) {
            let bad = self.held(spot);
            if bad != good && !wounds.iter().any(|it| it.bad == bad && it.good == good) {
                wounds.push(Wound {
                    cause: Cause::Write,
                    bad,
                    good: good.clone(),
                    is_exposed: false,
                    is_in_snapshot_store: is_snapshot_store(seen.record),
                });
            }
        }
    }

    /// The disk on which a plex has this block, if it is intact there for certain.
    fn intact_on(&self, seen: &Observation<'_>, plex: Uuid, at: u64) -> Option<usize> {
        let spot = self.data_spot(seen.record.plexes.iter().find(|it| it.uuid == plex)?, at)?;
        let (ledger, held) = (self.ledger.borrow(), self.held(spot));
        // The repairs of a volume cannot be followed before the pool is open, or after the volume was deleted.
        let mut volumes = self.scene.volumes().into_iter();
        let is_followed = volumes.any(|it| it.record().uuid == seen.record.uuid);
        // An exposed wound may have become the checksum.
        let may_fail = ledger.at((seen.record.uuid, at)).iter().any(|wound| {
            wound.is_exposed
                || wound.is_in(&held) && (is_about_all(seen.verdict) || wound.cause != Cause::Mark)
        }) || self.is_unreadable(spot)
            || is_about_all(seen.verdict) && ledger.given_up.contains(&(seen.record.uuid, at))
            || self.was_damaged_within(spot, LONGEST_REPAIR)
            || !is_followed;
        (!may_fail).then_some(spot.0)
    }

    /// What each copy has in a block, for the message of a violation.
    fn describe_copies(&self, record: &VolumeRecord, at: u64) -> String {
        let ledger = self.ledger.borrow();
        let wounds = ledger.at((record.uuid, at));
        let spots = record.plexes.iter().filter_map(|it| self.data_spot(it, at));
        let copies = spots.map(|spot| {
            let held = self.held(spot);
            let content = match wounds.iter().find(|wound| wound.is_in(&held)) {
                _ if self.is_unreadable(spot) => "an unreadable sector".into(),
                Some(wound) => format!("the damage of a {:?}", wound.cause),
                None if wounds.iter().any(|it| it.good == held) => "the right data".into(),
                None if *held == *ZEROES => "zeroes".into(),
                None => "other data".into(),
            };
            format!("disk {} has {content}", spot.0)
        });
        Vec::from_iter(copies).join(", ")
    }

    /// Checksums may be lost only if a fault has hit their leaf or their directory, or if a copy is left alone after a crash
    /// that came before it had its directory again.
    fn judge_loss(&self, seen: &Observation<'_>) {
        let (record, range) = (seen.record, &seen.range);
        let pages = [0, BLOCK, FIRST_LEAF + range.start / LEAF_COVERS * BLOCK];
        let is_away = |plex: &Plex| {
            let spot = self
                .data_spot(plex, range.start)
                .filter(|_| plex.is_attached());
            spot.is_none_or(|(disk, _)| self.may_be_unreadable(disk))
        };
        let lacked_directory = self
            .ledger
            .borrow()
            .without_directory_at_crash
            .contains(&record.uuid);
        let is_excused = lacked_directory && record.plexes.iter().any(is_away);
        if !is_excused
            && !pages.iter().any(|page| {
                self.ledger
                    .borrow()
                    .hit_pages
                    .contains(&(record.uuid, *page))
            })
        {
            self.scene.violation(&format!(
                "the intact checksums of {range:?} of {} are called lost",
                record.name
            ));
        }
        self.ledger
            .borrow_mut()
            .unprotected
            .push((record.uuid, range.clone()));
        self.expose(record, |at| range.contains(&at));
        self.scene.count("checksums lost", 1);
    }
}
