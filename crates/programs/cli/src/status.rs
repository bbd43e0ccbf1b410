//! `ringfence status`.

use api::commands;
use api::failure::Failure;
use api::health::incident::is_volume_effect;
use api::health::{Health, Problem};
use api::model::{Server, Status, StatusWrites, Writes};

use super::Context;
use super::output::{fields, names, table};

/// Carries `status` out.
pub fn run(context: &Context) -> Result<(), Failure> {
    let status = context.ask(commands::Status {})?;
    // Only the active server has reactors, and jobs.
    let jobs = match status.reactors > 0 && !context.output.json {
        true => context.ask_if_known(commands::JobListCombined {}),
        false => Ok(None),
    };
    let jobs = match jobs {
        Ok(jobs) => super::job::first_rows(&jobs.unwrap_or_default()),
        Err(failure) => vec![("Jobs", format!("not known: {}", failure.message))],
    };
    context
        .output
        .show(&status, |status| describe(status, &jobs))
}

/// The subsystem, and the command that connects a Linux host to it.
fn nvme_fields(nvme: &api::model::NvmeStatus) -> String {
    let portals: Vec<String> = nvme.portals.iter().map(ToString::to_string).collect();
    let mut rows = vec![
        ("NVMe subsystem", nvme.nqn.clone()),
        ("NVMe portals", portals.join(", ")),
    ];
    rows.extend(nvme.portals.first().map(|portal| {
        let address = match portal.ip() {
            ip if ip.is_unspecified() => "ADDRESS".to_owned(),
            ip => ip.to_string(),
        };
        let command = format!(
            "nvme connect-all -t tcp -a {address} -s {} --reconnect-delay 1 --ctrl-loss-tmo -1",
            portal.port()
        );
        ("In a Linux guest", command)
    }));
    fields(&rows)
}

fn web_ui(urls: &[String]) -> String {
    match urls.is_empty() {
        true => "off; 'ringfence serve --http 127.0.0.1' turns it on".to_owned(),
        false => format!(
            "{} (for a token: ringfence token add NAME --role admin)",
            urls.join(", ")
        ),
    }
}

/// How many volumes answer when, with what that means.
fn writes(writes: StatusWrites) -> String {
    let kinds = [
        (writes.durable, Writes::Durable),
        (writes.cached, Writes::Cached),
    ];
    let there = kinds.iter().filter(|(count, _)| *count > 0);
    let texts: Vec<String> = there
        .map(|(count, kind)| {
            let volumes = if *count == 1 { "volume" } else { "volumes" };
            format!("{count} {volumes} {}", kind.in_words())
        })
        .collect();
    match texts.is_empty() {
        true => "no volumes".to_owned(),
        false => texts.join("; "),
    }
}

/// A problem, its time and its advice, each on a line of its own.
fn lines(heading: &str, indent: &str, problem: &Problem) -> String {
    let since = problem.since.strftime("%Y-%m-%d %H:%M UTC");
    let mut text = format!(
        "{indent}{heading}: {}\n{indent}  since {since}\n",
        problem.what
    );
    if let Some(advice) = &problem.advice {
        text += &format!("{indent}  {advice}\n");
    }
    text
}

/// The incidents, and below each one the consequences that its text does not name.
pub(crate) fn problems(health: &Health) -> String {
    const CONSEQUENCES_MAX: usize = 8;
    if health.problems.is_empty() {
        return format!("{}\n", health.line);
    }
    let alone = |problem: &Problem| lines(&problem.level.to_string(), "", problem);
    // An older daemon reports no incidents.
    if health.incidents.is_empty() {
        return health.problems.iter().map(alone).collect();
    }
    let (causes, mut text) = (health.causes(), String::new());
    for incident in &health.incidents {
        text += &alone(&incident.cause);
        let is_listed = |it: &&Problem| {
            causes.get(&it.id) == Some(&incident.cause.id) && !is_volume_effect(&it.id)
        };
        let listed: Vec<&Problem> = health.problems.iter().filter(is_listed).collect();
        for problem in listed.iter().take(CONSEQUENCES_MAX) {
            text += &lines("as a result", "  ", problem);
        }
        if listed.len() > CONSEQUENCES_MAX {
            text += &format!(
                "  and {} more: 'ringfence health --json'\n",
                listed.len() - CONSEQUENCES_MAX
            );
        }
    }
    text
}

fn describe(status: &Status, jobs: &[(&'static str, String)]) -> String {
    let mut server = String::new();
    if let Some(health) = &status.health {
        server = problems(health) + "\n";
    }
    let mut tables = String::new();
    let servers = Server::list(&status.servers, &status.computers);
    if !servers.is_empty() {
        tables += &format!("\n\n{}", super::server_table::list(&servers));
    }
    // A tenant is told nothing about the process.
    let is_tenant = status.pid == 0;
    let version = api::version::describe(&status.version, status.unoptimized);
    let daemon = format!("{version} (pid {})", status.pid);
    if status.reactors == 0 && !is_tenant {
        // It stands by, or is a witness.
        let state = status.state.display().to_string();
        let rows = [("Daemon", daemon), ("State", state)];
        return format!("{server}{}{tables}", fields(&rows));
    }
    let rows = [
        ("Daemon", daemon),
        ("State", status.state.display().to_string()),
        ("Target", status.target_name.clone()),
        (
            "I/O",
            match status.reactors {
                1 => format!("{}, 1 reactor", status.io),
                count => format!("{}, {count} reactors", status.io),
            },
        ),
        ("Writes", writes(status.writes)),
    ];
    let is_shown = |(name, _): &(&str, String)| !is_tenant || ["Target", "Writes"].contains(name);
    let web = status.web.as_deref().map(|urls| ("Web UI", web_ui(urls)));
    server += &fields(&Vec::from_iter(
        rows.into_iter()
            .chain(web)
            .chain(jobs.iter().cloned())
            .filter(is_shown),
    ));
    let portals = status
        .portals
        .iter()
        .map(|portal| vec![portal.target_port.to_string(), portal.address.clone()]);
    let mut text = format!(
        "{server}\n\n{}",
        table(&["TARGET PORT", "PORTAL"], &[0], portals)
    );
    if let Some(nvme) = &status.nvme {
        text += &format!("\n\n{}", nvme_fields(nvme));
    }
    text.push_str(&tables);
    if !status.domains.is_empty() {
        let domains = status.domains.iter().map(|domain| {
            vec![
                domain.domain.clone(),
                domain.state.to_string(),
                domain.epoch.to_string(),
                domain.members.to_string(),
                names(&domain.fenced),
            ]
        });
        let header = ["DOMAIN", "STATE", "EPOCH", "MEMBERS", "FENCED"];
        text.push_str("\n\n");
        text.push_str(&table(&header, &[2, 3], domains));
    }
    if !status.certificates.is_empty() {
        text.push_str("\n\n");
        text.push_str(&super::certificate::describe(&status.certificates));
    }
    text
}
