//! Prometheus itself reads the figures; the alert rules and the dashboard of `packaging` are asked of it. Alerts of the daemon's
//! own go to Alertmanager and a mail server.

mod alerts;
mod load;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};
use tools::process::{Background, command, finish, run as run_command, wait_for};

const RULES: &str = include_str!("../../../../packaging/prometheus/ringfence.rules.yml");
const DASHBOARD: &str = include_str!("../../../../packaging/grafana/ringfence.json");
const RULES_TEST: &str = include_str!("rules.test.yml");
/// How long Prometheus may take to have an answer to everything.
const LIMIT: Duration = Duration::from_secs(60);

/// Rules that hold, figures that Prometheus takes, and a dashboard without an empty panel.
///
/// # Errors
/// When one of them says that something is wrong.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("metrics")?;
    rules(&folder)?;

    let addresses = loopback_portals(5)?;
    // IPv4: what `promtool` is given is a URL.
    let (http, prometheus) = (addresses[2], addresses[4]);
    let mut daemon = Ringfence::new(context.ringfence()?, &folder, addresses[..1].to_vec())?
        .with_arguments(&["--http", &http.to_string()]);
    daemon.start()?;
    load::prepare(&mut daemon)?;
    let load = load::Load::start(daemon.portals()[0], daemon.name())?;

    // The rules ask for the figures of alerts, which exist only with an alert.
    daemon.cli_ok(&["alert", "add", "quiet", "--command", "/bin/true"])?;
    let text = get(http, "/metrics")?;
    let file = folder.join("metrics.txt");
    std::fs::write(&file, &text)?;
    let check = format!("promtool check metrics <{}", file.display());
    run_command(&mut command("sh", ["-c", &check])).context("promtool check metrics")?;
    let mut given = names(&text);
    // It exists only while thin volumes grow.
    given.insert("ringfence_thin_group_full_in_seconds");
    for (what, queries) in [("rules", RULES), ("dashboard", DASHBOARD)] {
        let unknown: Vec<&str> = names(queries).difference(&given).copied().collect();
        ensure!(unknown.is_empty(), "the {what} ask for {unknown:?}");
    }

    let queries = queries(&serde_json::from_str(DASHBOARD)?)?;
    let mut server = start(&folder, prometheus, http)?;
    let url = format!("http://{prometheus}");
    for query in &queries {
        let answered = wait_for("an answer", LIMIT, || {
            let mut ask = command("promtool", ["query", "instant", &url, query]);
            let answer = finish(&mut ask, LIMIT).ok()?;
            (answer.code == 0 && !answer.stdout.trim().is_empty()).then_some(())
        });
        answered.with_context(|| format!("{query}\n{}", server.log_tail()))?;
    }
    server.check_running()?;
    load.stop()?;
    alerts::run(&daemon, &folder)?;
    alerts::exim(&folder)?;
    daemon.check_running()?;
    Ok(format!(
        "rules tested; Prometheus answers {} queries of the dashboard; alerts reach Alertmanager, msmtp and exim",
        queries.len()
    ))
}

/// `promtool` on the rules, and on what they say of made-up figures.
fn rules(folder: &Path) -> Result<()> {
    std::fs::write(folder.join("ringfence.rules.yml"), RULES)?;
    std::fs::write(folder.join("rules.test.yml"), RULES_TEST)?;
    for arguments in [
        ["check", "rules", "ringfence.rules.yml"],
        ["test", "rules", "rules.test.yml"],
    ] {
        let mut promtool = command("promtool", arguments);
        run_command(promtool.current_dir(folder))?;
    }
    Ok(())
}

/// A Prometheus at `address` that reads the figures each second, as OpenMetrics.
fn start(folder: &Path, address: SocketAddr, figures: SocketAddr) -> Result<Background> {
    let configuration = format!(
        "global:\n  scrape_interval: 1s\nrule_files: [ringfence.rules.yml]\nscrape_configs:\n  - job_name: ringfence\n    \
         static_configs: [{{ targets: ['{figures}'] }}]\n"
    );
    let file = folder.join("prometheus.yml");
    std::fs::write(&file, configuration)?;
    let mut prometheus = command("prometheus", [format!("--web.listen-address={address}")]);
    prometheus.arg(format!("--config.file={}", file.display()));
    let storage = folder.join("prometheus");
    prometheus.arg(format!("--storage.tsdb.path={}", storage.display()));
    Background::start(&prometheus, &folder.join("prometheus.log"))
}

/// The names of metrics in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words
        .filter(|word| word.starts_with("ringfence_"))
        .collect()
}

/// What the panels and variables of a dashboard ask for, of all computers and volumes.
fn queries(dashboard: &Value) -> Result<Vec<String>> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let panels = list(&dashboard["panels"]).into_iter();
    let targets = panels.flat_map(|panel| list(&panel["targets"]));
    let mut queries: Vec<String> = targets
        .filter_map(|target| Some(target["expr"].as_str()?.to_owned()))
        .collect();
    for variable in list(&dashboard["templating"]["list"]) {
        let query = variable["definition"].as_str().unwrap_or_default();
        let values = query.strip_prefix("label_values(");
        let series = values.and_then(|values| Some(values.rsplit_once(',')?.0));
        queries.extend(series.map(str::to_owned));
    }
    ensure!(queries.len() > 10, "the dashboard has lost its queries");
    for query in &mut queries {
        for (variable, value) in [
            ("$__rate_interval", "30s"),
            ("$instance", ".*"),
            ("$volume", ".*"),
        ] {
            *query = query.replace(variable, value);
        }
        ensure!(!query.contains('$'), "an unknown variable: {query}");
    }
    Ok(queries)
}

/// The body of an answer that is 200.
fn get(address: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{answer}");
    Ok(body.to_owned())
}
