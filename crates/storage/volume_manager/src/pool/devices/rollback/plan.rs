//! Pure functions that decide what is left of a majority when some copies were reverted.

use page_store::verdict::majority;
use pool_config::{RolledBack, StoreKind};

/// What happens to the replicas of keys on reverted disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeysFate {
    /// The others can be a majority by themselves.
    Erase,
    /// No opening succeeds without another replica that has every commit.
    Keep,
    /// Old keys could win: an operator has to choose.
    Doubt,
}

/// Whether `trusted` of `members` copies include one of every majority, and so have every acknowledged commit.
pub(super) fn meets_every_majority(trusted: usize, members: usize) -> bool {
    trusted + majority(members) > members
}

/// Decides for keys with `members` replicas, of which `trusted` were not reverted.
pub(super) fn keys_fate(trusted: usize, members: usize) -> KeysFate {
    match (trusted, members) {
        _ if trusted >= majority(members) => KeysFate::Erase,
        (1, 2) => KeysFate::Keep,
        _ => KeysFate::Doubt,
    }
}

/// The fault of a volume that waits for an operator. Devices are named by their UUIDs.
pub(in crate::pool) fn not_served(volume: &str, hold: &RolledBack) -> String {
    let devices: Vec<String> = hold.devices.iter().map(ToString::to_string).collect();
    if StoreKind::slab_in_name(volume).is_some() {
        return format!(
            "{} went back to an older state; `ringfence health` names the volumes that read the slab, and the command that serves \
             their older data",
            devices.join(", ")
        );
    }
    // A map is accepted together with the decision about its volume's new space.
    let volume = match StoreKind::in_name(volume) {
        Some((owner, StoreKind::Zeroing)) => format!("{owner} --zero unmarked"),
        _ => volume.to_owned(),
    };
    if hold.slabs && devices.is_empty() {
        return format!(
            "a slab with some of its chunks was given up, or was accepted in an older state; no returning device changes that, and \
             `{}` serves what is left",
            advice::command!("volume accept-older-data {}", volume)
        );
    }
    if hold.diverged {
        return format!(
            "{} came from a copy of the pool that was served separately, so the volume's data, grants and fences are not those \
             that this server served; stop the daemon and put the right disks back, or run `{}` to serve what is on the devices now",
            devices.join(", "),
            advice::command!("volume accept-older-data {}", volume)
        );
    }
    let what = match hold.configuration {
        true => "so the volume's data, grants and fences may be out of date",
        false => "and no other complete copy of the volume is there",
    };
    format!(
        "{} went back to an older state, {what}; `{}` serves the older data",
        devices.join(", "),
        advice::command!("volume accept-older-data {}", volume)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Against all pairs of a majority that has a commit and a majority that is read later.
    #[test]
    fn no_opening_misses_a_commit_unless_the_keys_are_doubtful() {
        for members in 1..=5_usize {
            let sets = || 0..1_u32 << members;
            let majorities = || sets().filter(|set| set.count_ones() as usize > members / 2);
            for trusted in sets() {
                let count = trusted.count_ones() as usize;
                let meets = majorities().all(|written| written & trusted != 0);
                assert_eq!(meets_every_majority(count, members), meets);
                let is_safe = |voters: u32| {
                    let readable = || majorities().filter(|read| read & !voters == 0);
                    let sees =
                        |read: u32| majorities().all(|written| written & read & trusted != 0);
                    readable().count() > 0 && readable().all(sees)
                };
                match keys_fate(count, members) {
                    KeysFate::Erase => assert!(is_safe(trusted)),
                    KeysFate::Keep => assert!(is_safe(u32::MAX)),
                    KeysFate::Doubt => assert!(!is_safe(trusted) && !is_safe(u32::MAX)),
                }
            }
        }
    }
}
