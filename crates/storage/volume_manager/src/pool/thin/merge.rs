//! Merging a branch into its only child, when no volume and no snapshot names it. Otherwise each rollback and each deleted
//! template would leave a record behind.
//!
//! The child first lists the slabs of its parent. The map then gives it the parent's entries, and one commit removes the parent.
//! Every step reads the same data, so a crash needs no repair. Only one merge runs at a time, because an heir must not be merged
//! itself while it inherits.

use block::BlockDevice;
use pool_config::{BranchRecord, Change, Config};
use volume::thin::SlabState;

use super::branches::Readers;
use super::supply::listing;
use crate::pool::{Pool, PoolError};

/// A branch and its heir, if they may be merged now.
fn pair(config: &Config, parent: u32) -> Option<(&BranchRecord, &BranchRecord)> {
    let heir = Readers::of(config)
        .heir(parent)
        .filter(|_| !config.pool.reclaim_held)?;
    Some((config.branches.get(&parent)?, config.branches.get(&heir)?))
}

/// Merges a branch into its heir. It does nothing if that is not possible yet, because a later survey finds the branch again.
pub async fn merge<D: BlockDevice>(pool: &Pool<D>, number: u32) -> Result<(), PoolError> {
    let map = super::map(pool);
    let is_loaded = |slab: &u16| {
        map.slab(*slab)
            .is_some_and(|it| matches!(it.state, SlabState::Loaded))
    };
    let mut inner = pool.settled().await?;
    let Some((parent, heir)) = pair(inner.config()?, number) else {
        return Ok(());
    };
    let (slabs, mut changes) = (parent.slabs.clone(), Vec::new());
    let mut new = slabs.difference(&heir.slabs).peekable();
    if new.peek().is_some() && !map.is_branch_empty(number) {
        changes.push(listing(heir, slabs.iter().copied()));
    }
    // Entries that the heir has left in a slab would count again.
    if !slabs.iter().all(is_loaded) || new.any(|slab| map.orphans(*slab).contains(&heir.number)) {
        return Ok(());
    }
    pool.commit(&mut inner, Vec::new(), changes).await?;
    drop(inner);
    if !map.is_branch_empty(number) {
        super::in_steps(pool, async || map.relabel(number).await).await?;
    }
    if !map.is_branch_empty(number) {
        return Ok(());
    }
    let mut inner = pool.settled().await?;
    let Some((parent, heir)) = pair(inner.config()?, number) else {
        return Ok(());
    };
    if parent.slabs != slabs || !slabs.iter().all(is_loaded) || !map.is_branch_empty(number) {
        return Ok(());
    }
    let heir = BranchRecord {
        parent: parent.parent,
        ..heir.clone()
    };
    let changes = vec![Change::Remove(parent.uuid), Change::Branch(heir)];
    pool.commit(&mut inner, Vec::new(), changes).await
}
