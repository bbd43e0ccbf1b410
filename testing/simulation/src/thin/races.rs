//! Sequences that chance would seldom produce, because any flush in between makes them harmless.
//!
//! The other guests rest meanwhile. The sequences consist of ordinary requests and commands, on volumes with whatever history
//! they have, and the ordinary checks judge them.

use std::time::Duration;

use block::simulation::{Effect, Fault, Operations};
use futures_lite::future::{or, zip};

use super::guests::{Change, Guest};
use super::life::Life;
use super::operator::Operator;

/// How many copies of the history crash at the critical moment. Each loses other writes.
const CRASHES: usize = 3;

/// The keeper does within this time what a request has left for it.
const KEEPER_TIME: Duration = Duration::from_millis(50);

/// Runs one race on a thin volume. `crash` crashes a copy of the history, and checks it.
pub async fn run(life: &Life, crash: &dyn Fn()) {
    let was_resting = life.is_resting.replace(true);
    let requests = async || life.requests.borrow().keys().next().map(u64::to_string);
    life.wait_for("the guests rest", requests).await;
    if let Some(operator) = Operator::of_any_volume(life)
        && let Some(volume) = life.volume(operator.number)
        && volume.record().thin.is_some()
    {
        let guest = Guest {
            life,
            number: operator.number,
            volume: &volume,
        };
        let crash = || (0..CRASHES).for_each(|_| crash());
        match life.chance(0..3) {
            0 => overwrite_after_a_clone(&operator, &guest, &crash).await,
            1 => reuse_after_an_unmap(&guest, &crash).await,
            _ => reuse_under_a_slow_request(&guest).await,
        }
    }
    life.is_resting.set(was_resting);
}

async fn await_keeper(life: &Life) {
    life.world.clock().sleep(KEEPER_TIME).await;
}

/// Makes the volume own all its chunks, durably.
async fn fill(guest: &Guest<'_>) {
    guest.change(Change::Write, &guest.all_sectors()).await;
    guest.flush().await;
    await_keeper(guest.life).await;
}

/// Unmaps the volume, and lets the keeper free its slots.
async fn empty(guest: &Guest<'_>) {
    guest.change(Change::Unmap, &guest.all_sectors()).await;
    await_keeper(guest.life).await;
}

/// Writes most of the volume, so that the freed slots get other chunks than they had.
async fn refill(guest: &Guest<'_>) {
    let start = guest.life.chance(1..4) * guest.life.plan.chunk_sectors;
    guest
        .change(Change::Write, &(start..guest.all_sectors().end))
        .await;
}

/// Two volumes are the only readers of some chunks. One stops reading them, and the other one overwrites them at once.
async fn overwrite_after_a_clone(operator: &Operator<'_>, source: &Guest<'_>, crash: &dyn Fn()) {
    let life = source.life;
    operator.delete_snapshots().await;
    fill(source).await;
    operator.take_snapshot().await;
    let Some(clone) = operator.create_clone().await else {
        return;
    };
    operator.delete_snapshots().await;
    if let Some(volume) = life.volume(clone.number) {
        let other = Guest {
            life,
            number: clone.number,
            volume: &volume,
        };
        for _ in 0..2 {
            await_keeper(life).await;
            let (sectors, mut guests) = (source.some_sectors(), [source, &other]);
            guests.rotate_left(life.chance(0..2) as usize);
            let change = if life.rarely(3) {
                Change::Unmap
            } else {
                Change::Write
            };
            guests[0].change(change, &sectors).await;
            guests[1].change(Change::Write, &sectors).await;
            crash();
        }
        life.count("race: overwrite after a clone");
    }
    clone.delete().await;
}

/// The power fails just when freed slots get new data.
async fn reuse_after_an_unmap(guest: &Guest<'_>, crash: &dyn Fn()) {
    let life = guest.life;
    fill(guest).await;
    empty(guest).await;
    let crashing = async {
        or(life.world.landings(life.chance(1..3)), await_keeper(life)).await;
        crash();
    };
    zip(crashing, refill(guest)).await;
    life.count("race: reuse after an unmap");
}

/// A read or a write is still on its way to a slot while its chunk is unmapped, and other chunks need slots.
async fn reuse_under_a_slow_request(guest: &Guest<'_>) {
    let (life, world) = (guest.life, &guest.life.world);
    fill(guest).await;
    let (sectors, reads) = (guest.some_sectors(), life.rarely(2));
    let operations = if reads {
        Operations::READS
    } else {
        Operations::CHANGES
    };
    let slow = Fault::new(Effect::Hang(Some(6 * KEEPER_TIME))).on(operations);
    (0..world.disks()).for_each(|disk| world.inject(disk, slow.clone().once()));
    let request = async {
        match reads {
            true => guest.read(&sectors).await,
            false => guest.change(Change::Write, &sectors).await,
        }
    };
    let overtaking = async {
        world.clock().sleep(Duration::from_millis(1)).await;
        (0..world.disks()).for_each(|disk| world.clear_faults(disk));
        empty(guest).await;
        refill(guest).await;
    };
    zip(request, overtaking).await;
    guest.read(&guest.all_sectors()).await;
    life.count("race: reuse under a slow request");
}
