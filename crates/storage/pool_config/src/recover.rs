//! Looking at the copies of a configuration that have no majority, and going on from one of them.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::store::identity;
use super::{ConfigError, ConfigStore};
use block::BlockDevice;
use page_store::{self, HeaderRead, PageStore, Replica, StoreError, Verdict};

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

/// What the copies of a configuration say.
#[derive(Debug)]
pub struct ConfigCopies {
    /// Why it cannot be opened from them; `None` when it can.
    pub refusal: Option<StoreError>,
    /// No crash explains how they differ.
    pub fork: bool,
    /// Each version, the newest first.
    pub versions: Vec<ConfigVersion>,
}

impl<D: BlockDevice> ConfigStore<D> {
    /// Reads what the copies say, and writes nothing.
    ///
    /// # Errors
    /// [`StoreError::AreaTooSmall`]; what the copies say is never an error.
    pub async fn inspect(pool: Uuid, replicas: &[Replica<D>]) -> Result<ConfigCopies, ConfigError> {
        let inspection = page_store::inspect(identity(pool), replicas).await?;
        let mut versions: Vec<(&page_store::header::Content, ConfigVersion)> = Vec::new();
        for read in &inspection.reads {
            let HeaderRead::Valid(header) = read else {
                continue;
            };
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
            fork: matches!(inspection.verdict, Verdict::Fork { .. }),
            versions,
        })
    }

    /// Goes on from the version that device `from` has, without a majority: with the next commit, and nothing before it.
    ///
    /// # Errors
    /// [`ConfigError`]: that version is not whole.
    pub async fn go_on_from(
        pool: Uuid,
        replicas: Vec<Replica<D>>,
        from: Uuid,
    ) -> Result<ConfigStore<D>, ConfigError> {
        let store = PageStore::go_on_from(identity(pool), replicas, from).await?;
        ConfigStore::load(pool, store).await
    }
    /// After [`ConfigStore::go_on_from`] and before its commit: leaves the copies on these devices out. False, and nothing is
    /// changed, when none would be left.
    pub fn go_on_without(&mut self, devices: &BTreeSet<Uuid>) -> bool {
        self.store.go_on_without(devices)
    }
}
