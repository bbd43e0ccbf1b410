//! The agent against servers that remember what they were asked.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::commands;
use api::failure::{Failure, FailureKind};
use api::model::{DomainMember, FailoverState, Fence, FenceCause, MemberFence, MemberState};
use api::protocol::{Answer, Request, UnfenceCondition};
use uuid::Uuid;

use super::actions::{Computer, Outcome, carry_out};
use super::given::Given;
use super::metadata;
use super::options::{Action, Options};
use super::servers::Endpoint;

/// A server with the members `a` and `b`.
#[derive(Clone, Default)]
struct Fake {
    /// Proven, or not yet.
    fenced: Arc<Mutex<Vec<(String, bool)>>>,
    broken: bool,
    /// Whether it answers each of the next requests. It answers all later ones.
    answers: Arc<Mutex<VecDeque<bool>>>,
    /// Where it is.
    address: Option<IpAddr>,
    /// Where the servers of its pool are, which it serves.
    pool: Vec<IpAddr>,
    /// It knows neither `boot` nor `asked_by`.
    old: bool,
    /// The initiators that asked for a fence.
    askers: Arc<Mutex<Vec<String>>>,
    /// The boots that asked for access.
    boots: Arc<Mutex<Vec<Option<Uuid>>>>,
}

fn member(name: &str, fence: Option<bool>) -> DomainMember {
    DomainMember {
        domain: "prod".into(),
        member: name.into(),
        state: match fence {
            None => MemberState::Member,
            Some(false) => MemberState::Fencing,
            Some(true) => MemberState::Fenced,
        },
        initiators: vec![format!("iqn.x:{name}")],
        votes: 1,
        methods: Vec::new(),
        slot: 0,
        registered: true,
        sessions: 0,
        fence: fence.map(|proven| MemberFence {
            epoch: 1,
            cause: FenceCause::Request,
            proven: proven.then(|| "reservation".into()),
        }),
    }
}

impl Endpoint for Fake {
    fn name(&self) -> String {
        "fake".into()
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.address.into_iter().collect()
    }

    fn ask(&mut self, request: Request, _: Duration) -> Result<Answer, Failure> {
        if self.broken || self.answers.lock().unwrap().pop_front() == Some(false) {
            return Err(Failure::new(FailureKind::Unreachable, "out of order"));
        }
        let mut fenced = self.fenced.lock().unwrap();
        match request {
            Request::HeadList(commands::HeadList {}) => {
                let server = |address: &IpAddr| api::model::ServerStatus {
                    guests_at_risk: None,
                    name: address.to_string(),
                    state: FailoverState::Standby,
                    seen_ms: None,
                    methods: Vec::new(),
                    tried_ms: None,
                    serving: Some(*address) == self.address,
                    automatic: false,
                    addresses: vec![*address],
                    maintenance: None,
                    features: Vec::new(),
                    problems: Vec::new(),
                    cause: None,
                    unusable_devices: Vec::new(),
                };
                Ok(Answer::Servers(self.pool.iter().map(server).collect()))
            }
            Request::MemberList(_) => {
                let state = |name: &str| {
                    fenced
                        .iter()
                        .find(|(who, _)| who == name)
                        .map(|(_, proven)| *proven)
                };
                Ok(Answer::Members(vec![
                    member("a", state("a")),
                    member("b", state("b")),
                ]))
            }
            Request::Fence(it) if self.old && !it.asked_by.is_empty() => {
                Err(client::older_daemon::reword(Failure::usage(
                    "the request is not understood: unknown field `asked_by`, expected `domain`",
                )))
            }
            Request::Fence(commands::Fence {
                asked_by,
                domain,
                member,
                wait_ms,
                ..
            }) => {
                assert!(wait_ms <= 5_000, "a dead server would hold up the agent");
                self.askers.lock().unwrap().extend(asked_by);
                fenced.push((member.clone(), true));
                Ok(Answer::Fence(Fence {
                    domain,
                    member,
                    epoch: 1,
                    proven: "reservation".into(),
                    not_served: Vec::new(),
                    unknown: Vec::new(),
                }))
            }
            Request::Unfence(commands::Unfence { boot: Some(_), .. }) if self.old => {
                Err(client::older_daemon::reword(Failure::usage(
                    "the request is not understood: unknown field `boot`, expected `domain` or `member`",
                )))
            }
            Request::Unfence(commands::Unfence {
                member,
                boot,
                only_if,
                ..
            }) => {
                if only_if == Some(UnfenceCondition::NotFenced) && !fenced.is_empty() {
                    return Err(Failure::wrong_state("it has not rebooted"));
                }
                self.boots.lock().unwrap().push(boot);
                fenced.retain(|(who, _)| *who != member);
                Ok(Answer::Done)
            }
            other => panic!("{other:?}"),
        }
    }
}

fn act(text: &str, fakes: &[&Fake]) -> Result<Outcome, String> {
    act_on(&Computer::default(), text, fakes)
}

fn act_on(computer: &Computer, text: &str, fakes: &[&Fake]) -> Result<Outcome, String> {
    // A test that wants retries sets its own timeout.
    let options = Options::new(&Given::from_lines(&format!("power_timeout=0\n{text}"))?)?;
    let mut endpoints: Vec<Box<dyn Endpoint>> = Vec::new();
    for fake in fakes {
        endpoints.push(Box::new((*fake).clone()));
    }
    carry_out(&options, computer, &mut endpoints)
}

#[test]
fn a_member_goes_off_and_on_on_every_server() {
    let (one, two) = (Fake::default(), Fake::default());
    let endpoints = [&one, &two];
    let status = |plug: &str| {
        act(
            &format!("action=status\ndomain=prod\nplug={plug}\n"),
            &endpoints,
        )
        .map(|outcome| outcome.status)
    };
    assert_eq!(status("a"), Ok(0));
    // By whatever name the cluster manager calls it, with options that nobody knows.
    for line in ["action=off\nport=a", "option=reboot\nnodename=a\nverbose=1"] {
        assert_eq!(
            act(&format!("# comment\n{line}\ndomain=prod\n"), &endpoints)
                .unwrap()
                .status,
            0
        );
        assert_eq!(status("a"), Ok(2));
        assert_eq!(status("b"), Ok(0));
        assert_eq!(
            act("action=on\nplug=a\ndomain=prod\n", &endpoints)
                .unwrap()
                .status,
            0
        );
        assert_eq!(status("a"), Ok(0));
    }
    assert!(status("c").is_err());
}

/// The lines in every order: a cluster manager gives them as they lie in its table.
fn orders(lines: &[&str]) -> Vec<String> {
    if lines.is_empty() {
        return vec![String::new()];
    }
    let mut all = Vec::new();
    for place in 0..lines.len() {
        let mut rest = lines.to_vec();
        let first = rest.remove(place);
        all.extend(orders(&rest).iter().map(|rest| format!("{first}\n{rest}")));
    }
    all
}

fn plug(text: &str) -> Result<Option<String>, String> {
    Options::new(&Given::from_lines(text)?).map(|options| options.plug)
}

#[test]
fn the_plug_counts_and_not_the_name_of_the_node_in_the_cluster() {
    // As Pacemaker gives it with pcmk_host_map="a:b;b:a": the member b is to be fenced, and the member a is well.
    for (lines, member) in [
        (&["plug=b", "nodename=a"][..], "b"),
        (&["port=b", "nodename=a"], "b"),
        (&["port=b", "plug=b", "nodename=a"], "b"),
        (&["port=", "plug=b", "nodename=a"], "b"),
        (&["nodename=a", "nodeid=7", "pcmk_host_map=a:b"], "a"),
    ] {
        for order in orders(lines) {
            let text = format!("action=off\ndomain=prod\n{order}");
            assert_eq!(plug(&text), Ok(Some(member.to_owned())), "{text}");
            let server = Fake::default();
            act(&text, &[&server]).unwrap();
            assert_eq!(*server.fenced.lock().unwrap(), [(member.to_owned(), true)]);
        }
    }
}

#[test]
fn where_it_is_not_known_who_is_meant_nobody_is_fenced() {
    for (lines, reason) in [
        (&["plug=a", "port=b", "nodename=a"][..], "contradict"),
        (&["plug=", "nodename=a"], "is empty"),
        (&["port=", "nodename=a"], "is empty"),
        (&["plug=", "nodename="], "plug is missing"),
        (
            &["ip=127.0.0.1", "ipaddr=127.0.0.2", "plug=a"],
            "contradict",
        ),
    ] {
        for order in orders(lines) {
            for action in ["off", "on", "reboot", "status"] {
                let error = plug(&format!("action={action}\ndomain=prod\n{order}")).unwrap_err();
                assert!(error.contains(reason), "{order}: {error}");
            }
        }
    }
    // It is about nobody.
    assert_eq!(
        plug("action=monitor\ndomain=prod\nplug=a\nport=b"),
        Ok(None)
    );
}

#[test]
fn an_action_counts_before_its_old_name() {
    for (lines, action) in [
        (&["action=status", "option=reboot"][..], Action::Status),
        (&["option=off"], Action::Off),
        (&["action=DISABLE"], Action::Off),
        (&["action=enable", "option="], Action::On),
        (&["verbose=1"], Action::Reboot),
    ] {
        for order in orders(lines) {
            let given = Given::from_lines(&format!("domain=prod\nplug=a\n{order}")).unwrap();
            assert_eq!(Options::new(&given).unwrap().action, action, "{order}");
        }
    }
}

#[test]
fn a_computer_names_its_boot_when_it_asks_for_itself() {
    let boot = Some(Uuid::from_u128(7));
    for (initiator, certificate, old, named) in [
        (Some("iqn.x:a"), "other", false, boot),
        (Some("iqn.X:A"), "b", false, boot),
        (Some("iqn.x:b"), "a", false, None),
        (None, "other", false, None),
        (None, "a", false, boot),
        (Some("iqn.x:a"), "a", true, None),
    ] {
        let computer = Computer {
            certificate: Some(certificate.to_owned()),
            has_joined: false,
            initiators: ["nqn.x:other"]
                .into_iter()
                .chain(initiator)
                .map(str::to_owned)
                .collect(),
            boot,
        };
        let server = Fake {
            old,
            ..Fake::default()
        };
        act_on(&computer, "action=on\ndomain=prod\nplug=a", &[&server]).unwrap();
        assert_eq!(
            *server.boots.lock().unwrap(),
            [named],
            "{initiator:?} {certificate} {old}"
        );
    }
}

#[test]
fn a_member_that_is_fenced_in_one_pool_fences_the_winner_in_none() {
    for by_certificate in [false, true] {
        let (first, second) = (Fake::default(), Fake::default());
        let fence = |from: &str, plug: &str, pools: &[&Fake]| {
            let computer = Computer {
                certificate: by_certificate.then(|| from.to_owned()),
                has_joined: false,
                initiators: Vec::from_iter((!by_certificate).then(|| format!("iqn.x:{from}"))),
                boot: None,
            };
            let text = format!("action=reboot\ndomain=prod\nplug={plug}");
            act_on(&computer, &text, pools)
        };
        fence("a", "b", &[&second]).unwrap();
        let error = fence("b", "a", &[&first, &second]).unwrap_err();
        assert!(error.contains("the fenced member b"), "{error}");
        assert_eq!(*first.fenced.lock().unwrap(), []);
        assert_eq!(*second.fenced.lock().unwrap(), [("b".to_owned(), true)]);
        // A cluster whose members are all fenced must be able to start with one of them.
        fence("operator", "a", &[&second]).unwrap();
        fence("b", "a", &[&second]).unwrap();
    }
}

#[test]
fn a_fence_names_the_computer_that_asks_and_still_works_with_an_older_daemon() {
    let computer = Computer {
        certificate: None,
        has_joined: false,
        initiators: vec!["iqn.x:a".into()],
        boot: None,
    };
    let (new, old) = (
        Fake::default(),
        Fake {
            old: true,
            ..Fake::default()
        },
    );
    act_on(
        &computer,
        "action=reboot\ndomain=prod\nplug=b",
        &[&new, &old],
    )
    .unwrap();
    assert_eq!(*new.askers.lock().unwrap(), ["iqn.x:a"]);
    assert_eq!(*old.fenced.lock().unwrap(), [("b".to_owned(), true)]);
}

#[test]
fn off_is_what_is_proven_everywhere() {
    let (one, two) = (Fake::default(), Fake::default());
    let endpoints = [&one, &two];
    let status = || {
        act("action=status\ndomain=prod\nplug=a\n", &endpoints)
            .unwrap()
            .status
    };
    one.fenced.lock().unwrap().push(("a".into(), true));
    assert_eq!(status(), 0, "the other head has not fenced it");
    two.fenced.lock().unwrap().push(("a".into(), false));
    assert_eq!(status(), 0, "the other head has no proof");
    two.fenced.lock().unwrap()[0].1 = true;
    assert_eq!(status(), 2);
    let list = act("action=list-status\ndomain=prod\n", &endpoints).unwrap();
    assert_eq!(list.lines, ["a,a,off", "b,b,on"]);
    assert_eq!(
        act("action=list\ndomain=prod\n", &endpoints).unwrap().lines,
        ["a,a", "b,b"]
    );
}

#[test]
fn a_server_that_fails_fails_the_action_and_the_others_do_it() {
    let (broken, well) = (
        Fake {
            broken: true,
            ..Fake::default()
        },
        Fake::default(),
    );
    let error = act("action=off\ndomain=prod\nplug=a\n", &[&broken, &well]).unwrap_err();
    assert!(error.contains("out of order"), "{error}");
    assert_eq!(well.fenced.lock().unwrap().len(), 1);
    for action in ["monitor", "status", "on", "list"] {
        assert!(
            act(
                &format!("action={action}\ndomain=prod\nplug=a\n"),
                &[&broken, &well]
            )
            .is_err(),
            "{action}"
        );
    }
    assert!(act("action=monitor\ndomain=prod\n", &[&well]).is_ok());
}

#[test]
fn servers_of_one_pool_count_as_one() {
    let [a, b, c] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(|ip| ip.parse().ok());
    let dead = |address| Fake {
        broken: true,
        address,
        ..Fake::default()
    };
    let serves = Fake {
        address: b,
        pool: [a, b].into_iter().flatten().collect(),
        ..Fake::default()
    };
    let off = "action=off\ndomain=prod\nplug=a\n";
    assert!(act(off, &[&dead(a), &serves]).is_ok());
    assert_eq!(serves.fenced.lock().unwrap().len(), 1);
    // One of another pool must fence too, and one of which nothing is known.
    assert!(act(off, &[&dead(a), &serves, &dead(c)]).is_err());
    assert!(act(off, &[&dead(None), &serves]).is_err());
    // Nobody serves.
    let stands_by = Fake {
        address: c,
        ..serves.clone()
    };
    assert!(act(off, &[&dead(a), &stands_by]).is_err());
    assert!(act(off, &[&dead(a), &dead(b)]).is_err());
}

#[test]
fn options_are_looked_at() {
    let arguments = |text: &str| {
        let all: Vec<String> = text.split(' ').map(str::to_owned).collect();
        Options::new(&Given::from_arguments(&all)?)
    };
    let options = arguments(
        "-o off --plug=a --domain prod --power-timeout 5s --method fabric,stonith:fence_x?a=b",
    )
    .unwrap();
    assert_eq!(
        (options.action, options.plug.as_deref()),
        (Action::Off, Some("a"))
    );
    assert_eq!(
        (options.power_timeout, options.methods.len()),
        (Duration::from_secs(5), 2)
    );
    assert_eq!(
        arguments("-ostatus -na --domain=prod").unwrap().action,
        Action::Status
    );
    for wrong in [
        "off",
        "--sudo=1",
        "-o",
        "-o stop --domain=d",
        "-o off --domain=d",
        "-o off --plug=a",
        "-o off --plug=a --domain=d --ip=head1",
        "-o off --plug=a --domain=d --ip=:x",
        "-o off --plug=a --domain=d --power-timeout=soon",
        "-o off --plug=a --domain=d --method=shout",
    ] {
        assert!(arguments(wrong).is_err(), "{wrong}");
    }
    assert!(Given::from_lines("action\n").is_err());
}

#[test]
fn the_metadata_name_every_option() {
    let xml = metadata::xml().join("\n");
    for parameter in metadata::PARAMETERS {
        assert!(xml.contains(&format!(r#"<parameter name="{}""#, parameter.name)));
    }
    assert!(xml.contains(r#"<action name="on" on_target="1" automatic="1" />"#));
    assert_eq!(
        xml.matches("<parameter ").count(),
        xml.matches("</parameter>").count()
    );
}

#[test]
fn the_help_names_every_option() {
    let help = metadata::help().join("\n");
    for parameter in metadata::PARAMETERS {
        let long = parameter.name.replace('_', "-");
        assert!(help.contains(&format!("--{long}=VALUE")), "{long}");
    }
}

#[test]
fn a_fence_succeeds_wherever_the_active_server_dies() {
    let pool: Vec<IpAddr> = vec![[10, 0, 0, 1].into(), [10, 0, 0, 2].into()];
    let server = |index: usize, answers: Vec<bool>| Fake {
        address: Some(pool[index]),
        pool: pool.clone(),
        answers: Arc::new(Mutex::new(answers.into())),
        ..Fake::default()
    };
    for answered in 0..3 {
        let dying = server(0, (0..1000).map(|it| it < answered).collect());
        let standby = server(1, vec![false; 2]);
        act(
            "action=off\ndomain=prod\nplug=a\npower_timeout=120",
            &[&dying, &standby],
        )
        .unwrap();
        assert_eq!(*standby.fenced.lock().unwrap(), [("a".to_owned(), true)]);
    }
}

#[test]
fn readmit_lifts_only_the_fence_of_this_computer_and_only_before_it_has_joined() {
    for (initiator, has_joined, old, is_lifted) in [
        ("iqn.x:a", false, false, true),
        ("iqn.x:a", true, false, false),
        ("iqn.x:a", false, true, false),
        ("iqn.x:b", false, false, false),
        ("iqn.x:c", false, false, false),
    ] {
        let computer = Computer {
            certificate: None,
            initiators: vec![initiator.into()],
            boot: Some(Uuid::from_u128(7)),
            has_joined,
        };
        let server = Fake {
            old,
            ..Fake::default()
        };
        server.fenced.lock().unwrap().push(("a".into(), true));
        let result = act_on(&computer, "action=readmit\ndomain=prod\nplug=a", &[&server]);
        assert_eq!(result.is_ok(), is_lifted);
        assert_eq!(
            server.fenced.lock().unwrap().is_empty(),
            is_lifted,
            "{computer:?}: {result:?}"
        );
    }
}

#[test]
fn a_computer_boots_for_five_minutes_unless_its_uptime_is_unknown() {
    let uptimes = ["0.52 0.10\n", "299.99 1180.00\n", "300.00 12.00\n", ""];
    assert_eq!(
        uptimes.map(crate::actions::is_booting),
        [true, true, false, false]
    );
}
