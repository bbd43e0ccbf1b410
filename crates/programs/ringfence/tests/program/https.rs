//! HTTPS and the agent port with the pool's own CA. The step `clients` has several servers on a network.

use std::net::TcpStream;
use std::time::Duration;

use api::commands::{DomainShow, Fence};
use client::agent_port::RemoteClient;
use serde_json::{Value, json};
use tls::Identity;

use crate::common::{Daemon, await_events, held_address, text, wait_until};
use crate::shared_disks::{Server, storage};

pub fn run(daemon: &Daemon, command: &str) -> Value {
    daemon.json(&Vec::from_iter(command.split(' ')))
}

/// Returns the addresses of HTTPS and of the agent port.
pub fn turn_on(daemon: &Daemon) -> [String; 2] {
    let addresses = [(); 2].map(|()| held_address(1));
    let [port, agent_port] = addresses
        .each_ref()
        .map(|it| it.rsplit(':').next().unwrap());
    run(
        daemon,
        &format!("pool https on --network 127.0.0.1 --port {port} --agent-port {agent_port}"),
    );
    addresses
}

/// Writes a field of a reply to a file.
fn saved(daemon: &Daemon, name: &str, content: &Value) -> std::path::PathBuf {
    std::fs::write(daemon.path(name), content.as_str().unwrap()).unwrap();
    daemon.path(name)
}

/// The files of a node, from the reply to `client pacemaker`.
pub fn identity(daemon: &Daemon, node: &Value) -> Identity {
    Identity {
        certificate: saved(daemon, "node.pem", &node["certificate"]),
        key: saved(daemon, "node.key", &node["key"]),
        authority: saved(daemon, "ca.pem", &node["ca"]),
    }
}

/// A pool with the fence domain `prod`, whose member is `n1`.
fn with_domain(daemon: &Daemon) {
    run(daemon, "volume create data --size 4M");
    run(daemon, "domain create prod --volumes data");
    run(
        daemon,
        "domain member add prod n1 --initiator iqn.2026-11.com.example:n1",
    );
}

#[test]
fn clients_keep_working_until_the_ca_is_replaced() {
    let mut daemon = Daemon::start();
    daemon.fails(6, &["pool", "https", "on", "--network", "127.0.0.1"]);
    daemon.add_device("d1", "128M");
    with_domain(&daemon);
    assert!(
        daemon
            .fails(6, &["client", "proxmox"])
            .contains("does not serve HTTPS")
    );
    for wrong in [
        ["--name", "a b"],
        ["--network", "10.0.0.1/8"],
        ["--port", "3262"],
    ] {
        daemon.fails(2, &[&["pool", "https", "on"][..], &wrong].concat());
    }
    let [web, agents] = turn_on(&daemon);
    daemon.fails(5, &["client", "pacemaker", "n2", "--domain", "prod"]);
    let (driver, node) = (
        run(&daemon, "client kubernetes"),
        run(&daemon, "client pacemaker n1 --domain prod"),
    );
    assert_eq!(
        await_events(&daemon, "certificate-issued", 1)[0]["domain"],
        "prod"
    );
    let identity = identity(&daemon, &node);
    let over_https = |daemon: &Daemon, token: &Value, command: &str| {
        let mut cli = daemon.cli(&[
            "--host",
            &format!("https://{web}"),
            "--ca-file",
            text(&identity.authority),
        ]);
        cli.env("RINGFENCE_TOKEN", token.as_str().unwrap());
        cli.args(command.split(' ')).output().unwrap()
    };
    let works = |daemon: &Daemon| {
        let show = DomainShow {
            name: "prod".to_owned(),
        };
        let agent = RemoteClient::new(&identity).unwrap();
        let answer = agent.ask(&agents, show.into(), Duration::from_secs(20));
        [
            over_https(daemon, &driver["token"], "volume list")
                .status
                .success(),
            answer.is_ok(),
        ]
    };
    assert_eq!(works(&daemon), [true; 2]);
    let operator = run(&daemon, "token add operator --role operate");
    for command in ["client pacemaker n1 --domain prod", "pool https off"] {
        let refused = over_https(&daemon, &operator["token"], command);
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("admin"),
            "{refused:?}"
        );
    }

    daemon.kill();
    daemon.restart(&["--portal", "127.0.0.1:0"]);
    wait_until("both ports are open again", || works(&daemon) == [true; 2]);
    run(&daemon, "pool https off");
    wait_until("both ports are closed", || {
        [&web, &agents]
            .iter()
            .all(|it| TcpStream::connect(it).is_err())
    });
    run(&daemon, "pool https on");
    assert_eq!(works(&daemon), [true; 2]);
    assert_eq!(
        run(&daemon, "pool backup -")["https"]["networks"],
        json!(["127.0.0.1/32"])
    );

    let replaced = run(&daemon, "pool https on --new-ca");
    assert_eq!(works(&daemon), [false; 2]);
    saved(&daemon, "ca.pem", &replaced["ca"]);
    assert_eq!(
        works(&daemon),
        [true, false],
        "the node's certificate is of the old CA"
    );
}

#[test]
fn a_node_without_an_initiator_name_is_known_by_its_certificate() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "128M");
    with_domain(&daemon);
    run(
        &daemon,
        "domain member add prod n2 --initiator iqn.2026-11.com.example:n2",
    );
    let [_, agents] = turn_on(&daemon);
    let fence = |node: &str, member: &str| {
        let identity = identity(
            &daemon,
            &run(&daemon, &format!("client pacemaker {node} --domain prod")),
        );
        let request = Fence {
            domain: "prod".to_owned(),
            member: member.to_owned(),
            methods: Vec::new(),
            wait_ms: 20_000,
            asked_by: Vec::new(),
        };
        let agent = RemoteClient::new(&identity).unwrap();
        agent.ask(&agents, request.into(), Duration::from_secs(30))
    };
    fence("n1", "n2").unwrap();
    let refused = fence("n2", "n1").unwrap_err();
    assert!(refused.message.contains("n2 is fenced"), "{refused}");

    run(&daemon, "certificate refuse n2");
    daemon.fails(6, &["client", "pacemaker", "n2", "--domain", "prod"]);
}

#[test]
fn a_port_of_the_guests_is_never_taken() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    let [web, _] = turn_on(&daemon);
    // At another address, as on a standby whose portal is not open yet.
    let port = web.rsplit(':').next().unwrap();
    daemon.kill();
    daemon.restart(&["--portal", &format!("127.0.0.2:{port}")]);
    wait_until("the server names the port", || {
        let problems = &run(&daemon, "pool https show")["servers"][0]["problems"];
        problems.to_string().contains("guests connect")
    });
    TcpStream::connect(&web).unwrap_err();
    assert!(
        daemon
            .fails(6, &["pool", "https", "on"])
            .contains("guests connect")
    );
}

#[test]
fn health_reports_a_busy_port_until_it_is_free() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    let [web, _] = turn_on(&daemon);
    run(&daemon, "pool https off");
    let other = crate::common::wait_for("the port", || std::net::TcpListener::bind(&web).ok());
    assert_ne!(
        run(&daemon, "pool https on")["servers"][0]["problems"],
        json!([])
    );
    let warns = || {
        String::from_utf8_lossy(&daemon.run(&["health"]).stdout)
            .contains("HTTPS or the agent port fails")
    };
    wait_until("health warns", warns);
    drop(other);
    wait_until("the warning ends", || !warns());
    TcpStream::connect(&web).unwrap();
}

#[test]
fn the_key_travels_between_servers_on_shared_disks_in_both_directions() {
    let (_storage, disks) = storage();
    let (mut a, mut b) = (Server::start("a", 1), Server::start("b", 2));
    for (number, disk) in disks.iter().enumerate() {
        a.daemon
            .json(&["device", "add", &format!("san{number}"), disk]);
    }
    let keys = |server: &Server| {
        let file = std::fs::read(server.daemon.state().join("https.json")).ok()?;
        serde_json::from_slice::<Value>(&file).unwrap()["keys"]
            .get(0)
            .cloned()
    };
    turn_on(&a.daemon);
    let key = keys(&a).unwrap();
    let mut join = vec!["server", "join"];
    join.extend(disks.iter().map(String::as_str));
    b.daemon.json(&join);
    wait_until("the standby has the key", || {
        keys(&b).as_ref() == Some(&key)
    });

    // The daemon reads the file only at its start, which a switch causes.
    std::fs::remove_file(a.daemon.state().join("https.json")).unwrap();
    wait_until("the switch", || {
        a.daemon.run(&["server", "switch", "b"]).status.success()
    });
    wait_until("the other server has the key again", || {
        keys(&a).as_ref() == Some(&key)
    });

    for server in [&mut a, &mut b] {
        server.daemon.terminate();
    }
    std::fs::remove_file(b.daemon.state().join("https.json")).unwrap();
    b.restart();
    wait_until("the active server lacks the key", || {
        String::from_utf8_lossy(&b.daemon.run(&["pool", "https", "show"]).stdout)
            .contains("lacks the key")
    });
    a.restart();
    wait_until("the active server has the key", || {
        keys(&b).as_ref() == Some(&key)
    });

    wait_until("a has left", || {
        a.daemon.run(&["server", "leave"]).status.success()
    });
    assert_eq!(keys(&a), None);
}
