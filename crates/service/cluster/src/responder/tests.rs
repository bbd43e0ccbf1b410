//! A [`Route`] and a [`Responder`] at the two ends of a TCP connection.

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use api::failure::FailureKind;

use super::*;
use crate::notice::Notice;
use crate::request::{Topic, typed};
use crate::route::Route;

const TEXT: &str = "a private text";

/// A handler that replies with the topic and the text of each request, and counts the requests.
#[derive(Default)]
struct Echo(std::cell::Cell<usize>);

impl Handler for Echo {
    fn handle(&self, topic: Topic, request: Value) -> Option<serde_json::Result<Value>> {
        self.0.set(self.0.get() + 1);
        Some(typed(request, |text: String| (topic, text)))
    }
}

fn notice_of(responder: &Responder) -> Notice {
    Notice {
        secret: responder.secret(),
        certificate: Some(responder.fingerprint()),
        ..Notice::default()
    }
}

/// The topics that the server of `notice` knows.
fn topics(notice: &Notice) -> &'static [Topic] {
    match notice.certificate {
        Some(_) => &[Topic::Servers, Topic::Credentials, Topic::Events],
        None => &[Topic::Servers, Topic::Credentials],
    }
}

/// What has happened on one connection.
struct Outcome {
    answer: Result<(Topic, String), Failure>,
    /// The bytes that the standby has sent.
    sent: Vec<u8>,
    handled: usize,
}

/// Sends one request to `responder`, with the secret and the certificate in `notice`. The responder gets at most `piece_bytes` at
/// a time.
fn exchange(
    responder: &Responder,
    notice: &Notice,
    topic: Topic,
    request: &impl serde::Serialize,
    piece_bytes: usize,
) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let portal = listener.local_addr().unwrap();
    let route = Route::to_portals(&Notice {
        portals: vec![portal],
        ..notice.clone()
    });
    std::thread::scope(|scope| {
        let server = scope.spawn(|| {
            let (mut stream, _): (TcpStream, _) = listener.accept().unwrap();
            let (mut connection, echo) = (Connection::default(), Echo::default());
            let (mut sent, mut piece) = (Vec::new(), vec![0; piece_bytes]);
            while let Ok(bytes @ 1..) = stream.read(&mut piece) {
                sent.extend_from_slice(&piece[..bytes]);
                let step = connection.receive(&piece[..bytes], responder, &echo);
                let (ControlFlow::Break(reply) | ControlFlow::Continue(reply)) = &step;
                stream.write_all(reply).unwrap();
                if step.is_break() {
                    break;
                }
            }
            (sent, echo.0.get())
        });
        let answer = route.ask(topic, request, Duration::from_secs(600));
        let (sent, handled) = server.join().unwrap();
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err(), "a second attempt was made");
        Outcome {
            answer,
            sent,
            handled,
        }
    })
}

#[test]
fn the_notice_chooses_the_protocol() {
    let responder = Responder::new().unwrap();
    let new = notice_of(&responder);
    let released = Notice {
        certificate: None,
        ..new.clone()
    };
    // The largest document of credentials has this size.
    let long = "x".repeat(180 << 10);
    for (notice, opening) in [(&new, TLS_OPENING), (&released, OPENING)] {
        for &topic in topics(notice) {
            for (text, piece_bytes) in [(TEXT, 1), (TEXT, 4096), (&long, 1 << 20)] {
                let outcome = exchange(&responder, notice, topic, &text, piece_bytes);
                assert!(outcome.answer.unwrap() == (topic, text.to_owned()));
                assert!(outcome.sent.starts_with(opening));
            }
        }
    }
}

#[test]
fn a_request_over_tls_cannot_be_read_or_replayed() {
    let responder = Responder::new().unwrap();
    let outcome = exchange(
        &responder,
        &notice_of(&responder),
        Topic::Servers,
        &TEXT,
        4096,
    );
    assert_eq!(outcome.handled, 1);
    let seen = String::from_utf8_lossy(&outcome.sent);
    assert!(!seen.contains(TEXT) && !seen.contains(&responder.secret()));
    let echo = Echo::default();
    let replayed = Connection::default().receive(&outcome.sent, &responder, &echo);
    assert_eq!(
        (replayed, echo.0.get()),
        (ControlFlow::Break(Vec::new()), 0)
    );
}

#[test]
fn a_server_with_another_certificate_gets_no_request() {
    let (responder, other) = (Responder::new().unwrap(), Responder::new().unwrap());
    // The impostor has read the secret on the devices, but the certificate's private key is not stored there.
    other.set_secret(responder.secret());
    let outcome = exchange(
        &other,
        &notice_of(&responder),
        Topic::Credentials,
        &TEXT,
        4096,
    );
    let failure = outcome.answer.unwrap_err();
    assert!(failure.message.contains("its certificate"), "{failure}");
    assert_eq!(
        (failure.kind, outcome.handled),
        (FailureKind::Unreachable, 0)
    );
}

#[test]
fn an_old_secret_gets_no_answer() {
    let responder = Responder::new().unwrap();
    let old = notice_of(&responder);
    responder.set_secret(fresh_secret().unwrap());
    for certificate in [old.certificate.clone(), None] {
        for secret in [old.secret.clone(), "x".to_owned()] {
            let notice = Notice {
                certificate: certificate.clone(),
                secret,
                ..Notice::default()
            };
            for &topic in topics(&notice) {
                let outcome = exchange(&responder, &notice, topic, &TEXT, 4096);
                let kind = outcome.answer.unwrap_err().kind;
                assert_eq!((kind, outcome.handled), (FailureKind::Unreachable, 0));
            }
        }
    }
}

#[test]
fn a_request_of_a_later_version_is_refused_with_advice() {
    let responder = Responder::new().unwrap();
    let outcome = exchange(&responder, &notice_of(&responder), Topic::Events, &7, 4096);
    let envelope = Envelope {
        secret: responder.secret(),
        topic: "weather".into(),
        request: TEXT.into(),
    };
    let unknown_topic = responder.answer(envelope, &Echo::default()).unwrap();
    for failure in [outcome.answer.unwrap_err(), unknown_topic.unwrap_err()] {
        assert!(failure.advice.unwrap().contains("upgrade that server"));
    }
}

#[test]
fn anything_else_is_closed_without_an_answer() {
    let (responder, echo) = (Responder::new().unwrap(), Echo::default());
    let plain = format!(
        "{}\n",
        serde_json::json!({"secret": responder.secret(), "topic": "servers", "request": TEXT})
    );
    let endless = vec![b'x'; RECEIVED_MAX_BYTES as usize];
    for parts in [
        [&b"RINGFENCE-HEAD 3\n"[..], plain.as_bytes()],
        [TLS_OPENING, plain.as_bytes()],
        [OPENING, plain.as_bytes()],
        [OPENING, &endless],
    ] {
        let step = Connection::default().receive(&parts.concat(), &responder, &echo);
        assert_eq!(step, ControlFlow::Break(Vec::new()));
    }
    assert_eq!(echo.0.get(), 0);
}
