//! Alerts of the real daemon arrive at receivers on loopback, once for each cause, and show no secret.

mod templates;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use initiator::{Config, ReservationType, Session};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, events, text, wait_for, wait_until};

pub const WITH_HTTP: [&str; 4] = ["--portal", "127.0.0.1:0", "--http", "127.0.0.1:0"];

/// A request that a receiver got.
#[derive(Clone)]
pub struct Posted {
    /// The request line and the headers.
    head: String,
    body: String,
}

impl Posted {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_default()
    }
}

/// A webhook on loopback.
pub struct Receiver {
    pub address: String,
    accepted: Arc<Mutex<Vec<Posted>>>,
}

/// Gives the text of a refusal, or accepts.
type Judge = fn(&Posted) -> Result<(), String>;

impl Receiver {
    pub fn start() -> Self {
        Self::with(None, |_| Ok(()))
    }

    /// Refuses each request, and quotes it.
    pub fn quoting() -> Self {
        Self::with(None, |posted| {
            Err(format!("{} {}", posted.body, posted.head))
        })
    }

    fn with(tls: Option<rustls::ServerConfig>, judge: Judge) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accepted = Arc::<Mutex<Vec<Posted>>>::default();
        let (kept, tls) = (Arc::clone(&accepted), tls.map(Arc::new));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                match &tls {
                    Some(tls) => {
                        let server = rustls::ServerConnection::new(Arc::clone(tls)).unwrap();
                        answer(rustls::StreamOwned::new(server, stream), judge, &kept)
                    }
                    None => answer(stream, judge, &kept),
                };
            }
        });
        Self { address, accepted }
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    fn last(&self) -> Posted {
        self.accepted.lock().unwrap().last().unwrap().clone()
    }

    /// The texts of all messages so far.
    pub fn texts(&self) -> Vec<String> {
        let accepted = self.accepted.lock().unwrap();
        let text = |posted: &Posted| posted.json()["text"].as_str().unwrap().to_owned();
        accepted.iter().map(text).collect()
    }

    /// The texts, once one contains `part`.
    pub fn until(&self, part: &str) -> Vec<String> {
        wait_for(part, || {
            Some(self.texts()).filter(|texts| texts.iter().any(|text| text.contains(part)))
        })
    }
}

/// `None` for a connection without a whole request, such as a probe.
fn answer(stream: impl Read + Write, judge: Judge, accepted: &Mutex<Vec<Posted>>) -> Option<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|read| *read > 0)?;
    }
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))?;
    let mut body = vec![0; length.parse().ok()?];
    reader.read_exact(&mut body).ok()?;
    let body = String::from_utf8(body).ok()?;
    let posted = Posted { head, body };
    let (status, said) = match judge(&posted) {
        Ok(()) => (200, String::new()),
        Err(said) => (400, said),
    };
    accepted
        .lock()
        .unwrap()
        .extend((status == 200).then_some(posted));
    let (stream, length) = (reader.get_mut(), said.len());
    write!(
        stream,
        "HTTP/1.1 {status} X\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{said}"
    )
    .ok()?;
    stream.flush().ok()
}

/// The status and the body of an answer of the daemon at `address`; status 0 if there is none.
pub fn http(address: &str, method: &str, path: &str, token: Option<&str>) -> (u16, String) {
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    let mut request = ureq::http::Request::builder()
        .method(method)
        .uri(format!("http://{address}{path}"));
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    match config.build().new_agent().run(request.body("").unwrap()) {
        Ok(mut answer) => (
            answer.status().as_u16(),
            answer.body_mut().read_to_string().unwrap(),
        ),
        Err(error) => (0, error.to_string()),
    }
}

/// The ids of the daemon's problems.
pub fn problems(daemon: &Daemon) -> Vec<String> {
    let health: Value = serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).unwrap();
    let problems = health["problems"].as_array().unwrap().iter();
    problems
        .map(|problem| problem["id"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn no_secret_of_a_webhook_is_shown_and_a_receiver_that_refuses_is_a_problem() {
    let mut daemon = Daemon::without_process();
    std::fs::create_dir_all(daemon.state()).unwrap();
    let older = json!({
        "sequence": 1, "time": "2020-01-01T00:00:00Z", "event": "alert-added", "alert": "old",
        "to": "https://me:SECRET@old.example/...", "by": {"uid": 0, "pid": 1},
    });
    std::fs::write(daemon.state().join("events.jsonl"), format!("{older}\n")).unwrap();
    daemon.restart(&WITH_HTTP);
    // It quotes the request, as many servers do.
    let receiver = Receiver::with(None, |posted| {
        match posted.head.contains("Basic bWU6cEBTRUNSRVQvMQ==") {
            true => Err(format!("no such channel: {} p@SECRET/1", posted.head)),
            false => Err("wrong password".to_owned()),
        }
    });
    let url = format!(
        "http://me:p%40SECRET%2F1@{}/hook/SECRET?token=SECRET",
        receiver.address
    );
    let mut shown = daemon
        .json(&["alert", "add", "chat", "--webhook", &url])
        .to_string();
    let refusal = daemon.fails(1, &["alert", "test", "chat"]);
    assert!(refusal.contains("400: no such channel"), "{refusal}");
    shown += &refusal;
    shown += &daemon.fails(
        2,
        &["alert", "add", "typo", "--webhook", "htps://me:SECRET@h/"],
    );
    let other = Receiver::start();
    let header = "Authorization: Bearer SECRET";
    daemon.json(&[
        "alert",
        "add",
        "other",
        "--webhook",
        &other.url("/"),
        "--header",
        header,
    ]);

    other.until("alert chat cannot be delivered");
    assert!(other.last().head.contains("authorization: Bearer SECRET"));
    assert_eq!(problems(&daemon), ["alert-undelivered:chat"]);
    let (_, metrics) = http(&daemon.http, "GET", "/metrics", None);
    assert!(
        metrics.contains("ringfence_alert_up{alert=\"chat\"} 0"),
        "{metrics}"
    );
    assert!(
        metrics.contains("ringfence_alert_up{alert=\"other\"} 1"),
        "{metrics}"
    );
    shown += &(metrics + &other.last().body);
    for command in [
        &["alert", "list"][..],
        &["events"],
        &["status"],
        &["pool", "backup", "-"],
    ] {
        for form in [&[][..], &["--json"]] {
            shown += &String::from_utf8(daemon.run(&[command, form].concat()).stdout).unwrap();
        }
    }
    for path in ["/api/v1/alerts", "/api/v1/events", "/api/v1/status"] {
        let (status, body) = http(&daemon.http, "GET", path, None);
        assert_eq!(status, 200, "{path}: {body}");
        shown += &body;
    }
    assert!(shown.contains("old.example") && shown.contains(&receiver.address));
    assert!(
        !shown.contains("SECRET") && !shown.contains("bWU6"),
        "{shown}"
    );
}

#[test]
fn a_dead_receiver_is_noticed_before_it_is_needed() {
    let daemon = Daemon::start();
    let address = tools::ports::hold_port([127, 0, 0, 1]).unwrap();
    daemon.json(&[
        "alert",
        "add",
        "dead",
        "--webhook",
        &format!("http://{address}/"),
    ]);
    wait_until("the problem", || {
        problems(&daemon) == ["alert-undelivered:dead"]
    });
    let _receiver = TcpListener::bind(address).unwrap();
    wait_until("its end", || problems(&daemon).is_empty());
}

#[test]
fn common_receivers_get_what_they_accept() {
    let daemon = Daemon::start();
    // The rules that these services apply to a message.
    let receiver = Receiver::with(None, |posted| {
        let (json, path) = (posted.json(), posted.head.split(' ').nth(1).unwrap());
        let is_accepted = match path.split('/').nth(1).unwrap() {
            "api" => json["content"].is_string(),
            "v1" => json
                .as_object()
                .is_some_and(|fields| fields.keys().eq(["text"])),
            "bot1:x" => json["chat_id"] == "-5" && json["text"].is_string(),
            "teams" => json["attachments"][0]["content"]["type"] == "AdaptiveCard",
            _ => posted.body.starts_with("TEST"),
        };
        is_accepted
            .then_some(())
            .ok_or_else(|| "Cannot send an empty message".to_owned())
    });
    for (name, path, options) in [
        ("discord", "/api/webhooks/12/x", &[][..]),
        ("google-chat", "/v1/spaces/A/messages?key=k&token=t%3D", &[]),
        ("telegram", "/bot1:x/sendMessage?chat_id=-5", &[]),
        ("teams", "/teams", &["--format", "teams"]),
        ("ntfy", "/topic", &["--format", "ntfy"]),
    ] {
        let added = daemon.json(
            &[
                &["alert", "add", name, "--webhook", &receiver.url(path)],
                options,
            ]
            .concat(),
        );
        daemon.json(&["alert", "test", name]);
        assert_eq!(added["format"], name);
        let posted = receiver.last();
        assert!(
            posted.head.starts_with(&format!("POST {path} ")),
            "{}",
            posted.head
        );
        assert!(
            posted.body.contains("TEST from ringfence"),
            "{}",
            posted.body
        );
    }
}

#[test]
fn a_receiver_with_a_private_ca() {
    let mut daemon = Daemon::without_process();
    let mut serve = daemon.serve(&[]);
    serve.env("SSL_CERT_FILE", daemon.unrelated_ca());
    daemon.start_with(serve);
    let folder = daemon.path("tls");
    daemon.json(&["certificate", "init", text(&folder)]);
    daemon.json(&[
        "certificate",
        "issue",
        text(&folder),
        "hook",
        "--role",
        "head",
        "--address",
        "127.0.0.1",
    ]);
    let certificate = CertificateDer::from_pem_file(folder.join("hook.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(folder.join("hook.key")).unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let receiver = Receiver::with(
        Some(tls.with_single_cert(vec![certificate], key).unwrap()),
        |_| Ok(()),
    );
    let url = format!("https://{}/", receiver.address);
    daemon.json(&["alert", "add", "without", "--webhook", &url]);
    let refusal = daemon.fails(1, &["alert", "test", "without"]);
    assert!(refusal.contains("--ca-file"), "{refusal}");
    let add = ["alert", "add", "with", "--webhook", &url, "--ca-file"];
    daemon.fails(2, &[&add[..], &[text(&folder.join("ca.key"))]].concat());
    daemon.json(&[&add[..], &[text(&folder.join("ca.pem"))]].concat());
    std::fs::remove_dir_all(folder).unwrap();
    daemon.json(&["alert", "test", "with"]);
    receiver.until("TEST");
}

#[test]
fn a_pool_that_cannot_be_opened_is_reported_once() {
    let (mut daemon, receiver) = (Daemon::start(), Receiver::start());
    let path = daemon.add_device("d1", "64M")["path"]
        .as_str()
        .unwrap()
        .to_owned();
    daemon.json(&[
        "alert",
        "add",
        "pager",
        "--webhook",
        &receiver.url("/"),
        "--from",
        "critical",
    ]);
    daemon.terminate();
    std::fs::rename(&path, daemon.path("away")).unwrap();
    for _ in 0..3 {
        daemon.fails_to_start(&WITH_HTTP);
        let texts = receiver.texts();
        assert!(
            texts.len() == 1 && texts[0].starts_with("CRITICAL"),
            "{texts:?}"
        );
        assert!(texts[0].contains("none of the pool's devices"), "{texts:?}");
    }
    std::fs::rename(daemon.path("away"), &path).unwrap();
    daemon.restart(&WITH_HTTP);
    assert_eq!(receiver.until("OVER").len(), 2);
}

#[test]
fn a_disk_that_fails_under_many_volumes_is_one_message() {
    let (daemon, receiver) = (Daemon::start(), Receiver::start());
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "256M");
    }
    for number in 0..8 {
        daemon.json(&[
            "volume",
            "create",
            &format!("v{number}"),
            "--size",
            "1M",
            "--mirrors",
            "2",
            "--on",
            "d1,d2",
        ]);
    }
    daemon.json(&["alert", "add", "chat", "--webhook", &receiver.url("/")]);
    daemon.fail_device("d1");
    receiver.until("device d1 has failed");
    wait_until("a problem for the device and for each volume", || {
        problems(&daemon).len() == 9
    });
    daemon.json(&["device", "online", "d1"]);
    receiver.until("OVER");
    wait_until("an empty queue", || {
        daemon.json(&["alert", "list"])[0]["queue"] == json!([])
    });
    let texts = receiver.texts();
    assert_eq!(texts.len(), 2, "{texts:#?}");
}

#[test]
fn a_state_directory_that_hangs_is_reported_and_holds_up_no_alert() {
    let (daemon, receiver) = (Daemon::start(), Receiver::start());
    for name in ["d1", "d2", "d3"] {
        daemon.add_device(name, "64M");
    }
    daemon.json(&["alert", "add", "chat", "--webhook", &receiver.url("/")]);
    // Opening a pipe for writing waits for a reader.
    for name in ["probe", "health.json.new", "alerts.json.new"] {
        let pipe = daemon.state().join("pipe");
        let made = std::process::Command::new("mkfifo").arg(&pipe).status();
        assert!(made.unwrap().success());
        std::fs::rename(pipe, daemon.state().join(name)).unwrap();
    }
    receiver.until("does not answer");
    assert_eq!(problems(&daemon), ["state-directory"]);
    daemon.fail_device("d1");
    receiver.until("device d1 has failed");
}

#[test]
fn fences_are_reported_to_those_who_subscribe() {
    let (daemon, subscribed, other) = (Daemon::start(), Receiver::start(), Receiver::start());
    daemon.add_device("d1", "128M");
    daemon.json(&[
        "alert",
        "add",
        "a",
        "--webhook",
        &subscribed.url("/"),
        "--from",
        "critical",
        "--fences",
    ]);
    daemon.json(&["alert", "add", "b", "--webhook", &other.url("/")]);
    daemon.json(&["volume", "create", "v", "--size", "4M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let (lun, kind) = (
        Lun::default(),
        ReservationType::WriteExclusiveRegistrantsOnly,
    );
    let mut sessions = [1, 2, 3].map(|key| {
        let target_name = TARGET_NAME.to_owned();
        let target = iscsi::initiator::Session::Normal { target_name };
        let config = Config::new(format!("iqn.x:vm{key}"), [0x80, 0, 0, 0, 0, 1], target);
        let mut session = Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
        session.clear_unit_attentions(lun).unwrap();
        session.register_and_ignore(lun, key, false).unwrap();
        session
    });
    sessions[0].reserve(lun, 1, kind).unwrap();
    sessions[0].preempt_and_abort(lun, 1, 2, kind).unwrap();
    subscribed.until("iqn.x:vm2 was fenced: iqn.x:vm1 preempted it on 1 volume (v)");

    daemon.json(&["domain", "create", "d", "--volumes", "v"]);
    for (member, initiator) in [("vm1", "iqn.x:vm1"), ("vm3", "iqn.x:vm3")] {
        daemon.json(&[
            "domain",
            "member",
            "add",
            "d",
            member,
            "--initiator",
            initiator,
        ]);
    }
    daemon.json(&["fence", "d", "vm3"]);
    assert_eq!(events(&daemon, "member-fenced").len(), 1);
    subscribed.until("member vm3 of domain d was fenced");
    wait_until("empty queues", || {
        let alerts = daemon.json(&["alert", "list"]);
        alerts[0]["queue"] == json!([]) && alerts[1]["queue"] == json!([])
    });
    assert_eq!((subscribed.texts().len(), other.texts()), (2, Vec::new()));
}

#[test]
fn only_a_test_shows_what_a_program_or_a_receiver_has_said() {
    let daemon = Daemon::start();
    let program = daemon.path("pager");
    tools::process::write_program(
        &program,
        "#!/bin/sh\necho https://pager/UNKNOWN-SECRET >&2\nexit 7\n",
    )
    .unwrap();
    let receiver = Receiver::with(None, |_| Err("UNKNOWN-SECRET".to_owned()));
    daemon.json(&[
        "alert",
        "add",
        "pager",
        "--command",
        program.to_str().unwrap(),
    ]);
    daemon.json(&[
        "alert",
        "add",
        "chat",
        "--webhook",
        &format!("http://{}/", receiver.address),
    ]);
    for alert in ["pager", "chat"] {
        assert!(
            daemon
                .fails(1, &["alert", "test", alert])
                .contains("UNKNOWN-SECRET")
        );
    }
    let support = String::from_utf8(daemon.run(&["support", "-"]).stdout).unwrap();
    assert!(support.contains("exit status: 7") && support.contains("status 400"));
    assert!(!support.contains("UNKNOWN-SECRET"));
}
