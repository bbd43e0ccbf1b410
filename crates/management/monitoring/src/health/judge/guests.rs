//! What guests experience: commands that do not end, and registrations that QEMU loses.

use std::time::Duration;

use jiff::Timestamp;

use super::{Finding, Level};

/// A command of this age is stuck. Guests begin their error recovery at 30 s, and health is judged every 5 s.
pub const STUCK_AFTER: Duration = Duration::from_secs(20);
/// The grace period for a registration whose session is gone. During a live migration, QEMU 11 moves the registration to its new
/// session within this time.
const HANDOVER: Duration = Duration::from_secs(10);

/// The commands of one volume that have not ended for [`STUCK_AFTER`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StuckIo {
    /// The volume.
    pub volume: String,
    /// When the oldest one arrived.
    pub since: Timestamp,
    /// Who sent them.
    pub initiators: Vec<String>,
}

/// A guest that uses QEMU's initiator on a volume where a registration belongs to one session, and so is lost at a reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QemuRegistrant {
    /// The volume.
    pub volume: String,
    /// The guest's initiator name.
    pub initiator: String,
    /// The state of the guest's registration.
    pub registration: Registration,
}

/// The state of a QEMU guest's registration, from the best case to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Registration {
    /// It belongs to the current session, and will be lost at the next reconnect.
    AtRisk,
    /// It belongs to a session that is gone.
    Lost,
    /// It belongs to a session that is gone, and a reservation keeps the current session out.
    LockedOut,
}

/// The finding for a volume with stuck commands.
pub fn stuck(stuck: &StuckIo) -> Finding {
    let what = format!(
        "I/O of {} on volume {} is stuck: the storage has not completed it",
        stuck.initiators.join(", "),
        stuck.volume
    );
    let finding = Finding::new("io-stuck", &stuck.volume, Level::Critical, what).advise(format!(
        "'{}' names its devices; check them and their paths ('ringfence device list')",
        advice::command!("volume show {}", stuck.volume)
    ));
    Finding {
        since: Some(stuck.since),
        ..finding
    }
}

/// The finding for a pool whose inspection began at `since`, and has not finished after `waited`.
pub fn unresponsive(since: Timestamp, waited: Duration) -> Finding {
    let level = match waited >= STUCK_AFTER {
        true => Level::Critical,
        false => Level::Warning,
    };
    let what = "the pool does not respond, because a change is waiting for its devices; other problems are shown as last seen";
    let finding = Finding::new("pool-unresponsive", "", level, what.to_owned());
    Finding {
        since: Some(since),
        ..finding.advise("check the pool's devices and their paths")
    }
}

pub(super) fn qemu(guest: &QemuRegistrant) -> Finding {
    let QemuRegistrant {
        volume, initiator, ..
    } = guest;
    let (level, consequence) = match guest.registration {
        Registration::AtRisk => (
            Level::Warning,
            "will lose its registration at the next reconnect",
        ),
        Registration::Lost => (Level::Warning, "has lost its registration in a reconnect"),
        Registration::LockedOut => (
            Level::Critical,
            "has lost its registration in a reconnect, and is locked out",
        ),
    };
    let what = format!(
        "{initiator} uses QEMU's initiator, which logs in with a new ISID each time. On volume {volume} it {consequence}"
    );
    let finding = Finding::new(
        "qemu-registrants",
        &format!("{volume}/{initiator}"),
        level,
        what,
    )
    .advise(format!(
        "run '{}'",
        advice::command!("volume set {} --registrants initiator", volume)
    ));
    match guest.registration {
        Registration::AtRisk => finding,
        Registration::Lost | Registration::LockedOut => finding.after(HANDOVER),
    }
}
