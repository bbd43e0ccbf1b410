//! Logins, exchange by exchange, to be read against RFC 7143 6.3 and 12.

use std::collections::HashMap;
use std::fmt::Write;
use std::num::NonZeroU16;

use super::pair::{INITIATOR, ISID, TARGET, target_config};
use super::raw::Raw;
use crate::chap::Algorithm;
use crate::pdu::{IMMEDIATE, LoginRequest, LoginResponse, opcode};
use crate::target::{ChapAccount, ChapConfig, Config, Event, LoginStatus, RefusedLogin};
use crate::text;

/// Flags of a Login Request: T, CSG, NSG.
const fn to(current: u8, next: u8) -> u8 {
    0x80 | current << 2 | next
}

const fn stay(current: u8) -> u8 {
    current << 2
}

fn with_chap() -> Config {
    let account = |initiator_name: Option<&str>| ChapAccount {
        secrets: vec![b"the initiator's secret".to_vec()],
        initiator_name: initiator_name.map(str::to_owned),
    };
    let initiators = HashMap::from([
        ("user".to_owned(), account(None)),
        ("other".to_owned(), account(Some("iqn.other"))),
    ]);
    let target = Some(("target".to_owned(), b"the target's secret".to_vec()));
    let chap = Some(ChapConfig {
        initiators,
        target,
        discovery: false,
        tenants: Default::default(),
    });
    Config {
        chap,
        ..target_config()
    }
}

/// Runs exchanges; `{R5}` and `{R7}` stand for the right CHAP_R, `{C}` for the target's challenge.
fn run(table: &mut String, config: Config, exchanges: &[(u8, String)]) {
    let mut raw = Raw::new(config);
    let (mut identifier, mut challenge) = (0, Vec::new());
    for (flags, text) in exchanges {
        let mut sent = text.clone();
        for (mark, algorithm) in [("{R5}", Algorithm::Md5), ("{R7}", Algorithm::Sha256)] {
            let right = algorithm.response(identifier, b"the initiator's secret", &challenge);
            sent = sent.replace(mark, &text::to_hex(&right));
        }
        sent = sent
            .replace("{C}", &text::to_hex(&challenge))
            .replace(' ', "\0");
        let shown = text
            .replace(INITIATOR, "<initiator>")
            .replace(TARGET, "<target>");
        writeln!(table, "  > {flags:02x} {shown}").unwrap();
        if raw.target.is_closed() {
            writeln!(table, "  closed").unwrap();
            return;
        }
        let pdu = raw.login(*flags, sent.as_bytes());
        let response = LoginResponse(pdu.header);
        let pairs = text::parse(&pdu.data).unwrap();
        for (key, value) in &pairs {
            match *key {
                "CHAP_I" => identifier = value.parse().unwrap(),
                "CHAP_C" => challenge = text::binary(value).unwrap(),
                _ => {}
            }
        }
        let answer: Vec<_> = pairs
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        writeln!(
            table,
            "  < {:02x} status {:02x}{:02x} tsih {} {}",
            response.flags(),
            response.status_class(),
            response.status_detail(),
            response.tsih(),
            answer.join(" ")
        )
        .unwrap();
    }
}

/// What the target's own log is told of a login that ends in a refusal.
fn cause(config: Config, exchanges: &[(u8, &str)]) -> (RefusedLogin, LoginStatus) {
    let mut raw = Raw::new(config);
    let mut status = LoginStatus::SUCCESS;
    for (flags, text) in exchanges {
        let pdu = LoginResponse(raw.login(*flags, text.replace(' ', "\0").as_bytes()).header);
        status = LoginStatus::new(pdu.status_class(), pdu.status_detail());
    }
    (raw.target.refused().unwrap().clone(), status)
}

#[test]
fn the_target_knows_why_and_the_initiator_does_not() {
    let who = format!("InitiatorName=IQN.x:A TargetName={TARGET} AuthMethod=CHAP");
    let user = |name| {
        let answer = format!("CHAP_N={name} CHAP_R=0x00");
        cause(
            with_chap(),
            &[(stay(0), &who), (stay(0), "CHAP_A=5"), (to(0, 1), &answer)],
        )
    };
    let no_chap = who.replace("CHAP", "None");
    for ((refused, status), why) in [
        (user("user"), "the secret of CHAP user \"user\" is wrong"),
        (user("nobody"), "there is no CHAP user \"nobody\""),
        (
            cause(with_chap(), &[(to(0, 1), &no_chap)]),
            "it does not use CHAP, which is required here",
        ),
    ] {
        assert_eq!(refused.cause.to_string(), why);
        assert_eq!(refused.initiator_name.as_deref(), Some("iqn.x:a"));
        assert_eq!(refused.target_name.as_deref(), Some(TARGET));
        assert_eq!(status, LoginStatus::AUTHENTICATION_FAILURE);
    }
    let elsewhere = who.replace(TARGET, "iqn.x:Elsewhere");
    let (refused, status) = cause(with_chap(), &[(stay(0), &elsewhere)]);
    assert_eq!(refused.initiator_name.as_deref(), Some("iqn.x:a"));
    assert_eq!(refused.target_name.as_deref(), Some("iqn.x:elsewhere"));
    assert_eq!(status, LoginStatus::TARGET_NOT_FOUND);
    let long = format!("CHAP_N={} CHAP_R=0x00", "ü".repeat(4000));
    let (refused, _) = cause(
        with_chap(),
        &[(stay(0), &who), (stay(0), "CHAP_A=5"), (to(0, 1), &long)],
    );
    assert!(refused.cause.to_string().len() < 200);
}

#[test]
fn a_connection_for_a_session_is_refused_at_the_first_request() {
    for (status, accept) in [
        (LoginStatus::SESSION_DOES_NOT_EXIST, false),
        (LoginStatus::TOO_MANY_CONNECTIONS, false),
        (LoginStatus::SESSION_DOES_NOT_EXIST, true),
    ] {
        let mut raw = Raw::new(with_chap());
        let request = LoginRequest::new()
            .set_byte0(opcode::LOGIN_REQUEST | IMMEDIATE)
            .set_flags(stay(0))
            .set_isid(ISID)
            .set_tsih(7);
        let text = format!("InitiatorName={INITIATOR}\0TargetName={TARGET}\0AuthMethod=CHAP\0");
        raw.send(request.0, text.as_bytes()).unwrap();
        let Some(Event::JoinRequest(asked)) = raw.target.poll_event() else {
            panic!("{raw:?}")
        };
        assert_eq!(
            (asked.tsih, asked.isid, asked.initiator_name.as_str()),
            (7, ISID, INITIATOR)
        );
        assert!(raw.all().is_empty());
        if accept {
            // There is nothing to accept: it stays out.
            raw.target.accept_login(NonZeroU16::MIN);
            assert!(raw.target.parameters().is_none());
        }
        raw.target.reject_login(status);
        let response = LoginResponse(raw.one().header);
        assert_eq!(
            (response.status_class(), response.status_detail()),
            (status.class, status.detail)
        );
        assert!(raw.target.is_closed());
    }
}

#[test]
fn exchanges() {
    let who = format!("InitiatorName={INITIATOR} TargetName={TARGET}");
    let who = who.as_str();
    let chap = || {
        vec![
            (stay(0), format!("{who} AuthMethod=CHAP,None")),
            (stay(0), "CHAP_A=7,5".to_owned()),
        ]
    };
    let with = |more: &[(u8, &str)]| {
        let mut all = chap();
        all.extend(
            more.iter()
                .map(|(flags, text)| (*flags, (*text).to_owned())),
        );
        all
    };
    let one = |flags, text: &str| vec![(flags, text.replace("{who}", who))];
    let plain: Vec<(&str, Vec<(u8, String)>)> = vec![
        ("straight to full feature", one(to(1, 3), "{who}")),
        ("libiscsi", one(to(1, 3), "{who} SessionType=Normal HeaderDigest=None,CRC32C DataDigest=None InitialR2T=No ImmediateData=Yes MaxBurstLength=262144 FirstBurstLength=262144 MaxRecvDataSegmentLength=262144 DataPDUInOrder=Yes DefaultTime2Wait=2 DefaultTime2Retain=0 IFMarker=No OFMarker=No MaxConnections=1 MaxOutstandingR2T=1 ErrorRecoveryLevel=0 DataSequenceInOrder=Yes")),
        ("open-iscsi, two stages", vec![
            (to(0, 1), format!("{who} InitiatorAlias=host SessionType=Normal AuthMethod=None")),
            (to(1, 3), "HeaderDigest=None DataDigest=None DefaultTime2Wait=2 DefaultTime2Retain=0 IFMarker=No OFMarker=No ErrorRecoveryLevel=0 InitialR2T=No ImmediateData=Yes MaxBurstLength=16776192 FirstBurstLength=262144 MaxOutstandingR2T=1 MaxConnections=1 DataPDUInOrder=Yes DataSequenceInOrder=Yes MaxRecvDataSegmentLength=262144".into()),
        ]),
        ("discovery", one(to(1, 3), "InitiatorName=iqn.x SessionType=Discovery MaxBurstLength=8192 HeaderDigest=None MaxRecvDataSegmentLength=32768")),
        ("from security to full feature", one(to(0, 3), "{who} AuthMethod=None")),
        ("staying, then going", vec![(stay(1), who.into()), (stay(1), String::new()), (to(1, 3), String::new())]),
        ("text in two PDUs", vec![(0x44, format!("{who} MaxBurst")), (to(1, 3), "Length=4096".into())]),
        ("operational keys in the security stage", one(to(0, 1), "{who} AuthMethod=None MaxBurstLength=4096 MaxRecvDataSegmentLength=4096 X-a=b")),
        ("security keys in the operational stage", one(to(1, 3), "{who} AuthMethod=None")),
        ("CHAP wanted but not configured", one(to(0, 1), "{who} AuthMethod=CHAP")),
        ("CHAP keys out of the blue", one(stay(0), "{who} CHAP_A=5")),
        ("no initiator name", one(to(1, 3), "TargetName=iqn.x")),
        ("no target name", one(to(1, 3), "InitiatorName=iqn.x")),
        ("empty initiator name", one(to(1, 3), "InitiatorName= TargetName=iqn.x")),
        ("unknown target", one(to(1, 3), "InitiatorName=iqn.x TargetName=iqn.y")),
        ("an unknown target that is no name", one(to(1, 3), "InitiatorName=iqn.x TargetName=storage")),
        ("names in capitals", one(to(1, 3), &format!("InitiatorName=IQN.X TargetName={}", TARGET.to_uppercase()))),
        ("an initiator name that is none", one(to(1, 3), "InitiatorName=vm1 TargetName=<target>")),
        ("a line end in the initiator name", one(to(1, 3), &format!("InitiatorName=iqn.x:a\n2026-01-01 TargetName={TARGET}"))),
        ("a line end in the alias", one(to(1, 3), "{who} InitiatorAlias=a\nb")),
        ("unknown session type", one(to(1, 3), "{who} SessionType=Other")),
        ("names given twice", one(to(1, 3), "{who} InitiatorName=iqn.z")),
        ("names again later", vec![(stay(1), who.into()), (to(1, 3), "TargetName=iqn.x".into())]),
        ("a key twice, in two exchanges", vec![(stay(1), format!("{who} MaxBurstLength=4096")), (to(1, 3), "MaxBurstLength=8192".into())]),
        ("reserved stage", one(to(2, 3), "{who}")),
        ("full feature as current stage", one(to(3, 3), "{who}")),
        ("back to security", vec![(stay(1), who.into()), (to(0, 1), String::new())]),
        ("transit to the same stage", one(to(1, 1), "{who}")),
        ("transit with text that continues", one(0x40 | to(1, 3), "{who}")),
        ("malformed text", one(to(1, 3), "{who} nonsense")),
        ("declaration out of range", one(to(1, 3), "{who} MaxRecvDataSegmentLength=1")),
    ];
    let chapped: Vec<(&str, Vec<(u8, String)>)> = vec![
        (
            "no authentication offered",
            one(to(0, 1), "{who} AuthMethod=None"),
        ),
        ("security stage skipped", one(to(1, 3), "{who}")),
        ("transit without AuthMethod", one(to(0, 1), "{who}")),
        (
            "one-way, SHA-256",
            with(&[(to(0, 1), "CHAP_N=user CHAP_R={R7}"), (to(1, 3), "")]),
        ),
        (
            "one-way, MD5",
            vec![
                (stay(0), format!("{who} AuthMethod=None,CHAP")),
                (stay(0), "CHAP_A=5".into()),
                (to(0, 3), "CHAP_N=user CHAP_R={R5}".into()),
            ],
        ),
        (
            "algorithm along with the method",
            vec![
                (stay(0), format!("{who} AuthMethod=CHAP CHAP_A=5")),
                (to(0, 1), "CHAP_N=user CHAP_R={R5}".into()),
            ],
        ),
        (
            "transit too early",
            vec![
                (to(0, 1), format!("{who} AuthMethod=CHAP")),
                (to(0, 1), "CHAP_A=7".into()),
                (to(0, 1), "CHAP_N=user CHAP_R={R7}".into()),
            ],
        ),
        (
            "mutual",
            with(&[
                (
                    to(0, 1),
                    "CHAP_N=user CHAP_R={R7} CHAP_I=5 CHAP_C=0b3q2+7w==",
                ),
                (to(1, 3), ""),
            ]),
        ),
        (
            "reflected challenge",
            with(&[(to(0, 1), "CHAP_N=user CHAP_R={R7} CHAP_I=5 CHAP_C={C}")]),
        ),
        (
            "identifier without challenge",
            with(&[(to(0, 1), "CHAP_N=user CHAP_R={R7} CHAP_I=5")]),
        ),
        (
            "wrong response",
            with(&[(to(0, 1), "CHAP_N=user CHAP_R={R5}")]),
        ),
        ("no response", with(&[(to(0, 1), "CHAP_N=user")])),
        (
            "unknown user",
            with(&[(to(0, 1), "CHAP_N=nobody CHAP_R={R7}")]),
        ),
        (
            "another initiator's account",
            with(&[(to(0, 1), "CHAP_N=other CHAP_R={R7}")]),
        ),
        (
            "unknown algorithm",
            vec![chap()[0].clone(), (stay(0), "CHAP_A=6".into())],
        ),
        (
            "algorithm 56 is not 5",
            vec![chap()[0].clone(), (stay(0), "CHAP_A=56".into())],
        ),
        (
            "empty algorithm",
            vec![chap()[0].clone(), (stay(0), "CHAP_A=".into())],
        ),
        (
            "authenticating twice",
            with(&[
                (stay(0), "CHAP_N=user CHAP_R={R7}"),
                (to(0, 1), "CHAP_N=user CHAP_R={R7}"),
            ]),
        ),
        (
            "discovery needs none",
            one(to(1, 3), "InitiatorName=iqn.x SessionType=Discovery"),
        ),
    ];
    let mut table = String::new();
    for (config, logins) in [(target_config(), plain), (with_chap(), chapped)] {
        let kind = if config.chap.is_some() {
            "CHAP"
        } else {
            "no authentication"
        };
        for (name, exchanges) in logins {
            writeln!(table, "{kind}: {name}").unwrap();
            run(&mut table, config.clone(), &exchanges);
        }
    }
    insta::assert_snapshot!(table);
}

#[test]
fn optional_chap_admits_only_names_without_an_account() {
    let login = |is_chap_optional, name: &str, flags, keys: &str| {
        let mut raw = Raw::new(Config {
            is_chap_optional,
            ..with_chap()
        });
        let sent = format!("InitiatorName={name}\0TargetName={TARGET}\0{keys}");
        let pdu = raw.login(flags, sent.as_bytes());
        let pairs = text::parse(&pdu.data).unwrap();
        let method = pairs
            .iter()
            .find(|(key, _)| *key == "AuthMethod")
            .map(|(_, method)| (*method).to_owned());
        (!raw.target.is_closed(), method)
    };
    let agreed = |method: &str| (true, Some(method.to_owned()));
    for (flags, keys, admitted) in [
        (to(0, 1), "AuthMethod=None\0", agreed("None")),
        (stay(1), "", (true, None)),
    ] {
        assert_eq!(login(true, INITIATOR, flags, keys), admitted);
        assert_eq!(login(false, INITIATOR, flags, keys), (false, None));
        assert_eq!(login(true, "iqn.other", flags, keys), (false, None));
        assert_eq!(login(true, "IQN.Other", flags, keys), (false, None));
    }
    // An initiator that wants to authenticate the target still can.
    assert_eq!(
        login(true, INITIATOR, stay(0), "AuthMethod=CHAP,None\0"),
        agreed("CHAP")
    );
}
