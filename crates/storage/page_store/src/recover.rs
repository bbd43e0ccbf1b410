//! Going on from one version where no majority is left, because a person chose it.
//!
//! The members become exactly the replicas that have the chosen version, with the next commit and not before. What others
//! have, or come back with, never wins against it: the commit has an epoch that no opening of theirs reaches. Nothing is
//! claimed first: a claim beside another list of members would be two contents under one number.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::open::{OPENING, detail, read_all};
use super::replica::ReplicaState;
use super::{HeaderRead, Identity, PageStore, Replica, ReplicaHealth, StoreError};
use block::BlockDevice;
use pool_device::fresh_uuid::fresh_uuid;

/// Epochs come in runs of this length. A recovery begins the next run but one, so that its epoch is at least this far above
/// all that were seen: an opening takes one more. It is the first of that run, so that two recoveries of one store that know
/// nothing of each other have the same epoch and different writers, which is a fork, even where one has seen more claims.
const EPOCHS: u64 = 1 << 32;

impl<D: BlockDevice> PageStore<D> {
    /// Goes on from what replica `from` says, without a majority. Writes nothing: the first commit makes it so, on a majority
    /// of the replicas that have the same version; before its first header is durable everything is as it was.
    ///
    /// # Errors
    /// [`StoreError::Torn`] when `from` has no valid header; [`StoreError::Full`] when there is no later epoch.
    pub async fn go_on_from(
        identity: Identity,
        replicas: Vec<Replica<D>>,
        from: Uuid,
    ) -> Result<PageStore<D>, StoreError> {
        let (copies, _) = read_all(identity, &replicas, OPENING).await?;
        let headers = || {
            copies.iter().filter_map(|(_, copy)| match &copy.read {
                HeaderRead::Valid(header) => Some(header),
                _ => None,
            })
        };
        let Some(chosen) = headers().find(|header| header.replica == from) else {
            let reads: Vec<HeaderRead> = copies.iter().map(|(_, copy)| copy.read.clone()).collect();
            return Err(StoreError::Torn {
                detail: detail(&replicas, &reads),
            });
        };
        let mut content = chosen.content.clone();
        let seen = headers().map(|header| header.claim).max().unwrap_or(0);
        let epoch = (seen / EPOCHS)
            .checked_add(2)
            .and_then(|run| run.checked_mul(EPOCHS))
            .ok_or(StoreError::Full {
                needed: 0,
                capacity: 0,
            })?;
        let mut states = Vec::new();
        for (replica, (geometry, copy)) in replicas.into_iter().zip(copies) {
            let HeaderRead::Valid(header) = copy.read else {
                continue;
            };
            // The others are read where a page is damaged, and never written.
            let health = if header.content == content {
                ReplicaHealth::Current
            } else {
                ReplicaHealth::Stale("it has another version".into())
            };
            states.push(ReplicaState {
                replica,
                geometry,
                health,
                next_copy: 1 - copy.copy,
                unflushed: true,
                own: None,
                sequence: Some(header.content.sequence),
                writing: false,
            });
        }
        let current = states.iter().filter(|state| state.is_current());
        content.members = current.map(ReplicaState::uuid).collect();
        Ok(PageStore {
            identity,
            replicas: states,
            content,
            writer: fresh_uuid(),
            highest_claim: epoch,
            // The commit carries it.
            claimed: true,
            unsettled: None,
            superseded: false,
            limit: None,
        })
    }
    /// After [`PageStore::go_on_from`] and before its commit: leaves these replicas out. False, and nothing is changed, when
    /// none would be left.
    pub fn go_on_without(&mut self, replicas: &BTreeSet<Uuid>) -> bool {
        let members = self.content.members.iter().copied();
        let rest: Vec<Uuid> = members.filter(|uuid| !replicas.contains(uuid)).collect();
        if rest.is_empty() {
            return false;
        }
        self.content.members = rest;
        true
    }
}
