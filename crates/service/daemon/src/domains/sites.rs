//! A domain that arrives from another site, or leaves for it. Its volumes have no logical units meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fencing::Domain;

use super::{Domains, Running, policy};

impl Domains {
    /// Adds a domain that may have fenced members, and starts it. Its volumes come up with those fences.
    pub async fn take_in(self: &Arc<Self>, running: Arc<Running>) {
        let domain = running.domain();
        self.recall_fencers(&domain);
        self.table
            .write()
            .insert(running.uuid, Arc::clone(&running));
        self.target.refuse(running.refused());
        for volume in super::volumes::volumes(self, &domain) {
            // The volume is not served, so there is nothing to fence.
            let _ = self
                .target
                .set_policy(volume.uuid(), || self.policy(&volume))
                .await;
        }
        // The members get what is granted to the domain on other volumes.
        self.follow(&domain, &domain).await;
        if let Some(service) = self.service.get() {
            service.cut(running.refused()).await;
        }
        self.spawn(running);
    }

    /// Forgets the fences and the access of a domain that was stopped and removed.
    pub async fn let_go(&self, domain: &Domain) {
        let nobody = Domain {
            volumes: BTreeSet::new(),
            members: BTreeMap::new(),
            ..domain.clone()
        };
        self.follow(domain, &nobody).await;
        for volume in super::volumes::volumes(self, domain) {
            // The volume is not served, so nobody has to be waited for.
            let _ = self.target.forget_policy(volume.uuid()).await;
        }
        for name in domain.members.keys() {
            let initiators = policy::full_names(domain, &policy::names_to_fence(domain, name));
            self.target.restore(&initiators);
            self.audit.fencers.forget(&initiators);
        }
    }
}
