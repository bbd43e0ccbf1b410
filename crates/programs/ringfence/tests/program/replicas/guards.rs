//! What neither the other site nor a careless command may do to replicas, and the way out of a group.

use serde_json::json;

use super::{
    assert_same, empty_site, last_point, pair, problems, promote, refusal, run, sees_disks, sites,
    sites_with_domain,
};
use crate::common::{Daemon, held_address, text};
use crate::snapshots::{MIB, daemon, fill, holds, log_in, log_out};

#[test]
fn commands_that_would_damage_a_group_are_refused() {
    let (a, b) = sites_with_domain();
    let point = last_point(&run(&a, "replica sync web")).to_owned();
    for line in [
        "snapshot create db@mine",
        &format!("snapshot rollback db@{point}"),
        &format!("snapshot delete db@{point}"),
        "volume grow db +1M",
        "volume delete db --force --snapshots",
        "grant db iqn.x:vm9 rw",
        "domain create other --volumes db",
        "replica sync web",
        "replica switch web",
        "replica release db",
        "site remove a",
    ] {
        assert!(
            refusal(&b, line).contains("replica") || line.starts_with("snapshot delete"),
            "{line}"
        );
    }
    run(&a, "volume create alone --size 8M");
    run(&a, "replica create alone --to b");
    for line in [
        "domain delete web",
        "replica create db --to b --name two",
        "domain volume add web alone",
        "replica rejoin web",
    ] {
        refusal(&a, line);
    }
    assert!(!sees_disks(&b));
}

#[test]
fn root_at_one_site_takes_no_point_from_the_other_and_reaches_no_other_volume() {
    let (a, b) = sites();
    run(&b, "volume create log --size 8M");
    assert!(refusal(&a, "replica create log --to b").contains("has the name of volume log"));
    run(&b, "site set a --quota 16M");
    assert!(refusal(&a, "replica create db --to b").contains("quota"));
    assert_eq!(
        (
            run(&b, "replica list"),
            run(&b, "volume show log")["replica_of"].is_null()
        ),
        (json!([]), true)
    );
    run(&b, "site set a --quota none");

    fill(&mut log_in(&a, "vm1"), 0, MIB, 1);
    run(&a, "replica create db --to b --every 1d");
    run(&a, "replica sync db");
    let points = run(&b, "replica show db")["points"].clone();
    run(&a, "replica set db --keep none");
    run(&a, "replica remove db");
    assert!(refusal(&a, "replica create db --to b").contains("exists there already"));
    refusal(&a, "replica create db --to b --name again");
    run(&a, "volume delete db --force --snapshots");
    assert_eq!(run(&b, "replica show db")["points"], points);

    run(&b, "site remove a --force");
    let failure = run(&b, "replica show db")["failure"].to_string();
    assert!(failure.contains("site a is not paired"), "{failure}");
    assert!(
        a.fails(1, &["replica", "create", "log", "--to", "b"])
            .contains("cannot be reached")
    );
    promote(&b, "db --force --members iqn.x:vm4");
    let (mut guest, number) = (
        crate::snapshots::connect(&b, "vm4"),
        run(&b, "volume show db")["lun"].as_u64().unwrap() as u16,
    );
    guest
        .clear_unit_attentions(crate::snapshots::lun(number))
        .unwrap();
    assert!(holds(&mut guest, number, MIB, 1));
}

#[test]
fn an_invitation_works_once_and_a_sender_needs_no_port() {
    let (a, b, c) = (daemon("1G", "8M"), empty_site("1G"), empty_site("1G"));
    let invitation = run(&b, &format!("site invite --listen {}", held_address(1)));
    let line = format!(
        "site add b --listen none --invitation {}",
        invitation["invitation"].as_str().unwrap()
    );
    assert!(run(&a, &line)["listen"].is_null());
    assert!(
        refusal(&c, &line).contains("another site has used it")
            && run(&c, "site list")["sites"] == json!([])
    );
    assert!(super::failure(&b, 2, &line).contains("at the other site"));
    assert_eq!(run(&b, "site list")["listen"], invitation["addresses"][0]);
    run(&a, "replica create db --to b");
    assert_eq!(
        run(&a, "replica sync db")["last_point"],
        run(&b, "replica show db")["last_point"]
    );
}

#[test]
fn a_copy_that_was_carried_over_is_adopted_and_can_be_released() {
    let (a, b) = (daemon("1G", "32M"), daemon("1G", "32M"));
    pair(&a, &b);
    for (site, byte) in [(&a, 2), (&b, 3)] {
        let mut guest = log_in(site, "vm1");
        fill(&mut guest, 0, 32 * MIB, 1);
        fill(&mut guest, 0, MIB, byte);
        log_out(site, guest);
    }
    assert!(refusal(&a, "replica create db --to b").contains("replica adopt"));
    run(&b, "volume set db --protected");
    assert!(refusal(&b, "replica adopt db --from a").contains("is protected"));
    run(&b, "volume set db --protected off");
    run(&b, "replica adopt db --from a");
    run(&a, "replica create db --to b --every 1d");
    let group = run(&a, "replica sync db");
    assert!(
        group["sent_bytes"].as_u64().unwrap() <= 2 * MIB as u64,
        "{group}"
    );
    assert_same([&a, &b], &format!("db@{}", last_point(&group)));
    assert_eq!(
        run(&a, "volume show db")["naa"],
        run(&b, "volume show db")["naa"]
    );

    run(&b, "replica remove db");
    run(&b, "replica release db");
    run(&b, "grant db * rw");
    assert!(holds(&mut log_in(&b, "vm4"), 0, MIB, 2));
    run(&b, "site remove a");
    assert_eq!(problems(&b), [""; 0]);
}

#[test]
fn a_backup_leaves_replicas_out_and_its_restore_says_how_to_replicate_again() {
    let (a, b) = sites_with_domain();
    run(&a, "replica set web --rate 50M");
    let saved = |site: &Daemon| run(site, "pool backup -");
    assert_eq!(
        (&saved(&b)["volumes"], &saved(&b)["sites"][0]["name"]),
        (&json!([]), &json!("a"))
    );
    std::fs::write(a.path("pool.json"), saved(&a).to_string()).unwrap();
    let restored = run(
        &empty_site("2G"),
        &format!("pool restore {} --yes", text(&a.path("pool.json"))),
    );
    let advice = "ringfence replica create domain:web --to b --name web --every 1d --rate 52428800";
    assert!(
        restored["warnings"].to_string().contains(advice),
        "{restored}"
    );
}

#[test]
fn a_volume_that_has_left_its_group_is_not_touched_by_it_and_can_join_another() {
    let (a, b) = sites();
    run(&a, "volume create third --size 8M");
    run(&a, "replica create db,log,third --to b --every 1d");
    let first = last_point(&run(&a, "replica sync db")).to_owned();
    run(&a, "replica set db --remove log,third");
    run(&a, "replica sync db");
    assert!(refusal(&a, "replica create third --to b").contains("replica adopt"));
    run(&b, "replica adopt third --from a");
    run(&a, "replica create third --to b");
    run(&a, "replica sync third");

    run(&b, "replica release log");
    run(&b, "grant log * rw");
    let (mut guest, number) = (
        crate::snapshots::connect(&b, "vm4"),
        run(&b, "volume show log")["lun"].as_u64().unwrap() as u16,
    );
    guest
        .clear_unit_attentions(crate::snapshots::lun(number))
        .unwrap();
    fill(&mut guest, number, MIB, 7);
    run(&b, "volume set db --protected");
    assert!(
        refusal(&b, &format!("replica promote db --force --at {first}")).contains("is protected")
    );
    run(&b, "volume set db --protected off");
    assert_eq!(
        promote(&b, &format!("db --force --at {first}"))["group"]["volumes"],
        json!(["db"])
    );
    assert!(holds(&mut guest, number, MIB, 7));
}

#[test]
fn a_switch_lifts_no_fence_of_logins_and_frees_no_quota() {
    let (a, b) = sites_with_domain();
    run(
        &a,
        "domain member add web vm4 --initiator iqn.x:vm4 --method fabric",
    );
    run(&a, "fence web vm4");
    assert!(refusal(&a, "replica switch web").contains("unfence web vm4"));
    run(&a, "unfence web vm4");
    run(&a, "replica switch web");
    assert!(
        run(&b, "site list")["sites"][0]["used_bytes"]
            .as_u64()
            .unwrap()
            >= 64 * MIB as u64
    );
}
