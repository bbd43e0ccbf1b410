//! Polls the devices for changes that cause no notification: a file is deleted, a file system fills, a device grows or returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Event;
use api::events::device::DeviceEvent;
use api::failure::Failure;
use block::Condition;
use disks::device_list::DeviceList;
use uuid::Uuid;
use volume_manager::DeviceInfo;
use volume_manager::pool::devices;

use super::DeviceOps;
use super::state::{is_full, path_lost, trouble, warnings};
use crate::explain::explain;
use crate::operations::lock;

/// The time until the next attempt to bring a device online, after an attempt has failed.
const REST: Duration = Duration::from_secs(60);

/// The warning for a device on which the areas that a fence writes could not be preallocated.
const NO_ROOM: &str = "its file system has no room for the data that a fence may need to write: registrations and fences may fail until \
     you free space there";

/// The conditions of each device that have been logged, so that each is logged only once.
#[derive(Debug, Default)]
pub(super) struct Told {
    devices: BTreeMap<Uuid, Known>,
}

#[derive(Debug, Default)]
struct Known {
    full: bool,
    path_lost: bool,
    warned: bool,
    unsecured: bool,
    troubled: bool,
    /// When the last attempt to bring the device online failed.
    refused: Option<Instant>,
}

impl Known {
    /// Stores the current condition of the device, and returns an event for each change since the last call.
    fn news(&mut self, info: &DeviceInfo, condition: &Condition) -> Vec<DeviceEvent> {
        let mut news = Vec::new();
        let device = || info.name.clone();
        let lost = path_lost(info, condition);
        if lost.is_some() != std::mem::replace(&mut self.path_lost, lost.is_some()) {
            let path = info.path.clone();
            news.push(match lost {
                Some(reason) => DeviceEvent::DevicePathLost {
                    device: device(),
                    path,
                    reason,
                },
                None => DeviceEvent::DevicePathBack {
                    device: device(),
                    path,
                },
            });
        }
        let full = is_full(condition);
        if full.is_some() != std::mem::replace(&mut self.full, full.is_some()) {
            let room = condition.room;
            let free_bytes = room.map_or(0, |room| room.free_bytes);
            news.push(match full {
                Some(room) => DeviceEvent::DeviceFull {
                    device: device(),
                    free_bytes,
                    missing_bytes: room.missing_bytes,
                },
                None => DeviceEvent::DeviceHasRoom {
                    device: device(),
                    free_bytes,
                },
            });
        }
        if !std::mem::replace(&mut self.warned, true) {
            let warnings = warnings(info, condition).into_iter();
            news.extend(warnings.map(|reason| DeviceEvent::DeviceAtRisk {
                device: device(),
                reason,
            }));
        }
        news
    }
}

impl DeviceOps {
    /// The list of the devices to open at startup. No device is added or removed until the result is dropped.
    pub(in crate::operations) fn lock_list(&self) -> std::sync::MutexGuard<'_, DeviceList> {
        lock(&self.list)
    }

    /// Checks all devices. Logs new conditions, uses the new space of devices that have grown, and brings missing devices online
    /// if they have returned.
    pub(in crate::operations) fn watch_devices(&self) -> Result<(), Failure> {
        let Ok(shared) = self.locks.shared() else {
            return Ok(()); // The pool is being imported or exported.
        };
        let pool = Arc::clone(&self.pool);
        let domains = self.domains.documents();
        let mailboxes = domains.iter().map(|domain| domain.mailbox).collect();
        let (infos, conditions, without_room) = self.threads.run(move || async move {
            let without_room = devices::secure_places(&pool, &mailboxes).await;
            (
                devices::list_without_volumes(&pool).await,
                devices::conditions(&pool).await,
                without_room,
            )
        })?;
        let mut back = Vec::new();
        let mut grown = Vec::new();
        {
            let mut told = lock(&self.told);
            told.devices
                .retain(|uuid, _| infos.iter().any(|info| info.uuid == *uuid));
            for info in &infos {
                let known = told.devices.entry(info.uuid).or_default();
                let unsecured = without_room.contains(&info.name);
                if unsecured && !known.unsecured {
                    self.tell(DeviceEvent::DeviceAtRisk {
                        device: info.name.clone(),
                        reason: NO_ROOM.to_owned(),
                    });
                }
                known.unsecured = unsecured;
                let trouble = trouble(info);
                let was_troubled = std::mem::replace(&mut known.troubled, trouble.is_some());
                if let Some(reason) = trouble.filter(|_| !was_troubled) {
                    let device = info.name.clone();
                    self.tell(DeviceEvent::DeviceAtRisk { device, reason });
                }
                if let Some(condition) = conditions.get(&info.uuid) {
                    for event in known.news(info, condition) {
                        self.tell(event);
                    }
                    if condition.size_bytes > info.size_bytes {
                        grown.push((info.name.clone(), condition.size_bytes));
                    }
                }
                let rests = known.refused.is_some_and(|when| when.elapsed() < REST);
                // In a pool of local disks, a separate thread looks for missing devices, and does so more often.
                if !info.present && info.failed.is_none() && !rests && !self.links.is_in_pool() {
                    back.push(info.clone());
                }
            }
        }
        for (name, size_bytes) in grown {
            self.use_growth(name, size_bytes)?;
        }
        drop(shared);
        // No locks are held from here on, because a remote target or a disk may take seconds to respond.
        let locked = (!self.links.is_in_pool()).then(|| self.encryption.find_locked(&infos));
        for info in back.into_iter().filter(|info| self.is_back(info)) {
            if let Err(failure) = self.bring_online(&info.name, None, None) {
                tracing::warn!(device = info.name, %failure, "the device is back, but cannot be used");
                let mut told = lock(&self.told);
                told.devices.entry(info.uuid).or_default().refused = Some(Instant::now());
            }
        }
        if let Some(locked) = locked {
            self.encryption.keep_locked(&locked);
        }
        Ok(())
    }

    /// At startup, finds the missing devices that are encrypted with dm-crypt and not unlocked yet. Does nothing in a pool of
    /// local disks.
    pub(crate) fn note_locked(&self) -> Result<(), Failure> {
        if !self.links.is_in_pool() {
            let pool = Arc::clone(&self.pool);
            let infos = self
                .threads
                .run(move || async move { devices::list_without_volumes(&pool).await })?;
            self.encryption.find_locked(&infos);
        }
        Ok(())
    }

    fn tell(&self, event: DeviceEvent) {
        tracing::warn!("{event}");
        self.audit.log().record(Event::Device(event));
    }

    fn use_growth(&self, name: String, size_bytes: u64) -> Result<(), Failure> {
        let (pool, device) = (Arc::clone(&self.pool), name.clone());
        let extended = self
            .threads
            .run(move || async move { devices::extend(&pool, &device, size_bytes).await })?;
        match extended {
            Ok(0) => {}
            Ok(gained_bytes) => self
                .audit
                .log()
                .record(Event::Device(DeviceEvent::DeviceGrown {
                    device: name,
                    size_bytes,
                    gained_bytes,
                })),
            Err(error) => {
                tracing::warn!(device = name, failure = %explain(&error), "the device's new space is not used yet");
            }
        }
        Ok(())
    }
}
