//! Which of its links to another computer a server uses.
//!
//! A connection that falls silent does not wait for this. It tries all links by itself.

use std::time::Duration;

/// A link gets the connections back when it has been well for this long.
const RETURN_AFTER: Duration = Duration::from_secs(60);
/// This is long enough for a link that replaces a lossy one.
const REPLACE_AFTER: Duration = Duration::from_secs(5);

/// What is known of a link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// The connection of some disk uses it.
    pub is_in_use: bool,
    /// It has been losing packets for seconds.
    pub is_lossy: bool,
    /// For how long it has passed each check, and has had no trouble.
    pub well_for: Duration,
}

/// The links that are well, and that some connection could move to.
pub fn spares(links: &[Facts]) -> impl Iterator<Item = usize> {
    let in_use = links.iter().filter(|it| it.is_in_use).count();
    let is_spare = move |it: &Facts| it.well_for >= REPLACE_AFTER && (!it.is_in_use || in_use > 1);
    (0..links.len()).filter(move |at| is_spare(&links[*at]))
}

/// The link that all connections should move to. `links` are in the operator's order.
pub fn judge(links: &[Facts]) -> Option<usize> {
    let first_well_for = |time| links.iter().position(|it| it.well_for >= time);
    if links.iter().any(|it| it.is_in_use && it.is_lossy) {
        return first_well_for(REPLACE_AFTER);
    }
    first_well_for(RETURN_AFTER).filter(|best| links[best + 1..].iter().any(|it| it.is_in_use))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_link_that_is_well_is_used() {
        let link = |is_in_use, is_lossy, seconds| Facts {
            is_in_use,
            is_lossy,
            well_for: Duration::from_secs(seconds),
        };
        let (used, spare) = (
            |time| link(true, false, time),
            |time| link(false, false, time),
        );
        let lossy = link(true, true, 0);
        #[rustfmt::skip]
        let table = [
            ("all is well",                        [used(900), spare(900)],  None),
            ("the first had a moment of trouble",  [used(1),   spare(900)],  None),
            ("the first is back for 59 s",         [spare(59), used(900)],   None),
            ("the first is back for a minute",     [spare(60), used(900)],   Some(0)),
            ("one disk is still on the second",    [used(60),  used(900)],   Some(0)),
            ("the first loses packets",            [lossy,     spare(900)],  Some(1)),
            ("the second loses packets",           [spare(5),  lossy],       Some(0)),
            ("the other one is down",              [lossy,     spare(0)],    None),
            ("no disk is connected",               [spare(90), spare(90)],   None),
        ];
        for (what, links, expected) in table {
            assert_eq!(judge(&links), expected, "{what}");
        }
        let first_spare = |links: [Facts; 2]| spares(&links).next();
        assert_eq!(first_spare([used(900), spare(5)]), Some(1));
        assert_eq!(first_spare([used(900), spare(4)]), None);
        // One connection has left the first link by itself, and another is still on it.
        assert_eq!(first_spare([used(0), used(900)]), Some(1));
    }
}
