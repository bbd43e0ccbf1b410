//! What a tenant sees does not depend on what another one does, and it can change nothing of another's.
//!
//! Both tenants use the same names for their volumes, domains and initiators. Each walk goes through every route of the OpenAPI
//! document, or through every operation code.

use std::sync::LazyLock;

use initiator::Session;
use initiator::nvme_host::{Host, commands};
use scsi::Lun;
use scsi::copy::{CopyList, Cscd, Segment, SegmentBody};
use serde_json::{Value, json};

use crate::common::{Daemon, wait_until};
use crate::tenants::{HOST, KIND, VM, bearer, connect, discover, log_in, run, start};

/// What only the provider or the rival has.
const SECRETS: [&str; 5] = ["rival", "hidden", "disk-one", "disk-two", "witness"];

static OPENAPI: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../../../../docs/openapi.json")).unwrap()
});

struct Tenant<'a> {
    daemon: &'a Daemon,
    token: String,
    session: Session,
    host: Host,
}

impl<'a> Tenant<'a> {
    /// Also returns all that it was told while it set itself up.
    fn new(daemon: &'a Daemon, name: &str) -> (Self, Vec<String>) {
        run(
            daemon,
            &format!("tenant create {name} --quota 256M --iops 100000 --from 127.0.0.1"),
        );
        let (token, session, host) = (
            bearer(daemon, name, "admin"),
            log_in(daemon, name, VM, None).unwrap(),
            connect(daemon, name).unwrap(),
        );
        let mut tenant = Self {
            daemon,
            token,
            session,
            host,
        };
        let steps = [
            (
                "POST /volumes".to_owned(),
                json!({"name": "db", "size_bytes": 1 << 20, "shape": {"mirrors": 2}, "grants": {HOST: "rw"}}),
            ),
            (
                "POST /volumes".to_owned(),
                json!({"name": "old", "size_bytes": 1 << 20}),
            ),
            (
                "POST /volumes/old/rename".to_owned(),
                json!({"new_name": "new"}),
            ),
            (
                "POST /volumes/new/set".to_owned(),
                json!({"iops": 500, "labels": {"a": "b"}}),
            ),
            (
                "POST /snapshots".to_owned(),
                json!({"name": "db", "volumes": ["new"]}),
            ),
            (
                "POST /volumes/new/snapshots/db/clone".to_owned(),
                json!({"view": true, "new": {"name": "view", "size_bytes": 0}}),
            ),
            (
                "POST /domains".to_owned(),
                json!({"name": "db", "volumes": ["db"], "quorum": {"device": "auto"}}),
            ),
            (
                "POST /domains/db/members".to_owned(),
                json!({"member": "db", "initiators": [VM, HOST]}),
            ),
            (
                "POST /domains/db/members".to_owned(),
                json!({"member": "gone", "initiators": ["iqn.x:gone"]}),
            ),
            (
                "PUT /volumes/db/grants/domain:db".to_owned(),
                json!({"access": "rw"}),
            ),
            (
                "POST /domains/db/members/gone/fence".to_owned(),
                json!({"methods": ["fabric"]}),
            ),
            (
                "POST /domains/db/members/gone/unfence".to_owned(),
                json!({}),
            ),
        ];
        let mut told: Vec<String> = steps
            .iter()
            .map(|(call, body)| tenant.ask(call, body, "Idempotency-Key"))
            .collect();
        assert!(
            told.iter().all(|answer| answer.starts_with("200")),
            "{told:#?}"
        );
        tenant
            .session
            .clear_unit_attentions(Lun::default())
            .unwrap();
        tenant
            .session
            .register(Lun::default(), 0, 1, false)
            .unwrap();
        tenant.session.reserve(Lun::default(), 1, KIND).unwrap();
        told.extend(
            [
                "GET /events?kind=volume,grant,domain,snapshot,token,registered",
                "GET /pool",
            ]
            .map(|call| tenant.ask(call, &Value::Null, "")),
        );
        (tenant, told)
    }

    /// The status and the text of the answer. With `key_header`, the request is its own idempotency key.
    fn ask(&self, call: &str, body: &Value, key_header: &str) -> String {
        let (method, path) = call.split_once(' ').unwrap();
        let base = if path == "/metrics" { "" } else { "/api/v1" };
        let mut request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://{}{base}{path}", self.daemon.http))
            .header("authorization", &self.token);
        if !key_header.is_empty() {
            request = request.header(key_header, format!("{call}{body}"));
        }
        let agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .build()
            .new_agent();
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut answer = agent.run(request.body(body).unwrap()).unwrap();
        format!(
            "{} {call}: {}",
            answer.status().as_u16(),
            answer.body_mut().read_to_string().unwrap()
        )
    }

    /// Every route, with `name` for each name in its path and in its body.
    fn walk(&self, name: &str, is_wanted: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let mut answers = Vec::new();
        for (path, methods) in OPENAPI["paths"].as_object().unwrap() {
            for (method, operation) in methods
                .as_object()
                .unwrap()
                .iter()
                .filter(|(method, _)| is_wanted(method, path))
            {
                let part = |part: &str| match part {
                    "{id}" => "1".to_owned(),
                    "{initiator}" => VM.to_owned(),
                    _ if part.starts_with('{') => name.replace('/', "%2F"),
                    _ => part.to_owned(),
                };
                let fields =
                    operation["requestBody"]["content"]["application/json"]["schema"]["properties"]
                        .as_object();
                let body = fields.map(|fields| {
                    fields
                        .keys()
                        .filter_map(|field| Some((field.clone(), argument(field, name)?)))
                        .collect()
                });
                let call = format!(
                    "{} {}",
                    method.to_uppercase(),
                    path.split('/').map(part).collect::<Vec<_>>().join("/")
                );
                answers.push(self.ask(&call, &body.unwrap_or_default(), ""));
            }
        }
        answers
    }

    /// All that the API shows, without the times that pass by themselves.
    fn api(&self) -> Vec<String> {
        let is_steady = |method: &str, path: &str| {
            method == "get" && !path.starts_with("/load") && !path.starts_with("/history")
        };
        let names = ["db", "new", "hidden", "rival/db", "rival/hidden", "rival"];
        let mut all: Vec<String> = names
            .iter()
            .flat_map(|name| self.walk(name, is_steady))
            .collect();
        all.extend(
            [
                "GET /metrics",
                "GET /volumes?limit=2&after=a",
                "GET /grants?limit=1",
                "GET /snapshots?limit=1",
            ]
            .map(|call| self.ask(call, &Value::Null, "")),
        );
        all
    }

    /// Every SCSI and NVMe command that reads, at each LUN that anybody has.
    fn commands(&mut self) -> Vec<String> {
        let mut all = vec![format!("{:?}", self.session.send_targets(""))];
        // Bytes 1 and 2: service actions and pages.
        let fields = [
            (0, 0),
            (1, 0),
            (1, 0x80),
            (1, 0x83),
            (2, 0),
            (3, 0),
            (0x0a, 0),
            (0x10, 0),
            (0, 0x3f),
        ];
        // These commands have pages or service actions. A long run tries the fields with all other commands too.
        let has_fields = |code: u8| {
            matches!(
                code,
                0x12 | 0x1a | 0x4d | 0x5a | 0x5e | 0x5f | 0x83 | 0x84 | 0x9e | 0xa0 | 0xa3
            )
        };
        let is_long = random::is_long();
        for lun in [0, 4, 5, 16_380, 16_383].map(|lun| Lun::new(lun).unwrap()) {
            // It fails where the LUN is not there.
            let _ = self.session.clear_unit_attentions(lun);
            for (code, (action, page)) in (0..=255)
                .filter(|code| lun.number() != 0 || ![0x1b, 0x48].contains(code))
                .flat_map(|code| fields.map(|field| (code, field)))
                .filter(|&(code, field)| is_long || has_fields(code) || field == (0, 0))
            {
                let mut cdb = [0; 16];
                cdb[..3].copy_from_slice(&[code, action, page]);
                cdb[[4, 8, 8, 0, 13, 9, 0, 0][usize::from(code >> 5)].max(3)] =
                    if matches!(code, 0x12 | 0x1a | 0x5a | 0x5e | 0x9e | 0xa0 | 0xa3) {
                        255
                    } else {
                        0
                    };
                if code != 0x08 && code != 0x0a {
                    all.push(format!(
                        "{cdb:x?} {:?}",
                        self.session
                            .command(lun, &cdb, Default::default(), 4096)
                            .map(|done| done.data_in)
                    ));
                }
            }
        }
        for namespace in [0, 1, 5, 6, 16_384, u32::MAX] {
            let admin = (0..=0x20)
                .map(|what| commands::identify(namespace, what))
                .chain((1..=6).map(|page| commands::log_page(page, 512)));
            all.extend(admin.map(|command| format!("{:?}", self.host.admin.execute(command, &[]))));
            let codes = (0..=255)
                .filter(|_| namespace > 1 && namespace != u32::MAX)
                .map(|code| nvme::Command::new(code, namespace));
            let io = codes
                .filter(|command| command.opcode() != nvme::command::opcode::FABRICS)
                .chain([commands::report(namespace), commands::read(namespace, 0, 1)]);
            all.extend(io.map(|command| format!("{:?}", self.host.io.execute(command, &[]))));
        }
        all
    }
}

/// A value that makes a request valid, so that it reaches the check of its names.
fn argument(field: &str, name: &str) -> Option<Value> {
    Some(match field {
        "name" | "new_name" | "member" | "snapshot" | "from" => name.into(),
        "volumes" | "to" | "with" => json!([name]),
        "size_bytes" | "quota_bytes" | "offset_bytes" | "length_bytes" | "generation" | "proof"
        | "iops" => 4096.into(),
        "access" => "none".into(),
        "growth" => json!({"by": 4096}),
        "which" => "all".into(),
        "action" => "pause".into(),
        "initiators" => json!([VM]),
        "new" => json!({"name": name, "size_bytes": 4096}),
        "schedule" => json!({"volumes": [name], "every": "1h", "keep": 1}),
        "id" | "base_uuid" => "00000000-0000-0000-0000-000000000001".into(),
        _ => return None,
    })
}

/// Without what is random or a time. A list of short numbers, such as LUNs and sequence numbers, stays.
fn without_chance(answers: &[String], name: &str) -> Vec<String> {
    let word = |word: &str| {
        word.len() > 12 && word.contains(|c: char| c.is_ascii_digit()) && !word.contains("qn.")
    };
    answers
        .iter()
        .map(|answer| {
            answer
                .replace(name, "")
                .split('"')
                .filter(|part| !word(part))
                .collect()
        })
        .collect()
}

/// Without the allocated space, which is measured now and then.
fn steady(answer: &str) -> Vec<&str> {
    answer
        .split([',', '\n'])
        .filter(|part| !part.contains("allocated"))
        .collect()
}

fn assert_same(before: &[String], after: &[String]) {
    assert_eq!(before.len(), after.len());
    before
        .iter()
        .zip(after)
        .for_each(|(before, after)| assert_eq!(steady(before), steady(after)));
}

#[test]
#[ignore = "further rounds: the gate runs them"]
fn a_tenant_sees_and_changes_nothing_of_another() {
    let daemon = start();
    let (mut acme, told) = Tenant::new(&daemon, "acme");
    acme.commands();
    let (commands, api) = (acme.commands(), acme.api());

    run(&daemon, "volume create hidden --size 1M");
    run(&daemon, "grant hidden * rw");
    let (mut rival, _) = Tenant::new(&daemon, "rival");
    for command in [
        "volume create hidden --size 2M",
        "grant hidden * rw",
        "snapshot create hidden@hidden",
        "domain create hidden --volumes hidden",
    ] {
        run(&daemon, &format!("--tenant rival {command}"));
    }
    rival.session.clear_unit_attentions(Lun::default()).unwrap();
    rival
        .session
        .write(Lun::default(), 0, vec![7; 512].into(), 512, false)
        .unwrap();
    let is_load_idle = std::thread::scope(|scope| {
        let (address, token) = (&daemon, &acme.token);
        let load =
            scope.spawn(move || crate::http::get(address, "/load", &[("authorization", token)]).1);
        while !load.is_finished() {
            rival.session.read(Lun::default(), 0, 1, 512).unwrap();
        }
        let load = load.join().unwrap();
        let mut all = ["volumes", "initiators", "devices"]
            .into_iter()
            .flat_map(|kind| load[kind].as_array().unwrap());
        all.all(|it| it["all"]["per_second"] == 0.0)
    });
    assert!(is_load_idle, "the load shows the rival's reads");
    for reset in [
        scsi::sam::TaskManagementFunction::LogicalUnitReset,
        scsi::sam::TaskManagementFunction::TargetWarmReset,
    ] {
        rival
            .session
            .task_management(reset, Lun::default(), None)
            .unwrap();
    }
    run(&daemon, "--tenant rival fence db db --method fabric");
    assert!(log_in(&daemon, "rival", VM, None).is_err());
    run(&daemon, "tenant set rival --from 192.0.2.1");
    let of_rival = rival.api();

    assert_same(&api, &acme.api());
    // What changes with the time is not compared above. Only the rival has written.
    let figures = |tenant: &Tenant, call| -> Value {
        serde_json::from_str(
            tenant
                .ask(call, &Value::Null, "")
                .split_once(": ")
                .unwrap()
                .1,
        )
        .unwrap()
    };
    let has_written = |tenant| {
        let points = figures(tenant, "GET /history?recent=true")["points"].clone();
        points
            .as_array()
            .unwrap()
            .iter()
            .any(|point| point["write_bytes"] != 0.0)
    };
    wait_until("the rival's write to be counted", || {
        has_written(&rival)
            && figures(&rival, "GET /volumes/db")["allocated_bytes"].as_u64() > Some(0)
    });
    assert!(!has_written(&acme));
    wait_until("no allocated space", || {
        figures(&acme, "GET /volumes/db")["allocated_bytes"] == 0
    });
    acme.session.test_unit_ready(Lun::default()).unwrap();
    assert_same(&commands, &acme.commands());
    assert_eq!(discover(&daemon, None).unwrap(), ["", ":acme"]);
    let leaks = |answer: &&String| {
        SECRETS[2..].iter().any(|secret| answer.contains(secret))
            || answer.starts_with("200")
                && SECRETS
                    .iter()
                    .any(|secret| answer.replace("arrival", "").contains(secret))
    };
    assert_eq!(api.iter().find(leaks), None);
    assert!(
        api.iter()
            .filter(|answer| answer.starts_with("200"))
            .count()
            > 60
    );

    // Changes by the rival's names, and a copy by its NAA identifier.
    for answer in ["rival/db", "rival/hidden", "db:snapshots"]
        .iter()
        .flat_map(|name| acme.walk(name, |method, _| method != "get"))
    {
        assert!(answer.starts_with('4'), "{answer}");
    }
    let naa = run(&daemon, "volume show rival/hidden")["naa"]
        .as_str()
        .unwrap()[2..]
        .to_owned();
    let cscd = Cscd {
        relative_initiator_port: 0,
        code_set: 1,
        association: 0,
        designator_type: 3,
        designator: u64::from_str_radix(&naa, 16)
            .unwrap()
            .to_be_bytes()
            .to_vec(),
        pad: false,
        block_length_bytes: 512,
    };
    let segment = Segment {
        cat: false,
        source: 0,
        destination: 0,
        source_lba: 0,
        destination_lba: 1,
        body: SegmentBody::Blocks {
            destination_count: false,
            length_blocks: 1,
        },
    };
    let list = CopyList {
        cscds: vec![cscd],
        segments: vec![segment],
        ..CopyList::default()
    }
    .encode();
    let copy = scsi::cdb::Cdb::ExtendedCopy(scsi::cdb::ExtendedCopy {
        parameter_list_length: list.len() as u32,
    });
    let refusal = acme
        .session
        .run(Lun::default(), copy, list.into(), 0)
        .unwrap_err()
        .sense()
        .unwrap();
    assert_eq!(refusal.key, scsi::sense::SenseKey::CopyAborted);
    acme.walk("hidden", |method, _| method != "get");
    acme.walk("db", |method, _| method != "get");
    assert_same(&of_rival, &rival.api());
    assert_eq!(run(&daemon, "volume show hidden")["size_bytes"], 1 << 20);

    // A tenant that comes after all this is told what the first one was told.
    assert_same(
        &without_chance(&told, "acme"),
        &without_chance(&Tenant::new(&daemon, "late").1, "late"),
    );
}
