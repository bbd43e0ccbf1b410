//! Predicts whether each guest could log in again and request a fence, after a failover or after a change of settings.
//!
//! The crate `portals` simulates each login, and the crate `tls` checks each certificate. This file only chooses the login rules
//! and the time with which they do so.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api::health::Level;
use api::model::RiskCause;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::Finding;
use portals::{LoginRules, SessionInfo};
use tls::pool_ca::check_client;
use volume_manager::Access;

use super::ActiveServer;
use super::addresses::local_guests::{list, name_of};
use crate::proof::StandbyProof;

/// A standby is reported if its clock differs from this server's by more than this. The standby's time comes with its proof,
/// which takes only a few seconds to arrive, so that delay causes no false report.
const CLOCKS_APART: SignedDuration = SignedDuration::from_secs(60);
/// The most reasons that one message lists.
const REASONS_MAX: usize = 3;

/// A reason for each guest, by its name.
type Reasons = BTreeMap<String, String>;

/// Guests for a message, grouped by their reasons. `None` if there is no guest.
pub fn with_reasons(guests: Reasons) -> Option<String> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, why) in guests {
        groups.entry(why).or_default().push(name);
    }
    let mut groups = groups.into_iter();
    let named = groups.by_ref().take(REASONS_MAX);
    let mut parts = Vec::from_iter(named.map(|(why, names)| format!("{} ({why})", list(&names))));
    let others = Vec::from_iter(groups.flat_map(|(_, names)| names));
    parts.extend((!others.is_empty()).then(|| list(&others)));
    (!parts.is_empty()).then(|| parts.join(", "))
}

impl ActiveServer {
    /// The rules by which this server accepts or refuses logins.
    pub fn login_rules(&self) -> LoginRules {
        self.me.options.logins.rules(self.parts.credentials.chap())
    }

    /// Returns a function that says whether a guest, given by its tenant and initiator, has a grant for any volume. A fence of
    /// that guest is ignored.
    fn grant_check(&self) -> impl Fn(Option<&str>, &str) -> bool {
        let units = LazyCell::new(|| self.parts.target.logical_units());
        move |tenant, initiator| {
            units.iter().any(|unit| {
                unit.granted(initiator).is_some_and(|it| it != Access::None)
                    && unit.volume().record().tenant() == tenant
            })
        }
    }

    /// The guests that are logged in and have a grant, but could not log in again under `rules`, each with the reason.
    fn locked_out_by(&self, rules: LoginRules) -> Reasons {
        let sessions = self.parts.service.locked_out(rules).into_iter();
        let mut guests = BTreeMap::from_iter(sessions.map(|it| (name_of(&it.0), it)));
        let has_grant = self.grant_check();
        guests.retain(|_, (it, _)| has_grant(it.tenant.as_deref(), &it.initiator));
        guests
            .into_iter()
            .map(|(name, (_, why))| (name, why))
            .collect()
    }

    /// The guests that could not log in again under the present settings. They lose their disks when this server stops serving.
    pub(crate) fn locked_out(&self) -> Reasons {
        self.locked_out_by(self.login_rules())
    }

    /// A message that names the guests that could log in again now, but not under `rules`. `None` if there are none.
    pub fn newly_locked_out(&self, rules: LoginRules) -> Option<String> {
        let mut guests = self.locked_out_by(rules);
        if !guests.is_empty() {
            let already = self.locked_out();
            guests.retain(|name, _| !already.contains_key(name));
        }
        with_reasons(guests)
    }

    /// The cause and a message, if some guests would lose their disks when `server` failed, even though another server kept
    /// serving the volumes.
    pub(crate) fn risk_to_guests(&self, server: &str) -> Option<(RiskCause, String)> {
        let at_own_address = self.risk_to_local_guests(server);
        let at_own_address = at_own_address.map(|it| (RiskCause::GuestsAtOwnAddress, it));
        let locked_out = || self.lock_outs_without(server, &|_| true);
        at_own_address.or_else(|| Some((RiskCause::GuestsLockedOut, locked_out()?)))
    }

    /// A message that names the guests that could not log in again after `server` has stopped. Only guests for which `counts` is
    /// true are considered.
    pub(crate) fn lock_outs_without(
        &self,
        server: &str,
        counts: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let mut guests = (server == self.name()).then(|| self.locked_out())?;
        guests.retain(|name, _| counts(name));
        Some(format!("{} could not log in again", with_reasons(guests)?))
    }

    /// Compares a standby's login options and clock with this server's. Returns the differences that would lock guests out after
    /// a takeover, and those that may only matter later.
    pub(super) fn differences_for_guests(
        &self,
        proof: &StandbyProof,
        age: Duration,
    ) -> (Vec<String>, Vec<String>) {
        let (mut blockers, mut notes) = (Vec::new(), Vec::new());
        let ours = &self.me.options.logins;
        if let Some(theirs) = proof.logins.as_ref().filter(|it| *it != ours) {
            // The standby's CHAP file is not known here, so assume that it equals this server's. `proof::judge` reports a
            // different file by its digest.
            let accounts = match theirs.has_chap_file {
                true => self.parts.credentials.chap(),
                false => self.parts.credentials.chap_without_file(),
            };
            let refused = self.newly_locked_out(theirs.rules(accounts));
            blockers.extend(refused.map(|it| format!("it would refuse {it}")));
            notes = theirs.differences(ours);
        }
        let clock = proof.clock.and_then(|it| it.checked_add(age).ok());
        if let Some(clock) = clock
            && clock.duration_since(Timestamp::now()).abs() > CLOCKS_APART
        {
            let refused = with_reasons(self.unable_to_fence_at(clock));
            // This is only a note, not a blocker: a takeover with a wrong clock is better than no service at all.
            notes.extend(refused.map(|it| format!("by its clock, {it} could not fence")));
            // The message omits the exact difference, which would change its text with each proof.
            let side = match clock > Timestamp::now() {
                true => "ahead of",
                false => "behind",
            };
            notes.push(format!(
                "its clock is more than a minute {side} that of the active server: synchronize both with NTP"
            ));
        }
        (blockers, notes)
    }

    /// The members of fence domains that have a certificate which is valid now, but none that is valid at the time `clock`.
    fn unable_to_fence_at(&self, clock: Timestamp) -> Reasons {
        let Some(ca) = self.https_show().ca else {
            return Reasons::new();
        };
        let members = self.parts.domains.certificates().into_iter();
        let unable = members.filter_map(|(member, mut certificates)| {
            certificates.retain(|it| check_client(&ca, it, Timestamp::now()).is_ok());
            let there = certificates.iter().map(|it| check_client(&ca, it, clock));
            Some((member, there.reduce(Result::or)?.err()?))
        });
        unable.collect()
    }

    /// A list of the guests that would lose a disk without the pool address `ip`, for a message. `None` if there are none.
    pub fn guests_only_at(&self, ip: IpAddr) -> Option<String> {
        let service = &self.parts.service;
        let sessions = service.sessions().into_iter().filter(|it| !it.discovery);
        let (lost, others): (Vec<_>, Vec<_>) = sessions.partition(|it| it.portal.ip() == ip);
        // QEMU has no multipath: each of its sessions is a separate disk. So its sessions at other addresses are no substitute.
        let of_qemu = service.sessions_of_qemu();
        let is_cut_off = |it: &&SessionInfo| {
            of_qemu.contains(it) || others.iter().all(|other| name_of(other) != name_of(it))
        };
        let mut names = Vec::from_iter(lost.iter().filter(is_cut_off).map(name_of));
        names.sort();
        names.dedup();
        (!names.is_empty()).then(|| list(&names))
    }

    /// Warnings about the guests that would lose their disks in a planned switch to another server.
    pub fn switch_warnings(&self) -> Vec<String> {
        let at_own_address = self.risk_to_local_guests(self.name());
        let at_own_address = at_own_address.filter(|_| !self.takes_tunnels());
        let locked_out = self.lock_outs_without(self.name(), &|_| true);
        let all = at_own_address.into_iter().chain(locked_out);
        all.map(|it| format!("after the switch, {it}")).collect()
    }

    /// Warnings about guests whose next login would fail, and about guests whose logins are failing now.
    pub(super) fn login_findings(&self) -> Vec<Finding> {
        let locked_out = self.lock_outs_without(self.name(), &|_| true).map(|it| {
            let what = format!("after a failover, a restart or a network fault, {it}");
            Finding::new("guests-locked-out", "", Level::Warning, what).advise(
                "give each guest its CHAP account, and let it log in again now; or undo the last change of the accounts \
                 ('ringfence events' shows it); guests that cannot use CHAP need 'serve --no-chap-from' on each server",
            )
        });
        let (mut failing, has_grant) = (self.parts.service.failing_logins(), self.grant_check());
        failing.retain(|it| {
            let (tenant, name) = (it.tenant.as_deref(), &it.initiator);
            !self.parts.domains.is_fenced(tenant, name) && has_grant(tenant, name)
        });
        let failing = failing.into_iter().map(|it| {
            let name = iscsi_name::tenant::join(it.tenant.as_deref(), &it.initiator);
            (format!("{name} at {}", it.peer.to_canonical()), it.reason)
        });
        let failing = with_reasons(failing.collect()).map(|it| {
            let what = format!("guests with a grant keep failing to log in: {it}");
            Finding::new("logins-failing", "", Level::Warning, what).advise(
                "correct the guest's settings or its account ('ringfence chap list'); this warning clears when the guest logs in, or \
                 five minutes after its last try",
            )
        });
        locked_out.into_iter().chain(failing).collect()
    }
}
