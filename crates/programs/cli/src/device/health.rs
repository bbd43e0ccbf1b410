//! How the health of a device and its disks is shown.

use api::model::{Device, OperationLatency, PhysicalDisk, Smart};

use crate::output::{latency, table};

/// One word for the disks of a device: its worst symptom, `ok`, or a dash if no disk has given a verdict.
pub(crate) fn word(device: &Device) -> String {
    let has_smart = device.disks.iter().any(|disk| disk.smart.is_some());
    match device.symptoms.first() {
        Some(symptom) => symptom.kind.trim_start_matches("disk-").to_owned(),
        None if has_smart => "ok".to_owned(),
        None => "-".to_owned(),
    }
}

/// Why a device has no disks.
fn no_disks(device: &Device) -> Option<&str> {
    let older = device.disks.is_empty().then_some(
        "the active server runs an older version, which does not report the health of disks",
    );
    device.no_disks.as_deref().or(older)
}

fn shown(value: Option<impl ToString>, unit: &str) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string() + unit)
}

fn verdict(smart: &Smart) -> Option<&'static str> {
    smart
        .passed
        .map(|passed| if passed { "passed" } else { "FAILED" })
}

fn latencies(device: &Device) -> [(&'static str, Option<OperationLatency>); 3] {
    let all = device.latency;
    [
        ("read", all.read),
        ("write", all.write),
        ("flush", all.flush),
    ]
}

/// `device list --health`: a row for each disk, and then the reasons for missing data.
pub(super) fn list(devices: &[Device]) -> String {
    let (mut rows, mut notes) = (Vec::new(), Vec::new());
    let unknown = [PhysicalDisk::default()];
    for device in devices {
        let name = &device.name;
        notes.extend(no_disks(device).map(|why| format!("{name}: {why}")));
        for disk in if device.disks.is_empty() {
            &unknown[..]
        } else {
            &device.disks[..]
        } {
            let kernel_name = &disk.kernel_name;
            notes.extend(
                disk.no_smart
                    .iter()
                    .map(|why| format!("{name}, {kernel_name}: {why}")),
            );
            let smart = disk.smart.clone().unwrap_or_default();
            let mut row = vec![
                name.clone(),
                device.errors.total().to_string(),
                device.checksum_errors.to_string(),
            ];
            row.extend(latencies(device).map(|(_, it)| latency(it.map(|it| it.mean_us as f64))));
            row.extend([
                shown(Some(kernel_name).filter(|name| !name.is_empty()), ""),
                shown(verdict(&smart), ""),
                shown(smart.wear_percent, "%"),
                shown(smart.temperature_celsius, "C"),
                shown(smart.reallocated_sectors, ""),
                shown(smart.pending_sectors, ""),
                shown(smart.media_errors, ""),
                shown(disk.model.as_ref(), ""),
                shown(disk.serial.as_ref(), ""),
            ]);
            rows.push(row);
        }
    }
    let header = [
        "NAME", "ERRORS", "CKSUM", "READ", "WRITE", "FLUSH", "DISK", "SMART", "WEAR", "TEMP",
        "REALLOC", "PENDING", "MEDIA", "MODEL", "SERIAL",
    ];
    let mut text = table(&header, &[1, 2, 3, 4, 5, 8, 9, 10, 11, 12], rows);
    if !notes.is_empty() {
        text.push('\n');
    }
    for note in notes {
        text.push('\n');
        text.push_str(&api::plain::plain(&note));
    }
    text
}

/// The rows of `device show`.
pub(super) fn rows(device: &Device) -> Vec<(&'static str, String)> {
    let mut rows = vec![("Checksum errors", device.checksum_errors.to_string())];
    let measured = latencies(device).into_iter().filter_map(|(kind, it)| {
        let [mean, p99] = [it?.mean_us, it?.p99_us].map(|us| latency(Some(us as f64)));
        Some(format!("{kind} {mean} (p99 {p99})"))
    });
    let measured = Vec::from_iter(measured).join(", ");
    rows.push((
        "Latency",
        shown(Some(measured).filter(|it| !it.is_empty()), ""),
    ));
    rows.extend(no_disks(device).map(|why| ("Disk", format!("unknown: {why}"))));
    for disk in &device.disks {
        rows.push(("Disk", disk.to_string()));
        rows.extend(disk.smart.iter().map(|smart| ("SMART", summary(smart))));
        let lacks = if disk.smart.is_some() {
            "no newer data"
        } else {
            "no data"
        };
        rows.extend(
            disk.no_smart
                .iter()
                .map(|why| ("SMART", format!("{lacks}: {why}"))),
        );
    }
    for symptom in &device.symptoms {
        rows.extend([
            ("Warning", symptom.what.clone()),
            ("Advice", symptom.advice.clone()),
        ]);
    }
    rows
}

fn summary(smart: &Smart) -> String {
    let if_any = |count: Option<u64>, what: &str| {
        count.filter(|it| *it > 0).map(|it| format!("{it} {what}"))
    };
    let parts = [
        verdict(smart).map(str::to_owned),
        smart.wear_percent.map(|it| format!("{it}% worn")),
        smart.spare_percent.map(|it| format!("{it}% spare")),
        smart.temperature_celsius.map(|it| format!("{it} C")),
        smart
            .reallocated_sectors
            .map(|it| format!("{it} reallocated")),
        smart.pending_sectors.map(|it| format!("{it} pending")),
        smart.media_errors.map(|it| format!("{it} media errors")),
        if_any(smart.offline_uncorrectable_sectors, "uncorrectable sectors"),
        if_any(smart.end_to_end_errors, "end-to-end errors"),
        if_any(smart.failed_self_tests, "failed self-tests"),
        if_any(smart.new_cable_errors, "new cable errors"),
        smart.power_on_hours.map(|it| format!("{it} hours on")),
        Some(format!("read at {:.0}", smart.read_at)),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_disk_has_a_row_and_missing_data_has_a_reason() {
        let smart = json!({
            "read_at": "2026-12-01T12:00:00Z", "passed": false, "wear_percent": 7, "temperature_celsius": 41, "reallocated_sectors": 8,
        });
        let device = json!({
            "name": "d1", "path": "/dev/md0", "uuid": "", "state": "online", "role": "data", "size_bytes": 1, "used_bytes": 0,
            "free_bytes": 1, "direct": false, "volumes": [], "keys_of": [], "errors": {"read": 1, "write": 0, "flush": 0, "hang": 0},
            "checksum_errors": 3, "latency": {"write": {"mean_us": 1200, "p99_us": 35000}},
            "disks": [{"kernel_name": "sda", "model": "Big", "serial": "S1", "smart": smart}, {"kernel_name": "vda", "no_smart": "why\n"}],
            "symptoms": [{"kind": "disk-failing", "what": "it fails", "advice": "replace it"}],
        });
        let device: Device = serde_json::from_value(device).unwrap();
        assert_eq!(word(&device), "failing");
        let text = list(std::slice::from_ref(&device));
        let lines = text
            .lines()
            .skip(1)
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
        let expected = [
            "d1 1 3 - 1.2ms - sda FAILED 7% 41C 8 - - Big S1",
            "d1 1 3 - 1.2ms - vda - - - - - - - -",
            "",
            "d1, vda: why\\n",
        ];
        assert_eq!(Vec::from_iter(lines), expected);
        let rows = rows(&device);
        assert_eq!(rows[1].1, "write 1.2ms (p99 35ms)");
        assert_eq!(
            rows[3].1,
            "FAILED, 7% worn, 41 C, 8 reallocated, read at 2026-12-01T12:00:00Z"
        );
    }
}
