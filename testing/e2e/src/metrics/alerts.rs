//! Alerts arrive where people look: in Alertmanager itself, and as mail, also when both were away.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::LIMIT;
use crate::targets::loopback_portals;
use crate::targets::ringfence::Ringfence;
use tools::checkout::root;
use tools::process::{Background, command, finish, run as run_command, wait_for};

/// The problem that begins and ends here: the file of a device is at another place.
const MOVED: &str = "ringfence-device-moved";
/// What its path has in it: letters that a header of a mail cannot carry as they are.
const LETTERS: &str = "Größe-";
/// Gives recipient, subject and text of all mails in a folder, as mail programs read them.
const READ_MAILS: &str = "
import email, email.policy, json, pathlib, sys
files = pathlib.Path(sys.argv[1]).glob('new/*')
mails = [email.message_from_bytes(file.read_bytes(), policy=email.policy.default) for file in files]
print(json.dumps([[mail['subject'], mail.get_content()] for mail in mails]))
";

/// A problem begins and is over.
///
/// # Errors
/// When somebody is not told of one or the other.
pub(super) fn run(daemon: &Ringfence, folder: &Path) -> Result<()> {
    let place = tempfile::Builder::new().prefix(LETTERS).tempdir()?;
    let (here, away) = (place.path().join("d3.img"), place.path().join("away.img"));
    let path = here.to_str().context("a path in UTF-8")?;
    daemon.cli_ok(&["device", "add", "d3", path, "--size", "64M"])?;

    let addresses = loopback_portals(3)?;
    let (alertmanager, mail) = (addresses[0], addresses[2]);
    let url = format!("http://{}/api/v2/alerts", clock_ahead(alertmanager)?);
    let pager = ["alert", "add", "pager", "--webhook", &url];
    daemon.cli_ok(&[&pager[..], &["--heartbeat", "1s"]].concat())?;
    let mailer = mailer(folder, mail)?;
    daemon.cli_ok(&["alert", "add", "mail", "--command", &mailer])?;
    // Of the crash that there was.
    wait_for("two alerts that cannot be delivered", LIMIT, || {
        let alerts = daemon.cli_json(&["alert", "list"]).ok()?;
        let failing = alerts.as_array()?.iter();
        (failing.filter(|alert| alert["problem"].is_string()).count() == 2).then_some(())
    })?;

    let box_of_mails = folder.join("mails");
    let mut smtp = command("aiosmtpd", ["-n", "-c", "aiosmtpd.handlers.Mailbox"]);
    smtp.arg(format!("-l{mail}")).arg(&box_of_mails);
    let _smtp = Background::start(&smtp, &folder.join("smtp.log"))?;
    let mut server = start(folder, alertmanager)?;
    fs::rename(&here, &away)?;
    let fires = |names: &[String]| names.iter().any(|name| name == MOVED);
    wait_for_alerts(alertmanager, &server, fires)?;
    // It keeps nothing over a restart.
    server.kill()?;
    server = start(folder, alertmanager)?;
    wait_for_alerts(alertmanager, &server, fires)?;
    fs::rename(&away, &here)?;
    wait_for_alerts(alertmanager, &server, |names| {
        !fires(names) && names.iter().any(|name| name == "ringfence-heartbeat")
    })?;

    for begins in ["WARNING on ", "OVER on "] {
        let read = || {
            let mut read = command("python3", ["-c", READ_MAILS]);
            let mails = run_command(read.arg(&box_of_mails)).ok()?;
            let mails: Vec<(String, String)> = serde_json::from_str(&mails).ok()?;
            let ours = |(subject, _): &(String, String)| {
                subject.starts_with(begins) && subject.contains(LETTERS)
            };
            mails.into_iter().find(ours)
        };
        let (subject, text) = wait_for(&format!("a mail that begins with {begins}"), LIMIT, read)?;
        let whole = subject.trim_end_matches("...");
        ensure!(text.starts_with(whole), "{subject}\nis not of\n{text}");
    }
    for name in ["pager", "mail"] {
        daemon.cli_ok(&["alert", "remove", name])?;
    }
    Ok(())
}

/// Debian's exim delivers the mail of `ringfence-mail` under `NoNewPrivileges=yes`, or the mailer fails.
///
/// # Errors
/// When mail is lost, or the packages cannot be fetched.
pub(super) fn exim(folder: &Path) -> Result<()> {
    let folder = tempfile::tempdir_in(folder)?;
    // They are not installed, because that would replace the computer's own mail server.
    let packages = [
        "download",
        "exim4-base",
        "exim4-config",
        "exim4-daemon-light",
    ];
    run_command(command("apt-get", packages).current_dir(&folder))?;
    let namespaces = [
        "--mount",
        "--net",
        "--pid",
        "--fork",
        "--mount-proc",
        "--kill-child",
    ];
    let mut script = command("unshare", namespaces);
    script.args(["sh", "-c", include_str!("exim.sh"), "exim.sh"]);
    script.arg(root().join("packaging/ringfence-mail"));
    run_command(script.arg(folder.path())).map(drop)
}

/// A relay to Alertmanager that makes the daemon's clock look 2 s ahead; its address.
fn clock_ahead(alertmanager: SocketAddr) -> Result<SocketAddr> {
    let relay = move |mut client: TcpStream| -> Result<()> {
        let mut reader = BufReader::new(&client);
        let mut length = 0;
        for line in reader.by_ref().lines() {
            match line?.as_str() {
                "" => break,
                line => {
                    length = line
                        .strip_prefix("content-length: ")
                        .map_or(Ok(length), str::parse)?
                }
            }
        }
        let mut alerts: Vec<Value> = serde_json::from_reader(reader.take(length))?;
        for alert in &mut alerts {
            for field in ["startsAt", "endsAt"] {
                let time: Timestamp = alert[field].as_str().context("a time")?.parse()?;
                alert[field] = (time + SignedDuration::from_secs(2)).to_string().into();
            }
        }
        let (body, mut server) = (
            serde_json::to_string(&alerts)?,
            TcpStream::connect(alertmanager)?,
        );
        let head =
            format!("POST /api/v2/alerts HTTP/1.1\r\nHost: {alertmanager}\r\nConnection: close");
        let length = body.len();
        write!(
            server,
            "{head}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        )?;
        std::io::copy(&mut server, &mut client)?;
        Ok(())
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    // The daemon sees a failure as a closed connection, and tries again.
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|client| drop(relay(client)))
    });
    Ok(address)
}

/// The mailer of `packaging` with a `sendmail` that gives mails to a server at `address`; its path.
fn mailer(folder: &Path, address: SocketAddr) -> Result<String> {
    let program = |name: &str, text: String| {
        let path = folder.join(name);
        tools::process::write_program(&path, &format!("#!/bin/sh\n{text}\n"))?;
        anyhow::Ok(path.to_string_lossy().into_owned())
    };
    let (host, port) = (address.ip(), address.port());
    let options = format!("--host={host} --port={port} --from=ringfence@storage.example");
    program("sendmail", format!("exec msmtp {options} \"$@\""))?;
    let (own, packaging) = (folder.display(), root().join("packaging"));
    let mailer = packaging.join("ringfence-mail");
    let text = format!("PATH='{own}':$PATH exec '{}'", mailer.display());
    program("mailer", text)
}

/// An Alertmanager that tells nobody.
fn start(folder: &Path, address: SocketAddr) -> Result<Background> {
    let file = folder.join("alertmanager.yml");
    fs::write(
        &file,
        "route: { receiver: nobody }\nreceivers: [{ name: nobody }]\n",
    )?;
    let listen = format!("--web.listen-address={address}");
    let mut server = command(
        "prometheus-alertmanager",
        [&*listen, "--cluster.listen-address="],
    );
    server.arg(format!("--config.file={}", file.display()));
    let storage = folder.join("alertmanager");
    server.arg(format!("--storage.path={}", storage.display()));
    Background::start(&server, &folder.join("alertmanager.log"))
}

/// Waits until the names of the alerts that fire there are as they should be.
fn wait_for_alerts(
    address: SocketAddr,
    server: &Background,
    as_it_should: impl Fn(&[String]) -> bool,
) -> Result<()> {
    let url = format!("--alertmanager.url=http://{address}");
    let mut last = String::new();
    let waited = wait_for("alerts in Alertmanager", LIMIT, || {
        let mut query = command("amtool", [&*url, "--output=json", "alert", "query"]);
        let answer = finish(&mut query, LIMIT).ok()?;
        last = answer.text();
        let alerts: Value = serde_json::from_str(&answer.stdout).ok()?;
        let names = alerts.as_array()?.iter();
        let names = names.filter_map(|alert| alert["labels"]["alertname"].as_str());
        let names: Vec<String> = names.map(str::to_owned).collect();
        as_it_should(&names).then_some(())
    });
    waited.with_context(|| format!("{last}\n{}", server.log_tail()))
}
