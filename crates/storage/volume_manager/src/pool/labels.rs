//! Reading the labels of the devices that are offered as a pool.

use std::sync::Arc;

use block::{BlockDevice, Clock};
use page_store::Replica;
use pool_device::device::Device;
use pool_device::label::{Label, LabelError};
use uuid::Uuid;

use super::DeviceSource;
use super::devices::PATIENCE;
use super::verdict::{LabelReport, OfferedDevice};

/// A device that has a label.
pub(super) struct Labelled<D> {
    pub(super) label: Label,
    pub(super) device: Arc<Device<D>>,
}

/// Flushes an offered device, and reads its label.
pub(super) async fn read_label<D: BlockDevice>(
    source: DeviceSource<D>,
    clock: Clock,
) -> (OfferedDevice, Option<Labelled<D>>) {
    label_of(source, clock, true).await
}

/// Reads the label of a device that will not be written.
pub(super) async fn read_label_as_it_is<D: BlockDevice>(
    source: DeviceSource<D>,
    clock: Clock,
) -> (OfferedDevice, Option<Labelled<D>>) {
    label_of(source, clock, false).await
}

async fn label_of<D: BlockDevice>(
    source: DeviceSource<D>,
    clock: Clock,
    flushes: bool,
) -> (OfferedDevice, Option<Labelled<D>>) {
    let DeviceSource { path, device } = source;
    let unnamed = Device::new(
        Uuid::nil(),
        path.clone(),
        path.clone(),
        device.clone(),
        clock.clone(),
    );
    let reading = async {
        if flushes {
            // Unflushed writes of an earlier process must be durable before they are trusted.
            unnamed.first_flush(PATIENCE).await?;
        }
        let reading = pool_device::device::read_label(&unnamed);
        unnamed.in_time(PATIENCE, "read", reading).await?
    };
    let label = match reading.await {
        Ok(label) => label,
        Err(error) => {
            let says = Err(match error {
                LabelError::Device(error) if error.is_hang() => "it does not answer".into(),
                error => error.to_string(),
            });
            return (OfferedDevice { path, says }, None);
        }
    };
    let says = LabelReport {
        pool: label.pool,
        device: label.device,
        areas: label.areas,
    };
    let device = Device::new(
        label.device,
        label.name.clone(),
        path.clone(),
        device,
        clock,
    );
    let labelled = Labelled {
        label,
        device: Arc::new(device),
    };
    (
        OfferedDevice {
            path,
            says: Ok(says),
        },
        Some(labelled),
    )
}

pub(super) fn config_replica<D>(labelled: &Labelled<D>) -> Replica<D> {
    Replica {
        uuid: labelled.label.device,
        device: labelled.device.clone(),
        offset_bytes: labelled.label.areas.config_offset_bytes,
        length_bytes: labelled.label.areas.config_length_bytes,
    }
}
