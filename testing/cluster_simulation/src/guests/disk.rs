//! A volume that the guests share, as operators handle it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use simulated_kernel::{Notify, now, spawn};

use super::access::{Access, Gate, Standing};
use super::content::{Content, Instants};
use super::initiator::{Answer, Initiator, Refusal, Reservation};
use super::io::Writing;
use super::ledger::Ledger;
use super::volume::{Place, TRANSFER_BYTES, Volume, insist, persist};
use super::{GUESTS, Guests};
use crate::world::World;

/// Why a volume may break a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// Writes may fail for lack of space.
    NoSpace,
    /// Any request may fail.
    Unserved,
}

#[derive(Clone)]
pub struct Disk(Rc<Shared>);

pub struct Shared {
    pub(super) world: Rc<World>,
    pub(super) guests: Rc<Guests>,
    pub(super) volume: RefCell<Volume>,
    initiators: RefCell<[Rc<Initiator>; GUESTS]>,
    pub(super) ledger: RefCell<Ledger>,
    pub(super) access: RefCell<Access>,
    /// The snapshots that it must have, the oldest first.
    pub(super) snapshots: RefCell<Vec<(String, Content)>>,
    excuses: RefCell<BTreeSet<Excuse>>,
    is_paused: Cell<bool>,
    is_detached: Cell<bool>,
    /// Since when an operator may have replaced the data.
    idle_since: Cell<Duration>,
    activities: Cell<usize>,
    pub(super) may_join_domain: Cell<bool>,
    pub(super) is_in_domain: Cell<bool>,
    /// Where the last victim of a fence was writing.
    pub(super) contested: RefCell<Range<u64>>,
    pub(super) changed: Notify,
}

impl Deref for Disk {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

/// A pause waits until this is dropped.
pub(super) struct Activity(Disk);

impl Drop for Activity {
    fn drop(&mut self) {
        self.0.activities.set(self.0.activities.get() - 1);
        self.0.changed.notify();
    }
}

/// Gives the guests a volume that has this content. They write to it, and fence each other.
pub async fn attach(world: &Rc<World>, place: Place, content: Content) -> Disk {
    let disk = attach_paused(world, place, content).await;
    disk.resume();
    disk
}

/// As [`attach`], but the guests do only what they are told.
pub async fn attach_paused(world: &Rc<World>, place: Place, content: Content) -> Disk {
    let (guests, volume) = (Guests::of(world), Volume::look_up(world, &place).await);
    let kind = *world
        .random()
        .one_of(&[Reservation::RegistrantsOnly, Reservation::AllRegistrants]);
    let disk = Disk(Rc::new(Shared {
        world: Rc::clone(world),
        initiators: RefCell::new(guests.initiators(world, &volume)),
        ledger: RefCell::new(Ledger::new(&content)),
        access: RefCell::new(Access::new(kind, [(); GUESTS].map(|()| guests.new_key()))),
        snapshots: RefCell::default(),
        excuses: RefCell::default(),
        is_paused: Cell::new(true),
        is_detached: Cell::new(false),
        idle_since: Cell::new(now()),
        activities: Cell::new(0),
        may_join_domain: Cell::new(place.site == 0 && place.tenant.is_none()),
        is_in_domain: Cell::new(false),
        contested: RefCell::new(volume.areas().remove(0)),
        changed: Notify::default(),
        volume: RefCell::new(volume),
        guests,
    }));
    disk.change_all_grants(Gate::Opening).await;
    disk.guests.disks.borrow_mut().push(Rc::downgrade(&disk.0));
    (0..GUESTS).for_each(|guest| spawn(disk.clone().work(guest)).detach());
    spawn(disk.clone().fence_now_and_then()).detach();
    disk
}

impl Guests {
    pub(super) fn running_disks(&self) -> Vec<Disk> {
        self.disks
            .borrow()
            .iter()
            .filter_map(|it| it.upgrade().map(Disk))
            .filter(Disk::is_running)
            .collect()
    }
}

impl Disk {
    pub fn place(&self) -> Place {
        self.volume.borrow().place.clone()
    }

    /// What a snapshot may have that was taken at some instant of this time.
    pub fn content_between(&self, from: Duration, to: Duration) -> Content {
        self.ledger.borrow().content_between(from, to)
    }

    /// The same for a snapshot that was taken. Crash images check it too.
    pub fn note_snapshot(&self, name: &str, from: Duration, to: Duration) -> Content {
        let content = self.content_between(from, to);
        self.snapshots
            .borrow_mut()
            .push((name.to_owned(), content.clone()));
        content
    }

    /// The snapshot may be deleted from now on.
    pub fn forget_snapshot(&self, name: &str) {
        self.snapshots.borrow_mut().retain(|it| it.0 != name);
    }

    /// Returns when no guest waits for an answer. A guest that is fenced stays fenced.
    pub async fn pause(&self) {
        self.is_paused.set(true);
        self.become_idle().await;
    }

    pub fn resume(&self) {
        self.is_paused.set(false);
        self.changed.notify();
    }

    async fn become_idle(&self) {
        self.changed.notify();
        self.changed
            .until(|| (self.activities.get() == 0).then_some(()))
            .await;
        self.idle_since.set(now());
    }

    /// Stops the guests and takes their grants away, so that the volume can be rolled back or deleted.
    pub async fn detach(&self) {
        self.is_detached.set(true);
        self.become_idle().await;
        self.change_all_grants(Gate::Closing).await;
        // A delayed write would rightly land on the next volume with this LUN.
        self.initiators
            .borrow()
            .iter()
            .for_each(|it| it.reset_old_connections());
    }

    /// Undoes [`Self::detach`]. After a rollback, the volume has another content.
    pub async fn reattach(&self, content: Option<Content>) {
        let new = Volume::look_up(&self.world, &self.place()).await;
        let old = self.volume.replace(new.clone());
        if new.naa != old.naa {
            self.violation(format_args!(
                "its identifier has changed from {} to {}",
                old.naa, new.naa
            ));
        }
        self.initiators
            .replace(self.guests.initiators(&self.world, &new));
        if let Some(content) = content {
            self.ledger
                .borrow_mut()
                .replace(&content, self.idle_since.get(), now());
        }
        self.change_all_grants(Gate::Opening).await;
        self.is_detached.set(false);
        self.changed.notify();
    }

    /// The guests of a paused disk go to another site. After a switch they find their data and their keys there. After a
    /// promotion they find the content of a recovery point, and the operator clears its keys.
    pub async fn move_to(&self, site: usize, content: Option<Content>) {
        self.volume.borrow_mut().place.site = site;
        for guest in 0..GUESTS {
            self.change(guest, |it| it.portals.clear());
        }
        self.access.borrow_mut().generation = 0;
        if content.is_some() {
            self.clear_keys().await;
        }
        self.reattach(content).await;
    }

    async fn clear_keys(&self) {
        let (site, volume) = (
            &self.world.sites[self.place().site],
            self.place().to_string(),
        );
        insist(&self.world, "clearing the keys", async || {
            let keys = site.request(json!({"op": "keys", "volume": volume})).await?;
            if keys["lost_until"].is_string() {
                site.request(json!({"op": "keys-clear-lost", "volume": volume})).await
            } else if keys["generation"].is_null() || keys["registrations"] != json!([]) {
                site.request(json!({"op": "keys-remove", "volume": volume, "which": "all", "generation": keys["generation"]})).await
            } else {
                Ok(keys)
            }
        })
        .await;
        self.access.replace_with(|old| {
            Access::new(old.kind, [(); GUESTS].map(|()| self.guests.new_key()))
        });
    }

    async fn change_all_grants(&self, to: Gate) {
        for guest in 0..GUESTS {
            self.change(guest, |it| (it.grant, it.keeps_reading) = (to, false));
            insist(&self.world, "a grant", async || {
                self.send_grant(guest).await
            })
            .await;
        }
    }

    /// Writes whole blocks durably.
    pub async fn write(&self, offset: u64, bytes: u64) -> Answer<()> {
        self.in_transfers(offset, bytes, async |range| {
            self.write_as(self.any_guest()?, range, Writing::Fua).await
        })
        .await
    }

    /// Wrong data is a violation.
    pub async fn read(&self, offset: u64, bytes: u64) -> Answer<()> {
        self.in_transfers(offset, bytes, async |range| {
            self.read_as(self.any_guest()?, range).await.map(drop)
        })
        .await
    }

    async fn in_transfers(
        &self,
        offset: u64,
        bytes: u64,
        transfer: impl AsyncFn(Range<u64>) -> Answer<()>,
    ) -> Answer<()> {
        let end = offset + bytes;
        for start in (offset..end).step_by(TRANSFER_BYTES as usize) {
            persist(async || transfer(start..end.min(start + TRANSFER_BYTES)).await).await?;
        }
        Ok(())
    }

    /// Reads all data, and returns when that was. `None` means that some of it cannot be read.
    pub async fn verify(&self) -> Option<Instants> {
        let begun = now();
        self.read_all().await.ok().map(|()| begun..=now())
    }

    pub(super) async fn read_all(&self) -> Answer<()> {
        let (volume, content) = (
            self.volume.borrow().clone(),
            self.content_between(Duration::ZERO, now()),
        );
        volume
            .read_all(&content, async |range| {
                self.read_as(self.any_guest()?, range).await
            })
            .await
            .map(drop)
    }

    pub fn excuse(&self, excuse: Excuse) {
        self.excuses.borrow_mut().insert(excuse);
    }

    pub fn end_excuse(&self, excuse: Excuse) {
        self.excuses.borrow_mut().remove(&excuse);
    }

    pub(super) fn has_excuse(&self, excuse: Excuse) -> bool {
        self.excuses.borrow().contains(&excuse)
    }

    pub fn keep_out_of_domains(&self) {
        self.may_join_domain.set(false);
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_paused.get() && !self.is_detached.get()
    }

    pub(super) fn try_activity(&self) -> Option<Activity> {
        self.is_running().then(|| {
            self.activities.set(self.activities.get() + 1);
            Activity(self.clone())
        })
    }

    pub(super) async fn activity(&self) -> Activity {
        self.changed.until(|| self.try_activity()).await
    }

    pub(super) fn initiator(&self, guest: usize) -> Rc<Initiator> {
        Rc::clone(&self.initiators.borrow()[guest])
    }

    pub(super) fn standing(&self, guest: usize) -> Standing {
        self.access.borrow().guests[guest].clone()
    }

    /// A random guest that nobody is keeping out.
    pub(super) fn any_guest(&self) -> Answer<usize> {
        let guests = Vec::from_iter((0..GUESTS).filter(|it| self.standing(*it).may_register()));
        self.world
            .random()
            .pick(&guests)
            .copied()
            .ok_or(Refusal::NoAccess)
    }

    pub(super) fn change(&self, guest: usize, change: impl FnOnce(&mut Standing)) {
        let standing = &mut self.access.borrow_mut().guests[guest];
        change(standing);
        standing.revision += 1;
        if standing.has(Gate::Closed) {
            self.ledger.borrow_mut().fence(guest, now());
            self.guests.acknowledgements.count();
        } else {
            self.ledger.borrow_mut().unfence(guest, now());
        }
        self.changed.notify();
    }

    pub(super) fn violation(&self, what: impl Display) {
        self.world
            .violation(format_args!("volume {}: {what}", self.place()));
    }
}
