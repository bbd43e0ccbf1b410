//! `docs/on-disk-format.md` agrees with the code of this crate.

use tools::format_page::assert_offsets;

use crate::envelope;

#[test]
fn the_page_has_the_offsets_of_the_code() {
    assert_offsets(
        "## Configuration",
        &[
            (0, "magic `RFCR`"),
            (envelope::OFFSET_VERSION, "version"),
            (envelope::OFFSET_KIND, "kind"),
            (envelope::OFFSET_RECORD, "record UUID"),
            (envelope::OFFSET_PART, "part, "),
            (envelope::OFFSET_PARTS, "parts"),
            (envelope::OFFSET_LENGTH, "bytes of the record in this page"),
            (envelope::OFFSET_TOTAL, "bytes of the record in all"),
            (envelope::OFFSET_PAYLOAD, "payload"),
        ],
    );
}
