//! Detects guests that were fenced through a persistent reservation and can write again, although nobody has unfenced them.
//! Either the guest has registered again, or a reboot of the server has dropped the reservation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::health::Level;
use api::model::Domain;
use api::names::{first_few, tenant};
use disks::disk::Disk;
use iscsi::target::is_libiscsi_isid;
use logical_unit::{Return, Target};
use monitoring::health::{Finding, Memory};
use uuid::Uuid;
use volume_manager::pool::ChangedVolumes;
use volume_manager::{Persist, Pool};

const DROPPED: &str = "reservation-dropped";
/// How long health reports a fenced guest that has registered again. The report normally ends with the guest's session, when the
/// operator reboots the guest. A time limit is needed too, because the session survives that reboot if a hypervisor runs the
/// initiator.
const RETURN_REPORTED: Duration = Duration::from_secs(24 * 3600);

/// One finding for each guest that has registered again on a session that was fenced.
pub(super) fn returned_guests(target: &Target<Disk>) -> Vec<Finding> {
    let mut guests: BTreeMap<String, BTreeMap<String, bool>> = BTreeMap::new();
    for session in target.sessions() {
        let nexus = session.nexus();
        // QEMU's initiator (libiscsi) keeps its session while the guest reboots, so a new registration on that session may be
        // legitimate. It is reported only if the guest has then fenced another guest.
        let outlasts_reboots = !nexus.is_host() && is_libiscsi_isid(nexus.initiator.isid);
        let counts =
            |it: &Return| (it.has_fenced || !outlasts_reboots) && it.at.elapsed() < RETURN_REPORTED;
        for unit in session.logical_units() {
            if let Some(found) = unit.return_of(nexus).filter(counts) {
                let guest = tenant::join(session.node().tenant(), &nexus.initiator.name);
                let volume = unit.volume().record().name.clone();
                *guests.entry(guest).or_default().entry(volume).or_default() |= found.has_fenced;
            }
        }
    }
    let finding = |(guest, volumes): (String, BTreeMap<String, bool>)| {
        let (level, sequel) = match volumes.values().any(|has_fenced| *has_fenced) {
            true => (Level::Critical, "; it has then fenced another guest"),
            false => (Level::Warning, ""),
        };
        let volumes = first_few(volumes.keys().map(String::as_str));
        let what = format!(
            "{guest} was fenced on {volumes}, and has registered again on a session from before the fence{sequel}"
        );
        Finding::new("registered-again", &guest, level, what).advise(
            "unless that guest has rebooted since the fence, reboot it and check its data; a fence domain with --fence-on-preempt \
             prevents this for its members (docs/operators/pacemaker.md)",
        )
    };
    guests.into_iter().map(finding).collect()
}

/// The names of the volumes in domains with `--fence-on-preempt`.
pub(super) fn fenced_on_preempt(domains: &[Domain]) -> impl Iterator<Item = &String> {
    let domains = domains.iter().filter(|it| it.fence_on_preempt);
    domains.flat_map(|it| &it.volumes).map(|it| &it.volume)
}

/// The volumes whose reservation was dropped by a reboot of the server.
pub(super) struct DroppedReservations {
    changed: ChangedVolumes,
    /// The names of the volumes that were being reported before the daemon restarted. Each is removed when it is seen in the
    /// pool.
    remembered: BTreeSet<String>,
    /// All volumes with a dropped reservation that this daemon has found, including the resolved ones. A resolved volume is not
    /// reported again: only another reboot of the server could drop its reservation again, and that would end this process.
    found: BTreeSet<Uuid>,
    unresolved: BTreeSet<Uuid>,
}

impl DroppedReservations {
    pub(super) fn new(pool: &Pool<Disk>, memory: &Memory) -> Self {
        Self {
            changed: pool.watch_volumes(),
            remembered: memory.objects(DROPPED).into_iter().collect(),
            found: BTreeSet::new(),
            unresolved: BTreeSet::new(),
        }
    }

    /// Returns a finding for each volume whose reservation was dropped by a reboot. A volume is reported until a guest reserves
    /// it again, or the operator sets `--persist always`. In a domain with `--fence-on-preempt` that setting is automatic, so
    /// only a new reservation ends the report.
    pub(super) fn findings(
        &mut self,
        pool: &Pool<Disk>,
        target: &Target<Disk>,
        domains: &[Domain],
    ) -> Vec<Finding> {
        for volume in self
            .changed
            .take()
            .into_iter()
            .filter_map(|lun| pool.volume_at(lun))
        {
            let was_dropped = self.remembered.remove(&volume.record().name)
                || volume
                    .private_region()
                    .is_ok_and(|it| it.has_dropped_reservation());
            if was_dropped && self.found.insert(volume.uuid()) {
                self.unresolved.insert(volume.uuid());
            }
        }
        let mut findings = Vec::new();
        self.unresolved.retain(|uuid| {
            let Some(record) = pool.volume_with(*uuid).map(|it| it.record()) else {
                return false;
            };
            let keys = target
                .logical_unit(record.lun)
                .and_then(|it| it.reservations());
            let is_resolved = record.persist == Persist::Always
                && !fenced_on_preempt(domains).any(|it| *it == record.name)
                || keys.is_some_and(|it| it.persistent.reservation.is_some());
            findings.extend((!is_resolved).then(|| dropped(&record.name)));
            !is_resolved
        });
        findings
    }
}

fn dropped(volume: &str) -> Finding {
    let what = format!(
        "a reboot of this server has dropped the reservation of volume {volume}: preempted guests can write again, and fence agents \
         report success without fencing"
    );
    Finding::new(DROPPED, volume, Level::Critical, what).advise(format!(
        "reboot the guests that were fenced, and let the others register again ('stonith_admin --unfence NODE' under Pacemaker); then run '{}'",
        advice::command!("volume set {} --persist always", volume)
    ))
}
