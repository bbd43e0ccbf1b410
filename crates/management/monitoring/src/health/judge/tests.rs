use api::model::Quorum;
use serde_json::{Value, json};

use super::*;

fn now() -> Timestamp {
    "2026-12-01T12:00:00Z".parse().unwrap()
}

/// The ID and the level of each finding.
fn found(facts: &Facts) -> Vec<(String, Level)> {
    let findings = judge(facts, now());
    for finding in &findings {
        assert!(!finding.what.is_empty());
    }
    findings
        .into_iter()
        .map(|finding| (finding.id, finding.level))
        .collect()
}

/// Builds an API object from the complete JSON `whole`, with the fields in `changes` replaced.
fn changed<T: serde::Serialize + serde::de::DeserializeOwned>(whole: Value, changes: Value) -> T {
    let mut whole = whole;
    for (key, value) in changes.as_object().unwrap() {
        assert!(whole.get(key).is_some(), "{key}");
        whole[key] = value.clone();
    }
    serde_json::from_value(whole).unwrap()
}

fn device(changes: Value) -> Device {
    let whole = json!({
        "name": "d1", "path": "/d1", "uuid": "", "state": "online", "reason": null, "warnings": [], "role": "data",
        "size_bytes": 1, "used_bytes": 0, "free_bytes": 1, "direct": false, "volumes": [], "keys_of": [],
        "errors": {"read": 0, "write": 0, "flush": 0, "hang": 0},
    });
    changed(whole, changes)
}

fn volume(health: &str) -> Volume {
    let whole = json!({
        "name": "v", "lun": 0, "uuid": "", "naa": "", "state": "online", "reason": null, "size_bytes": 1,
        "block_size_bytes": 512, "layout": "linear", "columns": 1, "stripe_unit_bytes": null, "mirrors": 1,
        "health": "good", "persist": "aptpl", "devices": [], "keys_on": [], "sessions": 0, "plexes": [], "job": null,
    });
    changed(whole, json!({ "health": health }))
}

#[test]
fn a_snapshot_store_counts_like_a_volume() {
    for (health, id, level) in [
        ("degraded", "volume-degraded:v:snapshots", Level::Warning),
        ("failed", "snapshots-at-risk:v", Level::Critical),
        ("not-served", "snapshots-at-risk:v", Level::Critical),
    ] {
        let store = Volume {
            name: "v:snapshots".into(),
            store_of: Some("v".into()),
            ..volume(health)
        };
        let facts = Facts {
            volumes: vec![store],
            ..Facts::default()
        };
        assert_eq!(found(&facts), [(id.to_owned(), level)]);
    }
}

#[test]
fn an_interrupted_removal_of_a_server_names_both_ways_out() {
    let computer = |name: &str| {
        let whole = json!({
            "name": name, "role": "server", "state": "online", "reason": null, "serving": name == "a", "votes": name == "a",
            "devices": [format!("{name}1")], "links": [], "encrypted": true, "survives_loss": true, "at_risk": null,
            "resync_source": false,
        });
        serde_json::from_value(whole).unwrap()
    };
    let advice = |state: &str| {
        let facts = Facts {
            computers: ["a", "b", "c"].map(computer).into(),
            devices: vec![
                device(json!({"name": "a1"})),
                device(json!({"name": "b1", "state": state})),
                device(json!({"name": "c1"})),
            ],
            ..Facts::default()
        };
        let finding = local_disks::computers(&facts).remove(0);
        assert_eq!(finding.id, "machines-votes");
        finding.advice.unwrap()
    };
    assert!(advice("online").starts_with("the votes move when"));
    let told = advice("evacuated");
    for command in [
        "'ringfence server remove b'",
        "'ringfence device online b1'",
    ] {
        assert!(told.contains(command), "{told}");
    }
}

#[test]
fn a_volume_that_went_back_names_the_command_that_accepts_it() {
    let waiting = Volume {
        rolled_back: true,
        ..volume("not-served")
    };
    let found = super::volume(&waiting).unwrap();
    assert_eq!(
        (found.id.as_str(), found.level),
        ("volume-rolled-back:v", Level::Critical)
    );
    assert!(found.advice.unwrap().contains("volume accept-older-data v"));
}

fn domain(state: &str, changes: Value) -> Domain {
    let member = json!({
        "domain": "web", "member": "vm1", "state": state, "initiators": [], "votes": 1, "methods": [], "slot": 0,
        "registered": true, "sessions": 1, "fence": null,
    });
    let place = json!({"volume": "v", "lun": 0, "naa": "", "state": "online"});
    let whole = json!({
        "name": "web", "uuid": "", "state": "good", "epoch": 1, "volumes": [], "mailbox": place, "members": [member],
        "draining": [], "quorum": null, "prefer": "largest", "window_ms": 1, "votes_total": 1, "verdict": null,
    });
    changed(whole, changes)
}

#[test]
fn what_is_well_is_no_problem() {
    let facts = Facts {
        devices: vec![
            device(json!({})),
            device(json!({"state": "evacuated", "reason": "it is empty"})),
        ],
        volumes: vec![volume("good")],
        domains: vec![domain("member", json!({})), domain("fenced", json!({}))],
        ..Facts::default()
    };
    assert_eq!(found(&facts), []);
}

#[test]
fn a_degraded_volume_stays_a_warning_during_its_resync_and_a_short_resync_alone_is_none() {
    let problems = |memory: &mut crate::health::Memory, health, second| {
        let findings = super::volume(&volume(health)).into_iter().collect();
        let problems = memory.note(findings, now() + SignedDuration::from_secs(second));
        problems.len()
    };
    let memory = &mut crate::health::Memory::default();
    assert_eq!(problems(memory, "degraded", 0), 1);
    assert_eq!(problems(memory, "resync", 5), 1);
    assert_eq!(problems(memory, "good", 110), 0);
    assert_eq!(problems(memory, "resync", 120), 0);
    assert_eq!(problems(memory, "resync", 180), 1);
}

#[test]
fn each_state_of_a_device_and_a_volume() {
    use Level::{Critical, Warning};
    for (state, kind, level) in [
        ("failed", "device-failed", Warning),
        ("missing", "device-missing", Warning),
        ("hung", "device-hung", Warning),
        ("full", "device-full", Critical),
        ("deleted", "device-deleted", Critical),
        ("moved", "device-moved", Warning),
        ("stale", "device-stale", Warning),
    ] {
        let facts = Facts {
            devices: vec![device(json!({ "state": state }))],
            ..Facts::default()
        };
        assert_eq!(found(&facts), [(format!("{kind}:d1"), level)]);
    }
    for (health, kind, level) in [
        ("not-served", "volume-not-served", Critical),
        ("failed", "volume-failed", Critical),
        ("degraded", "volume-degraded", Warning),
    ] {
        let facts = Facts {
            volumes: vec![volume(health)],
            ..Facts::default()
        };
        assert_eq!(found(&facts), [(format!("{kind}:v"), level)]);
    }
    let keys = |current| Facts {
        volumes: vec![Volume {
            keys: Some(Quorum {
                current,
                of: 3,
                needed: 2,
            }),
            ..volume("degraded")
        }],
        ..Facts::default()
    };
    let degraded = || ("volume-degraded:v".to_owned(), Warning);
    assert_eq!(found(&keys(2)), [degraded()]);
    let lost = ("keys-majority:v".to_owned(), Critical);
    assert_eq!(found(&keys(1)), [lost, degraded()]);
    let at_risk = Facts {
        devices: vec![device(json!({"warnings": ["one", "two"]}))],
        ..Facts::default()
    };
    assert_eq!(found(&at_risk), [("device-risk:d1".into(), Warning)]);
}

#[test]
fn domains_certificates_and_the_computer() {
    use Level::{Critical, Warning};
    let quorum =
        json!({"device": "d1", "server": null, "votes": 1, "votes_fixed": true, "state": "lost"});
    let certificate = |name: &str, days_left, refused| CertificateInfo {
        domain: None,
        replaced: false,
        name: name.into(),
        serial: None,
        at: None,
        ends: None,
        days_left: Some(days_left),
        refused,
    };
    let facts = Facts {
        domains: vec![
            domain("fencing", json!({})),
            domain("suspect", json!({"draining": ["vm7"], "quorum": quorum})),
        ],
        certificates: vec![
            certificate("ended", -1, false),
            certificate("soon", 5, false),
            certificate("later", 300, false),
            certificate("stolen", -1, true),
        ],
        crash: Some((now() - SignedDuration::from_mins(59), Crash::Computer)),
        event_ahead: Some(now() + SignedDuration::from_mins(5)),
        ..Facts::default()
    };
    let want = [
        ("fence-not-proven:web/vm1", Critical),
        ("member-suspect:web/vm1", Warning),
        ("domain-draining:web", Critical),
        ("quorum-device:web", Warning),
        ("certificate:ended", Critical),
        ("certificate:soon", Warning),
        ("crash", Warning),
        ("clock", Warning),
    ];
    assert_eq!(
        found(&facts),
        want.map(|(id, level)| (id.to_owned(), level))
    );
    for (set_ago, by, said) in [
        (59, 7200, Some("the clock was set ahead by 2h")),
        (59, -90, Some("the clock was set back by 1m 30s")),
        (61, 7200, None),
    ] {
        let facts = Facts {
            clock_set: Some(Step {
                at: now() - SignedDuration::from_mins(set_ago),
                by: SignedDuration::from_secs(by),
            }),
            ..Facts::default()
        };
        let told = judge(&facts, now()).pop().map(|finding| finding.what);
        assert_eq!(told.as_deref(), said);
    }
    let old = Facts {
        crash: Some((now() - SignedDuration::from_mins(61), Crash::Computer)),
        ..Facts::default()
    };
    assert_eq!(found(&old), []);
}

#[test]
fn a_pool_without_a_majority() {
    let pool = |current| {
        serde_json::from_value(json!({
            "uuid": null, "state": "online", "devices": [], "devices_missing": [], "volumes": 0, "volumes_not_served": [],
            "volumes_failed": [], "volumes_degraded": [], "volumes_resync": [], "size_bytes": 0, "used_bytes": 0,
            "free_bytes": 0, "config": {"current": current, "of": 3, "needed": 2},
        }))
        .unwrap()
    };
    let of = |current| Facts {
        pool: Some(pool(current)),
        ..Facts::default()
    };
    assert_eq!(found(&of(2)), []);
    assert_eq!(
        found(&of(1)),
        [("configuration".to_owned(), Level::Critical)]
    );
}

#[test]
fn the_advice_for_a_thin_volume_can_help_and_destroys_nothing() {
    let only = |volume: Volume| {
        let thin = Volume {
            thin: true,
            ..volume
        };
        let mut found = Vec::from_iter(of_volume(&thin));
        assert_eq!(found.len(), 1, "{found:?}");
        let found = found.remove(0);
        (found.id, found.level, found.advice.unwrap())
    };
    let job = json!({
        "volume": "v", "id": "1", "job": "clone", "to": [], "state": "stalled", "reason": "no free space",
        "done_bytes": 0, "total_bytes": 1, "percent": 0,
    });
    let (id, level, advice) = only(Volume {
        job: serde_json::from_value(job).unwrap(),
        origin: Some(api::model::Origin {
            snapshot: Some("b@1".into()),
            view: false,
            trouble: None,
        }),
        ..volume("good")
    });
    assert_eq!((&*id, level), ("job-stalled:v:clone", Level::Warning));
    assert!(!advice.contains("delete"), "{advice}");

    let (_, _, advice) = only(Volume {
        rolled_back: true,
        chunks_lost: true,
        ..volume("not-served")
    });
    assert!(
        advice.contains("accept-older-data v") && !advice.contains("device"),
        "{advice}"
    );

    let (id, level, advice) = only(volume("failed"));
    assert_eq!((&*id, level), ("volume-failed:v", Level::Critical));
    assert!(advice.contains("slab"), "{advice}");
}

#[test]
fn a_plain_device_is_a_problem_only_where_encryption_is_required() {
    use api::model::Encryption::{Encrypted, Plain, Unknown};
    let pool = json!({
        "uuid": "1", "state": "online", "devices": [], "devices_missing": [], "volumes": 0, "volumes_not_served": [],
        "volumes_failed": [], "volumes_degraded": [], "volumes_resync": [], "size_bytes": 1, "used_bytes": 0, "free_bytes": 1,
        "config": {"current": 1, "of": 1, "needed": 1}, "require_encryption": false,
    });
    for (is_required, state, encryption, locked, expected) in [
        (false, "online", Plain, false, None),
        (true, "online", Encrypted, false, None),
        (true, "online", Plain, false, Some("unencrypted:d1")),
        (true, "online", Unknown, false, Some("unencrypted:d1")),
        (true, "missing", Unknown, false, Some("device-missing:d1")),
        (true, "missing", Encrypted, true, Some("device-locked:d1")),
    ] {
        let facts = Facts {
            pool: Some(changed(
                pool.clone(),
                json!({ "require_encryption": is_required }),
            )),
            devices: vec![Device {
                encryption,
                locked,
                ..device(json!({ "state": state }))
            }],
            ..Facts::default()
        };
        assert_eq!(
            found(&facts),
            Vec::from_iter(expected.map(|id| (id.to_owned(), Level::Warning)))
        );
    }
}

#[test]
fn a_stalled_migration_of_a_good_volume_is_a_problem() {
    let job = json!({
        "volume": "v", "id": "1", "job": "migrate", "to": [], "state": "stalled", "reason": "no free space",
        "done_bytes": 0, "total_bytes": 1, "percent": 0,
    });
    let facts = Facts {
        volumes: vec![Volume {
            job: serde_json::from_value(job).unwrap(),
            ..volume("good")
        }],
        ..Facts::default()
    };
    assert_eq!(
        found(&facts),
        [("job-stalled:v:migrate".to_owned(), Level::Warning)]
    );
}

#[test]
fn the_advice_for_a_missing_device_fits_its_place() {
    let cut_off = Some(api::model::DeviceCause::Disconnected);
    for (role, path, cause, expected) in [
        ("witness", "/witness", cut_off, (true, false)),
        ("data", "/d1", cut_off, (true, true)),
        ("data", "/d1", None, (false, true)),
    ] {
        let advice = super::missing_advice(&Device {
            server: Some("c".to_owned()),
            cause,
            ..device(json!({ "role": role, "path": path }))
        });
        assert_eq!(
            (advice.contains("MTU"), advice.contains("device replace")),
            expected,
            "{advice}"
        );
    }
}

#[test]
fn a_disk_with_several_symptoms_is_one_problem_with_the_advice_for_the_worst() {
    let symptom = |kind: &str| api::model::Symptom {
        kind: format!("disk-{kind}"),
        what: kind.to_owned(),
        advice: kind.to_owned(),
    };
    let found = super::device_warnings::findings(&Device {
        symptoms: vec![symptom("failing"), symptom("bad-sectors")],
        ..device(json!({}))
    });
    let what = "device d1: failing; bad-sectors".to_owned();
    assert_eq!(
        found,
        [Finding::new("disk-failing", "d1", Level::Warning, what).advise("failing")]
    );
}

#[test]
fn the_cause_of_a_device_decides_and_not_its_words() {
    use api::model::DeviceCause::{LeftOut, Slow};
    let ids = |cause| {
        let found = super::device_warnings::findings(&Device {
            cause,
            ..device(json!({"warnings": ["it is slow", "other words"]}))
        });
        Vec::from_iter(found.into_iter().map(|it| it.id))
    };
    assert_eq!(ids(None), ["device-risk:d1"]);
    assert_eq!(ids(Some(Slow)), ["device-slow:d1", "device-risk:d1"]);
    let advice = super::missing_advice(&Device {
        cause: Some(LeftOut),
        ..device(json!({}))
    });
    assert!(
        advice.contains("device online d1 --path PATH") && !advice.contains("automatically"),
        "{advice}"
    );
}

#[test]
fn a_standby_that_answers_but_cannot_report_is_not_to_be_removed() {
    let advice = |computer_state: &str| {
        let server = |name: &str, state: &str| {
            let server = json!({"head": name, "state": state, "methods": [], "serving": state == "active", "automatic": false});
            serde_json::from_value(server).unwrap()
        };
        let computer = json!({
            "name": "b", "role": "server", "state": computer_state, "reason": null, "serving": false, "votes": true, "devices": [],
            "links": [], "encrypted": true, "survives_loss": true, "at_risk": null, "resync_source": false,
        });
        let facts = Facts {
            servers: vec![server("a", "active"), server("b", "silent")],
            computers: vec![serde_json::from_value(computer).unwrap()],
            ..Facts::default()
        };
        let mut findings = judge(&facts, now()).into_iter();
        let silent = findings.find(|it| it.id == "head-silent:b");
        silent.unwrap().advice.unwrap()
    };
    assert!(advice("unreachable").contains("server remove b"));
    let answering = advice("online");
    assert!(answering.contains("firewall of a") && !answering.contains("remove"));
}

/// Server a is active. Each case lists the state of its links to b and c. A "broken" link has lost packets, and is silent now.
#[test]
fn trouble_with_all_other_computers_is_the_fault_of_the_active_server() {
    let (cable_of_a, cable_of_b) = ("switch port of a", "switch port of b");
    type IdAndAdvice<'a> = (&'a str, &'a str);
    #[rustfmt::skip]
    let table: [([&str; 2], &[IdAndAdvice]); 9] = [
        (["well", "well"],          &[]),
        (["lossy", "well"],         &[("link-bad:b", cable_of_b)]),
        (["lossy", "lossy"],        &[("link-bad:a", cable_of_a)]),
        (["lossy", "broken"],       &[("link-bad:a", cable_of_a), ("machine:c", cable_of_a)]),
        (["lossy", "silent"],       &[("link-bad:b", cable_of_b), ("machine:c", "ringfence runs")]),
        (["well", "silent"],        &[("machine:c", "server remove c")]),
        (["down", "well"],          &[("machine-link:b", "check the cable, the switch")]),
        (["down", "down"],          &[("machine-link:a", cable_of_a)]),
        (["silent", "silent"],      &[("machine:b", "ringfence runs"), ("machine:c", "ringfence runs")]),
    ];
    for ([b, c], expected) in table {
        let computer = |(name, link): (&str, &str)| {
            let state = if link == "down" {
                "unreachable"
            } else {
                "online"
            };
            let links = json!([{"address": "192.0.2.1:3264", "state": state, "loses_packets": matches!(link, "lossy" | "broken")}]);
            let computer = json!({
                "name": name, "role": "server", "state": "online", "reason": matches!(link, "silent" | "broken").then_some("no answer"),
                "serving": name == "a", "votes": true, "devices": [], "links": links, "encrypted": true, "survives_loss": true,
                "at_risk": null, "resync_source": false,
            });
            serde_json::from_value(computer).unwrap()
        };
        let facts = Facts {
            computers: [("a", "well"), ("b", b), ("c", c)].map(computer).into(),
            ..Facts::default()
        };
        let found = judge(&facts, now());
        let is_right = |(it, (id, advice)): (&Finding, &(&str, &str))| {
            it.id == *id && it.advice.as_ref().unwrap().contains(advice)
        };
        assert!(
            found.len() == expected.len() && found.iter().zip(expected).all(is_right),
            "{b}, {c}: {found:?}"
        );
    }
}
