//! What must hold between the records of a configuration. The isolation of volumes depends on it.
//!
//! A commit that would break a rule is refused. A rule that is broken already blocks nothing: the pool opens and reports it, and
//! *withholds* only the volumes that it concerns. They are not served until the pool is opened again. A test build panics in both
//! cases, because only a bug breaks a rule.

mod claims;
mod ledger;

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use pool_config::{Change, Config, ConfigStore, Guard, VolumeRecord};
use uuid::Uuid;

use super::{Pool, PoolError};
use claims::Record;
use ledger::{Difference, Ledger, Violation};

#[cfg(feature = "simulation")]
thread_local! {
    /// Lets a test see what a release does.
    pub static ACTS_AS_RELEASE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

fn report(problem: &str) {
    tracing::error!(problem, "a bug has made records that contradict each other");
    #[cfg(feature = "simulation")]
    if ACTS_AS_RELEASE.get() {
        return;
    }
    if planted::IS_TEST_BUILD {
        panic!("the configuration contradicts itself: {problem}");
    }
}

/// Fails with the first rule that a configuration breaks.
pub(super) fn check(config: &Config) -> Result<(), PoolError> {
    match Ledger::of(config)
        .1
        .first()
        .map(|it| it.describe(config, &[]))
    {
        Some(problem) => Err(PoolError::Inconsistent { problem }),
        None => Ok(()),
    }
}

/// The rules that were broken when the pool was opened.
#[derive(Default)]
pub(super) struct Contradictions {
    problems: Vec<String>,
    /// The first problem of each withheld volume.
    withheld: BTreeMap<Uuid, usize>,
    /// It is unknown who reads which chunks. So all thin volumes are withheld, and no chunk is freed.
    pub(super) concern_chunks: bool,
}

fn has_chunks(record: &VolumeRecord) -> bool {
    record.is_slab() || record.branches().next().is_some()
}

impl Contradictions {
    fn of(config: &Config, violations: &[Violation]) -> Self {
        let (mut found, mut of_chunks) = (Self::default(), None);
        for (number, violation) in violations.iter().enumerate() {
            found.problems.push(violation.describe(config, &[]));
            for uuid in violation.records() {
                match Record::find(config, uuid) {
                    Some(Record::Volume(it)) if !has_chunks(it) => {
                        found.withheld.entry(uuid).or_insert(number);
                        // Its owner would lose its snapshots with the next write.
                        found
                            .withheld
                            .extend(it.store.as_ref().map(|store| (store.owner, number)));
                    }
                    Some(Record::Volume(_) | Record::Branch(_)) => of_chunks = Some(number),
                    _ => {}
                }
            }
        }
        if let Some(number) = of_chunks {
            let thin = config.volumes.values().filter(|it| has_chunks(it));
            found.withheld.extend(thin.map(|it| (it.uuid, number)));
            found.concern_chunks = true;
        }
        found
    }

    /// Refuses a withheld volume. Nothing may be written to its extents, because they may not be its own.
    pub(super) fn check(&self, volume: Uuid) -> Result<(), PoolError> {
        match self
            .withheld
            .get(&volume)
            .map(|it| self.problems[*it].clone())
        {
            Some(problem) => Err(PoolError::Inconsistent { problem }),
            None => Ok(()),
        }
    }

    /// Refuses what would free extents of a withheld volume, or use chunks that nobody keeps track of.
    fn check_change(&self, config: &Config, change: &Change) -> Result<(), String> {
        match Record::around(config, change) {
            (Some(Record::Volume(before)), Some(Record::Volume(after)))
                if self.withheld.contains_key(&after.uuid)
                    && !before.extents().eq(after.extents()) =>
            {
                Err(format!(
                    "the configuration contradicts itself about volume {}",
                    before.name
                ))
            }
            (_, Some(Record::Branch(_))) if self.concern_chunks => {
                Err("the configuration contradicts itself about thin volumes".into())
            }
            _ => Ok(()),
        }
    }
}

struct Rules {
    ledger: Ledger,
    known: Arc<Contradictions>,
    checked: Difference,
}

impl Guard for Rules {
    fn check(&mut self, before: &Config, changes: &[Change]) -> Result<(), String> {
        if !self.known.problems.is_empty() {
            changes
                .iter()
                .try_for_each(|it| self.known.check_change(before, it))?;
        }
        let (difference, violations) = self.ledger.try_out(before, changes);
        if let Some(problem) = violations.first().map(|it| it.describe(before, changes)) {
            report(&problem);
            return Err(format!(
                "the configuration would contradict itself: {problem}; please report this bug"
            ));
        }
        self.checked = difference;
        Ok(())
    }

    fn committed(&mut self) {
        self.ledger.apply(&std::mem::take(&mut self.checked));
    }
}

impl<D: BlockDevice> Pool<D> {
    /// Finds the broken rules of a pool that is being opened or created, and guards its commits.
    pub(super) fn audit(&self, store: &mut ConfigStore<D>) {
        let (ledger, violations) = Ledger::of(store.config());
        let found = Contradictions::of(store.config(), &violations);
        found.problems.iter().for_each(|it| report(it));
        self.contradictions.store(Arc::new(found));
        self.guard_with(store, ledger);
    }

    /// Guards the commits of a configuration that was read again.
    pub(super) fn guard(&self, store: &mut ConfigStore<D>) {
        let (ledger, _) = Ledger::of(store.config());
        self.guard_with(store, ledger);
    }

    fn guard_with(&self, store: &mut ConfigStore<D>, ledger: Ledger) {
        store.set_guard(Box::new(Rules {
            ledger,
            known: self.contradictions.load_full(),
            checked: Difference::default(),
        }));
    }

    /// How the configuration contradicted itself when the pool was opened.
    pub fn contradictions(&self) -> Vec<String> {
        match self.inner.published().pool {
            Some(_) => self.contradictions.load().problems.clone(),
            None => Vec::new(),
        }
    }
}
