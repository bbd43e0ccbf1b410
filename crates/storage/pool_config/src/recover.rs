//! Inspecting the copies of a configuration that have no majority, and continuing from one of them.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::store::identity;
use super::{ConfigError, ConfigStore};
use block::BlockDevice;
use page_store::{self, HeaderRead, PageStore, Replica, StoreError, StoreVerdict};

/// One version of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigVersion {
    /// Number of the commit.
    pub sequence: u64,
    /// Number of the opening that made it.
    pub epoch: u64,
    /// Identities of the devices that have it.
    pub devices: Vec<Uuid>,
    /// Identities of the devices whose copies count in it.
    pub members: Vec<Uuid>,
}

/// The state of the copies of a configuration.
#[derive(Debug)]
pub struct ConfigCopies {
    /// Why it cannot be opened from them; `None` when it can.
    pub refusal: Option<StoreError>,
    /// No crash explains how they differ.
    pub fork: bool,
    /// Each version, the newest first.
    pub versions: Vec<ConfigVersion>,
    /// The highest epoch that an opening has claimed on them.
    highest_claim: u64,
}

impl ConfigCopies {
    /// Whether `version` is the next commit of the opening that last wrote these copies, which a crash has kept from them.
    pub fn were_about_to_get(&self, version: &ConfigVersion) -> bool {
        self.versions.first().is_some_and(|own| {
            version.epoch == self.highest_claim
                && own.sequence.checked_add(1) == Some(version.sequence)
                && version.members == own.members
        })
    }
}

impl<D: BlockDevice> ConfigStore<D> {
    /// Reads the headers of the copies, and writes nothing.
    ///
    /// # Errors
    /// [`StoreError::AreaTooSmall`]. The state of the copies is never an error.
    pub async fn inspect(pool: Uuid, replicas: &[Replica<D>]) -> Result<ConfigCopies, ConfigError> {
        let inspection = page_store::inspect(identity(pool), replicas).await?;
        let mut versions: Vec<(&page_store::header::Content, ConfigVersion)> = Vec::new();
        let mut highest_claim = 0;
        for read in &inspection.reads {
            let HeaderRead::Valid(header) = read else {
                continue;
            };
            highest_claim = highest_claim.max(header.claim);
            let content = &header.content;
            match versions.iter_mut().find(|(known, _)| *known == content) {
                Some((_, version)) => version.devices.push(header.replica),
                None => versions.push((
                    content,
                    ConfigVersion {
                        sequence: content.sequence,
                        epoch: content.epoch,
                        devices: vec![header.replica],
                        members: content.members.clone(),
                    },
                )),
            }
        }
        let mut versions: Vec<ConfigVersion> = versions.into_iter().map(|(_, v)| v).collect();
        versions.sort_by_key(|version| std::cmp::Reverse((version.epoch, version.sequence)));
        Ok(ConfigCopies {
            refusal: page_store::refusal(replicas, &inspection),
            fork: matches!(inspection.verdict, StoreVerdict::Fork { .. }),
            versions,
            highest_claim,
        })
    }

    /// Whether one of `copies` belongs to a pool that was recovered from other devices, and has been changed since.
    pub fn is_recovered_apart(&self, copies: &ConfigCopies) -> bool {
        let mut versions = copies.versions.iter();
        versions.any(|it| self.store.is_recovered_apart(it.epoch, &it.members))
    }

    /// Opens the version that device `from` has, without a majority. The choice takes effect with the next commit.
    ///
    /// # Errors
    /// [`ConfigError`] when that version is damaged.
    pub async fn continue_from(
        pool: Uuid,
        replicas: Vec<Replica<D>>,
        from: Uuid,
    ) -> Result<ConfigStore<D>, ConfigError> {
        let store = PageStore::continue_from(identity(pool), replicas, from).await?;
        ConfigStore::load(pool, store)
    }
    /// Leaves out the copies on these devices. Call it between [`ConfigStore::continue_from`] and the first commit. Returns false
    /// and changes nothing if no copy would be left.
    pub fn continue_without(&mut self, devices: &BTreeSet<Uuid>) -> bool {
        self.store.continue_without(devices)
    }
}
