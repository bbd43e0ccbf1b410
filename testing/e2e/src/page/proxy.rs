//! nginx in front of the web UI, configured as the manual says.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tools::process::{Background, command, wait_for};

use super::browser::Browser;
use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};

const MANUAL: &str = include_str!("../../../../docs/operators/web.md");
/// The name in the manual, and the one that takes its place. Chromium resolves it to loopback.
const NAME: &str = "admin.example.com";
const PATIENCE: Duration = Duration::from_secs(60);

/// Uses the web UI, the API and the command line through nginx.
///
/// # Errors
/// Something does not work through the proxy, or works without a token.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("proxy")?;
    let port = || -> Result<SocketAddr> { Ok(loopback_portals(1)?[0]) };
    let (http, secure, bare) = (port()?, port()?, port()?);
    let daemon = |more: &[&str]| -> Result<Ringfence> {
        let daemon = Ringfence::new(context.ringfence()?, &folder, loopback_portals(1)?)?;
        Ok(daemon
            .with_arguments(&["--http", &http.to_string()])
            .with_arguments(more))
    };
    let mut unaware = daemon(&[])?;
    let tls = folder.join("tls").display().to_string();
    unaware.cli_ok(&["certificate", "init", &tls])?;
    unaware.cli_ok(&[
        "certificate",
        "issue",
        &tls,
        "admin",
        "--role",
        "head",
        "--address",
        "127.0.0.1",
    ])?;
    let _nginx = start_nginx(&folder, http, secure, bare)?;

    unaware.start()?;
    let status = |url: String| get(&url, &[]).map(|answer| answer.status().as_u16());
    ensure!(
        status(format!("http://{http}/metrics"))? == 200,
        "a local program needs a token"
    );
    let proxied = status(format!("http://{bare}/default/metrics"))?;
    ensure!(
        proxied == 401,
        "a bare proxy_pass gives {proxied} without a token"
    );
    unaware.terminate()?;

    let mut words = MANUAL
        .split_whitespace()
        .skip_while(|word| !word.ends_with("=--public-url"));
    let public = words.nth(1).context("the manual has no --public-url")?;
    let public = public.replace(NAME, &format!("{NAME}:{}", secure.port()));
    let mut daemon = daemon(&["--public-url", &public])?;
    daemon.start()?;
    daemon.add_device("disk1", "64M")?;
    daemon.cli_ok(&["volume", "create", "web", "--size", "4M"])?;
    let added = daemon.cli_json(&["token", "add", "alice", "--role", "operate"])?;
    let token = added["token"].as_str().context("a token")?;
    guards_hold(bare, token)?;
    events_are_not_buffered(&daemon, bare, token)?;
    in_a_browser(&daemon, &folder, &public, token)?;

    let (host, authority) = (
        format!("https://{secure}/storage/"),
        format!("{tls}/ca.pem"),
    );
    let token_file = folder.join("token").display().to_string();
    std::fs::write(&token_file, token)?;
    let remote = ["--host", &host, "--ca-file", &authority];
    let refused = daemon.cli_finish(&[&remote[..], &["status"]].concat())?;
    ensure!(
        refused.text().contains("requires a token"),
        "without a token: {}",
        refused.text()
    );
    let health = [&remote[..], &["--token-file", &token_file, "health"]].concat();
    ensure!(
        daemon.cli_ok(&health)?.starts_with("OK: "),
        "health is not OK"
    );
    daemon.terminate()?;
    let down = daemon.cli_finish(&health)?.text();
    ensure!(
        down.starts_with("CRITICAL: the proxy"),
        "without a daemon: {down}"
    );
    Ok("the manual's example, with Chromium and the command line".to_owned())
}

/// At `secure`, the server of the manual. At `bare`, what people write without reading it.
fn start_nginx(
    folder: &Path,
    http: SocketAddr,
    secure: SocketAddr,
    bare: SocketAddr,
) -> Result<Background> {
    let example = MANUAL
        .split_once("```nginx\n")
        .and_then(|(_, rest)| rest.split_once("```"));
    let mut example = example
        .context("the manual has no example for nginx")?
        .0
        .to_owned();
    let here = folder.display();
    for (printed, ours) in [
        ("listen 443", format!("listen {secure}")),
        ("127.0.0.1:3263", http.to_string()),
        ("/etc/nginx", here.to_string()),
    ] {
        ensure!(example.contains(printed), "the example has no {printed:?}");
        example = example.replace(printed, &ours);
    }
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|what| format!("{what}_temp_path {here}/{what};"))
        .concat();
    let config = folder.join("nginx.conf");
    std::fs::write(
        &config,
        format!(
            "daemon off; master_process off; pid {here}/nginx.pid; events {{}}
             http {{
                 access_log off; {temporary}
                 {example}
                 server {{
                     listen {bare};
                     location /default/ {{ proxy_pass http://{http}/; }}
                     location /invisible/ {{ proxy_pass http://{http}/; proxy_http_version 1.1; proxy_set_header Connection ''; }}
                     location /storage {{ proxy_pass http://{http}; proxy_set_header Host $host; }}
                 }}
             }}"
        ),
    )?;
    let mut nginx = command("/usr/sbin/nginx", ["-e", "stderr", "-c"]);
    let nginx = Background::start(nginx.arg(config), &folder.join("nginx.log"))?;
    wait_for("nginx", PATIENCE, || TcpStream::connect(bare).ok())
        .with_context(|| nginx.log_tail())?;
    Ok(nginx)
}

fn get(url: &str, headers: &[(&str, &str)]) -> Result<ureq::http::Response<ureq::Body>> {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .proxy(None);
    let mut request = config
        .timeout_global(Some(PATIENCE))
        .build()
        .new_agent()
        .get(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    Ok(request.call()?)
}

/// A name and its value.
type Header<'a> = (&'a str, &'a str);

fn guards_hold(bare: SocketAddr, token: &str) -> Result<()> {
    let bearer = format!("Bearer {token}");
    let token = ("authorization", bearer.as_str());
    let table: [(&str, &[Header], u16); 9] = [
        ("/invisible/metrics", &[], 401),
        ("/invisible/metrics", &[token], 200),
        ("/storage/metrics", &[("host", "localhost")], 401),
        ("/storage/metrics", &[token, ("host", NAME)], 200),
        ("/storage/metrics", &[token, ("host", "other.example")], 403),
        (
            "/storage/metrics",
            &[token, ("origin", "https://other.example")],
            403,
        ),
        (
            "/storage/metrics",
            &[token, ("sec-fetch-site", "cross-site")],
            403,
        ),
        ("/storage/page/main.js", &[], 200),
        ("/storage", &[], 200),
    ];
    for (path, headers, expected) in table {
        let status = get(&format!("http://{bare}{path}"), headers)?.status();
        ensure!(status == expected, "{path} with {headers:?}: {status}");
    }
    let mut answer = get(
        &format!("http://{bare}/storage/api/v1/openapi.json"),
        &[token],
    )?;
    let document: Value = serde_json::from_str(&answer.body_mut().read_to_string()?)?;
    let servers = &document["servers"];
    ensure!(
        servers[0]["url"] == "/storage/api/v1",
        "the document names {servers}"
    );
    Ok(())
}

/// This location has nginx's default, which is to buffer.
fn events_are_not_buffered(daemon: &Ringfence, bare: SocketAddr, token: &str) -> Result<()> {
    let url = format!("http://{bare}/default/api/v1/events?follow=true&kind=grant");
    let answer = get(&url, &[("authorization", &format!("Bearer {token}"))])?;
    daemon.cli_ok(&["grant", "web", "iqn.2026-11.com.example:vm1", "ro"])?;
    let mut line = String::new();
    BufReader::new(answer.into_body().into_reader()).read_line(&mut line)?;
    ensure!(line.contains("grant-changed"), "the follower gets {line:?}");
    Ok(())
}

/// Signs in, reads and changes something. Browsers send `Origin` only with changes.
fn in_a_browser(daemon: &Ringfence, folder: &Path, public: &str, token: &str) -> Result<()> {
    let resolve = format!("--host-resolver-rules=MAP {NAME} 127.0.0.1");
    // It does not know the authority that this test made.
    let browser = Browser::start_with(folder, &[&resolve, "--ignore-certificate-errors"])?;
    browser.open(public.trim_end_matches('/'))?;
    browser.fill("token", token)?;
    browser.click("//form", "Sign in")?;
    browser.shows("All is well")?;
    browser.go("volumes/web")?;
    browser.act(
        "//main",
        "Grant access",
        &[("initiator", "iqn.2026-11.com.example:vm9")],
    )?;
    daemon.becomes("vm9 to be granted", PATIENCE, &["grants", "web"], |shown| {
        shown.to_string().contains("vm9")
    })?;
    browser.shows("vm9 granted rw")?;
    let complaints = browser.console()?;
    ensure!(complaints.is_empty(), "the console says: {complaints:#?}");
    Ok(())
}
