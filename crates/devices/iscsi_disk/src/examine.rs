//! What a disk says of itself.

use std::io::{self, ErrorKind};

use block::Taken;
use bytes::{Bytes, BytesMut};
use scsi::Cdb;
use scsi::capacity::Capacity;
use scsi::cdb::{
    Inquiry, ModeSense, ModeSize, PageControl, ReadCapacity16, StartStopUnit, SynchronizeCache,
    Transfer, TransferSize,
};
use scsi::inquiry::{DIRECT_ACCESS_BLOCK_DEVICE, PeripheralQualifier, StandardInquiry};
use scsi::mode::{page_code as mode_page, parse_mode_data};
use scsi::sense::AdditionalSense;
use scsi::vpd::{
    Association, BlockLimits, LogicalBlockProvisioning, page_code, parse_identification,
    parse_supported_pages, parse_unit_serial_number,
};
use scsi_client::{Ask, Refusal, nonsense};

/// The most that one command transfers, in bytes, where the disk does not want less.
const MOST_TRANSFER_BYTES: u64 = 1 << 20;
/// The most that one WRITE SAME or UNMAP covers, in bytes: each ends in reasonable time.
const MOST_COVERED_BYTES: u64 = 256 << 20;

/// Writes the whole cache to the medium. More targets have this form than the one with 16 bytes.
pub(crate) const SYNCHRONIZE_CACHE: Cdb = Cdb::SynchronizeCache(SynchronizeCache {
    size: TransferSize::Ten,
    immediate: false,
    lba: 0,
    length_blocks: 0,
});

/// What a disk says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// Vendor and product, as text.
    pub product: String,
    /// The names of the logical unit (VPD page 83h, else the serial number), in a form that can be compared.
    pub identity: Vec<String>,
    /// Length of a logical block in bytes.
    pub block_bytes: u32,
    /// Size in bytes.
    pub size_bytes: u64,
    /// It may lose what it has answered when its power fails (WCE); `None` if it does not say.
    pub volatile_cache: Option<bool>,
    /// It refuses writes (WP).
    pub write_protected: bool,
    /// It takes FUA (DPOFUA).
    pub fua: bool,
    /// The most that one command transfers, in bytes.
    pub transfer_bytes: u64,
    /// The most that one WRITE SAME covers, in bytes.
    pub write_same_bytes: u64,
    /// WRITE SAME with UNMAP gives space back, and zeroes are read then.
    pub unmaps_zeroes: bool,
    /// The most that one UNMAP covers, in bytes; `None` without UNMAP.
    pub unmap_bytes: Option<u64>,
    /// GET LBA STATUS tells what has space.
    pub provisioning: bool,
}

impl Facts {
    /// Whether what a successful command has written may be in a volatile cache.
    pub(crate) fn may_cache(&self, cdb: &Cdb) -> bool {
        match cdb {
            Cdb::Write(transfer) => !transfer.fua && self.volatile_cache != Some(false),
            // It has no FUA, and tgt leaves it in the page cache even when the write cache is off.
            Cdb::WriteSame(_) => true,
            _ => false,
        }
    }
}

async fn inquiry(disk: &impl Ask, vpd_page: Option<u8>) -> io::Result<BytesMut> {
    const ALLOCATION_LENGTH: u16 = 4096;
    let inquiry = Inquiry {
        vpd_page,
        allocation_length: ALLOCATION_LENGTH,
    };
    disk.ask(
        Cdb::Inquiry(inquiry),
        Bytes::new(),
        ALLOCATION_LENGTH.into(),
    )
    .await
}

/// The capacity now.
pub(crate) async fn capacity(disk: &impl Ask) -> io::Result<Capacity> {
    let cdb = ReadCapacity16 {
        lba: 0,
        pmi: false,
        allocation_length: 32,
    };
    let data = disk.ask(Cdb::ReadCapacity16(cdb), Bytes::new(), 32).await?;
    Capacity::parse16(&data).map_err(nonsense)
}

/// Size in bytes.
pub(crate) fn size_bytes(capacity: &Capacity) -> u64 {
    capacity
        .last_lba
        .saturating_add(1)
        .saturating_mul(capacity.block_length_bytes.into())
}

/// The standard INQUIRY data of a LUN that is a disk.
async fn standard_inquiry(disk: &impl Ask) -> io::Result<StandardInquiry> {
    let standard = StandardInquiry::parse(&inquiry(disk, None).await?).map_err(nonsense)?;
    if standard.qualifier != PeripheralQualifier::Connected {
        return Err(io::Error::new(
            ErrorKind::NotFound,
            "there is no disk with this LUN",
        ));
    }
    if standard.device_type != DIRECT_ACCESS_BLOCK_DEVICE {
        let what = format!(
            "it is not a disk but a device of type {:02x}h",
            standard.device_type
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, what));
    }
    Ok(standard)
}

/// Waits until the LUN is ready, and starts it if it is stopped. This also clears its unit attentions.
///
/// # Errors
/// It is no disk, or does not become ready.
pub(crate) async fn await_ready(disk: &impl Ask) -> io::Result<()> {
    standard_inquiry(disk).await?;
    let test = || disk.ask(Cdb::TestUnitReady, Bytes::new(), 0);
    let mut ready = test().await;
    let sense = ready.as_ref().err().and_then(Refusal::sense_of);
    if sense.is_some_and(|sense| sense.additional == AdditionalSense::INITIALIZING_COMMAND_REQUIRED)
    {
        let start = Cdb::StartStopUnit(StartStopUnit {
            immediate: false,
            power_condition_modifier: 0,
            power_condition: 0,
            no_flush: false,
            load_eject: false,
            start: true,
        });
        if disk.ask(start, Bytes::new(), 0).await.is_ok() {
            ready = test().await;
        }
    }
    match ready {
        // Older targets refuse even this command while another server holds the disk.
        Err(error) if !Taken::is_cause_of(&error) => Err(error),
        _ => Ok(()),
    }
}

/// A page of vital product data; `None` if the disk does not have it.
async fn page(disk: &impl Ask, code: u8) -> io::Result<Option<BytesMut>> {
    match inquiry(disk, Some(code)).await {
        Ok(page) => Ok(Some(page)),
        Err(error) => match Refusal::sense_of(&error) {
            Some(sense) if sense.additional == AdditionalSense::INVALID_FIELD_IN_CDB => Ok(None),
            _ => Err(error),
        },
    }
}

/// As [`page`], if it is among the `supported` ones.
async fn listed_page(disk: &impl Ask, supported: &[u8], code: u8) -> io::Result<Option<BytesMut>> {
    match supported.contains(&code) {
        true => page(disk, code).await,
        false => Ok(None),
    }
}

/// The block limits page. That of SBC-2 is shorter, and has the maximum transfer length too.
fn block_limits(mut page: BytesMut) -> Option<BlockLimits> {
    const BYTES: usize = 64;
    let stated = 4 + usize::from(*page.get(3)?);
    page.truncate(stated);
    page.resize(BYTES, 0);
    page[3] = BYTES as u8 - 4;
    BlockLimits::parse(&page).ok()
}

/// Asks a disk that is ready for all that has to be known of it.
///
/// # Errors
/// It is no disk that can be used, or says no.
pub(crate) async fn facts(disk: &impl Ask) -> io::Result<Facts> {
    let standard = standard_inquiry(disk).await?;
    let capacity = capacity(disk).await?;
    let block_bytes = capacity.block_length_bytes;
    if !block_bytes.is_power_of_two()
        || !(512..=block::IO_ALIGNMENT_BYTES as u32).contains(&block_bytes)
    {
        let what = format!("its blocks have {block_bytes} bytes; 512 to 4096 can be used");
        return Err(io::Error::new(ErrorKind::InvalidInput, what));
    }
    let pages = page(disk, page_code::SUPPORTED_PAGES).await?;
    let pages = pages.and_then(|page| parse_supported_pages(&page).ok());
    let pages = pages.unwrap_or_default();
    let block = u64::from(block_bytes);
    let limits = listed_page(disk, &pages, page_code::BLOCK_LIMITS).await?;
    let limits = limits.and_then(block_limits).unwrap_or_default();
    let provisioning = listed_page(disk, &pages, page_code::LOGICAL_BLOCK_PROVISIONING).await?;
    let provisioning = provisioning.and_then(|page| LogicalBlockProvisioning::parse(&page).ok());
    let provisioning = provisioning.unwrap_or_default();
    let most = |blocks: u64, else_bytes: u64| match blocks {
        0 => else_bytes,
        blocks => blocks.saturating_mul(block).min(else_bytes),
    };
    let mode = mode(disk).await;
    Ok(Facts {
        product: format!("{} {}", standard.vendor.trim(), standard.product.trim()),
        identity: identity(disk, &pages).await?,
        block_bytes,
        size_bytes: size_bytes(&capacity),
        volatile_cache: mode.volatile_cache,
        write_protected: mode.write_protected,
        fua: mode.fua,
        transfer_bytes: most(limits.maximum_transfer_blocks.into(), MOST_TRANSFER_BYTES),
        write_same_bytes: most(limits.maximum_write_same_blocks, MOST_COVERED_BYTES),
        unmaps_zeroes: provisioning.write_same_16 && capacity.unmapped_reads_zeroes,
        unmap_bytes: (provisioning.unmap && limits.maximum_unmap_blocks > 0)
            .then(|| most(limits.maximum_unmap_blocks.into(), MOST_COVERED_BYTES)),
        provisioning: capacity.provisioning_management,
    })
}

/// What MODE SENSE says: see [`Facts`].
#[derive(Default)]
pub(crate) struct Mode {
    pub(crate) volatile_cache: Option<bool>,
    pub(crate) fua: bool,
    write_protected: bool,
}

/// Asks for the caching page. Without an answer nothing is assumed, and every write is followed by SYNCHRONIZE CACHE.
pub(crate) async fn mode(disk: &impl Ask) -> Mode {
    const ALLOCATION_LENGTH: u16 = 252;
    let command = ModeSense {
        size: ModeSize::Six,
        disable_block_descriptors: true,
        long_lba_accepted: false,
        page_control: PageControl::Current,
        page_code: mode_page::CACHING,
        subpage_code: 0,
        allocation_length: ALLOCATION_LENGTH,
    };
    let said = disk
        .ask(
            Cdb::ModeSense(command),
            Bytes::new(),
            ALLOCATION_LENGTH.into(),
        )
        .await;
    let Ok(data) = said else {
        return Mode::default();
    };
    let Ok(mode) = parse_mode_data(ModeSize::Six, &data) else {
        return Mode::default();
    };
    // Some targets answer with the header alone. The page begins behind the header and the block descriptors.
    let page = data
        .get(3)
        .and_then(|skip| data.get(4 + usize::from(*skip)..));
    let volatile_cache = match page {
        Some([code, _, flags, ..]) if code & 0x3f == mode_page::CACHING => Some(flags & 0x04 != 0),
        _ => None,
    };
    Mode {
        volatile_cache,
        fua: mode.dpo_fua,
        write_protected: mode.write_protected,
    }
}

/// Reads the first `length_bytes` of the disk, which are whole blocks.
pub(crate) async fn read_start(
    disk: &impl Ask,
    facts: &Facts,
    length_bytes: u64,
) -> io::Result<Vec<u8>> {
    let block = u64::from(facts.block_bytes);
    let mut start = Vec::new();
    while (start.len() as u64) < length_bytes {
        let at = start.len() as u64;
        let length = (length_bytes - at).min(facts.transfer_bytes) as u32; // at most a transfer
        let cdb = Cdb::Read(Transfer {
            size: TransferSize::Sixteen,
            lba: at / block,
            length_blocks: length / facts.block_bytes,
            dpo: false,
            fua: false,
        });
        let data = disk.ask(cdb, Bytes::new(), length).await?;
        if data.len() != length as usize {
            return Err(short_read());
        }
        start.extend_from_slice(&data);
    }
    Ok(start)
}

/// The error for a read that ends well with too little data.
pub(crate) fn short_read() -> io::Error {
    io::Error::new(
        ErrorKind::UnexpectedEof,
        "the disk returned less data than requested",
    )
}

/// The names of the logical unit, not those of the port that it is seen through.
async fn identity(disk: &impl Ask, pages: &[u8]) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if let Some(page) = listed_page(disk, pages, page_code::DEVICE_IDENTIFICATION).await? {
        let designators = parse_identification(&page).map_err(nonsense)?;
        names.extend(
            designators
                .iter()
                .filter(|designator| designator.association == Association::LogicalUnit)
                .map(|designator| format!("{:?}", designator.body)),
        );
    }
    if names.is_empty()
        && let Some(page) = listed_page(disk, pages, page_code::UNIT_SERIAL_NUMBER).await?
    {
        names.push(parse_unit_serial_number(&page).map_err(nonsense)?);
    }
    names.sort();
    Ok(names)
}

/// Why what answers now is not the disk that was there before, of which `size_bytes` are in use; `None` when it is.
pub(crate) fn stranger(before: &Facts, size_bytes: u64, now: &Facts) -> Option<String> {
    if before.identity != now.identity {
        return Some(format!(
            "a different disk is now at this address ({})",
            now.product
        ));
    }
    if before.block_bytes != now.block_bytes {
        return Some(format!(
            "its block size has changed to {} bytes",
            now.block_bytes
        ));
    }
    if now.size_bytes < size_bytes {
        return Some("it has shrunk".to_owned());
    }
    None
}
