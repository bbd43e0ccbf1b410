//! The advice for a missing file or block device.

use std::path::Path;

use api::model::{Device, DeviceCause, DeviceRole};

pub(super) fn advice(device: &Device) -> String {
    let is_witness = device.role == DeviceRole::Witness && device.path == Path::new("/witness");
    let is_cut_off = device.cause == Some(DeviceCause::Disconnected);
    let repair = match &device.head {
        _ if device.cause == Some(DeviceCause::LeftOut) => format!(
            "if it belongs to this copy of the pool, run '{}'",
            advice::command!("device online {} --path PATH", device.name)
        ),
        Some(server) if is_witness || is_cut_off => {
            format!(
                "check {server} and the MTU of its links, and the device is used again automatically"
            )
        }
        _ => "attach it, and it is used again automatically".to_owned(),
    };
    let replace = match is_witness {
        true => "replace the witness (docs/operators/lost-servers.md)".to_owned(),
        false => format!(
            "'{}'",
            advice::command!("device replace {} --path PATH", device.name)
        ),
    };
    format!("{repair}; if it is permanently lost: {replace}")
}
