//! Dividing devices among several copies, when placing them one by one leaves a later copy without room.

/// The limits on the steps of a search and on the arrangements that it tries. The caller holds the pool's lock.
const MOST_STEPS: u32 = 100_000;
const MOST_TRIES: u32 = 200;

/// The space that a copy needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::pool) enum Need {
    /// This many bytes in all.
    Together(u64),
    /// This many places, with at least this many bytes each.
    Each(usize, u64),
}

impl Need {
    fn is_met(self) -> bool {
        matches!(self, Need::Together(0) | Need::Each(0, _))
    }

    /// The need that remains after one more place is added.
    fn with(self, room_bytes: u64) -> Need {
        match self {
            Need::Together(bytes) => Need::Together(bytes.saturating_sub(room_bytes)),
            Need::Each(count, bytes) => {
                let counts = usize::from(room_bytes >= bytes);
                Need::Each(count.saturating_sub(counts), bytes)
            }
        }
    }
}

struct Search<'a, F> {
    /// The free bytes of the places, largest first, with their positions.
    places: Vec<(u64, usize)>,
    groups: Vec<Vec<usize>>,
    fits: &'a mut F,
    steps: u32,
    tries: u32,
}

impl<T, F: FnMut(&[Vec<usize>]) -> Option<T>> Search<'_, F> {
    fn go(&mut self, at: usize, needs: &mut Vec<Need>, is_new: bool) -> Option<T> {
        if self.steps == 0 || self.tries == 0 {
            return None;
        }
        self.steps -= 1;
        if is_new && needs.iter().all(|need| need.is_met()) {
            self.tries -= 1;
            if let Some(found) = (self.fits)(&self.groups) {
                return Some(found);
            }
        }
        let (room_bytes, place) = *self.places.get(at)?;
        let rest = self.places[at..].iter().map(|(room, _)| *room);
        let rest_bytes = rest.fold(0_u64, u64::saturating_add);
        let missing = needs.iter().map(|need| match need {
            Need::Together(bytes) => *bytes,
            Need::Each(count, bytes) => bytes.saturating_mul(*count as u64),
        });
        if missing.fold(0, u64::saturating_add) > rest_bytes {
            return None;
        }
        // Groups with an unmet need come first. The others may still need more, for a reason that is not counted here.
        for wants_more in [true, false] {
            for group in 0..needs.len() {
                let twin = |other: usize| {
                    needs[other] == needs[group]
                        && self.groups[other].is_empty()
                        && self.groups[group].is_empty()
                };
                if needs[group].is_met() == wants_more || (0..group).any(twin) {
                    continue;
                }
                let before = needs[group];
                needs[group] = before.with(room_bytes);
                self.groups[group].push(place);
                let found = self.go(at + 1, needs, true);
                self.groups[group].pop();
                needs[group] = before;
                if found.is_some() {
                    return found;
                }
            }
        }
        self.go(at + 1, needs, false)
    }
}

/// Searches for disjoint sets of places that meet `needs`, where `rooms_bytes` is the free space of each place. Returns the
/// first result that `fits` gives for such an arrangement. The search is bounded, so it may miss one among very many.
pub(in crate::pool) fn arrange<T>(
    needs: &[Need],
    rooms_bytes: &[u64],
    mut fits: impl FnMut(&[Vec<usize>]) -> Option<T>,
) -> Option<T> {
    let mut places: Vec<(u64, usize)> = rooms_bytes.iter().copied().zip(0..).collect();
    places.sort_by_key(|(room, place)| (std::cmp::Reverse(*room), *place));
    let mut search = Search {
        places,
        groups: vec![Vec::new(); needs.len()],
        fits: &mut fits,
        steps: MOST_STEPS,
        tries: MOST_TRIES,
    };
    search.go(0, &mut needs.to_vec(), true)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn need() -> impl Strategy<Value = Need> {
        prop_oneof![
            (0..20_u64).prop_map(Need::Together),
            (0..4_usize, 1..10_u64).prop_map(|(count, bytes)| Need::Each(count, bytes)),
        ]
    }

    /// Whether the places of one group are enough.
    fn is_enough(need: Need, rooms: &[u64]) -> bool {
        match need {
            Need::Together(bytes) => rooms.iter().sum::<u64>() >= bytes,
            Need::Each(count, bytes) => {
                rooms.iter().filter(|room| **room >= bytes).count() >= count
            }
        }
    }

    proptest! {
        #[test]
        fn it_finds_one_exactly_when_there_is_one(
            needs in prop::collection::vec(need(), 1..4), rooms in prop::collection::vec(0..12_u64, 0..7),
        ) {
            // Assign every place to one of the groups, or to none.
            let ways = (needs.len() + 1).pow(rooms.len() as u32);
            let is_possible = (0..ways).any(|way| {
                let mut groups = vec![Vec::new(); needs.len() + 1];
                let mut rest = way;
                for room in &rooms {
                    groups[rest % (needs.len() + 1)].push(*room);
                    rest /= needs.len() + 1;
                }
                needs.iter().zip(&groups).all(|(need, group)| is_enough(*need, group))
            });
            let found = arrange(&needs, &rooms, |groups| Some(groups.to_vec()));
            prop_assert_eq!(found.is_some(), is_possible);
            if let Some(groups) = found {
                let mut used: Vec<usize> = groups.iter().flatten().copied().collect();
                used.sort_unstable();
                prop_assert!(used.windows(2).all(|pair| pair[0] != pair[1]));
                for (need, group) in needs.iter().zip(&groups) {
                    let rooms: Vec<u64> = group.iter().map(|place| rooms[*place]).collect();
                    prop_assert!(is_enough(*need, &rooms));
                }
            }
        }
    }

    #[test]
    fn the_search_continues_after_a_rejected_arrangement_and_ends() {
        let needs = [Need::Together(12), Need::Together(12)];
        let mut tried = Vec::new();
        let found = arrange(&needs, &[8, 8, 4, 4], |groups| {
            tried.push(groups.to_vec());
            (tried.len() == 2).then_some(())
        });
        assert!(found.is_some() && tried[0] != tried[1]);
        let none: Option<()> = arrange(&[Need::Together(40); 8], &[9; 64], |_| None);
        assert_eq!(none, None);
    }
}
