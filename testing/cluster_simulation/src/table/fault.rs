//! The columns of the table.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use simulated_kernel::{Condition, Host, Link, note, sleep};

use super::rack::Rack;
use crate::faults::{BrokenLinks, set_links};
use crate::sick::Sickness;
use crate::world::{Fault, eventually, items};

/// Half the round trip of an overloaded standby.
const SLOW: Duration = Duration::from_millis(350);
/// A part is sick for at least this long, so that the pool must notice.
const SICK_FOR: Duration = Duration::from_secs(10);

/// What is lost. The server `a` is active at the beginning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    Computer(&'static str),
    Disk(&'static str),
    /// The cable of this computer.
    Cable(&'static str),
    /// A part that still answers.
    Sick(Sickness<'static>),
}

pub const LOSSES: &[(&str, Loss)] = &[
    ("active", Loss::Computer("a")),
    ("standby", Loss::Computer("b")),
    ("witness", Loss::Computer("c")),
    ("disk-a1", Loss::Disk("a1")),
    ("disk-a2", Loss::Disk("a2")),
    ("disk-b1", Loss::Disk("b1")),
    ("active-cable", Loss::Cable("a")),
    ("standby-cable", Loss::Cable("b")),
    ("slow-a2", Loss::Sick(Sickness::Disk("a2", 30))),
    ("slow-b1", Loss::Sick(Sickness::Disk("b1", 100))),
    ("active-lossy", Loss::Sick(Sickness::Cable("a", 35))),
    ("standby-lossy", Loss::Sick(Sickness::Cable("b", 25))),
    ("witness-lossy", Loss::Sick(Sickness::Cable("c", 50))),
    (
        "active-system-disk",
        Loss::Sick(Sickness::SystemDisk("a", Condition::Hung)),
    ),
    (
        "standby-system-disk",
        Loss::Sick(Sickness::SystemDisk("b", Condition::Failing)),
    ),
    (
        "witness-system-disk",
        Loss::Sick(Sickness::SystemDisk("c", Condition::Full)),
    ),
];

impl Loss {
    /// The fault lasts as long as `meanwhile`, and is repaired then. With `may_detach`, a command takes healthy disks out.
    pub async fn during(
        self,
        rack: &Rack,
        may_detach: bool,
        meanwhile: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        // Each arm would otherwise have its own copies, which overflow the stack of a test.
        let meanwhile = Box::pin(meanwhile);
        match self {
            Self::Computer(name) => {
                let _fault = rack.world.fault(Fault::PowerCut);
                rack.computer(name).cut_power();
                meanwhile.await?;
                rack.computer(name).start();
                Ok(())
            }
            Self::Cable(name) => {
                let others = rack
                    .world
                    .computers()
                    .filter(|it| it.name != name)
                    .map(|it| it.host.clone());
                let peers = Vec::from_iter(others.chain(rack.world.guest_hosts()));
                let _links = impair(rack, name, &peers, Fault::CutLink, Link::Cut);
                meanwhile.await
            }
            Self::Sick(part) => {
                let lasting = async {
                    sleep(SICK_FOR).await;
                    meanwhile.await
                };
                match may_detach {
                    true => part.during(&rack.world, lasting).await,
                    false => part
                        .alone(&rack.world, rack.site(), lasting)
                        .await
                        .map(drop),
                }
            }
            Self::Disk(name) => {
                let _fault = rack.world.fault(Fault::FailingDisk);
                note(format_args!("disk {name} fails"));
                rack.file(name).set_condition(Condition::Failing);
                meanwhile.await?;
                rack.file(name).set_condition(Condition::Sound);
                // A failure that the pool is just recording must not be overlooked.
                sleep(Duration::from_secs(1)).await;
                eventually("the disk is back", async || {
                    if items(&rack.ask("device-list").await?)
                        .any(|it| it["name"] == name && it["state"] == "failed")
                    {
                        rack.run(&format!("device online {name}")).await?;
                    }
                    Ok(())
                })
                .await
            }
        }
    }
}

/// The standby answers the active server after 0.7 s, until the result is dropped.
pub fn slow_standby(rack: &Rack) -> BrokenLinks {
    impair(
        rack,
        "b",
        std::slice::from_ref(&rack.computer("a").host),
        Fault::SlowLink,
        Link::Slow(SLOW),
    )
}

/// Changes both directions of a computer's links in the first network.
fn impair(rack: &Rack, name: &str, peers: &[Host], fault: Fault, link: Link) -> BrokenLinks {
    let own = rack.computer(name).host.addresses()[0];
    let links = peers
        .iter()
        .map(|it| it.addresses()[0])
        .flat_map(|it| [(own, it), (it, own)]);
    set_links(&rack.world, fault, link, links.collect())
}

/// The first sector of each header of the configuration or of keys on the witness. `docs/on-disk-format.md` has its fields.
fn headers(rack: &Rack) -> impl Iterator<Item = Vec<u8>> {
    let file = rack
        .computer("c")
        .host
        .file("/var/lib/ringfence/pool-witness.disk");
    let sectors = file.into_iter().flat_map(|file| {
        file.used_sectors()
            .into_iter()
            .map(move |at| file.read(at, 512))
    });
    sectors.filter(|it| it.starts_with(b"RINGFPS\0"))
}

/// Whether the configuration has four voters, because a vote is moving to another disk of its server.
pub fn is_vote_moving(rack: &Rack) -> bool {
    headers(rack).any(|it| it[32..36] == *b"CONF" && it[96] == 4)
}

/// Counts the commits as they reach the witness, up to the one with the number `last`.
pub async fn count_commits(rack: &Rack, last: u32) -> Result<()> {
    // The identity of the store, and the number of its commit.
    let commits = || headers(rack).map(|it| [&it[16..32], &it[48..56]].concat());
    let (mut seen, count) = (BTreeSet::from_iter(commits()), &rack.world.commits);
    ensure!(!seen.is_empty(), "the witness has no header");
    while count.get() < last {
        rack.computer("c").host.after_disk_operations(1).await;
        let before = seen.len();
        seen.extend(commits());
        count.set(count.get() + u32::from(seen.len() > before));
    }
    Ok(())
}
