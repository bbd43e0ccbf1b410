//! Transfers, rollbacks and verifications as jobs of the real daemon, which is killed in the middle of them.

use serde_json::Value;

use super::*;
use crate::clones::rot;
use crate::common::wait_for;
use crate::http;

fn job(daemon: &Daemon, kind: &str) -> Option<Value> {
    let jobs = daemon.json(&["job", "list"]);
    jobs.as_array()
        .unwrap()
        .iter()
        .find(|it| it["job"] == kind)
        .cloned()
}

fn job_beyond(daemon: &Daemon, kind: &str, bytes: usize) -> Value {
    let is_beyond = |job: &Value| job["done_bytes"].as_u64().unwrap() >= bytes as u64;
    wait_for(kind, || job(daemon, kind).filter(is_beyond))
}

/// Waits until the configuration on d1 has a job. No command shows that.
fn wait_until_stored(daemon: &Daemon, job: &Value) {
    wait_until("the record of the job", || {
        let mut front = vec![0; 9 * MIB];
        let mut disk = fs::File::open(daemon.path("d1.img")).unwrap();
        disk.read_exact(&mut front).unwrap();
        let mut pages = front.chunks(4096).filter(|page| **page != [0; 4096]);
        pages.any(|page| String::from_utf8_lossy(page).contains(job["id"].as_str().unwrap()))
    });
    // This commit waits for the end of that one.
    daemon.json(&["grant", "log", "*", "ro"]);
}

fn spawn(daemon: &Daemon, arguments: &[&str]) -> Child {
    daemon
        .cli(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

fn kill_and_restart(daemon: &mut Daemon) {
    daemon.kill();
    daemon.restart(&PORTAL);
}

/// The first image is smaller than what the command flushes at a time, and the increment is larger.
#[test]
fn an_image_from_a_pipe_arrives_although_the_daemon_is_killed() {
    let mut daemon = daemon("512M", "40M");
    let mut guest = log_in(&daemon, "guest");
    for (name, since, length, byte) in [
        ("one", &[][..], 10 * MIB, 1),
        ("two", &["--since", "one"], 40 * MIB, 2),
    ] {
        if byte == 2 {
            guest = log_in(&daemon, "guest");
        }
        fill(&mut guest, 0, length, byte);
        let snapshot = format!("db@{name}");
        daemon.json(&["snapshot", "create", &snapshot]);
        let image = succeeds(
            &daemon,
            &[&["snapshot", "send", &snapshot, "-"], since].concat(),
        );
        let (most, rest) = image.split_at(image.len() - 100_000);
        let mut child = receiving(&daemon, most);
        let before = job_beyond(&daemon, "receive", length - 6 * MIB);
        if since.is_empty() {
            // As if a power cut had lost a write that was acknowledged, but not flushed.
            rot(&daemon, "copy", 0, 5000);
        }
        daemon.json(&["job", "pause", "copy"]);
        kill_and_restart(&mut daemon);
        let after = job_beyond(&daemon, "receive", 0);
        assert_eq!(
            (&after["id"], &after["state"]),
            (&before["id"], &json!("paused"))
        );
        daemon.json(&["job", "resume", "copy"]);
        child.stdin.take().unwrap().write_all(rest).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(content(&daemon, "copy") == content(&daemon, "db"), "{name}");
    }
}

#[test]
fn a_send_and_a_rollback_continue_after_a_kill_and_a_send_can_be_cancelled() {
    let mut daemon = daemon("512M", "48M");
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, 48 * MIB, 1);
    daemon.json(&["snapshot", "create", "db@s"]);
    fill(&mut guest, 0, 8 * MIB, 2);
    log_out(&daemon, guest);
    // Nobody reads the pipe yet, so the command stops after it has read ahead.
    let send = ["snapshot", "send", "db@s", "--format", "raw", "-"];
    let child = spawn(&daemon, &send);
    job_beyond(&daemon, "send", MIB);
    kill_and_restart(&mut daemon);
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success() && output.stdout == vec![1; 48 * MIB],
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(job(&daemon, "send"), None);

    let child = spawn(&daemon, &send);
    job_beyond(&daemon, "send", MIB);
    succeeds(&daemon, &["job", "cancel", "db"]);
    let output = child.wait_with_output().unwrap();
    assert!(
        !output.status.success()
            && String::from_utf8_lossy(&output.stderr).contains("was cancelled")
    );

    daemon.json(&["snapshot", "rollback", "db@s", "--detach"]);
    kill_and_restart(&mut daemon);
    wait_until("the end of the rollback", || {
        daemon.json(&["volume", "show", "db"])["snapshots"]["rollback"].is_null()
    });
    assert!(content(&daemon, "db") == vec![1; 48 * MIB]);
}

#[test]
fn a_verification_outlives_the_daemon_and_ends_with_its_command() {
    let mut daemon = daemon("512M", "4M");
    daemon.add_device("d2", "512M");
    succeeds(&daemon, &["volume", "add-mirror", "db"]);
    wait_until("the checksums", || {
        daemon.json(&["volume", "show", "db"])["checksums"]["computing"] == false
            && daemon.json(&["job", "list"]) == json!([])
    });
    let mut guest = log_in(&daemon, "guest");
    fill(&mut guest, 0, 4 * MIB, 1);
    log_out(&daemon, guest);
    // After a kill, the copies of a region that was written a moment ago would be made equal.
    daemon.terminate();
    daemon.restart(&PORTAL);
    rot(&daemon, "db", 1, 3 << 20);
    crate::clones::occupy_the_jobs(&daemon);
    let begin_paused = |daemon: &Daemon| {
        let child = spawn(daemon, &["volume", "verify", "db"]);
        let job = job_beyond(daemon, "verify", 0);
        daemon.json(&["job", "pause", "db"]);
        (child, job)
    };
    let (mut child, _) = begin_paused(&daemon);
    // Not SIGINT: a shell's background job ignores it, and so do the programs that the job starts.
    child.kill().unwrap();
    child.wait().unwrap();
    await_events(&daemon, "job-cancelled", 1);

    let (mut child, before) = begin_paused(&daemon);
    wait_until_stored(&daemon, &before);
    // This command is stored before it is answered, once the record has the job.
    daemon.json(&["job", "rate", "db", "1G"]);
    kill_and_restart(&mut daemon);
    assert_eq!(child.wait().unwrap().code(), Some(4));
    let after = job_beyond(&daemon, "verify", 0);
    assert_eq!(
        (&after["id"], &after["state"]),
        (&before["id"], &json!("paused"))
    );
    daemon.json(&["volume", "delete", "slow", "--force"]);
    let mut child = spawn(&daemon, &["--json", "volume", "verify", "db"]);
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(child.stdout.take().unwrap()));
    let first = lines.next().unwrap().unwrap();
    assert!(
        first.contains("paused"),
        "the command waits for the same job: {first}"
    );
    daemon.json(&["job", "resume", "db"]);
    let found = lines
        .map(Result::unwrap)
        .find(|line| line.starts_with("{\"verified\""))
        .unwrap();
    let found = &serde_json::from_str::<Value>(&found).unwrap()["verified"];
    assert_eq!(
        (&found["checked_bytes"], &found["mismatched_bytes"]),
        (&json!(4 * MIB), &json!(4096))
    );
    assert_eq!(found["repaired_bytes"], 4096, "its checksum has decided");
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn data_travels_over_http_as_bytes_and_as_base64() {
    let daemon = http::start();
    daemon.add_device("d1", "256M");
    daemon.json(&["tenant", "create", "acme", "--quota", "64M"]);
    let secret = http::token(&daemon, "backup", "volumes");
    let token = format!("Bearer {secret}");
    let headers = [
        ("authorization", token.as_str()),
        ("ringfence-tenant", "acme"),
    ];
    let ask = |path: &str, body: Value| http::ask(&daemon, "POST", path, &headers, &body);
    let raw = |method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]| {
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://{}/api/v1{path}", daemon.http));
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        let agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .build()
            .new_agent();
        let mut answer = agent.run(request.body(body).unwrap()).unwrap();
        (
            answer.status().as_u16(),
            answer.body_mut().read_to_vec().unwrap(),
        )
    };
    let (_, begun) = ask(
        "/transfers",
        json!({"new": {"name": "v", "size_bytes": 8 * MIB}}),
    );
    let transfer = format!("/volumes/v/transfers/{}", begun["id"].as_str().unwrap());
    let put = |offset: usize, data: &[u8]| {
        raw(
            "PUT",
            &format!("{transfer}/data?offset_bytes={offset}"),
            &headers,
            data,
        )
        .0
    };
    assert_eq!(
        (put(0, &vec![9; 4 * MIB + 4096]), put(1, &[9; 4096])),
        (400, 400)
    );
    assert_eq!((put(4096, &vec![7; 4 * MIB]), put(0, &[])), (204, 204));
    let part =
        json!({"offset_bytes": 0, "length_bytes": 4096, "base64": "AQEB".repeat(1365) + "AQ=="});
    assert_eq!(
        ask(&format!("{transfer}/write"), json!({"parts": [part]})).0,
        204
    );
    let (_, resumed) = ask(&format!("{transfer}/resume"), json!({}));
    let transfer = format!("/volumes/v/transfers/{}", resumed["id"].as_str().unwrap());
    daemon.json(&["job", "pause", "acme/v"]);
    let zeroes = json!({"parts": [{"offset_bytes": 0, "length_bytes": 4096}]});
    let (_, deferred) = ask(&format!("{transfer}/write"), zeroes);
    assert_eq!(deferred["error"]["code"], "job-waits");
    assert_eq!(ask(&format!("{transfer}/finish"), json!({})).0, 200);
    assert_eq!(
        ask("/snapshots", json!({"name": "s", "volumes": ["v"]})).0,
        200
    );

    let get = |offset: usize, length: usize, headers: &[(&str, &str)]| {
        raw(
            "GET",
            &format!("/volumes/v/snapshots/s/data?offset_bytes={offset}&length_bytes={length}"),
            headers,
            &[],
        )
    };
    assert_eq!(get(4095, 2, &headers), (200, vec![1, 7]));
    assert_eq!(get(6 * MIB, 3, &headers), (200, vec![0; 3]));
    assert_eq!(
        [
            get(0, 4 * MIB + 1, &headers).0,
            get(0, 1, &headers[..1]).0,
            get(0, 1, &[]).0
        ],
        [400, 404, 401]
    );
    let (_, read) = ask(
        "/volumes/v/snapshots/s/read",
        json!({"offset_bytes": 4095, "length_bytes": 2}),
    );
    assert_eq!(read["base64"], "AQc=");

    let remote = |arguments: &[&str]| {
        let mut command = daemon.cli(&[]);
        command
            .env("RINGFENCE_STATE", daemon.path("nowhere"))
            .env("RINGFENCE_TOKEN", &secret)
            .args(["--host", &daemon.http, "--tenant", "acme"]);
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let image = daemon.path("image.qcow2");
    remote(&["snapshot", "send", "v@s", text(&image)]);
    remote(&["snapshot", "receive", "w", text(&image)]);
    let expected = [vec![1; 4096], vec![7; 4 * MIB], vec![0; 4 * MIB - 4096]].concat();
    assert!(content(&daemon, "acme/w") == expected);
}

::damage::also_unreadable! {
    at_once:
    #[ignore = "needs root and FUSE"]
    an_image_from_a_pipe_arrives_although_the_daemon_is_killed,
    #[ignore = "needs root and FUSE"]
    a_verification_outlives_the_daemon_and_ends_with_its_command,
}
