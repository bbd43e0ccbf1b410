//! The warnings about a device that is in use.

use api::health::Level;
use api::model::{Device, DeviceCause, DeviceStatus};

use super::Finding;

/// One finding for a slow device, one for an unreadable device, one for the symptoms of its disks, and one for all other
/// warnings.
pub(super) fn findings(device: &Device) -> Vec<Finding> {
    let name = &device.name;
    let one = |kind: &str, warning: &str| {
        Finding::new(
            kind,
            name,
            Level::Warning,
            format!("device {name}: {warning}"),
        )
    };
    let (mut found, mut risks) = (Vec::new(), device.warnings.as_slice());
    match (device.cause, risks.split_last()) {
        (Some(DeviceCause::Slow), Some((warning, others))) => {
            risks = others;
            found.push(one("device-slow", warning).advise(format!(
                "check the disk and its path; '{}' continues without it; if it is left out and well again, '{}' uses it at once",
                advice::command!("device fail {}", name),
                advice::command!("device online {}", name)
            )));
        }
        (Some(DeviceCause::Unreadable), Some((warning, others))) => {
            risks = others;
            found.push(one("device-unreadable", warning).advise(format!(
                "check the disk and its path; if it is permanently lost: 'ringfence device add NEW PATH', '{}'",
                advice::command!("device replace {} NEW", name)
            )));
        }
        _ => {}
    }
    found.extend((!risks.is_empty()).then(|| one("device-risk", &risks.join("; "))));
    // Skip the symptoms of a failed or missing device. It is reported by another finding, and the data about its disks is out of
    // date.
    if !matches!(device.state, DeviceStatus::Failed | DeviceStatus::Missing)
        && let Some(worst) = device.symptoms.first()
    {
        let all = Vec::from_iter(device.symptoms.iter().map(|it| it.what.as_str()));
        found.push(one(&worst.kind, &all.join("; ")).advise(worst.advice.clone()));
    }
    found
}
