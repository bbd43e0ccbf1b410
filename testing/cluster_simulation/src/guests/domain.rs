//! The life of a fence domain: it is created, fences one guest on all its volumes, lets it in again, and is deleted.

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future;
use random::Random;
use serde_json::{Map, Value, json};
use simulated_kernel::sleep;

use super::GUESTS;
use super::access::{Gate, Standing};
use super::disk::{Activity, Disk};
use super::volume::insist;
use crate::world::{Feature, World};

pub(super) const NAME: &str = "web";

pub(super) struct Domain {
    world: Rc<World>,
    disks: Vec<Disk>,
    _activities: Vec<Activity>,
}

pub(super) fn member(guest: usize) -> String {
    format!("vm{guest}")
}

impl Domain {
    /// Takes this disk and all others on which nobody is fenced, unless there is a domain already.
    pub fn gather(first: &Disk) -> Option<Self> {
        if !first.may_join_domain.get()
            || !first.is_running()
            || first.guests.has_domain.replace(true)
        {
            return None;
        }
        let mut disks = first.guests.running_disks();
        disks.retain(|it| it.may_join_domain.get() && it.access.borrow().all_are_admitted());
        disks.iter().for_each(|it| it.is_in_domain.set(true));
        Some(Self {
            world: Rc::clone(&first.world),
            _activities: disks.iter().filter_map(Disk::try_activity).collect(),
            disks,
        })
    }

    pub async fn run(self, victim: usize) {
        let (site, random) = (self.world.site(), &mut self.world.random());
        let _feature = self.world.using(Feature::Domain);
        let members = Map::from_iter((0..GUESTS).map(|guest| {
            let initiator = self.disks[0].initiator(guest).guest().initiator_name();
            (
                member(guest),
                json!({"initiators": [initiator], "votes": 1, "methods": ["reservation"]}),
            )
        }));
        let volumes = Vec::from_iter(self.disks.iter().map(|it| it.place().volume));
        let create =
            json!({"op": "domain-create", "name": NAME, "volumes": volumes, "members": members});
        if site.request(create).await.is_ok() {
            self.fence(victim, random).await;
            sleep(Duration::from_millis(random.within(300..4000))).await;
            self.unfence(victim).await;
        }
        insist(&self.world, "deleting a domain", async || {
            match site
                .request(json!({"op": "domain-delete", "name": NAME}))
                .await
            {
                Err(error) if error.code() == "not-found" => Ok(Value::Null),
                reply => reply,
            }
        })
        .await;
        self.disks.iter().for_each(|it| it.is_in_domain.set(false));
        self.disks[0].guests.has_domain.set(false);
    }

    async fn fence(&self, victim: usize, random: &mut Random) {
        for disk in &self.disks {
            disk.begin_fence(victim, |it| it.domain = Gate::Closing);
            // The reservation passes to another member, or is released.
            disk.access.borrow_mut().holder = None;
        }
        self.disks[0].guests.announce_fence(random).await;
        if !(random.one_in(2) && self.loses_race(victim).await) {
            self.insist(
                json!({"op": "fence", "domain": NAME, "member": member(victim), "wait_ms": 20_000}),
            )
            .await;
        }
        self.change(victim, |it| {
            (it.domain, it.registration, it.portals) = (Gate::Closed, Gate::Opening, [].into())
        });
        for disk in &self.disks {
            disk.read_contested().await;
        }
    }

    /// The victim claims the domain for itself, and the other two for themselves.
    async fn loses_race(&self, victim: usize) -> bool {
        let wins = async |guest: usize, with: &[String]| {
            let id = format!("{:032x}", self.disks[0].guests.new_number());
            let claim = json!({"op": "domain-race", "domain": NAME, "member": member(guest), "with": with, "id": id});
            self.world
                .site()
                .request(claim)
                .await
                .is_ok_and(|it| it["verdict"] == "won")
        };
        let (one, other) = ((victim + 1) % GUESTS, (victim + 2) % GUESTS);
        let (minority, majority) =
            future::zip(wins(victim, &[]), wins(one, &[member(other)])).await;
        if minority {
            self.world.violation(format_args!(
                "vm{victim} has won a race with one vote of three"
            ));
        }
        majority
    }

    async fn unfence(&self, victim: usize) {
        let domain = self
            .insist(json!({"op": "domain-show", "name": NAME}))
            .await;
        if !domain["members"][victim]["fence"].is_object() {
            self.world.violation(format_args!(
                "the fence of vm{victim} is forgotten: {domain}"
            ));
        }
        for disk in &self.disks {
            disk.test_fence(victim).await;
        }
        self.change(victim, |it| it.domain = Gate::Opening);
        self.insist(json!({"op": "unfence", "domain": NAME, "member": member(victim)}))
            .await;
        self.change(victim, |it| it.domain = Gate::Open);
    }

    fn change(&self, guest: usize, change: fn(&mut Standing)) {
        self.disks.iter().for_each(|it| it.change(guest, change));
    }

    async fn insist(&self, request: Value) -> Value {
        insist(&self.world, &request.to_string(), async || {
            self.world.site().request(request.clone()).await
        })
        .await
    }
}
