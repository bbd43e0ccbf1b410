//! Guests as servers: the disks that they share are SCSI disks of their kernels, with two paths each. Whoever serves loses its
//! power, is paused or cut off, and the other one goes on; what the first had under way when it comes back does not land.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::guest::{Guest as Client, TARGET};
use crate::context::Context;
use crate::guests::multipath;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::vm::accelerator::{self, Accelerator};
use crate::vm::guest::{Guest, GuestDisk};
use crate::vm::network::{Network, Seat};
use tools::guest_image::Image;

/// The name of the scenario.
pub const NAME: &str = "shared";
const NAMES: [&str; 2] = ["one", "two"];
const CLI: &str = "ringfence --state /srv/state";
const DISKS: usize = 3;
/// Longer than another server waits before it takes over.
const AWAY: Duration = Duration::from_secs(10);
/// Whether this server serves.
const SERVES: &str = "ringfence --state /srv/state pool show";
const CLUE: &str = "ringfence --state /srv/state status; cat /run/daemon.log";

/// What happens to the computer that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    /// Nobody says goodbye. It starts again later, with nothing but what its disks know.
    PowerLoss,
    /// Its processors stand still, and go on.
    Pause,
    /// It reaches neither guests nor disks for a while.
    CutOff,
}

const BLOWS: [Blow; 3] = [Blow::PowerLoss, Blow::Pause, Blow::CutOff];

/// The servers, and what they share. Computers are dropped before their network.
struct Computers<'a> {
    servers: Vec<Guest>,
    image: &'a Image,
    accelerator: Accelerator,
    folder: PathBuf,
    program: GuestDisk,
    seats: Vec<Seat>,
    portals: Vec<SocketAddr>,
    paths: Vec<String>,
    storage: Ringfence,
    network: Network,
}

impl<'a> Computers<'a> {
    fn start(context: &Context, image: &'a Image) -> Result<Self> {
        let folder = context.folder("machines")?;
        let network = Network::create()?;
        network.forward()?;
        let portals = network.portals();
        let mut storage = Ringfence::new(context.ringfence()?, &folder.join("san"), portals)?
            .in_namespace(network.name());
        storage.start()?;
        storage.add_device("d1", "1G")?;
        for disk in 0..DISKS {
            let name = format!("disk{disk}");
            storage.cli_ok(&["volume", "create", &name, "--size", "128M"])?;
            storage.cli_ok(&["grant", &name, "*", "rw"])?;
        }
        let seats = [1, 2].map(|number| network.seat(number));
        let seats = seats.into_iter().collect::<Result<Vec<Seat>>>()?;
        let own = seats.iter().map(|seat| {
            let (address, _) = seat.addresses[0].split_once('/').context("an address")?;
            Ok(SocketAddr::new(address.parse()?, 3260))
        });
        let mut computers = Computers {
            servers: Vec::new(),
            accelerator: accelerator::choose(image, &folder),
            program: GuestDisk::program(context.ringfence()?, &folder)?,
            portals: own.collect::<Result<_>>()?,
            paths: Vec::new(),
            image,
            folder,
            seats,
            storage,
            network,
        };
        for number in 0..NAMES.len() {
            let server = computers.boot(number)?;
            computers.servers.push(server);
        }
        for (number, server) in computers.servers.iter_mut().enumerate() {
            computers.paths = prepare(server, computers.storage.portals())?;
            serve(server, NAMES[number], computers.portals[number])?;
        }
        let first = &mut computers.servers[0];
        for (number, path) in computers.paths.iter().enumerate() {
            first.ok(&format!("{CLI} device add san{number} {path}"))?;
        }
        first.ok(&format!(
            "{CLI} volume create v --size 16M --mirrors 2 && {CLI} grant v '*' rw"
        ))?;
        computers.join(1)?;
        computers.wait_until_well()?;
        Ok(computers)
    }

    fn boot(&self, number: usize) -> Result<Guest> {
        Guest::start(
            self.image,
            self.accelerator,
            &self.network,
            &self.seats[number],
            number as u8 + 1, // two
            &self.folder,
            std::slice::from_ref(&self.program),
        )
    }

    fn join(&mut self, number: usize) -> Result<()> {
        let join = format!("{CLI} pool join {}", self.paths.join(" "));
        self.servers[number].ok(&join).map(drop)
    }

    /// Waits until one serves and the other one would take over; gives the first.
    fn wait_until_well(&mut self) -> Result<usize> {
        let is_ready = format!("[ $({CLI} head list | grep -c 'serves\\|automatically') = 2 ]");
        for server in &mut self.servers {
            server.wait_until(&is_ready, 90, CLUE)?;
        }
        Ok(usize::from(self.servers[0].run(SERVES)?.code != 0))
    }

    /// Does it to the server that serves, until the other one does, and makes it good again.
    fn strike(&mut self, blow: Blow) -> Result<()> {
        let server = self.wait_until_well()?;
        let number = server as u8 + 1; // two
        let cut = |network: &Network, up| {
            let mut portals = 0..network.portals().len() as u8; // a few
            portals.try_for_each(|portal| network.set_link(number, portal, up))
        };
        match blow {
            Blow::PowerLoss => self.servers[server].kill()?,
            Blow::Pause => self.servers[server].pause()?,
            Blow::CutOff => cut(&self.network, false)?,
        }
        self.servers[1 - server].wait_until(SERVES, 60, CLUE)?;
        match blow {
            Blow::PowerLoss => {
                self.servers[server] = self.boot(server)?;
                prepare(&mut self.servers[server], self.storage.portals())?;
                serve(
                    &mut self.servers[server],
                    NAMES[server],
                    self.portals[server],
                )?;
                self.join(server)?;
            }
            Blow::Pause => {
                std::thread::sleep(AWAY);
                self.servers[server].go_on()?;
            }
            Blow::CutOff => {
                std::thread::sleep(AWAY);
                cut(&self.network, true)?;
            }
        }
        self.wait_until_well().map(drop)
    }
}

/// Gives a computer that has booted the program and its disks; says where they are.
fn prepare(server: &mut Guest, portals: &[SocketAddr]) -> Result<Vec<String>> {
    server.wait_ready()?;
    let discovery = format!("iscsiadm -m discovery -t sendtargets -p {}", portals[0]);
    server.ok(&format!(
        "tar -C / -xf /dev/vdb && mkdir -p /srv && {discovery} && iscsiadm -m node -T {TARGET} --login"
    ))?;
    let path = |portal, lun| format!("/dev/disk/by-path/ip-{portal}-iscsi-{TARGET}-lun-{lun}");
    for portal in portals {
        (0..DISKS).try_for_each(|lun| server.wait_for_path(&path(portal, lun)))?;
    }
    let maps = (0..DISKS).map(|lun| multipath::assemble(server, &path(&portals[0], lun)));
    maps.collect()
}

fn serve(server: &mut Guest, name: &str, portal: SocketAddr) -> Result<()> {
    server.ok(&format!(
        "(RUST_LOG=info setsid ringfence serve --state /srv/state --portal {portal} --head {name} --target-name {TARGET} \
         > /run/daemon.log 2>&1 &)"
    ))?;
    server.wait_until(&format!("{CLI} status"), 20, "cat /run/daemon.log")
}

/// The scenario.
///
/// # Errors
/// Something that was answered is not there, or the other server does not serve.
pub fn run(context: &Context) -> Result<String> {
    let image = Image::obtain()?;
    let mut computers = Computers::start(context, &image)?;
    let hub = computers.network.hub()?;
    let mut client = Client::start_at(hub, computers.portals.clone())?;
    client.check()?;
    let rounds = context.rounds.unwrap_or(BLOWS.len() as u32); // a few
    let mut pauses = Vec::new();
    for blow in BLOWS.into_iter().cycle().take(rounds as usize) {
        let done = computers.strike(blow).and_then(|()| client.check());
        let pause = done.with_context(|| format!("round {} ({blow:?})", pauses.len()))?;
        pauses.push((blow, pause));
    }
    let words = client.end()?;
    let longest = BLOWS.iter().filter_map(|blow| {
        let of_it = pauses.iter().filter(|(other, _)| other == blow);
        let worst = of_it
            .map(|(_, pause)| pause.as_secs_f32())
            .reduce(f32::max)?;
        Some(format!("{blow:?} {worst:.1} s"))
    });
    Ok(format!(
        "{rounds} rounds, {words}; longest pause: {}",
        longest.collect::<Vec<_>>().join(", ")
    ))
}
