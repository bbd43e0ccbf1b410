//! Copies that are placed badly: two copies on one physical disk, or one copy that is spread over the disks of two servers.

use api::health::Level;
use api::names::first_few;
use volume_manager::pool::SharedDisk;

use super::Finding;

pub(super) fn finding(shared: &SharedDisk) -> Finding {
    let SharedDisk {
        is_keys,
        disk,
        device,
        better,
        volumes,
    } = shared;
    let volumes = first_few(volumes.iter().map(String::as_str));
    if *is_keys {
        let what = format!(
            "most copies of the keys of {volumes} are on the physical disk {disk}, although device {better} is on another disk \
             and has room"
        );
        return Finding::new("keys-on-one-disk", device, Level::Warning, what).advise(format!(
            "move them with '{}', then run '{}'; if its data \
             fits nowhere else, name devices on different disks in 'ringfence volume migrate VOLUME --to DEVICES --keys-to DEVICES'",
            advice::command!("device evacuate {}", device),
            advice::command!("device online {}", device)
        ));
    }
    let what = format!(
        "two copies of {volumes} are on the physical disk {disk}, although device {better} is on another disk and has room"
    );
    Finding::new("copies-on-one-disk", device, Level::Warning, what).advise(format!(
        "move the copies with '{}', then run '{}'; or move one volume with '{}'",
        advice::command!("device evacuate {}", device),
        advice::command!("device online {}", device),
        advice::command!("volume migrate VOLUME --to {},{}", device, better)
    ))
}

pub(super) fn on_two_servers(volumes: &[String]) -> Option<Finding> {
    let first = volumes.first()?;
    let volumes = first_few(volumes.iter().map(String::as_str));
    let what = format!(
        "the only copy of {volumes} is spread over several servers, so the loss of any of them stops it"
    );
    Some(
        Finding::new("copy-on-two-servers", "", Level::Warning, what).advise(format!(
            "add a disk or free space in one server, and move each volume there: '{}'",
            advice::command!("volume migrate {} --to DEVICE", first)
        )),
    )
}

#[cfg(test)]
mod tests {
    use super::super::{Facts, judge};
    use super::*;

    #[test]
    fn the_problem_names_the_volume_and_the_disk() {
        let shared = SharedDisk {
            is_keys: false,
            disk: "sda".into(),
            device: "a2".into(),
            better: "b1".into(),
            volumes: ["db".to_owned()].into(),
        };
        let facts = Facts {
            shared_disks: vec![shared],
            ..Facts::default()
        };
        let found = judge(&facts, jiff::Timestamp::UNIX_EPOCH).remove(0);
        assert_eq!(found.id, "copies-on-one-disk:a2");
        assert!(
            found.what.contains("db are on the physical disk sda"),
            "{found:?}"
        );
    }
}
