//! Whether a link loses packets, by what TCP has had to send again.
//!
//! A slow disk or a busy computer at the other end loses no packets, so neither is taken for a bad cable.

use std::collections::VecDeque;
use std::time::Duration;

/// A full link makes TCP lose up to one of so many packets.
const CONGESTION: u64 = 50;
/// How many seconds count as now, and how many with samples are remembered. A link that is only checked has few samples.
const NOW_SECONDS: u64 = 3;
const REMEMBERED_SECONDS: u64 = 20;
/// A lossy link has lost packets in so many of the remembered seconds. One interruption causes fewer.
const LOSSY_SECONDS: usize = 5;
/// A link is failing when it has lost packets for this long, without such a pause.
const FAILING_FOR: Duration = Duration::from_millis(2200);
const PAUSE: Duration = Duration::from_millis(1100);
/// A longer round trip is slow. TCP delays its acknowledgements by less.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(100);

/// What one connection has done since its last sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// The packets with data that it has sent.
    pub sent: u64,
    /// The packets that were lost, and that it has sent again.
    pub resent: u64,
    /// TCP's estimate of the round trip.
    pub round_trip: Duration,
    /// The shortest round trip of the last minutes.
    pub distance: Duration,
    /// The other end has not answered for a while.
    pub is_silent: bool,
}

impl Sample {
    fn add(&mut self, other: &Self) {
        self.sent += other.sent;
        self.resent += other.resent;
        (self.round_trip, self.distance) = (other.round_trip, other.distance);
        self.is_silent |= other.is_silent;
    }

    fn has_lost(&self, least: u64) -> bool {
        self.resent >= least && self.resent * CONGESTION > self.sent
    }
}

/// How the connections over one link are doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quality {
    /// In the last seconds it has lost packets, or was silent.
    pub has_trouble: bool,
    /// It has been losing packets for longer than an interruption that a connection survives.
    pub is_failing: bool,
    /// It keeps losing packets.
    pub is_lossy: bool,
    /// It has lost packets in two or more of the remembered seconds. One interruption does that too.
    pub has_lost_lately: bool,
    /// Its round trip is far longer than that of a local network.
    pub is_slow: bool,
    /// The shortest round trip of the last minutes.
    pub distance: Duration,
}

impl Quality {
    /// Whether it explains why a disk at its other end is slow.
    pub fn is_bad(self) -> bool {
        self.has_trouble || self.is_lossy || self.is_slow
    }

    /// The worse of two in each respect.
    #[must_use]
    pub fn worst(self, other: Self) -> Self {
        Self {
            has_trouble: self.has_trouble || other.has_trouble,
            is_failing: self.is_failing || other.is_failing,
            is_lossy: self.is_lossy || other.is_lossy,
            has_lost_lately: self.has_lost_lately || other.has_lost_lately,
            is_slow: self.is_slow || other.is_slow,
            distance: self.distance.max(other.distance),
        }
    }
}

/// Turns the samples of all connections over one link into its [`Quality`].
#[derive(Clone, Debug, Default)]
pub struct Meter {
    /// The sum of each second, the latest last.
    seconds: VecDeque<(u64, Sample)>,
    /// The first and the last of the losses that have followed each other without a pause.
    has_lost_since: Option<(Duration, Duration)>,
}

impl Meter {
    /// Takes a sample. `now` never goes back.
    pub fn note(&mut self, sample: Sample, now: Duration) {
        if sample.has_lost(1) || sample.is_silent {
            let ongoing = self.has_lost_since.filter(|(_, last)| now < *last + PAUSE);
            self.has_lost_since = Some((ongoing.map_or(now, |it| it.0), now));
        }
        match self.seconds.back_mut() {
            Some((second, sum)) if *second == now.as_secs() => sum.add(&sample),
            _ => self.seconds.push_back((now.as_secs(), sample)),
        }
        if self.seconds.len() > REMEMBERED_SECONDS as usize {
            self.seconds.pop_front();
        }
    }

    fn last(&self, seconds: u64, now: Duration) -> impl Iterator<Item = &Sample> {
        let all = self.seconds.iter();
        all.filter_map(move |(second, sum)| (second + seconds >= now.as_secs()).then_some(sum))
    }

    /// Whether it remembers nothing any more.
    pub fn is_empty(&self, now: Duration) -> bool {
        self.last(REMEMBERED_SECONDS, now).next().is_none()
    }

    /// How the link is doing.
    pub fn quality(&self, now: Duration) -> Quality {
        let mut sum = Sample::default();
        self.last(NOW_SECONDS, now).for_each(|it| sum.add(it));
        let remembered = self.seconds.iter().filter(|_| !self.is_empty(now));
        let bad_seconds = remembered.filter(|(_, it)| it.has_lost(1)).count();
        Quality {
            has_trouble: sum.has_lost(2) || sum.is_silent,
            is_failing: self
                .has_lost_since
                .is_some_and(|(first, last)| last >= first + FAILING_FOR && now < last + PAUSE),
            is_lossy: bad_seconds >= LOSSY_SECONDS,
            has_lost_lately: bad_seconds >= 2,
            is_slow: sum.round_trip >= SLOW_ROUND_TRIP,
            distance: sum.distance,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_loss_makes_a_link_lossy() {
        // Each part is a number of seconds, and the packets that were sent and sent again in each.
        type Part = (u64, u64, u64);
        #[rustfmt::skip]
        let table: [(&str, &[Part], [bool; 3]); 8] = [
            // what                           seconds                          trouble  failing  lossy
            ("an idle link",                  &[(30, 12, 0)],                  [false,  false,   false]),
            ("a full link",                   &[(30, 80_000, 400)],            [false,  false,   false]),
            ("one lost packet",               &[(30, 12, 0), (1, 12, 1)],      [false,  false,   false]),
            ("an interruption of 2 s",        &[(30, 12, 0), (2, 6, 2)],       [true,   false,   false]),
            ("35% are lost for 4 s",          &[(30, 12, 0), (4, 6, 2)],       [true,   true,    false]),
            ("5% are lost",                   &[(30, 20, 1)],                  [true,   true,    true]),
            ("5 s after that",                &[(30, 20, 1), (5, 12, 0)],      [false,  false,   true]),
            ("20 s after that",               &[(30, 20, 1), (20, 12, 0)],     [false,  false,   false]),
        ];
        for (what, parts, expected) in table {
            let (mut meter, mut now) = (Meter::default(), Duration::ZERO);
            for &(seconds, sent, resent) in parts {
                for _ in 0..seconds {
                    now += Duration::from_secs(1);
                    meter.note(
                        Sample {
                            sent,
                            resent,
                            ..Sample::default()
                        },
                        now,
                    );
                }
            }
            let found = meter.quality(now);
            assert_eq!(
                [found.has_trouble, found.is_failing, found.is_lossy],
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn rare_samples_show_a_lossy_link_too_and_are_forgotten_when_they_end() {
        let (mut meter, s) = (Meter::default(), Duration::from_secs);
        let check = Sample {
            sent: 6,
            resent: 2,
            ..Sample::default()
        };
        (1..=5).for_each(|round| meter.note(check, s(8 * round)));
        assert!(meter.quality(s(41)).is_lossy && !meter.quality(s(61)).is_lossy);
    }
}
