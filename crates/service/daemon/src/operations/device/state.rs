//! Describes a device for operators: its state, the reason for that state, and warnings about the storage below it.

use std::path::{Path, PathBuf};

use api::model::{Device, DeviceCause, DeviceLatency, DeviceStatus};
use api::size::HumanSize;
use block::{Below, Condition, Place, Room};
use disks::device_list::Entry;
use disks::disk::lent;
use volume_manager::config::DeviceRole;
use volume_manager::device::DeviceTrouble;
use volume_manager::{DeviceClosed, DeviceInfo};

use super::DeviceOps;

/// The reasons shown for a healthy device that is being evacuated, or has been evacuated.
const EMPTYING: &str = "jobs are moving all data off it; nothing new is put on it";
const EMPTIED: &str = "it is empty; nothing new is put on it until 'ringfence device online', or until a command names it";

/// A file system with less free space counts as full, because one burst of guest writes can need more than this.
const FULL_BYTES: u64 = 64 << 20;

/// Returns the space figures of a device's file system if that is so full that writes fail or are about to. Otherwise `None`.
pub(in crate::operations) fn is_full(condition: &Condition) -> Option<Room> {
    let copies = matches!(condition.below, Some(Below::CopyOnWrite { .. }));
    let full = |room: &Room| {
        let needs = if copies { u64::MAX } else { room.missing_bytes };
        room.free_bytes < needs.min(FULL_BYTES)
    };
    condition.room.filter(full)
}

/// Explains why the recorded path no longer leads to the device, and what to do. Returns `None` if the path is correct.
pub(super) fn path_lost(info: &DeviceInfo, condition: &Condition) -> Option<String> {
    let (name, path) = (&info.name, &info.path);
    match &condition.place {
        Place::Here => None,
        Place::Deleted | Place::Moved(_)
            if let Some(witness) =
                lent(Path::new(path)).filter(|it| it.path == Path::new(links::WITNESS_PATH)) =>
        {
            Some(format!(
                "the file of the witness was deleted or moved, and its vote ends with its next start: run '{}', and let it \
             join again",
                advice::command!("server remove {}", witness.computer)
            ))
        }
        Place::Deleted | Place::Moved(None) if info.role == DeviceRole::Witness => {
            // The advice depends on the kind of pool. Only the daemon of a single server replaces a failed tiebreaker
            // automatically.
            let advice = match lent(Path::new(path)) {
                None => {
                    format!(
                        "run '{}', and the daemon creates a new one",
                        advice::command!("device fail {}", name)
                    )
                }
                Some(_) => {
                    "the pool does not need it once two servers and a witness have a device each"
                        .to_owned()
                }
            };
            Some(format!(
                "the file of the tiebreaker is gone, and its vote ends when the daemon stops. It holds no data of volumes: {advice}"
            ))
        }
        Place::Deleted => Some(format!(
            "its file was deleted, and its data is LOST WHEN THE DAEMON STOPS. Keep the daemon running, and move the data to a new \
             device: '{}', then '{}'",
            advice::command!("device add NEW PATH --size {}", exact(info.size_bytes)),
            advice::command!("device replace {} NEW", name)
        )),
        Place::Unreachable(since, why) => Some(format!(
            "it has been unreachable for {} s ({why}): its I/O waits, and continues when it is back",
            since.as_secs()
        )),
        Place::Moved(Some(now)) => {
            let keep = Path::new(path).is_absolute().then(|| {
                let command = advice::command!("device online {} --path {}", name, now);
                format!(", or store the new path with {}", command.set_off())
            });
            Some(format!(
                "its file has moved to {now}, and the next start will not find it: move it back with {}{}",
                move_back(now, path),
                keep.unwrap_or_default()
            ))
        }
        Place::Moved(None) => Some(format!(
            "{path} is missing or is now something else, so the next start will not find the device: fix the path, or move its data to a \
             new device: 'ringfence device add NEW PATH', then '{}'",
            advice::command!("device replace {} NEW", name)
        )),
    }
}

/// The command that moves a file back to the path in the pool's configuration, and where to run it.
fn move_back(now: &str, path: &str) -> String {
    match lent(Path::new(path)) {
        Some(it) => format!(
            "{} on {}",
            advice::other_program!("mv {} {}", now, it.path.display()).set_off(),
            it.computer
        ),
        None => advice::other_program!("mv {} {}", now, path).set_off(),
    }
}

/// Formats a size as an argument for `--size`, rounded up to whole MiB.
fn exact(size_bytes: u64) -> String {
    match size_bytes {
        gib if gib.is_multiple_of(1 << 30) => format!("{}G", gib >> 30),
        mib => format!("{}M", mib.div_ceil(1 << 20)),
    }
}

/// Returns warnings about the storage below a device that could later lose data or make a fence fail.
pub(super) fn warnings(info: &DeviceInfo, condition: &Condition) -> Vec<String> {
    // Give no warnings for devices below the folder in `RINGFENCE_SCRATCH`. Tests set it to their temporary folder, whose file
    // system may be in memory, copy-on-write or small.
    let scratch = std::env::var_os("RINGFENCE_SCRATCH").filter(|folder| !folder.is_empty());
    if scratch.is_some_and(|folder| Path::new(&info.path).starts_with(folder)) {
        return Vec::new();
    }
    let name = &info.name;
    let below = condition.below.map(|below| match below {
        Below::Memory => {
            "its file is in memory: it is lost with all volumes when the server restarts".to_owned()
        }
        Below::CopyOnWrite {
            file_system: "btrfs",
        } => format!(
            "its file is copy-on-write: when btrfs is full, no guest can be fenced or registered. Move the data to a file that is \
             overwritten in place: '{}' creates one, and '{}' \
             moves everything",
            advice::command!("device add NEW PATH --size {}", exact(info.size_bytes)),
            advice::command!("device replace {} NEW", name)
        ),
        Below::CopyOnWrite { file_system } => format!(
            "{file_system} is copy-on-write: when it is full, no guest can be fenced or registered. Reserve space for the file there"
        ),
    });
    let promised = condition
        .room
        .filter(|room| room.missing_bytes > room.free_bytes && info.role == DeviceRole::Data);
    let promised = promised.map(|room| {
        format!(
            "its file may grow by {}, and the file system has {} free: guest writes fail when that is used up",
            HumanSize(room.missing_bytes),
            HumanSize(room.free_bytes)
        )
    });
    below.into_iter().chain(promised).collect()
}

/// The warning about a device that is slow or unreadable.
pub(in crate::operations) fn trouble(info: &DeviceInfo) -> Option<String> {
    Some(match info.trouble? {
        DeviceTrouble::Unreadable => {
            "it cannot be read: even the reads of its label fail".to_owned()
        }
        DeviceTrouble::Slow { takes, best } => format!(
            "it is slow: a request takes {:.0} ms, and the best time in this pool is {:.1} ms",
            takes.as_secs_f64() * 1000.0,
            best.as_secs_f64() * 1000.0
        ),
        DeviceTrouble::LeftOut { rest } if rest.is_zero() => {
            "it has held up writes, and is left out until it keeps up".to_owned()
        }
        DeviceTrouble::LeftOut { rest } => format!(
            "it has held up writes again, and is left out for at least {} s more",
            rest.as_secs() + 1
        ),
    })
}

/// The state of a device, and why.
fn state(info: &DeviceInfo, condition: Option<&Condition>) -> (DeviceStatus, Option<String>) {
    if let Some(reason) = &info.failed {
        return (DeviceStatus::Failed, Some(reason.clone()));
    }
    if !info.present
        && let Some(address) = lent(Path::new(&info.path))
    {
        return (
            DeviceStatus::Missing,
            Some(format!("there is no connection to {}", address.computer)),
        );
    }
    if !info.present {
        return (
            DeviceStatus::Missing,
            Some(format!("it is not at {}", info.path)),
        );
    }
    let away = condition.filter(|condition| matches!(condition.place, Place::Unreachable(..)));
    if let Some(reason) = away.and_then(|condition| path_lost(info, condition)) {
        return (DeviceStatus::Hung, Some(reason));
    }
    if info.abandoned > 0 {
        let reason = format!("{} operations have not completed", info.abandoned);
        return (DeviceStatus::Hung, Some(reason));
    }
    if !info.online {
        return (DeviceStatus::Failed, None);
    }
    if let Some(condition) = condition {
        if let Some(reason) = path_lost(info, condition) {
            let deleted = condition.place == Place::Deleted;
            return (
                if deleted {
                    DeviceStatus::Deleted
                } else {
                    DeviceStatus::Moved
                },
                Some(reason),
            );
        }
        if let Some(room) = is_full(condition) {
            return (DeviceStatus::Full, Some(full_reason(info, room)));
        }
    }
    if !info.config_current {
        let reason = "its copy of the configuration is behind".to_owned();
        return (DeviceStatus::Stale, Some(reason));
    }
    match info.closed {
        Some(DeviceClosed::Emptying) => (DeviceStatus::Evacuating, Some(EMPTYING.to_owned())),
        Some(DeviceClosed::Emptied) => (DeviceStatus::Evacuated, Some(EMPTIED.to_owned())),
        None => (DeviceStatus::Online, None),
    }
}

fn full_reason(info: &DeviceInfo, room: Room) -> String {
    if info.role == DeviceRole::Witness {
        return format!(
            "its file is in a state directory that has {} free: new volumes may get no copy of their keys there. Make room there",
            HumanSize(room.free_bytes)
        );
    }
    format!(
        "its file system has {} free: guest writes to unallocated blocks fail. Make room there, or move volumes to other devices \
         ('ringfence volume migrate')",
        HumanSize(room.free_bytes)
    )
}

impl DeviceOps {
    /// Describes a device in full. `condition` is `None` unless the device is in use and responds.
    pub(in crate::operations) fn describe(
        &self,
        entries: &[Entry],
        info: DeviceInfo,
        condition: Option<&Condition>,
    ) -> Device {
        let keys_of = self
            .pool
            .volumes_and_stores()
            .into_iter()
            .map(|volume| volume.record())
            .filter(|record| {
                record
                    .keys
                    .iter()
                    .any(|replica| replica.extent.device == info.uuid)
            })
            .map(|record| record.name.clone())
            .collect();
        let entry = entries
            .iter()
            .find(|entry| entry.path == Path::new(&info.path));
        Device {
            direct: entry.is_some_and(|entry| entry.direct)
                || lent(Path::new(&info.path)).is_some(),
            keys_of,
            ..self.describe_for_health(info, condition)
        }
    }

    /// Like [`DeviceOps::describe`], but without `direct` and `keys_of`. Computing `keys_of` would visit all volumes.
    pub(in crate::operations) fn describe_for_health(
        &self,
        info: DeviceInfo,
        condition: Option<&Condition>,
    ) -> Device {
        let uuid = info.uuid;
        let device = self
            .disk_health
            .describe(uuid, describe_briefly(info, condition));
        self.encryption.describe(uuid, self.with_cause(device))
    }

    /// Adds to a missing device the reason why it could not be opened, if a more specific one than "not found" is known.
    fn with_cause(&self, mut device: Device) -> Device {
        if device.state == DeviceStatus::Missing {
            let place = match device.server.clone() {
                Some(computer) => links::Address {
                    computer,
                    path: device.path.clone(),
                }
                .into(),
                None => device.path.clone(),
            };
            if let Some((cause, reason)) = self.opener.why_not_opened(&place) {
                let serial = device.disks.iter().find_map(|it| it.serial.as_ref());
                let serial = serial
                    .map(|it| format!(" with the serial number {it}"))
                    .unwrap_or_default();
                device.reason = Some(match (&device.server, cause) {
                    (Some(server), None) => {
                        format!("{server} answers, but its disk{serial} cannot be used: {reason}")
                    }
                    _ => reason,
                });
                device.cause = cause;
            }
        }
        device
    }
}

/// Describes a device from `info` and `condition` alone. `direct`, `keys_of` and the facts about its disks stay empty.
pub(in crate::operations) fn describe_briefly(
    info: DeviceInfo,
    condition: Option<&Condition>,
) -> Device {
    let (state, reason) = state(&info, condition);
    let mut warnings = condition.map_or_else(Vec::new, |condition| warnings(&info, condition));
    warnings.extend(trouble(&info));
    let lent = lent(Path::new(&info.path));
    let shown = |text: String| api::server_path::for_people(&text).into_owned();
    Device {
        server: lent.as_ref().map(|it| it.computer.clone()),
        direct: false,
        reason: reason.map(shown),
        warnings: warnings.into_iter().map(shown).collect(),
        cause: match info.trouble {
            Some(DeviceTrouble::Slow { .. } | DeviceTrouble::LeftOut { .. }) => {
                Some(DeviceCause::Slow)
            }
            Some(DeviceTrouble::Unreadable) => Some(DeviceCause::Unreadable),
            None => (state == DeviceStatus::Missing && lent.is_some())
                .then_some(DeviceCause::Disconnected),
        },
        role: info.role.into(),
        errors: info.errors,
        name: info.name,
        path: lent.map_or_else(|| PathBuf::from(info.path), |it| it.path),
        uuid: info.uuid.to_string(),
        state,
        size_bytes: info.size_bytes,
        used_bytes: info.capacity_bytes.saturating_sub(info.free_bytes),
        free_bytes: info.free_bytes,
        volumes: info.volumes,
        keys_of: Vec::new(),
        checksum_errors: 0,
        latency: DeviceLatency::default(),
        disks: Vec::new(),
        no_disks: None,
        symptoms: Vec::new(),
        encryption: api::model::Encryption::Unknown,
        locked: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_room(free_bytes: u64, missing_bytes: u64, below: Option<Below>) -> Condition {
        Condition {
            room: Some(Room {
                free_bytes,
                missing_bytes,
            }),
            below,
            ..Condition::of_size(1 << 30)
        }
    }

    #[test]
    fn a_device_is_full_when_what_it_needs_is_not_there() {
        let btrfs = Some(Below::CopyOnWrite {
            file_system: "btrfs",
        });
        for (free_mib, missing_mib, below, full) in [
            (1_000, 900, None, false),
            (63, 900, None, true),
            (0, 900, None, true),
            // The file is fully allocated, so it needs no free space.
            (0, 0, None, false),
            (2, 1, None, false),
            // On a copy-on-write file system, even overwriting needs free space.
            (0, 0, btrfs, true),
            (64, 0, btrfs, false),
        ] {
            let condition = with_room(free_mib << 20, missing_mib << 20, below);
            assert_eq!(is_full(&condition).is_some(), full, "{condition:?}");
        }
    }

    #[test]
    fn a_file_is_moved_back_on_its_own_server() {
        assert_eq!(move_back("/new", "head://b/old"), "'mv /new /old' on b");
        assert_eq!(move_back("/new", "/old"), "'mv /new /old'");
        assert_eq!(move_back("/a $(b)", "/old"), "(mv '/a $(b)' /old)");
    }

    #[test]
    fn sizes_in_advice_are_not_too_small() {
        assert_eq!(exact(100 << 30), "100G");
        assert_eq!(exact((1 << 30) + 1), "1025M");
    }
}
