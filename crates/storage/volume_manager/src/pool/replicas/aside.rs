//! The room that a receiving site sets aside for the fence domain of each replica group.
//!
//! It is not stored. After each opening of the pool, the snapshot stores of replicas wait for it before they grow.

use std::collections::BTreeMap;

use block::BlockDevice;
use uuid::Uuid;

use crate::pool::create::check_request;
use crate::pool::space::Reserved;
use crate::pool::{CreateVolume, Pool, PoolError, capacity};

/// What some room is for.
#[derive(PartialEq, Eq)]
enum Use {
    /// The mailbox with this name.
    Mailbox(String),
    /// The quorum region of this document.
    Quorum(Uuid),
}

/// The room of all groups.
#[derive(Default)]
pub(in crate::pool) struct Aside {
    rooms: BTreeMap<Uuid, Vec<(Use, Reserved)>>,
    /// Each group has asked for its room since the pool was opened.
    pub(in crate::pool) is_complete: bool,
}

impl Aside {
    /// Frees the room of a mailbox. The caller takes it before it gives up the pool's lock.
    pub(in crate::pool) fn free_mailbox(&mut self, name: &str) {
        self.free(|it, _| matches!(it, Use::Mailbox(own) if own == name));
    }

    /// The same for the quorum region of a document.
    pub(in crate::pool) fn free_quorum(&mut self, document: Uuid) {
        self.free(|it, _| *it == Use::Quorum(document));
    }

    /// Frees the room on a device that is being removed.
    pub(in crate::pool) fn free_device(&mut self, device: Uuid) {
        self.free(|_, room| room.extents().iter().any(|it| it.device == device));
    }

    fn free(&mut self, is_meant: impl Fn(&Use, &Reserved) -> bool) {
        for rooms in self.rooms.values_mut() {
            while let Some(at) = rooms.iter().position(|(it, room)| is_meant(it, room)) {
                rooms.swap_remove(at).1.freed();
            }
        }
    }

    fn free_group(&mut self, group: Uuid) {
        for (_, room) in self.rooms.remove(&group).unwrap_or_default() {
            room.freed();
        }
    }

    fn add(&mut self, group: Uuid, purpose: Use, room: Reserved) {
        self.rooms.entry(group).or_default().push((purpose, room));
    }
}

/// Sets the room of a mailbox and of a quorum region aside, in place of what `group` had. `quorum` is the document of the
/// domain, and the device. Creating them uses that room up.
///
/// # Errors
/// The outer error is why the mailbox could not be created now. The inner one is the same for the quorum region.
pub async fn set_aside<D: BlockDevice>(
    pool: &Pool<D>,
    group: Uuid,
    mailbox: &CreateVolume,
    quorum: Option<(Uuid, Uuid)>,
) -> Result<Result<(), PoolError>, PoolError> {
    check_request(mailbox)?;
    let take = async || -> Result<Result<(), PoolError>, PoolError> {
        let mut inner = pool.settled().await?;
        inner.aside.free_group(group);
        // The region comes first, because it has no choice of devices.
        let region = quorum.map_or(Ok(()), |(document, device)| {
            inner.check_usable(device)?;
            let name = inner.config()?.devices[&device].name.clone();
            inner.named(&[name], None)?;
            let (_, room) = inner.take_quorum_region(device)?;
            inner.aside.add(group, Use::Quorum(document), room);
            Ok::<(), PoolError>(())
        });
        let draft = pool.draft(&mut inner, mailbox.clone())?;
        inner
            .aside
            .add(group, Use::Mailbox(mailbox.name.clone()), draft.reserved);
        capacity::check(&inner, &[&draft.record])?;
        Ok(region)
    };
    pool.with_room(take).await
}

/// Frees what was set aside for a group.
pub async fn free_aside<D: BlockDevice>(pool: &Pool<D>, group: Uuid) {
    pool.inner.lock().await.aside.free_group(group);
}

/// Lets the snapshot stores of replicas grow, because each group has asked for its room.
pub async fn end_setting_aside<D: BlockDevice>(pool: &Pool<D>) {
    pool.inner.lock().await.aside.is_complete = true;
}

/// Whether the room for the promotion of all groups was set aside since the pool was opened.
pub async fn has_room_aside<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.inner.lock().await.aside.is_complete
}
