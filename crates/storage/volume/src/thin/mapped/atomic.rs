//! Atomic writes. Their chunks first become the volume's own, durably. The intent then goes to the logs of the volume's own
//! copies, with the address that the guest gave. So the slots may lie anywhere.

use block::{BlockDevice, Written};
use bytes::Bytes;
use pool_device::error::VolumeError;
use uuid::Uuid;

use super::write::{Change, Content};
use super::{Mapped, Patience};
use crate::atomic_write::Intent;
use crate::layer::{Admission, Layer, Writer, atomic_length};

/// The identity in the intents of a branch. Neither the mirror nor another branch of the volume replays them.
pub(in crate::thin) fn intent_owner(volume: Uuid, branch: u32) -> Uuid {
    Uuid::from_u128(volume.as_u128() ^ (1 << 32 | u128::from(branch)))
}

impl<D: BlockDevice> Mapped<'_, D> {
    /// Writes the data of interrupted atomic writes, durably. The volume has no other writes meanwhile. Returns the slots
    /// of those that the devices have refused.
    pub(in crate::thin) async fn replay(
        &self,
        intents: &[(u64, Intent)],
        writer: Writer<'_>,
    ) -> Result<Vec<u64>, VolumeError> {
        let set_replaying = |is_replaying| {
            if let Some(writing) = self
                .view
                .family
                .state
                .lock()
                .writers
                .get_mut(&self.view.head.branch)
            {
                writing.is_replaying = is_replaying;
            }
        };
        set_replaying(true);
        let mut refused = Vec::new();
        for (slot, Intent { offset_bytes, data }) in intents {
            match self.write(*offset_bytes, data.clone(), writer).await {
                // It changes a part of a damaged block, so it would have failed without the crash too.
                Err(VolumeError::Damaged { .. }) => {}
                Err(error) if mirror::is_refusal(&error) => refused.push(*slot),
                written => _ = written?,
            }
        }
        set_replaying(false);
        self.flush().await.map(|()| refused)
    }

    /// Writes the data of an atomic write that is stuck, durably. The volume refuses all other writes meanwhile.
    pub(in crate::thin) async fn repeat_stuck(
        &self,
        offset_bytes: u64,
        data: Bytes,
    ) -> Result<(), VolumeError> {
        let change = Change {
            bytes: self.bounds(offset_bytes, data.len() as u64)?,
            content: Content::Data(data),
            wanted: Written::Durable,
        };
        let mut patience = Patience::default();
        let written = loop {
            match self.plan_write(&change.bytes, &[]) {
                Ok(mut plan) => break self.carry_out(&change, &mut plan, Writer::Patient).await,
                Err(obstacle) => {
                    self.overcome(obstacle, &mut patience, Writer::Patient)
                        .await?
                }
            }
        };
        match written {
            // It changes a part of a damaged block, and only a write of the whole block can do that.
            Ok(()) | Err(VolumeError::Damaged { .. }) => self.flush().await,
            Err(error) => Err(error),
        }
    }

    pub(super) async fn change_atomically(
        &self,
        offset_bytes: u64,
        data: Bytes,
        admission: impl Admission,
    ) -> Result<(), VolumeError> {
        let length_bytes = atomic_length(&data)?;
        let (bytes, mut patience) = (
            self.bounds(offset_bytes, length_bytes)?,
            Patience::default(),
        );
        let (layout, mut plan) = loop {
            let layout = self.admit(&bytes, admission).await?;
            match self.plan_write(&bytes, &[]) {
                _ if bytes.is_empty() => return Ok(()),
                Ok(plan) => break (layout, plan),
                Err(obstacle) => {
                    drop(layout);
                    self.overcome(obstacle, &mut patience, admission).await?;
                }
            }
        };
        let mut change = Change {
            bytes,
            content: Content::Unchanged,
            wanted: Written::Durable,
        };
        self.carry_out(&change, &mut plan, admission).await?;
        // The replay then finds the chunks owned, and needs no space.
        self.flush().await?;
        change.content = Content::Data(data.clone());
        let runs = self.runs_at(&plan.routes, &change.bytes, &mut plan.owned)?;
        let in_place = async {
            change.put_runs(&runs).await?;
            self.flush().await
        };
        let owner = intent_owner(self.context.record().uuid, self.view.head.branch);
        self.own
            .with_intent(&layout, owner, Intent { offset_bytes, data }, in_place)
            .await
    }
}
