//! What to do about a disk.

use std::time::Duration;

use crate::pace::Pace;
use crate::packets::Quality;

/// A slow disk is left out only when a guest's write has waited for this long.
const LONG_WAIT: Duration = Duration::from_secs(3);
/// The connections try a spare link this much sooner, so that the write can end over it first.
const LINK_WAIT: Duration = Duration::from_millis(1500);
/// How long a disk stays out the second time. Each further time doubles that.
const FIRST_REST: Duration = Duration::from_secs(10);
const LONGEST_REST: Duration = Duration::from_secs(1800);

/// Which other copies the volumes on a disk have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Partner {
    /// No volume has another current copy.
    #[default]
    None,
    /// The other copies are on disks that do not keep up either.
    Slow,
    /// Some volume has a current copy on disks that keep up.
    Healthy,
}

/// A disk that was left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Out {
    /// How long ago.
    pub since: Duration,
    /// How often it had been left out before.
    pub earlier: u32,
    /// A request of it has still not ended.
    pub hangs: bool,
}

impl Out {
    /// How much longer it stays out, even if it keeps up.
    pub fn rest(self) -> Duration {
        let doubled = |times: u32| LONGEST_REST.min(FIRST_REST * (1 << times.min(16)));
        let rest = self.earlier.checked_sub(1).map_or(Duration::ZERO, doubled);
        rest.saturating_sub(self.since)
    }
}

/// What is known of a disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// How it is doing, as the active server sees it.
    pub pace: Pace,
    /// It is idle for most of the time, so writes do not wait for this disk.
    pub has_time_to_spare: bool,
    /// The connection to its server, if that is another one.
    pub connection: Quality,
    /// That connection could move to another link that is well.
    pub has_spare_link: bool,
    /// The other copies of its volumes.
    pub partner: Partner,
    /// For how long the oldest write of a guest to its volumes has waited.
    pub write_wait: Duration,
    /// Set while it is left out.
    pub out: Option<Out>,
}

/// What to do about a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Remedy {
    /// Use it as usual. A request that lags far behind its other copy is stuck, and that copy is detached.
    #[default]
    Nothing,
    /// This is load. Use it as usual, and also wait for a request that lags.
    Wait,
    /// Read from other copies. Writes still go to it.
    ReadElsewhere(Fault),
    /// Move the connections to its server to the spare link, and read from other copies meanwhile.
    ChangeLink,
    /// Detach its copies where a healthy one remains.
    LeaveOut(Fault),
    /// Attach none of its copies yet.
    StayOut,
    /// Attach its copies again.
    TakeBack,
}

/// The part that is to blame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk itself.
    Disk,
    /// The connection to its server.
    Connection,
}

impl Facts {
    /// Whether its requests take no longer than its load explains. Only otherwise do the partner and the wait matter.
    pub fn keeps_up(&self) -> bool {
        match self.pace {
            Pace::Normal | Pace::Busy => !self.connection.has_trouble && !self.connection.is_lossy,
            Pace::Slow | Pace::Stalled => false,
        }
    }
}

/// Chooses the cheapest remedy that keeps the guests running.
pub fn judge(disk: &Facts) -> Remedy {
    let fault = match disk.connection.is_bad() {
        true => Fault::Connection,
        false => Fault::Disk,
    };
    // A stall may be a reset or a bad sector. It costs only the copies whose requests get stuck.
    let holds_up_writes = disk.write_wait >= LONG_WAIT
        && disk.pace != Pace::Stalled
        && (fault == Fault::Connection || !disk.has_time_to_spare);
    let loses_packets = disk.connection.has_trouble || disk.connection.is_lossy;
    match (disk.keeps_up(), disk.out) {
        (true, Some(out)) if !out.hangs && out.rest().is_zero() => Remedy::TakeBack,
        (true, None) if disk.pace == Pace::Busy => Remedy::Wait,
        (true, None) => Remedy::Nothing,
        _ if loses_packets && disk.has_spare_link && disk.write_wait >= LINK_WAIT => {
            Remedy::ChangeLink
        }
        // Also if it is out already: volumes may have got copies on it since.
        (false, _) if disk.partner == Partner::Healthy && holds_up_writes => {
            Remedy::LeaveOut(fault)
        }
        (_, Some(_)) => Remedy::StayOut,
        (false, None) if disk.partner == Partner::Slow && disk.pace != Pace::Stalled => {
            Remedy::Wait
        }
        (false, None) => Remedy::ReadElsewhere(fault),
    }
}

#[cfg(test)]
mod tests {
    use super::Fault::{Connection, Disk};
    use super::Pace::{Busy, Normal, Slow, Stalled};
    use super::Partner::Healthy;
    use super::Remedy::*;
    use super::*;

    #[test]
    fn the_cheapest_remedy_is_chosen() {
        let out = |seconds, earlier, hangs| {
            let since = Duration::from_secs(seconds);
            Some(Out {
                since,
                earlier,
                hangs,
            })
        };
        let good = Quality::default();
        let bad = Quality {
            is_lossy: true,
            ..good
        };
        let far = Quality {
            is_slow: true,
            ..good
        };
        #[rustfmt::skip]
        let table = [
            // what                                pace     link  partner        wait  out                    remedy
            ("a healthy disk",                     Normal,  good, Healthy,       0,    None,                  Nothing),
            ("writes wait for the partner",        Normal,  good, Partner::Slow, 9,    None,                  Nothing),
            ("a hard disk beside an SSD",          Busy,    good, Healthy,       20,   None,                  Wait),
            ("both copies are slow",               Slow,    good, Partner::Slow, 20,   None,                  Wait),
            ("slow, and writes get through",       Slow,    good, Healthy,       2,    None,                  ReadElsewhere(Disk)),
            ("slow, and writes wait",              Slow,    good, Healthy,       3,    None,                  LeaveOut(Disk)),
            ("slow and mostly idle",               Slow,    good, Healthy,       3,    None,                  ReadElsewhere(Disk)),
            ("mostly idle behind a bad cable",     Normal,  bad,  Healthy,       3,    None,                  LeaveOut(Connection)),
            ("the last current copy",              Slow,    good, Partner::None, 60,   None,                  ReadElsewhere(Disk)),
            ("a stall",                            Stalled, good, Healthy,       4,    None,                  ReadElsewhere(Disk)),
            ("a stall beside a slow disk",         Stalled, good, Partner::Slow, 4,    None,                  ReadElsewhere(Disk)),
            ("a bad cable",                        Normal,  bad,  Healthy,       1,    None,                  ReadElsewhere(Connection)),
            ("a bad cable, and writes wait",       Busy,    bad,  Healthy,       3,    None,                  LeaveOut(Connection)),
            ("a bad cable and a spare link",       Normal,  bad,  Healthy,       1,    None,                  ReadElsewhere(Connection)),
            ("a spare link, and writes wait",      Normal,  bad,  Healthy,       2,    None,                  ChangeLink),
            ("a spare link, and a long wait",      Stalled, bad,  Partner::None, 4,    None,                  ChangeLink),
            ("a spare link, and a slow disk",      Slow,    good, Healthy,       3,    None,                  LeaveOut(Disk)),
            ("a link that has become slow",        Slow,    far,  Healthy,       3,    None,                  LeaveOut(Connection)),
            ("a server that is far away",          Normal,  far,  Partner::None, 0,    out(0, 0, false),      TakeBack),
            ("out, and still slow",                Slow,    good, Partner::None, 0,    out(900, 0, false),    StayOut),
            ("out, and its cable is still bad",    Normal,  bad,  Partner::None, 0,    out(900, 0, false),    StayOut),
            ("out, and a new copy holds up writes", Slow,   good, Healthy,       3,    out(900, 0, false),    LeaveOut(Disk)),
            ("out, and a request is still stuck",  Normal,  good, Partner::None, 0,    out(900, 0, true),     StayOut),
            ("well again, the first time",         Normal,  good, Partner::None, 0,    out(0, 0, false),      TakeBack),
            ("the second time, after 9 s",         Normal,  good, Partner::None, 0,    out(9, 1, false),      StayOut),
            ("the second time, after 10 s",        Normal,  good, Partner::None, 0,    out(10, 1, false),     TakeBack),
            ("the fourth time, after 39 s",        Normal,  good, Partner::None, 0,    out(39, 3, false),     StayOut),
            ("the hundredth time, after 30 min",   Normal,  good, Partner::None, 0,    out(1800, 99, false),  TakeBack),
        ];
        for (what, pace, connection, partner, seconds, out, remedy) in table {
            let facts = Facts {
                pace,
                has_time_to_spare: what.contains("mostly idle"),
                connection,
                has_spare_link: what.contains("spare link"),
                partner,
                write_wait: Duration::from_secs(seconds),
                out,
            };
            assert_eq!(judge(&facts), remedy, "{what}");
        }
    }
}
