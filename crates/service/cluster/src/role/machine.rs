//! The decisions about a server's role. The same inputs at the same times always give the same actions.

use std::time::Duration;

use volume_manager::standby::STILL;

/// How long a standby that has read no notice keeps trying, before it takes over without one. The wait needs a limit, because a
/// notice that was torn by a crash never becomes readable.
const NOTICE_PATIENCE: Duration = Duration::from_secs(3);
/// How long a server waits so that a better standby can take over first. A standby is better if it would serve more volumes, or
/// if it remembers the checksums of the last writes before a crash.
const AFTER_BETTER: Duration = Duration::from_secs(5);
/// On disks without reservations, a takeover powers the other servers off. So the standbys take turns, and each waits this much
/// longer than the one before it.
const AFTER_RIVAL: Duration = Duration::from_secs(60);

/// The role of a server.
///
/// | from | input | to | action |
/// | --- | --- | --- | --- |
/// | `StandingBy`, `TakingOver` | `Due`, and it must still [wait](Due) | `TakingOver` | |
/// | `StandingBy`, `TakingOver` | `Due`, and other servers may write | `TakingOver` | `FenceOthers` |
/// | `StandingBy`, `TakingOver` | `Due`, and no other server can write | `TakingOver` | `Open`, unless a device is late |
/// | `TakingOver`, after `FenceOthers` | `OthersFenced` | `TakingOver` | `Open`, unless a device is late |
/// | `TakingOver` | `NotDue` | `StandingBy` | |
/// | `StandingBy`, `TakingOver` | `Opened` | `Active` | |
/// | `Active` | `Leave` | `HandingOver` | `Close` |
/// | any | `DeviceLost`, after `Shared(true)` | `Fenced` | `RestartAtOnce` |
/// | any | `Fenced` | `Fenced` | `RestartAtOnce` |
///
/// Any other input leaves the state as it is. Nothing leads from `HandingOver` or `Fenced` back to `StandingBy`: the process
/// restarts, and begins with a new role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRole {
    pub(super) state: State,
    /// See [`Input::Shared`]. It stays set after a takeover that has failed.
    is_shared: bool,
    /// Since when a takeover has waited for a device that answers late. It is not a field of `TakingOver`, because a late device
    /// can also send the role back to `StandingBy`, and the wait must not restart then.
    device_wait: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// This server does not have the pool open. A single server begins here too.
    StandingBy,
    /// No server shows a heartbeat, and this one prepares to open the pool.
    TakingOver {
        /// Since when this server has been waiting to let other servers take over first.
        since: Option<Duration>,
        /// The facts that led to [`Action::FenceOthers`], kept until [`Input::OthersFenced`] arrives. `None` while no fencing is
        /// ordered.
        fencing: Option<Due>,
    },
    /// This server serves the pool.
    Active,
    /// This server closes the pool cleanly, so that the next server need not wait for the lease to expire.
    HandingOver,
    /// Another server may have the pool. This one must not answer or write any more.
    Fenced,
}

/// An event that may change a server's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The devices show the heartbeat of an active server.
    ServerSeen,
    /// The devices do not allow a takeover, or this server was removed from the pool.
    NotDue,
    /// The devices allow a takeover.
    Due(Due),
    /// [`Action::FenceOthers`] has succeeded.
    OthersFenced {
        /// All other servers are off, so this one needs no reservations.
        alone: bool,
    },
    /// This server has opened the pool.
    Opened,
    /// Whether other servers can take the devices from this one. It becomes true just before this server's first write in a
    /// takeover, or when the first standby joins. It becomes false when the last standby has left.
    Shared(bool),
    /// The daemon is to stop, or to restart.
    Leave,
    /// A device has refused this server, because another one has taken it.
    DeviceLost,
    /// Another server has fenced or removed this one, or this one has lost the majority.
    Fenced,
}

/// What a standby knows when the devices allow a takeover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// The other servers have not confirmed that this server still belongs to the pool. It waits until they do, because a pool
    /// that was recovered without this server must not be served twice.
    pub may_be_removed: bool,
    /// No other server can be writing: see [`Takeover::alone`](volume_manager::standby::Takeover::alone).
    pub alone: bool,
    /// This server has not read the notice yet, which may say that it was removed. It waits up to 3 s.
    pub lacks_notice: bool,
    /// Another standby was last judged fit to take over, and this server was not. This server waits for 5 s.
    pub has_better_standby: bool,
    /// This daemon was active until it crashed, and a standby remembers the checksums of its last writes. Only a takeover by that
    /// standby uses them, so this server waits for 5 s.
    pub standby_knows_more: bool,
    /// How many standbys take their turn before this server, which waits a minute for each. On disks without reservations, the
    /// standbys would otherwise power each other off.
    pub rivals: u32,
    /// A device that the takeover needs has not answered a read yet. This server waits up to [`STILL`], because the pool would
    /// otherwise open without that device's volumes.
    pub has_late_device: bool,
}

/// What the server must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Start or continue to fence all other servers. Report success as [`Input::OthersFenced`].
    FenceOthers,
    /// Take the devices, and open the pool. Report success as [`Input::Opened`].
    Open {
        /// No other server can be writing, so reservations are not needed.
        alone: bool,
    },
    /// Close the pool.
    Close,
    /// Drop all connections and restart, without another answer or write.
    RestartAtOnce,
}

impl ServerRole {
    /// The role of a process that has just started.
    pub(super) const fn new() -> Self {
        Self {
            state: State::StandingBy,
            is_shared: false,
            device_wait: None,
        }
    }

    /// Changes the state as the table says. `now` never goes back.
    pub fn handle(&mut self, input: Input, now: Duration) -> Option<Action> {
        use State::{Active, Fenced, HandingOver, StandingBy, TakingOver};
        match (self.state, input) {
            (_, Input::DeviceLost) if !self.is_shared => {}
            (_, Input::DeviceLost | Input::Fenced) => {
                // Set `is_shared` too, so that any other thread that reports `DeviceLost` from now on also gets `RestartAtOnce`.
                (self.state, self.is_shared) = (Fenced, true);
                return Some(Action::RestartAtOnce);
            }
            (Fenced, _) => {}
            (_, Input::Shared(is_shared)) => self.is_shared = is_shared,
            (_, Input::ServerSeen) => self.device_wait = None,
            (StandingBy, Input::Due(due)) => return self.prepare(None, due, now),
            (TakingOver { since, .. }, Input::Due(due)) => return self.prepare(since, due, now),
            (TakingOver { since, fencing }, Input::OthersFenced { alone }) => {
                self.state = TakingOver {
                    since,
                    fencing: None,
                };
                return self.open(fencing?, alone, now);
            }
            (TakingOver { .. }, Input::NotDue) => self.state = StandingBy,
            (StandingBy | TakingOver { .. }, Input::Opened) => self.state = Active,
            (Active, Input::Leave) => {
                self.state = HandingOver;
                return Some(Action::Close);
            }
            (StandingBy | TakingOver { .. } | Active | HandingOver, _) => {}
        }
        None
    }

    /// Decides the next step of a takeover. Each [`Input::Due`] runs all checks again, because the facts can change during a
    /// wait.
    fn prepare(&mut self, mut since: Option<Duration>, due: Due, now: Duration) -> Option<Action> {
        let mut fencing = None;
        let mut waited = || now.saturating_sub(*since.get_or_insert(now));
        let action = if due.may_be_removed || due.standby_knows_more && waited() < AFTER_BETTER {
            None
        } else if due.alone {
            self.open(due, true, now)
        } else {
            let waited = waited();
            let must_wait = due.lacks_notice && waited < NOTICE_PATIENCE
                || due.has_better_standby && waited < AFTER_BETTER
                || waited < AFTER_RIVAL * due.rivals;
            fencing = (!must_wait).then_some(due);
            fencing.map(|_| Action::FenceOthers)
        };
        self.state = State::TakingOver { since, fencing };
        action
    }

    fn open(&mut self, due: Due, alone: bool, now: Duration) -> Option<Action> {
        if due.has_late_device && now.saturating_sub(*self.device_wait.get_or_insert(now)) < STILL {
            return None;
        }
        self.device_wait = None;
        Some(Action::Open { alone })
    }
}
