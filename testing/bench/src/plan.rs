//! How much is measured, and the rounds of a measurement. A round runs each side once.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::disturbance::Counters;
use crate::table::{Bar, Row};

/// A measurement fails when so many attempts at one round are disturbed.
const ATTEMPTS: u32 = 10;

/// The settings of a part.
#[derive(Debug, Clone)]
pub struct Plan {
    pub rounds: u32,
    /// The length of one run.
    pub run: Duration,
    /// Only workloads whose name contains this text run.
    pub only: String,
    /// The share of the processors' time that others may take during a round, in percent. `None` accepts every round.
    pub tolerance_percent: Option<u32>,
    /// Whether the references that no target can beat are measured too.
    pub limits: bool,
    /// What [`Plan::scaled`] divides by.
    pub shrink: u64,
}

impl Plan {
    pub fn wants(&self, workload: &str) -> bool {
        workload.contains(&self.only)
    }

    /// A size or a number of volumes, divided for a trial run.
    pub fn scaled(&self, full: u64) -> u64 {
        full.div_ceil(self.shrink)
    }

    /// The same with fewer rounds, for measurements that take long.
    pub fn at_most(&self, rounds: u32) -> Self {
        Self {
            rounds: self.rounds.min(rounds),
            ..self.clone()
        }
    }

    /// The results of undisturbed rounds. `round` gets the number of its round.
    ///
    /// # Errors
    /// The first error of `round`, or that the computer is not idle.
    pub fn repeat<T>(&self, mut round: impl FnMut(usize) -> Result<T>) -> Result<Vec<T>> {
        let mut rounds = Rounds::new(self);
        while let Some(number) = rounds.begin()? {
            rounds.end(round(number)?)?;
        }
        Ok(rounds.results)
    }

    /// Measures each of `sides` once in each round, and returns the results by side. Each round begins with another side.
    ///
    /// # Errors
    /// As for [`Plan::repeat`].
    pub fn in_turn<T>(
        &self,
        sides: usize,
        mut measure: impl FnMut(usize) -> Result<T>,
    ) -> Result<Vec<Vec<T>>> {
        let rounds = self.repeat(|round| {
            let order = (0..sides).map(|turn| (round + turn) % sides);
            let results = order.map(|side| Ok((side, measure(side)?)));
            results.collect::<Result<Vec<_>>>()
        })?;
        let mut by_side: Vec<Vec<T>> = (0..sides).map(|_| Vec::new()).collect();
        for (side, result) in rounds.into_iter().flatten() {
            by_side[side].push(result);
        }
        Ok(by_side)
    }

    /// Measures two rates in turn.
    ///
    /// # Errors
    /// As for [`Plan::repeat`].
    pub fn compare(
        &self,
        measure: &str,
        peer: &str,
        bar: Bar,
        ours: impl Fn() -> Result<f64>,
        theirs: impl Fn() -> Result<f64>,
    ) -> Result<Row> {
        eprintln!("{measure}");
        let rates = self.in_turn(2, |side| if side == 0 { ours() } else { theirs() })?;
        Ok(Row::beside(measure, &rates[0], peer, &rates[1]).with_bar(bar))
    }
}

/// The rounds of one measurement, for callers that cannot use [`Plan::repeat`] because they are asynchronous.
#[derive(Debug)]
pub struct Rounds<T> {
    pub results: Vec<T>,
    wanted: usize,
    tolerance_percent: Option<u32>,
    begun: Counters,
    /// How often the current round was disturbed.
    disturbed: u32,
}

impl<T> Rounds<T> {
    pub fn new(plan: &Plan) -> Self {
        Self {
            results: Vec::new(),
            wanted: plan.rounds as usize,
            tolerance_percent: plan.tolerance_percent,
            begun: Counters::default(),
            disturbed: 0,
        }
    }

    /// The number of the round to run now, or `None` after the last.
    ///
    /// # Errors
    /// When `/proc` cannot be read.
    pub fn begin(&mut self) -> Result<Option<usize>> {
        self.begun = Counters::read()?;
        Ok(Some(self.results.len()).filter(|done| *done < self.wanted))
    }

    /// Keeps the result, unless the round was disturbed.
    ///
    /// # Errors
    /// When it was disturbed too often.
    pub fn end(&mut self, result: T) -> Result<()> {
        let disturbance = match self.tolerance_percent {
            Some(percent) => Counters::read()?.disturbance_since(&self.begun, percent),
            None => None,
        };
        self.judge(result, disturbance)
    }

    fn judge(&mut self, result: T, disturbance: Option<String>) -> Result<()> {
        let Some(reason) = disturbance else {
            self.disturbed = 0;
            self.results.push(result);
            return Ok(());
        };
        self.disturbed += 1;
        ensure!(
            self.disturbed < ATTEMPTS,
            "the computer is not idle: a round was disturbed {ATTEMPTS} times. The last time, {reason}"
        );
        eprintln!("repeating a round: {reason}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(rounds: u32) -> Plan {
        Plan {
            rounds,
            run: Duration::ZERO,
            only: String::new(),
            tolerance_percent: None,
            limits: false,
            shrink: 1,
        }
    }

    #[test]
    fn sides_take_turns_and_their_results_stay_paired() {
        let mut clock = 0..;
        let times = plan(3).in_turn(2, |_| Ok(clock.next().unwrap()));
        assert_eq!(times.unwrap(), [[0, 3, 4], [1, 2, 5]]);
    }

    #[test]
    fn a_disturbed_round_is_repeated_and_its_result_is_dropped() {
        let mut rounds = Rounds::new(&plan(2));
        for number in 0..2 {
            for _ in 1..ATTEMPTS {
                rounds.judge("disturbed", Some("busy".into())).unwrap();
                assert_eq!(rounds.begin().unwrap(), Some(number));
            }
            rounds.judge("clean", None).unwrap();
        }
        assert_eq!(rounds.begin().unwrap(), None);
        assert_eq!(rounds.results, ["clean", "clean"]);
    }

    #[test]
    fn a_round_that_is_always_disturbed_fails() {
        let mut rounds = Rounds::new(&plan(1));
        let error = (0..ATTEMPTS).try_for_each(|_| rounds.judge((), Some("busy".into())));
        assert!(error.unwrap_err().to_string().ends_with("busy"));
        assert!(rounds.results.is_empty());
    }
}
