//! A pool of one disk, whose metadata rots while the daemon is stopped.

use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use initiator::ReservationType::WriteExclusiveRegistrantsOnly as TYPE;

use crate::common::{Daemon, await_events};
use crate::fencing::{log_in, lun};

#[test]
fn a_flipped_bit_undoes_neither_a_preempt_nor_a_revoke() {
    let name = |number: u64| format!("iqn.2026-11.com.example:vm{number}");
    for copy in [0, 1] {
        let mut daemon = Daemon::start();
        let device = daemon.add_device("d1", "16M");
        daemon.json(&["volume", "create", "db", "--size", "1M"]);
        daemon.json(&["grant", "db", "*", "rw"]);
        let [mut winner, _loser] = [1, 2].map(|key| {
            let mut session = log_in(&daemon, name(key));
            session.register_and_ignore(lun(), key, true).unwrap();
            session
        });
        winner.reserve(lun(), 1, TYPE).unwrap();
        winner.preempt(lun(), 1, 2, TYPE).unwrap();
        daemon.json(&["grant", "db", &name(3), "none"]);
        let grants = daemon.json(&["grants", "db"]);
        assert_eq!(daemon.terminate(), 0);

        let path = device["path"].as_str().unwrap();
        let image = std::fs::read(path).unwrap();
        let blocks = (0..image.len()).step_by(4096);
        let headers: Vec<_> = blocks
            .filter(|at| image[*at..].starts_with(b"RINGFPS"))
            .collect();
        assert_eq!(
            headers.len(),
            4,
            "two of the configuration, and two of the keys"
        );
        let file = File::options().write(true).open(path).unwrap();
        for at in [headers[copy] + 200, headers[2 + copy] + 200] {
            file.write_all_at(&[image[at] ^ 1], at as u64).unwrap();
        }

        daemon.restart(&[]);
        let written =
            log_in(&daemon, name(2)).write(lun(), 0, Bytes::from(vec![1; 512]), 512, false);
        assert!(written.unwrap_err().is_reservation_conflict());
        assert_eq!(daemon.json(&["grants", "db"]), grants);
        let repairs = await_events(&daemon, "metadata-repaired", 2);
        assert_eq!(repairs[0]["what"], "configuration");
        assert_eq!(repairs[1]["volume"], "db");
    }
}

#[test]
fn a_recovery_says_when_both_duplicates_of_the_configuration_are_lost() {
    let mut daemon = Daemon::start();
    let device = daemon.add_device("d1", "16M");
    daemon.json(&["volume", "create", "needle", "--size", "1M"]);
    assert_eq!(daemon.terminate(), 0);
    let path = device["path"].as_str().unwrap();
    let mut image = std::fs::read(path).unwrap();
    for block in image
        .chunks_mut(4096)
        .filter(|it| **it != [0; 4096] && it.windows(6).any(|it| it == b"needle"))
    {
        block.fill(0xee);
    }
    std::fs::write(path, image).unwrap();
    let said =
        String::from_utf8(daemon.run(&["pool", "recover", path, "--dry-run"]).stderr).unwrap();
    assert!(
        said.contains("no intact copy of the configuration"),
        "{said}"
    );
}
