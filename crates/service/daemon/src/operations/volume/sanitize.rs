//! `volume cancel-sanitize`.

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::Volume;

use super::VolumeOps;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    VolumeCancelSanitize { name } => self.volumes.cancel_sanitize(&name, operator),
}

impl VolumeOps {
    /// Cancels a guest's SCSI SANITIZE command, which erases the volume. Returns only when the last write of the erasure has
    /// ended and the cancellation is durable, so that the erasure does not resume after a restart.
    fn cancel_sanitize(&self, name: &str, operator: &Operator) -> Result<Volume, Failure> {
        let _shared = self.locks.shared()?;
        let held = self.serving.hold_named(name)?;
        let unit = self.target.logical_unit(held.volume().lun());
        let unit = unit.filter(|_| !held.volume().is_store()).ok_or_else(|| {
            Failure::wrong_state(format!("volume {name} is not served")).advise(format!(
                "'{}' shows why",
                advice::command!("volume show {}", name)
            ))
        })?;
        let was_sanitizing = self.threads.on_control(move || async move { unit.cancel_sanitize().await })?.map_err(|_| {
            Failure::failed(format!("the SANITIZE of volume {name} has stopped, but that cannot be recorded"))
                .advise("bring the devices of its keys back ('ringfence device list'), and repeat the command")
        })?;
        if !was_sanitizing {
            return Err(Failure::wrong_state(format!(
                "no SANITIZE is running or has failed on volume {name}"
            )));
        }
        self.audit.log().record(Event::SanitizeCancelled {
            volume: name.to_owned(),
            by: operator.clone(),
        });
        self.volume_show(name)
    }
}
