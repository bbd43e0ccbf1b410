//! Compares a whole pool with the model.

use std::ops::Range;

use block::simulation::{SimDevice, SimWorld};
use volume_manager::Volume;
use volume_manager::pool::check::PoolCheck;
use volume_manager::volume::SnapshotReadError;

use super::guests::Guest;
use super::life::{Life, SECTOR, must, name_of, sources};
use super::shadow::values_of;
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
        let restoring = async || volume.is_restoring().then(|| name_of(number));
        life.wait_for("the rollback ends", restoring).await;
        let guest = Guest {
            life,
            number,
            volume: &volume,
        };
        let sectors = guest.all_sectors();
        let checked = async {
            let data = guest
                .data_of(&sectors)
                .await
                .map_err(|error| error.to_string())?;
            let found = values_of(&data, life.plan.first_sector)?;
            let compared = life.note(number, |shadow, now| {
                shadow.settle_rollback(&found, now);
                shadow.settle_atomics(&found)?;
                let allowed = shadow.begin_read(&sectors, now);
                shadow.end_read(0, &allowed, &found, (life.id(), life.now()))
            });
            compared.transpose()?;
            let names = life
                .shadow(number)
                .map(|it| Vec::from_iter(it.snapshots.keys().cloned()));
            for name in names.unwrap_or_default() {
                snapshot(life, number, &name).await;
            }
            match life.rarely(8) {
                true => holes_and_changes(life, (number, &volume), &found).await,
                false => Ok(()),
            }
        };
        if let Err(problem) = life.attempt(("check", number), checked).await {
            violation(&format!("v{number}: {problem}"));
        }
    }
}

/// Reads a snapshot. It may be lost only in a full pool or with a failing disk, and then it stays lost.
pub async fn snapshot(life: &Life, number: u32, name: &str) {
    let Ok((volume, record)) = life.pool.snapshots().get(&name_of(number), name) else {
        violation(&format!("the snapshot v{number}@{name} is gone"));
    };
    let start = life.bytes_at(0);
    let data = volume
        .read_snapshot(record.uuid, start, (record.size_bytes - start) as usize)
        .await;
    let checked = life.note(number, |shadow, _| {
        let Some(snapshot) = shadow.snapshots.get_mut(name) else {
            return Ok(());
        };
        match data {
            Ok(_) if snapshot.is_lost => Err("it was lost, and is back".to_owned()),
            Ok(data) => snapshot.compare(values_of(&data, life.plan.first_sector)?),
            Err(SnapshotReadError::Lost(_)) if snapshot.is_lost => Ok(()),
            // The snapshot store of a thick volume has its own simulation.
            Err(SnapshotReadError::Lost(_))
                if life.may_be_full() && (!snapshot.is_held || record.branch.is_none()) =>
            {
                snapshot.is_lost = true;
                life.count("snapshot lost");
                Ok(())
            }
            Err(_) if life.has_failed_write.get() => Ok(()),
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
    let (mut at, end) = (life.bytes_at(0), volume.size_bytes());
    while at < end {
        let run = volume
            .allocation(at, end - at)
            .await
            .map_err(|error| error.to_string())?;
        let bytes = at..at + run.length_bytes;
        if !run.allocated && found[used(&bytes)].iter().any(|value| *value != 0) {
            return Err(format!(
                "the bytes {bytes:?} have data, but are reported as a hole"
            ));
        }
        at = bytes.end;
    }
    for snapshot in volume.record().good_snapshots() {
        let known = life
            .shadow(number)
            .and_then(|it| it.snapshots.get(&snapshot.name)?.known());
        let Some(mut content) = known.map(|it| it.to_vec()) else {
            continue;
        };
        content.resize(found.len(), 0);
        let changes = match volume.snapshot_changes(snapshot.uuid, None, 0, 4096).await {
            Err(SnapshotReadError::Lost(_)) if life.may_be_full() => continue,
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
