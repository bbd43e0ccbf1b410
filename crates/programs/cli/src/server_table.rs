//! The servers and the witness of a pool, shown as text.

use api::model::{ComputerRole, Failover, LocalDisks, MaintenanceState, Server, ServerState};

use super::output::{fields, names, table};
use super::{head, machine};

/// The servers as a table. What does not fit into a cell follows below it.
pub fn list(servers: &[Server]) -> String {
    let has_local_disks = servers.iter().any(|it| it.local_disks.is_some());
    let header: &[&str] = match has_local_disks {
        true => &[
            "NAME",
            "ROLE",
            "STATE",
            "TAKES OVER",
            "VOTES",
            "DEVICES",
            "LINKS",
            "IF IT FAILS",
        ],
        false => &["NAME", "STATE", "SEEN", "TAKES OVER"],
    };
    let rows = servers.iter().map(|server| {
        let (name, state) = (server.name.clone(), server.state.to_string());
        if !has_local_disks {
            return vec![name, state, seen(server), takes_over(server)];
        }
        let mut row = vec![name, server.role.to_string(), state, takes_over(server)];
        row.extend(server.local_disks.iter().flat_map(local_cells));
        row
    });
    let text = table(header, &[], rows);
    match notes(servers) {
        notes if notes.is_empty() => text,
        notes => format!("{text}\n\n{}", notes.join("\n")),
    }
}

fn notes(servers: &[Server]) -> Vec<String> {
    let active = servers.iter().find(|it| it.state == ServerState::Active);
    let offered = active.and_then(|it| it.failover.as_ref());
    let offered = offered.map_or(&[][..], |it| &it.features);
    let mut notes = Vec::new();
    for server in servers {
        let name = &server.name;
        notes.extend(problems(server).map(|problem| format!("{name}: {problem}")));
        if let Some(failover) = &server.failover {
            // With local disks, the table has it.
            let at_risk = failover.guests_at_risk.iter();
            let at_risk = at_risk.filter(|_| server.local_disks.is_none());
            notes.extend(at_risk.map(|it| format!("{name}: if it fails, {it}")));
            notes.extend(head::withheld(name, offered, &failover.features));
        }
    }
    let mut local = servers.iter().filter_map(|it| it.local_disks.as_ref());
    if local.any(|it| !it.encrypted) {
        notes.push(machine::UNENCRYPTED.to_owned());
    }
    notes
}

fn problems(server: &Server) -> impl Iterator<Item = &str> {
    let unreachable = server.local_disks.iter().flat_map(|it| &it.reason);
    let others = server.failover.iter().flat_map(|it| &it.problems);
    let maintenance = server.maintenance.map(|state| match state {
        MaintenanceState::Ready => "it is in maintenance",
        _ => "it is being prepared for maintenance, and must not be stopped yet",
    });
    maintenance
        .into_iter()
        .chain(unreachable.chain(others).map(String::as_str))
}

fn seen(server: &Server) -> String {
    let seen_ms = server.failover.as_ref().and_then(|it| it.seen_ms);
    head::seen(seen_ms, server.state == ServerState::Active)
}

fn takes_over(server: &Server) -> String {
    let text = match &server.failover {
        _ if server.role == ComputerRole::Witness || server.state == ServerState::Active => "-",
        Some(Failover {
            automatic: true, ..
        }) => "automatically",
        _ => "no",
    };
    text.to_owned()
}

/// Its vote, its devices, its links, and what its failure would stop.
fn local_cells(local: &LocalDisks) -> [String; 4] {
    [
        if local.votes { "yes" } else { "no" }.to_owned(),
        names(&local.devices),
        machine::links(&local.links),
        machine::if_it_fails(local.at_risk.as_deref(), local.reason.is_some()),
    ]
}

fn fenced_by(failover: &Failover) -> String {
    let methods = failover.methods.iter().map(|method| match method.as_str() {
        head::BY_LOCAL_DISKS => "the other servers and the witness".to_owned(),
        _ => method.clone(),
    });
    head::fenced_by(&Vec::from_iter(methods), failover.tried_ms)
}

/// One server, with all that is known about it.
pub fn describe(server: &Server) -> String {
    let mut rows = vec![
        ("Name", server.name.clone()),
        ("Role", server.role.to_string()),
        ("State", server.state.to_string()),
    ];
    if let Some(failover) = &server.failover {
        rows.extend([
            ("Seen", seen(server)),
            ("Takes over", takes_over(server)),
            ("Fenced by", fenced_by(failover)),
            ("Features", names(&failover.features)),
        ]);
    }
    let cells = server.local_disks.iter().flat_map(local_cells);
    rows.extend(
        ["Votes", "Devices", "Links", "If it fails"]
            .into_iter()
            .zip(cells),
    );
    rows.extend(problems(server).map(|problem| ("Problem", problem.to_owned())));
    fields(&rows)
}

#[cfg(test)]
mod tests {
    use api::model::{Computer, ServerStatus};
    use serde_json::{from_value, json};

    use super::*;

    fn servers() -> Vec<ServerStatus> {
        let servers = json!([
            {"head": "a", "state": "active", "seen_ms": 0, "methods": ["reservation"], "serving": true, "automatic": false,
             "features": ["snapshots"]},
            {"head": "b", "state": "silent", "seen_ms": 9000, "methods": ["reservation"], "serving": false, "automatic": false,
             "problems": ["it sends no heartbeat"]},
        ]);
        from_value(servers).unwrap()
    }

    fn computer(name: &str, role: &str, reason: Option<&str>) -> Computer {
        let state = reason.map_or("online", |_| "unreachable");
        let computer = json!({
            "name": name, "role": role, "state": state, "reason": reason, "serving": name == "a", "votes": true,
            "devices": [format!("{name}1")], "links": [{"address": "192.0.2.1:3264", "state": state}], "encrypted": true,
            "survives_loss": reason.is_some(), "at_risk": reason.is_none().then_some("the pool stops"), "resync_source": false,
        });
        from_value(computer).unwrap()
    }

    #[test]
    fn servers_on_shared_disks() {
        insta::assert_snapshot!(list(&Server::list(&servers(), &[])), @r"
        NAME  STATE   SEEN     TAKES OVER
        a     active  now      -
        b     silent  9 s ago  no

        b: it sends no heartbeat
        Withheld until b is upgraded: snapshots
        ");
    }

    #[test]
    fn two_servers_and_a_witness() {
        let computers = [
            computer("c", "witness", None),
            computer("a", "server", None),
            computer("b", "server", Some("connection refused")),
        ];
        let servers = Server::list(&servers(), &computers);
        insta::assert_snapshot!(list(&servers), @r"
        NAME  ROLE     STATE        TAKES OVER  VOTES  DEVICES  LINKS                  IF IT FAILS
        a     server   active       -           yes    a1       192.0.2.1:3264         the pool stops
        b     server   unreachable  no          yes    b1       192.0.2.1:3264 (down)  it is away already
        c     witness  online       -           yes    c1       192.0.2.1:3264         the pool stops

        b: connection refused
        b: it sends no heartbeat
        Withheld until b is upgraded: snapshots
        ");
        let witness = json!({
            "name": "c", "role": "witness", "state": "online", "failover": null,
            "local_disks": {
                "reason": null, "votes": true, "devices": ["c1"],
                "links": [{"address": "192.0.2.1:3264", "state": "online", "in_use": false, "loses_packets": false, "slow": false}],
                "encrypted": true, "survives_loss": false, "at_risk": "the pool stops", "resync_source": false,
            },
        });
        assert_eq!(json!(servers[2]), witness);
    }
}
