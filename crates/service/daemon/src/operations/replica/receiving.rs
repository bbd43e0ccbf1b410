//! Answers the calls of other sites.

use std::sync::{Arc, Weak, mpsc};

use api::events::replica::ReplicaEvent;
use api::failure::Failure;
use links::Fingerprint;
use replication::{Caller, Frame, Reply, Request};
use sites::{Handler, Pairing};

use super::ReplicaOps;
use super::forecast::test_way_back;

struct Receiver(Weak<ReplicaOps>);

impl ReplicaOps {
    pub(super) fn follow_port(self: &Arc<Self>) {
        self.sites
            .follow_port(Some(Arc::new(Receiver(Arc::downgrade(self)))));
    }

    fn caller(&self, fingerprint: &Fingerprint) -> Option<Caller> {
        let known = self.sites.known()?;
        let (name, site) = known.directory.site_with(fingerprint)?;
        Some(Caller {
            site: name.clone(),
            quota_bytes: site.quota_bytes,
        })
    }
}

impl Handler for Receiver {
    fn pair(&self, fingerprint: &Fingerprint, pairing: &Pairing) -> Result<(), Failure> {
        let stopping = || Failure::refused("the daemon is stopping");
        let this = self.0.upgrade().ok_or_else(stopping)?;
        let has_replicas = |site: &str| {
            let is_its = |volume: &Arc<volume_manager::Volume<_>>| {
                volume
                    .record()
                    .replica
                    .as_ref()
                    .is_some_and(|it| it.site == site)
            };
            this.pool.volumes().iter().any(is_its)
                || this
                    .replicator
                    .groups()
                    .iter()
                    .any(|group| group.site == site)
        };
        let redeem = |directory: &mut sites::Directory| {
            directory.redeem(fingerprint, pairing, jiff::Timestamp::now(), has_replicas)
        };
        // First check the invitation on a copy in memory, so that an unauthenticated caller cannot make this server wait for the
        // pool.
        redeem(&mut this.sites.known().ok_or_else(stopping)?.directory.clone())?;
        let site = this.sites.edit(redeem)?;
        this.record_of_replica(ReplicaEvent::SitePaired {
            site,
            fingerprint: fingerprint.0.clone(),
        });
        this.retry_now();
        Ok(())
    }

    fn knows(&self, fingerprint: &Fingerprint) -> bool {
        self.0
            .upgrade()
            .is_some_and(|this| this.caller(fingerprint).is_some())
    }

    fn answer(
        &self,
        fingerprint: &Fingerprint,
        request: Request,
        frames: Vec<Frame>,
        wait: &mut dyn FnMut(mpsc::Receiver<Reply>) -> Option<Reply>,
    ) -> Option<Reply> {
        let this = self.0.upgrade()?;
        let (caller, replicator) = (this.caller(fingerprint)?, Arc::clone(&this.replicator));
        let _pool = match this.locks.shared() {
            Ok(pool) => pool,
            Err(failure) => return Some(Reply::Busy(failure.message)),
        };
        let way_back = match request.tests_way_back {
            true => Some((this.client("", &caller.site).ok()?, request.probe())),
            false => None,
        };
        let (report, replied) = mpsc::channel();
        drop(this.threads.background.spawn(move || async move {
            let mut reply = replicator.answer(&caller, request, frames).await;
            if let (Reply::Standing(_, lacks), Some((client, probe))) = (&mut reply, way_back) {
                lacks.extend(test_way_back(&client, &caller.site, probe).await);
            }
            report.send(reply)
        }));
        let reply = wait(replied);
        this.follow_late_answers();
        // Do not reply if this server has lost its lease, because its view of the group's role may be out of date.
        reply.filter(|_| cluster::active::still_serves(&this.pool).is_ok())
    }
}
