//! The search for places. It is pure and deterministic.
//!
//! One attempt places the volumes one after the other and never goes back. The first attempt chooses as the pool does for
//! single volumes. The second takes the volumes with the fewest choices first. Later attempts move the volume that did not fit
//! to the front, and try the devices in pseudo-random orders.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pool_config::DeviceRole;
use pool_model::plan::{CopyPlan, Plan, VolumePlan};

use super::{
    KEYS_BYTES, Room, Wanted, bytes_of_column, keys_of, log_and_checksum_bytes, short_of_keys,
};
use crate::allocator::DATA_UNIT_BYTES;
use crate::pool::placement::Risk;
use crate::pool::quorum::REGION_BYTES as QUORUM_BYTES;
use crate::pool::{CreateVolume, DisksBelow, LayoutRequest, MAX_COLUMNS};

/// The search places at most this many volumes in all its attempts together, within the limits on attempts.
const MOST_PLACINGS: usize = 200_000;
const FEWEST_ATTEMPTS: usize = 6;
const MOST_ATTEMPTS: usize = 600;
/// Orders of devices that are tried for one volume in one attempt.
const ORDERS: usize = 6;

/// Looks for places for all volumes, each of which has passed [`check`](super::check). Of the plans that it finds, it returns
/// the one with the most copies of keys. `None`: it found none, although a tight one may exist.
pub fn find(wanted: Wanted<'_>, rooms: &[Room]) -> Option<Plan> {
    search(wanted, rooms, false)
}

/// As [`find`], but the columns of one copy may share devices, as they do after a stripe has grown or a device was evacuated.
/// That costs speed and no safety. It is the last resort for a backup without recorded places.
pub fn find_sharing(wanted: Wanted<'_>, rooms: &[Room]) -> Option<Plan> {
    search(wanted, rooms, true)
}

/// Prefers healthy and separate physical disks, unless the volumes or their keys fit only without that.
fn search(wanted: Wanted<'_>, rooms: &[Room], may_share: bool) -> Option<Plan> {
    let careful = best_attempt(wanted, rooms, may_share);
    let plain = Vec::from_iter(rooms.iter().map(|room| Room {
        disks: DisksBelow::default(),
        ..room.clone()
    }));
    let short = |plan: &Plan| short_of_keys(wanted, plan, rooms).len();
    if plain == rooms || careful.as_ref().map(short) == Some(0) {
        return careful;
    }
    careful
        .into_iter()
        .chain(best_attempt(wanted, &plain, may_share))
        .min_by_key(short)
}

fn best_attempt(wanted: Wanted<'_>, rooms: &[Room], may_share: bool) -> Option<Plan> {
    let mut start = Attempt::new(wanted, rooms)?;
    for (volume, request) in wanted.volumes.iter().enumerate() {
        for name in &request.keys_on {
            let device = start.device(name)?;
            start.add_keys(volume, device).then_some(())?;
        }
    }
    let count = wanted.volumes.len();
    let attempts = (MOST_PLACINGS / count.max(1)).clamp(FEWEST_ATTEMPTS, MOST_ATTEMPTS);
    let mut order: Vec<usize> = (0..count).collect();
    let mut random = SplitMix(0);
    let mut best: Option<(usize, Plan)> = None;
    for number in 0..attempts {
        if number == 1 {
            order.sort_by_key(|volume| difficulty(&wanted.volumes[*volume]));
        }
        let mut attempt = start.clone();
        // Keys that are placed last get what the data leaves. Keys that are placed first can take what the data needs.
        match number % 3 {
            2 => attempt.fill_keys(usize::MAX),
            0 if number > 0 => attempt.fill_keys(1),
            _ => true,
        };
        let style = Style {
            shuffled: number > 3 && random.below(4) > 0,
            whole_first: number < attempts / 3 || random.below(2) == 0,
            may_share,
        };
        let stuck = order
            .iter()
            .position(|volume| !attempt.place(*volume, style, &mut random));
        if let Some(stuck) = stuck {
            order[..=stuck].rotate_right(1);
        } else if attempt.fill_keys(usize::MAX) {
            let keys = attempt.keys.iter().map(Vec::len).sum();
            let plan = attempt.finish();
            if short_of_keys(wanted, &plan, rooms).is_empty() {
                return Some(plan);
            }
            if best.as_ref().is_none_or(|(most, _)| keys > *most) {
                best = Some((keys, plan));
            }
        }
    }
    best.map(|(_, plan)| plan)
}

/// Puts the data where `recorded` says, and the keys too as far as they fit. Each volume and its record have passed
/// [`check`](super::check). `None`: a volume has no record, or a device is missing or too small.
pub fn follow(wanted: Wanted<'_>, recorded: &Plan, rooms: &[Room]) -> Option<Plan> {
    let mut attempt = Attempt::new(wanted, rooms)?;
    for (volume, request) in wanted.volumes.iter().enumerate() {
        for copy in &recorded.get(&request.name)?.copies {
            let mut copy = copy.clone();
            let column_bytes = bytes_of_column(request, copy.columns.len())?;
            attempt.take_data(&copy.log, log_and_checksum_bytes(request))?;
            for column in &mut copy.columns {
                // The volume may have been made smaller in the backup.
                let mut left = column_bytes;
                for (device, bytes) in column.iter_mut() {
                    *bytes = left.min(*bytes);
                    left -= *bytes;
                    attempt.take_data(device, *bytes)?;
                }
                column.retain(|_, bytes| *bytes > 0);
            }
            attempt.copies[volume].push(copy);
        }
    }
    for (volume, request) in wanted.volumes.iter().enumerate() {
        for name in &recorded.get(&request.name)?.keys {
            if let Some(device) = attempt.device(name)
                && attempt.keys[volume].len() < keys_of(request)
            {
                attempt.add_keys(volume, device);
            }
        }
    }
    attempt.fill_keys(usize::MAX).then(|| attempt.finish())
}

/// Sorts the volumes with the fewest choices first. A single linear copy without named devices fits into any leftovers.
fn difficulty(request: &CreateVolume) -> (usize, Reverse<u64>) {
    let parts = request.mirrors.max(1)
        * match request.layout {
            LayoutRequest::Linear => 1,
            LayoutRequest::Striped { columns, .. } => columns.unwrap_or(2),
        };
    let spare_devices = match request.on.len() {
        0 => usize::MAX - parts,
        named => named.saturating_sub(parts),
    };
    (spare_devices, Reverse(request.plex_bytes()))
}

/// How an attempt chooses devices.
#[derive(Clone, Copy)]
struct Style {
    /// In a random order, and not as named or the emptiest first.
    shuffled: bool,
    /// A device that holds a whole column comes before those that hold a part.
    whole_first: bool,
    /// The columns of one copy may share devices.
    may_share: bool,
}

/// Pseudo-random numbers (SplitMix64) that are the same in every run.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn shuffle(&mut self, devices: &mut [usize]) {
        for last in (1..devices.len()).rev() {
            devices.swap(last, self.below(last + 1));
        }
    }
}

/// What is placed so far. Volumes and devices are known by their positions.
#[derive(Clone)]
struct Attempt<'a> {
    volumes: &'a [CreateVolume],
    /// By name, so that the order in which they were given does not matter.
    rooms: Vec<&'a Room>,
    free: Vec<u64>,
    copies: Vec<Vec<CopyPlan>>,
    keys: Vec<Vec<usize>>,
}

impl<'a> Attempt<'a> {
    /// With the quorum regions placed.
    fn new(wanted: Wanted<'a>, rooms: &'a [Room]) -> Option<Self> {
        let mut rooms: Vec<&Room> = rooms.iter().collect();
        rooms.sort_by_key(|room| &room.name);
        let mut attempt = Self {
            volumes: wanted.volumes,
            free: rooms.iter().map(|room| room.free_bytes).collect(),
            rooms,
            copies: vec![Vec::new(); wanted.volumes.len()],
            keys: vec![Vec::new(); wanted.volumes.len()],
        };
        for name in wanted.quorum {
            let device = attempt.device(name)?;
            attempt.free[device] = attempt.free[device].checked_sub(QUORUM_BYTES)?;
        }
        Some(attempt)
    }

    fn device(&self, name: &str) -> Option<usize> {
        let found = self
            .rooms
            .binary_search_by(|room| room.name.as_str().cmp(name));
        found.ok()
    }

    fn risk(&self, device: usize, others: &[usize]) -> Risk {
        self.rooms[device]
            .disks
            .risk(others.iter().map(|it| &self.rooms[*it].disks))
    }

    fn holds_data(&self, device: usize) -> bool {
        self.rooms[device].role == DeviceRole::Data
    }

    fn take_data(&mut self, name: &str, bytes: u64) -> Option<()> {
        let device = self.device(name).filter(|d| self.holds_data(*d))?;
        self.free[device] = self.free[device].checked_sub(bytes)?;
        Some(())
    }

    /// The open devices, the emptiest first.
    fn open_devices(&self) -> Vec<usize> {
        let open = (0..self.rooms.len()).filter(|device| !self.rooms[*device].closed);
        let mut open: Vec<usize> = open.collect();
        open.sort_by_key(|device| Reverse(self.free[*device]));
        open
    }

    /// Places all copies of a volume's data, or none.
    fn place(&mut self, volume: usize, style: Style, random: &mut SplitMix) -> bool {
        let request = &self.volumes[volume];
        let mut devices = match request.on.as_slice() {
            [] => self.open_devices(),
            named => named.iter().filter_map(|name| self.device(name)).collect(),
        };
        let mut seen = vec![false; self.rooms.len()];
        devices.retain(|d| self.holds_data(*d) && !std::mem::replace(&mut seen[*d], true));
        let columns = match request.layout {
            LayoutRequest::Linear => 1..=1,
            LayoutRequest::Striped {
                columns: Some(columns),
                ..
            } => columns..=columns,
            LayoutRequest::Striped { columns: None, .. } => {
                2..=(devices.len() / request.mirrors.max(1)).clamp(2, MAX_COLUMNS)
            }
        };
        for order in 0..ORDERS {
            if style.shuffled || order > 0 {
                random.shuffle(&mut devices);
            }
            let style = Style {
                whole_first: style.whole_first && order < ORDERS / 2,
                may_share: style.may_share && (order > 0 || style.shuffled),
                ..style
            };
            for columns in columns.clone().rev() {
                if let Some((copies, free)) = self.copies(request, columns, &devices, style) {
                    (self.copies[volume], self.free) = (copies, free);
                    return true;
                }
            }
        }
        false
    }

    /// The copies of a volume, each on devices of its own, and the free space that they leave.
    fn copies(
        &self,
        request: &CreateVolume,
        columns: usize,
        devices: &[usize],
        style: Style,
    ) -> Option<(Vec<CopyPlan>, Vec<u64>)> {
        let column_bytes = bytes_of_column(request, columns)?;
        let (mut unused, mut free) = (devices.to_vec(), self.free.clone());
        if columns > 1 && request.mirrors > 1 {
            // The columns of one copy take the devices of one disk, so that another disk is left for the next copy.
            let disks = |device: &usize| &self.rooms[*device].disks.names;
            unused.sort_by_cached_key(|a| {
                devices
                    .iter()
                    .position(|b| a == b || !disks(a).is_disjoint(disks(b)))
            });
        }
        let (mut copies, mut taken) = (Vec::new(), Vec::<usize>::new());
        for _ in 0..request.mirrors.max(1) {
            unused.sort_by_cached_key(|device| self.risk(*device, &taken));
            let (mut placed, mut log, mut own) = (Vec::new(), None, Vec::new());
            for _ in 0..columns {
                if style.may_share {
                    // A mirror keeps to few devices, so that some are left for the next copy.
                    let at = if request.mirrors > 1 { 0 } else { unused.len() };
                    let again: Vec<usize> = own
                        .iter()
                        .copied()
                        .filter(|d| !unused.contains(d))
                        .collect();
                    unused.splice(at..at, again);
                }
                let (mut shares, mut left) = (BTreeMap::new(), column_bytes);
                while left > 0 {
                    let log_bytes = if log.is_none() {
                        log_and_checksum_bytes(request)
                    } else {
                        0
                    };
                    let with =
                        |bytes: u64| unused.iter().position(|d| free[*d] >= log_bytes + bytes);
                    let first = with(DATA_UNIT_BYTES)?;
                    let risk = |at: usize| self.risk(unused[at], &taken);
                    let whole =
                        with(left).filter(|at| style.whole_first && risk(*at) <= risk(first));
                    let device = unused.remove(whole.unwrap_or(first));
                    let room = (free[device] - log_bytes) / DATA_UNIT_BYTES * DATA_UNIT_BYTES;
                    let bytes = left.min(room);
                    free[device] -= log_bytes + bytes;
                    left -= bytes;
                    log.get_or_insert(device);
                    if !own.contains(&device) {
                        own.push(device);
                    }
                    shares.insert(self.rooms[device].name.clone(), bytes);
                }
                placed.push(shares);
            }
            unused.retain(|device| !own.contains(device));
            taken.extend(own);
            copies.push(CopyPlan {
                columns: placed,
                log: self.rooms[log?].name.clone(),
            });
        }
        Some((copies, free))
    }

    fn can_have_keys(&self, volume: usize, device: usize) -> bool {
        self.free[device] >= KEYS_BYTES && !self.keys[volume].contains(&device)
    }

    fn add_keys(&mut self, volume: usize, device: usize) -> bool {
        let fits = self.can_have_keys(volume, device);
        if fits {
            self.free[device] -= KEYS_BYTES;
            self.keys[volume].push(device);
        }
        fits
    }

    /// Devices that can take another copy of a volume's keys: the safest first, then those of its data, a tiebreaker last.
    fn keys_devices(&self, volume: usize) -> Vec<usize> {
        let has_data = |device: usize| {
            let mut columns = self.copies[volume].iter().flat_map(|copy| &copy.columns);
            columns.any(|column| column.contains_key(&self.rooms[device].name))
        };
        let mut devices = self.open_devices();
        devices.retain(|device| self.can_have_keys(volume, *device));
        devices.sort_by_cached_key(|it| {
            (
                !self.holds_data(*it),
                self.risk(*it, &self.keys[volume]),
                !has_data(*it),
            )
        });
        devices
    }

    /// Gives each volume an odd number of copies of its keys, and then more, up to `most`. False if a volume has none.
    fn fill_keys(&mut self, most: usize) -> bool {
        for volume in 0..self.volumes.len() {
            if !self.keys[volume].len().is_multiple_of(2) {
                continue;
            }
            if let Some(device) = self.keys_devices(volume).first() {
                self.add_keys(volume, *device);
            } else if let Some(device) = self.keys[volume].pop() {
                self.free[device] += KEYS_BYTES;
            } else {
                return false;
            }
        }
        for volume in 0..self.volumes.len() {
            let wanted = keys_of(&self.volumes[volume]).min(most);
            let pairs = wanted.saturating_sub(self.keys[volume].len()) / 2;
            for _ in 0..2 * pairs.min(self.keys_devices(volume).len() / 2) {
                let device = self.keys_devices(volume)[0];
                self.add_keys(volume, device);
            }
        }
        true
    }

    fn finish(self) -> Plan {
        let placed = self.copies.into_iter().zip(self.keys);
        let volumes = self.volumes.iter().zip(placed);
        let plan = volumes.map(|(request, (copies, keys))| {
            let keys = keys.iter().map(|device| self.rooms[*device].name.clone());
            let keys = keys.collect();
            (request.name.clone(), VolumePlan { copies, keys })
        });
        plan.collect()
    }
}
