//! Locked devices, and devices that break the rule of `--require-encryption`.

use std::time::Duration;

use api::health::Level;
use api::model::{Device, DeviceRole, DeviceStatus, Encryption};

use super::{Facts, Finding};

/// The grace period for a device whose encryption is unknown. It is longer than the daemon needs to check a device.
const UNKNOWN_FOR: Duration = Duration::from_secs(600);

/// Reports a device that is missing because its encryption is locked. The advice is to unlock it, not to replace it.
pub(super) fn locked(device: &Device) -> Finding {
    let (name, reason) = (&device.name, device.reason.as_deref().unwrap_or_default());
    let place = device
        .server
        .as_ref()
        .map(|server| format!(" on {server}"))
        .unwrap_or_default();
    Finding::new("device-locked", name, Level::Warning, format!("device {name} is locked{place} ({reason})")).advise(format!(
        "check the Tang server or the TPM, or unlock it by hand, and it is used again automatically; no repair starts until then, \
         unless you run '{}'",
        advice::command!("device fail {}", name)
    ))
}

/// If the pool requires encryption, reports the devices that are not encrypted, and the available ones whose encryption is
/// unknown.
pub(super) fn unencrypted(facts: &Facts) -> Vec<Finding> {
    let is_required = facts
        .pool
        .as_ref()
        .is_some_and(|pool| pool.require_encryption);
    let finding = |device: &Device| {
        let name = &device.name;
        let one = |fact: String| {
            Finding::new(
                "unencrypted",
                name,
                Level::Warning,
                format!("the pool requires encryption, and {fact}"),
            )
        };
        match (device.encryption, device.role) {
            (Encryption::Encrypted, _) => None,
            (Encryption::Plain, DeviceRole::Data) => Some(one(format!("device {name} is not encrypted")).advise(format!(
                "move its data to an encrypted disk: '{}'; then erase the plain one",
                advice::command!("device replace {} --path PATH", name)
            ))),
            (Encryption::Plain, DeviceRole::Witness) => Some(
                one(format!("device {name} is not encrypted"))
                    .advise("encrypt the state directory that holds it: see docs/operators/encryption.md"),
            ),
            (Encryption::Unknown, _) if matches!(device.state, DeviceStatus::Missing | DeviceStatus::Failed) => None,
            (Encryption::Unknown, _) => Some(
                one(format!("it is not known whether device {name} is encrypted"))
                    .advise("check that it lies on dm-crypt, and that its server has dmsetup and the current version of ringfence")
                    .after(UNKNOWN_FOR),
            ),
        }
    };
    facts
        .devices
        .iter()
        .filter(|_| is_required)
        .filter_map(finding)
        .collect()
}
