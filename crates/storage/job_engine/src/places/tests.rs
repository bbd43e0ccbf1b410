use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const PRIORITIES: [Priority; 3] = [Priority::Redundancy, Priority::Move, Priority::Spare];

/// A job of the oracle. Times are in milliseconds.
struct Row {
    rank: usize,
    /// The patience, while the job wants a place.
    wants: Option<u64>,
    /// The time left until it loses its place.
    left: u64,
    runs: bool,
}

/// The rules in another form: countdowns, rotating lists, and a count of the better jobs for each job.
struct Oracle {
    limit: usize,
    rows: Vec<Row>,
    /// The next in line for a turn is first.
    rank_line: Vec<usize>,
    job_line: Vec<usize>,
    turn: Option<(usize, u64)>,
    queued_for: Option<u64>,
}

impl Oracle {
    fn better_than(&self, job: usize) -> usize {
        let is_better = |other: &usize| {
            self.rows[*other].wants.is_some()
                && (self.rows[*other].rank, *other) < (self.rows[job].rank, job)
        };
        (0..self.rows.len()).filter(is_better).count()
    }

    fn pass(&mut self, ms: u64) {
        for row in self.rows.iter_mut().filter(|row| row.runs) {
            row.left = row.left.saturating_sub(ms);
            if row.left == 0 {
                (row.wants, row.runs) = (None, false);
            }
        }
        self.turn = self
            .turn
            .and_then(|(job, left)| (left > ms).then(|| (job, left - ms)));
        let is_queued =
            |job: usize| self.rows[job].wants.is_some() && self.better_than(job) >= self.limit;
        let next = self.rank_line.iter().find_map(|rank| {
            let mut line = self.job_line.iter().copied();
            line.find(|job| self.rows[*job].rank == *rank && is_queued(*job))
        });
        self.queued_for = next.map(|_| self.queued_for.map_or(0, |before| before + ms));
        if let Some(job) = next.filter(|_| self.queued_for >= Some(10_000)) {
            let rank = self.rows[job].rank;
            self.rank_line.sort_by_key(|other| *other == rank);
            self.job_line.sort_by_key(|other| *other == job);
            (self.turn, self.queued_for) = (Some((job, 2_000)), Some(0));
        }
        let guest = self.turn.map(|(job, _)| job);
        let guest = guest.filter(|job| self.rows[*job].wants.is_some());
        for job in 0..self.rows.len() {
            let lends = guest.is_some_and(|guest| self.better_than(guest) >= self.limit);
            let has_room = self.better_than(job) + usize::from(lends) < self.limit;
            let row = &mut self.rows[job];
            let runs = row.wants.is_some() && (has_room || guest == Some(job));
            if runs && !row.runs {
                row.left = row.wants.unwrap();
            }
            row.runs = runs;
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Add(usize),
    Want(usize, u64),
    Release(usize),
    Limit(usize),
    Pass(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let patience = prop::sample::select(vec![1_000, 10_000, 100_000]);
    prop_oneof![
        2 => (0..PRIORITIES.len()).prop_map(Step::Add),
        8 => (0..64usize, patience).prop_map(|(job, patience)| Step::Want(job, patience)),
        1 => (0..64usize).prop_map(Step::Release),
        1 => (1..4usize).prop_map(Step::Limit),
        6 => (0..12u64).prop_map(|halves| Step::Pass(halves * 500)),
    ]
}

proptest! {
    #[test]
    fn the_holders_are_those_of_the_oracle(steps in prop::collection::vec(step(), 1..200)) {
        let mut places = Places::new(2);
        let mut tickets = vec![places.add(PRIORITIES[1])];
        let idle = |rank| Row { rank, wants: None, left: 0, runs: false };
        let mut oracle = Oracle {
            limit: 2,
            rows: vec![idle(1)],
            rank_line: vec![0, 1, 2],
            job_line: vec![0],
            turn: None,
            queued_for: None,
        };
        let mut now = Duration::ZERO;
        let mut before = BTreeSet::new();
        for step in steps {
            let mut passed = 0;
            let quiet_until = places.next_change_at();
            match step {
                Step::Add(rank) => {
                    oracle.job_line.push(tickets.len());
                    oracle.rows.push(idle(rank));
                    tickets.push(places.add(PRIORITIES[rank]));
                }
                Step::Want(job, patience) => {
                    let job = job % tickets.len();
                    places.want(tickets[job], Duration::from_millis(patience), now);
                    (oracle.rows[job].wants, oracle.rows[job].left) = (Some(patience), patience);
                }
                Step::Release(job) => {
                    let job = job % tickets.len();
                    places.release(tickets[job], now);
                    oracle.rows[job] = idle(oracle.rows[job].rank);
                }
                Step::Limit(limit) => {
                    places.set_limit(limit, now);
                    oracle.limit = limit;
                }
                Step::Pass(ms) => {
                    passed = ms;
                    now += Duration::from_millis(ms);
                    places.advance(now);
                }
            }
            oracle.pass(passed);
            let running = (0..tickets.len()).filter(|job| oracle.rows[*job].runs);
            let expected: BTreeSet<Ticket> = running.map(|job| tickets[job]).collect();
            prop_assert_eq!(&BTreeSet::from_iter(places.holders().iter().copied()), &expected);
            prop_assert_eq!(BTreeSet::from_iter(places.take_granted()), &expected - &before);
            if passed > 0 && quiet_until.is_none_or(|at| now < at) {
                prop_assert_eq!(&expected, &before, "a change that no timer would have noticed");
            }
            before = expected;
        }
    }
}

#[test]
fn a_job_gets_a_turn_although_more_urgent_jobs_keep_arriving() {
    let (mut places, long) = (Places::new(1), Duration::from_secs(1000));
    let last: Vec<Ticket> = (0..3).map(|_| places.add(Priority::Spare)).collect();
    let mut served = BTreeSet::new();
    for second in 0..65 {
        let now = Duration::from_secs(second);
        let urgent = places.add(Priority::Redundancy);
        places.want(urgent, long, now);
        last.iter().for_each(|it| places.want(*it, long, now));
        served.extend(places.holders().iter().copied());
    }
    assert!(last.iter().all(|it| served.contains(it)), "{served:?}");
}
