//! The private region: where a volume's registrations and reservation are kept.
//!
//! Registrants have slots in the pages of a page store. Its commit record holds the group reservation and the map of valid
//! slots. So one header commits any number of slots. A command that only removes registrants or changes the reservation
//! (PREEMPT, CLEAR, RESERVE, RELEASE) writes only a header.
#![forbid(unsafe_code)]

pub mod commit_record;
mod computers;
#[cfg(test)]
mod format_doc;
mod inspect;
mod medium;
mod replicas;
mod sanitizing;
pub mod slot;
mod table;

use arc_swap::ArcSwap;
use async_lock::{Mutex, MutexGuard};
use reservation::machine::apply;
use reservation::{Event, LuReservations, State, StateError};
use thiserror::Error;
use uuid::Uuid;

use block::BlockDevice;
pub use inspect::{Inspection, ReplicaReport, Version};
pub use medium::MediumState;
use page_store::{
    HeaderRead, Identity, PageStore, RECORD_BYTES, Replica, ReplicaHealth, ReplicaInfo, StoreError,
};
use pool_config::Persist;
use pool_config::change_marks::ChangeMark;
pub use sanitizing::{SanitizeMethod, Sanitizing};
use table::Table;

/// Registrants that a private region holds.
pub const REGISTRANT_CAPACITY: usize = 1024;

/// Pages of the slots.
const SLOT_PAGES: u32 = (REGISTRANT_CAPACITY / slot::SLOTS_PER_PAGE) as u32;

/// Bytes that the page store of a private region needs at least.
pub const MIN_REGION_BYTES: u64 = 2 * 4096 + (SLOT_PAGES + sanitizing::PAGES) as u64 * 8192;

/// The open private region of a volume. It serializes commits itself. A commit must run to its end: after a dropped one,
/// [`PrivateRegion::recover`] must settle the region.
pub struct PrivateRegion<D> {
    volume: Uuid,
    boot_id: Uuid,
    persist: Persist,
    inner: Mutex<Inner<D>>,
    /// The last known health, for callers that must not wait for a commit.
    health: ArcSwap<Vec<ReplicaInfo>>,
    change_mark: ChangeMark,
    /// See [`PrivateRegion::has_dropped_reservation`].
    has_dropped_reservation: bool,
}

struct Inner<D> {
    store: PageStore<D>,
    table: Table,
    /// The candidates for replicas. They include all members of the store that are present.
    replicas: Vec<Replica<D>>,
    /// The region is closed. Another object may have opened it since.
    retired: bool,
    /// A member is between two places, which are both current.
    is_moving: bool,
}

/// A replica as it was read back from its device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Name of the device.
    pub device: String,
    /// `current`, or `stale`, `damaged` or `unreadable` with the reason.
    pub state: String,
    /// Sequence of its newest valid header, if it has one.
    pub sequence: Option<u64>,
}

/// What is on the devices now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// The state that a restart would adopt.
    pub state: State,
    /// Each replica.
    pub replicas: Vec<ReplicaStatus>,
}

/// Why a private region could not be opened, read or committed.
#[derive(Debug, Error)]
pub enum PrivateRegionError {
    /// More registrants than slots; nothing was changed.
    #[error("{registrants} registrants: the private region holds {capacity}")]
    Full {
        /// Number of registrants in the state.
        registrants: usize,
        /// Number of slots.
        capacity: usize,
    },
    /// The state is invalid; nothing was written.
    #[error("the state to be stored is invalid: {0}")]
    Impossible(#[from] StateError),
    /// A registrant that no slot can hold; nothing was written.
    #[error("initiator name of {length_bytes} bytes: it must have 1 to 223")]
    Name {
        /// Its length in bytes.
        length_bytes: usize,
    },
    /// An error of the page store.
    #[error("private region: {0}")]
    Store(#[from] StoreError),
    /// A slot that the commit record lists is invalid.
    #[error("private region: slot {slot}: {problem}")]
    Slot {
        /// The slot.
        slot: u16,
        /// What is wrong.
        problem: &'static str,
    },
    /// The version that the operator chose is not, or no longer, on that replica.
    #[error("private region: that device does not hold the version that was chosen")]
    NotThatVersion,
    /// The region was deleted, or is served through another object.
    #[error("private region: it is closed")]
    Closed,
    /// The commit record or the state as a whole is invalid.
    #[error("private region: {problem}")]
    Inconsistent {
        /// What is wrong.
        problem: String,
    },
}

fn identity(volume: Uuid) -> Identity {
    Identity {
        store: volume,
        kind: *b"KEYS",
    }
}

impl<D: BlockDevice> PrivateRegion<D> {
    /// Makes the empty private region of a new volume.
    ///
    /// # Errors
    /// Any device that fails.
    pub async fn create(
        volume: Uuid,
        replicas: Vec<Replica<D>>,
        boot_id: Uuid,
        persist: Persist,
    ) -> Result<PrivateRegion<D>, PrivateRegionError> {
        let table = Table::default();
        let record = table.record(boot_id, persist == Persist::Always).encode();
        let store = PageStore::format(identity(volume), replicas.clone(), record).await?;
        Ok(PrivateRegion {
            volume,
            boot_id,
            persist,
            health: ArcSwap::from_pointee(store.health()),
            change_mark: ChangeMark::default(),
            has_dropped_reservation: false,
            inner: Mutex::new(Inner {
                store,
                table,
                replicas,
                retired: false,
                is_moving: false,
            }),
        })
    }

    /// Opens and validates a private region, and repairs replicas that are behind. If the server was rebooted since the last
    /// commit, this applies a power on and commits the result before it is served. Without APTPL, no registration remains
    /// (SPC-4 5.13.11.2.1).
    ///
    /// # Errors
    /// [`PrivateRegionError`]: the volume must not be served then.
    pub async fn open(
        volume: Uuid,
        replicas: Vec<Replica<D>>,
        boot_id: Uuid,
        persist: Persist,
    ) -> Result<PrivateRegion<D>, PrivateRegionError> {
        let mut region = PrivateRegion::loaded(volume, replicas, boot_id, persist).await?;
        let is_reserved = |it: &mut Self| it.inner.get_mut().table.state().reservation.is_some();
        let was_reserved = is_reserved(&mut region);
        region.power_on_after_reboot().await?;
        region.has_dropped_reservation = was_reserved && !is_reserved(&mut region);
        Ok(region)
    }

    /// Whether [`PrivateRegion::open`] has dropped a reservation, because the server had rebooted.
    pub fn has_dropped_reservation(&self) -> bool {
        self.has_dropped_reservation
    }

    /// Loads the state as it is stored. The caller decides whether there was a power cycle since.
    async fn loaded(
        volume: Uuid,
        replicas: Vec<Replica<D>>,
        boot_id: Uuid,
        persist: Persist,
    ) -> Result<PrivateRegion<D>, PrivateRegionError> {
        let store = PageStore::open(identity(volume), replicas.clone(), false).await?;
        let inner = load(volume, store, replicas)?;
        Ok(PrivateRegion {
            volume,
            boot_id,
            persist,
            health: ArcSwap::from_pointee(inner.store.health()),
            change_mark: ChangeMark::default(),
            has_dropped_reservation: false,
            inner: Mutex::new(inner),
        })
    }

    /// Sets the mark that reports possible changes of the replicas to the keeper.
    pub fn with_change_mark(self, change_mark: ChangeMark) -> Self {
        PrivateRegion {
            change_mark,
            ..self
        }
    }

    /// Locks the region for an operation that may change the replicas, and sets the change mark.
    async fn lock(&self) -> Result<MutexGuard<'_, Inner<D>>, PrivateRegionError> {
        self.lock_read_only()
            .await
            .inspect(|_| self.change_mark.note())
    }

    async fn lock_read_only(&self) -> Result<MutexGuard<'_, Inner<D>>, PrivateRegionError> {
        let inner = self.inner.lock().await;
        if inner.retired {
            return Err(PrivateRegionError::Closed);
        }
        Ok(inner)
    }

    /// Closes the region, after waiting for the operation in progress. Later operations fail with
    /// [`PrivateRegionError::Closed`] and touch no device.
    pub async fn close(&self) {
        self.inner.lock().await.retired = true;
    }

    /// Whether [`PrivateRegion::close`] was called.
    pub async fn is_closed(&self) -> bool {
        self.inner.lock().await.retired
    }

    /// Undoes [`PrivateRegion::close`]. The state in memory is kept.
    pub async fn resume(&self) {
        self.inner.lock().await.retired = false;
        self.change_mark.note();
    }

    /// Switches to the replicas that [`PrivateRegion::recover_from`] created. Call it after [`PrivateRegion::close`], and then
    /// load the state again.
    ///
    /// # Errors
    /// As for [`PrivateRegion::open`]; it stays closed then.
    pub async fn replace(&self, replicas: Vec<Replica<D>>) -> Result<(), PrivateRegionError> {
        let mut inner = self.inner.lock().await;
        self.change_mark.note();
        inner.store.supersede();
        let store = PageStore::open(identity(self.volume), replicas.clone(), false).await?;
        *inner = load(self.volume, store, replicas)?;
        Ok(())
    }

    /// As [`PrivateRegion::open`], after the pool was exported cleanly, perhaps on another server. That is no power cycle, so
    /// registrations made without APTPL stay. If a power cycle would change anything, the current boot id is committed, so that
    /// only the next reboot counts as one.
    ///
    /// # Errors
    /// [`PrivateRegionError`]: the volume must not be served then.
    pub async fn take_over(
        volume: Uuid,
        replicas: Vec<Replica<D>>,
        boot_id: Uuid,
        persist: Persist,
    ) -> Result<PrivateRegion<D>, PrivateRegionError> {
        let region = PrivateRegion::loaded(volume, replicas, boot_id, persist).await?;
        let mut inner = region.inner.lock().await;
        let state = inner.table.state().clone();
        let record = stored_record(&inner)?;
        if record.persist_always != (persist == Persist::Always)
            || after_power_on(&state, record.persist_always) != state
        {
            region.commit_locked(&mut inner, &state).await?;
        }
        drop(inner);
        Ok(region)
    }

    async fn power_on_after_reboot(&self) -> Result<(), PrivateRegionError> {
        let mut inner = self.lock().await?;
        let record = stored_record(&inner)?;
        if record.boot_id == self.boot_id {
            return Ok(());
        }
        let before = inner.table.state();
        let after = after_power_on(
            before,
            record.persist_always || self.persist == Persist::Always,
        );
        if after == *before {
            // Power on changes nothing, so repeating it at the next opening is harmless.
            return Ok(());
        }
        tracing::info!(
            volume = %self.volume,
            before = before.registrants.len(),
            after = after.registrants.len(),
            "the server was rebooted since the registrations were made"
        );
        self.commit_locked(&mut inner, &after).await
    }

    /// The state as last committed or, after opening, as loaded.
    ///
    /// # Errors
    /// [`StoreError::Unsettled`] after a failed commit: see [`PrivateRegion::recover`].
    pub async fn load(&self) -> Result<State, PrivateRegionError> {
        let inner = self.lock().await?;
        if inner.store.is_in_doubt() {
            return Err(StoreError::Unsettled {
                detail: "an earlier commit failed".into(),
            }
            .into());
        }
        Ok(inner.table.state().clone())
    }

    /// Makes `state` durable on a write quorum of replicas. Only slots that changed are written; a change that only
    /// removes registrants or concerns the reservation writes only the header, with one flush per replica.
    ///
    /// # Errors
    /// [`PrivateRegionError::Full`], `Impossible`, `Name` and [`StoreError::NotCommitted`] change nothing. After
    /// [`StoreError::Unsettled`], a restart may or may not find the state, and every commit fails until
    /// [`PrivateRegion::recover`] has settled it.
    pub async fn commit(&self, state: &State) -> Result<(), PrivateRegionError> {
        if !planted::keeps(planted::Rule::StoredKeys) {
            return Ok(());
        }
        let committed = self.commit_locked(&mut *self.lock().await?, state).await;
        match committed {
            Err(error) if computers::lacks_majority(&error) => {
                Box::pin(self.commit_again(state, error)).await
            }
            committed => committed,
        }
    }

    /// The commit record of `table`, in this boot.
    fn record(&self, table: &Table) -> [u8; RECORD_BYTES] {
        let persist_always = self.persist == Persist::Always;
        table.record(self.boot_id, persist_always).encode()
    }

    async fn commit_locked(
        &self,
        inner: &mut Inner<D>,
        state: &State,
    ) -> Result<(), PrivateRegionError> {
        state.check()?;
        let (table, dirty) = inner.table.with(state)?;
        let record = self.record(&table);
        if dirty.is_empty() && record == *inner.store.record() && !inner.store.is_unsettled() {
            return Ok(());
        }
        let changes = table.pages(self.volume, &dirty);
        inner.store.commit(record, changes).await?;
        inner.table = table;
        Ok(())
    }

    /// Reopens the replicas after a failed commit, and commits the state that it finds, so that it is durable. Returns that
    /// state, which is the one before or after the failed commit.
    ///
    /// # Errors
    /// [`PrivateRegionError`]: nothing is committed until this has succeeded. After [`StoreError::Unsettled`] the volume must
    /// not be served meanwhile; after [`StoreError::NotCommitted`] the state is the one before.
    pub async fn recover(&self) -> Result<State, PrivateRegionError> {
        let mut inner = self.lock().await?;
        let replicas = inner.replicas.clone();
        let store = inner.store.reopen(replicas.clone()).await?;
        *inner = load(self.volume, store, replicas)?;
        Ok(inner.table.state().clone())
    }

    /// Reads the replicas again, for `ringfence keys`.
    ///
    /// # Errors
    /// As for [`PrivateRegion::open`].
    pub async fn read_back(&self) -> Result<ReadBack, PrivateRegionError> {
        let inner = self.lock().await?;
        let (content, reads, pages) = inner.store.read_back().await?;
        let used: Vec<u32> = content.used_pages().collect();
        let table = Table::decode(self.volume, &content.record, &used, &pages)?;
        let replicas = inner
            .store
            .replicas()
            .zip(&reads)
            .map(|((replica, health), read)| {
                let (state, sequence) = match read {
                    HeaderRead::Valid(header) => (
                        match health {
                            ReplicaHealth::Current if header.content == content => {
                                "current".to_owned()
                            }
                            ReplicaHealth::Current => "stale: behind the others".to_owned(),
                            ReplicaHealth::Stale(why) => format!("stale: {why}"),
                        },
                        Some(header.content.sequence),
                    ),
                    HeaderRead::Bad(error) => (format!("damaged: {error}"), None),
                    HeaderRead::Unreadable(error) => (format!("unreadable: {error}"), None),
                };
                ReplicaStatus {
                    device: replica.device.name(),
                    state,
                    sequence,
                }
            })
            .collect();
        Ok(ReadBack {
            state: table.state().clone(),
            replicas,
        })
    }
}

fn load<D: BlockDevice>(
    volume: Uuid,
    store: PageStore<D>,
    replicas: Vec<Replica<D>>,
) -> Result<Inner<D>, PrivateRegionError> {
    let used: Vec<u32> = store.used_pages().collect();
    let pages = store.pages();
    let table = Table::decode(volume, store.record(), &used, &pages)?;
    Ok(Inner {
        store,
        table,
        replicas,
        retired: false,
        is_moving: false,
    })
}

fn stored_record<D: BlockDevice>(
    inner: &Inner<D>,
) -> Result<commit_record::CommitRecord, PrivateRegionError> {
    commit_record::CommitRecord::decode(inner.store.record())
        .map_err(|problem| inconsistent(problem.into()))
}

/// What a power cycle leaves of `state`.
fn after_power_on(state: &State, persist_always: bool) -> State {
    let before = LuReservations::from(state.clone());
    apply(&before, &Event::PowerOn { persist_always })
        .state
        .persistent
}

fn inconsistent(problem: String) -> PrivateRegionError {
    PrivateRegionError::Inconsistent { problem }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
use repeatable_clock as _;
