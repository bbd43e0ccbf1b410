//! Two sites replicate and change their roles while one runs a released version. Then that one is upgraded.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use initiator::{Config, Session};
use scsi::Lun;
use serde_json::{Value, json};
use tools::daemon::TARGET_NAME;

use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};
use crate::wait::{QUICKLY, poll};

/// The last release, and the first version with replication.
const RELEASED: [&str; 2] = [crate::released::LAST, "6677d630"];
const VM: &str = "iqn.2026-11.com.example:vm1";
const LIMIT: Duration = Duration::from_secs(120);
/// Each turn writes its own chunk of each volume.
const STRIDE_BLOCKS: u64 = 1024;

/// The scenario, with each released version first as the site that creates the group, and then as the other one.
///
/// # Errors
/// A command fails, or a site lacks a write or a recovery point.
pub fn run(context: &Context) -> Result<String> {
    for commit in RELEASED {
        run_from(context, commit)?;
    }
    Ok(format!(
        "sites of {} send, receive and are upgraded",
        RELEASED.join(" and ")
    ))
}

fn run_from(context: &Context, commit: &str) -> Result<()> {
    let (released, present) = (crate::released::binary(commit)?, context.ringfence()?);
    for old in 0..2 {
        let mut sites = Sites {
            daemons: Vec::new(),
            addresses: loopback_portals(4)?,
            turns: 0,
        };
        for number in 0..2 {
            let binary = if number == old {
                released.as_path()
            } else {
                present
            };
            let folder = context.folder(&format!("sites-{commit}-{old}-{number}"))?;
            let mut daemon = Ringfence::new(binary, &folder, vec![sites.addresses[number]])?;
            daemon.start()?;
            daemon.add_device("d1", "2G")?;
            sites.daemons.push(daemon);
        }
        let result = sites.run(old, present);
        result.with_context(|| format!("site {old} began with {commit}; turn {}", sites.turns))?;
    }
    Ok(())
}

struct Sites {
    daemons: Vec<Ringfence>,
    /// The portals of both sites, and then their ports for each other.
    addresses: Vec<SocketAddr>,
    /// How often the guest has written.
    turns: u8,
}

impl Sites {
    fn run(&mut self, old: usize, present: &Path) -> Result<()> {
        self.create_group()?;
        self.switch_there_and_back()?;
        for (from, to) in [(0, 1), (1, 0)] {
            self.cli(from, "replica sync web")?;
            self.cli(to, &format!("replica promote web --force --members {VM}"))?;
            self.use_volumes(to)?;
            self.cli(from, "replica rejoin web")?;
        }
        self.cli(0, "replica sync web")?;

        let before = self.received_points()?;
        let daemon = &mut self.daemons[old];
        ensure!(daemon.terminate()? == 0, "it does not stop in order");
        daemon.use_binary(present);
        daemon.start()?;
        self.use_volumes(0)?;
        poll("the receiver's port", LIMIT, QUICKLY, || {
            Ok(std::net::TcpStream::connect(self.addresses[3])?)
        })?;
        self.cli(0, "replica sync web")?;
        let after = self.received_points()?;
        ensure!(
            after.starts_with(&before),
            "the points were {before:?}, and are {after:?}"
        );
        self.switch_there_and_back()
    }

    /// Runs a command, and returns its result. Any lines before that are its progress.
    fn cli(&self, site: usize, line: &str) -> Result<Value> {
        let text = self.daemons[site].cli_ok(&Vec::from_iter(line.split(' ').chain(["--json"])))?;
        let values = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
        Ok(values.last().context("a result")??)
    }

    fn create_group(&mut self) -> Result<()> {
        let invited = self.cli(1, &format!("site invite a --listen {}", self.addresses[3]))?;
        let invitation = invited["invitation"].as_str().context("an invitation")?;
        self.cli(
            0,
            &format!(
                "site add b --listen {} --invitation {invitation}",
                self.addresses[2]
            ),
        )?;
        for (name, option) in [("thick", ""), ("thin", " --thin")] {
            self.cli(0, &format!("volume create {name} --size 16M{option}"))?;
            self.cli(0, &format!("grant {name} {VM} rw"))?;
        }
        self.cli(0, "replica create thick,thin --to b --name web --every 1d")?;
        self.use_volumes(0)
    }

    fn switch_there_and_back(&mut self) -> Result<()> {
        for (from, to) in [(0, 1), (1, 0)] {
            let group = self.cli(from, "replica switch web")?;
            ensure!(group["role"] == "replica", "{group}");
            self.use_volumes(to)?;
        }
        Ok(())
    }

    fn received_points(&self) -> Result<Vec<Value>> {
        let group = self.cli(1, "replica show web")?;
        group["points"].as_array().cloned().context("the points")
    }

    /// Checks the blocks of all earlier turns, and writes those of this one.
    fn use_volumes(&mut self, site: usize) -> Result<()> {
        let kind = iscsi::initiator::Session::Normal {
            target_name: TARGET_NAME.to_owned(),
        };
        let config = Config::new(VM.to_owned(), [0x80, 0, 0, 0, 0, 1], kind);
        let mut session = Session::connect(self.addresses[site], config)?;
        for number in 0..2 {
            let lun = Lun::new(number).context("a LUN")?;
            // A volume is not ready during a rollback, or until a site that has started has asked the other one.
            poll("the volume", LIMIT, QUICKLY, || {
                Ok(session.read(lun, 0, 8, 512)?)
            })?;
            for turn in 0..self.turns {
                let data = session.read(lun, u64::from(turn) * STRIDE_BLOCKS, 8, 512)?;
                ensure!(
                    data[..] == [turn + 1; 4096],
                    "LUN {number} at site {site} lacks turn {turn}"
                );
            }
            let data = vec![self.turns + 1; 4096];
            session.write(
                lun,
                u64::from(self.turns) * STRIDE_BLOCKS,
                data.into(),
                512,
                false,
            )?;
        }
        session.logout()?;
        self.turns += 1;
        self.daemons[site].becomes("the logout", LIMIT, &["session", "list"], |it| {
            *it == json!([])
        })
    }
}
