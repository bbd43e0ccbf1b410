//! Counting each initiator's I/O on a logical unit.
//!
//! Each session has its own counters, which only its reactor writes. They are added up by initiator across logins, so the sums
//! never decrease while the unit is served. The last [`LEFT_MAX`] initiators that have left keep their names.

use std::collections::BTreeMap;
use std::sync::Arc;

use figures::{Counters, Figures, Kind};
use parking_lot::Mutex;
use scsi::cdb::CommandId;
use scsi::sense::SenseKey;

use crate::response::Failure;

/// How many initiators are known by name after they have left.
const LEFT_MAX: usize = 16;

/// What one initiator does with a logical unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// What it has done.
    pub figures: Figures,
    /// Its commands that are past the gate now.
    pub in_flight: u64,
}

impl Usage {
    /// Whether the initiator has written any data.
    pub fn has_written(&self) -> bool {
        self.figures.of(Kind::Write).bytes > 0
    }
}

/// What the gate does with the reads and writes of one nexus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The name of its initiator.
    pub initiator: Arc<str>,
    /// What it is granted.
    pub grant: crate::Grant,
    /// Whether reservations and fences let it read.
    pub may_read: bool,
    /// Whether they let it write.
    pub may_write: bool,
}

impl Standing {
    pub(crate) fn of(initiator: &Arc<str>, word: crate::gate::GateWord) -> Self {
        let permits = |rights: reservation::access::Rights| rights.permits(word.column());
        Self {
            initiator: initiator.clone(),
            grant: word.grant(),
            may_read: permits(reservation::access::Rights::READ),
            may_write: permits(reservation::access::Rights::WRITE),
        }
    }
}

/// The counters of a logical unit. Behind a mutex that no command takes.
#[derive(Default)]
pub(crate) struct UnitCounters(Mutex<Sessions>);

#[derive(Default)]
struct Sessions {
    /// In the order of login. Counters without another reference belong to ended sessions.
    counters: Vec<(Arc<str>, Arc<Counters>)>,
    /// The sum for initiators that left long ago.
    others: Figures,
}

impl UnitCounters {
    /// Counters for a new session of an initiator.
    pub(crate) fn enter(&self, initiator: &Arc<str>) -> Arc<Counters> {
        let mut sessions = self.0.lock();
        let Sessions { counters, others } = &mut *sessions;
        let is_free = |of: &Arc<Counters>| Arc::strong_count(of) == 1;
        let own = counters
            .iter()
            .find(|(name, of)| name == initiator && is_free(of));
        if let Some((_, own)) = own {
            return own.clone();
        }
        let mut left = counters.iter().filter(|(_, of)| is_free(of)).count();
        counters.retain_mut(|(_, of)| {
            // Exclusive access also guarantees that all of the session's updates are visible.
            let Some(ended) = Arc::get_mut(of).filter(|_| left > LEFT_MAX) else {
                return true;
            };
            *others += &ended.read();
            left -= 1;
            false
        });
        let new = Arc::<Counters>::default();
        counters.push((initiator.clone(), new.clone()));
        new
    }

    pub(crate) fn read(&self) -> BTreeMap<Option<Arc<str>>, Usage> {
        let sessions = self.0.lock();
        let mut by: BTreeMap<Option<Arc<str>>, Usage> = BTreeMap::new();
        if sessions.others != Figures::default() {
            by.entry(None).or_default().figures = sessions.others;
        }
        for (name, counters) in &sessions.counters {
            by.entry(Some(name.clone())).or_default().figures += &counters.read();
        }
        by
    }
}

/// What a command counts as: those that move data between initiator and medium are reads and writes.
pub(crate) fn kind(id: CommandId) -> Kind {
    use CommandId as C;
    match id {
        C::Read6 | C::Read10 | C::Read12 | C::Read16 => Kind::Read,
        C::Write6
        | C::Write10
        | C::Write12
        | C::Write16
        | C::WriteAndVerify10
        | C::WriteAndVerify12
        | C::WriteAndVerify16
        | C::WriteAtomic16
        | C::OrWrite16
        | C::CompareAndWrite => Kind::Write,
        C::SynchronizeCache10 | C::SynchronizeCache16 => Kind::Flush,
        _ => Kind::Other,
    }
}

/// Counts a failed command. Invalid requests, unit attentions and aborts are not errors of the storage.
#[cold]
pub(crate) fn count_failure(counters: &Counters, kind: Kind, failure: &Failure) {
    match failure {
        Failure::Conflict => counters.conflict(kind),
        Failure::Check(sense) => match sense.key {
            SenseKey::NoSense
            | SenseKey::RecoveredError
            | SenseKey::IllegalRequest
            | SenseKey::UnitAttention
            | SenseKey::DataProtect
            | SenseKey::Miscompare => {}
            _ => counters.error(kind),
        },
        Failure::Status(_) | Failure::Aborted | Failure::NoSpace { .. } => {}
    }
}
