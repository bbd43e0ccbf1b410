//! Durable writes to mirrors whose files are in memory. No disk takes any time, so the rates show what the processors can do.

use std::path::Path;

use anyhow::Result;
use e2e::targets::ringfence::Ringfence;
use e2e::targets::{Target, loopback_portals};

use super::pool::{Link, Pool};
use super::{LONG_WRITES, SPARE_MIB, VOLUME_MIB, WRITES, WRITES_32};
use crate::load::{self, Subject};
use crate::pinned::{self, Client};
use crate::plan::Plan;
use crate::session::Pattern;
use crate::spdk::{Disk, Spdk};
use crate::table::{Bar, Row};
use crate::volumes::create_volume;

pub(super) const WORKLOADS: [(&str, Pattern); 3] = [
    ("4 KiB writes, depth 1", WRITES),
    ("4 KiB writes, depth 32", WRITES_32),
    ("256 KiB writes, depth 8", LONG_WRITES),
];
const DEVICE_MIB: u64 = VOLUME_MIB + SPARE_MIB;
/// SPDK's RAID-1 has no checksums.
const NO_CHECKSUMS: &[&str] = &["--no-checksums"];

/// A local mirror and two servers, each compared with the same on the release `commit`.
///
/// # Errors
/// When a daemon does not start or refuses a command.
pub fn beside_release(
    memory: &Path,
    [ours, released]: [&Path; 2],
    commit: &str,
    plan: &Plan,
) -> Result<Vec<Row>> {
    let mirror = |name: &str, binary| -> Result<(Ringfence, Subject)> {
        let mut daemon = Ringfence::new(binary, &memory.join(name), loopback_portals(1)?)?;
        daemon.start()?;
        for device in ["a", "b"] {
            daemon.add_device(device, &format!("{DEVICE_MIB}M"))?;
        }
        let volume = filled(
            &daemon,
            &[&["--mirrors", "2", "--writes", "durable"], NO_CHECKSUMS].concat(),
        )?;
        Ok((daemon, volume))
    };
    let servers = |name: &str, binary| -> Result<(Pool, Subject)> {
        let pool = Pool::start(&memory.join(name), binary, Link::Encrypted, DEVICE_MIB)?;
        let volume = filled(pool.active(), NO_CHECKSUMS)?;
        Ok((pool, volume))
    };
    let compare = |kind: &str, ours: &Subject, theirs: &Subject| {
        rows(
            kind,
            commit,
            Bar::NotClearlyWorse,
            plan,
            |it| rate(ours, it, plan),
            |it| rate(theirs, it, plan),
        )
    };
    let mirrors = [
        mirror("mirror", ours)?,
        mirror("released-mirror", released)?,
    ];
    let mut all = compare("a local mirror in memory", &mirrors[0].1, &mirrors[1].1)?;
    drop(mirrors);
    let pools = [
        servers("servers", ours)?,
        servers("released-servers", released)?,
    ];
    all.extend(compare("two servers in memory", &pools[0].1, &pools[1].1)?);
    Ok(all)
}

/// Two servers, compared with SPDK's RAID-1: the default volume, and one with as little protection as SPDK gives. Each
/// product has one processor for both its ends.
///
/// # Errors
/// When a target does not start or refuses a command.
pub fn beside_spdk(memory: &Path, binary: &Path, programs: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let files = ["near.img", "far.img"].map(|name| memory.join(name));
    for file in &files {
        std::fs::File::create(file)?.set_len(DEVICE_MIB << 20)?;
    }
    let spdk = Spdk::raid1(
        &memory.join("spdk"),
        programs,
        files.each_ref().map(|it| Disk::Aio(it)),
    )?;
    let theirs = spdk.subject(0);
    spdk.running(|| load::fill(&theirs, 256 << 10, 8, VOLUME_MIB << 20))?;
    let their_rate = |pattern| spdk.running(|| rate(&theirs, pattern, plan));
    let mut all = Vec::new();
    for (kind, link, options) in [
        ("the default volume", Link::Encrypted, &[][..]),
        (
            "no checksums or encryption",
            Link::Unencrypted,
            NO_CHECKSUMS,
        ),
    ] {
        let folder = tempfile::tempdir_in(memory)?;
        let pool = Pool::start(folder.path(), binary, link, DEVICE_MIB)?;
        let ours = filled(pool.active(), options)?;
        pinned::bind(pool.active(), 1)?;
        pinned::bind(pool.standby(), 1)?;
        let our_rate = |pattern| {
            let _client = Client::pin()?;
            rate(&ours, pattern, plan)
        };
        let bar = Bar::RatioAtLeast(1.0);
        all.extend(rows(
            kind,
            "SPDK's RAID-1",
            bar,
            plan,
            our_rate,
            their_rate,
        )?);
    }
    Ok(all)
}

fn filled(daemon: &Ringfence, options: &[&str]) -> Result<Subject> {
    let volume = create_volume(daemon, "bench", VOLUME_MIB, options)?;
    load::fill(&volume, 256 << 10, 8, VOLUME_MIB << 20).map(|()| volume)
}

fn rate(subject: &Subject, pattern: Pattern, plan: &Plan) -> Result<f64> {
    Ok(load::run(subject, pattern, 1, plan.run)?.per_second)
}

fn rows(
    kind: &str,
    peer: &str,
    bar: Bar,
    plan: &Plan,
    ours: impl Fn(Pattern) -> Result<f64>,
    theirs: impl Fn(Pattern) -> Result<f64>,
) -> Result<Vec<Row>> {
    let named = WORKLOADS.map(|(name, pattern)| (format!("{kind}, {name}, IOPS"), pattern));
    let wanted = named.into_iter().filter(|(name, _)| plan.wants(name));
    wanted
        .map(|(name, pattern)| plan.compare(&name, peer, bar, || ours(pattern), || theirs(pattern)))
        .collect()
}
