//! A pure function that decides what happens to failing plexes, so that each case can be tested as a row of a table.
//!
//! Invariant: the last valid copy of a region is never discarded. A plex is detached only when every region that is valid in it
//! is also valid in a plex that stays attached.

/// A plex as the decision sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) struct View {
    /// It is attached.
    pub(in crate::pool) attached: bool,
    /// Its detach has begun and cannot be undone, so it does not count as a copy for others.
    pub(in crate::pool) leaving: bool,
    /// It has the failure that is being decided on.
    pub(in crate::pool) trouble: bool,
}

/// What happens to one failing plex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) enum Decision {
    /// Nothing, because it is already detached or has not failed.
    Nothing,
    /// It is detached.
    Detach,
    /// It holds the only valid copy of some data, but not of the regions that failed. Those are marked stale in it.
    MarkRegionsStale,
    /// It holds the only valid copy of a region that failed, so the initiator gets the error.
    LastCopy,
}

/// Decides for each plex. For the position of a plex and a region, `troubled` says whether the region failed there, and `stale`
/// whether it has no valid data. If failing plexes must stay, the most complete one is kept first.
pub(super) fn decide(
    plexes: &[View],
    regions: u32,
    stale: impl Fn(usize, u32) -> bool,
    troubled: impl Fn(usize, u32) -> bool,
) -> Vec<Decision> {
    let valid = |plex: usize, region: u32| plexes[plex].attached && !stale(plex, region);
    let mut kept: Vec<bool> = plexes
        .iter()
        .map(|plex| plex.attached && !plex.trouble && !plex.leaving)
        .collect();
    let covered = |kept: &[bool], plex: usize, region: u32| {
        (0..plexes.len()).any(|other| other != plex && kept[other] && valid(other, region))
    };
    // Find the plexes that must stay, the most complete first. Each one that stays may make the next unnecessary.
    let mut order: Vec<usize> = (0..plexes.len())
        .filter(|plex| plexes[*plex].attached && plexes[*plex].trouble)
        .collect();
    order.sort_by_key(|plex| {
        let stale = (0..regions).filter(|region| stale(*plex, *region));
        (plexes[*plex].leaving, stale.count())
    });
    for &plex in &order {
        if (0..regions).any(|region| valid(plex, region) && !covered(&kept, plex, region)) {
            kept[plex] = true;
        }
    }
    (0..plexes.len())
        .map(|plex| {
            if !plexes[plex].attached || !plexes[plex].trouble {
                Decision::Nothing
            } else if !kept[plex] {
                Decision::Detach
            } else if (0..regions)
                .filter(|region| troubled(plex, *region) && valid(plex, *region))
                .all(|region| {
                    // Another plex has the region: it stays, and did not fail there.
                    (0..plexes.len()).any(|other| {
                        other != plex
                            && kept[other]
                            && valid(other, region)
                            && !(plexes[other].trouble && troubled(other, region))
                    })
                })
            {
                Decision::MarkRegionsStale
            } else {
                Decision::LastCopy
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a plex. Its first letter is `a` for attached, `l` for attached and leaving, or `d` for detached. One letter
    /// follows for each region: `.` valid, `s` stale, `!` valid and failing, `x` stale and failing.
    fn run(plexes: &str) -> String {
        let rows: Vec<&[u8]> = plexes.split(' ').map(str::as_bytes).collect();
        let views: Vec<View> = rows
            .iter()
            .map(|row| View {
                attached: row[0] != b'd',
                leaving: row[0] == b'l',
                trouble: row[1..].iter().any(|c| matches!(c, b'!' | b'x')),
            })
            .collect();
        let regions = rows[0].len() as u32 - 1;
        let at = |plex: usize, region: u32| rows[plex][1 + region as usize];
        decide(
            &views,
            regions,
            |plex, region| matches!(at(plex, region), b's' | b'x'),
            |plex, region| matches!(at(plex, region), b'!' | b'x'),
        )
        .into_iter()
        .map(|decision| match decision {
            Decision::Nothing => '-',
            Decision::Detach => 'D',
            Decision::MarkRegionsStale => 'M',
            Decision::LastCopy => 'L',
        })
        .collect()
    }

    #[test]
    fn the_table() {
        for (plexes, expected) in [
            // One copy: the initiator gets its error.
            ("a!..", "L"),
            // Two complete copies: the failing one is detached.
            ("a!.. a...", "D-"),
            ("a... a.!.", "-D"),
            // The other one is detached, so its data is not trusted.
            ("a!.. d...", "L-"),
            ("d!.. a...", "--"),
            // The other one is stale where this one gave trouble, or elsewhere.
            ("a!.. as..", "L-"),
            ("a!.. a.s.", "M-"),
            ("a!!. a.s.", "L-"),
            // A third one covers what the second lacks.
            ("a!.. a.s. as..", "D--"),
            // A failing plex that is being filled is always detached. Its source is not.
            ("a... ax.s", "-D"),
            ("a..! asss", "L-"),
            ("a..! a..s", "L-"),
            ("a..! ass.", "M-"),
            // Both fail: the more complete one stays, and is the last copy of the regions that failed in both.
            ("a!.. a!..", "LD"),
            ("a!.. a!s.", "LD"),
            ("a!s. a!..", "DL"),
            // Both fail, and each has what the other lacks: both stay, and a failed region becomes stale if the other has it.
            ("a!s. a.s! a...", "DD-"),
            ("a!.s as!.", "LM"),
            ("a!.s a.s!", "ML"),
            // A plex that is already leaving is detached however complete it is, and does not count as a copy meanwhile.
            ("l!.. a...", "D-"),
            ("l!!! a!!!", "DL"),
            ("l... a!..", "-L"),
            // Detached plexes change nothing.
            ("a!.. d... a...", "D--"),
        ] {
            assert_eq!(run(plexes), expected, "{plexes}");
        }
    }

    /// Whatever is decided, each region that was valid somewhere is valid in a plex that is still attached and not marked
    /// stale there.
    #[test]
    fn no_region_loses_its_last_copy() {
        let letters = [b'.', b's', b'!', b'x'];
        let states = [b'a', b'd'];
        // Two regions, three plexes: 32 rows each.
        let mut rows: Vec<[u8; 3]> = Vec::new();
        for state in states {
            for first in letters {
                rows.extend(letters.map(|second| [state, first, second]));
            }
        }
        for a in &rows {
            for b in &rows {
                for c in &rows {
                    let text = [a, b, c]
                        .map(|row| String::from_utf8(row.to_vec()).unwrap())
                        .join(" ");
                    let decided: Vec<char> = run(&text).chars().collect();
                    for region in 0..2 {
                        let valid = |row: &[u8; 3]| {
                            row[0] == b'a' && matches!(row[1 + region], b'.' | b'!')
                        };
                        let before = [a, b, c].into_iter().any(valid);
                        let after = [a, b, c].into_iter().zip(&decided).any(|(row, decision)| {
                            let marked = *decision == 'M' && row[1 + region] == b'!';
                            valid(row) && *decision != 'D' && !marked
                        });
                        assert_eq!(before, after, "{text}: {decided:?}");
                    }
                }
            }
        }
    }
}
