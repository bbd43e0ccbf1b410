//! Converts the logical unit's types to those of the iSCSI transport.

use iscsi::target::ScsiResponse;
use logical_unit::Response;
use smallvec::SmallVec;

/// Converts a command's status, sense data and read data to an iSCSI response.
pub(super) fn response(response: Response) -> ScsiResponse {
    ScsiResponse {
        status: response.status as u8,
        sense: response.sense,
        data_in: if response.data_in.is_empty() {
            SmallVec::new()
        } else {
            SmallVec::from_buf([response.data_in])
        },
        transfer_length_bytes: response.transfer_length_bytes,
    }
}
