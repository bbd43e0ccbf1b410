//! A guest without a Linux of its own. For each command of the page, our initiator sends what that command would send.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use initiator::{Config, Error, Failover, ReservationType, Session};
use scsi::Lun;

use super::reader::CONFLICT;

const ISID: [u8; 6] = [0x80, 0, 0, 0, 0, 1];
/// Only a hang reaches it.
const PATIENCE: Duration = Duration::from_secs(60);

/// What a guest's commands have done so far.
pub struct Guest {
    initiator: String,
    /// The portal and the target that discovery has found.
    node: Option<(SocketAddr, String)>,
    session: Option<Failover>,
    /// Whether `$DISK` is set.
    has_variable: bool,
}

impl Guest {
    /// A guest that has not logged in.
    pub fn new(name: &str) -> Self {
        Guest {
            initiator: format!("iqn.2026-11.dev.ringfence.test:{name}"),
            node: None,
            session: None,
            has_variable: false,
        }
    }

    /// Returns whether the command has succeeded, and its output.
    ///
    /// # Errors
    /// The command is unknown, or comes too early.
    pub fn run(&mut self, command: &str) -> Result<(bool, String)> {
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            ["apt", "install", "open-iscsi", "sg3-utils"] => {}
            ["cat", "/etc/iscsi/initiatorname.iscsi"] => {
                return Ok((true, format!("InitiatorName={}", self.initiator)));
            }
            [
                "iscsiadm",
                "-m",
                "discovery",
                "-t",
                "sendtargets",
                "-p",
                address,
            ] => self.discover(address)?,
            ["iscsiadm", "-m", "node", "-p", address, "--login"] => self.log_in(address)?,
            ["DISK=$(realpath", "-e", path] => {
                let (portal, _) = self.node.as_ref().context("no target was discovered")?;
                let link = format!("/dev/disk/by-path/ip-{}:*-lun-0)", portal.ip());
                ensure!(path == link, "udev makes no such link");
                self.has_variable = true;
                return self.send(|session, lun| session.read_capacity(lun).map(drop));
            }
            ["sg_persist", "--out", action, ref options @ .., "$DISK"] => {
                return self.persist(action, options);
            }
            [
                "dd",
                "if=/dev/zero",
                "of=$DISK",
                "bs=4k",
                "count=1",
                "oflag=direct",
            ] => {
                return self
                    .send(|session, lun| session.write(lun, 0, vec![0; 4096].into(), 512, false));
            }
            _ => bail!("this test neither runs nor knows the command: {command}"),
        }
        Ok((true, String::new()))
    }

    fn discover(&mut self, address: &str) -> Result<()> {
        let portal = SocketAddr::new(address.parse()?, 3260);
        let targets = initiator::discover(portal, &self.initiator, ISID, None)?;
        let [target] = &targets[..] else {
            bail!("discovery finds {targets:?}");
        };
        let is_listed = target
            .portals
            .iter()
            .any(|(it, _)| *it == portal.to_string());
        ensure!(is_listed, "discovery finds {target:?}");
        self.node = Some((portal, target.name.clone()));
        Ok(())
    }

    fn log_in(&mut self, address: &str) -> Result<()> {
        let (portal, target_name) = self.node.clone().context("no target was discovered")?;
        ensure!(
            portal.ip().to_string() == address,
            "no target is at {address}"
        );
        let target = iscsi::initiator::Session::Normal { target_name };
        let config = Config::new(&self.initiator, ISID, target);
        let session = self
            .session
            .insert(Failover::new(vec![portal], config, PATIENCE));
        Ok(session.insist(Session::ping)?)
    }

    fn persist(&mut self, action: &str, options: &[&str]) -> Result<(bool, String)> {
        let (mut key, mut other_key, mut code) = (0, 0, 0);
        for option in options {
            match option.split_once('=') {
                Some(("--param-rk", value)) => key = u64::from_str_radix(value, 16)?,
                Some(("--param-sark", value)) => other_key = u64::from_str_radix(value, 16)?,
                Some(("--prout-type", value)) => code = value.parse()?,
                _ => bail!("this test does not know sg_persist {option}"),
            }
        }
        match (action, ReservationType::from_code(code)) {
            ("--register-ignore", None) => {
                self.send(|session, lun| session.register_and_ignore(lun, other_key, false))
            }
            ("--reserve", Some(kind)) => self.send(|session, lun| session.reserve(lun, key, kind)),
            ("--preempt-abort", Some(kind)) => {
                self.send(|session, lun| session.preempt_and_abort(lun, key, other_key, kind))
            }
            _ => bail!("this test does not know sg_persist {action} with type {code}"),
        }
    }

    fn send(
        &mut self,
        command: impl Fn(&mut Session, Lun) -> Result<(), Error>,
    ) -> Result<(bool, String)> {
        ensure!(self.has_variable, "$DISK is not set");
        let session = self
            .session
            .as_mut()
            .context("the guest has not logged in")?;
        let sent = session.insist(|session| {
            // A command that is merely slow must not be sent twice.
            session.set_timeout(PATIENCE);
            session.clear_unit_attentions(Lun::default())?;
            command(session, Lun::default())
        });
        Ok(match sent {
            Ok(()) => (true, String::new()),
            Err(error) if error.is_reservation_conflict() => (false, CONFLICT.to_owned()),
            Err(error) => (false, error.to_string()),
        })
    }
}
