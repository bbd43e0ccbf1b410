//! The drivers of the platforms at the pool of `docs/operators/start.md`, over TLS and with a second site.

pub mod clients;
mod driver;
mod plugin;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use tools::loops::LoopDevice;

use super::first_page::PACKAGED;
use super::first_page::page::{self, POOL_ADDRESS, SERVERS, disk_of};
use super::first_page::reader::{Computers, Reader};
use super::lab::{Lab, NAMES};
use crate::context::Context;
use crate::shared_disks::network::HUB;
use crate::targets::ringfence::Ringfence;

/// The number and the address of the second site's only server. The pool knows it as the site `far`, and is its site `near`.
const SITE: usize = 3;
const SITE_ADDRESS: &str = "10.0.1.14";
const NETWORKS: [&str; 2] = ["front", "san"];

/// The computers. Clients run in the lab's hub. The daemons are dropped before their disks.
struct Rig {
    lab: Lab,
    disks: Vec<LoopDevice>,
    /// The folder of the operator's own CA. `None` if the daemons have only the options of the package.
    tls: Option<PathBuf>,
    /// The number of the active server.
    active: usize,
}

/// Runs the scenarios.
///
/// # Errors
/// One of them fails.
pub fn run(context: &Context) -> Result<String> {
    let tls = context.folder("certificates")?.join("tls");
    let mut rig = Rig::new(context, Some(tls))?;
    rig.set_up().with_context(|| rig.lab.logs())?;
    driver::run(&mut rig).with_context(|| format!("the CSI driver\n{}", rig.lab.logs()))?;
    plugin::run(&mut rig).with_context(|| format!("the Proxmox plugin\n{}", rig.lab.logs()))?;
    Ok("a power cut, schedules and a switch of sites, over TLS".to_owned())
}

/// Runs a command whose arguments have no spaces.
fn cli(daemon: &Ringfence, line: &str) -> Result<String> {
    daemon.cli_ok(&Vec::from_iter(line.split(' ')))
}

/// Creates a token for a driver.
fn token(daemon: &Ringfence, name: &str) -> Result<String> {
    let added = daemon.cli_json(&["token", "add", name, "--role", "volumes"])?;
    Ok(added["token"].as_str().context("a token")?.to_owned())
}

impl Rig {
    fn new(context: &Context, tls: Option<PathBuf>) -> Result<Self> {
        Ok(Self {
            lab: Lab::switched_off(context, "pool")?,
            disks: Vec::new(),
            tls,
            active: 0,
        })
    }

    fn active(&self) -> &Ringfence {
        &self.lab.computers[self.active]
    }

    fn site(&self) -> &Ringfence {
        &self.lab.computers[SITE]
    }

    fn ca_file(&self) -> PathBuf {
        self.tls.clone().unwrap_or_default().join("ca.pem")
    }

    /// Follows the page up to its first volume. `after` is called with each command that has run.
    fn follow_page(&mut self, after: impl Fn(&Self, &str) -> Result<()>) -> Result<()> {
        for (computer, host) in [HUB].into_iter().chain(NAMES).zip(10..) {
            let address = format!("10.0.1.{host}/24");
            self.lab
                .network
                .ip(computer, &["address", "add", &address, "dev", "front"])?;
        }
        let mut reader = Reader::default();
        for (name, server) in SERVERS.iter().zip(&self.lab.computers[..2]) {
            let disk = LoopDevice::create(&server.path("disk.img"), 2048)?;
            reader
                .own_names
                .push((disk_of(name), disk.path().display().to_string()));
            self.disks.push(disk);
        }
        let lines = page::steps(page::TEXT)?
            .into_iter()
            .flat_map(|step| step.lines);
        let lines = lines.take_while(|line| !line.command.contains("volume create"));
        for line in lines.filter(|line| SERVERS.contains(&line.computer)) {
            let command = line.command.to_owned();
            reader.follow(self, line)?;
            after(self, &command)?;
        }
        Ok(())
    }

    /// Follows the page with the operator's own CA, and adds the second site.
    fn set_up(&mut self) -> Result<()> {
        let tls = self.tls.as_ref().context("a CA")?.display().to_string();
        self.active().cli_ok(&["certificate", "init", &tls])?;
        let mut issue = vec!["certificate", "issue", &tls, "server", "--role", "server"];
        for address in [POOL_ADDRESS, "10.0.1.11", "10.0.1.12", SITE_ADDRESS] {
            issue.extend(["--address", address]);
        }
        self.active().cli_ok(&issue)?;
        self.follow_page(|_, _| Ok(()))?;
        self.start(SITE)?;
        self.site().add_device("disk", "2G")?;
        let printed = cli(
            self.site(),
            &format!("site invite near --advertise {SITE_ADDRESS}:3265"),
        )?;
        let invitation = printed
            .split_whitespace()
            .find(|it| it.starts_with("rfs1-"))
            .context("an invitation")?;
        self.lab.wait_until_well()?;
        cli(
            self.active(),
            &format!("site add far --invitation {invitation}"),
        )
        .map(drop)
    }

    /// Starts a daemon as the package does, and with the lines of the manual for the operator's own CA.
    fn start(&mut self, computer: usize) -> Result<()> {
        let lines = PACKAGED.lines().filter(|line| !line.starts_with('#'));
        let mut variables = Vec::from_iter(lines.filter_map(|line| line.split_once('=')));
        let files = self.tls.iter().flat_map(|tls| {
            [
                ("RINGFENCE_TLS_CERT", "server.pem"),
                ("RINGFENCE_TLS_KEY", "server.key"),
                ("RINGFENCE_TLS_CA", "ca.pem"),
            ]
            .map(|(variable, file)| (variable, tls.join(file).display().to_string()))
        });
        let files = Vec::from_iter(files);
        variables.extend(
            files
                .iter()
                .map(|(variable, file)| (*variable, file.as_str())),
        );
        variables.extend(self.tls.as_ref().map(|_| ("RINGFENCE_HTTP", "0.0.0.0")));
        variables.extend((computer == SITE).then_some(("RINGFENCE_PORTAL", SITE_ADDRESS)));
        self.lab.computers[computer].start_with(&[], &variables)
    }

    /// The active server falls silent, and closes no connection. This does not wait for the takeover.
    fn cut_power(&mut self) -> Result<()> {
        self.lab
            .network
            .plug(NAMES[self.active], &NETWORKS, false)?;
        self.lab.kill(self.active)?;
        self.active = self.lab.other_server(self.active);
        Ok(())
    }

    /// Starts the server that has lost power, and waits until all is well.
    fn restore_power(&mut self) -> Result<()> {
        self.lab.wait_until_serving(self.active)?;
        let server = self.lab.other_server(self.active);
        self.lab
            .network
            .ip(NAMES[server], &["address", "flush", "to", POOL_ADDRESS])?;
        self.lab.network.plug(NAMES[server], &NETWORKS, true)?;
        self.lab.computers[server].reboot()?;
        self.start(server)?;
        self.active = self.lab.wait_until_well()?.active;
        Ok(())
    }
}

impl Computers for Rig {
    fn run(&mut self, computer: &str, command: &str) -> Result<(bool, String)> {
        let number = NAMES
            .iter()
            .position(|it| *it == computer)
            .context("a server")?;
        let words: Vec<&str> = command.split_whitespace().collect();
        match &words[..] {
            ["apt", "install", _] => self.start(number).map(|()| (true, String::new())),
            ["ringfence", arguments @ ..] => {
                Ok((true, self.lab.computers[number].cli_ok(arguments)?))
            }
            _ => bail!("this test does not know the command {command}"),
        }
    }
}
