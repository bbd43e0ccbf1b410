//! Three guests that share volumes over iSCSI and NVMe, and the oracles that judge each answer they get.
//!
//! No answer may ever have wrong data (`ledger`), let a fenced guest in, or show wrong keys (`access`). A request may fail only
//! during faults that the pool need not survive (`strict`).

mod access;
mod acknowledged;
mod checks;
mod content;
mod disk;
mod domain;
mod fences;
mod initiator;
mod io;
mod late_write;
mod ledger;
pub mod pauses;
mod scripted;
pub mod stock_agents;
mod strict;
mod visitor;
mod volume;
mod waits;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

pub use acknowledged::{Acknowledged, Served};
pub use checks::{each_is_served, finish, read_volume, served};
pub use content::{Content, Instants, is_guest_data};
pub use disk::{Disk, Excuse, attach, attach_paused};
use futures_lite::future;
pub use initiator::Refusal;
use initiator::{Guest, Initiator};
pub use late_write::late_write;
use random::Random;
pub use scripted::Client;
use simulated_kernel::{Notify, sleep};
pub use strict::{BESIDE_A_SICK_PART, LONGEST_PAUSE, be_impatient, be_strict};
pub use visitor::Visitor;
use volume::Volume;
pub use volume::{Place, insist};
pub use waits::durable_waits;

use crate::world::{Feature, World};

const GUESTS: usize = 3;

struct Guests {
    all: [Guest; GUESTS],
    /// The volumes of a target share its sessions.
    initiators: RefCell<BTreeMap<String, [Rc<Initiator>; GUESTS]>>,
    disks: RefCell<Vec<Weak<disk::Shared>>>,
    last_number: Cell<u32>,
    has_domain: Cell<bool>,
    is_finishing: Cell<bool>,
    strict_since: Cell<Option<Duration>>,
    /// For how long a strict guest waits.
    longest_pause: Cell<Duration>,
    fences: Events,
    /// Of durable writes and of fences.
    acknowledgements: Events,
}

/// Something that happens again and again.
#[derive(Default)]
struct Events {
    total: Cell<u64>,
    counted: Notify,
}

impl Events {
    fn count(&self) {
        self.total.update(|total| total + 1);
        self.counted.notify();
    }

    async fn next(&self) {
        let before = self.total.get();
        self.counted
            .until(|| (self.total.get() > before).then_some(()))
            .await;
    }
}

impl Guests {
    /// They are started when they are first needed.
    fn of(world: &World) -> Rc<Self> {
        let guests = world.guests.get_or_init(|| Rc::new(Self::new(world)));
        Rc::clone(guests)
            .downcast()
            .expect("only this function sets it")
    }

    /// The first guest always has iSCSI paths to all servers and resets none. The second one always uses NVMe.
    fn new(world: &World) -> Self {
        let random = &mut world.random();
        world.uses(Feature::Iscsi);
        world.uses(Feature::Nvme);
        if world.site().servers.len() > 1 {
            world.uses(Feature::Multipath);
        }
        Self {
            all: std::array::from_fn(|number| Guest {
                name: format!("vm{number}"),
                host: world.guest_host(&format!("vm{number}")),
                uses_nvme: [false, true, random.one_in(3)][number],
                uses_pool_address: [false, random.one_in(2), true][number],
                resets_connections: number > 0 && random.one_in(2),
            }),
            initiators: RefCell::default(),
            disks: RefCell::default(),
            last_number: Cell::default(),
            has_domain: Cell::default(),
            is_finishing: Cell::default(),
            strict_since: Cell::default(),
            longest_pause: Cell::new(LONGEST_PAUSE),
            fences: Events::default(),
            acknowledgements: Events::default(),
        }
    }

    fn initiators(&self, world: &World, volume: &Volume) -> [Rc<Initiator>; GUESTS] {
        let start = |guest| {
            Rc::new(Initiator::start(
                guest,
                &world.sites[volume.place.site],
                &volume.target,
            ))
        };
        let mut known = self.initiators.borrow_mut();
        known
            .entry(volume.target.clone())
            .or_insert_with(|| self.all.each_ref().map(start))
            .clone()
    }

    /// It is never zero, and never the same twice.
    fn new_number(&self) -> u32 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    fn new_key(&self) -> u64 {
        // These guests decide a split themselves. `health` would take short keys for those of `fence_scsi`.
        1 << 32 | u64::from(self.new_number())
    }

    /// It never waits.
    async fn may_fence(&self, world: &World) -> bool {
        !self.is_finishing.get() && future::poll_once(world.continues()).await == Some(true)
    }

    /// Gives the victim's writes a head start. The caller then sends the fence.
    async fn announce_fence(&self, random: &mut Random) {
        let longest = *random.one_of(&[300, 3000, 10_000]);
        sleep(Duration::from_micros(random.below(longest))).await;
        self.fences.count();
    }
}

/// Returns when the next fence is being sent.
pub async fn fence_under_way(world: &World) {
    Guests::of(world).fences.next().await;
}

/// Returns when the next durable write or fence has been acknowledged.
pub async fn next_acknowledgement(world: &World) {
    Guests::of(world).acknowledgements.next().await;
}

/// How many of those there have been.
pub fn acknowledgements(world: &World) -> u64 {
    Guests::of(world).acknowledgements.total.get()
}
