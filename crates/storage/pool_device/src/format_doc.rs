//! `docs/on-disk-format.md` agrees with the code of this crate.

use tools::format_page::assert_offsets;

use crate::{counter, label, mark, notice};

#[test]
fn the_page_has_the_offsets_of_the_code() {
    assert_offsets(
        "### Label",
        &[
            (0, "magic `RINGFLB\\0`"),
            (label::OFFSET_VERSION, "version"),
            (label::OFFSET_NAME_LENGTH, "length of the name"),
            (label::OFFSET_POOL, "pool UUID"),
            (label::OFFSET_DEVICE, "device UUID"),
            (label::OFFSET_SEQUENCE, "sequence"),
            (label::OFFSET_SIZE, "size"),
            (label::OFFSET_AREAS, "configuration offset"),
            (label::OFFSET_NAME, "name"),
            (label::OFFSET_CRC32C, "CRC32C"),
        ],
    );
    assert_offsets(
        "### Counter",
        &[
            (0, "magic `RINGFCT\\0`"),
            (counter::OFFSET_VERSION, "version"),
            (counter::OFFSET_COUNT, "number of spans"),
            (counter::OFFSET_POOL, "pool UUID"),
            (counter::OFFSET_DEVICE, "device UUID"),
            (counter::OFFSET_SUBJECT, "UUID of the device"),
            (counter::OFFSET_VALUE, "value"),
            (counter::OFFSET_LEAPT_TO, "value to which"),
            (counter::OFFSET_SPANS, "spans"),
            (counter::OFFSET_CRC32C, "CRC32C"),
        ],
    );
    assert_offsets(
        "### Mark of the active server",
        &[
            (0, "magic `RINGFSL\\0`"),
            (mark::OFFSET_VERSION, "version"),
            (mark::OFFSET_STATE, "state"),
            (mark::OFFSET_POOL, "pool UUID"),
            (mark::OFFSET_BOOT, "boot id"),
            (mark::OFFSET_DAEMON, "daemon"),
            (mark::OFFSET_OPENING, "number of the opening"),
            (mark::OFFSET_COUNTER, "counter"),
            (mark::OFFSET_COMPUTER_LENGTH, "length of the server's name"),
            (mark::OFFSET_COMPUTER, "name of the server"),
            (mark::OFFSET_KEY, "key"),
            (mark::OFFSET_HEIR, "heir"),
            (mark::OFFSET_NOTICE, "number of the notice"),
            (mark::OFFSET_CRC32C, "CRC32C"),
        ],
    );
    assert_offsets(
        "### Notice",
        &[
            (0, "magic `RINGFNT\\0`"),
            (notice::OFFSET_VERSION, "version"),
            (notice::OFFSET_LENGTH, "bytes of the text"),
            (notice::OFFSET_POOL, "pool UUID"),
            (notice::OFFSET_OPENING, "opening"),
            (notice::OFFSET_NUMBER, "number"),
            (notice::OFFSET_CRC32C, "CRC32C"),
            (notice::OFFSET_TEXT, "text"),
        ],
    );
}

#[test]
fn the_page_has_the_sizes_of_the_code() {
    assert_eq!(mark::MARK_OFFSET_BYTES, 128 << 10);
    assert_eq!(label::COPY_OFFSETS_BYTES, [0, 64 << 10]);
}
