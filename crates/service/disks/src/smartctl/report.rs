//! Interprets the output of `smartctl --json` for ATA, SCSI and NVMe disks.
//!
//! Every field is optional, and a field of an unexpected type counts as missing. Some fields have moved between the versions of
//! smartctl, so they are looked for in several places.

use api::model::Smart;
use jiff::Timestamp;
use serde_json::Value;

/// The exit status that smartctl is told to use for a disk that has spun down. smartctl's exit status is a bit mask, and it never
/// sets bits 0 and 1 together for another reason.
pub(super) const ASLEEP: u64 = 3;
/// The reason that a sleeping disk has no new data.
pub(super) const SLEEPING: &str = "the disk is in standby, and is not woken";

/// The most characters of a text from a disk or from smartctl.
const MAX_TEXT: usize = 200;
/// The temperature limits for disks that report none. They are the usual highest operating temperatures in data sheets.
const HARD_DISK_CELSIUS: i64 = 60;
const SSD_CELSIUS: i64 = 70;

/// The bit of the NVMe Critical Warning field for the temperature.
const NVME_TEMPERATURE: u64 = 1 << 1;
/// The bit of the NVMe Critical Warning field for degraded reliability. Many disks set it as soon as their rated endurance is
/// used up.
const NVME_RELIABILITY: u64 = 1 << 2;
/// The bits of the NVMe Critical Warning field, except the temperature bit, each with its message.
const NVME_WARNINGS: [(u64, &str); 5] = [
    (1 << 0, "its spare space is below the threshold"),
    (NVME_RELIABILITY, "its reliability is degraded"),
    (1 << 3, "it has become read-only"),
    (1 << 4, "the backup of its volatile memory has failed"),
    (1 << 5, "its persistent memory region is unreliable"),
];
/// The SCSI additional sense code WARNING. With the qualifiers listed below, it reports on the disk's surroundings, such as the
/// temperature, and not on a fault of the disk.
const SCSI_WARNING: u64 = 0x0b;
const SCSI_TEMPERATURE: [u64; 5] = [0x01, 0x0a, 0x0b, 0x0c, 0x0d];
/// The qualifiers for the enclosure, an expected loss of power, and humidity.
const SCSI_ENVIRONMENT: [u64; 6] = [0x02, 0x08, 0x0e, 0x0f, 0x10, 0x11];
/// The ATA attributes whose normalized value falls from 100 to 0 with wear. They are matched by the names from smartctl's drive
/// database, because vendors use the same attribute numbers for other things.
const LIFE_LEFT: [&str; 5] = [
    "SSD_Life_Left",
    "Percent_Lifetime_Remain",
    "Remaining_Lifetime_Perc",
    "Media_Wearout_Indicator",
    "Wear_Leveling_Count",
];

/// What one run of smartctl has found out about a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) model: Option<String>,
    pub(super) serial: Option<String>,
    pub(super) smart: Smart,
    /// The number of cable (CRC) errors over the disk's whole life.
    cable_errors: Option<u64>,
}

impl Report {
    /// Sets `new_cable_errors` to the number of cable errors since this daemon's first report on the disk, by continuing the
    /// count of the `last` report. Earlier errors do not count, because the disk's total includes cables that have been replaced.
    pub(super) fn count_cable_errors(&mut self, last: Option<Self>) {
        let last = last.filter(|last| last.serial == self.serial);
        let before = last.and_then(|last| last.cable_errors.zip(last.smart.new_cable_errors));
        self.smart.new_cable_errors = self
            .cable_errors
            .map(|now| before.map_or(0, |(total, new)| new + now.saturating_sub(total)));
    }
}

/// Sanitizes text from a disk or from smartctl: keeps only printable ASCII, and limits the length. `None` if nothing is left.
pub(crate) fn clean(text: &str) -> Option<String> {
    let printable: String = text
        .chars()
        .filter(|it| it.is_ascii_graphic() || *it == ' ')
        .collect();
    let short: String = printable.trim().chars().take(MAX_TEXT).collect();
    (!short.is_empty()).then_some(short)
}

/// The report in `output`, or why it has none. `None` if `output` is not JSON from smartctl.
pub(super) fn parse(output: &str, read_at: Timestamp) -> Option<Result<Report, String>> {
    let json: Value = serde_json::from_str(output).ok()?;
    let status = json["smartctl"]["exit_status"].as_u64()?;
    let smart = smart(&json, read_at);
    // Judge by the data, not the exit status: healthy disks set status bits too, for example if an optional log is missing.
    let has_data = smart.passed.is_some() || !attributes(&json).is_empty();
    // Check for SMART support explicitly, because smartctl reports a SCSI disk without SMART as healthy.
    let is_unsupported = json["smart_support"]["available"] == false;
    Some(if status == ASLEEP {
        Err(SLEEPING.to_owned())
    } else if is_unsupported {
        Err("the disk does not support SMART; it may be a virtual disk, or a volume of a RAID controller".to_owned())
    } else if has_data {
        let text = |key: &str| json[key].as_str().and_then(clean);
        Ok(Report {
            model: text("model_name").or_else(|| text("scsi_model_name")),
            serial: text("serial_number"),
            smart,
            cable_errors: count(&json, 199, &["CRC"]),
        })
    } else {
        Err(why_no_data(&json, status))
    })
}

fn why_no_data(json: &Value, status: u64) -> String {
    let mut messages = list(&json["smartctl"]["messages"]).iter();
    let message = messages
        .find(|it| it["severity"] == "error")
        .and_then(|it| clean(it["string"].as_str()?));
    match message {
        Some(message)
            if message.contains("Permission denied") || message.contains("not permitted") =>
        {
            format!(
                "smartctl has no permission to ask the disk; the daemon must run as root ({message})"
            )
        }
        Some(message) => format!("smartctl cannot read the disk: {message}"),
        None if json["smart_support"]["enabled"] == false => {
            "SMART is turned off in the disk; 'smartctl --smart=on' turns it on".to_owned()
        }
        None => format!("smartctl found no SMART data (exit status {status})"),
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[][..], Vec::as_slice)
}

fn attributes(json: &Value) -> &[Value] {
    list(&json["ata_smart_attributes"]["table"])
}

fn name_of(attribute: &Value) -> &str {
    attribute["name"].as_str().unwrap_or_default()
}

/// The raw value of an ATA attribute. For a raw value with several parts, smartctl prints a string such as `3912 (0 7)`; the
/// first number is the main one.
fn raw_of(attribute: &Value) -> Option<u64> {
    attribute["raw"]["string"]
        .as_str()?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

fn is_possible_count(count: &u64) -> bool {
    *count < u64::from(u32::MAX)
}

/// The count in the ATA attribute `id`, if its name has one of `words`.
fn count(json: &Value, id: u64, words: &[&str]) -> Option<u64> {
    let is_meant =
        |it: &&Value| it["id"] == id && words.iter().any(|word| name_of(it).contains(word));
    let attribute = attributes(json).iter().find(is_meant)?;
    // Some disks pack several numbers into the raw value. A count above 0xffff is not real if the normalized value is still at
    // least 100, because so many errors would have lowered it.
    let is_packed = |raw: u64| raw > 0xffff && attribute["value"].as_u64() >= Some(100);
    raw_of(attribute).filter(|raw| is_possible_count(raw) && !is_packed(*raw))
}

fn smart(json: &Value, read_at: Timestamp) -> Smart {
    let nvme = &json["nvme_smart_health_information_log"];
    let uncorrected = ["read", "write", "verify"]
        .into_iter()
        .filter_map(|kind| {
            json["scsi_error_counter_log"][kind]["total_uncorrected_errors"].as_u64()
        })
        .reduce(u64::saturating_add);
    // A disk without a sensor reports 0, 126, 128 or 255.
    let temperature_celsius = json["temperature"]["current"]
        .as_i64()
        .filter(|it| *it != 0 && (-60..126).contains(it));
    let (failures, reports_temperature) = failures(json);
    let end_to_end_errors = count(json, 184, &["End-to-End"]);
    let has_own_warning = |it: &Value| {
        name_of(it).contains("Temperature") || it["id"] == 184 && end_to_end_errors > Some(0)
    };
    let worn = attributes(json).iter().filter(|it| {
        it["when_failed"] == "now" && it["flags"]["prefailure"] != true && !has_own_warning(it)
    });
    Smart {
        read_at,
        passed: json["smart_status"]["passed"].as_bool(),
        failures,
        wear_percent: wear_percent(json),
        spare_percent: nvme["available_spare"].as_u64(),
        temperature_celsius,
        temperature_warning: reports_temperature
            || temperature_celsius
                .zip(temperature_limit(json))
                .is_some_and(|(now, limit)| now >= limit),
        reallocated_sectors: count(json, 5, &["Realloc", "Retired", "Bad_Bl"])
            .or(json["scsi_grown_defect_list"].as_u64()),
        pending_sectors: count(json, 197, &["Pending_Sector"])
            .or(json["scsi_pending_defects"]["count"].as_u64()),
        media_errors: nvme["media_errors"]
            .as_u64()
            .filter(is_possible_count)
            .or(uncorrected)
            .or(count(json, 187, &["Uncorrect"])),
        offline_uncorrectable_sectors: count(json, 198, &["Uncorrect", "UNC"]),
        end_to_end_errors,
        failed_self_tests: failed_self_tests(json),
        new_cable_errors: None,
        worn_attributes: worn.filter_map(|it| clean(name_of(it))).collect(),
        power_on_hours: json["power_on_time"]["hours"].as_u64(),
    }
}

/// Counts the disk's failed self-tests since its last successful extended self-test, as smartd does.
fn failed_self_tests(json: &Value) -> Option<u64> {
    let ata = &json["ata_smart_self_test_log"]["standard"];
    if ata.is_object() {
        let count = |key: &str| ata[key].as_u64().unwrap_or(0);
        return Some(count("error_count_total").saturating_sub(count("error_count_outdated")));
    }
    // The Self-Test Results log page of SPC-4 has the newest test first. The codes 2 and 6 are the extended tests.
    let scsi = |number: u8| {
        let test = &json[format!("scsi_self_test_{number}")];
        test["code"]["value"]
            .as_u64()
            .zip(test["result"]["value"].as_u64())
    };
    scsi(0)?;
    let recent = (0..20)
        .map_while(scsi)
        .take_while(|test| !matches!(test, (2 | 6, 0)));
    Some(
        recent
            .filter(|(_, result)| (3..=7).contains(result))
            .count() as u64,
    )
}

/// The reasons that the disk gives for expecting to fail, and whether it warns of its temperature.
fn failures(json: &Value) -> (Vec<String>, bool) {
    let status = &json["smart_status"];
    let mut failures = Vec::new();

    let nvme = &json["nvme_smart_health_information_log"];
    let bits = nvme["critical_warning"].as_u64().unwrap_or(0);
    let mut is_hot = bits & NVME_TEMPERATURE != 0;
    let is_only_worn = bits & !NVME_TEMPERATURE == NVME_RELIABILITY
        && nvme["percentage_used"].as_u64() >= Some(100)
        && nvme["media_errors"] == 0;
    let known = NVME_WARNINGS
        .iter()
        .filter(|(bit, _)| bits & bit != 0 && !is_only_worn);
    failures.extend(known.map(|(_, text)| (*text).to_owned()));
    if bits >> 6 != 0 {
        failures.push(format!("it reports the critical warning {bits:#04x}"));
    }

    // Whether wear, heat or the environment explains a FAILED verdict, so that the verdict does not count as a failure.
    let mut is_explained = is_only_worn;
    let scsi = &status["scsi"];
    match scsi["asc"].as_u64().zip(scsi["ascq"].as_u64()) {
        Some((SCSI_WARNING, qualifier)) if SCSI_TEMPERATURE.contains(&qualifier) => is_hot = true,
        Some((SCSI_WARNING, qualifier)) if SCSI_ENVIRONMENT.contains(&qualifier) => {
            is_explained = true
        }
        _ => failures.extend(scsi["ie_string"].as_str().and_then(clean)),
    }
    is_explained |= is_hot;

    for attribute in attributes(json)
        .iter()
        .filter(|it| it["when_failed"] == "now")
    {
        if name_of(attribute).contains("Temperature") {
            is_hot = true;
            is_explained |= attribute["flags"]["prefailure"] == true;
        } else if attribute["flags"]["prefailure"] == true {
            failures.extend(clean(&format!(
                "its attribute {} has reached the threshold",
                name_of(attribute)
            )));
        }
    }

    if status["passed"] == false && failures.is_empty() && !is_explained {
        failures.push("its overall SMART verdict is FAILED".to_owned());
    }
    (failures, is_hot)
}

/// The temperature in °C at which the disk is too hot. `None` for an NVMe disk that states no limit, because such a disk reports
/// overheating in its Critical Warning field.
fn temperature_limit(json: &Value) -> Option<i64> {
    // Ignore limits below 50 °C: some SSDs report a limit of 40 °C, and exceed it in normal use.
    let stated = ["op_limit_max", "drive_trip"].into_iter().find_map(|key| {
        json["temperature"][key]
            .as_i64()
            .filter(|limit| (50..200).contains(limit))
    });
    let usual = match json["rotation_rate"].as_u64() {
        Some(1..) => HARD_DISK_CELSIUS,
        _ => SSD_CELSIUS,
    };
    stated.or((json["device"]["protocol"] != "NVMe").then_some(usual))
}

fn wear_percent(json: &Value) -> Option<u64> {
    json["nvme_smart_health_information_log"]["percentage_used"]
        .as_u64()
        .or(json["scsi_percentage_used_endurance_indicator"].as_u64())
        // Ignore `endurance_used` for an ATA disk (one with attributes), because smartctl may have guessed the value.
        .or(json["endurance_used"]["current_percent"]
            .as_u64()
            .filter(|_| attributes(json).is_empty()))
        .or_else(|| ata_wear_percent(json))
}

/// Page 7 of the ATA device statistics has the Percentage Used Endurance Indicator at offset 8.
fn endurance_statistic(json: &Value) -> Option<u64> {
    let page = list(&json["ata_device_statistics"]["pages"])
        .iter()
        .find(|page| page["number"] == 7)?;
    list(&page["table"])
        .iter()
        .find(|entry| entry["offset"] == 8)?["value"]
        .as_u64()
}

/// The wear of an ATA SSD. It comes from the standard endurance statistic, unless that is missing or the vendor's attribute shows
/// that it has wrapped around or is stuck.
fn ata_wear_percent(json: &Value) -> Option<u64> {
    // Some hard disks report the endurance statistic too, although it applies only to SSDs.
    if json["rotation_rate"].as_u64() > Some(0) {
        return None;
    }
    let statistic = endurance_statistic(json);
    let is_stuck = statistic == Some(255);
    // For a disk that is not in its database, smartctl guesses the attribute names. Attribute 230 has a name from `LIFE_LEFT` on
    // some disks, but rises with wear instead of falling.
    let is_trusted = |it: &Value| {
        it["id"] != 230 && (json["in_smartctl_database"] == true || is_stuck && it["id"] == 233)
    };
    let named = |name: &&str| {
        attributes(json)
            .iter()
            .find(|it| name_of(it).starts_with(*name) && is_trusted(it))
    };
    let Some((attribute, mut left)) = LIFE_LEFT
        .iter()
        .find_map(named)
        .and_then(|it| Some((it, it["value"].as_u64()?)))
    else {
        return statistic;
    };
    let raw = raw_of(attribute).filter(|raw| *raw <= 100 && name_of(attribute) == "SSD_Life_Left");
    // Some Phison firmware swaps the two values: the raw value is the remaining life, and the normalized value is the wear.
    if json["model_family"]
        .as_str()
        .is_some_and(|it| it.starts_with("Phison"))
    {
        left = left.max(raw.unwrap_or(0));
    }
    let used = Some(100_u64.saturating_sub(left));
    match (left, raw) {
        // The attribute says that the disk is worn out. The endurance statistic of some disks wraps to 0 at 100, so take the
        // higher of the two values.
        (..=1, Some(..=1)) => statistic.max(used),
        // The endurance statistic of some disks is always 255. If the attribute shows more than 10% of life left, use the
        // attribute.
        (11..=100, _) if is_stuck => used,
        _ => statistic.or(used),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(status: u64, mut json: Value) -> Result<Report, String> {
        json["smartctl"]["exit_status"] = status.into();
        parse(&json.to_string(), Timestamp::UNIX_EPOCH).unwrap()
    }

    fn attribute(id: u64, name: &str, value: u64, raw: &str, when_failed: &str) -> Value {
        let (flags, raw) = (
            json!({"prefailure": id == 5}),
            json!({"value": 1_u64 << 40, "string": raw}),
        );
        json!({"id": id, "name": name, "value": value, "when_failed": when_failed, "flags": flags, "raw": raw})
    }

    #[test]
    fn a_sata_hard_disk_that_fails() {
        let table = [
            attribute(5, "Reallocated_Sector_Ct", 3, "3912 (0 7)", "now"),
            attribute(187, "Reported_Uncorrect", 1, "12", "now"),
            attribute(197, "Current_Pending_Sector", 100, "8", ""),
            attribute(233, "Media_Wearout_Indicator", 1, "0", ""),
        ];
        let json = json!({
            "model_name": "Big 4\u{1b}", "serial_number": " Z1 ", "rotation_rate": 7200, "smart_status": {"passed": false},
            "ata_smart_attributes": {"table": table}, "temperature": {"current": 60}, "power_on_time": {"hours": 9},
        });
        let report = parsed(8 | 16 | 4, json).unwrap();
        assert_eq!(
            (report.model.as_deref(), report.serial.as_deref()),
            (Some("Big 4"), Some("Z1"))
        );
        let expected = Smart {
            passed: Some(false),
            failures: vec!["its attribute Reallocated_Sector_Ct has reached the threshold".into()],
            temperature_celsius: Some(60),
            temperature_warning: true,
            reallocated_sectors: Some(3912),
            pending_sectors: Some(8),
            media_errors: Some(12),
            power_on_hours: Some(9),
            worn_attributes: vec!["Reported_Uncorrect".into()],
            ..Smart::default()
        };
        assert_eq!(report.smart, expected);
    }

    #[test]
    fn the_wear_of_a_sata_ssd_comes_from_the_standard_log_or_from_a_known_attribute() {
        let table = [
            attribute(197, "Current_Pending_ECC_Cnt", 0, "1", ""),
            attribute(230, "Media_Wearout_Indicator", 1, "1", ""),
            attribute(177, "Wear_Leveling_Count", 88, "1", ""),
        ];
        let mut json = json!({"rotation_rate": 0, "ata_smart_attributes": {"table": table}, "temperature": {"current": 65}});
        assert_eq!(parsed(4, json.clone()).unwrap().smart.wear_percent, None);
        json["in_smartctl_database"] = true.into();
        let smart = parsed(4, json.clone()).unwrap().smart;
        assert_eq!(
            (
                smart.wear_percent,
                smart.pending_sectors,
                smart.temperature_warning
            ),
            (Some(12), None, false)
        );
        json["ata_device_statistics"] =
            json!({"pages": [{"number": 7, "table": [{"offset": 8, "value": 14}]}]});
        assert_eq!(parsed(0, json).unwrap().smart.wear_percent, Some(14));
    }

    fn sata(table: &[Value], mut json: Value) -> Report {
        json["smart_status"]["passed"] = true.into();
        json["in_smartctl_database"] = true.into();
        json["ata_smart_attributes"]["table"] = table.into();
        parsed(0, json).unwrap()
    }

    #[test]
    fn the_wear_statistic_is_compared_with_the_attribute() {
        for (family, rotation_rate, statistic, name, value, raw, expected) in [
            (
                "Intel",
                0,
                Some(255),
                "Media_Wearout_Indicator",
                97,
                "0",
                Some(3),
            ),
            (
                "Samsung",
                0,
                Some(255),
                "Wear_Leveling_Count",
                1,
                "9000",
                Some(255),
            ),
            ("Toshiba", 7200, Some(106), "Loaded_Hours", 50, "0", None),
            ("Phison", 0, Some(0), "SSD_Life_Left", 0, "0", Some(100)),
            ("Phison", 0, Some(0), "SSD_Life_Left", 0, "100", Some(0)),
            ("Phison", 0, None, "SSD_Life_Left", 2, "98", Some(2)),
            ("SK hynix", 0, None, "SSD_Life_Left", 2, "98", Some(98)),
        ] {
            let json = json!({
                "model_family": family, "rotation_rate": rotation_rate, "endurance_used": {"current_percent": 77},
                "ata_device_statistics": {"pages": [{"number": 7, "table": [{"offset": 8, "value": statistic}]}]},
            });
            let smart = sata(&[attribute(231, name, value, raw, "")], json).smart;
            assert_eq!(smart.wear_percent, expected, "{family} {value} {raw}");
        }
    }

    #[test]
    fn impossible_values_are_dropped() {
        for (value, raw, expected) in [
            (100, "8590393344", None),
            (100, "196608", None),
            (1, "196608", Some(196_608)),
        ] {
            let table = [attribute(187, "Reported_Uncorrect", value, raw, "")];
            assert_eq!(sata(&table, json!({})).smart.media_errors, expected);
        }
        for temperature in [
            json!({"current": 128}),
            json!({"current": 45, "op_limit_max": 40}),
        ] {
            let smart = sata(&[], json!({"temperature": temperature})).smart;
            assert!(!smart.temperature_warning, "{temperature}");
        }
    }

    #[test]
    fn a_sick_disk_with_a_good_verdict_shows_its_defects() {
        let table = [
            attribute(4, "Start_Stop_Count", 1, "99999", "now"),
            attribute(184, "End-to-End_Error", 1, "153", "now"),
            attribute(198, "Offline_Uncorrectable", 100, "16", ""),
        ];
        let log = json!({"standard": {"error_count_total": 3, "error_count_outdated": 2}});
        let smart = sata(&table, json!({"ata_smart_self_test_log": log})).smart;
        assert_eq!(
            [
                smart.end_to_end_errors,
                smart.offline_uncorrectable_sectors,
                smart.failed_self_tests
            ],
            [153, 16, 1].map(Some)
        );
        assert_eq!(smart.worn_attributes, ["Start_Stop_Count"]);
    }

    #[test]
    fn only_a_good_extended_self_test_outdates_a_failed_one() {
        let mut json = json!({});
        let (good_short, aborted, failed, good_extended) = ((1, 0), (2, 1), (1, 7), (2, 0));
        for (number, (code, result)) in [good_short, aborted, failed, good_extended, failed]
            .into_iter()
            .enumerate()
        {
            json[format!("scsi_self_test_{number}")] =
                json!({"code": {"value": code}, "result": {"value": result}});
        }
        assert_eq!(failed_self_tests(&json), Some(1));
    }

    #[test]
    fn the_errors_of_earlier_cables_do_not_count() {
        let mut last = None;
        for (total, new) in [("500", 0), ("503", 3), ("520", 20)] {
            let mut report = sata(
                &[attribute(199, "UDMA_CRC_Error_Count", 200, total, "")],
                json!({}),
            );
            report.count_cable_errors(last);
            assert_eq!(report.smart.new_cable_errors, Some(new));
            last = Some(report);
        }
    }

    #[test]
    fn an_nvme_disk_that_has_only_used_its_endurance_is_not_failing() {
        for (used, media_errors, failures) in [(100, 0, 0), (99, 0, 1), (100, 1, 1)] {
            let log = json!({"critical_warning": 4, "percentage_used": used, "media_errors": media_errors});
            let json = json!({"smart_status": {"passed": false}, "nvme_smart_health_information_log": log});
            assert_eq!(
                parsed(8, json).unwrap().smart.failures.len(),
                failures,
                "{log}"
            );
        }
    }

    #[test]
    fn a_sas_disk() {
        let errors = json!({"read": {"total_uncorrected_errors": 2}, "verify": {"total_uncorrected_errors": 1}});
        let mut json = json!({
            "scsi_model_name": "ACME S", "smart_status": {"passed": false, "scsi": {"asc": 93, "ascq": 0, "ie_string": "IMPENDING"}},
            "temperature": {"current": 66, "drive_trip": 68}, "rotation_rate": 10000, "scsi_grown_defect_list": 4,
            "scsi_pending_defects": {"count": 1}, "scsi_error_counter_log": errors, "scsi_percentage_used_endurance_indicator": 5,
        });
        let Report { model, smart, .. } = parsed(8, json.clone()).unwrap();
        assert_eq!(
            (model.as_deref(), smart.temperature_warning),
            (Some("ACME S"), false)
        );
        assert_eq!(smart.failures, ["IMPENDING"]);
        let numbers = [
            smart.reallocated_sectors,
            smart.pending_sectors,
            smart.media_errors,
            smart.wear_percent,
        ];
        assert_eq!(numbers, [4, 1, 3, 5].map(Some));
        for (qualifier, failures, is_hot) in [
            (0x01, 0, true),
            (0x0b, 0, true),
            (0x0e, 0, false),
            (0x03, 1, false),
        ] {
            json["smart_status"]["scsi"] =
                json!({"asc": 11, "ascq": qualifier, "ie_string": "warning"});
            let smart = parsed(8, json.clone()).unwrap().smart;
            assert_eq!(
                (smart.failures.len(), smart.temperature_warning),
                (failures, is_hot)
            );
        }
    }

    #[test]
    fn an_old_age_attribute_for_heat_does_not_explain_a_failed_verdict() {
        let table = [attribute(190, "Airflow_Temperature_Cel", 40, "60", "now")];
        let json =
            json!({"smart_status": {"passed": false}, "ata_smart_attributes": {"table": table}});
        let smart = parsed(8, json).unwrap().smart;
        assert_eq!((smart.failures.len(), smart.temperature_warning), (1, true));
    }

    #[test]
    fn an_nvme_disk_that_is_only_hot_is_not_failing() {
        for (bits, failures, is_hot) in [
            (0, 0, false),
            (2, 0, true),
            (1, 1, false),
            (0x0e, 2, true),
            (0x40, 1, false),
        ] {
            let log = json!({"critical_warning": bits, "available_spare": 9, "percentage_used": 104, "media_errors": 0});
            let json = json!({
                "device": {"protocol": "NVMe"}, "smart_status": {"passed": bits == 0}, "temperature": {"current": 75},
                "nvme_smart_health_information_log": log,
            });
            let smart = parsed(0, json).unwrap().smart;
            assert_eq!(
                (smart.failures.len(), smart.temperature_warning),
                (failures, is_hot),
                "{bits}"
            );
            assert_eq!(
                [smart.spare_percent, smart.wear_percent, smart.media_errors],
                [9, 104, 0].map(Some)
            );
        }
    }

    #[test]
    fn a_run_without_data_says_why() {
        let error =
            |text: &str| json!({"smartctl": {"messages": [{"severity": "error", "string": text}]}});
        for (status, json, expected) in [
            (ASLEEP, json!({}), "standby"),
            (
                2,
                error("open failed: Permission denied"),
                "must run as root",
            ),
            (1, error("Unknown USB bridge"), "Unknown USB bridge"),
            (
                4,
                json!({"smart_support": {"available": false}, "smart_status": {"passed": true}}),
                "does not support",
            ),
            (
                0,
                json!({"smart_support": {"available": true, "enabled": false}}),
                "--smart=on",
            ),
            (
                4,
                json!({"smart_status": 7, "ata_smart_attributes": {"table": "x"}, "temperature": []}),
                "exit status 4",
            ),
        ] {
            let why = parsed(status, json).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
        for output in ["", "[]", "{}", r#"{"smartctl":"#] {
            assert_eq!(parse(output, Timestamp::UNIX_EPOCH), None);
        }
    }
}
