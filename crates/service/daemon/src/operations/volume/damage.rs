//! Refusals and warnings for commands that would let guests read damaged blocks: a rollback, and turning off checksums.

use std::sync::Arc;

use api::failure::Failure;
use volume_manager::DamagedRange;
use volume_manager::pool::integrity;
use volume_manager::volume::damage::mark_text;

use super::VolumeOps;
use crate::lookup;

fn covers(outer: &DamagedRange, inner: &DamagedRange) -> bool {
    outer.offset_bytes <= inner.offset_bytes
        && inner.offset_bytes + inner.length_bytes <= outer.offset_bytes + outer.length_bytes
}

/// Refuses a rollback without undo that would replace intact blocks by damaged ones. `damage` is that of the volume and its
/// snapshots.
pub(in crate::operations) fn check_rollback(
    damage: &[DamagedRange],
    volume: &str,
    snapshot: &str,
) -> Result<(), Failure> {
    let present = || {
        damage
            .iter()
            .filter(|it| it.volume == volume && it.snapshot.is_none())
    };
    let mut new = damage.to_vec();
    new.retain(|range| {
        range.snapshot.as_deref() == Some(snapshot) && !present().any(|it| covers(it, range))
    });
    if new.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the snapshot has damaged blocks, which would replace intact data for good: {}",
        DamagedRange::list(&new)
    );
    let advice = "choose another snapshot, or run 'ringfence snapshot rollback' without --no-undo or with --accept-damage";
    Err(Failure::wrong_state(message).advise(advice))
}

impl VolumeOps {
    /// Returns warnings about what guests will read from the volume's damaged blocks once its checksums are turned off.
    pub(super) fn warnings_without_checksums(&self, name: &str) -> Result<Vec<String>, Failure> {
        let (pool, volume) = (Arc::clone(&self.pool), lookup::volume(&self.pool, name)?);
        let mut exposed = integrity::damage_of(&pool, &volume);
        if exposed.is_empty() {
            return Ok(Vec::new());
        }
        let (failing, mut warnings) = (
            integrity::damage_in_shared_slabs(&pool, &volume),
            Vec::new(),
        );
        let marks = self
            .threads
            .run(move || async move { integrity::marks_of(&pool, &volume).await })?;
        // Only warn about an error here. Unreadable checksums are a reason to turn them off, so the command must continue.
        let mut marks = marks.unwrap_or_else(|error| {
            warnings.push(format!(
                "some damaged blocks may read as the text {:?}; they cannot be listed: {error}",
                mark_text()
            ));
            Vec::new()
        });
        let is_in = |all: &[DamagedRange], range: &DamagedRange| {
            all.iter().any(|it| {
                (&it.volume, &it.snapshot) == (&range.volume, &range.snapshot) && covers(it, range)
            })
        };
        marks.retain(|range| !is_in(&failing, range));
        exposed.retain(|range| !is_in(&failing, range) && !is_in(&marks, range));
        let list =
            |ranges: &[DamagedRange]| (!ranges.is_empty()).then(|| DamagedRange::list(ranges));
        warnings.extend(list(&exposed).map(|ranges| {
            format!(
                "without checksums, guests get its damaged blocks as if they were good: {ranges}"
            )
        }));
        warnings.extend(list(&marks).map(|ranges| {
            format!(
                "guests read the text {:?} in place of these lost blocks: {ranges}",
                mark_text()
            )
        }));
        warnings.extend(list(&failing).map(|ranges| format!(
            "these damaged blocks still cannot be read, because their slab keeps its checksums for another volume: \
                 {ranges}; overwrite them, or accept them with '{}'",
            advice::command!("volume verify {} --repair --believe DEVICE", name)
        )));
        Ok(warnings)
    }
}
