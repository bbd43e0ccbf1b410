//! Counts how often each pair of features and faults has met, and the crash images.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

macro_rules! listed {
    ($(#[$about:meta])* $name:ident: $($variant:ident)*) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name { $($variant),* }

        impl $name {
            const ALL: &[Subject] = &[$(Subject::$name(Self::$variant)),*];
        }
    };
}

listed! {
    /// Something that the product offers.
    Feature:
    Single LocalDisks SharedDisks TwoNetworks PoolAddress Switch Maintenance Forecast

    Iscsi Nvme Multipath Fence Grant Domain

    Thin Checksums Snapshot Rollback Clone Job Tenant LargeMirror ReplacedDisk

    Replication Drill SiteSwitch Promotion
}

listed! {
    /// Something that goes wrong.
    Fault:
    PowerCut Kill Shutdown Freeze CutLink OneWayLink SlowLink LargePacketsLost LossyLink ClockJump SlowThreads

    DataRot MetadataRot FullDisk SlowDisk FailingDisk SystemDisk
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Feature(Feature),
    Fault(Fault),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Feature(it) => f.pad(&format!("{it:?}")),
            Self::Fault(it) => f.pad(&format!("{it:?}")),
        }
    }
}

/// How often one feature or fault began while another was present.
#[derive(Clone, Debug, Default)]
pub struct Pairs(BTreeMap<(Subject, Subject), u64>);

impl Pairs {
    /// Adds the counts of another history.
    pub fn add(&mut self, other: &Self) {
        for (pair, count) in &other.0 {
            *self.0.entry(*pair).or_default() += count;
        }
    }

    /// How many pairs have met at all.
    pub fn summary(&self) -> String {
        let subjects = Feature::ALL.len() + Fault::ALL.len();
        format!(
            "{} of {} pairs of features and faults have met",
            self.0.len(),
            subjects * (subjects - 1) / 2
        )
    }

    fn count(&self, one: Subject, other: Subject) -> u64 {
        let pair = (one.min(other), one.max(other));
        self.0.get(&pair).copied().unwrap_or(0)
    }
}

/// A triangle. Each row ends with its name, which is also the heading of the column below that name.
impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [Feature::ALL, Fault::ALL].concat();
        let width = self.0.values().max().unwrap_or(&0).to_string().len();
        for (place, row) in all.iter().enumerate() {
            for column in &all[..place] {
                write!(f, "{:<width$} ", self.count(*row, *column))?;
            }
            writeln!(f, "{row}")?;
        }
        Ok(())
    }
}

/// How many crash images were checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Images {
    /// Those in which all volumes were read.
    pub whole: u64,
    /// Those in which a failed device, a rollback or a lost snapshot kept a volume from being served.
    pub partial: u64,
    /// The starts that served all volumes without one of the computers or disks.
    pub degraded_starts: u64,
    /// How often all copies of a volume were compared after a resync.
    pub equal_mirrors: u64,
    /// How often that comparison was refused, failed or took too long.
    pub uncompared_mirrors: u64,
}

impl std::ops::AddAssign for Images {
    fn add_assign(&mut self, other: Self) {
        self.whole += other.whole;
        self.partial += other.partial;
        self.degraded_starts += other.degraded_starts;
        self.equal_mirrors += other.equal_mirrors;
        self.uncompared_mirrors += other.uncompared_mirrors;
    }
}

impl fmt::Display for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            whole,
            partial,
            degraded_starts,
            equal_mirrors,
            uncompared_mirrors,
        } = self;
        write!(
            f,
            "{whole} whole and {partial} partial images, {degraded_starts} degraded starts, \
             {equal_mirrors} equal and {uncompared_mirrors} uncompared mirrors"
        )
    }
}

#[derive(Default)]
pub(super) struct Coverage {
    present: RefCell<BTreeMap<Subject, usize>>,
    pub pairs: RefCell<Pairs>,
}

impl Coverage {
    pub fn begin(self: &Rc<Self>, new: Subject) -> Ongoing {
        let mut present = self.present.borrow_mut();
        for (&other, _) in present
            .iter()
            .filter(|(it, count)| **it != new && **count > 0)
        {
            let pair = (new.min(other), new.max(other));
            *self.pairs.borrow_mut().0.entry(pair).or_default() += 1;
        }
        *present.entry(new).or_default() += 1;
        Ongoing(Rc::clone(self), new)
    }

    pub fn has_had(&self, fault: Fault) -> bool {
        self.present.borrow().contains_key(&Subject::Fault(fault))
    }

    pub fn has_fault(&self) -> bool {
        let present = self.present.borrow();
        present
            .iter()
            .any(|(it, count)| matches!(it, Subject::Fault(_)) && *count > 0)
    }
}

/// A feature is in use, or a fault lasts, until this is dropped.
#[must_use]
pub struct Ongoing(Rc<Coverage>, Subject);

impl Drop for Ongoing {
    fn drop(&mut self) {
        *self.0.present.borrow_mut().entry(self.1).or_default() -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_overlaps_has_met() {
        let coverage = Rc::new(Coverage::default());
        let thin = Subject::Feature(Feature::Thin);
        let [kill, freeze] = [Fault::Kill, Fault::Freeze].map(Subject::Fault);
        let _two_volumes = [coverage.begin(thin), coverage.begin(thin)];
        for fault in [kill, kill, freeze] {
            let _lasting = coverage.begin(fault);
            assert!(coverage.has_fault());
        }
        assert!(!coverage.has_fault());
        let pairs = coverage.pairs.borrow();
        assert_eq!(pairs.count(kill, thin), 2);
        assert_eq!(pairs.count(thin, freeze), 1);
        assert_eq!(pairs.count(kill, freeze), 0);
    }
}
