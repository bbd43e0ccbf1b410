//! Pairing and calls, over loopback.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

use api::failure::Failure;
use futures_lite::future::block_on;
use jiff::{SignedDuration, Timestamp};
use links::Fingerprint;
use parking_lot::Mutex;
use replication::{Frame, Peer, Reply, Request};

use crate::*;

struct Receiver {
    directory: Mutex<Directory>,
    requests: AtomicUsize,
}

impl Handler for Receiver {
    fn pair(&self, fingerprint: &Fingerprint, pairing: &Pairing) -> Result<(), Failure> {
        self.directory
            .lock()
            .redeem(fingerprint, pairing, Timestamp::now(), |name| name == "old")
            .map(drop)
    }

    fn knows(&self, fingerprint: &Fingerprint) -> bool {
        self.directory.lock().site_with(fingerprint).is_some()
    }

    fn answer(
        &self,
        _: &Fingerprint,
        _: Request,
        _: Vec<Frame>,
        _: &mut dyn FnMut(mpsc::Receiver<Reply>) -> Option<Reply>,
    ) -> Option<Reply> {
        self.requests.fetch_add(1, SeqCst);
        Some(Reply::Done)
    }
}

struct Lab {
    receiver: Arc<Receiver>,
    site: Site,
    _listener: Listener,
}

impl Lab {
    fn new() -> Lab {
        let directory = Directory::new().unwrap();
        let identity = Arc::new(directory.identity().unwrap());
        let receiver = Arc::new(Receiver {
            directory: Mutex::new(directory),
            requests: AtomicUsize::new(0),
        });
        let listener = Listener::open(
            ([127, 0, 0, 1], 0).into(),
            identity.clone(),
            receiver.clone(),
        )
        .unwrap();
        let site = Site {
            fingerprint: identity.fingerprint.clone(),
            addresses: vec![listener.address().to_string()],
            quota_bytes: None,
        };
        Lab {
            receiver,
            site,
            _listener: listener,
        }
    }

    fn invite(&self, name: Option<&str>, valid_s: i64) -> String {
        let expires = Timestamp::now() + SignedDuration::from_secs(valid_s);
        self.receiver
            .directory
            .lock()
            .invite(Invited {
                name: name.map(str::to_owned),
                quota_bytes: Some(7),
                expires,
            })
            .unwrap()
    }

    fn pair(&self, caller: &Directory, secret: &str, name: &str) -> Result<(), String> {
        let pairing = Pairing {
            secret: secret.to_owned(),
            name: name.to_owned(),
            addresses: vec!["0.0.0.0:99".to_owned()],
        };
        pair(&caller.identity().unwrap(), &self.site, pairing).map_err(|failure| failure.message)
    }
}

fn call(caller: &Directory, site: &Site) -> Result<Reply, String> {
    let sending = Sending {
        tuning: Box::new(Tuning::default),
        wire_bytes: Arc::default(),
    };
    let request = r#"{"group":{"uuid":"00000000-0000-0000-0000-000000000001","name":"web"},"standing":{"epoch":1,"has_own_data":true},"ask":"status"}"#;
    let client = Client::new(
        Arc::new(caller.identity().unwrap()),
        "b",
        site.clone(),
        sending,
    );
    block_on(client.call(serde_json::from_str(request).unwrap(), Vec::new()))
}

#[test]
fn only_the_site_that_has_used_an_invitation_is_answered() {
    let (lab, a, stranger) = (
        Lab::new(),
        Directory::new().unwrap(),
        Directory::new().unwrap(),
    );
    assert!(
        call(&a, &lab.site)
            .unwrap_err()
            .contains("does not know this site")
    );
    for secret in [lab.invite(None, -1), "0".repeat(32)] {
        assert!(
            lab.pair(&a, &secret, "a")
                .unwrap_err()
                .contains("has expired")
        );
    }
    let secret = lab.invite(None, 600);
    lab.pair(&a, &secret, "a").unwrap();
    lab.pair(&a, &secret, "a").unwrap();
    assert!(lab.pair(&stranger, &secret, "c").is_err() && call(&stranger, &lab.site).is_err());
    assert_eq!(call(&a, &lab.site), Ok(Reply::Done));
    let site = lab.receiver.directory.lock().remove("a").unwrap();
    assert_eq!(
        (site.addresses, site.quota_bytes),
        (vec!["127.0.0.1:99".to_owned()], Some(7))
    );
    assert!(lab.pair(&a, &secret, "a").is_err() && call(&a, &lab.site).is_err());
    assert_eq!(lab.receiver.requests.load(SeqCst), 1);
}

#[test]
fn a_site_gets_the_name_of_another_only_from_an_operator() {
    let (lab, a, rebuilt) = (
        Lab::new(),
        Directory::new().unwrap(),
        Directory::new().unwrap(),
    );
    let first = lab.invite(None, 600);
    lab.pair(&a, &first, "a").unwrap();
    for name in ["a", "old", "no name"] {
        assert!(
            lab.pair(&rebuilt, &lab.invite(None, 600), name)
                .unwrap_err()
                .contains("site invite NAME")
        );
    }
    lab.pair(&rebuilt, &lab.invite(Some("a"), 600), "b")
        .unwrap();
    assert!(
        call(&rebuilt, &lab.site).is_ok()
            && call(&a, &lab.site).is_err()
            && lab.pair(&a, &first, "again").is_err()
    );
}

#[test]
fn an_address_with_another_key_gets_nothing_and_the_next_one_is_tried() {
    let (lab, other, a) = (Lab::new(), Lab::new(), Directory::new().unwrap());
    for lab in [&lab, &other] {
        lab.pair(&a, &lab.invite(None, 600), "a").unwrap();
    }
    let mut site = Site {
        addresses: other.site.addresses.clone(),
        ..lab.site.clone()
    };
    assert!(
        call(&a, &site)
            .unwrap_err()
            .contains("the key of another site")
    );
    site.addresses.extend(lab.site.addresses.clone());
    assert_eq!(
        (call(&a, &site), other.receiver.requests.load(SeqCst)),
        (Ok(Reply::Done), 0)
    );
}

#[test]
fn an_invitation_is_read_as_it_is_pasted() {
    let addresses = checked_addresses(
        &[
            "b.example".into(),
            " 2001:db8::1".into(),
            "10.0.0.1:7".into(),
        ],
        3265,
    )
    .unwrap();
    assert_eq!(
        addresses,
        ["b.example:3265", "[2001:db8::1]:3265", "10.0.0.1:7"]
    );
    let invitation = Invitation {
        fingerprint: Fingerprint("ab".repeat(32)),
        secret: "0f".repeat(16),
        addresses,
    };
    let text = invitation.to_string();
    let pasted = format!(
        "ringfence site add b --invitation '{}\r\n  {}'\n",
        &text[..40],
        &text[40..]
    );
    assert_eq!(pasted.parse::<Invitation>().unwrap(), invitation);
    assert!(text[..text.len() - 4].parse::<Invitation>().is_err());
}
