//! Runs one history after the other on all processors, and tells how a failure is replayed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use block::simulation::trace::on_large_stack;
use parking_lot::Mutex;

/// A history that takes longer counts as an endless loop. With a processor of its own, it takes seconds.
const HISTORY_LIMIT: Duration = Duration::from_secs(600);

/// A history that broke a promise.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Its seed.
    pub seed: u64,
    /// What does not hold.
    pub problem: String,
}

impl Failure {
    /// Runs the history of `seed`, which panics where a promise is broken.
    ///
    /// # Errors
    /// What the panic said.
    pub(crate) fn catch<T>(seed: u64, history: impl FnOnce() -> T) -> Result<T, Self> {
        catch_unwind(AssertUnwindSafe(history)).map_err(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Self {
                seed,
                problem: text.unwrap_or_else(|| "it panicked".into()),
            }
        })
    }
}

/// How long a history on simulated disks is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// As long as its seed says.
    Full,
    /// Short enough for an unoptimized build.
    Short,
}

impl Length {
    /// Limits the lives of a history, and the looks in each life.
    pub(crate) fn limit(self, lives: u64, looks: u64) -> (u64, u64) {
        match self {
            Length::Full => (lives, looks),
            Length::Short => (lives.min(2), looks.min(8)),
        }
    }

    /// What a command that replays such a history ends with.
    pub(crate) fn option(self) -> &'static str {
        match self {
            Length::Full => "",
            Length::Short => " --short",
        }
    }
}

/// A kind of history.
pub trait Simulation: Sync {
    /// What histories were like; a few lines when it is shown.
    type Summary: Default + Display + Send;

    /// Runs the history of a seed. Call it in [`on_large_stack`].
    ///
    /// # Errors
    /// The promise that was broken.
    fn run(&self, seed: u64) -> Result<Self::Summary, Failure>;

    /// Adds what another history was like.
    fn add(all: &mut Self::Summary, one: &Self::Summary);

    /// What was looked at so far, in a few words.
    fn progress(all: &Self::Summary) -> String;

    /// Whether that is enough.
    fn is_enough(&self, all: &Self::Summary) -> bool;

    /// What the histories have hardly met, although they are meant to. The run fails then, because it has proven too little.
    fn shortcoming(_all: &Self::Summary) -> Option<String> {
        None
    }

    /// The command that runs one history of this kind, without its seed.
    fn replay(&self) -> String;
}

/// Which histories are run, and for how long.
#[derive(Clone, Debug)]
pub struct Search {
    /// These first.
    pub kept: Vec<u64>,
    /// The seed of the first of the others; they follow it.
    pub seed: u64,
    /// So many of the others, or without end.
    pub histories: Option<u64>,
    /// No new one begins after this time.
    pub limit: Option<Duration>,
    /// Histories at the same time.
    pub threads: usize,
    /// Go on after a failure.
    pub keep_going: bool,
}

struct Progress<S> {
    /// Histories that run, and since when.
    running: BTreeMap<u64, Instant>,
    summary: S,
    failed: Vec<u64>,
}

impl Search {
    /// How many of those that follow the first were given out, when `taken` were in all.
    fn following(&self, taken: u64) -> u64 {
        let following = taken.saturating_sub(self.kept.len() as u64);
        following.min(self.histories.unwrap_or(u64::MAX))
    }

    /// The seed with this place in the order.
    fn seed(&self, place: u64) -> Option<u64> {
        if let Some(kept) = self.kept.get(place as usize) {
            return Some(*kept);
        }
        let following = place - self.kept.len() as u64;
        let more = self.histories.is_none_or(|all| following < all);
        more.then(|| self.seed.wrapping_add(following))
    }

    /// Runs them and prints what they were like; says whether every promise held.
    pub fn run<S: Simulation>(&self, simulation: &S) -> bool {
        let start = Instant::now();
        let progress = Mutex::new(Progress {
            running: BTreeMap::new(),
            summary: S::Summary::default(),
            failed: Vec::new(),
        });
        let (taken, stop) = (AtomicU64::new(0), AtomicBool::new(false));
        let working = AtomicUsize::new(self.threads);
        let next = || {
            let following = self.following(taken.load(Ordering::SeqCst));
            self.seed.wrapping_add(following)
        };
        let work = || {
            while !stop.load(Ordering::SeqCst) {
                let Some(seed) = self.seed(taken.fetch_add(1, Ordering::SeqCst)) else {
                    break;
                };
                progress.lock().running.insert(seed, Instant::now());
                let result = on_large_stack(|| simulation.run(seed));
                let mut progress = progress.lock();
                progress.running.remove(&seed);
                match result {
                    Ok(summary) => S::add(&mut progress.summary, &summary),
                    Err(failure) => {
                        tell(simulation, seed, &failure.problem);
                        progress.failed.push(seed);
                    }
                }
                if simulation.is_enough(&progress.summary)
                    || self.limit.is_some_and(|limit| start.elapsed() >= limit)
                    || !progress.failed.is_empty() && !self.keep_going
                {
                    stop.store(true, Ordering::SeqCst);
                }
            }
            working.fetch_sub(1, Ordering::SeqCst);
        };
        let watch = || {
            let mut told = Instant::now();
            while working.load(Ordering::SeqCst) > 0 {
                std::thread::sleep(Duration::from_millis(100));
                let progress = progress.lock();
                let stuck = |(_, since): &(&u64, &Instant)| since.elapsed() > HISTORY_LIMIT;
                if let Some((seed, _)) = progress.running.iter().find(stuck) {
                    tell(
                        simulation,
                        *seed,
                        "VIOLATION the history does not end; if its replay does, this computer was overloaded",
                    );
                    std::process::exit(1);
                }
                if told.elapsed() >= Duration::from_secs(10) {
                    told = Instant::now();
                    println!(
                        "...... {:.0} s: {}, next seed {}, {} failed",
                        start.elapsed().as_secs_f64(),
                        S::progress(&progress.summary),
                        next(),
                        progress.failed.len()
                    );
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.threads {
                scope.spawn(work);
            }
            scope.spawn(watch);
        });
        let progress = progress.into_inner();
        println!("{}", progress.summary.to_string().trim_end());
        if !self.kept.is_empty() {
            println!("{} of them once broke something", self.kept.len());
        }
        println!(
            "seeds {} to {}, {:.1} s on {} threads",
            self.seed,
            next().wrapping_sub(1),
            start.elapsed().as_secs_f64(),
            self.threads
        );
        if progress.failed.is_empty() {
            println!("no promise was broken");
        } else {
            let seeds: Vec<String> = progress.failed.iter().map(u64::to_string).collect();
            println!(
                "{} histories failed: seeds {}",
                seeds.len(),
                seeds.join(", ")
            );
        }
        let shortcoming = S::shortcoming(&progress.summary);
        if let Some(shortcoming) = &shortcoming {
            println!("the run proves too little: {shortcoming}");
        }
        progress.failed.is_empty() && shortcoming.is_none()
    }
}

fn tell<S: Simulation>(simulation: &S, seed: u64, problem: &str) {
    println!("seed {seed}: {problem}");
    println!("  replay: {} --replay --seed {seed}", simulation.replay());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_seeds_come_first_and_each_seed_once() {
        let all = |kept: &[u64], histories| {
            let search = Search {
                kept: kept.to_vec(),
                seed: 7,
                histories,
                limit: None,
                threads: 1,
                keep_going: false,
            };
            (0..50)
                .map_while(|place| search.seed(place))
                .collect::<Vec<_>>()
        };
        assert_eq!(all(&[], Some(3)), [7, 8, 9]);
        assert_eq!(all(&[1044, 2096], Some(2)), [1044, 2096, 7, 8]);
        assert_eq!(all(&[], None), (7..57).collect::<Vec<_>>());
    }
}
