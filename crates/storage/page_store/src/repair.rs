//! Repairing stale replicas.

use uuid::Uuid;

use super::header::HeaderError;
use super::open::{OtherCopy, read_replica};
use super::replica::{HeaderCopies, PageWrite, REPAIR_PATIENCE};
use super::{HeaderRead, PageStore, Source, StoreError, to_pages};
use block::BlockDevice;

impl<D: BlockDevice> PageStore<D> {
    /// Brings a replica that missed commits up to date. Safe at any time: what it copies is already durable on a
    /// majority. A replica that is current is left alone.
    ///
    /// # Errors
    /// [`StoreError::NotRepairable`] when the replica must not be written now, or the device's error.
    pub async fn repair(&mut self, uuid: Uuid) -> Result<(), StoreError> {
        self.check_settled()?;
        let Some(index) = self.replicas.iter().position(|state| state.uuid() == uuid) else {
            let why = if self.content.members.contains(&uuid) {
                "it is not there"
            } else {
                "it holds no copy"
            };
            return Err(StoreError::NotRepairable {
                device: String::new(),
                why: why.into(),
            });
        };
        if self.replicas[index].is_current() {
            return Ok(());
        }
        self.rewrite(index).await
    }

    /// Writes all pages and the header of a replica again.
    pub(super) async fn rewrite(&mut self, index: usize) -> Result<(), StoreError> {
        self.writable(index)?;
        self.reread_headers(index).await?;
        let pages = self.current_pages();
        self.refill(index, &pages).await
    }

    /// Writes `pages` and the header. The replica is stale if that fails.
    pub(super) async fn refill(
        &mut self,
        index: usize,
        pages: &[PageWrite],
    ) -> Result<(), StoreError> {
        let limit = self.patience(index);
        let state = &mut self.replicas[index];
        let filled = state
            .fill(
                self.identity,
                &self.content,
                self.highest_claim,
                pages,
                limit,
            )
            .await;
        if let Err(error) = filled {
            state.missed(self.identity.store, error.to_string());
            return Err(error.into());
        }
        Ok(())
    }

    /// How long each step of repairing a replica may take. One that the majority depends on gets more time, because it would
    /// be stale afterwards.
    pub(super) fn patience(&self, index: usize) -> std::time::Duration {
        let current = self.replicas.iter().filter(|state| state.is_current());
        let has_spare = current.count() > super::verdict::majority(self.content.members.len());
        match self.replicas[index].is_current() && !has_spare {
            true => self.limit.unwrap_or(super::QUORUM_PATIENCE),
            false => REPAIR_PATIENCE,
        }
    }

    /// How long to wait for a header. A hard disk takes many seconds to report a bad sector, and the only replica is worth that.
    pub(super) fn read_patience(&self) -> std::time::Duration {
        match self.content.members.len() {
            1 => super::QUORUM_PATIENCE,
            _ => REPAIR_PATIENCE,
        }
    }

    /// Whether anything may be written to a replica now.
    pub(super) fn writable(&mut self, index: usize) -> Result<(), StoreError> {
        let state = &mut self.replicas[index];
        let why = if !state.fits(&self.content) {
            "its area is too small for the current contents"
        } else if !state.replica.device.is_online() {
            "it has failed"
        } else if !state.is_quiet() {
            "abandoned operations on it have not ended"
        } else {
            return Ok(());
        };
        Err(StoreError::NotRepairable {
            device: state.replica.device.name(),
            why: why.into(),
        })
    }

    /// Reads the headers of a stale replica, to find its newer header copy and to check that it belongs to this store.
    async fn reread_headers(&mut self, index: usize) -> Result<(), StoreError> {
        let limit = self.read_patience();
        let state = &mut self.replicas[index];
        let device = state.replica.device.clone();
        let reading = read_replica(&state.replica, state.geometry, self.identity, Source::Cache);
        let copy = device.in_time(limit, "read", reading).await;
        let copy = copy.inspect_err(|_| state.replica.search_bad_blocks())?;
        let refused = |why: String| {
            Err(StoreError::NotRepairable {
                device: device.name(),
                why,
            })
        };
        state.headers = HeaderCopies::as_read(copy.copy, copy.other == OtherCopy::Same);
        match copy.read {
            HeaderRead::Valid(header) => {
                state.sequence = Some(header.content.sequence);
                if header.content == self.content {
                    // The header may be only in a cache, so it is written again.
                    state.own = None;
                } else if (header.content.epoch, header.content.sequence)
                    >= (self.content.epoch, self.content.sequence)
                    || header.content.epoch == self.content.epoch
                        && header.content.writer != self.content.writer
                {
                    // Only this store writes here, so this header is unexplained and must not be overwritten.
                    return refused(format!(
                        "it has sequence {} of epoch {}, which cannot have been written after the version in use",
                        header.content.sequence, header.content.epoch
                    ));
                } else {
                    state.own = Some(*header);
                }
                Ok(())
            }
            HeaderRead::Bad(
                HeaderError::Empty | HeaderError::Torn | HeaderError::Invalid { .. },
            ) => {
                state.own = None;
                state.sequence = None;
                Ok(())
            }
            HeaderRead::Bad(error) => refused(error.to_string()),
            HeaderRead::Unreadable(error) => refused(error),
        }
    }

    /// Commits the current content again under a new epoch, so that it is certainly durable on a majority. Repaired replicas
    /// get the commit too.
    pub(super) async fn commit_again(&mut self, repairable: &[Uuid]) -> Result<(), StoreError> {
        let pages = if repairable.is_empty() {
            Vec::new()
        } else {
            self.current_pages()
        };
        self.claim().await?;
        let store = self.identity.store;
        for state in &mut self.replicas {
            if repairable.contains(&state.uuid()) && state.is_quiet() {
                let identity = self.identity;
                // The repair writes the header from before this commit. That content is durable, or is about to be.
                let filled = state
                    .fill(
                        identity,
                        &self.content,
                        self.highest_claim,
                        &pages,
                        REPAIR_PATIENCE,
                    )
                    .await;
                if let Err(error) = filled {
                    state.missed(store, error.to_string());
                }
            }
        }
        let content = self.next_content(self.content.record)?;
        self.write_headers(content, &[], &[]).await
    }

    /// Every used page of the current content, as it must be on each replica.
    pub(super) fn current_pages(&self) -> Vec<PageWrite> {
        let copy = |page: u32| self.content.pages[page as usize].copy;
        let pages = self.pages.iter();
        pages
            .map(|(page, data)| (*page, copy(*page), to_pages(data)))
            .collect()
    }
}
