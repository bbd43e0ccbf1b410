//! Initiators whose logins keep failing. Their names are not authenticated, so the list is limited in size and its entries
//! expire.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{RefusedLogin, SessionInfo};

/// An initiator is reported after this many refusals in a row.
const REPEATED: u32 = 3;
/// An initiator that has not tried for so long has given up, or was shut down.
const REMEMBERED: Duration = Duration::from_secs(300);
const INITIATORS_MAX: usize = 256;

/// An initiator that is refused again and again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingLogin {
    /// The tenant whose target it asks for.
    pub tenant: Option<String>,
    /// The name that it gives.
    pub initiator: String,
    /// Its address.
    pub peer: IpAddr,
    /// Why it was last refused.
    pub reason: String,
    count: u32,
    last: Instant,
}

impl FailingLogin {
    fn is(&self, tenant: Option<&str>, initiator: &str, peer: IpAddr) -> bool {
        (self.tenant.as_deref(), &*self.initiator, self.peer) == (tenant, initiator, peer)
    }

    pub(crate) fn is_of(&self, session: &SessionInfo) -> bool {
        let (tenant, peer) = (session.tenant.as_deref(), session.peer.ip());
        !session.discovery && self.is(tenant, &session.initiator, peer)
    }
}

/// The initiators that were refused recently, the latest at the end.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<Vec<FailingLogin>>);

impl Refusals {
    pub(crate) fn note(&self, refused: &RefusedLogin<'_>, now: Instant) {
        let is_normal = |target: &&str| *target != nvme::fabrics::DISCOVERY_NQN;
        let (Some(initiator), Some(_)) = (refused.initiator, refused.target.filter(is_normal))
        else {
            return;
        };
        let (mut all, peer) = (self.0.lock(), refused.peer.ip());
        all.retain(|it| now < it.last + REMEMBERED);
        let known = all
            .iter()
            .position(|it| it.is(refused.tenant, initiator, peer));
        let count = known.map_or(0, |at| all.remove(at).count);
        if all.len() == INITIATORS_MAX {
            all.remove(0);
        }
        all.push(FailingLogin {
            tenant: refused.tenant.map(str::to_owned),
            initiator: initiator.to_owned(),
            peer,
            reason: refused.reason.to_owned(),
            count: count.saturating_add(1),
            last: now,
        });
    }

    /// Forgets the refusals of an initiator that has now logged in.
    pub(crate) fn forget(&self, session: &SessionInfo) {
        self.0.lock().retain(|it| !it.is_of(session));
    }

    pub(crate) fn failing(&self, now: Instant) -> Vec<FailingLogin> {
        let mut all = self.0.lock().clone();
        all.retain(|it| it.count >= REPEATED && now < it.last + REMEMBERED);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_and_recent_refusals_count_and_strangers_take_little_room() {
        let (refusals, now) = (Refusals::default(), Instant::now());
        let refuse = |initiator: &str, target| {
            let address = ([192, 0, 2, 1], 3260).into();
            let refused = RefusedLogin {
                initiator: Some(initiator),
                target,
                tenant: None,
                peer: address,
                portal: address,
                reason: "no",
            };
            refusals.note(&refused, now);
        };
        for failing in [0, 0, 1] {
            refuse("iqn.x:a", Some("iqn.x:t"));
            refuse("iqn.x:discovers", None);
            assert_eq!(refusals.failing(now).len(), failing);
        }
        assert_eq!(refusals.failing(now + REMEMBERED), []);
        (0..1000).for_each(|it| refuse(&format!("iqn.x:{it}"), Some("iqn.x:t")));
        assert_eq!(refusals.0.lock().len(), INITIATORS_MAX);
    }
}
