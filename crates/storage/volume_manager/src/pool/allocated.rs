//! How much space a volume takes on sparse files and thin disks.

use block::BlockDevice;
use pool_config::Plex;
use volume::Volume;

use super::Pool;

impl<D: BlockDevice> Pool<D> {
    /// How many bytes of one copy are allocated on its devices. `None` if no complete copy answers. It queries every run, which
    /// can take long. It holds no lock meanwhile, so a device that hangs blocks nothing else.
    pub async fn allocated_bytes(&self, volume: &Volume<D>) -> Option<u64> {
        let record = volume.record();
        let is_whole =
            |plex: &&Plex| plex.is_attached() && volume.mirror().missing_bytes(plex.uuid) == 0;
        let plex = record.plexes.iter().find(is_whole)?;
        let mut bytes = 0;
        for extent in plex
            .columns
            .iter()
            .flat_map(|column| &column.extents)
            .filter(|_| !record.is_view())
        {
            let device = self
                .handle_of(extent.device)
                .filter(|device| device.is_online())?;
            let (mut at, end) = (
                extent.offset_bytes,
                extent.offset_bytes + extent.length_bytes,
            );
            while at < end {
                let run = device.allocation(at, end - at).await.ok()?;
                let length_bytes = run
                    .length_bytes
                    .max(1)
                    .next_multiple_of(device.alignment_bytes() as u64)
                    .min(end - at);
                bytes += if run.allocated { length_bytes } else { 0 };
                at += length_bytes;
                futures_lite::future::yield_now().await;
            }
        }
        Some(bytes.min(record.plex_bytes()))
    }
}
