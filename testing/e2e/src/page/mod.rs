//! The web UI in a real browser: from an empty server to a working disk, fences, failures and tenants.

pub mod browser;
mod checks;
pub mod proxy;
mod replicas;
mod shared_disks;
mod space;
mod tour;
mod typed;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use serde_json::{Value, json};

use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};
use browser::{Browser, DIALOG};
use tools::loops::LoopDevice;
use tools::process::wait_for;
use tour::Tour;

/// For what a daemon does in the background: only a hang reaches it.
const PATIENCE: Duration = Duration::from_secs(600);
const KEY: u64 = 0xace0;
/// A name that would be a script, if it ever became markup.
const HOSTILE: &str = "iqn.2026-11.com.example:<img src=x onerror=document.title='bitten'>";
const MAIN: &str = "//main";

const VIEWS: [&str; 21] = [
    "",
    "volumes",
    "volumes/sql-data",
    "volumes/sql-data/connect",
    "volumes/web/snapshots",
    "volumes/sql-data/copies",
    "volumes/sql-data/settings",
    "snapshots",
    "space",
    "domains",
    "domains/sql",
    "sessions",
    "devices",
    "devices/disk1",
    "servers",
    "jobs",
    "events",
    "alerts",
    "tenants",
    "access",
    "pool",
];

/// Lints the web UI, and uses it. The command line and real initiators confirm what it has done.
///
/// # Errors
/// Something is not there, does nothing, or the browser's console has an error.
pub fn run(context: &Context) -> Result<String> {
    let (axe, folder) = (checks::lint()?, context.folder("page")?);
    let browser = Browser::start(&folder)?;
    browser.look(1280, 900, false)?;
    let tour = Tour {
        browser: &browser,
        axe: &axe,
        ringfence: context.ringfence()?,
        folder: &folder,
        flaws: Default::default(),
    };
    let used = operate(context, &tour);
    let flaws = tour.flaws.take();
    ensure!(flaws.is_empty(), "{flaws:#?}\n{used:?}");
    used
}

fn operate(context: &Context, tour: &Tour) -> Result<String> {
    let (browser, folder) = (tour.browser, tour.folder);
    let start = |name: &str| -> Result<Ringfence> {
        let http = loopback_portals(1)?[0].to_string();
        let mut daemon = Ringfence::new(tour.ringfence, &folder.join(name), loopback_portals(1)?)?
            .with_arguments(&["--http", &http]);
        daemon.start()?;
        browser.open(&format!("http://{http}/"))?;
        browser.sign_in(&daemon, "admin")?;
        Ok(daemon)
    };
    from_nothing(&start("empty")?, tour).context("the first disk")?;

    let daemon = start("pool")?;
    let mut sessions = furnish(&daemon)?;
    fences(&daemon, browser, &mut sessions).context("fences")?;
    activity(tour, &mut sessions[1]).context("activity")?;
    volumes(&daemon, tour).context("volumes")?;
    let commands = every_view(&daemon, tour)?;
    failures(&daemon, tour).context("failures")?;
    space::thin_volumes(&daemon, tour).context("thin volumes")?;
    names_are_text(&daemon, browser)?;
    typed::fields_take_what_the_command_line_takes(&daemon, browser).context("typed values")?;
    tenant(&daemon, tour).context("a tenant")?;
    drop((sessions, daemon));
    let there = start("site-b")?;
    replicas::two_sites(&start("site-a")?, &there, tour).context("replication")?;
    drop(there);
    shared_disks::look(context, tour).context("shared disks")?;
    shared_disks::grow(context, tour).context("servers")?;
    // The browser also reports each request that finds no daemon, that is refused on purpose, or that comes just
    // after a deletion. A malformed one is a fault.
    let is_expected = |line: &String| {
        line.contains("/api/v1/")
            && [
                "net::ERR_CONNECTION_",
                "net::ERR_EMPTY_RESPONSE",
                // The daemon was killed between the connection and the request.
                "net::ERR_SOCKET_NOT_CONNECTED",
                "status of 401",
                "status of 404",
                "status of 409",
            ]
            .iter()
            .any(|cause| line.contains(cause))
    };
    let complaints: Vec<String> = browser
        .console()?
        .into_iter()
        .filter(|line| !is_expected(line))
        .collect();
    ensure!(complaints.is_empty(), "the console says: {complaints:#?}");
    Ok(format!(
        "linted, and used in Chromium; {commands} of its command lines are valid"
    ))
}

fn log_in(daemon: &Ringfence, initiator: &str) -> Result<Session> {
    let normal = iscsi::initiator::Session::Normal {
        target_name: daemon.name().to_owned(),
    };
    Ok(Session::connect(
        daemon.portals()[0],
        Config::new(initiator, [0x80, 0, 0, 0, 0, 7], normal),
    )?)
}

fn cli(daemon: &Ringfence, command: &str) -> Result<Value> {
    daemon.cli_json(&command.split(' ').collect::<Vec<_>>())
}

/// The daemon is dropped at the end, and the disks after it.
fn from_nothing(daemon: &Ringfence, tour: &Tour) -> Result<()> {
    let browser = tour.browser;
    browser.shows("no storage yet")?;
    tour.views("empty", &[""])?;
    tour.dialogs(&["", "pool"])?;
    let disks = ["a.img", "b.img"].map(|name| LoopDevice::create(&tour.folder.join(name), 256));
    let disks = disks.into_iter().collect::<Result<Vec<_>>>()?;
    let choices: Vec<String> = disks
        .iter()
        .map(|disk| format!("={}", disk.path().display()))
        .collect();
    browser.go("")?;
    browser.act(
        MAIN,
        "Add disks",
        &[("disk", &choices[0]), ("disk", &choices[1])],
    )?;
    browser.shows("Space on 2 devices")?;
    browser.act(
        MAIN,
        "Create a volume",
        &[("name", "first"), ("size", "0,5 MiB")],
    )?;
    let volume = cli(daemon, "volume show first")?;
    ensure!(
        volume["size_bytes"] == 512 << 10 && volume["mirrors"] == 2,
        "{volume}"
    );
    let mut guest = log_in(daemon, "iqn.2026-11.com.example:new")?;
    daemon.becomes("the login's event", PATIENCE, &["session", "list"], |all| {
        all != &json!([])
    })?;
    browser.shows("Nobody has access yet")?;
    browser.go("sessions")?;
    browser.shows("example:new")?;
    browser.go("volumes/first")?;
    browser.opens(MAIN, "Grant access")?;
    browser.click(DIALOG, "example:new")?;
    tour.picture("dialog-offer")?;
    browser.submit()?;
    guest.clear_unit_attentions(Lun::default())?;
    guest.write(Lun::default(), 0, vec![7; 512].into(), 512, false)?;

    // QEMU takes the options as they are shown, and fails if it cannot open the disk.
    browser.go("volumes/first/connect?guest=QEMU")?;
    browser.shows("initiator-name=iqn.2026-11.com.example:new")?;
    let options = browser.run("return document.querySelector('main pre').textContent")?;
    let qemu = format!(
        "echo quit | qemu-system-x86_64 -S -nodefaults -display none -monitor stdio {}",
        options.as_str().context("options")?
    );
    tools::process::run(&mut tools::process::command("sh", ["-c", &qemu]))?;
    cli(daemon, "pool export --force").map(drop)
}

/// Three guests that share volumes; the first holds the reservation of one.
fn furnish(daemon: &Ringfence) -> Result<Vec<Session>> {
    for (device, size) in [
        ("disk1", "1200M"),
        ("disk2", "1200M"),
        ("disk3", "900M"),
        ("disk4", "1200M"),
    ] {
        daemon.add_device(device, size)?;
    }
    let create = |name: &str, size: &str, more: &[&str]| {
        daemon.cli_ok(&[&["volume", "create", name, "--size", size], more].concat())
    };
    create("sql-data", "48M", &["--copies", "2", "--on", "disk1,disk2"])?;
    create("sql-log", "18M", &["--copies", "2", "--on", "disk1,disk2"])?;
    create("web", "24M", &["--on", "disk3"])?;
    create("backup", "32M", &["--on", "disk3", "--writes", "cached"])?;
    daemon.cli_ok(&["domain", "create", "sql", "--volumes", "sql-data,sql-log"])?;
    for volume in ["sql-data", "sql-log"] {
        daemon.cli_ok(&["grant", volume, "domain:sql", "rw"])?;
    }
    let mut sessions = Vec::new();
    for name in ["vm1", "vm2", "vm3"] {
        let initiator = format!("iqn.2026-11.com.example:{name}");
        daemon.cli_ok(&[
            "domain",
            "member",
            "add",
            "sql",
            name,
            "--initiator",
            &initiator,
        ])?;
        let mut session = log_in(daemon, &initiator)?;
        for number in [0, 1] {
            let lun = Lun::new(number).context("a LUN")?;
            session.clear_unit_attentions(lun)?;
            session.register(lun, 0, KEY + u64::try_from(sessions.len())?, false)?;
            if name == "vm1" {
                session.reserve(lun, KEY, ReservationType::WriteExclusiveRegistrantsOnly)?;
            }
        }
        sessions.push(session);
    }
    Ok(sessions)
}

fn fences(daemon: &Ringfence, browser: &Browser, sessions: &mut [Session]) -> Result<()> {
    let (lun, vm3) = (Lun::default(), "//li[.//h3='vm3']");
    browser.go("domains/sql")?;
    browser.act(vm3, "Fence", &[])?;
    browser.shows("vm3 is fenced")?;
    browser.click(DIALOG, "Close")?;
    ensure!(cli(daemon, "domain member list sql")?[2]["state"] == "fenced");
    browser.act(vm3, "Unfence", &[])?;
    ensure!(cli(daemon, "domain member list sql")?[2]["state"] == "member");

    browser.go("volumes/sql-data")?;
    browser.shows("vm1 holds the reservation")?;
    sessions[2].clear_unit_attentions(lun)?;
    sessions[2].register(lun, 0, KEY + 2, false)?;
    sessions[1].clear_unit_attentions(lun)?;
    sessions[1].preempt_and_abort(
        lun,
        KEY + 1,
        KEY,
        ReservationType::WriteExclusiveRegistrantsOnly,
    )?;
    sessions[0].clear_unit_attentions(lun)?;
    ensure!(
        sessions[0]
            .write(lun, 0, vec![1; 512].into(), 512, false)
            .is_err()
    );
    for text in [
        "vm2 holds the reservation",
        "Preempted",
        "by vm2, ",
        "cannot write",
        "1 command",
    ] {
        browser.shows(text)?;
    }
    (0..500).try_for_each(|block| {
        sessions[1].write(lun, block * 8, vec![2; 4096].into(), 512, false)
    })?;
    Ok(())
}

/// The only guest that writes, vm2, is listed with its volume and a latency.
fn activity(tour: &Tour, guest: &mut Session) -> Result<()> {
    let find = "return [...document.querySelectorAll('table[aria-label=guests] tr')]\
                .some((row) => /^vm2sql-data.* ms/.test(row.textContent))";
    tour.browser.go("activity")?;
    let mut is_listed = || -> Result<bool> {
        guest.write(Lun::default(), 0, vec![2; 4096].into(), 512, false)?;
        Ok(tour.browser.run(find)? == true)
    };
    wait_for("the busy guest", PATIENCE, || {
        is_listed().map(|found| found.then_some(())).transpose()
    })??;
    tour.views("busy", &["activity?paused=yes"])
}

/// Snapshots, clones, settings, an upload and a job.
fn volumes(daemon: &Ringfence, tour: &Tour) -> Result<()> {
    let browser = tour.browser;
    browser.go("volumes/web/snapshots")?;
    browser.act(MAIN, "Take a snapshot", &[("name", "before-upgrade")])?;
    browser.act(MAIN, "Add a schedule", &[("every", "1d")])?;
    browser.act(
        "//tr[contains(., 'before-upgrade')]",
        "Clone",
        &[("name", "web-old"), ("view", "=yes")],
    )?;
    ensure!(cli(daemon, "volume show web-old")?["origin"]["view"] == true);
    browser.go("volumes/web/settings")?;
    browser.act(
        MAIN,
        "Change",
        &[
            ("iops", "5000"),
            ("labels", "team = web"),
            ("writes", "=cached"),
        ],
    )?;
    let web = cli(daemon, "volume show web")?;
    ensure!(
        web["iops"] == 5000 && web["labels"] == json!({"team": "web"}) && web["writes"] == "cached",
        "{web}"
    );

    let image = tour.folder.join("image.raw");
    std::fs::write(&image, [vec![0; 3 << 20], vec![9; 512]].concat())?;
    browser.go("volumes")?;
    browser.act(
        MAIN,
        "Import an image",
        &[
            ("file", &image.display().to_string()),
            ("name", "image"),
            ("mirrors", "=1"),
        ],
    )?;
    let lun = cli(daemon, "volume show image")?["lun"]
        .as_u64()
        .and_then(|lun| Lun::new(lun.try_into().ok()?))
        .context("a LUN")?;
    cli(daemon, "grant image * ro")?;
    let mut reader = log_in(daemon, "iqn.2026-11.com.example:reader")?;
    reader.clear_unit_attentions(lun)?;
    ensure!(reader.read(lun, 6144, 2, 512)? == [[9; 512], [0; 512]].concat());
    reader.logout()?;
    browser.go("volumes/image/settings")?;
    browser.act(MAIN, "Delete", &[("confirm", "image"), ("force", "=yes")])?;

    browser.go("volumes/backup/copies")?;
    browser.act(MAIN, "Add a copy", &[("on", "=disk1"), ("rate", "256K")])?;
    // The volume gets checksums with its second copy, and the table lists that job too.
    browser.act("//main//tr[contains(., 'Adding a copy')]", "Pause", &[])?;
    ensure!(cli(daemon, "job show backup")?["state"] == "paused");
    Ok(())
}

fn every_view(daemon: &Ringfence, tour: &Tour) -> Result<usize> {
    tour.browser.go("tenants")?;
    tour.browser.act(
        MAIN,
        "Create a tenant",
        &[("name", "acme"), ("quota", "100M"), ("from", "10.7.0.0/24")],
    )?;
    ensure!(cli(daemon, "tenant show acme")?["quota_bytes"] == 100 << 20);
    cli(daemon, "volume create gift --size 1M")?;
    tour.browser
        .act(MAIN, "Give a volume", &[("volume", "gift")])?;
    cli(daemon, "volume delete acme/gift")?;
    for (action, suspended) in [("Suspend", true), ("Resume", false)] {
        tour.browser.act(MAIN, action, &[])?;
        ensure!(cli(daemon, "tenant show acme")?["suspended"] == suspended);
    }
    cli(daemon, "alert add mail --command /bin/true")?;
    let commands = tour.dialogs(&VIEWS)?;
    ensure!(commands > 55, "only {commands} actions were found");
    tour.browser.go("jobs")?;
    tour.browser.act(MAIN, "Cancel", &[])?;
    daemon.becomes("the job to end", PATIENCE, &["job", "list"], |jobs| {
        jobs == &json!([])
    })?;
    tour.browser.go("")?;
    tour.browser.shows("Throughput")?;
    tour.views("healthy", &VIEWS)?;
    Ok(commands)
}

/// A failed device has a button that brings it back, and another device is replaced.
fn failures(daemon: &Ringfence, tour: &Tour) -> Result<()> {
    let browser = tour.browser;
    browser.go("devices/disk3")?;
    browser.shows("would lose the only good copy of data")?;
    browser.act(MAIN, "Replace", &[("disk", "=disk4")])?;
    browser.click(DIALOG, "Close")?;
    daemon.becomes(
        "disk3 to leave the pool",
        PATIENCE,
        &["device", "list"],
        |all| !all.to_string().contains("disk3"),
    )?;
    browser.shows("There is no such device")?;
    browser.go("devices/disk2")?;
    browser.act(MAIN, "Mark as failed", &[])?;
    browser.go("")?;
    browser.shows("Device disk2 has failed")?;
    browser.shows("related problem")?;
    browser.go("servers")?;
    browser.shows("1 of 2 copies good")?;
    tour.views("failing", &["servers", "volumes/sql-data/copies", ""])?;
    browser.act("//ul[@class='problems']", "Bring online", &[])?;
    daemon.becomes(
        "disk2 to be back",
        PATIENCE,
        &["device", "show", "disk2"],
        |device| device["state"] == "online",
    )
}

fn names_are_text(daemon: &Ringfence, browser: &Browser) -> Result<()> {
    daemon.cli_ok(&["grant", "web", HOSTILE, "ro"])?;
    browser.go("volumes/web")?;
    browser.shows("onerror")?;
    let bitten =
        browser.run("return document.title + document.querySelectorAll('main img').length")?;
    ensure!(
        bitten == "web – ringfence0",
        "a name became markup: {bitten}"
    );
    Ok(())
}

fn tenant(daemon: &Ringfence, tour: &Tour) -> Result<()> {
    let (browser, token) = (
        tour.browser,
        cli(daemon, "--tenant acme token add alice --role admin")?,
    );
    browser.click("//header", "Sign out")?;
    browser.press("//input[@name='stay']")?;
    browser.fill(
        "token",
        &format!("{}\n", token["token"].as_str().context("a token")?),
    )?;
    browser.act(MAIN, "Create a volume", &[("name", "own"), ("size", "8M")])?;
    cli(daemon, "volume show acme/own")?;
    // A new tab has nothing of this, and is signed in all the same.
    browser.run("sessionStorage.clear()")?;
    for view in [
        "",
        "volumes",
        "volumes/own/copies",
        "snapshots",
        "domains",
        "activity",
        "sessions",
        "jobs",
        "events",
        "access",
        "devices",
    ] {
        browser.go(view)?;
        let text = browser.run("return document.body.innerText + (document.querySelector('[role=alert]') ? 'disk1' : '')")?.to_string();
        ensure!(
            ["sql", "disk1", "disk2", "vm1", "backup\\t"]
                .iter()
                .all(|other| !text.contains(other)),
            "{view}: {text}"
        );
    }
    tour.views("tenant", &[""])?;
    browser.click("//header", "Sign out")?;
    browser.shows("Stay signed in")?;
    let kept = browser.run("return localStorage.length")?;
    ensure!(kept == 0, "the browser keeps the token after signing out");
    Ok(())
}
