//! Guests that are logged in only at the addresses of one server. They lose their disks when that server fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::health::Level;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::Finding;
use portals::SessionInfo;
use reservation::{Nexus, State};
use volume_manager::Access;

use crate::active::ActiveServer;
use crate::active::SILENT;
use crate::record::LocalGuest;

const AT_OWN_ADDRESS: &str = "would have no disks (logged in only at that server's own address)";

/// The most guest names that a message lists. `STORED_MAX` is the most that the pool stores for the next active server.
const NAMED_MAX: usize = 5;
const STORED_MAX: usize = 64;
/// How long a guest may need to log in again after a change of servers.
const RECONNECTING: SignedDuration = SignedDuration::from_secs(60);

/// How long health reports a guest that has not logged in again after a failover. The guest may have been shut down permanently.
const MISSED_FOR: SignedDuration = SignedDuration::from_hours(1);

/// How often health looks for guests that are registered on one path only, while it has found none. The search visits all
/// volumes.
const REGISTRATIONS_EVERY: Duration = Duration::from_secs(30);

/// Before a server stops for maintenance, each NVMe host must send a Keep Alive on a path that will remain: see `awaited_hosts`.
/// That check is remembered for this long after it began, or after it last found a Keep Alive missing. Then a new check begins.
const KEEP_ALIVE_CHECK: Duration = Duration::from_secs(5);

/// What the active server remembers about the guests' paths between two checks.
#[derive(Default)]
pub(crate) struct PathMemory {
    /// When each guest was last seen with paths to only one server. The map's key is the server's name and the guest's name.
    seen_only_at: BTreeMap<(String, String), Instant>,
    /// When a check last found no guest that is registered only on its paths to one server. `None` if the latest check found such
    /// a guest, or if there was no check yet.
    registered_at: Option<Instant>,
    /// By the name of a server that is to stop: when the check of NVMe Keep Alives began, and when it last found a Keep Alive
    /// missing.
    keep_alive_checks: BTreeMap<String, (Instant, Instant)>,
    /// By server and guest: since when the guest has had no path to another server, although all servers were running.
    alone_since: BTreeMap<String, BTreeMap<String, Instant>>,
}

impl PathMemory {
    /// Stores the `guests` that have paths only to `server`, although the other servers are running. A guest that was stored
    /// before keeps its start time.
    fn note_alone<'a>(
        &mut self,
        server: &str,
        guests: impl Iterator<Item = &'a String>,
        now: Instant,
    ) {
        let known = self.alone_since.remove(server).unwrap_or_default();
        let since = guests.map(|it| (it.clone(), known.get(it).copied().unwrap_or(now)));
        self.alone_since.insert(server.to_owned(), since.collect());
    }

    /// Whether a guest for which `counts` is true has had paths only to `server` for at least [`RECONNECTING`].
    fn stays_alone(&self, server: &str, counts: &dyn Fn(&str) -> bool, now: Instant) -> bool {
        let mut guests = self.alone_since.get(server).into_iter().flatten();
        guests.any(|(name, since)| counts(name) && now >= *since + RECONNECTING.unsigned_abs())
    }
}

/// The name of a session's guest.
pub(crate) fn name_of(session: &SessionInfo) -> String {
    iscsi_name::tenant::join(session.tenant.as_deref(), &session.initiator)
}

/// Formats guest names for a message. Names beyond [`NAMED_MAX`] are only counted.
pub(crate) fn list(names: &[String]) -> String {
    let named = names[..names.len().min(NAMED_MAX)].join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn registered_only(server: &str) -> String {
    format!(
        "are registered only on their paths to {server}, and must register the others (mpathpersist does)"
    )
}

/// Whether a path holds a reservation that lets no other path write.
fn is_only_writer(state: &State, nexus: &Nexus) -> bool {
    let kind = state.reservation.as_ref().map(|it| it.kind);
    kind.is_some_and(|it| !it.is_registrants_only() && !it.is_all_registrants())
        && state.is_holder(nexus)
}

impl ActiveServer {
    /// The names of the guests that are logged in only at the own addresses of `server`. Empty if the pool has no other server.
    pub(crate) fn local_guests(&self, server: &str) -> Vec<String> {
        let record = self.record.lock().clone();
        let is_other = |name: &String| name != self.name();
        let has_other_server = match self.parts.links.roster() {
            Some(roster) => roster
                .computers
                .iter()
                .any(|it| !it.is_witness && is_other(&it.name)),
            None => self.is_shared() && record.servers.iter().any(|it| is_other(&it.name)),
        };
        if !has_other_server {
            return Vec::new();
        }
        let (staying, mut surviving) = self.sessions_by_loss_of(server);
        let silent = self.parts.service.silent_sessions();
        surviving.retain(|it| !silent.contains(&it.id));
        let surviving: BTreeSet<String> = surviving.iter().map(name_of).collect();
        // QEMU has no multipath: each of its sessions is a separate disk. So a QEMU guest loses a disk even if it has another
        // session that survives.
        let of_qemu =
            BTreeSet::from_iter(self.parts.service.sessions_of_qemu().iter().map(|it| it.id));
        let is_local =
            |it: &&SessionInfo| of_qemu.contains(&it.id) || !surviving.contains(&name_of(it));
        let local: BTreeSet<String> = staying.iter().filter(is_local).map(name_of).collect();
        let mut others = record.servers.iter().filter(|it| is_other(&it.name));
        let are_running = others.all(|it| {
            self.reported_at(&it.name)
                .is_some_and(|at| at.elapsed() < SILENT)
        });
        let mut paths = self.addresses.paths.lock();
        paths.note_alone(server, local.iter().filter(|_| are_running), Instant::now());
        let seen = &mut paths.seen_only_at;
        seen.retain(|(at, name), since| {
            (at != server || !surviving.contains(name))
                && since.elapsed() < RECONNECTING.unsigned_abs()
        });
        seen.extend(
            local
                .iter()
                .map(|name| ((server.to_owned(), name.clone()), Instant::now())),
        );
        local.into_iter().collect()
    }

    /// Whether a guest has had paths only to `server` for so long that it will not open another one without an operator. Only
    /// guests for which `counts` is true are considered.
    pub(crate) fn has_lasting_local_guest(
        &self,
        server: &str,
        counts: &dyn Fn(&str) -> bool,
    ) -> bool {
        self.addresses
            .paths
            .lock()
            .stays_alone(server, counts, Instant::now())
    }

    /// Splits the sessions into those that would end permanently if `server` failed, and the others. Discovery sessions are left
    /// out.
    fn sessions_by_loss_of(&self, server: &str) -> (Vec<SessionInfo>, Vec<SessionInfo>) {
        let addresses = self.address_list();
        let is_lost = |session: &SessionInfo| {
            let is_portal = |it: &api::model::PoolAddress| {
                it.portal() == session.portal || it.nvme_portal() == Some(session.portal)
            };
            session.via.as_deref().unwrap_or(self.name()) == server
                && !addresses.iter().any(is_portal)
        };
        let sessions = self.parts.service.sessions().into_iter();
        sessions.filter(|it| !it.discovery).partition(is_lost)
    }

    /// A message that names the guests that would lose their disks if `server` failed. `None` if there are none.
    pub fn risk_to_local_guests(&self, server: &str) -> Option<String> {
        let guests = self.local_guests(server);
        (!guests.is_empty()).then(|| format!("{} {AT_OWN_ADDRESS}", list(&guests)))
    }

    /// The guests that are fenced from all their volumes, and so have no disk to lose. Mailboxes do not count.
    pub(crate) fn fenced_guests(&self) -> BTreeSet<String> {
        let is_fenced = |session: &&SessionInfo| {
            let (tenant, name) = (session.tenant.as_deref(), &session.initiator);
            self.parts.domains.is_fenced(tenant, name)
                && self.parts.target.logical_units().iter().all(|unit| {
                    let policy = unit.policy();
                    policy.is_fenced(name)
                        || policy.windows.is_some()
                        || unit.volume().record().tenant() != tenant
                        || unit
                            .granted(name)
                            .is_none_or(|access| access == Access::None)
                })
        };
        self.parts
            .service
            .sessions()
            .iter()
            .filter(is_fenced)
            .map(name_of)
            .collect()
    }

    /// The NVMe hosts that would lose a path if `server` stopped, and have not yet shown that another path works. A host shows
    /// that by a Keep Alive on that path. Only Keep Alives since the first call count, until [`KEEP_ALIVE_CHECK`] restarts the
    /// check.
    pub(crate) fn awaited_hosts(&self, server: &str, counts: &dyn Fn(&str) -> bool) -> Vec<String> {
        let (lost, others) = self.sessions_by_loss_of(server);
        let hosts = lost.iter().filter(|it| it.nvme.is_some()).map(name_of);
        let mut hosts = BTreeSet::from_iter(hosts.filter(|it| counts(it)));
        let checks = &mut self.addresses.paths.lock().keep_alive_checks;
        checks.retain(|_, (_, missed)| missed.elapsed() < KEEP_ALIVE_CHECK);
        let now = Instant::now();
        let (begun, missed) = checks.entry(server.to_owned()).or_insert((now, now));
        let alive = self.parts.service.kept_alive(*begun);
        for path in others.iter().filter(|it| alive.contains(&it.id)) {
            hosts.remove(&name_of(path));
        }
        if !hosts.is_empty() {
            *missed = now;
        }
        hosts.into_iter().collect()
    }

    /// The reasons why guests would lose their disks if `server` stopped. This visits all volumes and pings guests, so it is only
    /// called for a maintenance.
    pub(crate) fn guests_that_need(
        &self,
        server: &str,
        counts: &dyn Fn(&str) -> bool,
    ) -> Vec<String> {
        let mut local = self.local_guests(server);
        local.retain(|it| counts(it));
        let local = (!local.is_empty())
            .then(|| format!("without {server}, {} {AT_OWN_ADDRESS}", list(&local)));
        let now = Timestamp::now();
        let is_expected = |it: &LocalGuest| {
            it.server == server
                && it
                    .missed_since
                    .is_some_and(|since| now.duration_since(since) < RECONNECTING)
        };
        let missed = self.missed_guests(now).into_iter().filter(is_expected);
        let mut missed = BTreeSet::from_iter(missed.map(|it| it.name));
        let (lost, mut others) = self.sessions_by_loss_of(server);
        let lost = BTreeSet::from_iter(lost.iter().map(name_of));
        let seen = Vec::from_iter(self.addresses.paths.lock().seen_only_at.clone());
        let is_away =
            |name: &String| !lost.contains(name) && others.iter().all(|it| name_of(it) != *name);
        let seen = seen.into_iter().filter(|((at, name), since)| {
            at == server && since.elapsed() < RECONNECTING.unsigned_abs() && is_away(name)
        });
        missed.extend(seen.map(|((_, name), _)| name));

        others.retain(|it| lost.contains(&name_of(it)));
        let unanswered = self
            .parts
            .service
            .unanswered(&others.iter().map(|it| it.id).collect());
        let mut silent = BTreeSet::from_iter(others.iter().map(name_of));
        for answering in others.iter().filter(|it| !unanswered.contains(&it.id)) {
            silent.remove(&name_of(answering));
        }
        let mut found = [
            (
                missed,
                format!("were logged in only at {server} in the last minute, and may return"),
            ),
            (
                silent,
                format!("do not answer on the paths that would remain without {server}"),
            ),
            (
                self.only_at(server, State::is_registered),
                registered_only(server),
            ),
            (
                self.only_at(server, is_only_writer),
                format!("hold a reservation that lets only their path to {server} write"),
            ),
        ];
        for (names, _) in &mut found {
            names.retain(|it| counts(it));
        }
        let found = found.into_iter().filter(|(names, _)| !names.is_empty());
        let found =
            found.map(|(names, what)| format!("guests {what}: {}", list(&Vec::from_iter(names))));
        local.into_iter().chain(found).collect()
    }

    /// The iSCSI guests that also have a session at another server, but for which `right` is true on some volume only on their
    /// paths to `server`. `right` tests a path against the volume's keys, for example whether the path is registered.
    fn only_at(&self, server: &str, right: fn(&State, &Nexus) -> bool) -> BTreeSet<String> {
        let (mut lost, others) = self.sessions_by_loss_of(server);
        let with_paths = BTreeSet::from_iter(others.iter().map(name_of));
        // Skip NVMe sessions. An NVMe host has one registration for all its paths, so its rights are the same on each.
        lost.retain(|it| it.nvme.is_none() && with_paths.contains(&name_of(it)));
        let mut names = BTreeSet::new();
        if lost.is_empty() {
            return names;
        }
        for unit in self.parts.target.logical_units() {
            let Some(state) = unit
                .reservations()
                .map(|it| it.persistent)
                .filter(|it| !it.registrants.is_empty())
            else {
                continue;
            };
            let record = unit.volume().record();
            let has_right = |it: &SessionInfo| {
                it.tenant.as_deref() == record.tenant()
                    && it.nexus().is_some_and(|nexus| right(&state, &nexus))
            };
            for session in lost.iter().filter(|it| has_right(it)) {
                let mut its = others
                    .iter()
                    .filter(|it| it.nvme.is_none() && name_of(it) == name_of(session))
                    .peekable();
                if its.peek().is_some() && !its.any(&has_right) {
                    names.insert(name_of(session));
                }
            }
        }
        names
    }

    /// The guests that were logged in only at another server's own addresses, and have not logged in at this server.
    fn missed_guests(&self, now: Timestamp) -> Vec<LocalGuest> {
        let mut missed = self.record.lock().local_guests.clone();
        missed.retain(|guest| guest.server != self.name());
        if !missed.is_empty() {
            let sessions = self
                .parts
                .service
                .sessions()
                .into_iter()
                .filter(|it| !it.discovery);
            let here: BTreeSet<String> = sessions.map(|it| name_of(&it)).collect();
            missed.retain_mut(|guest| {
                let since = *guest.missed_since.get_or_insert(now);
                !here.contains(&guest.name) && now.duration_since(since).abs() < MISSED_FOR
            });
        }
        missed
    }

    /// Stores in the pool which guests are logged in only at this server's own addresses. After a failover, the next server
    /// reports those that do not return.
    pub fn record_local_guests(&self) -> Result<(), Failure> {
        let local = self
            .local_guests(self.name())
            .into_iter()
            .map(|name| LocalGuest {
                name,
                server: self.name().to_owned(),
                missed_since: None,
            });
        let missed = self.missed_guests(Timestamp::now());
        let guests: Vec<LocalGuest> = local.chain(missed).take(STORED_MAX).collect();
        // A stopping daemon has closed the sessions itself, so `guests` is incomplete. Keep the stored list for the next server.
        if self.parts.service.is_stopping() || self.record.lock().local_guests == guests {
            return Ok(());
        }
        self.change_record(|record| record.local_guests = guests)
    }

    /// The guests that would get reservation conflicts after the loss of one of these servers.
    fn registration_findings<'a>(&self, servers: impl Iterator<Item = &'a str>) -> Vec<Finding> {
        let registered_at = self.addresses.paths.lock().registered_at;
        if !self.takes_tunnels()
            || registered_at.is_some_and(|at| at.elapsed() < REGISTRATIONS_EVERY)
        {
            return Vec::new();
        }
        let finding = |server: &str| {
            let names = Vec::from_iter(self.only_at(server, State::is_registered));
            let what = format!("guests {}: {}", registered_only(server), list(&names));
            let advice = "they would get reservation conflicts if that server failed; 'ringfence keys VOLUME' shows the registrations";
            let finding =
                Finding::new("guests-registered-once", server, Level::Warning, what).advise(advice);
            // A guest registers its paths one after the other, so the warning waits a few seconds for the remaining
            // registrations.
            (!names.is_empty()).then_some(Finding {
                grace: Duration::from_secs(5),
                ..finding
            })
        };
        let found = Vec::from_iter(servers.filter_map(finding));
        self.addresses.paths.lock().registered_at = found.is_empty().then(Instant::now);
        found
    }

    /// The warnings about guests that depend on one server.
    pub(super) fn local_guest_findings(&self) -> Vec<Finding> {
        let connect = match self.address_list().first() {
            Some(address) => format!("connect them to the pool address {}", address.address),
            None if !self.server_paths().is_empty() => {
                "give them a path to each server ('ringfence volume connection VOLUME')".to_owned()
            }
            None => "add a pool address ('ringfence pool address add'), and connect them to it"
                .to_owned(),
        };
        let servers = self.known_servers();
        let mut found = self.registration_findings(servers.iter().map(|it| it.name.as_str()));
        for server in servers
            .iter()
            .map(|it| it.name.as_str())
            .filter(|it| *it != self.name())
            .chain([self.name()])
        {
            let Some(risk) = self.risk_to_local_guests(server) else {
                continue;
            };
            let what = match self.takes_tunnels() {
                true => format!("if {server} failed, {risk}"),
                false => format!("if another server took over, {risk}"),
            };
            let advice =
                format!("{connect}; 'ringfence session list' shows where each one is logged in");
            let subject = if server == self.name() { "" } else { server };
            found.push(
                Finding::new("guests-at-own-address", subject, Level::Warning, what).advise(advice),
            );
        }
        let missed = self.missed_guests(Timestamp::now());
        if let Some(LocalGuest { server, .. }) = missed.first() {
            let names: Vec<String> = missed.iter().map(|guest| guest.name.clone()).collect();
            let what = format!(
                "guests were logged in only at an address of {server}, and have no disks since this server became active: {}",
                list(&names)
            );
            let advice = format!(
                "{connect}, or switch back ('{}'); this warning clears when they log in, or after an hour",
                advice::command!("server switch {}", server)
            );
            found.push(Finding::new("guests-left-behind", "", Level::Warning, what).advise(advice));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_second_path_ends_when_the_guest_has_had_a_minute_to_open_it() {
        let (mut paths, begun) = (PathMemory::default(), Instant::now());
        let guests = ["vm1".to_owned()];
        for (seconds, alone, stays) in [
            (0, 1, false),
            (59, 1, false),
            (60, 1, true),
            (61, 0, false),
            (62, 1, false),
        ] {
            let now = begun + Duration::from_secs(seconds);
            paths.note_alone("a", guests.iter().take(alone), now);
            assert_eq!(paths.stays_alone("a", &|_| true, now), stays, "{seconds}");
            assert!(!paths.stays_alone("a", &|it| it != "vm1", now));
            assert!(!paths.stays_alone("b", &|_| true, now));
        }
    }
}
