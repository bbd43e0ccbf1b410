//! What the daemon tells systemd (sd_notify(3)).

mod environment;

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::common::{Daemon, held_address, wait_until};

/// The messages up to and including the next one that is `last`.
fn messages_until(socket: &UnixDatagram, last: &str) -> Vec<String> {
    let mut messages = Vec::new();
    while messages.last().is_none_or(|message| message != last) {
        let mut buf = [0; 1024];
        let length = socket.recv(&mut buf).unwrap();
        messages.push(String::from_utf8_lossy(&buf[..length]).into_owned());
    }
    messages
}

/// systemd kills a service that still runs 90 s after it has said that it stops.
#[test]
fn a_daemon_that_restarts_does_not_say_that_it_stops() {
    let start = |name: &str, host: u8| {
        let mut daemon = Daemon::without_process();
        let path = daemon.path("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let (portal, link) = (held_address(host), held_address(host));
        let mut serve = daemon.serve(&["--head", name, "--portal", &portal, "--link", &link]);
        serve.env("NOTIFY_SOCKET", path);
        daemon.start_with(serve);
        messages_until(&socket, "READY=1");
        (daemon, socket)
    };
    let ((mut a, of_a), (b, of_b)) = (start("a", 1), start("b", 2));
    a.add_device("a1", "64M");
    let line = String::from_utf8(a.run(&["head", "invite"]).stdout).unwrap();
    let joined = b.run(&line.split_whitespace().skip(1).collect::<Vec<_>>());
    assert!(joined.status.success(), "{joined:?}");
    for socket in [&of_a, &of_b] {
        assert_eq!(messages_until(socket, "READY=1"), ["READY=1"]);
    }
    wait_until("a to serve", || a.run(&["volume", "list"]).status.success());
    assert_eq!(a.terminate(), 0);
    messages_until(&of_a, "STOPPING=1");
}
