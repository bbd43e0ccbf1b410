//! Servers that share the disks of a third computer, each in a network of its own: they are killed, frozen, cut off and told to
//! switch while a guest writes at the pool's address. What was answered is there, no answer is older than another one before it,
//! and keys and reservation are as they were.

mod computers;
pub mod fence;
pub mod guest;
pub mod lab;
mod linux;
mod lio;
mod many;
pub mod network;
mod prediction;
mod setup;
mod storage;
mod switched_off;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

pub use self::computers::{NAME, run as run_computers};
use self::fence::Fence;
use self::guest::{AROUND_A_FAULT, Guest};
pub use self::linux::{NAME as LINUX, run as run_linux, run_nvme, writing_guest};
pub use self::lio::run as run_on_lio;
pub use self::many::run as run_many;
use self::network::Network;
pub use self::prediction::run as run_prediction;
pub use self::setup::run as run_setup;
use self::storage::{Kind, Storage};
pub use self::switched_off::run as run_switched_off;
use crate::context::Context;
use crate::copies::Copies;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::wait::SLOWLY;
use random::Random;
use tools::process::wait_paced;

/// The rounds with `RINGFENCE_LONG`. Otherwise each fault has one.
const LONG_ROUNDS: u32 = 12;
const NAMES: [&str; 2] = ["a", "b"];
/// What the servers call the disks that they share.
const DEVICES: [&str; 3] = ["san0", "san1", "san2"];
/// The size of the volumes.
const SIZE: &str = "32M";
/// A copy of a volume takes so many seconds, so that the active server changes meanwhile.
const COPY_S: u64 = 5;
/// How long a server is frozen, where that is not left to chance.
const FROZEN: Duration = Duration::from_secs(8);
/// How long a server stalls. It is shorter than its lease.
const STALL: Duration = Duration::from_secs(1);
/// How long a cable stays out at least. The server's sessions with its disks time out meanwhile.
const UNPLUGGED: Duration = Duration::from_secs(8);
/// How long the disks stand still. It is longer than a standby waits before it takes over.
const DISKS_STILL: Duration = Duration::from_secs(6);
/// The longest by chance, in seconds.
const FROZEN_MAX_S: u64 = 60;
/// How long everything may take to be well again after a round.
const PATIENCE: Duration = Duration::from_secs(60);

/// What happens to the server that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blow {
    /// Killed, and started again at once.
    RestartInPlace,
    /// Killed, and started again much later.
    Kill,
    /// Frozen for a second: too short for anybody else to take over.
    Stall,
    /// Frozen for longer.
    Freeze,
    /// Its computer is cut off from everything for a while.
    CutOff,
    /// It loses sight of the disks for a while.
    LoseDisks,
    /// It is told to leave the pool to the other one.
    Switch,
    /// The disks stand still for all.
    DisksStandStill,
    /// A disk forgets who may write to it.
    DiskForgets,
    /// Killed, while the other server is frozen.
    KillAndFreeze,
    /// Everything loses its power: the servers, and the computer with the disks.
    PowerLoss,
}

/// What is under way meanwhile, and is completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// The guest's disk moves to other devices.
    Migration,
    /// It gets back a copy that was taken away.
    Mirror,
    /// A member of a cluster fences another one.
    Fence,
    /// Its snapshots are cloned, received and rolled back to.
    Copies,
}

const DUTIES: [Duty; 4] = [Duty::Fence, Duty::Migration, Duty::Mirror, Duty::Copies];

const BLOWS: [Blow; 11] = [
    Blow::RestartInPlace,
    Blow::Kill,
    Blow::Stall,
    Blow::Freeze,
    Blow::CutOff,
    Blow::LoseDisks,
    Blow::Switch,
    Blow::DisksStandStill,
    Blow::DiskForgets,
    Blow::KillAndFreeze,
    Blow::PowerLoss,
];

/// Two servers and their disks. Processes are dropped before the network.
pub struct Cluster {
    storage: Storage,
    servers: Vec<Ringfence>,
    network: Network,
    /// Where the guests of the rounds find the pool.
    portal: SocketAddr,
    /// How long a server is [frozen](Blow::Freeze).
    frozen: Duration,
}

impl Cluster {
    /// Starts them, in folders of their own below `folder`; `arguments` are for the servers.
    ///
    /// # Errors
    /// One does not start, or the second one does not stand by.
    pub fn start(context: &Context, folder: &Path, arguments: &[&str]) -> Result<Self> {
        Self::start_on(context, folder, arguments, Kind::Luns, SIZE)
    }

    fn start_on(
        context: &Context,
        folder: &Path,
        arguments: &[&str],
        kind: Kind,
        size: &str,
    ) -> Result<Self> {
        let binary = context.ringfence()?;
        let network = Network::create(&NAMES)?;
        let (storage, disks) = Storage::start(context, &folder.join("storage"), &network, kind)?;
        let mut servers = Vec::new();
        for (number, name) in NAMES.iter().enumerate() {
            let portals = vec![network.server_portal(number)];
            let mut server = Ringfence::new(binary, &folder.join(name), portals)?
                .in_namespace(&network.of_server(name))
                .with_arguments(&["--head", name])
                .with_arguments(arguments)
                .with_environment(storage.environment());
            if kind == Kind::Lio {
                server = server.on_host(name);
            }
            server.start()?;
            servers.push(server);
        }
        let first = &servers[0];
        for (number, disk) in disks.iter().enumerate() {
            first.cli_ok(&["device", "add", DEVICES[number], disk])?;
        }
        for volume in ["v", "shared"] {
            first.cli_ok(&["volume", "create", volume, "--size", size, "--mirrors", "2"])?;
            first.cli_ok(&["grant", volume, "*", "rw"])?;
        }
        let address = format!("{}/24", network::POOL_ADDRESS);
        first.cli_ok(&["pool", "address", "add", &address])?;
        let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
        servers[1].cli_ok(&[&["pool", "join"], &disks[..]].concat())?;
        let cluster = Cluster {
            network,
            storage,
            servers,
            portal: pool_portal(),
            frozen: FROZEN,
        };
        cluster.wait_until_well()?;
        Ok(cluster)
    }

    /// Gives the pool an address of IPv6, too, where guests are from now on.
    fn speak_ipv6(&mut self) -> Result<()> {
        let address = network::POOL_ADDRESS_6;
        let server = &self.servers[self.wait_until_well()?];
        server.cli_ok(&["pool", "address", "add", &address.to_string()])?;
        self.portal = SocketAddr::from((address, self.portal.port()));
        Ok(())
    }

    /// The network of the guests.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Both servers.
    pub fn servers(&self) -> &[Ringfence] {
        &self.servers
    }

    /// The server that serves, when all is well.
    ///
    /// # Errors
    /// It does not become so.
    pub fn server(&self) -> Result<&Ringfence> {
        Ok(&self.servers[self.wait_until_well()?])
    }

    /// The daemon with the disks, and what it calls the servers' device of this name.
    pub fn below(&self, device: &str) -> Option<(&Ringfence, &'static str)> {
        let number = DEVICES.iter().position(|known| *known == device)?;
        self.storage.daemon(number)
    }

    /// Fence agents are told which addresses are of one pool: each server has its own, and the pool's is nobody's.
    fn know_where_they_are(&self) -> Result<()> {
        let servers = self.servers[self.wait_until_well()?].cli_json(&["head", "list"])?;
        for (number, name) in NAMES.iter().enumerate() {
            let front = self.network.server_portal(number).ip().to_string();
            let told = &servers[number];
            let addresses = told["addresses"].as_array().context("addresses")?;
            ensure!(
                told["head"] == *name
                    && addresses.iter().any(|address| *address == front)
                    && addresses
                        .iter()
                        .all(|address| *address != network::POOL_ADDRESS.to_string()),
                "{name} is told to be elsewhere: {told}"
            );
        }
        Ok(())
    }

    /// Who serves when both say the same, and each would go on for the other.
    fn serving(&self) -> Option<usize> {
        let mut said = self.servers.iter().map(|server| {
            let shown = server.cli_json(&["head", "list"]).ok()?;
            let servers = shown.as_array()?;
            let is_well = |server: &serde_json::Value| server["automatic"] == true;
            if servers.len() != NAMES.len() || !servers.iter().all(is_well) {
                return None;
            }
            let serving = servers.iter().find(|server| server["serving"] == true)?;
            NAMES.iter().position(|name| serving["head"] == *name)
        });
        let first = said.next()??;
        said.all(|other| other == Some(first)).then_some(first)
    }

    /// Waits until one serves and the other one would take over.
    fn wait_until_well(&self) -> Result<usize> {
        wait_paced("a pair of servers", PATIENCE, SLOWLY, || self.serving()).with_context(|| {
            let lists = self.servers.iter().map(|server| {
                let listed = server.cli_finish(&["status"]);
                listed.map_or_else(|error| error.to_string(), |listed| listed.text())
            });
            lists.collect::<Vec<_>>().join("\n")
        })
    }

    /// Waits until a server says that it is active.
    fn wait_until_active(&self, server: usize) -> Result<()> {
        let name = NAMES[server];
        wait_paced(&format!("{name} to be active"), PATIENCE, SLOWLY, || {
            self.servers[server].sees_active(name).ok()?.then_some(())
        })
    }

    /// Kills the active server and starts it again. The standby watches for the length of a stall, and is then frozen until that
    /// server is active. So it never has a reason to take over, however long the start takes.
    fn restart_in_place(&mut self, server: usize) -> Result<()> {
        let [active, standby] = self.servers.get_disjoint_mut([server, 1 - server])?;
        std::thread::scope(|scope| -> Result<()> {
            let freeze = scope.spawn(move || {
                std::thread::sleep(STALL);
                standby.pause(true)
            });
            active.kill()?;
            active.start()?;
            freeze.join().ok().context("a thread panicked")?
        })?;
        self.wait_until_active(server)?;
        self.servers[1 - server].pause(false)
    }

    /// Lets the server that serves begin something that takes a while; its end is awaited by [`Cluster::finish`].
    fn begin(&self, duty: Duty) -> Result<Option<Fence>> {
        let server = &self.servers[self.wait_until_well()?];
        let volume = server.cli_json(&["volume", "show", "v"])?;
        let size_kib = volume["size_bytes"].as_u64().context("a size")? >> 10;
        let rate = format!("{}K", size_kib / COPY_S);
        match duty {
            Duty::Fence => {
                let portals = vec![self.portal];
                return Fence::prepare(self.network.hub().hub()?, portals).map(Some);
            }
            Duty::Migration => {
                let lies_on = |device: &str| volume["plexes"].to_string().contains(device);
                let (mut on, off): (Vec<&str>, Vec<&str>) =
                    DEVICES.iter().partition(|device| lies_on(device));
                on.truncate(1);
                let to = [on, off].concat().join(",");
                server.cli_ok(&[
                    "volume", "migrate", "v", "--to", &to, "--rate", &rate, "--detach",
                ])?;
            }
            Duty::Copies => {}
            Duty::Mirror => {
                server.cli_ok(&["volume", "remove-mirror", "v"])?;
                server.cli_ok(&["volume", "add-mirror", "v", "--rate", &rate, "--detach"])?;
            }
        }
        Ok(None)
    }

    /// What was begun has come to its end, on whichever server serves now.
    fn finish(&self, fence: Option<Fence>) -> Result<()> {
        if let Some(fence) = fence {
            return fence.end().context("the fence");
        }
        let mut last = String::new();
        let mut finished = || -> Result<Option<serde_json::Value>> {
            let server = &self.servers[self.wait_until_well()?];
            let jobs = server.cli_json(&["job", "list"])?;
            let volume = server.cli_json(&["volume", "show", "v"])?;
            last = format!("the jobs are {jobs}, and the volume is {volume}");
            let is_done = jobs.as_array().is_some_and(Vec::is_empty);
            Ok((is_done && volume["state"] == "online").then_some(volume))
        };
        let volume = wait_paced("the jobs to end", PATIENCE, SLOWLY, || {
            finished().transpose()
        });
        let volume = volume.context(last)??;
        let copies = volume["plexes"].as_array().map(Vec::len);
        ensure!(copies == Some(2), "not two copies: {volume}");
        Ok(())
    }

    /// Does it to the server that serves, right after `begin`, and makes it good again.
    ///
    /// # Errors
    /// Another one serves than should, or nobody.
    pub fn strike(&mut self, blow: Blow, begin: impl FnOnce()) -> Result<()> {
        let server = self.wait_until_well()?;
        let name = NAMES[server];
        begin();
        match blow {
            Blow::RestartInPlace => self.restart_in_place(server)?,
            Blow::Kill => {
                self.servers[server].kill()?;
                self.wait_until_active(1 - server)?;
                self.servers[server].start()?;
            }
            Blow::Stall => {
                self.servers[server].pause(true)?;
                std::thread::sleep(STALL);
                self.servers[server].pause(false)?;
            }
            Blow::Freeze => {
                self.servers[server].pause(true)?;
                std::thread::sleep(self.frozen);
                self.wait_until_active(1 - server)?;
                self.servers[server].pause(false)?;
            }
            Blow::CutOff => {
                self.network.plug(name, &["front", "san"], false)?;
                std::thread::sleep(UNPLUGGED);
                self.wait_until_active(1 - server)?;
                self.network.plug(name, &["front", "san"], true)?;
            }
            Blow::LoseDisks => {
                self.network.plug(name, &["san"], false)?;
                std::thread::sleep(UNPLUGGED);
                self.wait_until_active(1 - server)?;
                self.network.plug(name, &["san"], true)?;
            }
            Blow::Switch => {
                let other = NAMES[1 - server];
                self.servers[server].cli_ok(&["head", "switch", other])?;
                self.wait_until_active(1 - server)?;
            }
            Blow::DisksStandStill => {
                self.storage.stand_still(true)?;
                std::thread::sleep(DISKS_STILL);
                self.storage.stand_still(false)?;
            }
            Blow::KillAndFreeze => {
                self.servers[1 - server].pause(true)?;
                self.servers[server].kill()?;
                // The lease runs out while the standby is frozen.
                std::thread::sleep(Duration::from_secs(4));
                self.servers[1 - server].pause(false)?;
                // The killed server returns at about the time when the standby takes over.
                std::thread::sleep(Duration::from_secs(2));
                self.servers[server].start()?;
            }
            Blow::PowerLoss => {
                self.servers[server].kill()?;
                self.servers[1 - server].kill()?;
                self.storage.lose_power()?;
                self.servers[server].start()?;
                self.servers[1 - server].start()?;
            }
            Blow::DiskForgets => self.storage.forget(PATIENCE)?,
        }
        let now = self.wait_until_well()?;
        let stays = match blow {
            Blow::RestartInPlace | Blow::Stall | Blow::DisksStandStill | Blow::DiskForgets => true,
            // Whoever is the first.
            Blow::KillAndFreeze | Blow::PowerLoss => return Ok(()),
            _ => false,
        };
        ensure!(
            (now == server) == stays,
            "after {blow:?} of {name} {} serves",
            NAMES[now]
        );
        Ok(())
    }
}

/// Where the guests find the pool.
pub fn pool_portal() -> SocketAddr {
    SocketAddr::from((network::POOL_ADDRESS, 3260))
}

/// The rounds, and how long the guest waited after each kind of blow.
///
/// # Errors
/// Something that was answered is not there, or nobody serves.
pub fn run(context: &Context) -> Result<String> {
    run_on(context, "shared", Kind::Luns, &BLOWS)
}

/// The same on images of a Ceph cluster, which never forgets whom it refuses, and with guests that speak IPv6.
///
/// # Errors
/// As of [`run`].
pub fn run_on_ceph(context: &Context) -> Result<String> {
    let blows: Vec<Blow> = BLOWS
        .into_iter()
        .filter(|blow| *blow != Blow::DiskForgets)
        .collect();
    run_on(context, "shared-ceph", Kind::Images, &blows)
}

fn run_on(context: &Context, name: &str, kind: Kind, blows: &[Blow]) -> Result<String> {
    let mut random = Random::new(context.seed);
    let folder = context.folder(name)?;
    let is_long = random::is_long() || context.rounds.is_some();
    let size = if is_long { SIZE } else { "8M" };
    let mut cluster = Cluster::start_on(context, &folder, &[], kind, size)?;
    cluster.know_where_they_are()?;
    if kind == Kind::Images {
        cluster.speak_ipv6()?;
    }
    if let Storage::Lio(luns) = &cluster.storage {
        luns.refuse_a_clone(context, &folder, &cluster)?;
    }
    let mut guest = Guest::start_at(cluster.network.hub().hub()?, vec![cluster.portal])?;
    let mut pauses: Vec<(Blow, Duration)> = Vec::new();
    let usual = if is_long {
        LONG_ROUNDS
    } else {
        u32::try_from(blows.len())?
    };
    let rounds = context.rounds.unwrap_or(usual);
    for round in 0..rounds {
        // Each at least once, then by chance.
        let blow = match blows.get(round as usize) {
            Some(blow) => *blow,
            None => {
                let most = FROZEN_MAX_S - FROZEN.as_secs() + 1;
                cluster.frozen = FROZEN + Duration::from_secs(random.below(most));
                blows[random.below(blows.len() as u64) as usize]
            }
        };
        let duty = match blow {
            _ if round == 1 => Duty::Copies,
            _ if is_long => *random.one_of(&DUTIES),
            Blow::RestartInPlace | Blow::Freeze | Blow::CutOff | Blow::PowerLoss => Duty::Fence,
            Blow::Stall | Blow::LoseDisks | Blow::KillAndFreeze => Duty::Migration,
            _ => Duty::Mirror,
        };
        let done = cluster.begin(duty).and_then(|fence| {
            let copies = (duty == Duty::Copies)
                .then(|| Copies::begin(cluster.server()?, "v"))
                .transpose()?;
            let moment = Duration::from_millis(random.below(20));
            cluster.strike(blow, || {
                guest.hurry(AROUND_A_FAULT);
                if let Some(fence) = &fence {
                    fence.begin();
                }
                // The fault comes at a random moment of the writes and of the fence.
                std::thread::sleep(moment);
            })?;
            if let Some(copies) = copies {
                copies.finish(cluster.server()?)?;
            }
            cluster.finish(fence)?;
            guest.check()
        });
        let pause = done.with_context(|| {
            format!(
                "round {round} of seed {}: {blow:?} during {duty:?}\na: {}\nb: {}",
                context.seed,
                cluster.servers[0].log_tail(),
                cluster.servers[1].log_tail()
            )
        })?;
        pauses.push((blow, pause));
    }
    let words = guest.end()?;
    let longest = blows.iter().filter_map(|blow| {
        let of_it = pauses.iter().filter(|(other, _)| other == blow);
        let mut of_it: Vec<Duration> = of_it.map(|(_, pause)| *pause).collect();
        of_it.sort();
        let median = of_it.get(of_it.len() / 2)?.as_secs_f32();
        let worst = of_it.last()?.as_secs_f32();
        Some(format!("{blow:?} {median:.1}/{worst:.1} s"))
    });
    Ok(format!(
        "{rounds} rounds, {words}; longest pause (median/worst): {}",
        longest.collect::<Vec<_>>().join(", ")
    ))
}
