//! The web UI of pools with several servers.

use anyhow::Result;

use super::browser::DIALOG;
use super::tour::Tour;
use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};

/// Opens the page of the active server and that of the standby.
pub(super) fn look(context: &Context, tour: &Tour) -> Result<()> {
    let (browser, folder) = (tour.browser, tour.folder);
    let start = |name: &str| -> Result<(Ringfence, String)> {
        let http = loopback_portals(1)?[0].to_string();
        let daemon = Ringfence::new(
            context.ringfence()?,
            &folder.join(name),
            loopback_portals(1)?,
        )?;
        let mut daemon = daemon.with_arguments(&["--server", name, "--http", &http]);
        daemon.start()?;
        Ok((daemon, format!("http://{http}/")))
    };
    let (san, _) = start("san")?;
    let (first, first_page) = start("first")?;
    let (second, second_page) = start("second")?;
    san.add_device("disk", "512M")?;
    let mut disks = Vec::new();
    for lun in 0..3 {
        let name = format!("lun{lun}");
        san.cli_ok(&["volume", "create", &name, "--size", "64M"])?;
        san.cli_ok(&["grant", &name, "*", "rw"])?;
        let disk = format!("iscsi://{}/{}/{lun}", san.portals()[0], san.name());
        first.cli_ok(&["device", "add", &name, &disk])?;
        disks.push(disk);
    }
    let mut join = vec!["server", "join"];
    join.extend(disks.iter().map(String::as_str));
    second.cli_ok(&join)?;

    browser.open(&first_page)?;
    // Bookmarks may have the earlier name of the view.
    browser.go("installation")?;
    browser.find("//h1[.='Servers']")?;
    browser.shows("(second) would take over")?;
    tour.views("heads", &["servers"])?;
    browser.open(&second_page)?;
    browser.shows("takes over automatically")?;
    browser.shows("The pool is not shown here: this server stands by")?;
    tour.views("standby", &[""])
}

/// One server invites a second one and a witness, and each joins in its own web UI.
pub(super) fn grow(context: &Context, tour: &Tour) -> Result<()> {
    let browser = tour.browser;
    let start = |name: &str| -> Result<(Ringfence, String)> {
        let addresses: Vec<String> = loopback_portals(2)?
            .iter()
            .map(ToString::to_string)
            .collect();
        let daemon = Ringfence::new(
            context.ringfence()?,
            &tour.folder.join(name),
            loopback_portals(1)?,
        )?;
        let mut daemon = daemon.with_arguments(&[
            "--server",
            name,
            "--http",
            &addresses[0],
            "--link",
            &addresses[1],
        ]);
        daemon.start()?;
        let page = format!("http://{}/#/servers", addresses[0]);
        browser.open(&page)?;
        browser.sign_in(&daemon, "admin")?;
        Ok((daemon, page))
    };
    let (first, page) = start("storage1")?;
    first.add_device("disk1", "512M")?;
    first.cli_ok(&["volume", "create", "db", "--size", "16M"])?;
    let mut others = Vec::new();
    for (name, button) in [
        ("storage2", "Invite a server"),
        ("witness", "Invite a witness"),
    ] {
        browser.act("//ol", button, &[])?;
        let invitation = browser.run("return document.querySelector('dialog pre').textContent")?;
        others.push(start(name)?);
        browser.act(
            "//main",
            "Join a pool",
            &[("invitation", invitation.as_str().unwrap_or_default())],
        )?;
        browser.open(&page)?;
        browser.shows(name)?;
    }
    browser.shows("Add disks of storage2")?;
    tour.views("servers-begun", &["servers"])?;
    let file = format!("storage2:{}", tour.folder.join("disk2.img").display());
    first.cli_ok(&["device", "add", "disk2", &file, "--size", "512M"])?;
    browser.act("//ol", "Mirror all volumes", &[])?;
    browser.click(DIALOG, "Close")?;
    browser.shows("Another server would take over")?;
    tour.views("servers", &["servers"])?;
    tour.dialogs(&["servers"]).map(drop)
}
