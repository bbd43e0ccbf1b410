//! `docs/on-disk-format.md` agrees with the code of this crate.

use tools::format_page::assert_offsets;

use crate::allocator::PRIVATE_UNIT_BYTES;
use crate::pool::quorum;

#[test]
fn the_page_has_the_offsets_of_the_code() {
    assert_offsets(
        "## Quorum region",
        &[
            (quorum::OFFSET_LENGTH, "bytes of the content"),
            (quorum::OFFSET_CONTENT, "content"),
        ],
    );
}

#[test]
fn the_page_has_the_sizes_of_the_code() {
    let round = |bytes: u64| bytes.next_multiple_of(PRIVATE_UNIT_BYTES);
    assert_eq!(round(private_region::MIN_REGION_BYTES), 1088 << 10);
    assert_eq!(private_region::REGISTRANT_CAPACITY, 1024);
}
