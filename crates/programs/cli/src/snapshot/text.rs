//! Snapshots in words.

use api::model::{Job, Snapshot, SnapshotChanges, Volume, VolumeSnapshots};
use api::size::HumanSize;

use crate::output::{fields, table};

fn size(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), |bytes| HumanSize(bytes).to_string())
}

pub(crate) fn time(time: jiff::Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

fn state(snapshot: &Snapshot) -> String {
    let marks = [
        (snapshot.reserved && snapshot.reason.is_none(), ", reserved"),
        (snapshot.held, ", held"),
        (snapshot.last_sent, ", last sent"),
    ];
    let marks: String = marks
        .iter()
        .filter_map(|(has, mark)| has.then_some(*mark))
        .collect();
    match &snapshot.reason {
        Some(reason) => format!("{}{marks}: {reason}", snapshot.state),
        None => format!("{}{marks}", snapshot.state),
    }
}

/// `db,log@monday`: how the command line names snapshots that share a name.
pub(super) fn group(snapshots: &[Snapshot]) -> String {
    let volumes: Vec<&str> = snapshots.iter().map(|it| &*it.volume).collect();
    format!(
        "{}@{}",
        volumes.join(","),
        snapshots.first().map_or("", |it| &it.name)
    )
}

pub(super) fn list(snapshots: &[Snapshot]) -> String {
    if snapshots.is_empty() {
        return "no snapshots; take one with: ringfence snapshot create VOLUME@NAME".to_owned();
    }
    let rows = snapshots.iter().map(|it| {
        vec![
            format!("{}@{}", it.volume, it.name),
            time(it.time),
            size(Some(it.size_bytes)),
            size(it.saved_bytes),
            size(it.own_bytes),
            state(it),
        ]
    });
    table(
        &[
            "SNAPSHOT",
            "TAKEN",
            "SIZE",
            "SAVED",
            "DELETE FREES",
            "STATE",
        ],
        &[2, 3, 4],
        rows,
    )
}

pub(super) fn describe(snapshot: &Snapshot) -> String {
    let mut rows = vec![
        ("Volume", snapshot.volume.clone()),
        ("Name", snapshot.name.clone()),
        ("State", state(snapshot)),
        ("Taken", time(snapshot.time)),
        ("Size", size(Some(snapshot.size_bytes))),
        ("Saved", size(snapshot.saved_bytes)),
        ("Delete frees", size(snapshot.own_bytes)),
        ("UUID", snapshot.uuid.clone()),
    ];
    if !snapshot.used_by.is_empty() {
        rows.push(("Used by", snapshot.used_by.join(", ")));
    }
    if !snapshot.clones.is_empty() {
        rows.push(("Clones", snapshot.clones.join(", ")));
    }
    rows.extend(snapshot.group.iter().map(|group| ("Group", group.clone())));
    fields(&rows)
}

pub(super) fn changes(changes: &SnapshotChanges) -> String {
    let (since, snapshot) = (
        changes.since.as_deref().unwrap_or("an empty volume"),
        &changes.snapshot,
    );
    if changes.ranges.is_empty() {
        return format!("nothing differs between {since} and {snapshot}");
    }
    let rows = changes
        .ranges
        .iter()
        .map(|it| vec![it.offset_bytes.to_string(), it.length_bytes.to_string()]);
    let total = HumanSize(changes.ranges.iter().map(|it| it.length_bytes).sum());
    format!(
        "{}\n\n{total} may differ between {since} and {snapshot}",
        table(&["OFFSET", "LENGTH"], &[0, 1], rows)
    )
}

/// The rows of `volume show`.
pub(crate) fn of_volume(
    volume: &Volume,
    snapshots: &VolumeSnapshots,
) -> Vec<(&'static str, String)> {
    let mut count = snapshots.count.to_string();
    if !snapshots.lost.is_empty() {
        count += &format!(", of which {} lost", snapshots.lost.len());
    }
    let mut rows = vec![("Snapshots", count)];
    if snapshots.store_bytes > 0 {
        let mut store = format!(
            "{}, {} free",
            HumanSize(snapshots.store_bytes),
            size(snapshots.free_bytes)
        );
        if snapshots.reserved_bytes > 0 {
            store += &format!(
                ", of which {} reserved",
                HumanSize(snapshots.reserved_bytes)
            );
        }
        rows.push(("Snapshot store", store));
    }
    rows.extend(
        snapshots
            .trouble
            .iter()
            .map(|why| ("Snapshot store fails", why.clone())),
    );
    rows.extend(
        snapshots
            .shortage
            .iter()
            .map(|why| ("Snapshot store is full", why.clone())),
    );
    rows.extend(snapshots.rollback.iter().map(|rollback| {
        let stalled = rollback
            .stalled
            .as_ref()
            .map_or_else(String::new, |why| format!(", stalled: {why}"));
        let percent = Job::percent(rollback.done_bytes, volume.size_bytes);
        (
            "Rollback",
            format!("to {}, {percent}%{stalled}", rollback.snapshot),
        )
    }));
    rows
}
