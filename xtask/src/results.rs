//! Named steps that run beside each other, and what came of each.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

/// A step that has ended.
pub struct Outcome {
    pub name: String,
    pub time: Duration,
    pub passed: bool,
}

/// Outcomes as they come.
#[derive(Default)]
pub struct Results(Mutex<Vec<Outcome>>);

impl Results {
    /// Runs one step and says at once what came of it, with the words that it returns; gives whether it passed.
    pub fn run(&self, name: &str, work: impl FnOnce() -> Result<String>) -> bool {
        let start = Instant::now();
        let result = work();
        let time = start.elapsed();
        let seconds = time.as_secs_f32();
        match &result {
            Ok(words) => println!("ok     {name:<14} {seconds:>6.1} s  {words}"),
            Err(error) => println!("FAILED {name:<14} {seconds:>6.1} s\n{error:#}\n"),
        }
        let (name, passed) = (name.to_owned(), result.is_ok());
        let mut outcomes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        outcomes.push(Outcome { name, time, passed });
        passed
    }

    /// In the order in which they ended.
    pub fn outcomes(self) -> Vec<Outcome> {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The names of those that failed.
pub fn failed(outcomes: &[Outcome]) -> Vec<&str> {
    let failed = outcomes.iter().filter(|outcome| !outcome.passed);
    failed.map(|outcome| outcome.name.as_str()).collect()
}
