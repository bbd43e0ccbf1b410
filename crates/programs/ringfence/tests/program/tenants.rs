//! Tenants: quotas, logins, rate limits, roles and backups.

use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use initiator::ReservationType;
use initiator::nvme_host::{self, Host};
use initiator::{Chap, Config, Error, Session};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::common::{Daemon, text, wait_until};
use crate::http::{ask, get, token};

pub const OPTIONS: [&str; 6] = [
    "--portal",
    "127.0.0.1:0",
    "--nvme",
    "127.0.0.1:0",
    "--http",
    "127.0.0.1:0",
];
pub const VM: &str = "iqn.2026-11.com.example:vm1";
pub const HOST: &str = "nqn.2026-11.com.example:vm1";
pub const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

pub fn start() -> Daemon {
    let mut daemon = Daemon::without_process();
    daemon.restart(&OPTIONS);
    daemon.add_device("disk-one", "1G");
    daemon.add_device("disk-two", "1G");
    daemon
}

/// Runs a command whose words are separated by spaces.
pub fn run(daemon: &Daemon, command: &str) -> Value {
    daemon.json(&command.split(' ').collect::<Vec<_>>())
}

pub fn fails(daemon: &Daemon, code: i32, command: &str) -> String {
    daemon.fails(code, &command.split(' ').collect::<Vec<_>>())
}

pub fn bearer(daemon: &Daemon, tenant: &str, role: &str) -> String {
    format!(
        "Bearer {}",
        run(
            daemon,
            &format!("--tenant {tenant} token add {role} --role {role}")
        )["token"]
            .as_str()
            .unwrap()
    )
}

pub fn log_in(
    daemon: &Daemon,
    tenant: &str,
    name: &str,
    chap: Option<Chap>,
) -> Result<Session, Error> {
    let target = iscsi::initiator::Session::Normal {
        target_name: format!("{TARGET_NAME}:{tenant}"),
    };
    Session::connect(
        daemon.portals[0].parse().unwrap(),
        Config {
            chap,
            ..Config::new(name, [0x80, 0, 0, 0, 0, 1], target)
        },
    )
}

pub fn connect(daemon: &Daemon, tenant: &str) -> Result<Host, nvme_host::Error> {
    let provider = daemon.nvme_host(HOST);
    Host::connect(&nvme_host::Config {
        subsystem: format!("{}:{tenant}", provider.subsystem),
        ..provider
    })
}

pub fn discover(daemon: &Daemon, chap: Option<Chap>) -> Result<Vec<String>, Error> {
    let found = initiator::discover(
        daemon.portals[0].parse().unwrap(),
        VM,
        [0x80, 0, 0, 0, 0, 2],
        chap,
    )?;
    Ok(found
        .into_iter()
        .map(|target| target.name.replace(TARGET_NAME, ""))
        .collect())
}

fn add_account(daemon: &Daemon, options: &str, secret: &str) {
    let file = daemon.path("secret");
    std::fs::write(&file, secret).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    run(
        daemon,
        &format!("chap add vm --secret-file {} {options}", text(&file)),
    );
}

#[test]
fn the_quota_counts_mirrors_and_snapshots_but_no_mailbox() {
    let daemon = start();
    run(&daemon, "tenant create acme --quota 40M --volumes 2");
    run(
        &daemon,
        "--tenant acme volume create db --size 16M --mirrors 2",
    );
    let used = || {
        run(&daemon, "tenant show acme")["used_bytes"]
            .as_u64()
            .unwrap()
            >> 20
    };
    assert_eq!(used(), 32);
    for command in [
        "volume create big --size 9M",
        "volume grow db 21M",
        "snapshot create db@all --reserve",
    ] {
        let message = fails(&daemon, 6, &format!("--tenant acme {command}"));
        assert!(message.contains("quota of 40 MiB"), "{command}: {message}");
    }
    run(&daemon, "--tenant acme snapshot create db@one");
    assert!((33..=40).contains(&used()), "{}", used());
    run(&daemon, "--tenant acme snapshot delete db@one");
    wait_until("the store is gone", || used() == 32);
    run(&daemon, "volume create acme/rest --size 8M");
    run(&daemon, "tenant set acme --quota 1M");
    run(
        &daemon,
        "--tenant acme domain create web --volumes db --quorum-device auto",
    );
    run(
        &daemon,
        &format!("--tenant acme domain member add web a --initiator {VM}"),
    );
    run(&daemon, "--tenant acme fence web a");
    let mailbox = run(&daemon, "--tenant acme domain show web")["mailbox"]["volume"].clone();
    fails(
        &daemon,
        6,
        &format!(
            "--tenant acme volume grow {} 100M",
            mailbox.as_str().unwrap()
        ),
    );
    assert!(
        fails(&daemon, 6, "--tenant acme volume create huge --size 1T").contains("quota of 1 MiB")
    );
    run(&daemon, "tenant set acme --quota 1G");
    assert!(
        fails(&daemon, 6, "--tenant acme volume create third --size 1M")
            .contains("at most 2 volumes")
    );
    assert_eq!(used(), 40);
    fails(&daemon, 6, "tenant delete acme");
}

#[test]
fn clients_that_ask_at_once_do_not_exceed_the_quota() {
    let daemon = start();
    run(&daemon, "tenant create acme --quota 5M");
    std::thread::scope(|scope| {
        for number in 0..12 {
            let daemon = &daemon;
            scope.spawn(move || {
                daemon.run(&[
                    "--tenant",
                    "acme",
                    "volume",
                    "create",
                    &format!("v{number}"),
                    "--size",
                    "1M",
                ])
            });
        }
    });
    let volumes = run(&daemon, "--tenant acme volume list");
    assert_eq!(
        volumes
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["lun"].clone())
            .collect::<Value>(),
        json!([0, 1, 2, 3, 4])
    );
}

#[test]
fn nothing_connects_what_different_owners_have() {
    let daemon = start();
    for name in ["acme", "rival"] {
        run(&daemon, &format!("tenant create {name} --quota 1G"));
        run(&daemon, &format!("volume create {name}/db --size 1M"));
    }
    run(&daemon, "snapshot create acme/db@one");
    run(&daemon, "domain create acme/web --volumes acme/db");
    for command in [
        "volume rename acme/db db",
        "volume rename acme/db rival/other",
        "volume create rival/clone --from acme/db@one",
        "domain create web --volumes rival/db",
        "domain volume add acme/web rival/db",
        "grant rival/db domain:acme/web rw",
        "snapshot schedule acme/db,rival/db --every 1h --keep 1",
    ] {
        fails(&daemon, 2, command);
    }
    fails(&daemon, 5, "volume create nobody/db --size 1M");
}

#[test]
fn a_login_needs_an_account_or_an_address_of_the_tenant() {
    let mut daemon = start();
    let [own, others, providers] = ["secret-of-acme", "secret-of-rival", "secret-of-provider"];
    for (name, secret) in [("acme", own), ("rival", others)] {
        run(
            &daemon,
            &format!("tenant create {name} --quota 1G --sessions 2 --from 192.0.2.0/24"),
        );
        add_account(&daemon, &format!("--tenant {name}"), secret);
    }
    add_account(&daemon, "--replace", providers);
    daemon.kill();
    daemon.restart(&OPTIONS);
    let refusal = |tenant, chap| log_in(&daemon, tenant, VM, chap).err().unwrap().to_string();
    for chap in [
        None,
        Some(Chap::new("vm", others)),
        Some(Chap::new("rival/vm", others)),
        Some(Chap::new("vm", providers)),
    ] {
        assert_eq!(refusal("acme", chap.clone()), refusal("nobody", chap));
    }
    assert_eq!(
        connect(&daemon, "acme").err().unwrap().to_string(),
        connect(&daemon, "nobody").err().unwrap().to_string()
    );
    assert!(
        discover(&daemon, None).is_err()
            && discover(&daemon, Some(Chap::new("acme/vm", others))).is_err()
    );
    assert_eq!(
        discover(&daemon, Some(Chap::new("acme/vm", own))).unwrap(),
        [":acme"]
    );
    assert_eq!(
        discover(&daemon, Some(Chap::new("vm", providers))).unwrap(),
        [""]
    );

    wait_until("the discovery has ended", || {
        run(&daemon, "tenant show acme")["sessions"] == 0
    });
    let mut first = log_in(&daemon, "acme", VM, Some(Chap::new("vm", own))).unwrap();
    run(&daemon, "tenant set acme --from 127.0.0.1");
    let _second = log_in(&daemon, "acme", "iqn.2026-11.com.example:vm2", None).unwrap();
    assert!(
        log_in(&daemon, "acme", "iqn.2026-11.com.example:vm3", None).is_err()
            && connect(&daemon, "acme").is_err()
    );
    let _other = log_in(&daemon, "rival", VM, Some(Chap::new("vm", others))).unwrap();
    first.ping().unwrap();

    // A later tenant of the same name inherits nothing.
    let token = bearer(&daemon, "acme", "read");
    run(&daemon, "tenant delete acme");
    wait_until("the session has ended", || first.ping().is_err());
    run(&daemon, "tenant create acme --quota 1G");
    assert!(log_in(&daemon, "acme", VM, Some(Chap::new("vm", own))).is_err());
    assert_eq!(
        get(&daemon, "/volumes", &[("authorization", &token)]).0,
        401
    );
    assert!(
        !String::from_utf8(daemon.run(&["--tenant", "acme", "events"]).stdout)
            .unwrap()
            .contains("token")
    );
}

#[test]
fn only_an_admin_manages_tenants_and_programs_need_a_token_once_there_is_one() {
    let daemon = start();
    let [operator, admin] = ["operate", "admin"]
        .map(|role| format!("Bearer {}", crate::http::token(&daemon, role, role)));
    let create = |token: &str| {
        ask(
            &daemon,
            "POST",
            "/tenants",
            &[("authorization", token)],
            &json!({"name": "acme", "quota_bytes": 1 << 30}),
        )
        .0
    };
    assert_eq!(
        (create(&operator), get(&daemon, "/volumes", &[]).0),
        (403, 200)
    );
    assert_eq!(
        (create(&admin), get(&daemon, "/volumes", &[]).0),
        (200, 401)
    );
    let add_token = |token: &str| {
        ask(
            &daemon,
            "POST",
            "/tokens",
            &[("authorization", token), ("ringfence-tenant", "acme")],
            &json!({"name": "ci", "role": "admin"}),
        )
    };
    assert_eq!(add_token(&operator).0, 403);
    let of_tenant = format!("Bearer {}", add_token(&admin).1["token"].as_str().unwrap());
    assert_eq!(create(&of_tenant), 403);
    assert_eq!(run(&daemon, "token list").as_array().unwrap().len(), 2);
    run(&daemon, "volume create own --size 1M");
    run(&daemon, &format!("grant own {VM} rw"));
    wait_until("the warning", || {
        String::from_utf8(daemon.run(&["health"]).stdout)
            .unwrap()
            .contains("requires no CHAP")
    });
}

/// The time is only a lower bound, which a slow computer cannot break.
#[test]
fn a_limit_holds_for_both_protocols_together_and_no_fence_waits_for_it() {
    let daemon = start();
    run(
        &daemon,
        "tenant create acme --quota 1G --iops 100 --from 127.0.0.0/8",
    );
    for name in ["one", "two"] {
        run(
            &daemon,
            &format!("--tenant acme volume create {name} --size 1M"),
        );
        run(&daemon, &format!("--tenant acme grant {name} * rw"));
    }
    let (mut victim, mut host, lun) = (
        log_in(&daemon, "acme", VM, None).unwrap(),
        connect(&daemon, "acme").unwrap(),
        Lun::default(),
    );
    victim.clear_unit_attentions(lun).unwrap();
    let begun = Instant::now();
    for _ in 0..30 {
        victim.read(lun, 0, 1, 512).unwrap();
        host.io
            .execute(nvme_host::commands::read(2, 0, 1), &[])
            .unwrap();
    }
    assert!(begun.elapsed().as_millis() >= 59 * 10 - 50);

    // The first of these keeps the others waiting for a minute.
    run(&daemon, "tenant set acme --iops none");
    run(&daemon, "--tenant acme volume grow one 64M");
    assert_eq!(
        run(&daemon, "--tenant acme volume set one --rate 1M")["rate_bytes_per_second"],
        1 << 20
    );
    let mut survivor = log_in(&daemon, "acme", "iqn.2026-11.com.example:vm2", None).unwrap();
    for (session, key) in [(&mut victim, 1), (&mut survivor, 2)] {
        session.clear_unit_attentions(lun).unwrap();
        session.register(lun, 0, key, false).unwrap();
    }
    victim.reserve(lun, 1, KIND).unwrap();
    victim
        .command(
            lun,
            &[0x8f, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0],
            Default::default(),
            0,
        )
        .unwrap();
    for (cdb, data_out, data_in_length_bytes) in [
        ([0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0], vec![7; 512], 0),
        ([0x28, 0, 0, 0, 0, 0, 0, 0x80, 0, 0], Vec::new(), 16 << 20),
    ] {
        for _ in 0..8 {
            let (cdb, data_out) = (cdb.to_vec().into(), data_out.clone().into());
            victim
                .submit(iscsi::initiator::Command {
                    lun: lun.encode(),
                    cdb,
                    data_out,
                    data_in_length_bytes,
                    ..Default::default()
                })
                .unwrap();
        }
    }
    assert_eq!(
        victim.read_keys(lun).unwrap().1.len(),
        2,
        "it passes the backlog of its own session"
    );
    survivor.preempt_and_abort(lun, 2, 1, KIND).unwrap();
    run(&daemon, "--tenant acme volume set one --rate none");
    assert_eq!(survivor.read(lun, 0, 1, 512).unwrap()[..], [0; 512]);
    fails(&daemon, 2, "--tenant acme volume set one --iops 5");
}

/// Each backlog is several times the command window or the data budget, and the limit would need minutes for it.
#[test]
fn a_preempt_passes_a_long_backlog_of_its_own_session() {
    for (count, blocks) in [(1000, 1_u16), (100, 2048)] {
        let (daemon, lun) = (start(), Lun::default());
        for command in [
            "tenant create acme --quota 1G --from 127.0.0.1",
            "volume create acme/db --size 64M --rate 1M --iops 10",
            "grant acme/db * rw",
        ] {
            run(&daemon, command);
        }
        let [mut victim, mut survivor] = ["iqn.2026-11.com.example:vm2", VM]
            .map(|name| log_in(&daemon, "acme", name, None).unwrap());
        for (session, key) in [(&mut victim, 1), (&mut survivor, 2)] {
            session.clear_unit_attentions(lun).unwrap();
            session.register(lun, 0, key, false).unwrap();
        }
        let ([high, low], data) = (blocks.to_be_bytes(), vec![7; usize::from(blocks) * 512]);
        for _ in 0..count {
            let write = iscsi::initiator::Command {
                lun: lun.encode(),
                cdb: vec![0x2a, 0, 0, 0, 0, 0, 0, high, low, 0].into(),
                data_out: data.clone().into(),
                ..Default::default()
            };
            survivor.submit(write).unwrap();
        }
        survivor.preempt_and_abort(lun, 2, 1, KIND).unwrap();
        let token = bearer(&daemon, "acme", "read");
        let answer = ureq::get(format!("http://{}/metrics", daemon.http))
            .header("authorization", token)
            .call()
            .unwrap();
        let metrics = answer.into_body().read_to_string().unwrap();
        let written = metrics.lines().filter(|line| {
            line.starts_with("ringfence_volume_operation_duration_seconds_count")
                && line.contains("\"write\"")
        });
        let written: Vec<f64> = written
            .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
            .collect();
        assert!(
            !written.is_empty() && written.iter().sum::<f64>() < f64::from(count) / 2.0,
            "{metrics}"
        );
        run(&daemon, "volume set acme/db --rate none --iops none");
        for _ in 0..count {
            assert_eq!(survivor.next_completion().unwrap().status, 0);
        }
    }
}

#[test]
fn a_tenant_leaves_room_in_the_configuration_for_fences_and_for_the_provider() {
    let mut daemon = Daemon::without_process();
    daemon.restart(&OPTIONS);
    daemon.add_device("small", "256M");
    for command in [
        "tenant create acme --quota 100M".to_owned(),
        "tenant create rival --quota 100M".to_owned(),
        "volume create acme/db --size 1M".to_owned(),
        "grant acme/db * rw".to_owned(),
        "domain create acme/web --volumes acme/db".to_owned(),
        format!("domain member add acme/web a --initiator {VM}"),
    ] {
        run(&daemon, &command);
    }
    let long = |number: usize| format!("iqn.2026-11.com.example:{number:0190}");
    let grants: serde_json::Map<_, _> =
        (0..256).map(|number| (long(number), "rw".into())).collect();
    let rival = bearer(&daemon, "rival", "admin");
    let create = |number: usize| {
        let volume = json!({"name": format!("v{number}"), "size_bytes": 1 << 20, "grants": grants});
        let key = number.to_string();
        ask(
            &daemon,
            "POST",
            "/volumes",
            &[("authorization", &rival), ("idempotency-key", &key)],
            &volume,
        )
    };
    let refused = (0..100).find(|number| create(*number).0 != 200).unwrap();
    assert_eq!(create(refused).1["error"]["code"], "no-space");
    assert_eq!(create(refused - 1).0, 200, "a retry gets its first answer");
    wait_until("the warning", || {
        String::from_utf8(daemon.run(&["health", "--json"]).stdout)
            .unwrap()
            .contains("no-room-for-tenants")
    });
    fails(&daemon, 6, "--tenant acme volume set db --label a=b");
    fails(&daemon, 6, &format!("--tenant acme grant db {VM} rw"));
    for number in 0..16 {
        run(
            &daemon,
            &format!("--tenant acme grant db {} none", long(number)),
        );
    }
    fails(&daemon, 6, &format!("--tenant acme grant db {VM} none"));
    fails(
        &daemon,
        6,
        &format!("--tenant acme grant db {} rw", long(0)),
    );
    for command in [
        "--tenant acme fence web a",
        "--tenant acme grant db * none",
        "volume create own --size 1M",
        "--tenant rival volume delete v0 --yes",
        "--tenant rival volume delete v1 --yes",
        "--tenant acme volume set db --label a=b",
    ] {
        run(&daemon, command);
    }

    let provider = format!("Bearer {}", token(&daemon, "provider", "admin"));
    let acme = bearer(&daemon, "acme", "admin");
    for number in 0..refused / 2 + 3 {
        let volume = json!({"name": format!("p{number}"), "size_bytes": 1 << 20, "grants": grants});
        let answer = ask(
            &daemon,
            "POST",
            "/volumes",
            &[("authorization", &provider)],
            &volume,
        );
        assert_eq!(answer.0, 200, "{}", answer.1);
    }
    let keyed = |method: &str, path: &str, body: Value| {
        ask(
            &daemon,
            method,
            path,
            &[("authorization", &acme), ("idempotency-key", method)],
            &body,
        )
    };
    let deleted = keyed("DELETE", "/volumes/db", json!({}));
    assert_eq!(
        deleted.1["error"]["code"], "no-space",
        "three quarters are full"
    );
    let revoke = keyed(
        "PUT",
        &format!("/volumes/db/grants/{}", long(0)),
        json!({"access": "none"}),
    );
    assert_eq!(revoke.0, 200, "{}", revoke.1);
    assert_eq!(create(refused - 1).0, 200, "a retry still gets its answer");
}

#[test]
fn a_write_that_waited_through_a_fence_fails_although_access_is_back() {
    let (daemon, lun) = (start(), Lun::default());
    for command in [
        "tenant create acme --quota 1G --from 127.0.0.1",
        "volume create acme/db --size 64M --rate 1M",
        "grant acme/db * rw",
    ] {
        run(&daemon, command);
    }
    let [mut other, mut victim] = ["iqn.2026-11.com.example:vm2", VM]
        .map(|name| log_in(&daemon, "acme", name, None).unwrap());
    let command = |cdb: [u8; 10], data: Vec<u8>| iscsi::initiator::Command {
        lun: lun.encode(),
        cdb: cdb.to_vec().into(),
        data_out: data.into(),
        ..Default::default()
    };
    victim.clear_unit_attentions(lun).unwrap();
    other.clear_unit_attentions(lun).unwrap();
    // Each verifies 32 MiB, so the write waits behind the others for a minute.
    for _ in 0..3 {
        other
            .submit(command([0x2f, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0], Vec::new()))
            .unwrap();
    }
    other.read_keys(lun).unwrap();
    victim
        .submit(command([0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0], vec![7; 512]))
        .unwrap();
    victim.read_keys(lun).unwrap();
    for command in [
        format!("grant acme/db {VM} ro"),
        format!("grant acme/db {VM} rw"),
        "volume set acme/db --rate none".to_owned(),
    ] {
        run(&daemon, &command);
    }
    let token = bearer(&daemon, "acme", "read");
    wait_until("the write to be refused", || {
        get(&daemon, "/volumes/db/fencing", &[("authorization", &token)]).1["initiators"][0]["conflicts"]
            == 1
    });
    assert_eq!(other.read(lun, 0, 1, 512).unwrap()[..], [0; 512]);
}

#[test]
fn events_end_for_a_token_that_is_removed() {
    use std::io::Read;

    let daemon = start();
    run(&daemon, "tenant create acme --quota 1G");
    let token = bearer(&daemon, "acme", "read");
    let answer = ureq::get(format!("http://{}/api/v1/events?follow=true", daemon.http))
        .header("authorization", token)
        .call()
        .unwrap();
    run(&daemon, "--tenant acme token remove read");
    run(&daemon, "volume create acme/later --size 1M");
    let mut text = String::new();
    answer
        .into_body()
        .into_reader()
        .read_to_string(&mut text)
        .unwrap();
    assert!(
        text.contains("no longer valid") && !text.contains("later"),
        "{text}"
    );
}

#[test]
fn a_backup_restores_tenants_with_their_luns_limits_and_accounts() {
    let (old, new) = (start(), start());
    run(&old, "volume create own --size 1M --iops 500");
    for name in ["acme", "rival"] {
        run(
            &old,
            &format!("tenant create {name} --quota 1G --rate 10M --from 192.0.2.0/24"),
        );
        add_account(&old, &format!("--tenant {name}"), "secret-of-a-tenant");
        for command in [
            "volume create db --size 4M --lun 7 --rate 2M".to_owned(),
            "domain create web --volumes db".to_owned(),
            format!("domain member add web a --initiator {VM}"),
            "grant db domain:web rw".to_owned(),
            "snapshot schedule db --every 1d --keep 1".to_owned(),
        ] {
            run(&old, &format!("--tenant {name} {command}"));
        }
    }
    run(&old, "tenant set acme --quota 1M");
    let file = old.path("backup.json");
    run(&old, &format!("pool backup {} --secrets", text(&file)));
    run(&new, &format!("pool restore {} --yes", text(&file)));
    let parts = |daemon: &Daemon| {
        let backup = get(
            daemon,
            "/pool/backup",
            &[(
                "authorization",
                &format!("Bearer {}", crate::http::token(daemon, "reader", "read")),
            )],
        )
        .1;
        ["tenants", "volumes", "domains", "schedules"].map(|part| backup[part].clone())
    };
    assert_eq!(parts(&new), parts(&old));
    let luns = log_in(
        &new,
        "acme",
        VM,
        Some(Chap::new("vm", "secret-of-a-tenant")),
    )
    .unwrap()
    .report_luns()
    .unwrap();
    assert_eq!(
        luns.iter().map(|lun| lun.number()).collect::<Vec<_>>(),
        [0, 7]
    );
}
