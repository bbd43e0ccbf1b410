//! Promise 4 at the disks: what a client wrote lands where its volume says, and nowhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::simulation::{Landing, SimDevice, SimWorld};
use parking_lot::Mutex;
use uuid::Uuid;
use volume_manager::config::{Extent, Plex, PlexLayout};
use volume_manager::{Pool, VolumeRecord};

use crate::volumes::content::{self, Sector};
use crate::volumes::volume_model::SECTOR;

/// First byte after label and configuration on every device, at least.
const DATA_STARTS_AT: u64 = 5 << 20;

/// Who owns which bytes, as the records say.
#[derive(Default)]
pub struct Owners {
    disks: BTreeMap<Uuid, usize>,
    /// The records as last seen, and every extent that a volume ever had since the pool was opened.
    seen: BTreeMap<Uuid, Arc<VolumeRecord>>,
    past: BTreeMap<u32, Vec<Extent>>,
    /// Runs that no record has and that were zeroed since one had them: they were given back, and may be given to others.
    given_back: Vec<Extent>,
    /// How many may write zeroes to what a volume had a moment ago, by volume: see [`Owners::zeroes`].
    zeroing: BTreeMap<u32, usize>,
    /// The operations that write a volume's own zeroes and have not landed yet: see [`Owners::submitted`].
    own_zeroes: BTreeSet<u64>,
    /// The extents that a volume had while it was being zeroed. A job that copies it also copies the earlier data in them.
    unzeroed: Vec<Extent>,
    /// What was found wrong.
    pub violation: Option<String>,
}

/// The number in the name of a volume (`v12`, `v12r3`).
pub fn number_of(name: &str) -> Option<u32> {
    let digits = name.strip_prefix('v')?;
    digits.split('r').next()?.parse().ok()
}

/// Where byte `at` of the public region is in `plex` by definition: (device, offset).
pub fn locate(plex: &Plex, at: u64) -> Option<(Uuid, u64)> {
    let (column, mut within) = match plex.layout {
        PlexLayout::Linear => (0, at),
        PlexLayout::Striped { stripe_unit_bytes } => {
            let columns = plex.columns.len() as u64;
            let stripe = at / stripe_unit_bytes;
            let column = (stripe % columns) as usize;
            (
                column,
                stripe / columns * stripe_unit_bytes + at % stripe_unit_bytes,
            )
        }
    };
    for extent in &plex.columns.get(column)?.extents {
        if within < extent.length_bytes {
            return Some((extent.device, extent.offset_bytes + within));
        }
        within -= extent.length_bytes;
    }
    None
}

fn overlap(a: &Extent, b: &Extent) -> bool {
    a.device == b.device
        && a.offset_bytes < b.offset_bytes + b.length_bytes
        && b.offset_bytes < a.offset_bytes + a.length_bytes
}

fn holds(extent: &Extent, device: Uuid, offset_bytes: u64) -> bool {
    extent.device == device
        && (extent.offset_bytes..extent.offset_bytes + extent.length_bytes).contains(&offset_bytes)
}

/// Whether the loss of one device costs two copies.
fn share_a_device(plexes: &[Plex]) -> bool {
    let mut seen = BTreeSet::new();
    plexes.iter().any(|plex| {
        let devices: BTreeSet<Uuid> = plex.extents().map(|extent| extent.device).collect();
        devices.into_iter().any(|device| !seen.insert(device))
    })
}

impl Owners {
    /// Tells which disk a device is.
    pub fn device(&mut self, uuid: Uuid, disk: usize) {
        // A device that was removed and added again has another identity.
        self.disks.retain(|_, other| *other != disk);
        self.disks.insert(uuid, disk);
    }

    /// The disk of a device.
    pub fn disk_of(&self, uuid: Uuid) -> Option<usize> {
        self.disks.get(&uuid).copied()
    }

    /// Looks at the records: what a volume has now is its own, or was.
    pub fn refresh(&mut self, pool: &Pool<SimDevice>) {
        let mut now = BTreeMap::new();
        for volume in pool.volumes() {
            let record = volume.record();
            let known = self
                .seen
                .get(&record.uuid)
                .is_some_and(|seen| Arc::ptr_eq(seen, &record));
            if !known && let Some(number) = number_of(&record.name) {
                if record.job.is_none() && share_a_device(&record.plexes) {
                    self.violation = Some(format!(
                        "two copies of {} are on one device: {:?}",
                        record.name, record.plexes
                    ));
                }
                let past = self.past.entry(number).or_default();
                for extent in record.plexes.iter().flat_map(Plex::extents) {
                    if !past.contains(extent) {
                        past.push(*extent);
                    }
                    self.unzeroed.retain(|other| !overlap(other, extent));
                    self.unzeroed.extend(record.zeroing().map(|_| *extent));
                    self.given_back.retain(|given| !overlap(given, extent));
                }
            }
            now.insert(record.uuid, record);
        }
        self.seen = now;
    }

    /// Something begins or ends during which zeroes may be a volume's own, although no record has their place: a client's
    /// unmap, or the deletion of a volume whose copier ends its chunks, holes among them.
    pub fn zeroes(&mut self, number: u32, begins: bool) {
        let count = self.zeroing.entry(number).or_default();
        *count = if begins {
            *count + 1
        } else {
            count.saturating_sub(1)
        };
    }

    fn device_of(&self, disk: usize) -> Option<Uuid> {
        let mut known = self.disks.iter();
        known.find(|(_, d)| **d == disk).map(|(uuid, _)| *uuid)
    }

    /// Where a write or zeroing goes; `None` on a device that was added a moment ago.
    fn run_of(&self, landing: Landing<'_>) -> Option<Extent> {
        Some(Extent {
            device: self.device_of(landing.disk)?,
            offset_bytes: landing.offset_bytes,
            length_bytes: landing.length_bytes,
        })
    }

    /// Whether a record has any part of `run`.
    fn is_owned(&self, run: &Extent) -> bool {
        let mut owned = self.seen.values().flat_map(|record| record.extents());
        owned.any(|extent| overlap(extent, run))
    }

    /// Decides whether zeroes are a volume's own (an unmap, or a hole that is copied) when they are submitted. When they land,
    /// it is too late to tell: on a disk that hangs, they can outlast both their caller and the volume. A discard is always the
    /// pool's.
    fn submitted(&mut self, pool: &Pool<SimDevice>, zeroes: Landing<'_>) {
        if zeroes.data.is_some() || zeroes.is_discard {
            return;
        }
        let Some(run) = self.run_of(zeroes) else {
            return;
        };
        self.refresh(pool);
        let was_owned_just_now = self.past.iter().any(|(number, past)| {
            self.zeroing.get(number).is_some_and(|count| *count > 0)
                && past.iter().any(|extent| overlap(extent, &run))
        });
        if was_owned_just_now || self.is_owned(&run) {
            self.own_zeroes.insert(zeroes.operation);
        }
    }

    /// Zeroes landed. If they are the pool's and no record has the place, whoever had it was done with it.
    fn zeroed(&mut self, pool: &Pool<SimDevice>, landing: Landing<'_>) {
        let is_its_own = self.own_zeroes.remove(&landing.operation);
        let Some(run) = self.run_of(landing) else {
            return;
        };
        self.refresh(pool);
        if !is_its_own && !self.is_owned(&run) && !self.given_back.contains(&run) {
            self.given_back.push(run);
        }
    }

    /// Looks at what lands.
    fn landing(&mut self, pool: &Pool<SimDevice>, landing: Landing<'_>) {
        let Some(data) = landing.data else {
            self.zeroed(pool, landing);
            return;
        };
        let mut fresh = false;
        for (index, bytes) in data.chunks_exact(SECTOR as usize).enumerate() {
            if !content::is_tagged(bytes) || self.violation.is_some() {
                continue;
            }
            if !std::mem::replace(&mut fresh, true) {
                self.refresh(pool);
            }
            let at = landing.offset_bytes + index as u64 * SECTOR;
            // A block that was written in part, on a plex that is not believed there yet: its other sectors are written as
            // they were, whoever left them. That nobody reads them is for the clients to see.
            let mut before = [0; SECTOR as usize];
            landing.before.read(at, &mut before);
            if before == *bytes {
                continue;
            }
            let problem = match content::decode(bytes) {
                Sector::Written { volume, sector, .. } => {
                    self.judge(landing.disk, at, volume, sector)
                }
                Sector::Zero | Sector::Strange => Some("damaged data".to_owned()),
            };
            if let Some(problem) = problem {
                let found = content::decode(bytes);
                self.violation = Some(format!(
                    "{found:?} lands at {at} of disk {}, in {} bytes at {}: {problem}",
                    landing.disk,
                    data.len(),
                    landing.offset_bytes
                ));
            }
        }
    }

    fn judge(&self, disk: usize, at: u64, number: u32, sector: u64) -> Option<String> {
        let Some(device) = self.device_of(disk) else {
            // It was added a moment ago.
            return None;
        };
        if at < DATA_STARTS_AT {
            return Some("that is the label or the configuration".into());
        }
        if self.unzeroed.iter().any(|extent| holds(extent, device, at)) {
            // Whether a client can read it there is checked by the clients, and after each crash.
            return None;
        }
        for record in self.seen.values() {
            let own = number_of(&record.name) == Some(number);
            if record
                .keys
                .iter()
                .any(|keys| holds(&keys.extent, device, at))
            {
                return Some(format!("that is the private region of {}", record.name));
            }
            for plex in &record.plexes {
                if !plex.extents().any(|extent| holds(extent, device, at)) {
                    continue;
                }
                if !own {
                    return Some(format!(
                        "that belongs to {}: {:?}",
                        record.name, record.plexes
                    ));
                }
                // In an intent, or in its place of one of the plexes (two may share extents).
                let in_place = |plex: &Plex| {
                    holds(&plex.log, device, at)
                        || locate(plex, sector * SECTOR) == Some((device, at))
                };
                if record.plexes.iter().any(in_place) {
                    return None;
                }
                return Some(format!("in {} it belongs elsewhere", record.name));
            }
        }
        // Nobody's: what was the volume's a moment ago (a plex that was retired, a volume that was deleted).
        let past = self
            .past
            .get(&number)
            .is_some_and(|past| past.iter().any(|extent| holds(extent, device, at)));
        if !past {
            return Some("that belongs to nobody".into());
        }
        let mut given_back = self.given_back.iter();
        let late = given_back.any(|extent| holds(extent, device, at));
        late.then(|| "that was the volume's and was given back".into())
    }
}

/// Watches everything that lands on the disks of `world` while `pool` lives.
pub fn watch(world: &SimWorld, pool: &Arc<Pool<SimDevice>>, owners: &Arc<Mutex<Owners>>) {
    let observer = |look: fn(&mut Owners, &Pool<SimDevice>, Landing<'_>)| {
        let (pool, owners) = (Arc::downgrade(pool), owners.clone());
        move |landing: Landing<'_>| {
            if let Some(pool) = pool.upgrade() {
                look(&mut owners.lock(), &pool, landing);
            }
        }
    };
    world.observe_with_submissions(observer(Owners::submitted), observer(Owners::landing));
}
