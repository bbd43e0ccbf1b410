//! Both ends against each other, with certificates of an authority made for it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::commands;
use api::events::Operator;
use api::failure::{Failure, FailureKind};
use api::names::host_and_port;
use api::protocol::command::CertificateRole as AccessRole;
use api::protocol::{Answer, Handler, Request, Sink};
use client::agent_port::RemoteClient;
use tls::Identity;
use tls::certificates::{Purpose, init, issue, renew};
use tls::validity::Certificate;

use crate::agent_port::{Guard, Server};

struct Fake;

impl Handler for Fake {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        _: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        match request {
            Request::MemberList(_) => Ok(Answer::Members(Vec::new())),
            _ => Err(Failure::refused(operator.to_string())),
        }
    }
}

/// Refuses those of one name, and keeps why others were cut off.
#[derive(Default)]
struct Doorman(parking_lot::Mutex<Vec<String>>);

impl Guard for Doorman {
    fn admit(&self, certificate: &Certificate, _: SocketAddr, _: IpAddr) -> Result<(), Failure> {
        match certificate.is_called("stolen") {
            true => Err(Failure::refused("stolen")),
            false => Ok(()),
        }
    }

    fn handshake_failed(&self, _: SocketAddr, reason: &str) {
        self.0.lock().push(reason.to_owned());
    }
}

fn members() -> Request {
    let domain = "prod".to_owned();
    commands::MemberList { domain }.into()
}

const LONG: Duration = Duration::from_secs(20);

fn client(role: AccessRole, domain: Option<&str>) -> Purpose {
    Purpose::Client {
        role,
        domain: domain.map(str::to_owned),
    }
}

fn serve(identity: &Identity) -> (Server, String) {
    let server = Server::start(
        "127.0.0.1:0".parse().unwrap(),
        host::listen::IfAbsent::Fail,
        identity.server().unwrap(),
        Arc::new(Fake),
        Arc::<Doorman>::default(),
    )
    .unwrap();
    let address = server.address().to_string();
    (server, address)
}

#[test]
fn who_has_a_certificate_may_do_what_it_is_for() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    init(at, 30).unwrap();
    let own = issue(
        at,
        "head",
        &Purpose::Server(vec!["127.0.0.1".into(), "head.example".into()]),
        30,
    )
    .unwrap();
    let (server, address) = serve(&own);
    let ask = |name: &str, purpose: &Purpose, request: Request| {
        let identity = issue(at, name, purpose, 30).unwrap();
        RemoteClient::new(&identity)
            .unwrap()
            .ask(&address, request, LONG)
    };

    assert_eq!(
        ask("any", &client(AccessRole::Fence, None), members()),
        Ok(Answer::Members(Vec::new()))
    );
    assert!(ask("prod", &client(AccessRole::Fence, Some("prod")), members()).is_ok());
    let other = ask("test", &client(AccessRole::Fence, Some("test")), members()).unwrap_err();
    assert!(other.message.contains("for the domain test"), "{other:?}");
    let quorum = ask("q", &client(AccessRole::Quorum, None), members()).unwrap_err();
    assert_eq!(quorum.kind, FailureKind::Refused);
    let told = ask(
        "node1",
        &client(AccessRole::Fence, None),
        commands::HeadList {}.into(),
    )
    .unwrap_err();
    assert!(told.message.starts_with("node1 (127.0.0.1:"), "{told:?}");

    server.close();
    let late = ask("late", &client(AccessRole::Fence, None), members()).unwrap_err();
    assert_eq!(late.kind, FailureKind::Unreachable);
}

#[test]
fn strangers_stay_outside() {
    let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for directory in [&ours, &theirs] {
        init(directory.path(), 30).unwrap();
    }
    let here = Purpose::Server(vec!["127.0.0.1".into()]);
    let own = issue(ours.path(), "head", &here, 30).unwrap();
    let (_server, address) = serve(&own);
    let friend = issue(ours.path(), "friend", &client(AccessRole::Fence, None), 30).unwrap();
    let stranger = issue(
        theirs.path(),
        "stranger",
        &client(AccessRole::Fence, None),
        30,
    )
    .unwrap();
    let ask = |identity: &Identity, address: &str| {
        RemoteClient::new(identity)
            .unwrap()
            .ask(address, members(), LONG)
    };
    assert!(ask(&friend, &address).is_ok());

    // Each end refuses the other's authority, also when one of them is fooled about it.
    let unreachable = |result: Result<Answer, Failure>| {
        assert_eq!(result.unwrap_err().kind, FailureKind::Unreachable);
    };
    unreachable(ask(&stranger, &address));
    let fooled = Identity {
        authority: friend.authority.clone(),
        ..stranger.clone()
    };
    unreachable(ask(&fooled, &address));
    let fooled = Identity {
        authority: stranger.authority.clone(),
        ..friend.clone()
    };
    unreachable(ask(&fooled, &address));

    // A server's certificate names it, and is one of another server's clients.
    let elsewhere = issue(
        ours.path(),
        "elsewhere",
        &Purpose::Server(vec!["192.0.2.1".into()]),
        30,
    )
    .unwrap();
    let (_other, other) = serve(&elsewhere);
    unreachable(ask(&friend, &other));
    assert_eq!(ask(&own, &address).unwrap_err().kind, FailureKind::Refused);
    // A client that may not be a server.
    let (_fake, fake) = serve(&friend);
    unreachable(ask(&friend, &fake));
}

#[test]
fn one_that_is_refused_asks_in_vain_and_one_of_strangers_is_heard_of() {
    let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for directory in [&ours, &theirs] {
        init(directory.path(), 30).unwrap();
    }
    let here = Purpose::Server(vec!["127.0.0.1".into()]);
    let own = issue(ours.path(), "head", &here, 30).unwrap();
    let doorman = Arc::<Doorman>::default();
    let any = "127.0.0.1:0".parse().unwrap();
    let guard = Arc::clone(&doorman) as Arc<dyn Guard>;
    let server = Server::start(
        any,
        host::listen::IfAbsent::Fail,
        own.server().unwrap(),
        Arc::new(Fake),
        guard,
    )
    .unwrap();
    let ask = |directory: &tempfile::TempDir, name: &str| {
        let identity = issue(directory.path(), name, &client(AccessRole::Fence, None), 30).unwrap();
        let fooled = Identity {
            authority: own.authority.clone(),
            ..identity
        };
        let address = server.address().to_string();
        RemoteClient::new(&fooled)
            .unwrap()
            .ask(&address, members(), LONG)
    };
    assert!(ask(&ours, "friend").is_ok());
    assert_eq!(ask(&ours, "stolen").unwrap_err().kind, FailureKind::Refused);
    assert!(doorman.0.lock().is_empty());
    ask(&theirs, "stranger").unwrap_err();
    // The client hears of it first.
    let limit = Instant::now() + Duration::from_secs(30);
    while doorman.0.lock().is_empty() && Instant::now() < limit {
        std::thread::sleep(Duration::from_millis(5));
    }
    let reasons = doorman.0.lock().clone();
    assert!(
        reasons.len() == 1 && reasons[0].contains("certificate"),
        "{reasons:?}"
    );

    // Another end, the same key, name, role and domain.
    let old = Certificate::read(&ours.path().join("friend.pem")).unwrap();
    let renewed = renew(ours.path(), "friend", 300).unwrap();
    let new = Certificate::read(&renewed.certificate).unwrap();
    assert!(new[0].ends > old[0].ends && new[0].serial != old[0].serial);
    let address = server.address().to_string();
    let renewed = RemoteClient::new(&renewed).unwrap();
    assert!(renewed.ask(&address, members(), LONG).is_ok());
    renew(ours.path(), "head", 300).unwrap();
    server.replace(own.server().unwrap());
    assert!(renewed.ask(&address, members(), LONG).is_ok());
}

#[test]
fn files_are_kept_and_errors_say_which() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    let failure = issue(at, "x", &client(AccessRole::Fence, None), 30).unwrap_err();
    assert!(failure.advice.unwrap().contains("certificate init"));
    init(at, 30).unwrap();
    assert!(init(at, 30).unwrap_err().message.contains("ca.key"));
    let identity = issue(at, "x", &client(AccessRole::Fence, None), 30).unwrap();
    assert!(issue(at, "x", &client(AccessRole::Fence, None), 30).is_err());
    let swapped = Identity {
        key: identity.certificate.clone(),
        ..identity
    };
    assert!(
        swapped
            .client()
            .unwrap_err()
            .message
            .contains("private key")
    );
    assert!(issue(at, "y", &Purpose::Server(vec!["not a name".into()]), 30).is_err());
}

#[test]
fn addresses() {
    for (text, want) in [
        ("head1", ("head1", 3262)),
        ("head1:99", ("head1", 99)),
        ("192.0.2.1", ("192.0.2.1", 3262)),
        ("192.0.2.1:99", ("192.0.2.1", 99)),
        ("[2001:db8::1]:99", ("2001:db8::1", 99)),
        ("2001:db8::1", ("2001:db8::1", 3262)),
    ] {
        assert_eq!(host_and_port(text), Ok(want), "{text}");
    }
    for bad in [
        "", ":1", "a b", "head1:", "head1:0", "head1:x", "[::1", "[::1]x",
    ] {
        assert!(host_and_port(bad).is_err(), "{bad}");
    }
}

#[test]
fn connections_without_a_handshake_keep_no_agent_out() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    init(at, 30).unwrap();
    let own = issue(at, "head", &Purpose::Server(vec!["127.0.0.1".into()]), 30).unwrap();
    let agent = issue(at, "agent", &client(AccessRole::Fence, None), 30).unwrap();
    let (_server, address) = serve(&own);
    let connect = |_| std::net::TcpStream::connect(&address).unwrap();
    let _silent: Vec<_> = (0..130).map(connect).collect();
    let agent = RemoteClient::new(&agent).unwrap();
    let answer = agent.ask(&address, members(), LONG);
    assert_eq!(answer, Ok(Answer::Members(Vec::new())));
}
