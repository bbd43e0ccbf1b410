//! What the keeper remembers about the failing and the detached plexes of a volume.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use uuid::Uuid;

use super::timers::Backoff;

/// The reported failures of a plex.
#[derive(Clone, Debug)]
pub struct Trouble {
    /// The whole plex has failed, whichever regions were also reported.
    whole: bool,
    regions: Vec<Range<u32>>,
    reason: String,
}

impl Trouble {
    /// A failure of the whole plex.
    pub(in crate::pool) fn of_all(reason: impl Into<String>) -> Trouble {
        Trouble {
            whole: true,
            regions: Vec::new(),
            reason: reason.into(),
        }
    }

    pub(in crate::pool) fn concerns(&self, region: u32) -> bool {
        self.whole || self.regions.iter().any(|range| range.contains(&region))
    }

    /// The regions that were reported.
    pub(in crate::pool) fn regions(&self) -> impl Iterator<Item = u32> {
        self.regions.iter().cloned().flatten()
    }

    /// The first reason, for people.
    pub(in crate::pool) fn reason(&self) -> &str {
        &self.reason
    }
}

/// The plexes of a volume that wait for a decision, or for their return.
#[derive(Default)]
pub struct PlexTroubles {
    reported: BTreeMap<Uuid, Trouble>,
    /// Failing plexes that cannot be detached now, and when to decide again.
    undetachable: BTreeMap<Uuid, Backoff>,
    /// Detached plexes, and when to attach them again.
    attach: BTreeMap<Uuid, Backoff>,
}

impl PlexTroubles {
    /// Notes a failure of some regions of a plex. `None` stands for the whole plex.
    pub(in crate::pool) fn report(
        &mut self,
        plex: Uuid,
        regions: Option<Range<u32>>,
        reason: String,
    ) {
        let trouble = self.reported.entry(plex).or_insert_with(|| Trouble {
            whole: false,
            regions: Vec::new(),
            reason,
        });
        trouble.whole |= regions.is_none();
        trouble.regions.extend(regions);
    }

    /// The reports that are not decided yet, by plex.
    pub(in crate::pool) fn reports(&self) -> &BTreeMap<Uuid, Trouble> {
        &self.reported
    }

    /// Takes the reports, for a decision.
    pub(in crate::pool) fn take_reports(&mut self) -> BTreeMap<Uuid, Trouble> {
        std::mem::take(&mut self.reported)
    }

    /// Drops the reports of failures of these plexes.
    pub fn forget_reports(&mut self, plexes: &[Uuid]) {
        self.reported.retain(|plex, _| !plexes.contains(plex));
    }

    /// Notes that a failing plex must stay attached. Returns whether an event is due for it.
    pub(in crate::pool) fn note_undetachable(&mut self, plex: Uuid, now: Duration) -> bool {
        let is_due = self.is_decision_due(plex, now);
        self.undetachable.entry(plex).or_default().failed(now);
        is_due
    }

    /// False while the last decision to keep this plex is recent.
    pub(in crate::pool) fn is_decision_due(&self, plex: Uuid, now: Duration) -> bool {
        self.undetachable
            .get(&plex)
            .is_none_or(|delay| delay.is_over(now))
    }

    pub(in crate::pool) fn has_undetachable(&self) -> bool {
        !self.undetachable.is_empty()
    }

    pub(in crate::pool) fn retry_detaching(&mut self) {
        self.undetachable.clear();
    }

    /// Whether the next attempt to attach a plex is due.
    pub fn is_attach_due(&self, plex: Uuid, now: Duration) -> bool {
        self.attach
            .get(&plex)
            .is_none_or(|delay| delay.is_over(now))
    }

    /// Notes an attempt to attach a plex. The delay grows even after a success, so that a flapping device is reattached more and
    /// more slowly.
    pub fn note_attach(&mut self, plex: Uuid, now: Duration) {
        self.attach.entry(plex).or_default().failed(now);
        self.undetachable.remove(&plex);
    }

    /// Ends all delays.
    pub(in crate::pool) fn retry_now(&mut self) {
        self.attach.clear();
        self.undetachable.clear();
    }
}
