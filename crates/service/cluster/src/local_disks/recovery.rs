//! `pool recover --lost`: one server continues without the other computers of its pool. Decision 14 has the steps.
//!
//! The command only checks the request, and records it in `STATE/recovery.json`. At its next start, the daemon commits the
//! recovery to the pool before it lends a disk. Once it is the active server, it recovers the keys, removes the lost computers
//! and their devices, and deletes the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::commands::ServerRecover;
use api::events::Operator;
use api::failure::Failure;
use api::model::ServerRecovery;
use daemon_process::patience;
use disks::device_list::{DeviceList, Entry, unwritten};
use disks::disk::{Disk, lent};
use disks::explain::explain;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use host::state_file::StateFile;
use links::{Address, Links, Peer, Roster};
use reactor::Handle;
use serde::{Deserialize, Serialize};
use volume_manager::DeviceSource;
use volume_manager::pool::{Surviving, Survivor};

use crate::Membership;
use crate::local_disks::probe::Probes;
use crate::record::Record;

const FILE: StateFile<Decision> = StateFile::new("recovery.json")
    .advice("remove it, start the daemon, and repeat 'ringfence pool recover --lost'");
/// The recovery adds this to the roster's revision. The new roster is then newer than any that a lost computer may have, so such
/// a computer learns of its removal if it returns.
const REVISION_LEAP: u64 = 1 << 20;
/// How long a server may take to accept a connection.
const KNOCK: Duration = Duration::from_secs(1);

/// The content of `recovery.json`: the recovery that the operator has ordered, and its progress.
#[derive(Serialize, Deserialize)]
pub(crate) struct Decision {
    roster: Roster,
    /// The disks, by their paths in this computer.
    paths: Vec<PathBuf>,
    keep_snapshots: bool,
    /// The recovery is committed to the pool, and the state directory matches it.
    is_committed: bool,
    /// The volumes whose keys the active server still has to recover.
    pub(crate) doubtful: Vec<String>,
    /// The lost computers that the active server still has to remove from the pool's record.
    pub(crate) lost: Vec<String>,
    /// The devices of the lost computers.
    pub(crate) devices_lost: Vec<String>,
    pub(crate) by: Operator,
}

impl Decision {
    /// The recovery that is under way, if there is one.
    pub(crate) fn load(state: &Path) -> Result<Option<Self>, Failure> {
        FILE.load(state)
    }

    pub(crate) fn store(&self, state: &Path) -> Result<(), Failure> {
        FILE.store(state, self)
    }

    /// Deletes the file, once the recovery is complete.
    pub(crate) fn remove(state: &Path) -> Result<(), Failure> {
        let path = FILE.path(state);
        std::fs::remove_file(&path).map_err(|error| {
            Failure::failed(format!("{} cannot be removed: {error}", path.display()))
        })
    }
}

/// The parts of a daemon that the command needs.
pub struct Server<'a> {
    /// The state directory.
    pub state: &'a Path,
    /// The links of a pool of local disks.
    pub links: &'a Arc<Links>,
    /// The results of the link checks.
    pub probes: &'a Probes,
    /// Opens devices.
    pub opener: &'a Opener,
    /// The reactor of grants and fences.
    pub control: &'a Handle,
}

impl Server<'_> {
    /// Checks the request, and records it unless it is a dry run. The daemon must restart if the reply says `recovered`.
    pub fn decide(&self, request: ServerRecover, by: &Operator) -> Result<ServerRecovery, Failure> {
        let sources = self.open(&request.paths)?;
        let survivor = survey(self.control, sources, request.keep_snapshots)?;
        let (config, name) = (survivor.config(), survivor.computer.clone());
        let record = Record::of(config)?;
        let rosters = [self.links.roster(), record.roster].into_iter().flatten();
        let roster = rosters.max_by_key(|roster| roster.revision);
        let roster = roster
            .ok_or_else(|| Failure::refused("the pool on these disks has no list of servers"))?;
        let others: Vec<&Peer> = roster
            .computers
            .iter()
            .filter(|it| it.name != name)
            .collect();
        self.check_lost(&others, &request.lost)?;
        let (mut devices, mut devices_missing, mut devices_lost) =
            (Vec::new(), Vec::new(), Vec::new());
        for device in config.devices.values() {
            match survivor.paths.contains_key(&device.uuid) {
                true => devices.push(device.name.clone()),
                false if device.computer.as_ref() == Some(&name) => {
                    devices_missing.push(device.name.clone())
                }
                false => devices_lost.push(device.name.clone()),
            }
        }
        for names in [&mut devices, &mut devices_missing, &mut devices_lost] {
            names.sort();
        }
        let plan = ServerRecovery {
            pool: roster.pool.to_string(),
            lost: others.iter().map(|it| it.name.clone()).collect(),
            server: name,
            recovered: !request.dry_run,
            sequence: survivor.sequence,
            has_majority: survivor.has_majority,
            devices,
            devices_missing,
            devices_lost,
            addresses: record.addresses.iter().map(|it| it.address).collect(),
            volumes: survivor.volumes.clone(),
        };
        if request.dry_run {
            return Ok(plan);
        }
        check_older(&plan, request.accept_older_data)?;
        self.links.start()?;
        let me = crate::local_disks::member::describe(
            self.links,
            &plan.server,
            false,
            &record.addresses,
        )?;
        let paths = survivor.paths.values().map(PathBuf::from);
        let with_data = plan
            .volumes
            .iter()
            .filter(|it| it.data != Surviving::Nothing);
        let decision = Decision {
            roster: Roster {
                revision: roster.revision.saturating_add(REVISION_LEAP),
                computers: vec![me],
                ..roster
            },
            paths: paths
                .map(|path| lent(&path).map_or(path, |address| address.path))
                .collect(),
            keep_snapshots: request.keep_snapshots,
            is_committed: false,
            doubtful: with_data
                .filter(|_| !plan.has_majority)
                .map(|it| it.volume.clone())
                .collect(),
            lost: plan.lost.clone(),
            devices_lost: plan.devices_lost.clone(),
            by: by.clone(),
        };
        decision.store(self.state)?;
        Ok(plan)
    }

    /// Opens the disks at the paths `named`. If there are none, it opens this server's own disks from its device list. A
    /// reinstalled server has no such list, so the operator must give the paths.
    fn open(&self, named: &[PathBuf]) -> Result<Vec<DeviceSource<Disk>>, Failure> {
        let list = DeviceList::load(self.state)?;
        if !self.links.is_in_pool() {
            if !list.entries().is_empty() {
                return Err(Failure::refused(
                    "--lost is for a pool of several servers, and this daemon has another pool",
                ));
            }
            if named.is_empty() {
                return Err(Failure::usage("this daemon has no pool, so it does not know its disks")
                    .advise("name all of this server's disks after the command; 'ringfence device available' shows their labels"));
            }
            return open_all(self.opener, named);
        }
        let me = self.links.me().filter(|_| !self.probes.is_removed()).ok_or_else(|| {
            Failure::refused("this server was removed from its pool, which continues elsewhere with newer data")
                .advise("run 'ringfence server leave' here")
        })?;
        let listed = list.entries().iter().filter_map(|entry| lent(&entry.path));
        let mut paths: Vec<PathBuf> = listed
            .filter(|it| it.computer == me.name)
            .map(|it| it.path)
            .collect();
        if !named.is_empty() {
            paths = named.to_vec();
        }
        let mut sources = Vec::new();
        for path in paths {
            let computer = me.name.clone();
            match open_one(self.opener, Address { computer, path }.into()) {
                Ok(source) => sources.push(source),
                // A listed disk that cannot be opened is skipped. The command's reply lists its device as missing.
                Err(failure) if named.is_empty() => {
                    tracing::warn!(%failure, "a disk is left out of the recovery")
                }
                Err(failure) => return Err(failure),
            }
        }
        match sources.is_empty() {
            true => Err(Failure::refused("no disk of this server can be opened")
                .advise("attach its disks, or name their new paths after the command")),
            false => Ok(sources),
        }
    }

    /// Checks that `lost` names exactly the other computers of the pool, and that no other server answers.
    fn check_lost(&self, others: &[&Peer], lost: &[String]) -> Result<(), Failure> {
        let names: Vec<&str> = others.iter().map(|it| it.name.as_str()).collect();
        if names.is_empty() {
            return Err(Failure::refused("the pool has no other server or witness"));
        }
        if lost.iter().any(|it| !names.contains(&it.as_str()))
            || others.iter().any(|it| !lost.contains(&it.name))
        {
            return Err(Failure::usage(format!("the other servers and witnesses of the pool are {}", names.join(", "))).advise(format!(
                "the recovery removes all of them; if that is what you want, repeat the command with --lost {}",
                names.join(",")
            )));
        }
        let answers = |peer: &Peer| match self.links.is_in_pool() {
            true => self.links.call(peer).is_ok(),
            // A reinstalled server has a new certificate that the others do not know. So it can only test whether they accept a
            // TCP connection.
            false => peer
                .links
                .iter()
                .any(|link| std::net::TcpStream::connect_timeout(link, KNOCK).is_ok()),
        };
        let Some(running) = others.iter().find(|it| !it.is_witness && answers(it)) else {
            return Ok(());
        };
        let name = &running.name;
        Err(Failure::refused(format!("the server {name} is running, so it is not lost")).advise(format!(
            "if it serves the pool, nothing needs to be recovered, and a reinstalled server joins again with 'ringfence server invite \
             --replace NAME'; otherwise stop ringfence on {name}, and see docs/operators/two-servers.md for which server has the newer data"
        )))
    }
}

/// Refuses a recovery in which this server's copy of a volume has missed writes, unless the operator has accepted the older data.
fn check_older(plan: &ServerRecovery, is_accepted: bool) -> Result<(), Failure> {
    let mut older = plan.volumes.iter().filter(|it| it.data == Surviving::Older);
    let Some(first) = older.next().filter(|_| !is_accepted) else {
        return Ok(());
    };
    let more = match older.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Err(Failure::refused(format!("this server has missed writes to volume {}{more}; nothing was changed", first.volume)).advise(format!(
        "if the disks with the newer data still exist, use them: see docs/operators/two-servers.md; only if they are lost for good: \
         '{}'",
        advice::command!("pool recover --lost {} --accept-older-data", plan.lost.join(","))
    )))
}

fn open_one(opener: &Opener, path: PathBuf) -> Result<DeviceSource<Disk>, Failure> {
    // A plain entry is enough. A shared entry would bypass the page cache, but only this process uses the disk, so the cache
    // cannot be stale.
    let entry = Entry {
        path,
        ..Entry::default()
    };
    let device = patience::until(Instant::now() + patience::PATIENCE, || opener.open(&entry))?;
    Ok(DeviceSource {
        path: entry.path.display().to_string(),
        device: Arc::new(device),
    })
}

fn open_all(opener: &Opener, paths: &[PathBuf]) -> Result<Vec<DeviceSource<Disk>>, Failure> {
    paths
        .iter()
        .map(|path| open_one(opener, path.clone()))
        .collect()
}

fn survey(
    control: &Handle,
    sources: Vec<DeviceSource<Disk>>,
    keep_snapshots: bool,
) -> Result<Survivor<Disk>, Failure> {
    on_reactor(control, move || {
        Survivor::survey(sources, keep_snapshots, reactor::clock())
    })?
    .map_err(|error| explain(&error))
}

/// At a start, before the links listen: commits a recovery that was decided, and makes the state directory match it.
pub fn carry_out(
    links: &Links,
    opener: &Opener,
    control: &Handle,
    list: &mut DeviceList,
    membership: &mut Membership,
) -> Result<(), Failure> {
    let state = list.state().to_owned();
    let Some(mut decision) = Decision::load(&state)?.filter(|it| !it.is_committed) else {
        return Ok(());
    };
    let stuck = |failure: Failure| {
        failure
            .about("the recovery of the pool cannot continue")
            .advise(format!(
                "attach the disks at the paths that {} lists, and start again",
                FILE.path(&state).display()
            ))
    };
    let sources = open_all(opener, &decision.paths).map_err(stuck)?;
    let survivor = survey(control, sources, decision.keep_snapshots).map_err(stuck)?;
    if survivor.config().pool.uuid != decision.roster.pool
        || survivor.paths.len() != decision.paths.len()
    {
        return Err(stuck(Failure::refused(
            "other disks are in the place of this server's",
        )));
    }
    let computer = survivor.computer.clone();
    on_reactor(control, move || survivor.go_on())?.map_err(|error| stuck(explain(&error)))?;
    let entries = decision.paths.iter().map(|path| {
        let (computer, path) = (computer.clone(), path.clone());
        Entry::shared(Address { computer, path }.into())
    });
    list.replace_all(entries.collect())
        .map_err(|error| unwritten(&error))?;
    membership.set(Some(decision.roster.pool))?;
    links.adopt(decision.roster.clone())?;
    decision.is_committed = true;
    decision.store(&state)
}
