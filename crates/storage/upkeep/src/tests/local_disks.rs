//! Pools that are made of the local disks of several computers.
//!
//! [`net`] simulates the lenders and their links, and [`site`] the daemons. This module has the checks that judge the results.
//! They use only the pool's records and the computer that each disk is really in, and none of the pool's own rules.

use super::*;
use page_store::ReplicaHealth;
use pool_config::{Config, Extent, Writes};

mod checksums;
mod degraded;
mod histories;
mod load;
mod local_log;
mod net;
mod placement;
mod returning;
mod site;
mod stalls;
mod stores;
mod thin;
mod votes;
mod wide;
mod witness_down;

use net::{Lent, Net};
use site::{Server, Site};

type LentPool = Arc<Pool<Lent>>;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A request for a volume with durable writes, as the daemon makes it in a pool of local disks.
fn durable(name: &str, mib: u64, mirrors: usize, on: &[&str]) -> CreateVolume {
    CreateVolume {
        writes: Writes::Durable,
        ..request(name, mib, mirrors, on)
    }
}

/// The path of a disk is its name in the test, such as `a1`. The letter is its computer.
fn computer_of(path: &str) -> char {
    path.chars().next().unwrap()
}

/// The disks that have a pool's copies, keys and votes. Disks are named by their paths.
struct Places {
    config: Config,
    voters: Vec<String>,
    /// The disks that are online.
    online: BTreeSet<String>,
}

impl Places {
    async fn of(pool: &LentPool) -> Places {
        let mut inner = pool.lock().await;
        let store = inner.store();
        let config = store.config().clone();
        let path = |uuid: &Uuid| config.devices[uuid].path.clone();
        let mut voters: Vec<String> = store.members().iter().map(path).collect();
        voters.sort();
        let online = inner.devices().values().filter(|it| it.is_online());
        Places {
            online: online.map(|it| it.path()).collect(),
            config,
            voters,
        }
    }

    fn path(&self, extent: &Extent) -> String {
        self.config.devices[&extent.device].path.clone()
    }

    fn volume(&self, name: &str) -> &VolumeRecord {
        let mut volumes = self.config.volumes.values();
        volumes.find(|it| it.name == name).unwrap()
    }

    fn keys(&self, volume: &str) -> Vec<String> {
        let keys = self.volume(volume).keys.iter();
        let mut paths: Vec<String> = keys.map(|it| self.path(&it.extent)).collect();
        paths.sort();
        paths
    }

    fn computers(&self, plex: &Plex) -> BTreeSet<char> {
        let paths = plex.extents().map(|extent| self.path(extent));
        paths.map(|path| computer_of(&path)).collect()
    }

    /// The computer of each copy, sorted.
    fn copies(&self, volume: &str) -> String {
        let plexes = self.volume(volume).plexes.iter();
        let mut all: Vec<char> = plexes.flat_map(|plex| self.computers(plex)).collect();
        all.sort_unstable();
        all.into_iter().collect()
    }

    /// Whether the loss of any one computer leaves a majority of `paths` online.
    fn survives(&self, paths: &[String]) -> bool {
        paths.iter().all(|lost| {
            let left = paths
                .iter()
                .filter(|it| computer_of(it) != computer_of(lost));
            2 * left.filter(|it| self.online.contains(*it)).count() > paths.len()
        })
    }

    /// Whether the configuration and all keys keep a majority without any one computer.
    fn quorums_survive(&self) -> bool {
        let mut volumes = self.config.volumes.values();
        self.survives(&self.voters) && volumes.all(|it| self.survives(&self.keys(&it.name)))
    }
}

impl std::fmt::Display for Places {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "voters {:?}, online {:?}", self.voters, self.online)?;
        for record in self.config.volumes.values() {
            write!(f, "\n  {}: keys {:?}", record.name, self.keys(&record.name))?;
            for plex in &record.plexes {
                let paths: BTreeSet<String> = plex.extents().map(|it| self.path(it)).collect();
                write!(f, ", {paths:?} {:?}", plex.state)?;
            }
            write!(f, ", job {:?}", record.job.as_ref().map(|job| &job.kind))?;
        }
        Ok(())
    }
}

/// Whether the volume is served, and all copies of its data and its keys are current.
async fn is_current(volume: &Volume<Lent>) -> bool {
    has_all_copies(volume).await && volume.mirror().unsettled_bytes() == 0
}

/// The same, but its copies may still differ where a crash has interrupted writes.
async fn has_all_copies(volume: &Volume<Lent>) -> bool {
    let Ok(region) = volume.private_region() else {
        return false;
    };
    let health = region.health().await;
    let record = volume.record();
    let is_complete =
        |plex: &Plex| plex.is_attached() && volume.mirror().missing_bytes(plex.uuid) == 0;
    record.job.is_none()
        && record.plexes.iter().all(is_complete)
        && health.len() == record.keys.len()
        && health.iter().all(|it| it.health == ReplicaHealth::Current)
}

/// Whether the pool would serve every volume without any one computer.
async fn is_protected(pool: &LentPool) -> bool {
    is_protected_with(pool, |volume| volume.mirror().unsettled_bytes() == 0).await
}

/// The same with another test of whether a volume is settled.
async fn is_protected_with(pool: &LentPool, is_settled: impl Fn(&Volume<Lent>) -> bool) -> bool {
    let places = Places::of(pool).await;
    for volume in pool
        .volumes_and_stores()
        .into_iter()
        .filter(|it| !it.is_store() || it.key().is_slab())
    {
        let record = volume.record();
        let is_online = |extent: &Extent| places.online.contains(&places.path(extent));
        if !has_all_copies(&volume).await
            || !is_settled(&volume)
            || record.plexes.len() < 2
            || !record.extents().all(is_online)
        {
            return false;
        }
    }
    places.quorums_survive()
}

async fn number_at(volume: &Volume<Lent>, offset_bytes: u64) -> Result<u64, String> {
    let buf = aligned_buffer(BLOCK as usize);
    let (read, buf) = volume.read(offset_bytes, buf).await;
    read.map(|()| number_of(&buf)).map_err(|it| it.to_string())
}
