//! `docs/on-disk-format.md` agrees with the code of this crate.

use tools::format_page::assert_offsets;

use crate::{commit_record, slot};

#[test]
fn the_page_has_the_offsets_of_the_code() {
    assert_offsets(
        "### Commit record",
        &[
            (0, "version"),
            (commit_record::OFFSET_GENERATION, "generation"),
            (commit_record::OFFSET_FLAGS, "flags"),
            (commit_record::OFFSET_TYPE, "reservation type"),
            (commit_record::OFFSET_HOLDER, "slot of the holder"),
            (commit_record::OFFSET_BOOT, "boot id"),
            (commit_record::OFFSET_COUNT, "number of registrants"),
            (commit_record::OFFSET_SLOTS, "slot map"),
        ],
    );
    assert_offsets(
        "### Slot",
        &[
            (0, "magic `RFSL`"),
            (slot::OFFSET_VERSION, "version"),
            (slot::OFFSET_FLAGS, "flags"),
            (slot::OFFSET_NAME_LENGTH, "length of the name"),
            (slot::OFFSET_KEY, "key"),
            (slot::OFFSET_ISID, "ISID"),
            (slot::OFFSET_TARGET_PORT, "relative target port"),
            (slot::OFFSET_SLOT, "number of this slot"),
            (slot::OFFSET_CRC32C, "CRC32C"),
            (slot::OFFSET_VOLUME, "volume UUID"),
            (slot::OFFSET_NAME, "initiator name"),
            (slot::OFFSET_HOST_ID, "host ID"),
        ],
    );
}
