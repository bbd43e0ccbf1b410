//! Which image the next one builds on, which images may be deleted, and which are restored. Nothing here does I/O.

use images::sent::{Catalog, Entry};

/// What the names of the snapshots begin with.
pub(super) const PREFIX: &str = "backup-";

/// The images that are needed to restore `last`, beginning with a complete one. `None` if one is missing or cut short.
pub(super) fn chain_of<'a>(catalog: &'a Catalog, last: &'a Entry) -> Option<Vec<&'a Entry>> {
    let chain = catalog.chain([last], |it| it.label.base_uuid.is_none());
    chain
        .ok()
        .filter(|all| all.iter().all(|it| it.check_length().is_ok()))
}

/// The image that the next one should build on, unless its chain has `increments` already.
pub(super) fn base(catalog: &Catalog, increments: usize) -> Option<&Entry> {
    let last = catalog.entries.last()?;
    (chain_of(catalog, last)?.len() <= increments).then_some(last)
}

/// The images before the last `chains` chains, newest first. So what an interrupted deletion leaves can be restored. Images of
/// `snapshot send` stay.
pub(super) fn expired(catalog: &Catalog, chains: usize) -> Vec<&Entry> {
    let mut own = catalog
        .entries
        .iter()
        .rev()
        .filter(|it| it.label.snapshot.starts_with(PREFIX));
    let begins_chain = |it: &&Entry| it.label.base_uuid.is_none() && it.check_length().is_ok();
    own.by_ref().filter(begins_chain).nth(chains - 1);
    own.collect()
}

/// The images of a volume that can be restored, newest first. With `until`, their snapshots are that one or older ones.
fn restorable<'a>(catalog: &'a Catalog, until: Option<&str>) -> Vec<&'a Entry> {
    // The names sort by their time. `until` may lack its end.
    let is_wanted = |name: &str| until.is_none_or(|until| name <= until || name.starts_with(until));
    let all = catalog.entries.iter().rev();
    all.filter(|it| is_wanted(&it.label.snapshot) && chain_of(catalog, it).is_some())
        .collect()
}

/// The image to restore for each volume of a fence domain: the newest that all have from one instant, or else the newest of each.
pub(super) fn goals<'a>(catalogs: &[&'a Catalog], until: Option<&str>) -> Vec<Option<&'a Entry>> {
    let all = Vec::from_iter(catalogs.iter().map(|it| restorable(it, until)));
    let with_images = || all.iter().filter(|it| !it.is_empty());
    let at = |images: &[&'a Entry], time| images.iter().copied().find(|it| it.label.time == time);
    let mut times = with_images().take(1).flatten().map(|it| it.label.time);
    let common = times.find(|time| with_images().all(|images| at(images, *time).is_some()));
    let goal =
        |images: &Vec<&'a Entry>| common.map_or(images.first().copied(), |time| at(images, time));
    all.iter().map(goal).collect()
}
