//! Follows `docs/operators/start.md` twice with real daemons in network namespaces: on the command line, and in the browser.
//!
//! The `ringfence` commands run as written, on loop devices. For each command that needs a Debian of its own, this test does the
//! equivalent, and it fails on any other. The step `servers-installed` runs those as written too.

mod browser;
mod guests;
pub mod page;
pub mod reader;

use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use self::guests::Guest;
use self::page::{DISK_MIB, GUESTS, SERVERS, Step, WORKSTATION, disk_of};
use self::reader::{Computers, Reader};
use super::lab::Lab;
use crate::context::Context;
use crate::page::browser::Browser;
use crate::shared_disks::network::HUB;
use crate::vm::network::enter;
use crate::wait::{QUICKLY, poll};
use tools::loops::LoopDevice;

/// The options with which the package starts the daemon.
pub(super) const PACKAGED: &str = include_str!("../../../../../packaging/ringfence.env");

/// The page's computers. The daemons are dropped before their disks.
struct Namespaces {
    lab: Lab,
    guests: BTreeMap<&'static str, Guest>,
    disks: Vec<LoopDevice>,
}

/// Follows the page both ways.
///
/// # Errors
/// A command or a label of the page is unknown, or does not do what the page says.
pub fn run(context: &Context) -> Result<String> {
    let steps = page::steps(page::TEXT)?;
    let mut counts = Vec::new();
    for (name, in_browser) in [("shell", false), ("browser", true)] {
        let mut computers = Namespaces::create(context, name)?;
        // The walk may move its thread into another network namespace.
        let walk = || computers.walk(context, &steps, in_browser);
        let walked = std::thread::scope(|scope| scope.spawn(walk).join());
        let walked = walked.ok().context("the walk panicked")?;
        counts.push(walked.with_context(|| format!("{name}\n{}", computers.lab.logs()))?);
    }
    Ok(counts.join("; "))
}

impl Namespaces {
    fn create(context: &Context, name: &str) -> Result<Self> {
        let lab = Lab::switched_off(context, name)?;
        for (computer, host) in [HUB].into_iter().chain(SERVERS).zip(10..) {
            let address = format!("10.0.1.{host}/24");
            lab.network
                .ip(computer, &["address", "add", &address, "dev", "front"])?;
        }
        let disks = lab.computers[..2]
            .iter()
            .map(|server| LoopDevice::create(&server.path("disk.img"), DISK_MIB));
        Ok(Namespaces {
            disks: disks.collect::<Result<_>>()?,
            guests: GUESTS.map(|name| (name, Guest::new(name))).into(),
            lab,
        })
    }

    fn walk(&mut self, context: &Context, steps: &[Step], in_browser: bool) -> Result<String> {
        let mut reader = Reader::default();
        for (server, disk) in SERVERS.iter().zip(&self.disks) {
            let own = disk.path().display().to_string();
            reader.own_names.push((disk_of(server), own));
        }
        let chromium = in_browser
            .then(|| self.start_browser(context))
            .transpose()?;
        let mut gestures = 0;
        for step in steps {
            if chromium.is_none() || !step.is_either {
                for line in &step.lines {
                    reader.follow(self, *line)?;
                }
            }
            let Some(chromium) = &chromium else { continue };
            for gesture in &step.gestures {
                browser::perform(chromium, *gesture, &mut reader, self)?;
                gestures += 1;
                chromium.save_picture(&format!("start-{gestures:02}"))?;
            }
        }
        // The page ends where it began: `a` is active, and each server has a copy.
        self.lab.wait_until_serving(0)?;
        self.lab.check_placement(self.lab.wait_until_well()?)?;
        let commands = reader.printed.len();
        Ok(format!(
            "{commands} commands and {gestures} steps in the browser"
        ))
    }

    /// The browser runs in the network of `a`, where the page's tunnel ends.
    fn start_browser(&self, context: &Context) -> Result<Browser> {
        let namespace = self.lab.network.of_server(SERVERS[0]);
        enter(&File::open(format!("/run/netns/{namespace}"))?)?;
        let limit = Duration::from_secs(30);
        poll("the IPv6 addresses", limit, QUICKLY, addresses_are_final)?;
        let browser = Browser::start(&context.folder("chromium")?)?;
        browser.look(1280, 900, false)?;
        Ok(browser)
    }

    fn start_as_packaged(&mut self, number: usize) -> Result<()> {
        let lines = PACKAGED.lines().filter(|line| !line.starts_with('#'));
        let variables = Vec::from_iter(lines.filter_map(|line| line.split_once('=')));
        self.lab.computers[number].start_with(&[], &variables)
    }
}

/// A new interface gets its link-local address after a second or two. Chromium then cancels its requests.
fn addresses_are_final() -> Result<()> {
    let count = |line: &str| {
        let mut ip = tools::process::command("ip", line.split(' '));
        tools::process::run(&mut ip).map(|text| text.lines().count())
    };
    let interfaces = count("-o link show up type veth")?;
    let ready = count("-o -6 address show scope link -tentative")?;
    ensure!(ready >= interfaces, "{ready} of {interfaces} are ready");
    Ok(())
}

impl Computers for Namespaces {
    fn run(&mut self, computer: &str, command: &str) -> Result<(bool, String)> {
        if let Some(guest) = self.guests.get_mut(computer) {
            return self.lab.network.as_guest(|| guest.run(command));
        }
        let words: Vec<&str> = command.split_whitespace().collect();
        match (SERVERS.iter().position(|it| *it == computer), &words[..]) {
            (Some(number), ["ringfence", arguments @ ..]) => {
                let finished = self.lab.computers[number].cli_finish(arguments)?;
                return Ok((finished.code == 0, finished.text()));
            }
            (
                Some(number),
                ["apt", "install", "./ringfence_*.deb"] | ["systemctl", "start", "ringfence"],
            ) => {
                self.start_as_packaged(number)?;
            }
            (Some(number), ["systemctl", "stop", "ringfence"]) => self.lab.shut_down(number)?,
            (None, ["ssh", "-L", "3263:localhost:3263", "a"]) => ensure!(computer == WORKSTATION),
            _ => bail!("this test neither runs nor knows the command on {computer}: {command}"),
        }
        Ok((true, String::new()))
    }
}
