//! `pool check` on the file of a pool with thin volumes, whose sectors the test damages.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{Daemon, text};
use crate::snapshots::{MIB, fill, log_in, log_out};

/// The numbers of the sectors of a file that begin with these bytes.
fn sectors_with(file: &[u8], start: &[u8]) -> Vec<usize> {
    let sectors = file.chunks(512).enumerate();
    sectors
        .filter(|(_, it)| it.starts_with(start))
        .map(|(number, _)| number)
        .collect()
}

fn damage(path: &Path, sector: usize) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"damage", sector as u64 * 512 + 40)
        .unwrap();
}

/// The report and the exit code.
fn check(daemon: &Daemon, arguments: &[&str]) -> (Value, i32) {
    let output = daemon.run(&[&["pool", "check", "--json"], arguments].concat());
    let report = serde_json::from_slice(&output.stdout);
    let report = report.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    (report, output.status.code().unwrap())
}

#[test]
fn the_check_names_the_volumes_that_a_damaged_sector_affects() {
    let mut daemon = Daemon::start();
    let device = daemon.add_device("d1", "64M");
    let path = Path::new(device["path"].as_str().unwrap());
    daemon.json(&["volume", "create", "base", "--size", "8M", "--thin"]);
    daemon.json(&["volume", "create", "thick", "--size", "8M"]);
    daemon.json(&[
        "volume",
        "create",
        "empty",
        "--size",
        "8M",
        "--thin",
        "--chunk-size",
        "256K",
    ]);
    for name in ["base", "thick"] {
        daemon.json(&["grant", name, "*", "rw"]);
    }
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, MIB, 0xa1);
    fill(&mut guest, 1, MIB, 0xb2);
    daemon.json(&["snapshot", "create", "base@gold"]);
    daemon.json(&["volume", "create", "clone", "--from", "base@gold"]);
    fill(&mut guest, 0, MIB, 0xc3);
    log_out(&daemon, guest);
    daemon.fails(7, &["pool", "check", text(path)]);
    daemon.terminate();

    let before = std::fs::read(path).unwrap();
    let [shared, thick, own] = [0xa1, 0xb2, 0xc3].map(|byte| sectors_with(&before, &[byte; 512]));
    let asked = [shared[0], thick[3], own[0], 0].map(|sector| format!("--sector=d1:{sector}"));
    let by_path = format!("--sector={}:{}", text(path), thick[3]);
    let arguments = [
        text(path),
        &asked[0],
        &asked[1],
        &asked[2],
        &asked[3],
        &by_path,
    ];
    let (report, code) = check(&daemon, &arguments);
    assert_eq!((code, &report["findings"]), (0, &json!([])), "{report}");
    assert_eq!(
        (&report["stored_bytes"], &report["unread_bytes"]),
        (&json!(2 * MIB), &json!(0))
    );
    let readers = |at: usize| {
        let affects = report["sectors"][at]["affects"].as_array().unwrap();
        Vec::from_iter(affects.iter().map(|it| it["name"].as_str().unwrap()))
    };
    assert_eq!(
        [readers(0), readers(1), readers(2)],
        [&["base@gold", "clone"][..], &["thick"], &["base"]]
    );
    assert_eq!(report["sectors"][1]["affects"][0]["offset_bytes"], 3 * 512);
    assert_eq!(report["sectors"][0]["has_other_copy"], false);
    assert_eq!(report["sectors"][3]["content"], "configuration");
    assert_eq!(report["sectors"][4]["device"], "d1");
    daemon.fails(5, &["pool", "check", text(path), "--sector", "d2:0"]);
    daemon.fails(2, &["pool", "check", text(path), "--sector", "d1:131072"]);
    assert!(
        std::fs::read(path).unwrap() == before,
        "the check has written"
    );

    // The table follows the header's block. Its second copy is the only other sector with the same content.
    let header = sectors_with(&before, b"RINGFSL\0")
        .into_iter()
        .rfind(|it| *it < shared[0])
        .unwrap();
    let copies = sectors_with(&before, &before[(header + 8) * 512..][..512]);
    assert_eq!(copies.len(), 2);
    let affected = json!(["base", "base@gold", "clone"]);
    for (damaged, kind) in [(1, "damaged-copy"), (2, "lost")] {
        damage(path, copies[damaged - 1]);
        let (report, code) = check(&daemon, &[text(path)]);
        let [finding] = &report["findings"].as_array().unwrap()[..] else {
            panic!("{report}")
        };
        let sectors = copies[..damaged]
            .iter()
            .map(|sector| json!({"device": "d1", "sector": sector}));
        assert_eq!(
            (code, &finding["kind"], &finding["affects"]),
            (1, &json!(kind), &affected)
        );
        assert_eq!(finding["sectors"], Value::from_iter(sectors));
    }
    let printed =
        String::from_utf8(daemon.run(&["pool", "check", text(path), &asked[0]]).stdout).unwrap();
    for words in ["no intact copy", "base,base@gold,clone", "an unknown part"] {
        assert!(printed.contains(words), "{printed}");
    }

    // The daemon reports the same volumes.
    daemon.restart(&crate::snapshots::PORTAL);
    crate::common::wait_until("the damage", || {
        daemon.json(&["volume", "show", "clone"])["health"] == "failed"
    });
    assert_eq!(daemon.json(&["volume", "show", "empty"])["health"], "good");
    let reason = daemon.json(&["snapshot", "show", "base@gold"])["reason"].to_string();
    assert!(
        reason.contains("slab:") && !reason.contains("snapshot store"),
        "{reason}"
    );
    let refused = String::from_utf8(daemon.run(&["snapshot", "create", "base@x"]).stderr).unwrap();
    assert_eq!(refused.matches("volume base").count(), 1, "{refused}");
}
