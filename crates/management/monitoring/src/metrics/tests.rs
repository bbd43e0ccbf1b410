//! Tests of the complete metrics text. The end-to-end step `metrics` checks that Prometheus accepts it.

mod documentation;

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::health::Problem;
use figures::Counters;
use logical_unit::Usage;
use serde_json::{Value, json};
use uuid::Uuid;
use volume_manager::pool::DeviceUsage;

use super::*;
use crate::usage::VolumeUsage;

fn model<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn facts() -> Facts {
    let job = json!({
        "volume": "shared", "id": "", "job": "migrate", "to": [], "state": "running", "reason": null,
        "done_bytes": 1024, "total_bytes": 4096, "percent": 25, "rate_bytes_per_second": null,
        "limit_bytes_per_second": null, "eta_s": null,
    });
    let volume = json!({
        "name": "shared", "lun": 0, "uuid": "", "naa": "", "state": "online", "reason": null, "size_bytes": 8192,
        "block_size_bytes": 512, "layout": "linear", "columns": 1, "stripe_unit_bytes": null, "mirrors": 1,
        "health": "good", "persist": "aptpl", "devices": [], "keys_on": [], "sessions": 0, "plexes": [], "job": job,
    });
    let device = json!({
        "name": "disk1", "path": "/d1", "uuid": "", "state": "failed", "reason": null, "role": "data",
        "size_bytes": 1, "used_bytes": 0, "free_bytes": 1, "direct": false, "volumes": [], "keys_of": [],
        "errors": {"read": 0, "write": 0, "flush": 0, "hang": 0},
    });
    let member = json!({
        "domain": "web", "member": "vm1", "state": "fenced", "initiators": [], "votes": 1, "methods": [], "slot": 0,
        "registered": true, "sessions": 1, "fence": null,
    });
    let place = json!({"volume": "v", "lun": 0, "naa": "", "state": "online"});
    let domain = json!({
        "name": "web", "uuid": "", "state": "good", "epoch": 1, "volumes": [], "mailbox": place, "members": [member],
        "draining": [], "quorum": null, "prefer": "largest", "window_ms": 1, "votes_total": 1, "verdict": null,
    });
    let pool = json!({
        "uuid": "1", "state": "online", "devices": [], "devices_missing": [], "volumes": 1, "volumes_not_served": [],
        "volumes_failed": [], "volumes_degraded": [], "volumes_resync": [], "size_bytes": 10240, "used_bytes": 8192,
        "free_bytes": 2048, "config": {"current": 1, "of": 1, "needed": 1},
        "repair": {"state": "on", "after_s": 600, "suspended_since": null, "volumes": [
            {"volume": "v", "state": "no-source", "reason": "", "starts_in_s": null, "needed_bytes": 4096},
        ]},
    });
    Facts {
        pool: Some(model(pool)),
        devices: vec![model(device)],
        volumes: vec![model(volume)],
        domains: vec![model(domain)],
        alerts: crate::health::CredentialFacts {
            receivers: vec![crate::alert::Receiver {
                alert: "chat".into(),
                to: String::new(),
                failure: Some((jiff::Timestamp::UNIX_EPOCH, String::new())),
                queued: 2,
            }],
            ..Default::default()
        },
        ..Facts::default()
    }
}

fn metrics() -> Metrics {
    let (initiator, device) = (Counters::default(), Counters::default());
    initiator.done(Kind::Read, 4096, Duration::from_micros(50));
    initiator.conflict(Kind::Write);
    device.cached(Kind::Read, 4096);
    device.done(Kind::Flush, 0, Duration::from_millis(3));
    let usage = Usage {
        figures: initiator.read(),
        in_flight: 2,
    };
    let volume = VolumeUsage {
        name: "shared".into(),
        by: BTreeMap::from([(Some(Arc::from("iqn.x:\"a\"\n\\")), usage)]),
        limited: Duration::ZERO,
    };
    let device = DeviceUsage {
        uuid: Uuid::nil(),
        name: "disk1".into(),
        figures: device.read(),
        in_flight: 1,
        checksum_errors: 0,
    };
    let problem = Problem {
        id: "device-failed:disk1".into(),
        level: Level::Warning,
        what: String::new(),
        advice: None,
        since: "2026-12-01T12:00:00Z".parse().unwrap(),
    };
    Metrics {
        sample: Sample {
            at: Instant::now(),
            volumes: BTreeMap::from([(Uuid::nil(), volume)]),
            devices: vec![device],
        },
        facts: facts(),
        health: Health::new(vec![problem], ""),
        fences: Some(Fences {
            initiators: 3,
            members: 1,
        }),
        sessions: 1,
        forwarded_sessions: 0,
    }
}

#[test]
fn everything_is_told() {
    let text = metrics().text(MetricsFormat::Openmetrics).unwrap();
    // The version changes with each release, so keep it out of the snapshot.
    let text = text.replace(env!("CARGO_PKG_VERSION"), "VERSION");
    insta::assert_snapshot!(text);
}

#[test]
fn a_name_makes_no_line_of_its_own() {
    for format in [MetricsFormat::Openmetrics, MetricsFormat::Prometheus] {
        let text = metrics().text(format).unwrap();
        let named = text.lines().filter(|line| line.contains("iqn.x:"));
        let escaped = r#"initiator="iqn.x:\"a\"\n\\""#;
        assert!(named.clone().count() > 2);
        assert!(named.clone().all(|line| line.contains(escaped)), "{text}");
    }
}

#[test]
fn without_a_pool_there_are_no_figures_of_one() {
    let empty = Metrics {
        facts: Facts::default(),
        sample: Sample {
            at: Instant::now(),
            volumes: BTreeMap::new(),
            devices: Vec::new(),
        },
        ..metrics()
    };
    let text = empty.text(MetricsFormat::Openmetrics).unwrap();
    assert!(
        text.contains("ringfence_fences_total{of=\"member\"} 1"),
        "{text}"
    );
    for part in ["pool", "volume", "device_", "initiator_", "domain"] {
        assert!(!text.contains(&format!("ringfence_{part}")), "{text}");
    }
}

#[test]
fn a_detail_is_left_out_and_all_other_lines_stay() {
    use api::protocol::MetricsDetail::{Buckets, Initiators};
    let all = metrics().text(MetricsFormat::Openmetrics).unwrap();
    for (detail, sign) in [(Initiators, "ringfence_initiator_"), (Buckets, "_bucket{")] {
        let fewer = metrics()
            .text_without(MetricsFormat::Openmetrics, vec![detail])
            .unwrap();
        let kept = all
            .lines()
            .filter(|line| !line.contains(sign) || line.contains("+Inf"));
        assert_eq!(Vec::from_iter(fewer.lines()), Vec::from_iter(kept));
        assert!(fewer.len() < all.len());
    }
}
