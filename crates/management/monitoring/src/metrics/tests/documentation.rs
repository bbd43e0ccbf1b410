//! Writes the table of `docs/metrics.md` from what the daemon serves, so that the help texts are the documentation.

use serde_json::json;

use super::{Duration, Metrics, MetricsFormat, metrics, model};

/// Metrics in which every family has a value. That is needed because a family without a value would be missing from the output.
fn complete() -> Metrics {
    let time = "2026-12-01T12:00:00Z";
    let mut metrics = metrics();
    let facts = &mut metrics.facts;
    (facts.pool.as_mut().unwrap().backups).push(model(
        json!({"directory": "/backup", "volumes": "all volumes", "first": time}),
    ));
    facts.tenants.push(model(json!({
        "name": "acme", "uuid": "", "target": "", "nqn": "", "quota_bytes": 1, "used_bytes": 1, "volumes": 1, "volumes_max": 1,
        "sessions": 1, "sessions_max": 1, "iops": 1, "rate_bytes_per_second": 1, "limited_ms": 1, "from": [], "chap_accounts": 0,
    })));
    facts.computers.push(model(json!({
        "name": "a", "role": "server", "state": "online", "serving": true, "votes": true, "devices": [], "encrypted": true,
        "links": [{"address": "192.0.2.1:3264", "state": "online"}], "survives_loss": true, "resync_source": false,
    })));
    facts.replicas.push(model(json!({
        "name": "web", "site": "b", "role": "primary", "epoch": 1, "volumes": [], "members": [], "every_s": 1, "compress": true,
        "keep_s": 1, "last_point": time, "age_s": 1, "sent_bytes": 1, "wire_bytes": 1, "received_bytes": 1, "lacks": [],
        "test_volumes": [],
    })));
    facts.schedules.push(model(json!({
        "name": "hourly", "volumes": [], "every_s": 1, "keep": 1, "last": time, "next": time,
    })));
    facts.pool.as_mut().unwrap().space = Some(api::model::PoolSpace {
        promise_limit_bytes: Some(1),
        groups: vec![api::model::ThinGroup {
            full_in_s: Some(1),
            ..Default::default()
        }],
        ..Default::default()
    });
    facts.pool.as_mut().unwrap().config_space = Some(Default::default());
    facts.pool.as_mut().unwrap().dirty_limit_bytes = Some(1);
    facts.dirty_bytes = Some(1);
    facts.volumes[0].log_wait_percent = Some(1);
    let smart = json!({
        "read_at": time, "passed": true, "wear_percent": 1, "spare_percent": 1, "temperature_celsius": -1, "reallocated_sectors": 1,
        "pending_sectors": 1, "media_errors": u64::MAX,
    });
    facts.devices[0].disks = model(json!([{"kernel_name": "sda", "smart": smart}]));
    facts.devices[0].encryption = api::model::Encryption::Encrypted;
    facts.checksums = Some(crate::health::ChecksumFigures {
        found: Default::default(),
        memory: volume_manager::volume::checksums::ChecksumMemory::default().usage(),
    });
    let volume = &mut facts.volumes[0];
    volume.checksums = Some(Default::default());
    (volume.used_bytes, volume.shared_bytes) = (Some(1), Some(1));
    volume.allocated_bytes = Some(1);
    volume.iops = Some(1);
    volume.rate_bytes_per_second = Some(1);
    volume.verify = model(json!({"every_s": 1, "last": time, "checksummed_bytes": 1}));
    volume.snapshots = model(
        json!({"count": 1, "lost": [], "store_bytes": 1, "free_bytes": 1, "reserved_bytes": 0}),
    );
    for usage in metrics.sample.volumes.values_mut() {
        usage.limited = Duration::from_secs(1);
    }
    metrics
}

/// How many families the sources of this module define.
fn defined() -> usize {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/metrics")).unwrap();
    let files = folder
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file());
    let code: String = files
        .map(|path| std::fs::read_to_string(path).unwrap())
        .collect();
    let count = |kind: &&str| code.matches(&format!("families.{kind}(")).count();
    ["gauge", "counter", "histogram"].iter().map(count).sum()
}

/// The row of one family, from its lines in the Prometheus format, without the first `# HELP `.
fn row(family: &str) -> String {
    let mut lines = family.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
    let sample = lines.find(|line| !line.starts_with('#')).unwrap();
    let names = sample
        .rsplit("=\"")
        .skip(1)
        .filter_map(|before| before.rsplit(['{', ',']).next());
    let mut labels: Vec<String> = names.map(|label| format!("`{label}`")).collect();
    labels.reverse();
    format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "))
}

/// To bring the page up to date, run this test with `UPDATE_DOCS=1`.
#[test]
fn documentation_is_current() {
    let text = complete().text(MetricsFormat::Prometheus).unwrap();
    let mut rows: Vec<String> = text.split("# HELP ").skip(1).map(row).collect();
    assert_eq!(
        rows.len(),
        defined(),
        "complete() must give each family a value"
    );
    rows.sort();

    let header = "| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n";
    tools::generated::assert_current("docs/metrics.md", |page| {
        let (text, _) = page.split_once(header).unwrap();
        format!("{text}{header}{}", rows.concat())
    });
}
