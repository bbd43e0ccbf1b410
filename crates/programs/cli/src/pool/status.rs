//! `ringfence pool status`. Its length does not depend on the number of volumes.

use std::collections::{BTreeMap, BTreeSet};

use api::commands;
use api::failure::Failure;
use api::health::Health;
use api::model::space::percent_of;
use api::model::{
    ComputerRole, Device, DeviceRole, DeviceStatus, Pool, PoolVerification, ReplicaGroup, Server,
    ServerState, Summary, VolumeHealth, VolumeSummary,
};
use api::size::HumanSize;
use serde_json::json;

use super::{space, verify};
use crate::output::{counted, fields, table, under};
use crate::snapshot::text::time;
use crate::{Context, device, job, replica};

/// A pool with more devices has one row for the faultless ones of each server.
const DEVICES_SHOWN: usize = 12;
const GROUPS_SHOWN: usize = 3;
const PROBLEMS_SHOWN: usize = 5;

/// Carries `pool status` out.
pub fn run(context: &Context) -> Result<(), Failure> {
    let overview = context.ask(commands::Overview { cursor: None })?;
    let mut summary = overview
        .summary
        .ok_or_else(|| Failure::failed("the daemon has not described its pool"))?;
    // An older daemon does not combine jobs.
    if summary.combined_jobs.is_empty() {
        summary.combined_jobs = [&summary.jobs[..], &summary.more_jobs[..]].concat();
    }
    let verified = context.ask_if_known(commands::PoolVerifyShow {})?;
    let groups = context
        .ask_if_known(commands::ReplicaList {})?
        .unwrap_or_default();
    let copies = by_copies(&overview.volumes);
    let redundancy = copies.iter().map(|((good, wanted), count)| json!({ "copies": wanted, "good_copies": good, "volumes": count }));
    let all = json!({
        "pool": summary.pool,
        "health": summary.health,
        "servers": Server::list(&summary.servers, &summary.computers),
        "devices": summary.devices,
        "redundancy": Vec::from_iter(redundancy),
        "jobs": summary.combined_jobs,
        "verification": verified,
        "replicas": groups,
    });
    context.output.show(&all, |_| {
        describe(&summary, &overview.volumes, verified.as_ref(), &groups)
    })
}

/// The number of volumes by their good copies, if those are known, and by the copies that they should have.
type Copies = BTreeMap<(Option<usize>, usize), usize>;

fn by_copies(volumes: &[VolumeSummary]) -> Copies {
    let mut copies = Copies::new();
    for volume in volumes {
        *copies
            .entry((volume.good_copies, volume.mirrors))
            .or_default() += 1;
    }
    copies
}

fn describe(
    summary: &Summary,
    volumes: &[VolumeSummary],
    verified: Option<&PoolVerification>,
    groups: &[ReplicaGroup],
) -> String {
    let pool = &summary.pool;
    if pool.uuid.is_none() {
        if summary.health.problems.is_empty() {
            return super::describe(pool, None);
        }
        return format!(
            "{}\n\n{}",
            super::describe(pool, None),
            problems(&summary.health)
        );
    }
    let mut rows = vec![(
        "Pool",
        format!("{}, health {}", pool.state, summary.health.level),
    )];
    rows.extend(under("Volumes", redundancy(pool, volumes)));
    if let Some(space) = &pool.space {
        rows.extend(space::writable(space));
        let (used, size) = (space.used_bytes, space.size_bytes);
        rows.push((
            "Used",
            format!(
                "{} of {} ({}%), with all copies",
                HumanSize(used),
                HumanSize(size),
                percent_of(used, size)
            ),
        ));
    }
    rows.extend(job::first_rows(&summary.combined_jobs));
    rows.extend(verified.into_iter().flat_map(verify::rows));
    rows.extend(under("Backups", pool.backups.iter().map(backup).collect()));
    rows.extend(under("Replication", replication(groups)));
    let mut parts = vec![fields(&rows)];
    // A tenant sees no devices.
    if !summary.devices.is_empty() {
        parts.push(hardware(
            &Server::list(&summary.servers, &summary.computers),
            &summary.devices,
        ));
    }
    parts.push(problems(&summary.health));
    parts.join("\n\n")
}

fn backup(state: &api::model::BackupState) -> String {
    let last = state
        .last_good
        .map_or_else(|| "never complete".to_owned(), time);
    format!("{} to {}: {last}", state.volumes, state.directory)
}

fn redundancy(pool: &Pool, volumes: &[VolumeSummary]) -> Vec<String> {
    let mut lines = Vec::from_iter(by_copies(volumes).iter().map(|(&(good, wanted), count)| {
        let all = counted(wanted, "copy", "copies");
        match good.filter(|good| *good < wanted) {
            Some(good) => format!("{count} with only {good} of {all}"),
            None if wanted == 1 => format!("{count} with {all} (no redundancy)"),
            None => format!("{count} with {all}"),
        }
    }));
    let has_all_data = |it: &&VolumeSummary| {
        it.health == VolumeHealth::Degraded && it.good_copies == Some(it.mirrors)
    };
    // Usually a copy of their keys is missing, as without the witness.
    match volumes.iter().filter(has_all_data).count() {
        0 => {}
        count => lines.push(format!(
            "{count} degraded, although the data has all its copies"
        )),
    }
    for (state, names) in [
        ("NOT SERVED", &pool.volumes_not_served),
        ("FAILED", &pool.volumes_failed),
    ] {
        if !names.is_empty() {
            lines.push(format!(
                "{state}: {}",
                api::names::first_few(names.iter().map(String::as_str))
            ));
        }
    }
    if lines.is_empty() {
        lines.push("none".to_owned());
    }
    lines
}

/// Each group. Of many groups, only how many are in each state.
fn replication(groups: &[ReplicaGroup]) -> Vec<String> {
    if groups.len() > GROUPS_SHOWN {
        let mut states = BTreeMap::<&str, usize>::new();
        for group in groups {
            *states.entry(replica::text::state(group)).or_default() += 1;
        }
        let states = Vec::from_iter(
            states
                .iter()
                .map(|(state, count)| format!("{count} {state}")),
        );
        return vec![format!("{} groups: {}", groups.len(), states.join(", "))];
    }
    let line = |group: &ReplicaGroup| {
        let point = group
            .last_point
            .map(|_| format!(", last point {}", replica::text::age(group)));
        format!(
            "{} ({}, with site {}): {}{}",
            group.name,
            group.role,
            group.site,
            replica::text::state(group),
            point.unwrap_or_default()
        )
    };
    groups.iter().map(line).collect()
}

/// Each server with its own devices below it, and then the devices that belong to no server.
fn hardware(servers: &[Server], devices: &[Device]) -> String {
    let mut rows = Vec::new();
    let is_short = devices.len() > DEVICES_SHOWN;
    for server in servers {
        let remark = match (server.role, server.state) {
            _ if server.maintenance.is_some() => "in maintenance",
            (ComputerRole::Witness, _) => "witness",
            (_, ServerState::Active) => "",
            _ if server.failover.as_ref().is_some_and(|it| it.automatic) => {
                "takes over automatically"
            }
            _ if server
                .failover
                .as_ref()
                .is_some_and(|it| it.would_serve_some()) =>
            {
                "would take over, but not all volumes"
            }
            _ => "would not take over",
        };
        let state = server.state.to_string();
        rows.push(
            [server.name.as_str(), &state, "", "", "", "", remark]
                .map(str::to_owned)
                .to_vec(),
        );
        let own = devices
            .iter()
            .filter(|it| it.server.as_ref() == Some(&server.name));
        rows.extend(device_rows(own.collect(), "  ", is_short));
    }
    let others = devices.iter().filter(|device| {
        servers
            .iter()
            .all(|it| device.server.as_ref() != Some(&it.name))
    });
    rows.extend(device_rows(others.collect(), "", is_short));
    table(
        &[
            "NAME",
            "STATE",
            "SIZE",
            "ALLOCATED",
            "ERRORS",
            "CKSUM",
            "HEALTH",
        ],
        &[2, 3, 4, 5],
        rows,
    )
}

fn device_rows(devices: Vec<&Device>, indent: &str, is_short: bool) -> Vec<Vec<String>> {
    let is_faultless = |it: &Device| {
        (it.state, it.role) == (DeviceStatus::Online, DeviceRole::Data)
            && it.symptoms.is_empty()
            && it.warnings.is_empty()
            && it.errors.total() == 0
            && it.checksum_errors == 0
    };
    let (faultless, single): (Vec<&Device>, Vec<&Device>) = devices
        .into_iter()
        .partition(|it| is_short && is_faultless(it));
    let groups = single.chunks(1).chain([&faultless[..]]);
    let rows = groups.filter_map(|group| {
        let first = group.first()?;
        let name = match group.len() {
            1 => first.name.clone(),
            count => format!("{count} devices"),
        };
        let size_bytes: u64 = group.iter().map(|it| it.size_bytes).sum();
        let used_bytes: u64 = group.iter().map(|it| it.used_bytes).sum();
        let (size, taken) = match first.role {
            DeviceRole::Data => (
                HumanSize(size_bytes).to_string(),
                format!("{}%", percent_of(used_bytes, size_bytes)),
            ),
            DeviceRole::Witness => ("-".to_owned(), "-".to_owned()),
        };
        let health = BTreeSet::from_iter(group.iter().copied().map(device::health::word));
        Some(vec![
            format!("{indent}{name}"),
            device::state(first),
            size,
            taken,
            first.errors.total().to_string(),
            first.checksum_errors.to_string(),
            Vec::from_iter(health).join(","),
        ])
    });
    rows.collect()
}

/// Each cause with what to do about it. Its text names its consequences.
fn problems(health: &Health) -> String {
    if health.problems.is_empty() {
        return "No problems.".to_owned();
    }
    // An older daemon reports no incidents.
    let causes = match health.incidents.is_empty() {
        true => Vec::from_iter(&health.problems),
        false => Vec::from_iter(health.incidents.iter().map(|it| &it.cause)),
    };
    let levels = Vec::from_iter(causes.iter().map(|it| it.level.to_string()));
    let mut rows = Vec::new();
    for (problem, level) in causes.iter().zip(&levels).take(PROBLEMS_SHOWN) {
        rows.push((level.as_str(), problem.what.clone()));
        rows.push(("  since", time(problem.since)));
        rows.extend(problem.advice.clone().map(|advice| ("  next", advice)));
    }
    if causes.len() > PROBLEMS_SHOWN {
        rows.push((
            "",
            format!(
                "and {} more: 'ringfence status'",
                causes.len() - PROBLEMS_SHOWN
            ),
        ));
    }
    fields(&rows)
}

#[cfg(test)]
mod tests {
    use api::health::{Level, Problem};
    use api::model::{Job, JobKind};

    use super::*;

    #[test]
    fn a_pool_with_2000_degraded_volumes_and_60_disks_fits_24_lines() {
        let names = Vec::from_iter((0..2000).map(|number| format!("vm{number}")));
        let problem = |id: String| Problem {
            what: id.clone(),
            id,
            level: Level::Warning,
            advice: Some("replace the disk".to_owned()),
            since: jiff::Timestamp::UNIX_EPOCH,
        };
        let ids = names.iter().map(|name| format!("volume-degraded:{name}"));
        let cause = "device-failed:d7".to_owned();
        let causes = ids.clone().map(|id| (id, cause.clone())).collect();
        let health = Health::with_causes(ids.chain([cause]).map(problem).collect(), &causes, "");
        let devices = Vec::from_iter((0..60).map(|number| json!({
            "name": format!("d{number}"), "path": "/d", "uuid": "", "state": if number == 7 { "failed" } else { "online" },
            "role": "data", "size_bytes": 4096, "used_bytes": 1024, "free_bytes": 3072, "direct": false, "volumes": [],
            "keys_of": [], "errors": pool_model::DeviceErrors::default(),
        })));
        let pool = json!({
            "uuid": "7d2c", "state": "degraded", "devices": [], "devices_missing": ["d7"], "volumes": 2000,
            "volumes_not_served": [], "volumes_failed": names, "volumes_degraded": names, "volumes_resync": [],
            "size_bytes": 0, "used_bytes": 0, "free_bytes": 0, "config": api::model::Quorum::new(2, 3),
            "space": api::model::PoolSpace::default(),
        });
        let clones = names.iter().map(|name| Job {
            combined: false,
            ..Job::combined(JobKind::Clone, name, 0, 1)
        });
        let summary = Summary {
            health,
            pool: serde_json::from_value(pool).unwrap(),
            devices: serde_json::from_value(devices.into()).unwrap(),
            combined_jobs: clones
                .chain([Job::combined(JobKind::Replace, "d7", 1, 4)])
                .collect(),
            jobs: Vec::new(),
            more_jobs: Vec::new(),
            servers: Vec::new(),
            computers: Vec::new(),
        };
        let volume = json!({
            "name": "vm", "lun": 0, "size_bytes": 1, "health": "degraded", "mirrors": 2, "good_copies": 1, "devices": [],
            "snapshots": 0, "users": 0, "registered": 0,
        });
        let mut volumes: Vec<VolumeSummary> = vec![serde_json::from_value(volume).unwrap(); 2001];
        volumes[0].good_copies = Some(2);
        let text = describe(&summary, &volumes, Some(&PoolVerification::default()), &[]);
        let lines: usize = text
            .lines()
            .map(|line| line.len().div_ceil(80).max(1))
            .sum();
        assert!(lines <= 24, "{text}");
        for words in [
            "2000 with only 1 of 2 copies",
            "1 degraded, although the data has all its copies",
            "d7: replace, running, 25%",
            "59 devices",
            "replace the disk",
        ] {
            assert!(text.contains(words), "{words}: {text}");
        }
    }
}
