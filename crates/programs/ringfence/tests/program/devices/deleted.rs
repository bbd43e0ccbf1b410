//! A deleted file in a pool of two servers, where the server that lends it may still have it open.

use crate::common::{Daemon, held_address, text, wait_until};

#[test]
fn a_replacement_at_the_path_of_a_deleted_file_says_that_it_does_not_exist() {
    let start = |name: &str, host: u8| {
        let mut daemon = Daemon::without_process();
        let (portal, link) = (held_address(host), held_address(host));
        daemon.restart(&["--head", name, "--portal", &portal, "--link", &link]);
        daemon
    };
    let (a, b) = (start("a", 1), start("b", 2));
    for name in ["a1", "a2", "a3"] {
        a.add_device(name, "64M");
    }
    let line = String::from_utf8(a.run(&["head", "invite"]).stdout).unwrap();
    let joined = b.run(&Vec::from_iter(line.split_whitespace().skip(1)));
    assert!(joined.status.success(), "{joined:?}");
    wait_until("a to serve", || a.run(&["volume", "list"]).status.success());
    a.fail_device("a3");
    let path = a.path("a3.img");
    std::fs::remove_file(&path).unwrap();
    let replace = ["device", "replace", "a3", "--path", text(&path)];
    let refusal = a.fails(5, &replace);
    assert!(refusal.ends_with("a3.img does not exist"), "{refusal}");
    let replaced = a.run(&[&replace[..], &["--size", "64M"]].concat());
    assert!(replaced.status.success(), "{replaced:?}");
}
