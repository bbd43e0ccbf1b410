//! Finding damaged copies of the header and the pages, and writing them again from memory.

use uuid::Uuid;

use super::open::{OtherCopy, read_replica};
use super::pages::{BadCopy, Pages, scan};
use super::{HeaderRead, PageStore, ReplicaHealth, Source, StoreError, to_pages};
use block::BlockDevice;
use pool_device::device::Metadata;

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
    /// Reads both copies of the header and of every used page on every replica, and reports the problems. With `repair`, it
    /// fixes them.
    ///
    /// An interrupted commit can leave the duplicate of a page wrong. So a wrong duplicate is always written again, and is a
    /// problem only if that fails.
    ///
    /// # Errors
    /// [`StoreError::Unsettled`], [`StoreError::NotCommitted`]: it must be opened again first.
    pub async fn verify(&mut self, repair: bool) -> Result<Vec<Finding>, StoreError> {
        self.check_settled()?;
        let mut findings = Vec::new();
        let used: Vec<u32> = self.used_pages().collect();
        for member in self.health() {
            let ReplicaHealth::Stale(why) = member.health else {
                continue;
            };
            findings.push(Finding {
                replica: member.uuid,
                device_name: member.device_name,
                problem: match member.device {
                    Some(_) => format!("it is stale: {why}"),
                    None => why,
                },
                repaired: repair && self.repair(member.uuid).await.is_ok(),
            });
        }
        findings.extend(self.verify_pages(&used, repair).await?);
        Ok(findings)
    }

    /// As [`PageStore::verify`], for the current replicas and some of the used pages, in ascending order.
    ///
    /// # Errors
    /// As for [`PageStore::verify`].
    pub async fn verify_pages(
        &mut self,
        pages: &[u32],
        repair: bool,
    ) -> Result<Vec<Finding>, StoreError> {
        self.check_settled()?;
        let mut findings = Vec::new();
        for index in 0..self.replicas.len() {
            if !self.replicas[index].is_current() {
                continue;
            }
            let (problems, repaired) = Box::pin(self.verify_replica(index, pages, repair)).await;
            let state = &self.replicas[index];
            findings.extend(problems.into_iter().map(|problem| Finding {
                replica: state.uuid(),
                device_name: state.replica.device.name(),
                problem,
                repaired,
            }));
        }
        Ok(findings)
    }

    /// The problems of a current replica, and whether they were repaired.
    async fn verify_replica(
        &mut self,
        index: usize,
        pages: &[u32],
        repair: bool,
    ) -> (Vec<String>, bool) {
        let state = &self.replicas[index];
        let reading = read_replica(
            &state.replica,
            state.geometry,
            self.identity,
            Source::Medium,
        );
        let device = &state.replica.device;
        let header = match device.in_time(self.read_patience(), "read", reading).await {
            Ok(header) => header,
            Err(error) => return (vec![error.to_string()], false),
        };
        let mut problems = match (header.read, header.other) {
            (HeaderRead::Unreadable(error), _) => return (vec![error], false),
            (HeaderRead::Valid(header), other) if header.content == self.content => match other {
                OtherCopy::Damaged(problem) => vec![problem],
                OtherCopy::Older if state.headers.are_equal() => {
                    vec!["a header copy has lost a write".into()]
                }
                OtherCopy::Same | OtherCopy::Older => Vec::new(),
            },
            _ => vec![format!(
                "no header copy has sequence {}",
                self.content.sequence
            )],
        };
        let bad = match scan(
            state.area(),
            Source::Medium,
            &self.content,
            pages,
            &mut Pages::new(),
        )
        .await
        {
            Ok(bad) => bad,
            Err(error) if error.is_hang() => return (vec![error.to_string()], false),
            Err(error) => {
                problems.push(error.to_string());
                Vec::new()
            }
        };
        let needs_everything = !problems.is_empty();
        let is_current = |it: &&BadCopy| self.content.pages[it.page as usize].copy == it.copy;
        problems.extend(bad.iter().filter(is_current).map(BadCopy::to_string));
        let first = problems.first().cloned();
        let first = first.or_else(|| bad.first().map(BadCopy::to_string));
        let Some(first) = first.filter(|_| repair || problems.is_empty()) else {
            return (problems, false);
        };
        let written = match needs_everything {
            true => self.rewrite(index).await,
            false => self.rewrite_copies(index, &bad).await,
        };
        match &written {
            Ok(()) => self.note_repair(index, first),
            Err(_) if problems.is_empty() => problems.push(first),
            Err(_) => {}
        }
        (problems, written.is_ok())
    }

    /// Writes the bad copies of pages on a current replica again. Their intact copies are not touched.
    pub(super) async fn rewrite_copies(
        &mut self,
        index: usize,
        bad: &[BadCopy],
    ) -> Result<(), StoreError> {
        self.writable(index)?;
        let data = |it: &BadCopy| (it.page, it.copy, to_pages(&self.pages[&it.page]));
        let writes: Vec<_> = bad.iter().map(data).collect();
        let limit = self.patience(index);
        let state = &mut self.replicas[index];
        state.writing = true;
        let written = state.write_pages(&writes, Some(limit)).await;
        state.writing = written.as_ref().is_err_and(|error| error.is_hang());
        if state.writing {
            state.missed(self.identity.store, "its device did not answer".into());
        }
        Ok(written?)
    }

    /// Reports that damage on a replica was repaired.
    pub(super) fn note_repair(&self, index: usize, problem: String) {
        let device = &self.replicas[index].replica.device;
        let what = match &self.identity.kind {
            b"CONF" => Metadata::Configuration,
            b"QUOR" => Metadata::QuorumRegion,
            _ => Metadata::Keys(self.identity.store),
        };
        device.note_repair(what, problem);
    }
}
