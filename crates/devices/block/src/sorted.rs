//! Searches a sorted list of small numbers.

use std::ops::Range;

/// The places of the items whose keys are in `keys`. All keys are different, ascending, and below `limit`.
///
/// A key is never below its place, and exceeds it by at most the number of missing keys. So a full list needs no search.
#[inline]
pub fn sorted_places<T>(
    items: &[T],
    limit: usize,
    keys: &Range<usize>,
    key_of: impl Fn(&T) -> usize,
) -> Range<usize> {
    let first_from = |key: usize, low: usize, high: usize| {
        let (low, high) = (
            low.max(key.saturating_sub(limit - items.len())),
            high.min(items.len()),
        );
        low + items[low..high].partition_point(|it| key_of(it) < key)
    };
    let start = first_from(keys.start, 0, keys.start);
    start..first_from(keys.end.max(keys.start), start, start + keys.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_finds_what_a_full_search_finds_in_every_list_of_six_keys() {
        for bits in 0..64 {
            let items = Vec::from_iter((0..6).filter(|key| bits >> key & 1 == 1));
            for keys in (0..=6).flat_map(|start| (start..=6).map(move |end| start..end)) {
                let below = |end: usize| items.iter().filter(|it| **it < end).count();
                assert_eq!(
                    sorted_places(&items, 6, &keys, |it| *it),
                    below(keys.start)..below(keys.end)
                );
            }
        }
    }
}
