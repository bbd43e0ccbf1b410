//! Parts that are sick and not dead. With one of them, guests wait for seconds at most, and no healthy part is blamed.

pub mod cases;
mod load;
pub mod system_disk;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use random::Random;
use simulated_kernel::{Condition, File, Hardware, Link, note, sleep};

use crate::faults::{BrokenLinks, set_links};
use crate::forecast::{PROOF_AGE, survives_loss};
use crate::world::{Fault, Server, Site, World, eventually, items};

/// A sick part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness<'a> {
    /// This disk, such as `a2`, is so many times slower.
    Disk(&'a str, u32),
    /// The cable from this computer to the others loses so many percent of its packets.
    Cable(&'a str, u64),
    /// The state directory of this computer.
    SystemDisk(&'a str, Condition),
}

/// What a system disk may have.
pub const SYSTEM_DISK_FAULTS: [Condition; 3] =
    [Condition::Full, Condition::Failing, Condition::Hung];

impl<'a> Sickness<'a> {
    /// Any part of a site with local disks.
    pub fn choose(site: &'a Site, random: &mut Random) -> Self {
        let computers = Vec::from_iter(site.computers());
        let computer = &random.one_of(&computers).name;
        match random.below(3) {
            0 => Self::Disk(
                &random.one_of(&site.disks).name,
                random.within(10..=100) as u32,
            ),
            1 => Self::Cable(computer, random.within(5..=50)),
            _ => Self::SystemDisk(computer, *random.one_of(&SYSTEM_DISK_FAULTS)),
        }
    }

    /// It lasts as long as `meanwhile`.
    pub async fn during<T>(self, world: &World, meanwhile: impl Future<Output = T>) -> T {
        note(format_args!("a part is sick: {self:?}"));
        match self {
            Self::Disk(name, factor) => {
                let (_fault, file) = (world.fault(Fault::SlowDisk), file_of(world, name));
                file.set_condition(Condition::TimesSlower(factor));
                let result = meanwhile.await;
                file.set_condition(Condition::Sound);
                result
            }
            Self::Cable(name, percent) => {
                let _links = cable(world, name, Fault::LossyLink, Link::Lossy(percent));
                meanwhile.await
            }
            Self::SystemDisk(name, condition) => {
                let (_fault, host) = (world.fault(Fault::SystemDisk), &computer(world, name).host);
                host.set_system_disk(condition);
                let result = meanwhile.await;
                host.set_system_disk(Condition::Sound);
                result
            }
        }
    }

    /// As [`Self::during`]. No other disk may be detached or failed meanwhile. Returns how often this one was.
    pub async fn alone(
        self,
        world: &World,
        site: &Site,
        meanwhile: impl Future<Output = Result<()>>,
    ) -> Result<usize> {
        let before = blamed(site).await?;
        self.during(world, meanwhile).await?;
        let mut new = &blamed(site).await? - &before;
        // The file of a witness lies on its system disk, and fails with it.
        if let Self::SystemDisk(name, _) = self
            && site.witness.as_ref().is_some_and(|it| it.name == name)
        {
            new.retain(|(disks, _)| !disks.iter().any(|it| it.starts_with("witness")));
        }
        for (disks, event) in &new {
            let is_sick = |disk: &String| match self {
                Self::Disk(name, _) => disk == name,
                Self::Cable(name, _) => disk.starts_with(name),
                Self::SystemDisk(..) => false,
            };
            ensure!(
                disks.iter().any(is_sick),
                "a healthy disk was blamed for {self:?}: {event}"
            );
            ensure!(
                !event.contains("device-failed"),
                "{self:?} has failed a disk for good: {event}"
            );
        }
        Ok(new.len())
    }
}

/// One part is sick while the other faults pause. A pool that forecasts its survival must blame no other part.
pub async fn episode(world: &World, site: &Site, random: &mut Random) -> Result<()> {
    let (part, time) = (
        Sickness::choose(site, random),
        Duration::from_secs(random.within(5..30)),
    );
    sleep(PROOF_AGE).await;
    for computer in site.computers() {
        if survives_loss(site, computer).await.is_err() {
            part.during(world, sleep(time)).await;
            return Ok(());
        }
    }
    let lasting = async {
        sleep(time).await;
        Ok(())
    };
    part.alone(world, site, lasting).await.map(drop)
}

/// The events in which a server has detached or failed disks, with the names of those.
async fn blamed(site: &Site) -> Result<BTreeSet<(Vec<String>, String)>> {
    let mut all = BTreeSet::new();
    for server in &site.servers {
        let read = async || server.events("plex-detached,device-failed").await;
        for event in eventually("a server shows its events", read).await? {
            let names = items(&event["devices"]).chain([&event["device"]]);
            let time = event["time"].as_str().context("an event has no time")?;
            let what = format!(
                "{time} {} {} {}",
                event["event"], event["volume"], event["reason"]
            );
            all.insert((
                names
                    .filter_map(|it| Some(it.as_str()?.to_owned()))
                    .collect(),
                what,
            ));
        }
    }
    Ok(all)
}

fn computer<'a>(world: &'a World, name: &str) -> &'a Rc<Server> {
    let found = world.computers().find(|it| it.name == name);
    found.expect("the scripts name computers of their plans")
}

/// The file of a disk such as `a2`.
pub fn file_of(world: &World, disk: &str) -> File {
    let (server, number) = disk.split_at(disk.len() - 1);
    let file = computer(world, server)
        .host
        .file(&format!("/d{number}/disk"));
    file.expect("the scripts name disks of their plans")
}

/// Changes both directions between a computer and the others, in the first network. Guests keep their links.
fn cable(world: &World, name: &str, fault: Fault, link: Link) -> BrokenLinks {
    let own = computer(world, name).host.addresses()[0];
    let others = world
        .computers()
        .map(|it| it.host.addresses()[0])
        .filter(|it| *it != own);
    set_links(
        world,
        fault,
        link,
        others.flat_map(|it| [(own, it), (it, own)]).collect(),
    )
}

/// Puts the disks of each computer on hardware of one kind, so that a mirror may have two kinds.
pub fn choose_hardware(world: &World) {
    let random = &mut world.random();
    for computer in world.computers() {
        let kind = *random.one_of(&[
            Hardware::Fast,
            Hardware::Fast,
            Hardware::Ssd,
            Hardware::HardDisk,
        ]);
        note(format_args!("the disks of {} are {kind:?}", computer.name));
        let files = (1..=4).filter_map(|number| computer.host.file(&format!("/d{number}/disk")));
        files.for_each(|file| file.set_hardware(kind));
    }
}
