//! What the keeper does for snapshots: it runs a [`saver`] for each volume that has some, writes old data back for a rollback
//! ([`restore`]), and keeps each store on the devices of its volume ([`follow`]).

mod follow;
mod restore;
mod saver;

use std::sync::Arc;
use std::time::Duration;

use block::BlockDevice;

use super::scan::Key;
use super::tasks::Tasks;
use crate::pool::Pool;
use crate::volume::Volume;

impl<D: BlockDevice> Pool<D> {
    /// Starts what the snapshots of a volume or a store need. True if they need no further look until one of the two changes.
    pub(super) fn scan_snapshots<'a>(
        &'a self,
        tasks: &mut Tasks<'a, Key>,
        volume: &Arc<Volume<D>>,
        now: Duration,
    ) -> bool {
        let owner = match self.owner_of(volume) {
            Some(owner) => {
                // The store may have been opened again, or have other copies.
                owner.guard().wake_saver();
                owner.guard().wake_writers();
                owner
            }
            None => volume.clone(),
        };
        let uuid = owner.uuid();
        let needs_store = owner.guard().look(|state| state.needs_store());
        if needs_store && !owner.is_closed() {
            tasks.start(Key::Save(uuid), self.run_saver(owner.clone()));
        }
        if owner
            .record()
            .rollback_source()
            .is_some_and(|it| it.is_good())
            && !owner.is_closed()
        {
            tasks.start(Key::Restore(uuid), self.restore(owner.clone()));
        }
        let Some(store) = self.store_of(&owner) else {
            return true;
        };
        let step = match needs_store {
            true => follow::next_step(&owner, &store),
            false => Some(follow::Step::Delete),
        };
        let Some(step) = step else {
            return true;
        };
        if self.keeper.volume(uuid).store.is_over(now) {
            tasks.start(Key::Store(uuid), self.adjust_store(owner, store, step));
        }
        false
    }
}
