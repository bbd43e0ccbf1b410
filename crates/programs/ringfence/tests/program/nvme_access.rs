//! NVMe is no way around grants, fence domains, mailbox windows or CHAP.

use std::os::unix::fs::PermissionsExt;

use initiator::nvme_host::commands::{self, blocks};
use initiator::nvme_host::{Config, Error, Host, Queue};
use nvme::auth::{Challenge, Hash, PROTOCOL};
use nvme::command::{SGL_TRANSPORT, fabrics_type, opcode};
use nvme::fabrics::{ANY_CONTROLLER, DISCOVERY_NQN};
use nvme::{Command, Status};

use crate::common::{Daemon, events, text, wait_until};
use crate::nvme_commands::{OPTIONS, VM1, VM2, daemon, host, status, write};

/// Made by `nvme gen-dhchap-key`.
const SECRETS: [&str; 2] = [
    "DHHC-1:00:sFg1Of0qOHQNpRINQ3XMJClh5JxC4qbDQEKnXQHTLCFggck1:",
    "DHHC-1:02:GeAi2OCF5RWHMuiy2shTvf/1+CGx9Xs8/9H+F68Tss7HsGN/gB0ms6K1u0tBlq3+6fDrbA==:",
];

fn problems(daemon: &Daemon) -> String {
    String::from_utf8(daemon.run(&["health", "--json"]).stdout).unwrap()
}

#[test]
fn discovery_names_every_portal_and_controllers_of_two_portals_differ() {
    let daemon = daemon();
    let discovery = Config {
        subsystem: DISCOVERY_NQN.into(),
        ..daemon.nvme_host(VM1)
    };
    let (mut admin, controller) = discovery.connect_admin().unwrap();
    let log = admin
        .execute(commands::log_page(0x70, 3072), &[])
        .unwrap()
        .data;
    let field = |at: usize| {
        String::from_utf8_lossy(&log[at..at + 32])
            .trim_end_matches([' ', '\0'])
            .to_owned()
    };
    assert_eq!(log[8], 2);
    assert_eq!(
        log[1027] & 3,
        0,
        "any other value makes nvme-cli 2.3 ask for TLS"
    );
    for (entry, portal) in [1024, 2048].into_iter().zip(&daemon.nvme) {
        assert_eq!(
            format!("{}:{}", field(entry + 512), field(entry + 32)),
            portal.to_string()
        );
        assert_eq!(field(entry + 256), daemon.json(&["status"])["nvme"]["nqn"]);
    }
    assert_eq!(
        status(discovery.connect_queue(1, controller)).code(),
        Status::CONNECT_PARAMETERS.code()
    );
    let second = Host::connect(&Config {
        portal: daemon.nvme[1],
        ..daemon.nvme_host(VM1)
    })
    .unwrap();
    assert!(controller <= 2047 && second.controller > 2047);
    for (subsystem, name) in [
        ("nqn.2026-11.com.example:other", VM1),
        (DISCOVERY_NQN, "iqn.2026-11.com.example:vm1"),
    ] {
        let wrong = Config {
            subsystem: subsystem.into(),
            ..daemon.nvme_host(name)
        };
        assert_eq!(
            status(wrong.connect_admin()).code(),
            Status::CONNECT_PARAMETERS.code()
        );
    }
    let shown = String::from_utf8(daemon.run(&["status"]).stdout).unwrap();
    assert!(
        shown.contains(&format!(
            "nvme connect-all -t tcp -a 127.0.0.1 -s {} ",
            daemon.nvme[0].port()
        )),
        "{shown}"
    );
}

#[test]
fn a_domain_fences_its_nvme_members() {
    let daemon = daemon();
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    for (member, name) in [("a", VM1), ("b", VM2)] {
        daemon.json(&[
            "domain",
            "member",
            "add",
            "web",
            member,
            "--initiator",
            name,
        ]);
    }
    wait_until("the warning", || {
        problems(&daemon).contains("could still write to volume v over iSCSI")
    });
    daemon.json(&["grant", "v", "domain:web", "rw"]);
    daemon.json(&["grant", "v", "*", "--remove"]);
    wait_until("the end of the warning", || {
        !problems(&daemon).contains("fence-bypass")
    });

    let (mut a, mut b) = (host(&daemon, VM1), host(&daemon, VM2));
    let mailbox = daemon.json(&["domain", "show", "web"])["mailbox"]["lun"]
        .as_u64()
        .unwrap() as u32
        + 1;
    let block_bytes = 1
        << a.admin
            .execute(commands::identify(mailbox, 0), &[])
            .unwrap()
            .data[130];
    let outside =
        a.io.execute(blocks(opcode::WRITE, mailbox, 0, 1), &vec![0; block_bytes]);
    assert!(matches!(
        status(outside),
        Status::ACCESS_DENIED | Status::WRITE_PROTECTED
    ));
    b.with_keys(commands::register_anyway(1), 0, 2).unwrap();
    daemon.json(&["fence", "web", "b"]);
    assert_eq!(write(&mut b.io, 0, &[1; 512]), Status::RESERVATION_CONFLICT);
    assert_eq!(
        status(b.with_keys(commands::register_anyway(1), 0, 2)),
        Status::RESERVATION_CONFLICT
    );
    assert_eq!(
        status(b.admin.execute(commands::set_feature(1, 0x83, 0), &[])),
        Status::RESERVATION_CONFLICT
    );
    let disguised = Config {
        host_id: [9; 16],
        ..daemon.nvme_host(VM2)
    };
    assert_eq!(
        write(&mut Host::connect(&disguised).unwrap().io, 0, &[1; 512]),
        Status::RESERVATION_CONFLICT
    );
    assert_eq!(write(&mut a.io, 0, &[1; 512]), Status::SUCCESS);
    daemon.json(&["unfence", "web", "b"]);
    assert!(
        daemon
            .run(&["fence", "web", "b", "--method", "reserve-release"])
            .stderr
            .windows(10)
            .any(|text| text == b"NVMe hosts")
    );
    assert_eq!(write(&mut b.io, 0, &[1; 512]), Status::SUCCESS);

    daemon.json(&["fence", "web", "b", "--method", "fabric"]);
    assert!(matches!(b.io.next_completion(), Err(Error::Disconnected)));
    assert_eq!(
        status(Host::connect(&disguised)),
        Status(0x181),
        "without Do Not Retry"
    );
    assert_eq!(
        daemon.json(&["session", "list"]).as_array().unwrap().len(),
        1
    );
}

/// Authenticates in one direction. Returns whether the target has accepted the secret.
fn authenticate(queue: &mut Queue, config: &Config, secret: &str) -> bool {
    let command = |kind: u8, length: u32| {
        Command::new(opcode::FABRICS, kind.into())
            .with_dword(10, PROTOCOL)
            .with_dword(11, length)
    };
    let mut exchange = |message: &[u8]| {
        queue
            .execute(
                command(fabrics_type::AUTHENTICATION_SEND, message.len() as u32),
                message,
            )
            .unwrap();
        let receive =
            command(fabrics_type::AUTHENTICATION_RECEIVE, 4096).with_sgl(SGL_TRANSPORT, 4096);
        queue.execute(receive, &[]).unwrap().data
    };
    let sent = exchange(&[&[0, 0, 0, 0, 7, 0, 0, 1, 1, 0, 1, 1, 1][..], &[0; 59]].concat());
    let challenge = Challenge {
        hash: Hash::Sha256,
        value: sent[16..48].to_vec(),
        sequence: u32::from_le_bytes(sent[12..16].try_into().unwrap()),
        transaction: 7,
    };
    let response =
        challenge.host_response(&secret.parse().unwrap(), &config.host, &config.subsystem);
    exchange(&[&[1, 2, 0, 0, 7, 0, 32][..], &[0; 9], &response, &[0; 32]].concat())[..2] == [1, 3]
}

#[test]
fn with_any_chap_account_every_queue_must_authenticate() {
    let mut daemon = daemon();
    let file = daemon.path("chap");
    std::fs::write(
        &file,
        format!("vm1 secret-of-vm1-0\n{VM1} {}\n", SECRETS[0]),
    )
    .unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    daemon.kill();
    daemon.restart(&[&OPTIONS[..], &["--chap-file", text(&file)]].concat());
    let config = daemon.nvme_host(VM1);
    let discovery = Config {
        subsystem: DISCOVERY_NQN.into(),
        ..config.clone()
    };
    assert_eq!(
        status(config.connect_admin()),
        Status::AUTHENTICATION_REQUIRED
    );
    // Linux sends no secret for discovery, so it is open to the names that have an account.
    discovery.connect_admin().unwrap();
    let stranger = Config {
        host: VM2.into(),
        ..discovery
    };
    assert_eq!(status(stranger.connect_admin()), Status(0x181));
    let tries = |config: &Config, secret| {
        authenticate(
            &mut config.connect_queue(0, ANY_CONTROLLER).unwrap().0,
            config,
            secret,
        )
    };
    assert!(!tries(&config, SECRETS[1]));
    for cause in ["did not authenticate", "has no account", "secret is wrong"] {
        wait_until(cause, || {
            events(&daemon, "login-refused")
                .iter()
                .any(|event| event["reason"].as_str().unwrap().contains(cause))
        });
    }
    assert_eq!(
        status(daemon.nvme_host(VM2).connect_admin()),
        Status(0x181),
        "Linux must keep trying until it has an account"
    );

    let (mut admin, result) = config.connect_queue(0, ANY_CONTROLLER).unwrap();
    assert!(result >> 17 == 1 && authenticate(&mut admin, &config, SECRETS[0]));
    admin
        .execute(
            commands::set_property(nvme::controller::property::CC, 1),
            &[],
        )
        .unwrap();
    // A stranger who knows the names can neither use the controller nor end it.
    let (mut stranger, _) = config.connect_queue(1, result as u16).unwrap();
    assert_eq!(
        write(&mut stranger, 0, &[1; 512]),
        Status::AUTHENTICATION_REQUIRED
    );
    assert!(!authenticate(&mut stranger, &config, SECRETS[1]));
    let (mut io, _) = config.connect_queue(1, result as u16).unwrap();
    assert!(authenticate(&mut io, &config, SECRETS[0]));
    assert_eq!(write(&mut io, 0, &[1; 512]), Status::SUCCESS);
    assert_eq!(
        daemon
            .json(&["session", "list"])
            .as_array()
            .unwrap()
            .last()
            .unwrap()["auth"],
        "chap"
    );

    let add = ["chap", "add", VM2, "--secret-file", text(&file)];
    std::fs::write(&file, SECRETS[1].trim_end_matches(':')).unwrap();
    assert!(daemon.fails(2, &add).contains("gen-dhchap-key"));
    std::fs::write(&file, SECRETS[1]).unwrap();
    daemon.json(&add);
    assert!(authenticate(
        &mut daemon
            .nvme_host(VM2)
            .connect_queue(0, ANY_CONTROLLER)
            .unwrap()
            .0,
        &daemon.nvme_host(VM2),
        SECRETS[1]
    ));
}

#[test]
fn mistakes_that_would_leave_a_host_unfenced_or_without_disks_are_pointed_out() {
    let daemon = daemon();
    let (typo, two) = (
        VM1.to_lowercase(),
        format!("{VM1} iqn.2026-11.com.example:vm1"),
    );
    daemon.json(&["domain", "create", "web", "--volumes", "v"]);
    let add = |name| ["domain", "member", "add", "web", "a", "--initiator", name];
    assert!(daemon.fails(2, &add(&two)).contains("several names"));
    daemon.json(&add(&typo));
    let _host = host(&daemon, VM1);
    wait_until("the warning", || problems(&daemon).contains("nqn-case:web"));
    assert!(
        daemon
            .fails(6, &["grant", "v", &typo, "none"])
            .contains(VM1)
    );

    let file = daemon.path("secret");
    std::fs::write(&file, SECRETS[0]).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    daemon.json(&["chap", "add", VM2, "--secret-file", text(&file)]);
    wait_until("the warning", || {
        problems(&daemon).contains("nvme-unauthenticated")
    });
}

#[test]
fn the_first_chap_account_warns_of_a_guest_that_is_connected_without_a_secret() {
    let daemon = daemon();
    let _connected = host(&daemon, VM1);
    let file = daemon.path("secret");
    std::fs::write(&file, SECRETS[0]).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let added = daemon.run(&["chap", "add", VM2, "--secret-file", text(&file)]);
    let warning = String::from_utf8(added.stderr).unwrap();
    assert!(added.status.success() && warning.contains(VM1), "{warning}");
    assert!(problems(&daemon).contains("guests-locked-out"));
    assert!(daemon.nvme_host(VM1).connect_admin().is_err());
}

/// It may be a reinstalled server, to which guests still have a path. They would take a missing LUN for a permanent loss.
#[test]
fn a_daemon_without_a_pool_tells_guests_to_try_again() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&OPTIONS);
    let log_in = || {
        let target_name = tools::daemon::TARGET_NAME.to_owned();
        let kind = iscsi::initiator::Session::Normal { target_name };
        let config = iscsi::initiator::Config::new("iqn.x:guest", [0x80, 0, 0, 0, 0, 1], kind);
        initiator::Session::connect(daemon.portals[0].parse().unwrap(), config)
    };
    let refusal = log_in().err().unwrap().to_string();
    assert!(refusal.contains("unavailable"), "{refusal}");
    assert_eq!(
        status(Host::connect(&daemon.nvme_host(VM1))),
        Status::CONNECT_BUSY
    );
    daemon.add_device("d1", "64M");
    log_in().unwrap();
    host(&daemon, VM1);
}
