//! Snapshots, clones and backups of thin volumes in the real daemon.

use scsi::cdb::{Cdb, Sanitize, SanitizeAction, Unmap};
use scsi::unmap::{self, UnmapBlockDescriptor};

use super::*;
use crate::tenants::run;

/// The thin volume `db` as LUN 0, with ones in its first 2 MiB, and the thick volume `log` as LUN 1.
fn mixed() -> (Daemon, Session) {
    let daemon = Daemon::start();
    daemon.add_device("d1", "1G");
    run(&daemon, "volume create db --size 8M --thin");
    run(&daemon, "volume create log --size 8M");
    for name in ["db", "log"] {
        daemon.json(&["grant", name, "*", "rw"]);
    }
    let mut guest = log_in(&daemon, "guest");
    (0..2).for_each(|number| fill(&mut guest, number, 2 * MIB, 1));
    (daemon, guest)
}

/// Runs a command that prints lines of progress.
fn succeed(daemon: &Daemon, command: &str) -> Vec<u8> {
    let output = daemon.run(&Vec::from_iter(command.split(' ')));
    assert!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

fn raw(daemon: &Daemon, snapshot: &str) -> Vec<u8> {
    succeed(daemon, &format!("snapshot send {snapshot} - --format raw"))
}

/// The data of a volume of 8 MiB that has these bytes in its first MiBs.
fn image(mibs: &[u8]) -> Vec<u8> {
    let mut image = Vec::from_iter(mibs.iter().flat_map(|byte| vec![*byte; MIB]));
    image.resize(8 * MIB, 0);
    image
}

#[test]
fn a_mixed_group_is_rolled_back_and_the_rollback_is_undone_after_a_crash() {
    let (mut daemon, mut guest) = mixed();
    let taken = run(&daemon, "snapshot create db,log@monday");
    assert_eq!(
        (&taken[0]["thin"], &taken[1]["thin"]),
        (&json!(true), &Value::Null)
    );
    assert_eq!(taken[0]["own_bytes"], 0);
    daemon.fails(5, &["volume", "show", "db:snapshots"]);
    (0..2).for_each(|number| fill(&mut guest, number, MIB, 2));
    assert_eq!(run(&daemon, "snapshot list db")[0]["own_bytes"], MIB);
    assert!(
        daemon
            .fails(6, &["snapshot", "rollback", "db@monday"])
            .contains("logged in")
    );
    log_out(&daemon, guest);
    succeed(&daemon, "snapshot rollback db,log@monday");
    assert_eq!(await_events(&daemon, "rollback-ended", 2).len(), 2);
    daemon.kill();
    daemon.restart(&PORTAL);
    let mut guest = log_in(&daemon, "guest");
    assert!((0..2).all(|number| holds(&mut guest, number, 2 * MIB, 1)));
    log_out(&daemon, guest);
    succeed(
        &daemon,
        "snapshot rollback db,log@before-rollback-1 --no-undo --yes",
    );
    let mut guest = log_in(&daemon, "guest");
    assert!((0..2).all(|number| holds(&mut guest, number, MIB, 2)));
}

#[test]
fn a_template_is_deleted_while_its_clones_live() {
    let (mut daemon, mut guest) = mixed();
    run(&daemon, "snapshot create db,log@gold");
    assert!(
        daemon
            .fails(6, &["volume", "delete", "db"])
            .contains("--snapshots")
    );
    let clone = run(&daemon, "volume create vm --from db@gold");
    assert!(
        clone["thin"] == true && clone["origin"].is_null(),
        "{clone}"
    );
    assert_eq!(
        run(&daemon, "snapshot show db@gold")["clones"],
        json!(["vm"])
    );
    for (name, options, is_thin) in [
        ("thick", "db@gold --thick", false),
        ("thinned", "log@gold --thin", true),
    ] {
        let clone = run(&daemon, &format!("volume create {name} --from {options}"));
        assert_eq!(clone["thin"] == true, is_thin);
        wait_until("the clone is filled", || {
            run(&daemon, &format!("volume show {name}"))["origin"].is_null()
        });
    }
    wait_until("its data is counted", || {
        run(&daemon, "volume show thinned")["used_bytes"] == 2 * MIB
    });
    fill(&mut guest, 0, MIB, 2);
    run(&daemon, "snapshot delete db@gold");
    let erase = Cdb::Sanitize(Sanitize {
        action: SanitizeAction::BlockErase,
        immediate: false,
        allow_unrestricted_exit: true,
        parameter_list_length: 0,
    });
    guest.clear_unit_attentions(lun(0)).unwrap();
    assert!(
        guest.run(lun(0), erase, Bytes::new(), 0).is_err(),
        "vm shares its chunks"
    );
    assert!(holds(&mut guest, 0, MIB, 2));
    run(&daemon, "snapshot create vm@gold");
    run(&daemon, "volume create vm2 --from vm@gold");
    run(&daemon, "volume delete vm");
    daemon.kill();
    daemon.restart(&PORTAL);
    run(&daemon, "snapshot create vm2,thick,thinned@end");
    for name in ["vm2", "thick", "thinned"] {
        assert!(
            raw(&daemon, &format!("{name}@end")) == image(&[1, 1]),
            "{name}"
        );
        run(&daemon, &format!("volume delete {name} --snapshots"));
    }
    let mut guest = log_in(&daemon, "guest");
    guest.run(lun(0), erase, Bytes::new(), 0).unwrap();
    assert!(holds(&mut guest, 0, 2 * MIB, 0));
}

#[test]
fn a_backup_keeps_its_holes_and_is_received_by_both_kinds() {
    let (daemon, mut guest) = mixed();
    run(&daemon, "snapshot create db@one");
    let list = unmap::encode(&[UnmapBlockDescriptor {
        lba: 0,
        length_blocks: 1 << 11,
    }]);
    let cdb = Cdb::Unmap(Unmap {
        anchor: false,
        parameter_list_length: list.len() as u16,
    });
    guest.run(lun(0), cdb, list.into(), 0).unwrap();
    run(&daemon, "snapshot create db@two");
    let folder = daemon.path("backup");
    std::fs::create_dir(&folder).unwrap();
    let folder = text(&folder);
    succeed(&daemon, &format!("snapshot send db@one {folder}"));
    succeed(
        &daemon,
        &format!("snapshot send db@two --since one {folder}"),
    );
    succeed(
        &daemon,
        &format!("snapshot receive thin {folder}/db@one.qcow2 --thin"),
    );
    succeed(
        &daemon,
        &format!("snapshot receive thin {folder}/db@two.qcow2"),
    );
    succeed(
        &daemon,
        &format!("snapshot restore thick {folder} --from db"),
    );
    succeed(
        &daemon,
        &format!("volume create imported --thin --from-file {folder}/db@one.qcow2 --format qcow2"),
    );
    run(&daemon, "snapshot create imported@one");
    for (snapshot, mibs) in [
        ("thin@one", [1, 1]),
        ("thin@two", [0, 1]),
        ("thick@two", [0, 1]),
        ("imported@one", [1, 1]),
    ] {
        assert!(raw(&daemon, snapshot) == image(&mibs), "{snapshot}");
    }
    for (snapshot, bytes) in [("thin@two", MIB), ("imported@one", 2 * MIB)] {
        let shown = run(&daemon, &format!("snapshot show {snapshot}"));
        assert_eq!(
            (&shown["thin"], &shown["saved_bytes"]),
            (&json!(true), &json!(bytes))
        );
    }
}

#[test]
fn a_tenant_schedules_and_clones_the_snapshots_of_a_thin_volume() {
    let daemon = crate::tenants::start();
    run(&daemon, "tenant create acme --quota 20M");
    run(&daemon, "--tenant acme volume create db --size 8M --thin");
    run(&daemon, "--tenant acme snapshot create db@gold");
    run(&daemon, "--tenant acme volume create vm --from db@gold");
    assert_eq!(
        run(&daemon, "--tenant acme snapshot show db@gold")["clones"],
        json!(["vm"])
    );
    for command in [
        "volume create third --from db@gold",
        "snapshot create db@all --reserve",
    ] {
        let words = Vec::from_iter(["--tenant", "acme"].into_iter().chain(command.split(' ')));
        assert!(daemon.fails(6, &words).contains("quota"), "{command}");
    }
    run(
        &daemon,
        "--tenant acme snapshot schedule vm --every 1s --keep 1",
    );
    let expired = await_events(&daemon, "snapshot-deleted", 1);
    assert_eq!(expired[0]["volume"], "acme/vm");
}
