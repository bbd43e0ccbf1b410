//! Facts about guests for the health check. The cost depends only on the number of sessions, and no lock of the pool is taken.

use std::collections::BTreeMap;
use std::time::Instant;

use disks::disk::Disk;
use iscsi::target::{is_libiscsi_isid, is_random_isid};
use jiff::Timestamp;
use logical_unit::NexusSession;
use monitoring::health::guests::{QemuRegistrant, Registration, STUCK_AFTER, StuckIo};
use reservation::{Identity, Nexus, State};

use super::AccessOps;

impl AccessOps {
    /// The volumes with commands that have waited too long.
    pub(in crate::operations) fn stuck_io(&self, now: Timestamp) -> Vec<StuckIo> {
        let stuck = self.target.stuck(STUCK_AFTER, Instant::now());
        let describe = |(lun, stuck): (u16, logical_unit::Stuck)| {
            let unit = self.target.logical_unit(lun);
            StuckIo {
                volume: unit.map_or_else(
                    || format!("LUN {lun}"),
                    |unit| unit.volume().record().name.clone(),
                ),
                since: now.checked_sub(stuck.oldest).unwrap_or(now),
                initiators: stuck
                    .initiators
                    .iter()
                    .map(|name| name.to_string())
                    .collect(),
            }
        };
        stuck.into_iter().map(describe).collect()
    }

    /// Returns the guests that use QEMU's iSCSI initiator, and have lost a registration or will lose it when they reconnect. QEMU
    /// picks a random session identifier (ISID), and a registration normally belongs to one ISID.
    pub(in crate::operations) fn qemu_registrants(&self) -> Vec<QemuRegistrant> {
        let recognized = self.service.sessions_of_qemu();
        let is_qemu = |session: &NexusSession<Disk>| {
            let Nexus {
                initiator,
                target_port,
            } = session.nexus();
            recognized.iter().any(|known| {
                (known.isid, known.target_port) == (initiator.isid, *target_port)
                    && *known.initiator == *initiator.name
                    && known.tenant.as_deref() == session.node().tenant()
            })
        };
        let mut found: BTreeMap<(String, String), Registration> = BTreeMap::new();
        for session in self.target.sessions() {
            let (nexus, is_qemu) = (session.nexus(), is_qemu(&session));
            if nexus.is_host() || !is_libiscsi_isid(nexus.initiator.isid) {
                continue;
            }
            for unit in session.logical_units() {
                let is_up = |nexus: &Nexus| session.node().session(nexus).is_some();
                let registration = unit
                    .reservations()
                    .and_then(|all| registration(&all.persistent, nexus, is_qemu, is_up));
                if let Some(registration) = registration {
                    let volume = unit.volume().record().name.clone();
                    let worst = found.entry((volume, nexus.initiator.name.to_string()));
                    let worst = worst.or_insert(registration);
                    *worst = registration.max(*worst);
                }
            }
        }
        let describe = |((volume, initiator), registration)| QemuRegistrant {
            volume,
            initiator,
            registration,
        };
        found.into_iter().map(describe).collect()
    }
}

/// Returns whether the initiator that is logged in as `nexus` has lost its registration through a new ISID, or is at risk of
/// that. Returns `None` if it has no such problem. `is_up` says whether a nexus has a session.
fn registration(
    keys: &State,
    nexus: &Nexus,
    is_qemu: bool,
    is_up: impl Fn(&Nexus) -> bool,
) -> Option<Registration> {
    if keys.identity == Identity::Initiator {
        return None;
    }
    if keys.is_registered(nexus) {
        return is_qemu.then_some(Registration::AtRisk);
    }
    let is_left_behind = |earlier: &Nexus| {
        earlier.initiator.name == nexus.initiator.name
            && is_random_isid(earlier.initiator.isid)
            && !is_up(earlier)
    };
    let is_lost = keys.registrants.keys().any(is_left_behind);
    is_lost.then_some(match keys.reservation {
        Some(_) => Registration::LockedOut,
        None => Registration::Lost,
    })
}
