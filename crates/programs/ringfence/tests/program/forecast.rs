//! `health` is held to its word: a command runs beside guests that are logged in, and then the server dies. If `health` was OK,
//! every guest must log in again and write, and each member must fence the other. The simulated table does that with two servers.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use api::commands::{Fence, Unfence};
use api::failure::Failure;
use api::protocol::Request;
use client::agent_port::RemoteClient;
use initiator::{Chap, Config, Session};
use serde_json::Value;
use tls::Identity;
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, held_address, text, wait_until};
use crate::fencing::lun;
use crate::https::{run, turn_on};

const MEMBERS: [&str; 2] = ["n1", "n2"];
/// The files of secrets, by the words that stand for them in a command.
const SECRETS: [(&str, &str); 4] = [
    ("SECRET", "the-secret-of-the-guests"),
    ("TARGET", "the-secret-of-the-target"),
    ("OTHER", "the-secret-of-nobody-yet"),
    ("THIRD", "one-more-unknown-secret"),
];

/// How the guests log in.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Login {
    Open,
    Chap,
    Mutual,
}

struct Cluster {
    daemon: Daemon,
    options: [String; 4],
    agents: String,
    login: Login,
    sessions: Vec<Session>,
}

impl Cluster {
    fn new(login: Login) -> Self {
        let (portal, http) = (held_address(1), held_address(1));
        let options = ["--portal", &portal, "--http", &http].map(str::to_owned);
        let mut daemon = Daemon::without_process();
        daemon.restart(&options.each_ref().map(String::as_str));
        daemon.add_device("d1", "128M");
        for (name, secret) in SECRETS {
            std::fs::write(daemon.path(name), secret).unwrap();
            std::fs::set_permissions(daemon.path(name), PermissionsExt::from_mode(0o600)).unwrap();
        }
        let [_, agents] = turn_on(&daemon);
        let sessions = Vec::new();
        let mut this = Self {
            daemon,
            options,
            agents,
            login,
            sessions,
        };
        this.run("volume create data --size 4M; domain create web --volumes data; grant data domain:web rw");
        for it in MEMBERS {
            this.run(&format!(
                "domain member add web {it} --initiator iqn.2026-11.com.example:{it}"
            ));
            this.certify(it);
            match login {
                Login::Open => String::new(),
                Login::Chap => this.run(&format!("chap add {it} --secret-file SECRET")),
                Login::Mutual => this.run(&format!(
                    "chap add {it} --secret-file SECRET --mutual-user pool --mutual-secret-file TARGET"
                )),
            };
        }
        this.sessions = MEMBERS.map(|it| this.write_as(it).unwrap()).into();
        this
    }

    /// Runs commands, and returns their warnings.
    fn run(&self, lines: &str) -> String {
        let each = lines.split("; ").map(|line| {
            let word = |it: &str| match SECRETS.iter().any(|(name, _)| *name == it) {
                true => text(&self.daemon.path(it)).to_owned(),
                false => it.to_owned(),
            };
            let words = Vec::from_iter(line.split(' ').map(word));
            let output = self
                .daemon
                .run(&Vec::from_iter(words.iter().map(String::as_str)));
            assert!(output.status.success(), "{line}: {output:?}");
            String::from_utf8(output.stderr).unwrap()
        });
        each.collect()
    }

    fn identity(&self, member: &str) -> Identity {
        let path = |part: &str| self.daemon.path(&format!("{member}.{part}"));
        Identity {
            certificate: path("certificate"),
            key: path("key"),
            authority: path("ca"),
        }
    }

    fn certify(&self, member: &str) {
        let made = run(
            &self.daemon,
            &format!("client pacemaker {member} --domain web"),
        );
        for part in ["certificate", "key", "ca"] {
            let path = self.daemon.path(&format!("{member}.{part}"));
            std::fs::write(path, made[part].as_str().unwrap()).unwrap();
        }
    }

    /// Logs in and writes.
    fn write_as(&self, member: &str) -> Option<Session> {
        let target_name = TARGET_NAME.to_owned();
        let target = iscsi::initiator::Session::Normal { target_name };
        let name = format!("iqn.2026-11.com.example:{member}");
        let mut config = Config::new(&name, [0x80, 0, 0, 0, 0, 1], target);
        let chap = Chap::new(member, SECRETS[0].1.as_bytes());
        config.chap = match self.login {
            Login::Open => None,
            Login::Chap => Some(chap),
            Login::Mutual => Some(Chap {
                target: Some(("pool".to_owned(), SECRETS[1].1.into())),
                ..chap
            }),
        };
        let mut session = Session::connect(self.options[1].parse().unwrap(), config).ok()?;
        session.clear_unit_attentions(lun()).ok()?;
        session
            .write(lun(), 0, vec![1; 512].into(), 512, false)
            .ok()?;
        Some(session)
    }

    fn ask(&self, member: &str, request: impl Into<Request>) -> Result<(), Failure> {
        let agent = RemoteClient::new(&self.identity(member))?;
        agent
            .ask(&self.agents, request.into(), Duration::from_secs(30))
            .map(drop)
    }

    fn fence(&self, by: &str, member: &str) -> Result<(), Failure> {
        let (domain, member) = ("web".to_owned(), member.to_owned());
        let (methods, asked_by) = Default::default();
        self.ask(
            by,
            Fence {
                domain,
                member,
                methods,
                wait_ms: 20_000,
                asked_by,
            },
        )
    }

    fn unfence(&self, by: &str, member: &str) -> Result<(), Failure> {
        let (domain, member) = ("web".to_owned(), member.to_owned());
        self.ask(
            by,
            Unfence {
                domain,
                member,
                boot: None,
                only_if: None,
            },
        )
    }

    fn problems(&self) -> Vec<String> {
        let health: Value =
            serde_json::from_slice(&self.daemon.run(&["health", "--json"]).stdout).unwrap();
        let problems = health["problems"].as_array().unwrap().iter();
        let ids = problems.map(|it| it["id"].as_str().unwrap().to_owned());
        ids.filter(|it| it != "crash").collect()
    }

    fn survives_its_server(&mut self) -> bool {
        self.daemon.kill();
        self.daemon
            .restart(&self.options.each_ref().map(String::as_str));
        let https = run(&self.daemon, "pool https show");
        if https["on"] == true && https["options"]["networks"][0] == "127.0.0.1/32" {
            wait_until("the agent port", || {
                std::net::TcpStream::connect(&self.agents).is_ok()
            });
        }
        [MEMBERS, [MEMBERS[1], MEMBERS[0]]]
            .iter()
            .all(|[one, other]| {
                self.write_as(other).is_some()
                    && self.fence(one, other).is_ok()
                    && self.write_as(other).is_none()
                    && self.unfence(other, other).is_ok()
            })
    }
}

#[test]
fn health_is_ok_exactly_if_the_guests_survive_and_can_fence_and_the_command_warns_first() {
    use Login::{Chap, Mutual, Open};
    const OUT: &[&str] = &["guests-locked-out"];
    const UNABLE: &[&str] = &["members-cannot-fence"];
    const AGAIN: &str = "domain member remove web n1; domain member add web n1 --initiator iqn.2026-11.com.example:n1";
    const MUTUAL: &str = "chap remove n2; chap add n1 --secret-file SECRET --replace --mutual-user pool --mutual-secret-file THIRD";
    #[rustfmt::skip]
    let rows: [(Login, &str, &[&str], &str); 18] = [
        (Open, "client kubernetes; client pacemaker n1 --domain web; pool https on --name pool.example", &[], ""),
        (Open, "domain set web --fence-on-preempt; domain set web --fence-on-preempt off", &[], ""),
        (Open, "chap add other --secret-file OTHER", OUT, "example:n2 (it does not use CHAP"),
        (Open, "chap add other --secret-file OTHER; chap remove other --force", &[], "example:n1"),
        (Chap, "chap add other --secret-file OTHER; chap add n1 --secret-file SECRET --replace", &[], ""),
        (Chap, "chap add n1 --secret-file OTHER --replace", OUT, "example:n1 (the secret"),
        (Chap, "chap add n1 --secret-file SECRET --replace --initiator iqn.2026-11.com.example:n9", OUT, "n9 alone"),
        (Chap, "chap remove n2", OUT, "example:n2 (there is no CHAP user"),
        (Mutual, "chap add other --secret-file OTHER", &[], ""),
        (Mutual, MUTUAL, OUT, "example:n1 (it expects the target"),
        (Open, "pool https off", UNABLE, "web/n1, web/n2"),
        (Open, "pool https off; pool https on", &[], "web/n1"),
        (Open, "pool https on --new-ca", UNABLE, "earlier CA"),
        (Open, "pool https on --network 127.0.0.2", UNABLE, "not known to reach server"),
        (Open, "certificate refuse n2", UNABLE, "web/n2 (its certificate is refused"),
        (Open, "certificate revoke web n2", UNABLE, "web/n2 cannot fence"),
        (Open, AGAIN, UNABLE, "data away from iqn.2026-11.com.example:n1"),
        (Open, "grant data * rw; domain member remove web n1", &["member-missing:web"], ""),
    ];
    std::thread::scope(|scope| {
        for rows in rows.chunks(6) {
            scope.spawn(move || {
                for (login, lines, problems, warning) in rows {
                    let mut cluster = Cluster::new(*login);
                    let warned = cluster.run(lines);
                    assert!(warned.contains(warning), "{lines}: {warned}");
                    assert_eq!(warned.is_empty(), warning.is_empty(), "{lines}: {warned}");
                    assert_eq!(cluster.problems(), *problems, "{lines}");
                    assert_eq!(
                        cluster.survives_its_server(),
                        problems.is_empty(),
                        "{lines}"
                    );
                }
            });
        }
    });
}

#[test]
fn a_guest_with_a_grant_is_reported_while_its_logins_keep_failing() {
    let mut cluster = Cluster::new(Login::Chap);
    cluster.run("chap remove n1");
    cluster.sessions.clear();
    for name in ["stranger", "n1"] {
        wait_until("no problem is left", || cluster.problems().is_empty());
        (0..3).for_each(|_| assert!(cluster.write_as(name).is_none()));
    }
    wait_until("health warns", || cluster.problems() == ["logins-failing"]);
    cluster.run("chap add n1 --secret-file SECRET");
    drop(cluster.write_as("n1").unwrap());
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn a_certificate_is_only_for_its_own_member_of_that_very_domain() {
    let mut cluster = Cluster::new(Login::Open);
    cluster.run("fence web n1; fence web n2");
    let refused = cluster.unfence("n1", "n2").unwrap_err();
    assert!(refused.message.contains("n1 is fenced"), "{refused}");
    cluster.unfence("n1", "n1").unwrap();
    cluster.unfence("n1", "n2").unwrap();

    cluster.certify("n1");
    cluster.daemon.kill();
    cluster
        .daemon
        .restart(&cluster.options.each_ref().map(String::as_str));
    let listed = run(&cluster.daemon, "certificate list");
    let listed = listed.as_array().unwrap().iter();
    assert_eq!(
        Vec::from_iter(listed.map(|it| (it["name"].as_str().unwrap(), it["replaced"] == true))),
        [("n1", false), ("n1", true), ("n2", false)]
    );

    let warned = cluster.run("domain delete web; domain create web --volumes data");
    assert_eq!(warned, "", "nobody is logged in");
    for it in MEMBERS {
        cluster.run(&format!(
            "domain member add web {it} --initiator iqn.2026-11.com.example:{it}"
        ));
    }
    wait_until("the agent port", || {
        std::net::TcpStream::connect(&cluster.agents).is_ok()
    });
    let refused = cluster.fence("n1", "n2").unwrap_err();
    assert!(refused.message.contains("an earlier member"), "{refused}");
    cluster.certify("n1");
    cluster.fence("n1", "n2").unwrap();
}

#[test]
fn over_http_a_warning_is_a_header_and_can_stop_the_change() {
    let cluster = Cluster::new(Login::Open);
    let token = run(&cluster.daemon, "token add robot --role operate");
    let agent = ureq::Agent::from(
        ureq::Agent::config_builder()
            .http_status_as_error(false)
            .build(),
    );
    for (header, status) in [("ringfence-stop-on-warning", 409), ("x-other", 204)] {
        run(&cluster.daemon, "domain show web");
        let request = agent.delete(format!("http://{}/api/v1/domains/web", cluster.options[3]));
        let request = request.header(
            "authorization",
            format!("Bearer {}", token["token"].as_str().unwrap()),
        );
        let response = request.header(header, "1").call().unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(
            response.headers()["ringfence-warning"],
            "this takes access to data away from iqn.2026-11.com.example:n1, iqn.2026-11.com.example:n2"
        );
    }
}
