//! Repairing stale replicas, and checking replicas for damage.

use uuid::Uuid;

use super::header::HeaderError;
use super::open::{read_copies, read_replica};
use super::replica::{PageWrite, REPAIR_PATIENCE};
use super::{HeaderRead, PAGE_BYTES, PageStore, ReplicaHealth, StoreError, to_pages};
use block::BlockDevice;

/// A problem found on a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The replica.
    pub replica: Uuid,
    /// Its device's name; empty when the device is missing.
    pub device_name: String,
    /// What is wrong.
    pub problem: String,
    /// The problem was repaired.
    pub repaired: bool,
}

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
        self.writable(index)?;
        self.reread_headers(index).await?;
        let pages = self.current_pages().await?;
        self.refill(index, &pages).await
    }

    async fn refill(&mut self, index: usize, pages: &[PageWrite]) -> Result<(), StoreError> {
        let state = &mut self.replicas[index];
        let filled = state
            .fill(
                self.identity,
                &self.content,
                self.highest_claim,
                pages,
                REPAIR_PATIENCE,
            )
            .await;
        if let Err(error) = filled {
            state.missed(self.identity.store, error.to_string());
            return Err(error.into());
        }
        Ok(())
    }

    /// Whether anything may be written to a replica now.
    fn writable(&mut self, index: usize) -> Result<(), StoreError> {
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
            device: state.replica.device.name().to_owned(),
            why: why.into(),
        })
    }

    /// Reads the headers of a stale replica, to find its newer header copy and to check that it belongs to this store.
    async fn reread_headers(&mut self, index: usize) -> Result<(), StoreError> {
        let state = &mut self.replicas[index];
        let device = state.replica.device.clone();
        let reading = read_replica(&state.replica, state.geometry, self.identity);
        let copy = device.in_time(REPAIR_PATIENCE, "read", reading).await?;
        let refused = |why: String| {
            Err(StoreError::NotRepairable {
                device: device.name().to_owned(),
                why,
            })
        };
        match copy.read {
            HeaderRead::Valid(header) => {
                state.next_copy = 1 - copy.copy;
                state.unflushed = true;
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
                state.next_copy = 0;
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
            self.current_pages().await?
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
        self.write_headers(content).await
    }

    /// Every used page of the current content, as it must be on each replica.
    pub(super) async fn current_pages(&self) -> Result<Vec<PageWrite>, StoreError> {
        let used: Vec<u32> = self.used_pages().collect();
        let data = self.read_pages(&used).await?;
        Ok(used
            .into_iter()
            .zip(data)
            .map(|(page, data)| {
                (
                    page,
                    self.content.pages[page as usize].copy,
                    to_pages(&data),
                )
            })
            .collect())
    }

    /// Reads both header copies and every used page of every replica, and reports the problems. With `repair`, it fixes them
    /// from the other replicas.
    ///
    /// # Errors
    /// [`StoreError::Unsettled`], [`StoreError::NotCommitted`]: it must be opened again first.
    pub async fn verify(&mut self, repair: bool) -> Result<Vec<Finding>, StoreError> {
        self.check_settled()?;
        let mut findings = Vec::new();
        for member in &self.content.members {
            if self.replicas.iter().all(|state| state.uuid() != *member) {
                findings.push(Finding {
                    replica: *member,
                    device_name: String::new(),
                    problem: "its device is not there".into(),
                    repaired: false,
                });
            }
        }
        let good = self.current_pages().await;
        for index in 0..self.replicas.len() {
            let problems = self.problems(index).await;
            if problems.is_empty() {
                continue;
            }
            let repaired = repair
                && match &good {
                    Ok(pages) if self.writable(index).is_ok() => {
                        self.reread_headers(index).await.is_ok()
                            && self.refill(index, pages).await.is_ok()
                            // This rewrites the other header copy.
                            && self.refill(index, &[]).await.is_ok()
                    }
                    _ => false,
                };
            let state = &self.replicas[index];
            findings.extend(problems.into_iter().map(|problem| Finding {
                replica: state.uuid(),
                device_name: state.replica.device.name().to_owned(),
                problem,
                repaired,
            }));
        }
        Ok(findings)
    }

    /// The problems of one replica.
    async fn problems(&self, index: usize) -> Vec<String> {
        let state = &self.replicas[index];
        let mut problems = Vec::new();
        if let ReplicaHealth::Stale(why) = &state.health {
            problems.push(format!("it is stale: {why}"));
            if !state.replica.device.is_online() || state.writing {
                return problems;
            }
        }
        let device = &state.replica.device;
        let reading = read_copies(&state.replica, state.geometry, self.identity);
        let copies = match device.in_time(REPAIR_PATIENCE, "read", reading).await {
            Ok(copies) => copies,
            Err(error) => return vec![error.to_string()],
        };
        let has_it = copies.iter().any(
            |read| matches!(read, HeaderRead::Valid(header) if header.content == self.content),
        );
        if !has_it && state.is_current() {
            problems.push(format!(
                "no header copy has sequence {}",
                self.content.sequence
            ));
        }
        for (number, read) in copies.iter().enumerate() {
            match read {
                // A copy that was never written is empty until the second commit.
                HeaderRead::Valid(_) | HeaderRead::Bad(HeaderError::Empty) => {}
                HeaderRead::Bad(error) => {
                    problems.push(format!("header copy {number}: {error}"));
                }
                HeaderRead::Unreadable(error) => {
                    problems.push(format!("header copy {number}: {error}"));
                }
            }
        }
        if !state.is_current() {
            return problems;
        }
        for page in self.used_pages() {
            let Some(entry) = self.content.pages.get(page as usize) else {
                continue;
            };
            let offset = state.geometry.page_offset_bytes(page, entry.copy);
            let reading = state.replica.read(offset, PAGE_BYTES);
            match device.in_time(REPAIR_PATIENCE, "read", reading).await {
                Ok(Ok(buf)) if crc32c::crc32c(&buf) == entry.crc32c => {}
                Ok(Ok(_)) => {
                    problems.push(format!("page {page} does not match its checksum"));
                }
                Ok(Err(error)) => problems.push(format!("page {page}: {error}")),
                Err(error) => {
                    problems.push(format!("page {page}: {error}"));
                    return problems;
                }
            }
        }
        problems
    }
}
