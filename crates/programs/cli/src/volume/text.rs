//! Volumes in words.

use api::model::{
    LayoutName, PersistMode, Plex, Verified, Volume, VolumeHealth, VolumeMap, VolumeState, Writes,
};
use api::size::HumanSize;
use pool_model::StoreKind;

use super::super::output::{fields, names, table};
use super::super::{job, snapshot};

pub(super) fn list(volumes: &[Volume]) -> String {
    if volumes.is_empty() {
        return "no volumes; create one with: ringfence volume create NAME --size SIZE".to_owned();
    }
    // `domain show` has the mailbox of a fence domain.
    let rows = volumes.iter().filter(|it| !it.mailbox).map(|volume| {
        vec![
            volume.lun.to_string(),
            volume.name.clone(),
            state(volume),
            HumanSize(volume.size_bytes).to_string(),
            volume
                .allocated_bytes
                .map_or_else(|| "-".to_owned(), |bytes| HumanSize(bytes).to_string()),
            volume.block_size_bytes.to_string(),
            layout(volume),
            names(&volume.devices),
            names(&volume.keys_on),
            volume.writes.to_string(),
            if volume.checksums.is_some() {
                "on"
            } else {
                "off"
            }
            .to_owned(),
            volume.sessions.to_string(),
        ]
    });
    let table = table(
        &[
            "LUN",
            "NAME",
            "STATE",
            "SIZE",
            "ALLOC",
            "BLOCK",
            "LAYOUT",
            "DEVICES",
            "KEYS ON",
            "WRITES",
            "CHECKSUMS",
            "SESSIONS",
        ],
        &[0, 3, 4, 5, 11],
        rows,
    );
    let kinds = [Writes::Durable, Writes::Cached].into_iter();
    let kinds = kinds.filter(|kind| volumes.iter().any(|volume| volume.writes == *kind));
    let words: Vec<_> = kinds.map(Writes::in_words).collect();
    let mut text = format!("{table}\n\nWrites: {}", words.join("; "));
    let protected = Vec::from_iter(
        volumes
            .iter()
            .filter(|it| it.protected)
            .map(|it| it.name.as_str()),
    );
    if !protected.is_empty() {
        text += &format!("\nProtected: {}", protected.join(", "));
    }
    text
}

pub(super) fn describe(volume: &Volume) -> String {
    let persist = match volume.persist {
        PersistMode::Always => volume.persist.to_string(),
        PersistMode::Aptpl => format!(
            "{} (survives a reboot if registered with APTPL)",
            volume.persist
        ),
    };
    let mut rows = vec![
        ("Name", volume.name.clone()),
        ("LUN", volume.lun.to_string()),
        ("State", state(volume)),
    ];
    rows.extend(volume.reason.iter().map(|reason| ("Why", reason.clone())));
    rows.extend(volume.warnings.iter().map(|text| ("Warning", text.clone())));
    rows.extend([
        ("Size", HumanSize(volume.size_bytes).to_string()),
        ("Block size", volume.block_size_bytes.to_string()),
        ("Layout", layout(volume)),
        ("Devices", names(&volume.devices)),
        ("Keys on", names(&volume.keys_on)),
        ("Persist", persist),
        ("Writes", volume.writes.in_words().to_owned()),
        ("Registrants", format!("each {}", volume.registrants)),
        ("Sessions", volume.sessions.to_string()),
        ("UUID", volume.uuid.clone()),
        ("NAA", volume.naa.clone()),
        ("Serial", volume.serial.clone()),
    ]);
    rows.extend(
        volume
            .allocated_bytes
            .filter(|_| !volume.thin)
            .map(|bytes| ("Allocated", HumanSize(bytes).to_string())),
    );
    let of_thin = [
        ("Chunk size", volume.chunk_bytes.map(u64::from)),
        ("Used", volume.used_bytes),
        ("Shared", volume.shared_bytes),
    ];
    rows.extend(
        of_thin
            .into_iter()
            .filter_map(|(name, bytes)| Some((name, HumanSize(bytes?).to_string()))),
    );
    if let Some(origin) = &volume.origin {
        let snapshot = origin
            .snapshot
            .clone()
            .unwrap_or_else(|| "a snapshot that was deleted; the rest is being zeroed".to_owned());
        rows.push((if origin.view { "View of" } else { "Clone of" }, snapshot));
    }
    rows.extend(volume.zeroing.iter().map(|zeroing| {
        let (done, total) = (
            HumanSize(zeroing.done_bytes),
            HumanSize(zeroing.total_bytes),
        );
        (
            "Zeroed",
            format!("{done} of {total}; the rest reads as zeroes"),
        )
    }));
    if !volume.on.is_empty() {
        rows.push(("Only on", volume.on.join(", ")));
    }
    rows.extend(volume.log_wait_percent.map(|percent| {
        let advice = match percent >= 25 {
            true => "; if that lasts, a higher dirty limit makes them faster ('ringfence pool set --dirty-limit unlimited' \
                     lifts it only while a volume with checksums could fail over to a current copy)",
            false => "",
        };
        (
            "Log waits",
            format!("{percent}% of the latest writes{advice}"),
        )
    }));
    rows.push(("Checksums", checksums(volume)));
    let damage = volume.damage_in_words();
    rows.extend(damage.map(|ranges| ("Damaged", ranges)));
    rows.extend(volume.verify.iter().map(|verify| {
        let last = verify.last.max(volume.last_verified).map_or_else(
            || "not yet".to_owned(),
            |last| format!("last {}", snapshot::text::time(last)),
        );
        (
            "Verified",
            format!(
                "every {}{}, {last}",
                api::time::seconds_text(verify.every_s),
                if verify.of_pool {
                    " (the pool's schedule)"
                } else {
                    ""
                }
            ),
        )
    }));
    let unscheduled = volume.last_verified.filter(|_| volume.verify.is_none());
    rows.extend(
        unscheduled.map(|last| ("Verified", format!("last {}", snapshot::text::time(last)))),
    );
    rows.extend(
        volume
            .protected
            .then(|| ("Protected", "from deletion and rollback".to_owned())),
    );
    if let Some(domain) = &volume.domain {
        let what = if volume.mailbox { "mailbox of " } else { "" };
        let fenced = match volume.fenced.as_slice() {
            [] => String::new(),
            fenced => format!("; fenced: {}", fenced.join(", ")),
        };
        rows.push(("Fence domain", format!("{what}{domain}{fenced}")));
    }
    if let Some(content) = hidden_content(volume) {
        // No initiator uses a store or a slab, and it is flushed before a write relies on it.
        rows.retain(|(name, _)| {
            ![
                "LUN",
                "Persist",
                "Writes",
                "Registrants",
                "Sessions",
                "NAA",
                "Serial",
            ]
            .contains(name)
        });
        rows.push(("Holds", content));
    }
    rows.extend(
        volume
            .snapshots
            .iter()
            .flat_map(|snapshots| snapshot::text::of_volume(volume, snapshots)),
    );
    if volume.iops.or(volume.rate_bytes_per_second).is_some() {
        rows.push((
            "Limits",
            api::limits::in_words(volume.iops, volume.rate_bytes_per_second),
        ));
    }
    if let Some(most) = volume.provider_limits {
        let most = api::limits::in_words(most.iops, most.rate_bytes_per_second);
        rows.push(("Provider's limits", most));
    }
    rows.extend(
        volume
            .sanitize_percent
            .map(|percent| ("Sanitize", format!("{percent}% done"))),
    );
    rows.extend(
        volume
            .sanitize_failed
            .then(|| ("Sanitize", "failed or stopped".to_owned())),
    );
    rows.extend(labels(volume).map(|labels| ("Labels", labels)));
    rows.extend(volume.job.iter().map(|job| ("Job", job::in_words(job))));
    // A tenant is not told where its volumes are.
    if volume.plexes.is_empty() {
        rows.retain(|(name, _)| !["Devices", "Keys on"].contains(name));
        return fields(&rows);
    }
    format!(
        "{}\n\n{}",
        fields(&rows),
        plexes(&volume.plexes, volume.state)
    )
}

fn checksums(volume: &Volume) -> String {
    let Some(checksums) = &volume.checksums else {
        let is_view = volume.origin.as_ref().is_some_and(|origin| origin.view);
        return if is_view {
            "those of its snapshot"
        } else {
            "off"
        }
        .to_owned();
    };
    let unprotected = HumanSize(checksums.unprotected_bytes.min(volume.size_bytes));
    match (checksums.computing, checksums.unprotected_bytes) {
        (true, _) => format!("on; being computed, {unprotected} left"),
        (false, 0) => "on".to_owned(),
        (false, _) => format!("on; up to {unprotected} are unprotected"),
    }
}

/// What a store or a slab holds. `None` for a volume that guests use.
fn hidden_content(volume: &Volume) -> Option<String> {
    if StoreKind::slab_in_name(&volume.name).is_some() {
        return Some("chunks of thin volumes".to_owned());
    }
    let kind = StoreKind::in_name(&volume.name).map_or(StoreKind::Snapshots, |(_, kind)| kind);
    Some(format!(
        "{} of {}",
        kind.content(),
        volume.store_of.as_ref()?
    ))
}

/// `online`, or what is not as it should be.
fn state(volume: &Volume) -> String {
    let progress = |job: &api::model::Job| {
        format!(
            "{} {}%",
            crate::progress::job_word(job.job.as_str()),
            job.percent
        )
    };
    if let Some(rollback) = volume
        .snapshots
        .as_ref()
        .and_then(|it| it.rollback.as_ref())
    {
        return format!(
            "rollback {}%",
            api::model::Job::percent(rollback.done_bytes, volume.size_bytes)
        );
    }
    if volume.receiving {
        return "receiving".to_owned();
    }
    match (volume.health, &volume.job) {
        (VolumeHealth::Good, None) if !volume.damaged.is_empty() => "damaged".to_owned(),
        (VolumeHealth::Good, None) if volume.replica_of.is_some() => "replica".to_owned(),
        (VolumeHealth::Good, None) if volume.origin.as_ref().is_some_and(|origin| origin.view) => {
            "view".to_owned()
        }
        (VolumeHealth::Good, None) => volume.state.to_string(),
        (VolumeHealth::Good | VolumeHealth::Resync, Some(job)) => progress(job),
        (health, Some(job)) => format!("{health}, {}", progress(job)),
        (health, None) => health.to_string(),
    }
}

/// `linear`, `striped 4x64 KiB`, `2 copies, linear`, `thin`.
fn layout(volume: &Volume) -> String {
    let shape = shape(volume.layout, volume.columns, volume.stripe_unit_bytes);
    let shape = match (volume.thin, volume.layout) {
        (false, _) => shape,
        (true, LayoutName::Linear) => "thin".to_owned(),
        (true, LayoutName::Striped) => format!("thin, {shape}"),
    };
    match volume.mirrors {
        0 | 1 => shape,
        mirrors => format!("{mirrors} copies, {shape}"),
    }
}

fn shape(layout: LayoutName, columns: usize, stripe_unit_bytes: Option<u64>) -> String {
    match stripe_unit_bytes {
        None => layout.to_string(),
        Some(bytes) => format!("{layout} {columns}x{}", HumanSize(bytes)),
    }
}

fn plexes(plexes: &[Plex], state: VolumeState) -> String {
    let rows = plexes.iter().map(|plex| {
        let why = plex.reason.as_deref().unwrap_or_default();
        vec![
            plex.plex.to_string(),
            plex.state.to_string(),
            match state {
                VolumeState::Online => format!("{}%", plex.synced_percent),
                VolumeState::NotServed => "unknown".to_owned(),
            },
            shape(plex.layout, plex.columns, plex.stripe_unit_bytes),
            names(&plex.devices),
            why.to_owned(),
        ]
    });
    table(
        &["COPY", "STATE", "SYNCED", "LAYOUT", "DEVICES", "WHY"],
        &[0, 2],
        rows,
    )
}

/// What `volume verify` found. `is_in_slabs` says that the data was compared as part of its slabs.
pub(super) fn verified(found: &Verified, is_in_slabs: bool) -> String {
    let mut lines = vec![match found.mismatched_bytes {
        0 if found.skipped_bytes > 0 && found.checked_bytes == 0 => {
            "no data was compared".to_owned()
        }
        0 if found.skipped_bytes > 0 => format!(
            "only {} compared, and that part is equal",
            HumanSize(found.checked_bytes)
        ),
        0 if is_in_slabs => "its data is compared as part of its slabs".to_owned(),
        0 if found.checked_bytes == 0 => {
            "there is one copy of the data: nothing to compare".to_owned()
        }
        0 => format!("{} compared, no difference", HumanSize(found.checked_bytes)),
        damaged if found.checked_bytes == 0 => format!(
            "no data was compared; {} were found damaged, {} of it repaired",
            HumanSize(damaged),
            HumanSize(found.repaired_bytes)
        ),
        differ => format!(
            "{} compared: {} differ, {} of it repaired",
            HumanSize(found.checked_bytes),
            HumanSize(differ),
            HumanSize(found.repaired_bytes)
        ),
    }];
    if found.skipped_bytes > 0 {
        lines.push(format!(
            "{} skipped: a copy is detached or out of date there",
            HumanSize(found.skipped_bytes)
        ));
    }
    lines.extend(found.mismatches.iter().map(|mismatch| {
        let plexes: Vec<String> = mismatch.plexes.iter().map(usize::to_string).collect();
        format!(
            "  {} bytes at {} in copy {}: {}{}",
            mismatch.length_bytes,
            mismatch.offset_bytes,
            plexes.join(", "),
            mismatch.problem,
            if mismatch.repaired { ", repaired" } else { "" }
        )
    }));
    lines.extend(
        found
            .damaged
            .iter()
            .map(|range| format!("damaged in every copy: {range}")),
    );
    lines.extend(
        found
            .no_checksums
            .iter()
            .map(|why| format!("no checksums: {why}")),
    );
    if !found.keys_stale.is_empty() {
        lines.push(format!(
            "keys not current on {}, {} repaired",
            found.keys_stale.join(", "),
            found.keys_repaired
        ));
    }
    lines.join("\n")
}

pub(super) fn extents(map: &VolumeMap) -> String {
    let rows = map.extents.iter().map(|entry| {
        vec![
            match (&entry.slab, entry.checksums) {
                (Some(slab), true) => format!("{slab} checksums"),
                (Some(slab), false) => slab.clone(),
                (None, true) => "checksums".to_owned(),
                (None, false) => entry.region.to_string(),
            },
            entry.copy.to_string(),
            entry.column.map_or("-".to_owned(), |c| c.to_string()),
            entry.offset_bytes.to_string(),
            entry.length_bytes.to_string(),
            entry.device.clone(),
            entry.device_offset_bytes.to_string(),
        ]
    });
    let table = table(
        &[
            "REGION",
            "COPY",
            "COLUMN",
            "OFFSET",
            "LENGTH",
            "DEVICE",
            "DEVICE OFFSET",
        ],
        &[1, 2, 3, 4, 6],
        rows,
    );
    match (map.thin, map.extents.iter().any(|it| it.slab.is_some())) {
        (false, _) => table,
        (true, true) => format!(
            "{table}\n\nThe volume is thin. Its chunks lie in these slabs, which other volumes may use too."
        ),
        (true, false) => format!("{table}\n\nThe volume is thin, and has no chunk in any slab."),
    }
}

/// The labels of a volume, if it has any.
pub fn labels(volume: &Volume) -> Option<String> {
    let pairs: Vec<String> = volume
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    (!pairs.is_empty()).then(|| api::plain::plain(&pairs.join(", ")).into_owned())
}
