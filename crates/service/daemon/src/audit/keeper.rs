//! Turns what the pool's keeper reports into events.

use std::sync::Arc;

use api::events::{Actor, Attributed, Event};
use monitoring::job_endings::{Ended, Ending, Endings};
use volume_manager::pool::jobs::JobName;
use volume_manager::pool::keeper::{PoolEvent, PoolEvents};

use crate::audit::Audit;

/// Writes the keeper's events to the event log, and records how jobs end.
pub struct KeeperEvents {
    /// The log.
    pub audit: Arc<Audit>,
    /// How recent jobs ended, for the commands that wait for a job.
    pub endings: Arc<Endings>,
}

impl PoolEvents for KeeperEvents {
    fn record(&self, event: PoolEvent) {
        let ended = match &event {
            PoolEvent::JobDone { id, volume, job } => Some((id, volume, job, Ending::Done)),
            PoolEvent::JobCancelled {
                id,
                volume,
                job,
                is_volume_deleted,
            } => match is_volume_deleted {
                true => Some((id, volume, job, Ending::VolumeDeleted)),
                false => Some((id, volume, job, Ending::Cancelled)),
            },
            PoolEvent::JobFailed {
                id,
                volume,
                job,
                reason,
            } => Some((id, volume, job, Ending::Failed(reason.clone()))),
            _ => None,
        };
        if let Some((id, volume, job, ending)) = ended {
            self.endings.note(Ended {
                id: *id,
                volume: volume.clone(),
                job: (*job).into(),
                ending,
            });
        }
        let of_volume = |volume: &str| self.audit.operator_of(volume);
        let of_device = |device: &str| self.audit.operator_of(&Audit::device(device));
        let by = match &event {
            PoolEvent::DeviceFailed { device, .. } | PoolEvent::DeviceBack { device } => {
                Some(of_device(device))
            }
            PoolEvent::JobStarted {
                job: JobName::Repair,
                ..
            } => Some(None),
            PoolEvent::JobStarted { volume, device, .. } => {
                Some(of_volume(volume).or_else(|| of_device(device.as_deref()?)))
            }
            PoolEvent::JobPaused { volume, .. }
            | PoolEvent::JobResumed { volume, .. }
            | PoolEvent::RollbackAccepted { volume, .. }
            | PoolEvent::JobCancelled { volume, .. } => Some(of_volume(volume)),
            // No operator causes the other events.
            _ => None,
        };
        let by = by.map(|operator| operator.map(Actor::Operator));
        self.audit
            .log()
            .record(Event::Pool(Attributed { event, by }));
    }
}

#[cfg(test)]
mod tests {
    use api::events::Operator;
    use event_log::Limits;
    use event_log::reader::Reader;
    use event_log::writer::EventLog;
    use uuid::Uuid;

    use super::*;

    fn told() -> Vec<PoolEvent> {
        let (volume, device) = (|| "v".to_owned(), || "d1".to_owned());
        let (devices, reason) = (|| vec![device(), "d2".to_owned()], || "why".to_owned());
        let id = Uuid::from_u128(7);
        vec![
            PoolEvent::PlexDetached {
                volume: volume(),
                plex: 1,
                devices: devices(),
                reason: reason(),
            },
            PoolEvent::PlexAttached {
                volume: volume(),
                plex: 1,
                devices: devices(),
            },
            PoolEvent::DeviceFailed {
                device: device(),
                reason: reason(),
            },
            PoolEvent::DeviceHung {
                device: device(),
                reason: reason(),
            },
            PoolEvent::DeviceBack { device: device() },
            PoolEvent::ResyncStarted {
                volume: volume(),
                size_bytes: 4096,
            },
            PoolEvent::ResyncDone { volume: volume() },
            PoolEvent::JobStarted {
                volume: volume(),
                id,
                job: JobName::AddMirror,
                device: None,
                to: devices(),
            },
            PoolEvent::JobStarted {
                volume: volume(),
                id,
                job: JobName::Evacuate,
                device: Some(device()),
                to: devices(),
            },
            PoolEvent::JobStarted {
                volume: volume(),
                id,
                job: JobName::Replace,
                device: Some(device()),
                to: devices(),
            },
            PoolEvent::JobDone {
                volume: volume(),
                id,
                job: JobName::Evacuate,
            },
            PoolEvent::JobStalled {
                volume: volume(),
                id,
                job: JobName::Replace,
                reason: reason(),
            },
            PoolEvent::JobPaused {
                volume: volume(),
                id,
                job: JobName::Migrate,
            },
            PoolEvent::JobResumed {
                volume: volume(),
                id,
                job: JobName::Resync,
            },
            PoolEvent::JobCancelled {
                volume: volume(),
                id,
                is_volume_deleted: false,
                job: JobName::Migrate,
            },
            PoolEvent::KeysReplicaLost {
                volume: volume(),
                device: device(),
                reason: reason(),
            },
            PoolEvent::KeysReplicaRebuilt {
                volume: volume(),
                device: device(),
            },
            PoolEvent::KeysReplicaRepaired {
                volume: volume(),
                device: device(),
            },
            PoolEvent::ConfigReplicaRepaired { device: device() },
            PoolEvent::QuorumLost {
                volume: None,
                reason: reason(),
            },
            PoolEvent::QuorumBack { volume: None },
            PoolEvent::LastCopyFails {
                volume: volume(),
                plex: 0,
                reason: reason(),
            },
            PoolEvent::DeviceReplaced {
                device: device(),
                with: "d2".to_owned(),
            },
            PoolEvent::VolumeReopened { volume: volume() },
        ]
    }

    /// Returns the log lines for all test events, while an operator works on the volumes or devices in `acting`. Each line's
    /// sequence number and time are cut off.
    fn logged(acting: &[&str]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let (log, thread) = EventLog::start(dir.path(), Limits::default()).unwrap();
        let keeper = KeeperEvents {
            audit: Arc::new(Audit::new(log)),
            endings: Arc::default(),
        };
        let operator = Operator::Local { uid: 0, pid: 9 };
        let working: Vec<_> = acting
            .iter()
            .map(|name| keeper.audit.acting(name, &operator))
            .collect();
        for event in told() {
            keeper.record(event);
        }
        drop(working);
        thread.stop();
        let mut lines = Vec::new();
        Reader::new(dir.path(), 0, None)
            .poll(|entry| {
                let line = serde_json::to_string(&entry).unwrap();
                lines.push(line[line.find("\"event\"").unwrap()..].to_owned());
                Ok::<(), std::io::Error>(())
            })
            .unwrap();
        lines
    }

    #[test]
    fn what_the_pool_tells_is_in_the_log() {
        insta::assert_snapshot!(logged(&[]).join("\n"));
    }

    #[test]
    fn with_the_operator_who_works_on_it() {
        let alone = logged(&[]);
        let of_a_device = logged(&["device d1"]);
        let of_a_volume = logged(&["v"]);
        let changed = |lines: Vec<String>| {
            let lines = lines.into_iter().zip(&alone);
            let changed = lines.filter(|(line, alone)| line != *alone);
            changed.map(|(line, _)| line).collect::<Vec<_>>().join("\n")
        };
        insta::assert_snapshot!(format!(
            "{}\n\n{}",
            changed(of_a_device),
            changed(of_a_volume)
        ));
    }
}
