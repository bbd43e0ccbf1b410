//! How the devices stand, without what is on them: it costs the same however many volumes there are.

use uuid::Uuid;

use crate::config::ConfigStore;
use crate::device::DeviceHealth;
use crate::pool::Pool;
use block::BlockDevice;

/// How a device stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceState {
    /// Identity of the device.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Where it was last opened.
    pub path: String,
    /// Why operations on it are not tried, in words; `None` when they are.
    pub unusable: Option<String>,
}

impl<D: BlockDevice> Pool<D> {
    /// How all devices stand, by name.
    pub async fn device_states(&self) -> Vec<DeviceState> {
        let inner = self.inner.lock().await;
        let config = inner.config.as_ref().map(ConfigStore::config);
        let records = config
            .into_iter()
            .flat_map(|config| config.devices.values());
        let mut states: Vec<DeviceState> = records
            .map(|record| {
                let (name, device) = (&record.name, inner.devices.get(&record.uuid));
                let device = device.filter(|device| !device.is_disconnected());
                let failed = match device.map(|device| device.health()) {
                    Some(DeviceHealth::Failed { reason }) => Some(reason),
                    _ => record.failed.clone(),
                };
                let unusable = match (failed, device) {
                    (Some(reason), _) => Some(format!("device {name} failed: {reason}")),
                    (None, None) => Some(format!("device {name} is missing")),
                    (None, Some(_)) => None,
                };
                DeviceState {
                    uuid: record.uuid,
                    name: name.clone(),
                    path: record.path.clone(),
                    unusable,
                }
            })
            .collect();
        states.sort_by(|a, b| a.name.cmp(&b.name));
        states
    }
}
