//! Compares a whole pool with the model.

use std::ops::Range;
use std::time::Duration;

use block::simulation::{SimDevice, SimWorld};
use bytes::Bytes;
use volume_manager::pool::check::PoolCheck;
use volume_manager::pool::snapshots;
use volume_manager::volume::SnapshotReadError;
use volume_manager::{Volume, VolumeError};

use super::guests::Guest;
use super::life::{Life, SECTOR, must, name_of, sources};
use super::shadow::REFUSED;
use crate::volumes::content;
use crate::volumes::register::Value;
use crate::volumes::violation::violation;

/// Runs the check of a pool that is not served. No crash may look like damage.
pub fn offline(world: &SimWorld) -> PoolCheck {
    let checking = volume_manager::pool::check::check(sources(world), &[], world.clock());
    let report = must("the offline check", world.run(checking));
    if let Some(finding) = report.findings.first() {
        violation(&format!("the offline check finds {finding:?}"));
    }
    report
}

/// Makes the model follow the commands that a crash has interrupted. It reads no data.
pub async fn records(life: &Life) {
    for volume in life.pool.volumes() {
        let name = volume.record().name.clone();
        if name.starts_with('v')
            && !life
                .model
                .borrow()
                .given_up
                .iter()
                .any(|number| name_of(*number) == name)
            && !life
                .numbers()
                .into_iter()
                .any(|number| name_of(number) == name)
        {
            violation(&format!("the deleted volume {name} is back"));
        }
    }
    for number in life.numbers() {
        // A full pool may have no room for the map of a clone whose command was interrupted. The operator deletes that clone.
        let is_unconfirmed = life.shadow(number).is_some_and(|it| !it.must_exist);
        let is_unfilled = life
            .volume(number)
            .is_some_and(|it| it.record().origin.is_some());
        if life.may_be_full() && is_unconfirmed && is_unfilled {
            must(
                "deleting a clone",
                life.pool.volume_delete(&name_of(number)).await,
            );
        }
        follow_record(life, number);
        let Some(volume) = life.volume(number) else {
            continue;
        };
        let found = match volume.private_region() {
            Ok(region) => region.load().await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let found =
            found.unwrap_or_else(|error| violation(&format!("v{number} has no keys: {error}")));
        life.note(number, |shadow, _| {
            if !shadow
                .keys
                .iter()
                .any(|keys| keys.registrants == found.registrants)
            {
                violation(&format!(
                    "v{number} has the keys {found:?}, and not one of {:?}",
                    shadow.keys
                ));
            }
            shadow.keys = vec![found];
        });
    }
}

/// Takes the outcome of a command from the volume's record. Whatever no command was changing must be as in the model.
pub fn follow_record(life: &Life, number: u32) {
    let mut model = life.model.borrow_mut();
    let Some(shadow) = model.volumes.get_mut(&number) else {
        return;
    };
    let Some(record) = life.volume(number).map(|volume| volume.record()) else {
        if shadow.must_exist {
            violation(&format!("v{number} is gone"));
        }
        model.volumes.remove(&number);
        return;
    };
    shadow.must_exist = true;
    if record.resume.conversion.is_some() && record.resume.relocation.is_some() {
        violation(&format!("v{number} is converted and moved at once"));
    }
    if let Some(sectors) = shadow
        .growing_to
        .take()
        .filter(|it| life.bytes_at(*it) == record.size_bytes)
    {
        shadow.grow(sectors);
    }
    if record.size_bytes != life.bytes_at(shadow.sectors()) {
        violation(&format!(
            "v{number} has {} bytes, and not {}",
            record.size_bytes,
            life.bytes_at(shadow.sectors())
        ));
    }
    if let Some(back) = record
        .snapshots
        .iter()
        .find(|it| !shadow.snapshots.contains_key(&it.name))
    {
        violation(&format!(
            "the deleted snapshot v{number}@{} is back",
            back.name
        ));
    }
    shadow.snapshots.retain(|name, snapshot| {
        let exists = record.snapshot(name).is_some();
        if snapshot.must_exist && !exists {
            violation(&format!("the snapshot v{number}@{name} is gone"));
        }
        (snapshot.must_exist, snapshot.is_being_taken) = (true, false);
        exists
    });
}

/// Reads all volumes and snapshots. No request or command is under way.
pub async fn data(life: &Life) {
    for number in life.numbers() {
        let Some(volume) = life.volume(number) else {
            continue;
        };
        life.wait_for_rollback(number, || false).await;
        if life.shadow(number).is_none() {
            continue;
        }
        let guest = Guest {
            life,
            number,
            volume: &volume,
        };
        let sectors = guest.all_sectors();
        let checked = async {
            let is_damage = |error: &VolumeError| {
                matches!(error, VolumeError::Damaged { .. }) && life.auditor.has_just_refused()
            };
            let read = async |part| {
                let read = async || guest.data_of(&part).await;
                past_outages(life, read, |error| life.may_be_not_ready(&volume, error)).await
            };
            let lost_chunk_bytes = || life.auditor.chunk_lost_by_volume(&volume.record());
            let data =
                read_around_damage(life, sectors.end, lost_chunk_bytes, read, is_damage).await;
            if data.is_err() && life.may_lose_origin(&volume) {
                life.give_up(number);
                return Ok(());
            }
            let data = data.map_err(|error| error.to_string())?;
            let Some(found) = compare(life, number, &data)? else {
                life.give_up(number);
                return Ok(());
            };
            let names = life
                .shadow(number)
                .map(|it| Vec::from_iter(it.snapshots.keys().cloned()));
            for name in names.unwrap_or_default() {
                snapshot(life, number, &name).await;
            }
            match life.rarely(8) && !life.may_be_excused(&data, 0) {
                true => holes_and_changes(life, (number, &volume), &found).await,
                false => Ok(()),
            }
        };
        if let Err(problem) = life.attempt(("check", number), checked).await {
            violation(&format!("v{number}: {problem}"));
        }
    }
}

/// Repeats a read that may get NOT READY, as a guest does. It must get an answer in the end.
async fn past_outages<T, E>(
    life: &Life,
    read: impl AsyncFn() -> Result<T, E>,
    may_be_not_ready: impl Fn(&E) -> bool,
) -> Result<T, E> {
    loop {
        match read().await {
            Err(error) if may_be_not_ready(&error) => {
                life.count("read repeated");
                life.world.clock().sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// Reads the first `sectors` used sectors. Blocks that the pool refuses are filled with [`REFUSED`]. A fault may cost its block,
/// or the whole chunk around it if `lost_chunk_bytes` gives the size of one.
async fn read_around_damage<E>(
    life: &Life,
    sectors: u64,
    lost_chunk_bytes: impl Fn() -> Option<u32>,
    read: impl AsyncFn(Range<u64>) -> Result<Bytes, E>,
    is_refusal: impl Fn(&E) -> bool,
) -> Result<Bytes, E> {
    let was_hit = |sector: u64| {
        let unit = lost_chunk_bytes().map_or(8, |bytes| u64::from(bytes) / SECTOR);
        let into_unit = (life.plan.first_sector + sector) % unit;
        (sector.saturating_sub(into_unit)..sector + unit - into_unit)
            .step_by(8)
            .any(|it| life.was_damaged(it))
    };
    let (mut all, mut parts) = (Vec::new(), vec![(0, sectors)]);
    while let Some((start, end)) = parts.pop() {
        match read(start..end).await {
            Ok(data) if end - start == sectors => return Ok(data),
            Ok(data) => all.extend_from_slice(&data),
            Err(error) if !is_refusal(&error) => return Err(error),
            Err(_) if end - start <= 8 && !was_hit(start) => violation(&format!(
                "used sector {start} is refused, and no fault has hit it"
            )),
            Err(_) if end - start <= 8 => all.extend_from_slice(&content::data(
                0,
                life.plan.first_sector + start,
                end - start,
                REFUSED,
            )),
            Err(_) => {
                let middle = (start + (end - start) / 2).next_multiple_of(8);
                parts.extend([(middle, end), (start, middle)]);
            }
        }
    }
    Ok(all.into())
}

/// Compares a whole volume with its shadow, and returns its content. `None` if damage hides the outcome of a rollback.
fn compare(life: &Life, number: u32, data: &[u8]) -> Result<Option<Vec<Value>>, String> {
    let Some(mut shadow) = life.shadow(number) else {
        return Ok(None);
    };
    if shadow.is_rolling_back() {
        let now = life.now();
        let found = life.values_of(data, 0, |at, value| shadow.fits_rollback(at, value, now));
        match found {
            Ok(found) if found.contains(&REFUSED) => return Ok(None),
            Ok(found) => shadow.settle_rollback(&found, now),
            // The comparison below fails too, unless damage explains it with the older data.
            Err(_) => shadow.end_rollback(false, now),
        }
    }
    let bytes =
        |sectors: &Range<u64>| (sectors.start * SECTOR) as usize..(sectors.end * SECTOR) as usize;
    shadow
        .atomics
        .retain(|_, sectors| !life.may_be_excused(&data[bytes(sectors)], sectors.start));
    let allowed = shadow.begin_read(&(0..shadow.sectors()), life.now());
    let found = life.values_of(data, 0, |at, value| {
        shadow.may_read(at as u64, &allowed[at], value)
    })?;
    shadow.settle_atomics(&found)?;
    shadow.end_read(0, &allowed, &found, (life.id(), life.now()))?;
    Ok(Some(found))
}

/// Reads a snapshot. It may be lost only in a full pool, or to exposed damage, and then it stays lost.
pub async fn snapshot(life: &Life, number: u32, name: &str) {
    let Ok((volume, record)) = snapshots::get(&life.pool, &name_of(number), name) else {
        violation(&format!("the snapshot v{number}@{name} is gone"));
    };
    let may_be_not_ready = |error: &SnapshotReadError| match error {
        SnapshotReadError::Volume(error) => life.may_be_not_ready(&volume, error),
        SnapshotReadError::Unavailable(_) => {
            life.uses_busy_disk(&volume) || life.auditor.has_just_raced()
        }
        _ => false,
    };
    let read = async |part: Range<u64>| {
        let length_bytes = ((part.end - part.start) * SECTOR) as usize;
        let read = async || {
            let reading =
                volume.read_snapshot(record.uuid, life.bytes_at(part.start), length_bytes);
            reading.await.map(Bytes::from)
        };
        past_outages(life, read, may_be_not_ready).await
    };
    // The entry of a saved chunk remembers its lost blocks, so they are refused without a new verdict about them.
    let is_damage = |error: &SnapshotReadError| {
        matches!(error, SnapshotReadError::FailsChecksum { .. })
            && (life.auditor.has_just_refused() || life.auditor.ledger().has_saved_mark())
    };
    let lost_chunk_bytes = || life.auditor.chunk_lost_by_snapshots(&volume.record());
    let data = read_around_damage(
        life,
        (record.size_bytes - life.bytes_at(0)) / SECTOR,
        lost_chunk_bytes,
        read,
        is_damage,
    )
    .await;
    let may_lose = life.may_lose_snapshots()
        || life.auditor.ledger().was_ever_crowded
        || life.model.borrow().has_evacuated;
    let may_lack_an_answer = life.may_lack_an_answer();
    let checked = life.note(number, |shadow, _| {
        let Some(snapshot) = shadow.snapshots.get_mut(name) else {
            return Ok(());
        };
        match data {
            Ok(_) if snapshot.is_lost => Err("it was lost, and is back".to_owned()),
            Ok(data) => {
                let found = life.values_of(&data, 0, |at, value| snapshot.may_have(at, value))?;
                // The next read may find the other side of exposed damage, so this one does not decide what the snapshot has.
                match life.plan.faults.is_some() && life.may_be_excused(&data, 0) {
                    true => snapshot.clone().compare(found),
                    false => snapshot.compare(found),
                }
            }
            Err(SnapshotReadError::Lost(_)) if snapshot.is_lost => Ok(()),
            // The snapshot store of a thick volume has its own simulation.
            Err(SnapshotReadError::Lost(_))
                if life.may_be_full() && (!snapshot.is_held || record.branch.is_none())
                    || record.branch.is_none() && may_lose =>
            {
                snapshot.is_lost = true;
                life.count("snapshot lost");
                Ok(())
            }
            Err(SnapshotReadError::Volume(error)) if error.is_outage() && may_lack_an_answer => {
                Ok(())
            }
            Err(SnapshotReadError::Damaged { .. }) if life.may_lose_snapshots() => Ok(()),
            Err(_) if life.may_fail_writes() || life.may_lose_origin(&volume) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    });
    if let Some(Err(problem)) = checked {
        violation(&format!("the snapshot v{number}@{name}: {problem}"));
    }
}

/// Whatever is reported as a hole is zero, and whatever differs from a snapshot is reported as changed.
async fn holes_and_changes(
    life: &Life,
    (number, volume): (u32, &Volume<SimDevice>),
    found: &[Value],
) -> Result<(), String> {
    let used = |bytes: &Range<u64>| {
        let sector = |at: u64| (at / SECTOR).saturating_sub(life.plan.first_sector) as usize;
        sector(bytes.start)..sector(bytes.end)
    };
    // A bad sector can lie in a hole. Its read is refused, so only the shadow knows its content.
    let may_be_zero = |sector: usize| match (found[sector], life.shadow(number)) {
        (REFUSED, Some(shadow)) => {
            let sector = sector as u64;
            let allowed = shadow.begin_read(&(sector..sector + 1), life.now());
            shadow.may_read(sector, &allowed[0], 0)
        }
        (value, _) => value == 0,
    };
    let (mut at, end) = (life.bytes_at(0), volume.size_bytes());
    while at < end {
        let run = volume
            .allocation(at, end - at)
            .await
            .map_err(|error| error.to_string())?;
        let bytes = at..at + run.length_bytes;
        if !run.allocated && !used(&bytes).all(may_be_zero) {
            return Err(format!(
                "the bytes {bytes:?} have data, but are reported as a hole"
            ));
        }
        at = bytes.end;
    }
    for snapshot in volume
        .record()
        .good_snapshots()
        .filter(|_| !found.contains(&REFUSED))
    {
        let known = life
            .shadow(number)
            .and_then(|it| it.snapshots.get(&snapshot.name)?.known());
        let Some(mut content) = known.map(|it| it.to_vec()) else {
            continue;
        };
        content.resize(found.len(), 0);
        let changes = match volume.snapshot_changes(snapshot.uuid, None, 0, 4096).await {
            Err(SnapshotReadError::Lost(_))
                if life.may_be_full()
                    || life.may_lose_snapshots()
                    || life.model.borrow().has_evacuated =>
            {
                continue;
            }
            changes => changes.map_err(|error| error.to_string())?,
        };
        for bytes in &changes {
            content[used(bytes)].copy_from_slice(&found[used(bytes)]);
        }
        if content != found {
            return Err(format!(
                "the changes since {} are more than {changes:?}",
                snapshot.name
            ));
        }
    }
    Ok(())
}
