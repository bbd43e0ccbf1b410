//! Clusters of three guests that share volumes, on a network of their own: nodes that are cut off, stopped or killed are
//! fenced, and records on the volumes prove that nothing of theirs came after.

pub(crate) mod certificates;
mod domain;
pub(crate) mod files;
mod gfs2;
mod lab;
mod node;
mod pacemaker;
mod records;
mod sites;
mod storage;
mod story;
mod tools;
mod watch;

use std::time::Instant;

use anyhow::{Result, ensure};

use lab::Cluster;
use pacemaker::Agent;
pub(crate) use pacemaker::cache_metadata;
use storage::Kind;

use crate::context::Context;

/// Name, what it shows, and the scenario; each has guests of its own.
type Scenario = (&'static str, &'static str, fn(&mut Cluster) -> Result<()>);

/// The storage of a scenario, by the first word of its name.
fn kind_of(name: &str) -> Kind {
    match name.split('-').next() {
        Some("takeover") => Kind::SharedDisks,
        Some("servers") => Kind::Servers,
        Some("sites") => Kind::Sites,
        _ => Kind::Daemon,
    }
}

const SCENARIOS: &[Scenario] = &[
    (
        "pacemaker-fence-scsi",
        "Pacemaker with fence_scsi: a node cut off, one killed, one paused",
        |cluster| pacemaker::run(cluster, Agent::Scsi),
    ),
    (
        "pacemaker-fence-ringfence",
        "Pacemaker with fence_ringfence: a node cut off, one killed, one paused",
        |cluster| pacemaker::run(cluster, Agent::Ringfence),
    ),
    (
        "gfs2",
        "the same with GFS2 mounted on all nodes, one killed, one paused: the others recover, and it is clean",
        gfs2::run,
    ),
    (
        "gfs2-clone",
        "a snapshot of GFS2 under load: its clone has every durable file, and is clean after journal replay",
        gfs2::run_clone,
    ),
    (
        "node",
        "ringfence node alone: a node cut off, one killed, one paused",
        node::run,
    ),
    (
        "takeover-fence-scsi",
        "Pacemaker with fence_scsi, while servers take over from each other",
        |cluster| pacemaker::run(cluster, Agent::Scsi),
    ),
    (
        "takeover-fence-ringfence",
        "Pacemaker with fence_ringfence, while servers take over from each other",
        |cluster| pacemaker::run(cluster, Agent::Ringfence),
    ),
    (
        "takeover-node",
        "ringfence node alone, while servers take over from each other",
        node::run,
    ),
    (
        "sites-fence-scsi",
        "Pacemaker with fence_scsi moves to a second site and back, and then fences a node",
        sites::run,
    ),
    (
        "servers-fence-scsi",
        "Pacemaker with fence_scsi on two servers and a witness, while the servers lose power in turn",
        |cluster| pacemaker::run(cluster, Agent::Scsi),
    ),
];

/// The names of the scenarios.
pub fn names() -> impl Iterator<Item = &'static str> {
    SCENARIOS.iter().map(|(name, _, _)| *name)
}

/// Runs the scenarios with these names, each with guests and a daemon of its own.
///
/// # Errors
/// When one fails; the others are run all the same. The folder of each has the logs.
pub fn run(context: &Context, only: &[String]) -> Result<()> {
    let mut failed = Vec::new();
    for (name, about, scenario) in SCENARIOS {
        if !only.iter().any(|wanted| wanted == name) {
            continue;
        }
        println!("...... {name}: {about}");
        let start = Instant::now();
        let result = Cluster::start(context, name, kind_of(name))
            .and_then(|mut cluster| scenario(&mut cluster).inspect_err(|_| cluster.gather_logs()));
        let seconds = start.elapsed().as_secs_f32();
        match result {
            Ok(()) => println!("ok     {name} {seconds:.0} s"),
            Err(error) => {
                println!("FAILED {name} {seconds:.0} s\n{error:#}");
                failed.push(*name);
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}
