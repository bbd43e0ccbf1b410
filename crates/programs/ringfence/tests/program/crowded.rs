//! Slow clients and many sessions leave room for operators and monitoring.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use initiator::nvme_host::{Host, commands};
use initiator::{Config, Session};
use scsi::Lun;
use tools::daemon::TARGET_NAME;
use tools::process::through;

use crate::common::{Daemon, await_events, events, many_connections, wait_for};
use crate::nvme_commands::{OPTIONS, VM1, host, write};

const HTTP: [&str; 4] = ["--portal", "127.0.0.1:0", "--http", "127.0.0.1:0"];

fn has_metrics(daemon: &Daemon) -> bool {
    let answer = ureq::get(format!("http://{}/metrics", daemon.http)).call();
    let text = answer.unwrap().body_mut().read_to_string().unwrap();
    text.contains("ringfence_")
}

/// Whether the daemon has neither closed the connection nor answered.
fn is_pending(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    stream
        .peek(&mut [0])
        .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

#[test]
fn unfinished_http_requests_make_room_and_a_follower_stays() {
    let _turn = many_connections();
    let mut daemon = Daemon::without_process();
    daemon.restart(&HTTP);
    let url = format!(
        "http://{}/api/v1/events?follow=true&kind=token",
        daemon.http
    );
    let mut follower = BufReader::new(ureq::get(url).call().unwrap().into_body().into_reader());
    for unfinished in [
        "GET /metrics HTTP/1.1\r\nhost: localhost\r\n",
        "POST /api/v1/control HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n{",
    ] {
        let connect = |_| {
            let mut stream = TcpStream::connect(&daemon.http).unwrap();
            stream.write_all(unfinished.as_bytes()).unwrap();
            stream
        };
        let slow: Vec<TcpStream> = (0..130).map(connect).collect();
        assert!(has_metrics(&daemon));
        daemon.json(&["--host", &daemon.http, "status"]);
        // Time limits would have ended the first 126 in two rounds. Instead, only as many were closed as were necessary.
        assert!(
            !is_pending(&slow[0]) && is_pending(&slow[100]),
            "{unfinished}"
        );
    }
    daemon.json(&["token", "add", "a", "--role", "read"]);
    let mut line = String::new();
    follower.read_line(&mut line).unwrap();
    assert!(line.contains("token-added"), "{line}");
}

#[test]
fn idle_clients_and_followers_leave_the_control_socket_usable() {
    let _turn = many_connections();
    let daemon = Daemon::start();
    await_events(&daemon, "daemon-started", 1);
    let connect = || {
        let stream = UnixStream::connect(daemon.state().join("control.sock")).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(120)))
            .unwrap();
        stream
    };
    let mut idle: Vec<UnixStream> = (0..300).map(|_| connect()).collect();
    daemon.json(&["status"]);
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0, "the oldest is closed");
    drop(idle);

    let mut followers = Vec::new();
    let refusal = loop {
        let mut stream = connect();
        let follow = r#"{"version":1,"request":{"op":"events","follow":true}}"#;
        writeln!(stream, "{follow}").unwrap();
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap();
        match line.starts_with(r#"{"event""#) {
            true => followers.push(stream),
            false => break line,
        }
    };
    assert!(refusal.contains("following the events"), "{refusal}");
    daemon.json(&["status"]);
}

#[test]
fn sessions_leave_file_descriptors_for_operators_and_devices() {
    let _turn = many_connections();
    let mut daemon = Daemon::without_process();
    daemon.start_with(through(
        "sh",
        &["-c", r#"ulimit -n 200 && exec "$@""#, "sh"],
        &daemon.serve(&HTTP),
    ));
    daemon.add_device("d1", "64M");
    let login = |n: u8| {
        let target_name = TARGET_NAME.to_owned();
        let kind = iscsi::initiator::Session::Normal { target_name };
        let config = Config::new("iqn.x:a", [0x80, 0, 0, 0, 0, n], kind);
        Session::connect(daemon.portals[0].parse().unwrap(), config).ok()
    };
    let mut sessions: Vec<Session> = (0..200).map_while(login).collect();
    assert!((20..100).contains(&sessions.len()), "{}", sessions.len());
    let refused = await_events(&daemon, "login-refused", 1);
    assert!(
        refused[0]["reason"]
            .as_str()
            .unwrap()
            .contains("LimitNOFILE"),
        "{refused:?}"
    );
    // Connections that do not log in take their share as well.
    let _silent: Vec<TcpStream> = (0..100)
        .map(|_| TcpStream::connect(&daemon.portals[0]).unwrap())
        .collect();
    daemon.add_device("d2", "64M");
    assert!(has_metrics(&daemon));
    sessions.pop();
    wait_for("room for a session", || login(255));
}

#[test]
fn sessions_beyond_the_memory_budget_work_with_small_buffers() {
    const IDENTIFY_CONTROLLER: u32 = 1;
    const IOCCSZ: usize = 1792;
    const BLOCKS: u32 = 2048;
    let mut daemon = Daemon::without_process();
    // Half of 2 GiB is the room for 16 iSCSI sessions.
    daemon.start_with(through(
        "sh",
        &["-c", r#"ulimit -d 2097152 && exec "$@""#, "sh"],
        &daemon.serve(&[&OPTIONS[..], &["--reactors", "2"]].concat()),
    ));
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v", "--size", "4M"]);
    daemon.json(&["grant", "v", "*", "rw"]);
    let capsule_kib = |host: &mut Host| {
        let identify = commands::identify(0, IDENTIFY_CONTROLLER);
        let data = host.admin.execute(identify, &[]).unwrap().data;
        u16::from_le_bytes([data[IOCCSZ], data[IOCCSZ + 1]]) / 64
    };
    let log_in = |number: u8| {
        let target_name = TARGET_NAME.to_owned();
        let kind = iscsi::initiator::Session::Normal { target_name };
        let config = Config::new("iqn.x:a", [0x80, 0, 0, 0, 0, number], kind);
        Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap()
    };
    let burst_kib =
        |session: &Session| session.parameters().unwrap().first_burst_length_bytes >> 10;

    let mut sessions: Vec<Session> = (0..17).map(log_in).collect();
    assert_eq!(
        [burst_kib(&sessions[0]), burst_kib(&sessions[16])],
        [256, 8]
    );
    let mut small = host(&daemon, VM1);
    assert_eq!(capsule_kib(&mut small), 8);

    let mut data: Vec<u8> = (0..BLOCKS * 512).map(|at| (at % 251) as u8).collect();
    assert_eq!(write(&mut small.io, 0, &data), nvme::Status::SUCCESS);
    let mut session = crate::write_cache::log_in(&daemon);
    assert!(session.read(Lun::default(), 0, BLOCKS, 512).unwrap() == data);
    data.reverse();
    session
        .write(Lun::default(), 0, data.clone().into(), 512, false)
        .unwrap();
    let read = small.io.execute(commands::read(1, 0, BLOCKS), &[]);
    assert!(read.unwrap().data == data);

    sessions.clear();
    wait_for("full buffers for a new guest", || {
        (capsule_kib(&mut host(&daemon, VM1)) == 128).then_some(())
    });
}

#[test]
fn a_repeated_discovery_is_recorded_once() {
    let daemon = Daemon::start();
    for initiator in ["iqn.x:a", "iqn.x:a", "iqn.x:a", "iqn.x:b"] {
        let config = Config::new(
            initiator,
            [0x80, 0, 0, 0, 0, 1],
            iscsi::initiator::Session::Discovery,
        );
        Session::connect(daemon.portals[0].parse().unwrap(), config).unwrap();
    }
    let ended = await_events(&daemon, "session-ended", 2);
    let started = events(&daemon, "session-started");
    assert_eq!((started.len(), ended.len()), (2, 2), "{started:?}");
    assert_eq!(started[1]["party"]["initiator"], "iqn.x:b");
}
