//! What fence domains require of a volume, and the result of applying it.
//!
//! Policies are kept beside the logical units, under the volume's UUID. So a policy applies whenever and however its volume is
//! served. The registrations of fenced initiators are removed durably before the unit becomes ready. At startup, that is before
//! any portal listens.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use arc_swap::ArcSwap;
use reservation::{Nexus, ReservationType};
use thiserror::Error;
use uuid::Uuid;
use volume_manager::Access;

/// What fence domains require of a volume. The default requires nothing. An initiator's name is in lower case, and covers all
/// its sessions and ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitPolicy {
    /// Initiators that have no access, whatever is reserved.
    pub fenced: BTreeSet<String>,
    /// The same for the fenced members of domains that have a grant here, but do not have the volume. Each new policy replaces
    /// this set, so it follows the grants.
    pub fenced_grantees: BTreeSet<String>,
    /// The initiators that inherit a fenced initiator's reservation, in order of preference.
    pub heirs: Vec<String>,
    /// The heirs of [`Self::fenced_grantees`]. They come after the others, and each new policy replaces them.
    pub heirs_of_grantees: Vec<String>,
    /// The access that initiators have through a grant to their domain. An initiator's own grant overrides it. It overrides
    /// grants to prefixes and to `*`.
    pub grants: BTreeMap<String, Access>,
    /// For a mailbox: the bytes that each initiator may write. Nothing else of the volume can be written by anyone, nobody
    /// can reserve it, and a reset ends only the sender's own tasks.
    pub windows: Option<BTreeMap<String, Range<u64>>>,
    /// For `reserve-release`: the first session of these initiators gets the SCSI-2 reservation, and gets it again after each
    /// reset.
    pub scsi2_owners: Vec<String>,
    /// For `--fence-on-preempt`: the member of each initiator. The [`Arbiter`](crate::Arbiter) decides a PREEMPT AND ABORT
    /// between two members.
    pub preempting_members: BTreeMap<String, String>,
}

impl UnitPolicy {
    /// An initiator's grant: its own, or else that of its domain, of its longest prefix, or of everyone. `None` if no grant
    /// applies. A view is read-only for all.
    pub fn granted(
        &self,
        record: &volume_manager::VolumeRecord,
        initiator: &str,
    ) -> Option<Access> {
        let own = &record.grants;
        let access = own
            .get(initiator)
            .or_else(|| self.grants.get(initiator))
            .copied()
            .or_else(|| Some(record.prefix_grant(initiator)?.1))
            .or_else(|| own.get("*").copied())?;
        Some(match record.is_view() {
            true => access.min(Access::Ro),
            false => access,
        })
    }

    /// Whether it asks for nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether an initiator has no access, whatever is granted or reserved.
    pub fn is_fenced(&self, initiator: &str) -> bool {
        self.fenced.contains(initiator) || self.fenced_grantees.contains(initiator)
    }

    /// All such initiators.
    pub(crate) fn all_fenced(&self) -> impl Iterator<Item = &String> {
        self.fenced.union(&self.fenced_grantees)
    }

    /// The bytes of a mailbox that `initiator` may write, which may be none. `None` if the volume is not a mailbox.
    pub(crate) fn window(&self, initiator: &str) -> Option<Range<u64>> {
        let windows = self.windows.as_ref()?;
        Some(windows.get(initiator).cloned().unwrap_or(0..0))
    }
}

/// The policy of one volume now.
pub(crate) type PolicyCell = ArcSwap<UnitPolicy>;

/// The policies by volume. Behind a mutex that is held for moments only.
#[derive(Default)]
pub(crate) struct Policies(HashMap<Uuid, Arc<PolicyCell>>);

impl Policies {
    /// The cell for a volume's policy. It is created if needed.
    pub(crate) fn cell(&mut self, volume: Uuid) -> Arc<PolicyCell> {
        self.0.entry(volume).or_default().clone()
    }

    /// Changes the policy of a volume.
    pub(crate) fn update(&mut self, volume: Uuid, change: impl FnOnce(&mut UnitPolicy)) {
        let cell = self.cell(volume);
        let mut policy = UnitPolicy::clone(&cell.load());
        change(&mut policy);
        if policy != **cell.load() {
            cell.store(Arc::new(policy));
        }
    }

    /// Drops the cell of a volume that is not served, if its policy is empty.
    pub(crate) fn forget(&mut self, volume: Uuid) {
        if self
            .0
            .get(&volume)
            .is_some_and(|cell| cell.load().is_empty())
        {
            self.0.remove(&volume);
        }
    }
}

/// The result of a fence on one volume. The fence is durable, and the initiators' I/O has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FenceDone {
    /// How many registrations were removed. 0 if the fence was complete already.
    pub registrations_removed: usize,
    /// Who inherited the reservation.
    pub passed_to: Option<Nexus>,
    /// The reservation that ended because nobody inherited it.
    pub released: Option<ReservationType>,
    /// Sessions whose commands were aborted.
    pub sessions: usize,
    /// Who has the SCSI-2 reservation.
    pub ownership: Ownership,
}

/// What became of [`UnitPolicy::scsi2_owners`](crate::UnitPolicy::scsi2_owners).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Ownership {
    /// It was not asked for.
    #[default]
    NotAsked,
    /// This nexus has it.
    Owner(Nexus),
    /// None of the owners is logged in; the first that comes gets it.
    NobodyLoggedIn,
    /// RESERVE is not possible, because the volume has registrations (SPC-2 5.5.1) or has lost its reservation information.
    /// Persistent reservations decide on access instead.
    Registrants,
    /// Another nexus has reserved the volume.
    ReservedBy(Nexus),
}

/// Why fencing is not done on a volume.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum FenceError {
    /// The volume is not served. This counts as fenced: nobody can write, and the fence is applied before the volume is served
    /// again.
    #[error("it is not served ({0}); the fence is applied before it is served again")]
    NotServed(String),
    /// A failed atomic write may have left an intent that a restart would carry out. The initiators are *not* fenced.
    #[error("a write that was begun may still be carried out at a restart: {0}")]
    WriteMayLand(String),
}

impl FenceError {
    /// Whether the initiators are unable to write despite this error.
    pub fn counts_as_fenced(&self) -> bool {
        matches!(self, FenceError::NotServed(_))
    }
}
