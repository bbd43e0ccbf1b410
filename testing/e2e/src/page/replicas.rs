//! Replication: from pairing to a switch, a drill and a forced promotion.

use anyhow::{Context as _, Result, ensure};

use super::tour::Tour;
use super::{MAIN, PATIENCE, cli};
use crate::targets::loopback_portals;
use crate::targets::ringfence::Ringfence;

/// The browser shows `here`, which begins as the primary.
pub(super) fn two_sites(here: &Ringfence, there: &Ringfence, tour: &Tour) -> Result<()> {
    let (browser, ports) = (tour.browser, loopback_portals(2)?);
    for site in [here, there] {
        site.add_device("disk1", "2G")?;
    }
    for command in [
        "volume create data --size 16M",
        "volume create spare --size 16M",
        "domain create sql --volumes data",
        "domain member add sql vm1 --initiator iqn.x:vm1",
    ] {
        cli(here, command)?;
    }
    let has_role = |site: &Ringfence, role: &str| {
        site.becomes(role, PATIENCE, &["replica", "show", "sql"], |group| {
            group["role"] == role && group["last_point"].is_string()
        })
    };
    let invitation = cli(there, &format!("site invite a --listen {}", ports[0]))?;
    browser.go("replicas")?;
    browser.opens(MAIN, "Add a site")?;
    browser.fill("name", "b")?;
    browser.fill(
        "invitation",
        invitation["invitation"].as_str().context("an invitation")?,
    )?;
    browser.click(super::DIALOG, "More options")?;
    browser.fill("listen", &ports[1].to_string())?;
    browser.submit()?;
    browser.act(MAIN, "Replicate", &[("domain", "=sql"), ("every", "1h")])?;
    has_role(there, "replica")?;
    browser.shows(" ago")?;
    let views = ["replicas", "replicas/sql"];
    tour.views("primary", &views)?;
    tour.dialogs(&views)?;

    browser.go("replicas/sql")?;
    browser.act(MAIN, "Switch", &[])?;
    has_role(there, "primary")?;
    browser.go("replicas")?;
    tour.views("replica", &["replicas/sql", "volumes/data"])?;
    tour.dialogs(&["replicas/sql"])?;
    browser.go("replicas/sql")?;
    browser.act(MAIN, "Start a drill", &[])?;
    ensure!(cli(here, "replica show sql")?["test_volumes"][0] == "data-test");
    browser.act(MAIN, "Promote", &[("confirm", "sql")])?;
    ensure!(cli(here, "domain show sql")?["members"][0]["state"] == "fenced");
    browser.go("replicas")?;
    browser.shows("conflict")
}
