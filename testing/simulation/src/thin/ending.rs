//! The end of a history: the pool recovers, and gives all space back.

use std::sync::Arc;

use block::simulation::{SimDevice, Stop};
use volume_manager::Volume;
use volume_manager::config::QueuedWork;
use volume_manager::pool::jobs::{self, JobControl};
use volume_manager::pool::{devices, thin};

use super::check;
use super::faults::{curable_weakness, weakness};
use super::guests::{Change, Guest};
use super::life::{Life, must, source};
use super::operator::Operator;
use super::plan::{Hardship, Plant};
use crate::volumes::violation::violation;

/// No guest, operator or fault is active, but copies of the history still crash.
pub async fn run(life: &Life) {
    for volume in life.pool.volumes() {
        let name = &volume.record().name;
        if name.starts_with("ballast")
            && let Err(error) = life.pool.volume_delete(name).await
        {
            violation(&format!("a full pool does not delete {name}: {error}"));
        }
    }
    if life.plan.hardship == Hardship::FailingWrites {
        // Several errors in a row rightly fail a disk, and an operator must bring it back.
        for disk in 0..life.plan.disks {
            let (name, source) = (format!("d{disk}"), || source(&life.world, disk));
            let obstacle = async || {
                devices::get(&life.pool, &name).await.ok()?.failed?;
                let online = devices::online(&life.pool, &name, source()).await;
                online.err().map(|error| error.to_string())
            };
            life.wait_for("a failed disk returns", obstacle).await;
        }
    }
    life.wait_for("all jobs end", async || weakness(life).await)
        .await;
    life.reopen_devices().await;
    check::data(life).await;
    slots_are_at_most(
        life,
        "the slots that nobody reads are free",
        chunks_with_readers(life),
    )
    .await;

    each_volume(life, async |guest| {
        if !guest
            .change(Change::Write, &(0..guest.all_sectors().end.min(100)))
            .await
        {
            violation(&format!(
                "v{} refuses a write, although the pool has room",
                guest.number
            ));
        }
    })
    .await;
    for operator in life
        .numbers()
        .into_iter()
        .filter_map(|number| Operator::of(life, number))
    {
        if !operator.delete_snapshots().await {
            violation("a snapshot cannot be deleted");
        }
    }
    check::data(life).await;
    slots_are_at_most(
        life,
        "the slots of deleted snapshots are free",
        chunks_with_readers(life),
    )
    .await;

    let mut is_skipped = life.plan.plant == Some(Plant::KeptChunks);
    each_volume(life, async |guest| {
        if !std::mem::take(&mut is_skipped) {
            guest.change(Change::Unmap, &guest.all_sectors()).await;
            // A clone or a conversion copies 64 KiB at a time, and so may have stored chunks before the first used sector.
            let unused_bytes = life.bytes_at(0) % (64 << 10);
            if unused_bytes > 0 {
                let start = life.bytes_at(0) - unused_bytes;
                must(
                    "an UNMAP",
                    guest.volume.write_zeroes(start, unused_bytes, true).await,
                );
            }
        }
    })
    .await;
    check::data(life).await;
    // A last chunk that is partial may be zeroed, and not freed.
    let partial = life
        .model
        .borrow()
        .volumes
        .values()
        .filter(|it| it.sectors() % life.plan.chunk_sectors != 0)
        .count();
    slots_are_at_most(life, "unmapped chunks are free", partial as u64).await;

    for operator in life
        .numbers()
        .into_iter()
        .filter_map(|number| Operator::of(life, number))
    {
        operator.delete().await;
    }
    let leftover = async || {
        if let Some(left) = life.pool.volumes_and_stores().first() {
            return Some(format!("{} is left", left.record().name));
        }
        let (now, before) = (free_bytes(life).await, life.model.borrow().empty_free_bytes);
        (now != before).then(|| format!("{now} bytes are free, and not {before}"))
    };
    life.wait_for("the pool is empty", leftover).await;
    life.count("emptied pool");
}

/// The end of a history with silent faults. Damage may stay, so no space is counted.
pub async fn after_damage(life: &Life) {
    life.stage.is_calm.set(true);
    let obstacle = async || {
        cancel_impossible_evacuations(life).await;
        curable_weakness(life).await
    };
    life.wait_for("all jobs end", obstacle).await;
    for operator in life
        .numbers()
        .into_iter()
        .filter_map(|number| Operator::of(life, number))
    {
        let is_verified = operator.verify(true).await;
        let repairable = life
            .volume(operator.number)
            .and_then(|volume| life.auditor.repairable(&*volume));
        if let Some(problem) = repairable.filter(|_| is_verified) {
            violation(&format!("after a verification, {problem}"));
        }
    }
    check::data(life).await;
    // So the window closes.
    let dirty = async || {
        let mut volumes = life.pool.volumes_and_stores().into_iter();
        let is_dirty = |volume: &Arc<Volume<SimDevice>>| {
            // A block that stays unsettled keeps its region dirty.
            let may_stay_dirty =
                volume.mirror().unsettled_bytes() > 0 && life.auditor.is_settled(&**volume);
            !volume.mirror().dirty().is_empty() && !may_stay_dirty
                || !volume.mirror().in_doubt().is_empty()
        };
        volumes
            .find(is_dirty)
            .filter(|_| life.model.borrow().given_up.is_empty())
            .map(|it| it.record().name.clone())
    };
    life.wait_for("all regions are clean", dirty).await;
}

/// Cancels each queued evacuation of a volume that has a copy on every disk, and opens its disk to new data again. Otherwise such
/// a job waits until an operator adds a disk.
async fn cancel_impossible_evacuations(life: &Life) {
    for record in life.pool.volumes().iter().map(|it| it.record()) {
        let is_everywhere = record.job.is_none() && record.plexes.len() >= life.plan.disks;
        for queued in record.waiting_jobs().filter(|_| is_everywhere) {
            if matches!(queued.work, QueuedWork::Leave { .. }) {
                let id = Some(queued.job.uuid);
                if jobs::control_of(&life.pool, &record.name, id, JobControl::Cancel)
                    .await
                    .is_ok()
                {
                    life.count("cancel an impossible evacuation");
                    life.reopen_devices().await;
                }
            }
        }
    }
}

pub async fn free_bytes(life: &Life) -> u64 {
    devices::list(&life.pool)
        .await
        .iter()
        .map(|device| device.free_bytes)
        .sum()
}

async fn each_volume(life: &Life, mut work: impl AsyncFnMut(Guest<'_>)) {
    for number in life.numbers() {
        if let Some(volume) = life.volume(number) {
            work(Guest {
                life,
                number,
                volume: &volume,
            })
            .await;
        }
    }
}

/// The slots that the volumes and their snapshots would take if they shared nothing, and every used chunk had one.
fn chunks_with_readers(life: &Life) -> u64 {
    let model = life.model.borrow();
    let chunks = |shadow: &super::shadow::Shadow| {
        life.chunks_of(&(0..shadow.sectors())).end * (1 + shadow.snapshots.len() as u64)
    };
    model.volumes.values().map(chunks).sum()
}

/// Waits until the keeper has freed all other slots, both in its memory and on the disks.
async fn slots_are_at_most(life: &Life, what: &str, most: u64) {
    let obstacle = async || {
        let slabs = thin::slabs(&life.pool);
        let used: u64 = slabs
            .iter()
            .map(|slab| u64::from(slab.slots - slab.free_slots))
            .sum();
        if used > most {
            return Some(format!("{used} slots are used, and not at most {most}"));
        }
        let unread_bytes =
            check::offline(&life.world.after(Stop::Kill, life.chance(0..u64::MAX))).unread_bytes;
        (unread_bytes > 0)
            .then(|| format!("nobody reads {unread_bytes} bytes that the tables list"))
    };
    life.wait_for(what, obstacle).await;
}
