//! What the tasks of a history share: its plan, its sites, and the oracle's record.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use block::simulation::SimWorld;
use random::Random;
use uuid::Uuid;

use super::Plant;
use super::site::Site;
use crate::volumes::Summary;
use crate::volumes::violation::{trace, violation};

pub const GROUP: &str = "web";
pub const MIB: u64 = 1 << 20;
pub const YEAR_MS: i64 = 365 * 86_400_000;
/// The places of a volume that the guest writes. The last one exists only after the volume has grown.
pub const SLOTS: usize = 7;
/// The size of a new volume.
pub const VOLUME_BYTES: u64 = 8 * MIB;
/// In simulated time, nothing takes this long unless it hangs.
pub const HANG: Duration = Duration::from_secs(1800);

/// What is fixed for a history.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub plant: Option<Plant>,
    pub volumes: usize,
    /// One bit for each volume.
    pub thin: u64,
    pub has_thin_replicas: bool,
    pub has_domain: bool,
    /// The disks of each site. With three, volumes have two copies.
    pub disks: [usize; 2],
    pub has_hard_disks: bool,
    /// Some writes have a MiB, so that a point needs several requests.
    pub has_large_writes: bool,
    /// The longest usual delay of a message.
    pub latency_us: u64,
    /// One message in so many has trouble.
    pub trouble_one_in: u64,
    /// Whether operators use force.
    pub forces: bool,
    /// The copies that crash during each life.
    pub looks: u64,
}

impl Plan {
    pub fn new(random: &mut Random, plant: Option<Plant>, looks: u64) -> Plan {
        let mut below = |end: u64| random.bits() % end;
        Plan {
            plant,
            looks,
            volumes: 1 + below(3) as usize,
            thin: below(8),
            has_thin_replicas: below(4) == 0,
            has_domain: below(2) == 0 || plant == Some(Plant::ForgottenFence),
            disks: [[1, 1], [1, 1], [3, 1], [1, 3], [3, 3]][below(5) as usize],
            has_hard_disks: below(6) == 0,
            has_large_writes: below(6) == 0,
            latency_us: [2_000, 200_000, 8_000_000][below(3) as usize],
            trouble_one_in: [6, 20, 100][below(3) as usize],
            forces: below(2) == 0 || plant == Some(Plant::SecretForce),
        }
    }

    /// The bytes of a slot. The first two share a chunk.
    pub fn slot(&self, slot: usize) -> Range<u64> {
        let start = [
            0,
            8192,
            MIB - 4096,
            3 * MIB,
            5 * MIB + 61_440,
            VOLUME_BYTES - 4096,
            VOLUME_BYTES,
        ][slot];
        start
            ..start
                + if self.has_large_writes && (2..5).contains(&slot) {
                    MIB + 8192
                } else if slot == 5 {
                    4096
                } else {
                    8192
                }
    }
}

/// The number of the write that each slot of each volume has, or 0 for zeroes.
pub type Data = Rc<Vec<u32>>;

/// What a cluster has at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    pub data: Data,
    /// The keys of each volume.
    pub keys: Vec<reservation::State>,
    /// The members that are fenced.
    pub fenced: BTreeSet<String>,
}

/// A forced promotion that an operator has begun.
#[derive(Clone, Debug)]
pub struct Forced {
    /// The data of the point that was named.
    pub at: Option<Data>,
    pub members: Vec<String>,
}

/// What the oracle knows of one site.
#[derive(Clone, Default)]
pub struct SiteModel {
    /// What its guest was last told.
    pub acknowledged: Cluster,
    /// The same after the change that is in flight.
    pub pending: Option<Cluster>,
    /// The epoch in which its guest has last seen it serve. `None` once it is a replica.
    pub served_in: Option<u64>,
    /// It has become the replica after it had served. Its last point may be its own then.
    pub has_served: bool,
    /// What it had when it closed for a switch, by the epoch that it offers.
    pub offers: BTreeMap<u64, Cluster>,
    /// The data of its latest offer that the other site has begun to serve.
    pub handed_over: Option<Data>,
    pub forced: Option<Forced>,
    /// The first point that it had as a replica.
    pub first_point: Option<Uuid>,
}

/// The numbers of the writes that a slot has before and after a write. Slots are counted across all volumes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Overwrite {
    pub slot: usize,
    pub old: u32,
    pub new: u32,
}

/// What outlives a crash.
#[derive(Clone, Default)]
pub struct Model {
    /// The data after each write of any guest. A recovery point must be one of them.
    pub states: Vec<Data>,
    /// The data that each point had when it was first read, at either site.
    pub points: BTreeMap<Uuid, Data>,
    /// The writes that were under way while a point may have been taken. It may have a part of such a write, as a disk may after
    /// a power cut.
    pub overlapping: Vec<Overwrite>,
    pub sites: [SiteModel; 2],
    /// An operator has used force since the sites last agreed.
    pub may_be_split: bool,
}

/// Both sites, until both crash.
pub struct Life {
    pub plan: Plan,
    pub world: SimWorld,
    pub summary: Rc<RefCell<Summary>>,
    pub model: RefCell<Model>,
    pub sites: RefCell<Vec<Rc<Site>>>,
    /// The network has no trouble.
    pub is_calm: Cell<bool>,
    /// The kinds of the commands and requests that are under way.
    pub active: RefCell<Vec<&'static str>>,
}

struct Active<'a>(&'a Life, &'static str);

impl Drop for Active<'_> {
    fn drop(&mut self) {
        let mut active = self.0.active.borrow_mut();
        if let Some(at) = active.iter().position(|kind| *kind == self.1) {
            active.swap_remove(at);
        }
    }
}

impl Life {
    pub fn site(&self, number: usize) -> Rc<Site> {
        self.sites.borrow()[number].clone()
    }

    pub fn chance(&self, range: Range<u64>) -> u64 {
        self.world.chance(range)
    }

    /// True in one of so many calls.
    pub fn rarely(&self, calls: u64) -> bool {
        self.chance(0..calls) == 0
    }

    pub async fn doze(&self, most_us: u64) {
        self.world
            .clock()
            .sleep(Duration::from_micros(self.chance(1..most_us)))
            .await;
    }

    /// Runs a command or a request, and counts its outcome. It must not hang, and neither site may call the other invalid.
    pub async fn attempt<T, E: std::fmt::Display>(
        &self,
        site: &Site,
        kind: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        trace!(
            "{:?} site {} begins: {kind}",
            self.world.time(),
            site.number
        );
        self.active.borrow_mut().push(kind);
        let _active = Active(self, kind);
        let Some(result) = self.world.clock().at_most(HANG, Box::pin(work)).await else {
            violation(&format!("{kind} at site {} hangs", site.number))
        };
        let error = result.as_ref().err().map(ToString::to_string);
        trace!(
            "{:?} site {} ends {kind}: {error:?}; {}",
            self.world.time(),
            site.number,
            site.standing()
        );
        // No site of these histories is restored from a copy.
        let is_wrong =
            |it: &&String| it.contains("invalid message") || it.contains("went back in time");
        if let Some(error) = error.as_ref().filter(is_wrong) {
            violation(&format!("{kind} at site {}: {error}", site.number));
        }
        let summary = &mut *self.summary.borrow_mut();
        *if error.is_none() {
            &mut summary.done
        } else {
            &mut summary.refused
        }
        .entry(kind)
        .or_default() += 1;
        result
    }
}
