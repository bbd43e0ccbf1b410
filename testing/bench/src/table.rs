//! Rows of results. A row that compares holds rates, so that a ratio above 1 means that ringfence is better. The exception is
//! a row whose unit is [`TIME`].

use std::time::Duration;

/// A goal of the project. The benchmark only prints it: a shared computer decides nothing.
#[derive(Debug, Clone, Copy)]
pub enum Bar {
    /// Nothing was promised.
    None,
    /// The ratio is to be at least this.
    RatioAtLeast(f64),
    /// The ratio of two times is to be at most this.
    RatioAtMost(f64),
    /// The spread is to reach 1: ringfence is not slower in every round.
    NotClearlyWorse,
    /// As `RatioAtLeast`, or the rate is to be within a twentieth of the limit beside it.
    RatioOrLimit(f64),
    /// The value itself is to be at least this.
    AtLeast(f64),
    /// The value itself is to be at most this.
    AtMost(f64),
}

/// A line of a table.
#[derive(Debug, Clone)]
pub struct Row {
    /// What was measured, with its unit. A row that begins with [`DETAIL`] is printed, but not written to the page.
    pub measure: String,
    /// ringfence's values, round by round.
    pub ours: Vec<f64>,
    /// What ringfence is compared with, and its values in the same rounds. Both are empty if there is no comparison.
    pub peer: String,
    theirs: Vec<f64>,
    /// What no target could beat, such as a responder that uses no file. It is only printed.
    limit: Vec<f64>,
    bar: Bar,
}

/// See [`Row::measure`].
pub const DETAIL: &str = "…";

/// How the measure of a row with times ends. Lower is better there.
const TIME: &str = ", ms";

/// The round with the median ratio, and the lowest and highest ratio of all rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Comparison {
    pub ours: f64,
    pub theirs: f64,
    pub spread: (f64, f64),
}

impl Comparison {
    pub fn ratio(&self) -> f64 {
        self.ours / self.theirs
    }
}

impl Row {
    /// A figure that is not compared with anything.
    pub fn alone(measure: &str, ours: &[f64]) -> Self {
        Self::beside(measure, ours, "", &[])
    }

    /// Two rates or two times, round by round.
    pub fn beside(measure: &str, ours: &[f64], peer: &str, theirs: &[f64]) -> Self {
        Self {
            measure: measure.to_owned(),
            ours: ours.to_vec(),
            peer: peer.to_owned(),
            theirs: theirs.to_vec(),
            limit: Vec::new(),
            bar: Bar::None,
        }
    }

    /// The comparison with the peer against which ringfence does worst.
    pub fn beside_fastest<'a>(
        measure: &str,
        ours: &[f64],
        peers: impl IntoIterator<Item = (&'a str, &'a Vec<f64>)>,
    ) -> Self {
        let rows = peers
            .into_iter()
            .map(|(peer, theirs)| Self::beside(measure, ours, peer, theirs));
        let ratio = |row: &Self| row.comparison().map_or(f64::INFINITY, |it| it.ratio());
        let worst = rows.min_by(|one, other| ratio(one).total_cmp(&ratio(other)));
        worst.unwrap_or_else(|| Self::alone(measure, ours))
    }

    pub fn with_bar(self, bar: Bar) -> Self {
        Self { bar, ..self }
    }

    pub fn with_limit(self, limit: Vec<f64>) -> Self {
        Self { limit, ..self }
    }

    pub fn is_time(&self) -> bool {
        self.measure.ends_with(TIME)
    }

    /// Values are rounded first, so that a reader who divides them gets the ratio. Of two middle rounds, the worse counts.
    pub fn comparison(&self) -> Option<Comparison> {
        let rounds = self.ours.iter().zip(&self.theirs);
        let mut rounds: Vec<_> = rounds
            .map(|(ours, theirs)| (rounded(*ours), rounded(*theirs)))
            .collect();
        let ratio = |(ours, theirs): &(f64, f64)| ours / theirs;
        rounds.sort_by(|one, other| ratio(one).total_cmp(&ratio(other)));
        let spread = (ratio(rounds.first()?), ratio(rounds.last()?));
        let (ours, theirs) = rounds[(rounds.len() - usize::from(!self.is_time())) / 2];
        Some(Comparison {
            ours,
            theirs,
            spread,
        })
    }

    /// ringfence's value as the row shows it.
    fn value(&self) -> Option<f64> {
        self.comparison().map(|it| it.ours).or(median(&self.ours))
    }

    /// Measure, ringfence's value, the peer, its value, ratio and spread.
    pub fn cells(&self) -> [String; 6] {
        let (measure, ours) = (self.measure.clone(), number(self.value()));
        let Some(comparison) = self.comparison() else {
            return [
                measure,
                ours,
                String::new(),
                String::new(),
                String::new(),
                String::new(),
            ];
        };
        let spread = match comparison.spread {
            _ if self.ours.len() == 1 => "one round".to_owned(),
            (low, high) => format!("{} to {}", ratio(low), ratio(high)),
        };
        let theirs = number(Some(comparison.theirs));
        [
            measure,
            ours,
            self.peer.clone(),
            theirs,
            format!("{}x", ratio(comparison.ratio())),
            spread,
        ]
    }

    fn bar(&self) -> String {
        let (ratio, value) = (self.comparison().map(|it| it.ratio()), self.value());
        let (text, met) = match self.bar {
            Bar::None => return String::new(),
            Bar::RatioAtLeast(bar) => (format!("≥ {bar}x"), ratio.map(|r| r >= bar)),
            Bar::RatioAtMost(bar) => (format!("≤ {bar}x"), ratio.map(|r| r <= bar)),
            Bar::NotClearlyWorse => (
                "within the noise".to_owned(),
                self.comparison().map(|it| it.spread.1 >= 1.0),
            ),
            Bar::RatioOrLimit(bar) => {
                let rates = value.zip(median(&self.limit));
                let at_limit = rates.is_some_and(|(ours, limit)| ours >= 0.95 * limit);
                (format!("≥ {bar}x"), ratio.map(|r| r >= bar || at_limit))
            }
            Bar::AtLeast(bar) => (format!("≥ {bar}"), value.map(|v| v >= bar)),
            Bar::AtMost(bar) => (format!("≤ {bar}"), value.map(|v| v <= bar)),
        };
        match met {
            Some(true) => format!("{text} met"),
            Some(false) => format!("{text} **missed**"),
            None => text,
        }
    }
}

/// The table that is printed, in Markdown. Unlike the page, it shows the project's goals and the limits.
pub fn render(rows: &[Row]) -> String {
    let mut text =
        "| measure | ringfence | compared with | its result | ratio | spread | goal | limit |\n\
                    | --- | ---: | --- | ---: | ---: | ---: | --- | ---: |\n"
            .to_owned();
    for row in rows {
        let (cells, limit) = (row.cells().join(" | "), number(median(&row.limit)));
        text.push_str(&format!("| {cells} | {} | {limit} |\n", row.bar()));
    }
    text
}

pub fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The middle value, or the mean of the two middle ones.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().checked_sub(1)?;
    Some(sorted[last / 2].midpoint(sorted[last.div_ceil(2)]))
}

/// Values from 100 are whole numbers, and smaller ones have one decimal.
fn rounded(value: f64) -> f64 {
    let scale = if value >= 100.0 { 1.0 } else { 10.0 };
    (value * scale).round() / scale
}

fn number(value: Option<f64>) -> String {
    match value.map(rounded) {
        None => String::new(),
        Some(value) if value >= 100.0 => grouped(value as u64),
        Some(value) => format!("{value:.1}"),
    }
}

fn ratio(value: f64) -> String {
    let decimals = if value < 0.1 { 3 } else { 2 };
    format!("{value:.decimals$}")
}

/// A whole number with commas between its thousands.
pub fn grouped(value: u64) -> String {
    match value / 1000 {
        0 => value.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), value % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers() {
        let shown = [7.12, 99.97, 130.4, 999.6, 1_004_594.0].map(|value| number(Some(value)));
        assert_eq!(shown, ["7.1", "100", "130", "1,000", "1,004,594"]);
    }

    #[test]
    fn medians() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }

    #[test]
    fn ratio_and_both_values_come_from_the_round_with_the_median_ratio() {
        // The medians of the two sides are 600 and 150, and belong to the round with the highest ratio.
        let row = Row::beside(
            "reads",
            &[100.0, 600.0, 990.0],
            "tgt",
            &[125.0, 150.0, 900.0],
        );
        assert_eq!(
            row.cells(),
            ["reads", "990", "tgt", "900", "1.10x", "0.80 to 4.00"]
        );
    }

    #[test]
    fn of_two_middle_rounds_the_worse_counts() {
        let row = Row::beside("reads", &[400.0, 300.0, 200.0, 100.0], "tgt", &[100.0; 4]);
        assert_eq!(row.cells()[4], "2.00x");
    }

    #[test]
    fn of_two_times_the_longer_is_worse() {
        let row = Row::beside(
            "fence, ms",
            &[400.0, 300.0, 200.0, 100.0],
            "idle",
            &[100.0; 4],
        );
        assert_eq!(row.cells()[4], "3.00x");
        assert_eq!(
            row.clone().with_bar(Bar::RatioAtMost(3.0)).bar(),
            "≤ 3x met"
        );
        assert_eq!(
            row.with_bar(Bar::RatioAtMost(2.5)).bar(),
            "≤ 2.5x **missed**"
        );
    }

    #[test]
    fn a_row_that_is_slower_in_every_round_is_not_within_the_noise() {
        let bar = |ours: &[f64]| {
            Row::beside("reads", ours, "release", &[100.0; 3])
                .with_bar(Bar::NotClearlyWorse)
                .bar()
        };
        assert_eq!(bar(&[95.0, 98.0, 101.0]), "within the noise met");
        assert_eq!(bar(&[95.0, 98.0, 99.0]), "within the noise **missed**");
    }

    #[test]
    fn the_ratio_is_that_of_the_values_as_they_are_shown() {
        let row = Row::beside("fences", &[7.14], "tgt", &[0.24]);
        assert_eq!(
            row.cells()[1..],
            ["7.1", "tgt", "0.2", "35.50x", "one round"]
        );
    }

    #[test]
    fn the_fastest_peer_is_shown() {
        let [slow, fast] = [vec![10.0], vec![4000.0]];
        let row = Row::beside_fastest(
            "reads",
            &[100.0],
            [("a", &slow), ("b", &fast), ("c", &slow)],
        );
        assert_eq!(row.cells()[2..5], ["b", "4,000", "0.025x"]);
    }

    #[test]
    fn a_printed_row_shows_goal_and_limit() {
        let row = Row::beside("reads", &[300.0], "tgt", &[100.0]).with_bar(Bar::RatioAtLeast(2.5));
        let text = render(&[row.with_limit(vec![600.0])]);
        assert!(
            text.ends_with("| 3.00x | one round | ≥ 2.5x met | 600 |\n"),
            "{text}"
        );
    }

    #[test]
    fn a_bar_ends_where_the_limit_begins() {
        let row = Row::beside("reads", &[96.0], "SPDK", &[90.0]).with_bar(Bar::RatioOrLimit(1.3));
        assert_eq!(row.clone().with_limit(vec![100.0]).bar(), "≥ 1.3x met");
        assert_eq!(row.with_limit(vec![102.0]).bar(), "≥ 1.3x **missed**");
    }

    #[test]
    fn a_missed_bar_is_marked() {
        let row = Row::alone("start, s", &[7.0]).with_bar(Bar::AtMost(3.0));
        assert_eq!(row.bar(), "≤ 3 **missed**");
        assert_eq!(row.comparison(), None);
    }
}
