//! Between the words of the transport and those of the target.

use iscsi::target::ScsiResponse;
use logical_unit::Response;
use smallvec::SmallVec;

/// The end of a command.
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
