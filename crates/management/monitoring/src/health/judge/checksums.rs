//! Blocks that no copy has intact, and data that has lost its checksums.

use api::health::Level;
use api::model::{Plex, Volume, VolumeChecksums, damage_advice};
use api::size::HumanSize;
use volume_manager::ChecksumCounters;
use volume_manager::config::StoreKind;
use volume_manager::volume::checksums::MemoryUse;

use super::{Finding, PASSING};

/// The checksum statistics of all volumes together.
#[derive(Clone, Copy, Debug)]
pub struct ChecksumFigures {
    /// The errors that checksums have found since the pool was opened.
    pub found: ChecksumCounters,
    /// The memory that checksums use.
    pub memory: MemoryUse,
}

/// The checksum findings of a volume. Stores and slabs get none, because their damage is reported for the volumes that use them.
pub(super) fn findings(volume: &Volume) -> impl Iterator<Item = Finding> + use<> {
    let name = &volume.name;
    let is_hidden = volume.store_of.is_some() || StoreKind::slab_in_name(name).is_some();
    let unprotected = || unprotected(name, volume.checksums.as_ref()?);
    let found = (!is_hidden).then(|| [damaged(volume), unprotected()]);
    found.into_iter().flatten().flatten()
}

fn damaged(volume: &Volume) -> Option<Finding> {
    let (name, ranges) = (&volume.name, volume.damage_in_words()?);
    if volume.replica_of.is_some() && volume.damaged.iter().all(|it| it.snapshot.is_some()) {
        let what = format!(
            "replica {name} is intact, but older points of it have damaged blocks: {ranges}"
        );
        let advice = "promote none of these points; they expire by themselves unless they are held";
        return Some(Finding::new("volume-damaged", name, Level::Warning, what).advise(advice));
    }
    let is_missing = |plex: &&Plex| plex.reason.is_some() || plex.stale_bytes > 0;
    let (place, advice) = match volume.plexes.iter().find(is_missing) {
        Some(plex) => (
            "every copy that is in use",
            format!(
                "the copy on {} is out of use or out of date, and may have them intact: bring it back first ('ringfence device \
                 list'), and wait for the resync",
                plex.devices.join(", ")
            ),
        ),
        None => (
            "every copy",
            format!(
                "'{}' lists all ranges; {}",
                advice::command!("volume verify {}", name),
                damage_advice(name, volume.replica_of.as_deref(), &volume.damaged)
            ),
        ),
    };
    let what = format!(
        "volume {name} has blocks that are damaged in {place}, and reading them fails: {ranges}"
    );
    Some(Finding::new("volume-damaged", name, Level::Critical, what).advise(advice))
}

fn unprotected(name: &str, checksums: &VolumeChecksums) -> Option<Finding> {
    let warning = |what| Finding::new("volume-unprotected", name, Level::Warning, what);
    if checksums.lost_bytes > 0 {
        let what = format!(
            "{} of volume {name} lost their checksums, so damage there may have gone unnoticed",
            HumanSize(checksums.lost_bytes)
        );
        return Some(warning(what).advise(format!(
            "the checksums are computed again automatically; look for a failing disk ('ringfence device list'), and clear this \
             warning with '{}'",
            advice::command!("volume verify {}", name)
        )));
    }
    (checksums.unprotected_bytes > 0 && !checksums.computing).then(|| {
        let what = format!(
            "up to {} of volume {name} have no checksums, usually because its copies differ there",
            HumanSize(checksums.unprotected_bytes)
        );
        let advice = format!(
            "run '{}'; with two copies, add '--believe DEVICE' to name the good one",
            advice::command!("volume verify {} --repair", name)
        );
        warning(what).advise(advice).after(PASSING)
    })
}
