//! What a standby can find out about a disk without writing to it.

use bytes::Bytes;
use scsi::Cdb;
use scsi::cdb::{ModeSense, ModeSize, PageControl};
use scsi::mode::{page_code, parse_mode_data};
use scsi_client::Ask;

use super::{Disk, Medium};

/// The vendor in the INQUIRY data of ringfence's own target.
const OWN_VENDOR: &str = "RINGFNCE";

impl Disk {
    /// Whether an iSCSI target says that this computer may only read the LUN (WP, SBC-3 6.4.1). A target that does not say counts
    /// as writable. Other kinds of disks are checked when they are opened.
    pub async fn is_write_protected(&self) -> bool {
        const ALLOCATION_LENGTH: u16 = 252;
        let Medium::Iscsi(disk) = &self.medium else {
            return false;
        };
        let command = Cdb::ModeSense(ModeSense {
            size: ModeSize::Six,
            disable_block_descriptors: true,
            long_lba_accepted: false,
            page_control: PageControl::Current,
            page_code: page_code::CACHING,
            subpage_code: 0,
            allocation_length: ALLOCATION_LENGTH,
        });
        let data = disk.ask(command, Bytes::new(), ALLOCATION_LENGTH.into());
        let data = data.await.unwrap_or_default();
        parse_mode_data(ModeSize::Six, &data).is_ok_and(|mode| mode.write_protected)
    }

    /// Whether the disk is a LUN of an iSCSI target other than ringfence.
    pub fn is_foreign_lun(&self) -> bool {
        matches!(&self.medium, Medium::Iscsi(disk) if !disk.facts().product.starts_with(OWN_VENDOR))
    }
}
