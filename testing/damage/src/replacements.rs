//! Which sectors exposed damage has replaced with which. Snapshots and clones inherit damage, so the content identifies a sector.

use std::collections::HashMap;
use std::rc::Rc;

/// The sectors of all exposed wounds.
#[derive(Default)]
pub struct Replacements {
    numbers: HashMap<Rc<[u8]>, usize>,
    sectors: Vec<Sector>,
}

struct Sector {
    content: Rc<[u8]>,
    /// The sectors that this one has replaced.
    replaced: Vec<usize>,
    /// The sectors that have replaced this one.
    replaced_by: Vec<usize>,
}

impl Replacements {
    /// Each pair has what a sector holds, and what it should hold.
    pub(crate) fn of<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Replacements {
        let mut all = Replacements::default();
        for (bad, good) in pairs {
            let (bad, good) = (all.number_of(bad), all.number_of(good));
            all.sectors[bad].replaced.push(good);
            all.sectors[good].replaced_by.push(bad);
        }
        all
    }

    fn number_of(&mut self, content: &[u8]) -> usize {
        if let Some(number) = self.numbers.get(content) {
            return *number;
        }
        let content = Rc::<[u8]>::from(content);
        self.numbers.insert(content.clone(), self.sectors.len());
        self.sectors.push(Sector {
            content,
            replaced: Vec::new(),
            replaced_by: Vec::new(),
        });
        self.sectors.len() - 1
    }

    /// The other sectors that one which was read may stand for. `belongs` says whether a guest may have written a sector to the
    /// address of that read. Such a sector counts in both directions, because one read may find a damaged copy and the next one
    /// an intact copy.
    pub fn alternatives(&self, content: &[u8], belongs: impl Fn(&[u8]) -> bool) -> Vec<&[u8]> {
        let mut reached = Vec::from_iter(self.numbers.get(content).copied());
        let mut is_reached = vec![
            false;
            if reached.is_empty() {
                0
            } else {
                self.sectors.len()
            }
        ];
        reached.iter().for_each(|first| is_reached[*first] = true);
        let mut next = 0;
        while let Some(from) = reached.get(next).map(|number| &self.sectors[*number]) {
            next += 1;
            let backwards = from
                .replaced_by
                .iter()
                .filter(|number| belongs(&self.sectors[**number].content));
            for number in from.replaced.iter().chain(backwards) {
                if !std::mem::replace(&mut is_reached[*number], true) {
                    reached.push(*number);
                }
            }
        }
        let others = reached
            .iter()
            .skip(1)
            .map(|number| &*self.sectors[*number].content);
        others.filter(|content| belongs(content)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sector_stands_only_for_those_that_damage_connects_it_with() {
        // The capital letters are sectors of another address.
        let pairs: [(&[u8], &[u8]); 4] = [(b"a", b"b"), (b"X", b"a"), (b"c", b"Y"), (b"d", b"e")];
        let all = Replacements::of(pairs.into_iter());
        let of = |read: &[u8]| {
            all.alternatives(read, |it| it[0].is_ascii_lowercase())
                .concat()
        };
        assert_eq!(of(b"X"), b"ab");
        assert_eq!(of(b"b"), b"a");
        assert_eq!(of(b"c"), b"");
        assert_eq!(of(b"z"), b"");
    }
}
