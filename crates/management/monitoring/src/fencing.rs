//! Reports which initiators may use a volume now, from the reservation state that its gates enforce.

use std::collections::BTreeMap;

use api::model::{Fencing, FencingInitiator, Plex, PlexStatus, Volume, VolumeSummary};
use block::BlockDevice;
use logical_unit::{Grant, LogicalUnit};

/// The reservation of a logical unit and its initiators, without their counts of conflicts.
fn state<D: BlockDevice>(unit: &LogicalUnit<D>) -> Fencing {
    fn entry<'a>(
        all: &'a mut BTreeMap<String, FencingInitiator>,
        name: &str,
    ) -> &'a mut FencingInitiator {
        all.entry(name.to_owned())
            .or_insert_with(|| FencingInitiator {
                initiator: name.to_owned(),
                ..Default::default()
            })
    }
    let Some(reservations) = unit.reservations().filter(|_| unit.failure().is_none()) else {
        return Fencing::default();
    };
    let (keys, mut all) = (&reservations.persistent, BTreeMap::new());
    for (nexus, registrant) in &keys.registrants {
        let (one, key) = (
            entry(&mut all, &nexus.initiator.name),
            format!("{:#018x}", registrant.key.0),
        );
        one.holder |= keys.is_holder(nexus);
        if !one.keys.contains(&key) {
            one.keys.push(key);
        }
    }
    if let Some(holder) = &reservations.scsi2 {
        entry(&mut all, &holder.initiator.name).holder = true;
    }
    for name in &reservations.fenced {
        entry(&mut all, name).fenced = true;
    }
    for path in unit
        .standings()
        .iter()
        .filter(|path| path.grant != Grant::None)
    {
        let one = entry(&mut all, &path.initiator);
        one.paths += 1;
        one.read_only = path.grant == Grant::ReadOnly;
        one.reads_refused += usize::from(!path.may_read);
        one.writes_refused += usize::from(!path.may_write && !one.read_only);
    }
    Fencing {
        known: true,
        reservation: keys.reservation.as_ref().map(|it| it.kind.into()),
        scsi2: reservations.scsi2.is_some(),
        generation: keys.generation,
        initiators: all.into_values().collect(),
    }
}

/// Describes the reservation of a logical unit.
pub fn describe<D: BlockDevice>(unit: &LogicalUnit<D>) -> Fencing {
    let (mut fencing, usage) = (state(unit), unit.usage());
    for one in &mut fencing.initiators {
        one.conflicts = usage
            .get(&Some(one.initiator.as_str().into()))
            .map_or(0, |usage| usage.figures.all().conflicts);
    }
    fencing
}

/// Builds a volume's entry for lists. `unit` is its logical unit, if it has one.
pub fn summarize<D: BlockDevice>(volume: Volume, unit: Option<&LogicalUnit<D>>) -> VolumeSummary {
    let all = unit.map(|unit| state(unit).initiators).unwrap_or_default();
    let names = |is: fn(&FencingInitiator) -> bool| -> Vec<String> {
        all.iter()
            .filter(|it| is(it))
            .map(|it| it.initiator.clone())
            .collect()
    };
    let is_good = |plex: &&Plex| plex.state == PlexStatus::Attached && plex.stale_bytes == 0;
    VolumeSummary {
        good_copies: (!volume.plexes.is_empty())
            .then(|| volume.plexes.iter().filter(is_good).count()),
        name: volume.name,
        lun: volume.lun,
        size_bytes: volume.size_bytes,
        thin: volume.thin,
        health: volume.health,
        mirrors: volume.mirrors,
        devices: volume.devices,
        snapshots: volume.snapshots.map_or(0, |snapshots| snapshots.count),
        users: volume.in_use_by.len(),
        registered: all.iter().filter(|it| !it.keys.is_empty()).count(),
        domain: volume.domain,
        mailbox: volume.mailbox,
        labels: volume.labels,
        holders: names(|it| it.holder),
        refused: names(|it| it.reads_refused + it.writes_refused > 0),
    }
}
