//! Writing: commits and claims.

use bytes::Bytes;

use super::header::{Content, PageEntry, RECORD_BYTES};
use super::replica::{PageWrite, ReplicaState, STRAGGLER_PATIENCE};
use super::verdict::majority;
use super::{Identity, PageChange, PageStore, ReplicaHealth, StoreError, Unsettled, to_pages};
use block::BlockDevice;
use block::join::{boxed, join_with_patience};
use pool_device::error::VolumeError;

/// What is written to each replica.
enum Step<'a> {
    /// Pages, written to their inactive copies.
    Pages(&'a [PageWrite]),
    /// A claim, written with the content that the replica already has.
    Claim { current: &'a Content, claim: u64 },
    /// A header that makes its content current, and the duplicates of the pages that have changed.
    Header {
        content: &'a Content,
        claim: u64,
        pages: &'a [PageWrite],
        /// The members or the page table change. That takes two flushes.
        has_new_table: bool,
    },
}

impl Step<'_> {
    fn concerns<D: BlockDevice>(&self, state: &ReplicaState<D>) -> bool {
        state.is_current() || matches!(self, Step::Claim { .. }) && state.own.is_some()
    }

    /// Waits for the device without a time limit, unless an operator fails the device.
    async fn write<D: BlockDevice>(
        &self,
        state: &ReplicaState<D>,
        identity: Identity,
    ) -> Result<(), VolumeError> {
        let device = &state.replica.device;
        let writing = self.write_replica(state, identity);
        device.while_online("write", writing).await?
    }

    async fn write_replica<D: BlockDevice>(
        &self,
        state: &ReplicaState<D>,
        identity: Identity,
    ) -> Result<(), VolumeError> {
        match self {
            Step::Pages(pages) => state.write_pages(pages, None).await,
            Step::Claim { current, claim } => {
                let content = match &state.own {
                    Some(own) if !state.is_current() => &own.content,
                    _ => current,
                };
                let header = state.header(identity, content, *claim);
                state.write_first_sector(&header).await
            }
            Step::Header {
                content,
                claim,
                pages,
                has_new_table,
            } => {
                let header = state.header(identity, content, *claim);
                match has_new_table {
                    true => state.write_header(&header, pages, None).await,
                    false => state.write_first_sector(&header).await,
                }
            }
        }
    }

    /// How long to wait for the other replicas when the outcome is clear.
    fn straggler_patience(&self) -> std::time::Duration {
        match self {
            Step::Header {
                has_new_table: true,
                ..
            } => 2 * STRAGGLER_PATIENCE,
            _ => STRAGGLER_PATIENCE,
        }
    }

    fn written<D: BlockDevice>(&self, state: &mut ReplicaState<D>) {
        if let Step::Header { content, .. } = self {
            state.sequence = Some(content.sequence);
        }
    }
}

impl Content {
    /// Applies page changes to the table; each written page moves to its other copy.
    pub(super) fn apply(&mut self, changes: Vec<(u32, PageChange)>) -> Vec<PageWrite> {
        let mut writes = Vec::with_capacity(changes.len());
        for (page, change) in changes {
            if self.pages.len() <= page as usize {
                self.pages.resize(page as usize + 1, PageEntry::default());
            }
            let entry = &mut self.pages[page as usize];
            match change {
                PageChange::Write(data) => {
                    let data = to_pages(&data);
                    entry.copy = 1 - entry.copy;
                    entry.crc32c = crc32c::crc32c(&data);
                    entry.used = true;
                    writes.push((page, entry.copy, data));
                }
                PageChange::Free => entry.used = false,
            }
        }
        writes
    }
}

/// The pages that `changes` free.
pub(super) fn freed_by(changes: &[(u32, PageChange)]) -> Vec<u32> {
    let freed = changes
        .iter()
        .filter(|(_, it)| matches!(it, PageChange::Free));
    freed.map(|(page, _)| *page).collect()
}

impl<D: BlockDevice> PageStore<D> {
    /// Atomically makes `record` and all page changes current. A commit costs three flushes per replica, or one if no
    /// page changes.
    ///
    /// It returns when a majority has the commit and every other replica has it, has failed, or has not answered for
    /// [`STRAGGLER_PATIENCE`]. While a majority is still possible, it waits indefinitely, or for the time set with
    /// [`PageStore::limit`].
    ///
    /// # Errors
    /// [`StoreError::Full`] and [`StoreError::NotCommitted`] leave everything as it was;
    /// [`StoreError::Unsettled`] means that the store must be opened again.
    pub async fn commit(
        &mut self,
        record: [u8; RECORD_BYTES],
        changes: Vec<(u32, PageChange)>,
    ) -> Result<(), StoreError> {
        self.prepare(&changes, self.capacity_pages()).await?;
        let mut content = self.next_content(record)?;
        let (freed, writes) = (freed_by(&changes), content.apply(changes));
        self.write_changed_pages(&content, &writes).await?;
        self.write_headers(content, &writes, &freed).await
    }

    /// Checks the preconditions of a commit, and claims an epoch if this opening has none yet.
    pub(super) async fn prepare(
        &mut self,
        changes: &[(u32, PageChange)],
        capacity: u32,
    ) -> Result<(), StoreError> {
        self.check_settled()?;
        let last = changes.iter().map(|(page, _)| *page).max().unwrap_or(0);
        if last >= capacity {
            return Err(StoreError::Full {
                needed: u64::from(last) + 1,
                capacity,
            });
        }
        if self.content.sequence == u64::MAX {
            return Err(StoreError::Full {
                needed: 0,
                capacity,
            });
        }
        // This stays set if the commit's future is dropped. Every normal exit of the commit overwrites it.
        self.unsettled = Some(Unsettled::Abandoned);
        if !self.claimed {
            self.claim().await?;
        }
        Ok(())
    }

    /// Starts a new epoch by writing the claim to a majority. Each replica keeps its content. A single replica needs no
    /// separate write, because its next commit carries the claim.
    pub(super) async fn claim(&mut self) -> Result<(), StoreError> {
        // Even a failed claim may have reached a device, so the next one must be higher.
        self.highest_claim += 1;
        let claim = self.highest_claim;
        if self.content.members.len() > 1 {
            let current = self.content.clone();
            let step = Step::Claim {
                current: &current,
                claim,
            };
            self.write_majority(&current, 0, step).await?;
        }
        self.claimed = true;
        Ok(())
    }

    pub(super) fn next_content(&self, record: [u8; RECORD_BYTES]) -> Result<Content, StoreError> {
        let sequence = self
            .content
            .sequence
            .checked_add(1)
            .ok_or(StoreError::Full {
                needed: 0,
                capacity: self.capacity_pages(),
            })?;
        Ok(Content {
            epoch: self.highest_claim,
            sequence,
            writer: self.writer,
            record,
            ..self.content.clone()
        })
    }

    /// Writes changed pages to the copies that are not current. A failure leaves what is current untouched.
    pub(super) async fn write_changed_pages(
        &mut self,
        content: &Content,
        writes: &[PageWrite],
    ) -> Result<(), StoreError> {
        if writes.is_empty() {
            return Ok(());
        }
        // A member that is being added is not among the replicas yet; its pages are written by then.
        let added = self.added(content);
        self.write_majority(content, added, Step::Pages(writes))
            .await
    }

    /// The number of members that `content` adds.
    fn added(&self, content: &Content) -> usize {
        content
            .members
            .iter()
            .filter(|member| !self.content.members.contains(member))
            .count()
    }

    /// Writes the header of `content` to all current replicas that are its members. A new member already has it. `pages`
    /// are those that have changed, and `freed` those that are no longer used.
    pub(super) async fn write_headers(
        &mut self,
        content: Content,
        pages: &[PageWrite],
        freed: &[u32],
    ) -> Result<(), StoreError> {
        let added = self.added(&content);
        let step = Step::Header {
            content: &content,
            claim: self.highest_claim,
            pages,
            has_new_table: content.members != self.content.members
                || content.pages != self.content.pages,
        };
        let written = self.write_majority(&content, added, step).await;
        match written {
            Ok(()) => {
                self.content = content;
                self.remember(pages, freed);
                self.unsettled = None;
                Ok(())
            }
            // No write was attempted, so nothing has changed.
            Err(StoreError::NotCommitted { tried: false, .. }) if added == 0 => written,
            Err(error) => {
                let detail = error.to_string();
                self.unsettled = Some(Unsettled::Failed(detail.clone()));
                Err(StoreError::Unsettled { detail })
            }
        }
    }

    /// Updates the pages in memory after a commit that has written `pages` and has `freed` others.
    pub(super) fn remember(&mut self, pages: &[PageWrite], freed: &[u32]) {
        for (page, _, data) in pages {
            // A buffer for I/O takes more memory than its content.
            self.pages.insert(*page, Bytes::copy_from_slice(data));
        }
        for page in freed {
            if !self.content.pages[*page as usize].used {
                self.pages.remove(page);
            }
        }
    }

    /// Runs `step` on the members of `content` that it concerns and that have no write in flight. `done` other members already
    /// have it. Returns when a majority has it and the wait for the others has ended. Replicas that missed what a majority has
    /// become stale.
    async fn write_majority(
        &mut self,
        content: &Content,
        done: usize,
        step: Step<'_>,
    ) -> Result<(), StoreError> {
        let need = majority(content.members.len()).saturating_sub(done);
        let mut asked = Vec::new();
        for (index, state) in self.replicas.iter_mut().enumerate() {
            if step.concerns(state) && content.members.contains(&state.uuid()) && state.is_quiet() {
                asked.push(index);
            }
        }
        let refused = |written, tried, failures: Vec<String>| StoreError::NotCommitted {
            written: written + done,
            need: need + done,
            tried,
            detail: failures.join("; "),
        };
        if asked.len() < need {
            let out = self.out_of_use(content);
            self.unsettled = None;
            return Err(refused(0, false, out));
        }
        for index in &asked {
            self.replicas[*index].writing = true;
        }
        let Some(clock) = self
            .replicas
            .first()
            .map(|state| state.replica.device.clock())
        else {
            self.unsettled = None;
            return if need == 0 {
                Ok(())
            } else {
                Err(refused(0, false, Vec::new()))
            };
        };
        let limit = self.limit;
        let results = join_with_patience(
            asked
                .iter()
                .map(|index| boxed(step.write(&self.replicas[*index], self.identity))),
            |results: &[Option<Result<(), VolumeError>>]| {
                let failed = results.iter().flatten().filter(|result| result.is_err());
                let written = results.iter().flatten().filter(|result| result.is_ok());
                let decided = written.count() >= need || results.len() - failed.count() < need;
                if decided {
                    Some(step.straggler_patience())
                } else {
                    limit
                }
            },
            |duration| clock.sleep(duration),
        )
        .await;
        let written = results.iter().filter(|r| matches!(r, Some(Ok(())))).count();
        let store = self.identity.store;
        let mut failures = Vec::new();
        for (index, result) in asked.into_iter().zip(results) {
            let state = &mut self.replicas[index];
            match result {
                Some(Ok(())) => {
                    state.writing = false;
                    step.written(state);
                }
                Some(Err(error)) => {
                    state.writing = error.is_hang();
                    failures.push(error.to_string());
                    if written >= need || error.is_hang() {
                        state.missed(store, error.to_string());
                    }
                }
                None => {
                    let device = &state.replica.device;
                    device.count_hang();
                    failures.push(format!("device {}: no answer", device.name()));
                    state.missed(store, "its device did not answer".into());
                }
            }
        }
        if written < need {
            self.unsettled = None;
            return Err(refused(written, true, failures));
        }
        Ok(())
    }

    /// The stale members, each with the reason.
    fn out_of_use(&self, content: &Content) -> Vec<String> {
        self.health()
            .into_iter()
            .filter(|info| content.members.contains(&info.uuid))
            .filter_map(|info| match info.health {
                ReplicaHealth::Stale(why) => Some(format!("{}: {why}", info.device_name)),
                ReplicaHealth::Current => None,
            })
            .collect()
    }
}
