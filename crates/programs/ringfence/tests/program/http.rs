//! HTTP beside the data plane: what is answered to whom, and that it is what the command line says.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Output;

use serde_json::{Value, json};

use crate::common::{Daemon, events, text, wait_until};

pub const HTTP: [&str; 4] = ["--portal", "127.0.0.1:0", "--http", "127.0.0.1:0"];

pub fn start() -> Daemon {
    let mut daemon = Daemon::without_process();
    daemon.restart(&HTTP);
    daemon
}

/// Status and body of an answer, whatever the status; null without a body.
pub fn ask(
    daemon: &Daemon,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> (u16, Value) {
    try_to_ask(&daemon.http, method, path, headers, body).unwrap()
}

/// The same for a daemon that may be down.
pub fn try_to_ask(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> Result<(u16, Value), ureq::Error> {
    let agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .build()
        .new_agent();
    let mut request = ureq::http::Request::builder()
        .method(method)
        .uri(format!("http://{address}/api/v1{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = match body {
        Value::Null => String::new(),
        body => body.to_string(),
    };
    let mut answer = agent.run(request.body(body).unwrap())?;
    let body = answer.body_mut().read_to_string()?;
    let body = serde_json::from_str(&body).unwrap_or(Value::Null);
    Ok((answer.status().as_u16(), body))
}

pub fn get(daemon: &Daemon, path: &str, headers: &[(&str, &str)]) -> (u16, Value) {
    ask(daemon, "GET", path, headers, &Value::Null)
}

pub fn token(daemon: &Daemon, name: &str, role: &str) -> String {
    let added = daemon.json(&["token", "add", name, "--role", role]);
    added["token"].as_str().unwrap().to_owned()
}

#[test]
fn health_is_read_by_programs_and_not_by_other_sites() {
    let daemon = start();
    daemon.add_device("d1", "64M");
    let (status, health) = get(&daemon, "/health", &[]);
    assert_eq!((status, &health["level"]), (200, &Value::from("ok")));
    assert_eq!(health["line"], "OK: 1 device, 0 volumes");

    let (status, failure) = get(&daemon, "/health", &[("host", "evil.example")]);
    assert_eq!(
        (status, &failure["error"]["kind"]),
        (403, &Value::from("refused"))
    );
    let other = [("sec-fetch-site", "cross-site")];
    assert_eq!(get(&daemon, "/health", &other).0, 403);
    assert_eq!(get(&daemon, "/nothing", &[]).0, 404);
    assert_eq!(ask(&daemon, "PUT", "/health", &[], &Value::Null).0, 405);
}

/// Clients that say nothing, too much or nonsense keep nobody from an answer, and the daemon from nothing.
#[test]
fn clients_that_misbehave_cost_nobody_anything() {
    let mut daemon = start();
    let silent: Vec<TcpStream> = (0..40)
        .map(|_| TcpStream::connect(&daemon.http).unwrap())
        .collect();
    for nonsense in [
        &b"\x16\x03\x01\x00\xa5\x01\x00\x00"[..],
        b"GET / HTTP/1.1\r\nhost",
        &[b'x'; 1 << 20],
    ] {
        let mut stream = TcpStream::connect(&daemon.http).unwrap();
        // It may hang up before it has all.
        let _ = stream.write_all(nonsense);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        assert!(!answer.starts_with(b"HTTP/1.1 200"));
    }
    assert_eq!(get(&daemon, "/health", &[]).0, 200);
    drop(silent);
    assert_eq!(daemon.terminate(), 0);
}

/// What the document promises, what the command line prints and what comes are one and the same.
#[test]
fn what_is_read_is_what_the_command_line_prints_and_the_document_says() {
    let daemon = start();
    for name in ["d1", "d2"] {
        daemon.add_device(name, "128M");
    }
    daemon.json(&["volume", "create", "v", "--size", "16M", "--mirrors", "2"]);
    let vm = "iqn.2026-11.com.example:vm1";
    daemon.json(&["grant", "v", vm, "rw"]);
    daemon.json(&["domain", "create", "prod", "--volumes", "v"]);
    daemon.json(&["domain", "member", "add", "prod", "vm1", "--initiator", vm]);
    // The daemon adds a tiebreaker in the background. That must not happen between two reads that are compared.
    wait_until("the tiebreaker has the keys of every volume", || {
        let volumes = daemon.json(&["volume", "list"]);
        let has_three = |it: &Value| it["keys_on"].as_array().unwrap().len() == 3;
        volumes.as_array().unwrap().iter().all(has_three)
    });
    let (_, document) = get(&daemon, "/openapi.json", &[]);
    let validates = |path: &str, object: &Value| {
        let mut schema = document.clone();
        let place = format!(
            "/paths/{}/get/responses/200/content",
            path.replace('/', "~1")
        );
        let content = document.pointer(&place).unwrap();
        schema["allOf"] = json!([content["application/json"]["schema"]]);
        let wrong: Vec<String> = jsonschema::validator_for(&schema)
            .unwrap()
            .iter_errors(object)
            .map(|error| format!("{path} {}: {error}", error.instance_path()))
            .collect();
        assert_eq!(wrong, [] as [String; 0]);
    };
    let table: [(&str, &str, &[&str]); 14] = [
        ("/status", "/status", &["status"]),
        ("/health", "/health", &["health"]),
        ("/pool", "/pool", &["pool", "show"]),
        ("/devices", "/devices", &["device", "list"]),
        ("/devices/{name}", "/devices/d1", &["device", "show", "d1"]),
        ("/volumes", "/volumes", &["volume", "list"]),
        ("/volumes/{name}", "/volumes/v", &["volume", "show", "v"]),
        (
            "/volumes/{name}/map",
            "/volumes/v/map",
            &["volume", "map", "v"],
        ),
        ("/volumes/{volume}/keys", "/volumes/v/keys", &["keys", "v"]),
        (
            "/volumes/{volume}/grants",
            "/volumes/v/grants",
            &["grants", "v"],
        ),
        ("/grants", "/grants", &["grants"]),
        ("/domains", "/domains", &["domain", "list"]),
        (
            "/domains/{domain}/members",
            "/domains/prod/members",
            &["domain", "member", "list", "prod"],
        ),
        ("/jobs", "/jobs", &["job", "list"]),
    ];
    for (path, address, command) in table {
        // The daemon measures the allocated bytes in the background, so they may change between two reads.
        let (object, printed) = loop {
            let (status, object) = get(&daemon, address, &[]);
            assert_eq!(status, 200, "{address}: {object}");
            let printed = daemon.json(command);
            if object == printed || object == get(&daemon, address, &[]).1 {
                break (object, printed);
            }
        };
        assert_eq!(object, printed, "{address}");
        validates(path, &object);
    }
    for path in [
        "/sessions",
        "/alerts",
        "/certificates",
        "/disks",
        "/visitor",
    ] {
        let (status, object) = get(&daemon, path, &[]);
        assert_eq!(status, 200, "{path}: {object}");
        validates(path, &object);
    }
    let (status, failure) = get(&daemon, "/volumes/nothing", &[]);
    assert_eq!(
        (status, &failure["error"]["kind"]),
        (404, &"not-found".into())
    );
}

#[test]
fn who_has_a_token_does_what_it_is_good_for() {
    let daemon = start();
    daemon.add_device("d1", "128M");
    let operate = format!("Bearer {}", token(&daemon, "alice", "operate"));
    let read = format!("Bearer {}", token(&daemon, "pager", "read"));
    let create = json!({"name": "v", "size_bytes": 16 << 20});
    let post = |token: Option<&str>, path: &str, body: &Value| {
        let headers: Vec<_> = token
            .map(|token| ("authorization", token))
            .into_iter()
            .collect();
        ask(&daemon, "POST", path, &headers, body)
    };
    assert_eq!(post(None, "/volumes", &create).0, 401);
    assert_eq!(post(Some(&read), "/volumes", &create).0, 403);
    assert_eq!(post(Some("Bearer x"), "/volumes", &create).0, 401);
    let (status, volume) = post(Some(&operate), "/volumes", &create);
    assert_eq!((status, &volume["name"]), (200, &"v".into()), "{volume}");
    let created = events(&daemon, "volume-created");
    assert_eq!(created[0]["by"]["token"], "alice");

    // Somebody behind a proxy is told that they are nobody, and nothing else.
    let proxied = ("x-forwarded-for", "192.0.2.7");
    let nobody = json!({"role": null, "name": null, "tenant": null});
    assert_eq!(get(&daemon, "/visitor", &[proxied]), (200, nobody));
    assert_eq!(get(&daemon, "/health", &[proxied]).0, 401);
    let wrong = [proxied, ("authorization", "Bearer x")];
    assert_eq!(get(&daemon, "/visitor", &wrong).0, 401);

    // Not by any path, and nothing that is run or read on the computer.
    let file = daemon.path("d2.img");
    let add = json!({"name": "d2", "path": file});
    assert_eq!(post(Some(&operate), "/devices", &add).0, 409);
    let add = json!({"name": "d2", "path": file, "size_bytes": 64 << 20});
    assert_eq!(post(Some(&operate), "/devices", &add).0, 403);
    assert!(!file.exists());

    let headers = [("authorization", operate.as_str())];
    let (status, _) = ask(&daemon, "DELETE", "/volumes/v", &headers, &Value::Null);
    assert_eq!(status, 204);
    daemon.json(&["token", "remove", "alice"]);
    assert_eq!(post(Some(&operate), "/volumes", &create).0, 401);
    let left = daemon.json(&["token", "list"]);
    assert_eq!(
        (&left[0]["name"], &left[1]),
        (&"pager".into(), &Value::Null)
    );
}

#[test]
fn events_are_chosen_as_on_the_command_line() {
    let daemon = start();
    for name in ["d1", "d2"] {
        daemon.add_device(name, "64M");
    }
    let url = format!(
        "http://{}/api/v1/events?kind=device&last=1&words=true",
        daemon.http
    );
    let lines = ureq::get(url)
        .call()
        .unwrap()
        .body_mut()
        .read_to_string()
        .unwrap();
    let lines: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let [added] = lines.as_slice() else {
        panic!("{lines:?}");
    };
    assert_eq!(
        (&added["event"], &added["device"]),
        (&"device-added".into(), &"d2".into())
    );
    assert!(added["words"].as_str().unwrap().contains("d2"), "{added}");
    assert_eq!(get(&daemon, "/events?colour=red", &[]).0, 400);
}

/// `ringfence --host` elsewhere: no state directory of its own.
fn remote(daemon: &Daemon, options: &[&str], arguments: &[&str]) -> Output {
    daemon
        .cli(options)
        .args(arguments)
        .env("RINGFENCE_STATE", daemon.path("nowhere"))
        .output()
        .unwrap()
}

#[test]
#[ignore = "needs IPv6"]
fn the_command_line_works_from_elsewhere() {
    let mut daemon = Daemon::without_process();
    let tls = daemon.path("tls");
    let tls = text(&tls);
    // The loopback interface, by an address that does not say so: it is served as one that others reach.
    let address = "::ffff:127.0.0.1";
    daemon.json(&["certificate", "init", tls]);
    daemon.json(&[
        "certificate",
        "issue",
        tls,
        "head",
        "--role",
        "head",
        "--address",
        address,
    ]);
    let file = |name: &str| format!("{tls}/{name}");
    let (cert, key, ca) = (file("head.pem"), file("head.key"), file("ca.pem"));
    let http = format!("[{address}]:0");
    let refused = daemon.fails_to_start(&["--http", &http]);
    assert_eq!(refused.status.code(), Some(2), "without a certificate");
    daemon.restart(&[
        "--portal",
        "127.0.0.1:0",
        "--http",
        &http,
        "--tls-cert",
        &cert,
        "--tls-key",
        &key,
        "--tls-ca",
        &ca,
    ]);
    daemon.add_device("d1", "128M");
    let token_file = file("token");
    std::fs::write(&token_file, token(&daemon, "alice", "operate")).unwrap();
    let host = daemon.http.clone();
    let trusted = ["--host", host.as_str(), "--ca-file", ca.as_str()];
    let known = [&trusted[..], &["--token-file", &token_file]].concat();

    let created = remote(&daemon, &known, &["volume", "create", "v", "--size", "16M"]);
    assert!(created.status.success(), "{created:?}");
    crate::common::measured_volume(&daemon, "v");
    let listed = remote(&daemon, &known, &["volume", "list", "--json"]);
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    assert_eq!(listed, daemon.json(&["volume", "list"]));
    let told = remote(&daemon, &known, &["events", "--kind", "volume-created"]);
    assert!(String::from_utf8_lossy(&told.stdout).contains("alice"));
    // It passes on what the daemon says, and the exit code with it.
    let missing = remote(&daemon, &known, &["volume", "show", "x"]);
    assert_eq!(missing.status.code(), Some(5), "{missing:?}");
    let file = remote(
        &daemon,
        &known,
        &["device", "add", "d2", "/srv/x", "--size", "1G"],
    );
    assert_eq!(file.status.code(), Some(6), "{file:?}");
    let local = remote(&daemon, &known, &["serve"]);
    assert_eq!(local.status.code(), Some(2), "{local:?}");
    let stranger = daemon
        .cli(&["--host", &host, "volume", "list"])
        .env("SSL_CERT_FILE", daemon.unrelated_ca())
        .output()
        .unwrap();
    assert_eq!(
        stranger.status.code(),
        Some(4),
        "its authority is not trusted: {stranger:?}"
    );
}

/// A page is no reason to leave guests without their disks.
#[test]
fn a_port_that_is_taken_is_a_problem_and_no_end() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap().to_string();
    let mut daemon = Daemon::without_process();
    daemon.restart(&["--portal", "127.0.0.1:0", "--http", &taken]);
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    assert_eq!(health["problems"][0]["id"], "http", "{health}");
}

#[test]
fn every_change_is_authenticated_before_it_is_parsed() {
    let daemon = start();
    let read = format!("Bearer {}", token(&daemon, "pager", "read"));
    let read = [("authorization", read.as_str())];
    let (_, document) = get(&daemon, "/openapi.json", &[]);
    let mut changes = 0;
    for (path, methods) in document["paths"].as_object().unwrap() {
        // Neither path, query nor body can be understood.
        let address = format!("{}?colour=red", path.replace('{', "%ff").replace('}', ""));
        for (method, operation) in methods.as_object().unwrap() {
            let status = |headers| {
                ask(
                    &daemon,
                    &method.to_uppercase(),
                    &address,
                    headers,
                    &json!("x"),
                )
                .0
            };
            if method != "get" && operation["operationId"] != "job-wait" {
                assert_eq!(
                    (status(&[][..]), status(&read[..])),
                    (401, 403),
                    "{method} {path}"
                );
                changes += 1;
            }
        }
    }
    assert!(changes > 30, "{changes}");
    for (op, expected) in [("volume-create", 401), ("token-list", 401), ("status", 200)] {
        let body = json!({"version": 1, "request": {"op": op}});
        assert_eq!(
            ask(&daemon, "POST", "/control", &[], &body).0,
            expected,
            "{op}"
        );
    }
    // Waiting for jobs changes nothing, so its arguments are looked at.
    assert_eq!(ask(&daemon, "POST", "/job-ends", &[], &json!("x")).0, 400);

    let mut stream = TcpStream::connect(&daemon.http).unwrap();
    stream
        .write_all(b"DELETE /api/v1/volumes/v HTTP/1.0\r\nhost: localhost\r\n\r\n")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(
        answer.contains("\r\nwww-authenticate: Bearer\r\n"),
        "{answer}"
    );
}

#[test]
#[ignore = "needs IPv6"]
fn the_address_can_be_pasted_from_a_browser() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&["--portal", "127.0.0.1:0", "--http", "[::1]:0"]);
    let status = |host: &str| {
        remote(&daemon, &["--host", host], &["status"])
            .status
            .code()
    };
    for form in [
        "HERE",
        "HERE/",
        "http://HERE",
        "http://HERE/#main",
        "http://HERE/api/v1/",
    ] {
        assert_eq!(
            status(&form.replace("HERE", &daemon.http)),
            Some(0),
            "{form}"
        );
    }
    assert_eq!(
        status(&format!("http://{}/elsewhere/", daemon.http)),
        Some(5)
    );
    // This is loopback too, by an address that does not say so. A token must not travel there unencrypted.
    let port = tools::ports::hold_port([127, 0, 0, 1]).unwrap().port();
    assert_eq!(
        status(&format!("http://[::ffff:127.0.0.1]:{port}")),
        Some(2)
    );
}
