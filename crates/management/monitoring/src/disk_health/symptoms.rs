//! The signs that a disk may fail, each with its advice.

use api::model::{Device, DeviceRole, DeviceStatus, PhysicalDisk, Smart, Symptom};

use super::errors::{Defects, Record};

/// An SSD counts as worn when it has used this much of its rated endurance.
const WORN_PERCENT: u64 = 90;
/// A cable counts as bad after this many errors. A good one can have a few, for example when a neighbouring disk is plugged in.
const CABLE_ERRORS: u64 = 10;

/// The symptoms of a device, the worst first and at most one of each kind. `held` says why automatic repair does not evacuate it.
pub fn symptoms(device: &Device, record: &Record, held: Option<&str>) -> Vec<Symptom> {
    let name = &device.name;
    let replace = replacing(device);
    let clear = format!("'{}'", advice::command!("device clear-errors {}", name));
    let of_disks = |find: &dyn Fn(&PhysicalDisk) -> Option<String>| {
        let found = device
            .disks
            .iter()
            .filter_map(|disk| Some(format!("disk {disk} {}", find(disk)?)));
        Some(Vec::from_iter(found).join("; ")).filter(|text| !text.is_empty())
    };
    let damage = (record.checksum_errors > 0).then(|| {
        let blocks = match record.checksum_errors {
            1 => "1 damaged block".to_owned(),
            blocks => format!("{blocks} damaged blocks"),
        };
        let disks = Vec::from_iter(device.disks.iter().map(|disk| format!(", on disk {disk}")));
        let held = held.map(|why| format!("; it is not evacuated automatically: {why}"));
        format!(
            "it has returned {blocks}{}{}",
            disks.concat(),
            held.unwrap_or_default()
        )
    });
    let all = [
        ("disk-failing", of_disks(&failing), replace.clone()),
        (
            "disk-checksum-errors",
            damage,
            format!(
                "{replace}; if a cable, a controller or another program was the cause, fix that and run {clear}"
            ),
        ),
        (
            "disk-self-test",
            of_disks(&|disk| self_tests(Defects::of(disk)?, record.accepted(disk))),
            format!("{replace}; {clear} accepts the failed tests"),
        ),
        (
            "disk-bad-sectors",
            of_disks(&|disk| bad_sectors(Defects::of(disk)?, record.accepted(disk))),
            format!("if the numbers grow, {replace}; {clear} accepts the present numbers"),
        ),
        (
            "disk-worn",
            of_disks(&|disk| worn(disk.smart.as_ref()?, record.accepted(disk))),
            format!("{replace}; {clear} accepts the present wear"),
        ),
        (
            "disk-hot",
            of_disks(&hot),
            "check the server's fans and airflow".to_owned(),
        ),
        (
            "disk-cable",
            of_disks(&|disk| cable(Defects::of(disk)?, record.accepted(disk))),
            format!("check its cable and its slot, and then run {clear}"),
        ),
    ];
    let symptom = |(kind, what, advice): (&str, Option<String>, String)| {
        let (kind, what) = (kind.to_owned(), what?);
        Some(Symptom { kind, what, advice })
    };
    all.into_iter().filter_map(symptom).collect()
}

/// The advice for replacing or removing the disk below a device.
fn replacing(device: &Device) -> String {
    let name = &device.name;
    match (device.role, device.state) {
        (DeviceRole::Witness, _) => {
            "replace the disk that holds the state directory; this device has no data of volumes"
                .to_owned()
        }
        (_, DeviceStatus::Evacuating) => {
            format!(
                "when its evacuation has ended ('ringfence job list'), remove it: '{}'",
                advice::command!("device remove {}", name)
            )
        }
        (_, DeviceStatus::Evacuated) => {
            format!(
                "it is empty, so remove it: '{}'",
                advice::command!("device remove {}", name)
            )
        }
        _ if device.path.is_absolute() => {
            format!(
                "replace it while it works: '{}'",
                advice::command!("device replace {} --path PATH", name)
            )
        }
        _ => format!(
            "replace it while it works: 'ringfence device add NEW PATH', '{}'",
            advice::command!("device replace {} NEW", name)
        ),
    }
}

fn failing(disk: &PhysicalDisk) -> Option<String> {
    let failures = &disk.smart.as_ref()?.failures;
    (!failures.is_empty()).then(|| format!("is about to fail: {}", failures.join(", ")))
}

fn bad_sectors(now: Defects, accepted: Defects) -> Option<String> {
    let counts = [
        (
            "reallocated sectors",
            now.reallocated_sectors,
            accepted.reallocated_sectors,
        ),
        (
            "pending sectors",
            now.pending_sectors,
            accepted.pending_sectors,
        ),
        ("media errors", now.media_errors, accepted.media_errors),
        (
            "uncorrectable sectors",
            now.offline_uncorrectable_sectors,
            accepted.offline_uncorrectable_sectors,
        ),
        (
            "end-to-end errors",
            now.end_to_end_errors,
            accepted.end_to_end_errors,
        ),
    ];
    let grown = counts
        .into_iter()
        .filter(|(_, now, accepted)| now > accepted);
    let grown = Vec::from_iter(grown.map(|(what, now, accepted)| match accepted {
        0 => format!("{what}: {now}"),
        _ => format!("{what}: {now}, up from {accepted}"),
    }));
    (!grown.is_empty()).then(|| format!("has defects ({})", grown.join("; ")))
}

fn self_tests(now: Defects, accepted: Defects) -> Option<String> {
    let failed = now.failed_self_tests;
    (failed > accepted.failed_self_tests).then(|| format!("has failed {failed} of its self-tests"))
}

fn worn(smart: &Smart, accepted: Defects) -> Option<String> {
    let (wear, attributes) = (smart.wear_percent.unwrap_or(0), &smart.worn_attributes);
    if wear >= WORN_PERCENT && wear > accepted.wear_percent {
        return Some(format!("has used {wear}% of its rated endurance"));
    }
    (attributes.len() as u64 > accepted.worn_attributes).then(|| {
        format!(
            "has reached its maker's limit for {}",
            attributes.join(", ")
        )
    })
}

fn cable(now: Defects, accepted: Defects) -> Option<String> {
    let errors = now
        .new_cable_errors
        .saturating_sub(accepted.new_cable_errors);
    (errors >= CABLE_ERRORS).then(|| format!("has had {errors} new errors on its cable"))
}

fn hot(disk: &PhysicalDisk) -> Option<String> {
    let smart = disk
        .smart
        .as_ref()
        .filter(|smart| smart.temperature_warning)?;
    let now = smart
        .temperature_celsius
        .map(|celsius| format!(", at {celsius} C"));
    Some(format!(
        "is outside its temperature limits{}",
        now.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn device(serial: &str, mut smart: Value) -> Device {
        smart["read_at"] = "2026-12-01T12:00:00Z".into();
        let device = json!({
            "name": "d1", "path": "/dev/sda", "uuid": "", "state": "online", "role": "data", "size_bytes": 1, "used_bytes": 0,
            "free_bytes": 1, "direct": false, "volumes": [], "keys_of": [], "errors": {"read": 0, "write": 0, "flush": 0, "hang": 0},
            "disks": [{"kernel_name": "vda"}, {"kernel_name": "sda", "model": "Big", "serial": serial, "smart": smart}],
        });
        serde_json::from_value(device).unwrap()
    }

    fn kinds(device: &Device, record: &Record) -> Vec<String> {
        symptoms(device, record, None)
            .into_iter()
            .map(|it| it.kind)
            .collect()
    }

    #[test]
    fn each_value_has_its_symptom() {
        for (smart, expected) in [
            (
                json!({"passed": true, "wear_percent": 89, "reallocated_sectors": 0, "temperature_celsius": 45}),
                &[][..],
            ),
            (json!({"failures": ["why"]}), &["disk-failing"][..]),
            (json!({"wear_percent": 90}), &["disk-worn"][..]),
            (
                json!({"worn_attributes": ["Start_Stop_Count"]}),
                &["disk-worn"][..],
            ),
            (json!({"failed_self_tests": 1}), &["disk-self-test"][..]),
            (json!({"end_to_end_errors": 1}), &["disk-bad-sectors"][..]),
            (
                json!({"offline_uncorrectable_sectors": 1}),
                &["disk-bad-sectors"][..],
            ),
            (json!({"new_cable_errors": 9}), &[][..]),
            (json!({"new_cable_errors": 10}), &["disk-cable"][..]),
            (json!({"reallocated_sectors": 1}), &["disk-bad-sectors"][..]),
            (json!({"pending_sectors": 1}), &["disk-bad-sectors"][..]),
            (
                json!({"media_errors": 1, "temperature_warning": true}),
                &["disk-bad-sectors", "disk-hot"][..],
            ),
        ] {
            assert_eq!(kinds(&device("S1", smart), &Record::default()), expected);
        }
    }

    #[test]
    fn clearing_accepts_the_present_defects_of_this_disk_but_no_failure() {
        let with = |serial, sectors: u64| {
            device(
                serial,
                json!({"failures": ["why"], "wear_percent": 95, "reallocated_sectors": sectors}),
            )
        };
        let record = Record::default().cleared(&with("S1", 8).disks);
        assert_eq!(kinds(&with("S1", 8), &record), ["disk-failing"]);
        assert_eq!(
            kinds(&with("S1", 8), &record.cleared(&[])),
            ["disk-failing"]
        );
        assert_eq!(
            kinds(&with("S2", 8), &record),
            ["disk-failing", "disk-bad-sectors", "disk-worn"]
        );
        let grown = &symptoms(&with("S1", 9), &record, None)[1];
        assert_eq!(
            grown.what,
            "disk sda (Big, serial number S1) has defects (reallocated sectors: 9, up from 8)"
        );
    }

    #[test]
    fn the_accepted_number_falls_with_the_real_one() {
        let pending = |sectors: Option<u64>| device("S1", json!({"pending_sectors": sectors}));
        let record = Record::default().cleared(&pending(Some(24)).disks);
        for unknown_or_more in [None, Some(30)] {
            assert_eq!(
                record.clone().lowered(&pending(unknown_or_more).disks),
                record
            );
        }
        let record = record.lowered(&pending(Some(0)).disks);
        assert_eq!(kinds(&pending(Some(16)), &record), ["disk-bad-sectors"]);
    }

    #[test]
    fn the_advice_about_damaged_blocks_follows_the_state() {
        let (mut device, mut record) = (device("S1", json!({})), Record::default());
        record.checksum_errors = 200;
        let found = symptoms(&device, &record, Some("no room")).remove(0);
        assert!(
            found.what.starts_with("it has returned 200 damaged blocks")
                && found.what.ends_with(": no room"),
            "{found:?}"
        );
        assert!(
            found
                .advice
                .contains("'ringfence device replace d1 --path PATH'")
        );
        device.state = DeviceStatus::Evacuated;
        assert!(
            symptoms(&device, &record, None)[0]
                .advice
                .contains("'ringfence device remove d1'")
        );
    }
}
