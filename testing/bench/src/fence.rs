//! How fast a guest is fenced on very many volumes: `ringfence fence` beside loops on tgt and SPDK. fence_scsi sends PREEMPT AND
//! ABORT, which neither implements. The loops send PREEMPT, which is less work, and neither peer makes it durable.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use initiator::{Config, ReservationType, Session};
use scsi::Lun;
use serde_json::json;

use super::control::Control;
use super::plan::Plan;
use super::reservations::{SPDK, TGT};
use super::spdk::{Disk, LUNS_OF_A_TARGET, Spdk};
use super::table::{Bar, Row, grouped};
use super::volumes::add_direct_device;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::tgt::Tgt;
use e2e::targets::{Target, loopback_portals};
use tools::process::run;

const TYPE: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;
const SURVIVOR: (&str, u64) = ("iqn.2026-11.dev.ringfence:survivor", 0xa1);
const VICTIM: (&str, u64) = ("iqn.2026-11.dev.ringfence:victim", 0xb2);
const DEVICES: [&str; 3] = ["d1", "d2", "d3"];

/// Arguments of the one command of the loop, as fence_scsi runs sg_persist.
#[derive(clap::Args)]
pub struct Once {
    portal: SocketAddr,
    target: String,
    lun: u16,
}

/// Logs in as the survivor, registers its key and preempts the victim's: one process a volume.
///
/// # Errors
/// When the target refuses.
pub fn once(arguments: &Once) -> Result<()> {
    let lun = lun(arguments.lun.into())?;
    let mut session = login(arguments.portal, &arguments.target, SURVIVOR.0, 2)?;
    session.clear_unit_attentions(lun)?;
    session.register_and_ignore(lun, SURVIVOR.1, false)?;
    session.preempt(lun, SURVIVOR.1, VICTIM.1, TYPE)?;
    session.logout()?;
    Ok(())
}

/// Sessions of one initiator are separate if their `qualifier` differs.
pub fn login(portal: SocketAddr, target: &str, name: &str, qualifier: u8) -> Result<Session> {
    let kind = iscsi::initiator::Session::Normal {
        target_name: target.to_owned(),
    };
    let config = Config::new(name, [0x80, 0, 0, 0, 0, qualifier], kind);
    Ok(Session::connect(portal, config)?)
}

/// Two rows for each number of volumes: beside the fastest loop, and beside a loop that starts a process for each volume.
///
/// # Errors
/// When a target refuses.
pub fn measure(
    folder: &Path,
    binary: &Path,
    spdk: Option<&Path>,
    numbers: &[u16],
    plan: &Plan,
) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for &number in numbers {
        let plural = if number == 1 { "" } else { "s" };
        let measure = format!(
            "{} volume{plural}, volumes per second",
            grouped(number.into())
        );
        eprintln!("{measure}");
        let rates = rates(&folder.join(number.to_string()), binary, spdk, number, plan)?;
        let fastest = Row::beside_fastest(
            &measure,
            &rates[0],
            [TGT, SPDK].into_iter().zip(&rates[2..]),
        );
        let processes = Row::beside(
            &measure,
            &rates[0],
            "tgt, not durable, a process per volume",
            &rates[1],
        );
        rows.extend(match number {
            1000 => [
                fastest.with_bar(Bar::AtLeast(1000.0)),
                processes.with_bar(Bar::RatioAtLeast(10.0)),
            ],
            _ => [fastest, processes],
        });
    }
    Ok(rows)
}

/// Volumes per second of ringfence, of tgt with a process for each volume, of tgt with an open session, and of SPDK.
fn rates(
    folder: &Path,
    binary: &Path,
    spdk: Option<&Path>,
    number: u16,
    plan: &Plan,
) -> Result<Vec<Vec<f64>>> {
    let (daemon, our_luns) = ringfence(&folder.join("ringfence"), binary, number)?;
    let mut tgt = Tgt::new(&folder.join("tgt"), loopback_portals(1)?)?.with_io_threads(1);
    tgt.start()?;
    let tgt_luns =
        (0..number).map(|index| lun(tgt.create_volume(&format!("v{index}"), 1, 512)?.into()));
    let tgt_luns = tgt_luns.collect::<Result<_>>()?;
    let disks = vec![Disk::Null; number.into()];
    let spdk = spdk.map(|programs| Spdk::iscsi(&folder.join("spdk"), programs, &disks));
    let spdk = spdk.transpose()?;

    let mut ours = [Pair::new(daemon.portals()[0], daemon.name(), our_luns, 1)?];
    let mut on_tgt = [Pair::new(tgt.portals()[0], tgt.name(), tgt_luns, 1)?];
    let mut on_spdk = Vec::new();
    if let Some(spdk) = &spdk {
        for (target, disks) in disks.chunks(LUNS_OF_A_TARGET).enumerate() {
            let luns = (0..disks.len() as u64).map(lun).collect::<Result<_>>()?;
            on_spdk.push(
                spdk.running(|| Pair::new(spdk.portal, &spdk.subject(target).name, luns, 1))?,
            );
        }
    }
    let program = std::env::current_exe()?;
    plan.in_turn(3 + usize::from(spdk.is_some()), |side| {
        match (side, &spdk) {
            (0, _) => rate_of_ringfence(&daemon, &mut ours),
            (1, _) => rate(&mut on_tgt, |pair| {
                pair.luns.iter().try_for_each(|lun| {
                    let mut once = std::process::Command::new(&program);
                    once.arg("fence-once").arg(tgt.portals()[0].to_string());
                    run(once.arg(tgt.name()).arg(lun.number().to_string())).map(drop)
                })
            }),
            (3, Some(spdk)) => spdk.running(|| rate(&mut on_spdk, Pair::preempt)),
            _ => rate(&mut on_tgt, Pair::preempt),
        }
    })
}

/// The time of a fence on 1,000 volumes, compared with the release `commit`.
///
/// # Errors
/// When a daemon refuses.
pub fn beside_release(
    folder: &Path,
    binaries: [&Path; 2],
    commit: &str,
    plan: &Plan,
) -> Result<Option<Row>> {
    let number = u16::try_from(plan.scaled(1000))?;
    let measure = format!("a fence on {} volumes, ms", grouped(number.into()));
    if !plan.wants(&measure) {
        return Ok(None);
    }
    eprintln!("{measure}");
    let mut sides = Vec::new();
    for (binary, name) in binaries.into_iter().zip(["fence", "released-fence"]) {
        let (daemon, luns) = ringfence(&folder.join(name), binary, number)?;
        sides.push((
            [Pair::new(daemon.portals()[0], daemon.name(), luns, 1)?],
            daemon,
        ));
    }
    let times = plan.in_turn(2, |side| {
        let (pairs, daemon) = &mut sides[side];
        Ok(1000.0 * f64::from(number) / rate_of_ringfence(daemon, pairs)?)
    })?;
    Ok(Some(
        Row::beside(&measure, &times[0], commit, &times[1]).with_bar(Bar::RatioAtMost(1.2)),
    ))
}

fn rate_of_ringfence(daemon: &Ringfence, pairs: &mut [Pair]) -> Result<f64> {
    let rate = rate(pairs, |_| fence_victim(daemon))?;
    daemon.cli_ok(&["unfence", "d", "victim"]).map(|_| rate)
}

pub fn lun(number: u64) -> Result<Lun> {
    Lun::new(u16::try_from(number)?).context("a LUN below 16384")
}

/// Registers the victim, times `fence`, and checks that the victim is gone. Returns volumes per second.
fn rate(pairs: &mut [Pair], fence: impl FnMut(&mut Pair) -> Result<()>) -> Result<f64> {
    pairs.iter_mut().try_for_each(Pair::register_victim)?;
    // What was written before is not what is measured.
    rustix::fs::sync();
    let begun = Instant::now();
    pairs.iter_mut().try_for_each(fence)?;
    let seconds = begun.elapsed().as_secs_f64();
    pairs.iter_mut().try_for_each(Pair::check_gone)?;
    Ok(pairs.iter().map(|pair| pair.luns.len()).sum::<usize>() as f64 / seconds)
}

/// Two sessions, both registered on all volumes; the survivor holds the reservations.
pub struct Pair {
    survivor: Session,
    victim: Session,
    luns: Vec<Lun>,
}

impl Pair {
    pub fn new(portal: SocketAddr, target: &str, luns: Vec<Lun>, qualifier: u8) -> Result<Self> {
        let mut pair = Self {
            survivor: login(portal, target, SURVIVOR.0, qualifier)?,
            victim: login(portal, target, VICTIM.0, qualifier)?,
            luns,
        };
        for lun in pair.luns.clone() {
            pair.survivor.clear_unit_attentions(lun)?;
            pair.survivor.register_and_ignore(lun, SURVIVOR.1, false)?;
            pair.survivor.reserve(lun, SURVIVOR.1, TYPE)?;
        }
        Ok(pair)
    }

    /// The victim registers on all volumes.
    pub fn register_victim(&mut self) -> Result<()> {
        for lun in self.luns.clone() {
            self.victim.clear_unit_attentions(lun)?;
            self.victim.register_and_ignore(lun, VICTIM.1, false)?;
        }
        Ok(())
    }

    /// The survivor preempts the victim on one volume after the other.
    pub fn preempt(&mut self) -> Result<()> {
        for lun in &self.luns {
            self.survivor.preempt(*lun, SURVIVOR.1, VICTIM.1, TYPE)?;
        }
        Ok(())
    }

    /// The victim has no registration on any volume.
    pub fn check_gone(&mut self) -> Result<()> {
        for lun in self.luns.clone() {
            self.survivor.clear_unit_attentions(lun)?;
            let (_, keys) = self.survivor.read_keys(lun)?;
            ensure!(
                !keys.contains(&VICTIM.1),
                "{lun:?} still has the victim's key"
            );
        }
        Ok(())
    }
}

/// A daemon with so many volumes in one fence domain, and their LUNs.
fn ringfence(folder: &Path, binary: &Path, number: u16) -> Result<(Ringfence, Vec<Lun>)> {
    // The sessions answer no ping while the other targets are measured.
    let mut daemon = Ringfence::new(binary, folder, loopback_portals(1)?)?
        .with_arguments(&["--nop-interval", "0"]);
    daemon.start()?;
    for device in DEVICES {
        add_direct_device(&daemon, device, 16 << 10)?;
    }
    let mut control = Control::connect(&daemon)?;
    let luns = control.create_volumes(0..number.into())?;
    let luns = luns
        .into_iter()
        .map(|number| lun(number.into()))
        .collect::<Result<_>>()?;
    let names: Vec<String> = (0..number).map(|number| format!("v{number}")).collect();
    create_domain(&mut control, &names, DEVICES[0])?;
    Ok((daemon, luns))
}

/// Creates the fence domain `d`. Its members are the two initiators of a [`Pair`], and may write its volumes.
pub fn create_domain(control: &mut Control, volumes: &[String], quorum_device: &str) -> Result<()> {
    let create = json!({"op": "domain-create", "name": "d", "volumes": volumes,
                        "quorum": {"device": quorum_device}});
    control.ask(&create)?;
    for (member, initiator) in [("survivor", SURVIVOR.0), ("victim", VICTIM.0)] {
        control.ask(&json!({"op": "member-add", "domain": "d", "member": member,
                            "initiators": [initiator], "votes": 1}))?;
    }
    for name in volumes {
        control.ask(
            &json!({"op": "grant", "volume": name, "initiator": "domain:d",
                            "access": "rw"}),
        )?;
    }
    Ok(())
}

/// Runs `ringfence fence`, which must prove the fence on all volumes of the domain.
pub fn fence_victim(daemon: &Ringfence) -> Result<()> {
    let done = daemon.cli_json(&["fence", "d", "victim"])?;
    ensure!(
        done["proven"] == "reservation" && done["not_served"] == json!([]),
        "{done}"
    );
    Ok(())
}
