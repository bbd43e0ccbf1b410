//! Collects facts about the physical disks below each device, such as serial numbers and SMART data. Each *inquiry* runs in the
//! background, and asks the server that has the device.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::failure::Failure;
use disks::facts::{DiskFacts, Smart};
use disks::readings::Readings;
use links::Links;
use uuid::Uuid;
use volume_manager::DeviceInfo;

/// How often the facts of a device are requested. The server that has the device runs smartctl less often than this.
const PERIOD: Duration = Duration::from_secs(60);
/// The time until the next request if the server has not answered.
const RETRY: Duration = Duration::from_secs(10);
/// How long a caller waits for the first facts about a device. They come quickly, because the first inquiry reads only sysfs and
/// does not run smartctl.
const FIRST: Duration = Duration::from_secs(2);

/// The result of the last inquiry about a device.
#[derive(Clone)]
struct Found {
    /// The path that was asked about, and whether the device was in use.
    subject: (String, bool),
    facts: DiskFacts,
    /// How long until the next inquiry.
    lasts: Duration,
}

/// The facts about the disks of all devices.
pub(super) struct Inquiries {
    links: Arc<Links>,
    found: Readings<Uuid, Found>,
}

impl Inquiries {
    pub(super) fn new(links: Arc<Links>) -> Self {
        Self {
            links,
            found: Readings::default(),
        }
    }

    pub(super) fn facts_of(&self, device: Uuid) -> Option<DiskFacts> {
        self.found.get(&device).map(|found| found.facts)
    }

    /// Forgets all devices but these.
    pub(super) fn retain(&self, devices: &[DeviceInfo]) {
        self.found
            .retain(|uuid| devices.iter().any(|info| info.uuid == *uuid));
    }

    /// Starts the inquiries that are due, and waits briefly for the devices that have no facts yet.
    pub(super) fn refresh(&self, devices: &[DeviceInfo]) {
        for info in devices {
            let (links, subject) = (Arc::clone(&self.links), (info.path.clone(), info.online));
            let asked = subject.clone();
            self.found.refresh(
                info.uuid,
                |last, age| age >= last.lasts || last.subject != subject,
                move |last| inquire(&links, asked, last),
            );
        }
        for info in devices
            .iter()
            .filter(|info| self.found.get(&info.uuid).is_none())
        {
            self.found.wait(&info.uuid, FIRST);
        }
    }
}

fn inquire(links: &Links, subject: (String, bool), last: Option<Found>) -> Found {
    // The first inquiry about a device skips the slow smartctl. Its result expires at once, so that the next refresh starts a
    // second inquiry, which reads the SMART data.
    let (smart, lasts) = match last {
        None => (Smart::Skip, Duration::ZERO),
        Some(_) => (Smart::Read, PERIOD),
    };
    let answer = cluster::local_disks::files::facts(links, Path::new(&subject.0), smart);
    Found {
        lasts: if answer.is_ok() { lasts } else { RETRY },
        facts: merge(
            last.map(|last| last.facts).unwrap_or_default(),
            answer,
            subject.1,
        ),
        subject,
    }
}

/// Merges the answer to an inquiry with the `last` facts. If the answer has no usable disks, the last known disks are kept,
/// because their serial numbers are needed most when a disk has died.
fn merge(mut last: DiskFacts, answer: Result<DiskFacts, Failure>, is_in_use: bool) -> DiskFacts {
    let serials =
        |facts: &DiskFacts| Vec::from_iter(facts.disks.iter().map(|disk| disk.serial.clone()));
    let why = match answer {
        Ok(new) if is_in_use && (!new.disks.is_empty() || last.disks.is_empty()) => return new,
        // For a device that is out of use, accept the answer only if the serial numbers are unchanged. Another disk may be at the
        // device's path now.
        Ok(new) if !new.disks.is_empty() && serials(&new) == serials(&last) => return new,
        Ok(new) if is_in_use => {
            last.encryption = new.encryption;
            new.no_disks.unwrap_or_default()
        }
        Ok(_) => "the device is failed or missing".to_owned(),
        Err(failure) => failure.message,
    };
    for disk in &mut last.disks {
        disk.no_smart = Some(why.clone());
    }
    last.no_disks = last.disks.is_empty().then_some(why);
    last
}

#[cfg(test)]
mod tests {
    use api::model::PhysicalDisk;

    use super::*;

    fn disk(serial: &str) -> DiskFacts {
        let disk = PhysicalDisk {
            serial: Some(serial.to_owned()),
            ..PhysicalDisk::default()
        };
        DiskFacts {
            disks: vec![disk],
            ..DiskFacts::default()
        }
    }

    #[test]
    fn a_dead_disk_keeps_its_serial_number() {
        for (answer, is_in_use, serial, why) in [
            (Ok(disk("new")), true, "new", None),
            (Ok(disk("old")), false, "old", None),
            (
                Ok(disk("new")),
                false,
                "old",
                Some("the device is failed or missing"),
            ),
            (Ok(DiskFacts::unknown("gone")), true, "old", Some("gone")),
            (
                Err(Failure::failed("b is down")),
                true,
                "old",
                Some("b is down"),
            ),
        ] {
            let found = merge(disk("old"), answer, is_in_use).disks.remove(0);
            assert_eq!(
                (found.serial.as_deref(), found.no_smart.as_deref()),
                (Some(serial), why)
            );
        }
        let unknown = merge(DiskFacts::default(), Ok(disk("new")), false);
        assert_eq!(
            unknown,
            DiskFacts::unknown("the device is failed or missing")
        );
    }
}
