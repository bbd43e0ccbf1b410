//! The advice for a missing file or block device.

use std::path::Path;

use api::model::{Device, DeviceCause, DeviceRole};

pub(super) fn advice(device: &Device) -> String {
    let is_witness = device.role == DeviceRole::Witness && device.path == Path::new("/witness");
    let is_cut_off = device.cause == Some(DeviceCause::Disconnected);
    let repair = match &device.head {
        Some(server) if is_witness || is_cut_off => {
            format!("check {server} and the MTU of its links, and the device")
        }
        _ => "attach it, and it".to_owned(),
    };
    let replace = match is_witness {
        true => "replace the witness (docs/operators/lost-servers.md)".to_owned(),
        false => format!(
            "'{}'",
            advice::command!("device replace {} --path PATH", device.name)
        ),
    };
    format!("{repair} is used again automatically; if it is permanently lost: {replace}")
}
