//! Guests that are logged in only at an address of this machine. They lose their disks when another head serves the pool.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::health::Level;
use heads::record::LocalGuest;
use jiff::{SignedDuration, Timestamp};
use monitoring::health::{Finding, guests::AT_OWN_ADDRESS};
use portals::SessionInfo;

use crate::operations::{ServerOps, lock};

/// How many guests a message names, and how many the pool stores for the next head.
const NAMED_MAX: usize = 5;
const STORED_MAX: usize = 64;
/// How long a guest is missed after a change of heads. It may have been shut down for good.
const MISSED_FOR: SignedDuration = SignedDuration::from_hours(1);

fn name_of(session: &SessionInfo) -> String {
    iscsi_name::tenant::join(session.tenant.as_deref(), &session.initiator)
}

fn list(names: &[String]) -> String {
    let named = names[..names.len().min(NAMED_MAX)].join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl ServerOps {
    /// Their names; none unless another head could serve the pool.
    fn local_guests(&self) -> Vec<String> {
        let record = lock(&self.heads.record).clone();
        let is_other = |name: &String| name != self.heads.name();
        let has_other_head = match self.links.roster() {
            Some(roster) => roster
                .machines
                .iter()
                .any(|it| !it.is_witness && is_other(&it.name)),
            None => self.is_shared() && record.heads.iter().any(|it| is_other(&it.name)),
        };
        if !has_other_head {
            return Vec::new();
        }
        let moves = |session: &SessionInfo| {
            let mut addresses = record.addresses.iter();
            addresses
                .any(|it| it.portal() == session.portal || it.nvme_portal() == Some(session.portal))
        };
        let sessions = self
            .service
            .sessions()
            .into_iter()
            .filter(|it| !it.discovery);
        let (moving, staying): (Vec<_>, Vec<_>) = sessions.partition(moves);
        let moving: BTreeSet<String> = moving.iter().map(name_of).collect();
        let mut local: BTreeSet<String> = staying.iter().map(name_of).collect();
        local.retain(|name| !moving.contains(name));
        // QEMU has no multipath: each of its sessions is another disk.
        let of_qemu = self.service.sessions_of_qemu();
        local.extend(of_qemu.iter().filter(|it| !moves(it)).map(name_of));
        local.into_iter().collect()
    }

    /// What they would lose if this machine failed.
    pub(in crate::operations) fn risk_to_local_guests(&self) -> Option<String> {
        let guests = self.local_guests();
        (!guests.is_empty()).then(|| format!("{} {AT_OWN_ADDRESS}", list(&guests)))
    }

    /// The guests that another head had at its own addresses, and that have not logged in here.
    fn missed_guests(&self, now: Timestamp) -> Vec<LocalGuest> {
        let mut missed = lock(&self.heads.record).local_guests.clone();
        missed.retain(|guest| guest.head != self.heads.name());
        if !missed.is_empty() {
            let sessions = self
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

    /// Stores them in the pool, so that the next head knows whom it should miss.
    pub(in crate::operations) fn record_local_guests(&self) -> Result<(), Failure> {
        let local = self.local_guests().into_iter().map(|name| LocalGuest {
            name,
            head: self.heads.name().to_owned(),
            missed_since: None,
        });
        let missed = self.missed_guests(Timestamp::now());
        let guests: Vec<LocalGuest> = local.chain(missed).take(STORED_MAX).collect();
        // A daemon that stops has ended the sessions itself.
        if self.service.is_stopping() || lock(&self.heads.record).local_guests == guests {
            return Ok(());
        }
        self.change_record(|record| record.local_guests = guests)
    }

    /// The warnings about both kinds of guests.
    pub(super) fn local_guest_findings(&self) -> Vec<Finding> {
        let connect = match self.address_list().first() {
            Some(address) => format!("connect them to the pool address {}", address.address),
            None => "add a pool address ('ringfence pool address add'), and connect them to it"
                .to_owned(),
        };
        let mut found = Vec::new();
        if let Some(risk) = self.risk_to_local_guests() {
            let what = format!("if another server took over, {risk}");
            let advice =
                format!("{connect}; 'ringfence session list' shows where each one is logged in");
            found.push(
                Finding::new("guests-at-own-address", "", Level::Warning, what).advise(advice),
            );
        }
        let missed = self.missed_guests(Timestamp::now());
        if let Some(LocalGuest { head, .. }) = missed.first() {
            let names: Vec<String> = missed.iter().map(|guest| guest.name.clone()).collect();
            let what = format!(
                "guests were logged in only at an address of {head}, and have no disks since this server became active: {}",
                list(&names)
            );
            let advice = format!(
                "{connect}, or switch back ('ringfence server switch {head}'); this warning clears when they log in, or after an hour"
            );
            found.push(Finding::new("guests-left-behind", "", Level::Warning, what).advise(advice));
        }
        found
    }
}
