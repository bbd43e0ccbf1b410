//! What fence domains do to the target: set policies, fence on many volumes at once, and refuse logins.
//!
//! A domain's decision is durable before it arrives here. So a fence can publish and drain *while* the keys are being written.
//! It does so on all volumes at once, and their commits share each device's flushes. If a volume's keys cannot be committed,
//! that volume fails closed.
//!
//! The portals enforce the method `fabric`. They check a login when it arrives, and again once its session is visible. So either
//! the fence sees the session, or the session sees the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;

use block::BlockDevice;
use event_listener::{Event, listener};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::gate::Grant;
use crate::policy::{FenceDone, FenceError, UnitPolicy};
use crate::runtime::Arbiter;
use crate::scsi_target::Target;
use crate::unit::LogicalUnit;

/// Whom to fence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FenceOrder {
    /// Names of the initiators, in lower case.
    pub initiators: BTreeSet<String>,
    /// Names of the initiators that inherit the reservations they hold, in order of preference: on each volume the first
    /// that is registered there.
    pub heirs: Vec<String>,
    /// See [`UnitPolicy::scsi2_owners`]. An empty list leaves them unchanged.
    pub scsi2_owners: Vec<String>,
}

impl<D: BlockDevice> Target<D> {
    /// Replaces the policy of a volume, whether it is served or not, and applies the grants in its record. `fenced` and `heirs`
    /// are added to the old ones: only [`Target::unfence`] and [`Target::forget_policy`] remove entries. It returns when no
    /// initiator that lost access has I/O in flight. At startup, call it before [`Target::add_logical_unit`].
    ///
    /// `policy` is called while no other change can run, so of two concurrent calls the one with the newer facts wins. It must
    /// not block.
    ///
    /// # Errors
    /// As for [`Target::fence`], if an initiator is fenced. The policy is in force in any case.
    pub async fn set_policy(
        &self,
        volume: Uuid,
        policy: impl FnOnce() -> UnitPolicy,
    ) -> Result<FenceDone, FenceError> {
        self.follow(volume, |now| {
            let policy = policy();
            let fenced: BTreeSet<String> = now.fenced.union(&policy.fenced).cloned().collect();
            let heirs = preferred(&policy.heirs, &now.heirs);
            *now = UnitPolicy {
                fenced,
                heirs,
                ..policy
            };
        })
        .await
    }

    /// Removes the policy of a volume, including its fences.
    ///
    /// # Errors
    /// As for [`Target::unfence`].
    pub async fn forget_policy(&self, volume: Uuid) -> Result<FenceDone, FenceError> {
        let result = self.follow(volume, |now| *now = UnitPolicy::default());
        let result = result.await;
        let mut policies = self.policies.lock();
        if self.unit_of(volume).is_none() {
            policies.forget(volume);
        }
        result
    }

    /// Fences initiators on a volume. They lose their registrations and all access, their commands are aborted and drained, and
    /// an heir inherits their reservation. The decision must be durable already, because access ends before the keys are
    /// written. A repeated call does only what is left.
    ///
    /// # Errors
    /// [`FenceError`]. The fence is in force for new commands in any case.
    pub async fn fence(&self, volume: Uuid, order: &FenceOrder) -> Result<FenceDone, FenceError> {
        self.follow(volume, |now| {
            now.fenced.extend(order.initiators.iter().cloned());
            now.heirs = preferred(&order.heirs, &now.heirs);
            if !order.scsi2_owners.is_empty() {
                now.scsi2_owners = order.scsi2_owners.clone();
            }
        })
        .await
    }

    /// [`Target::fence`] on all of these volumes at once. The results are in the order of `volumes`.
    pub async fn fence_all(
        self: &Arc<Self>,
        volumes: &[Uuid],
        order: &FenceOrder,
    ) -> Vec<(Uuid, Result<FenceDone, FenceError>)> {
        let order = order.clone();
        let each = move |target: Arc<Self>, volume| {
            let order = order.clone();
            async move { target.fence(volume, &order).await }
        };
        self.everywhere(volumes, each).await
    }

    /// Unfences initiators on these volumes.
    ///
    /// Returns the errors of volumes on which the fences of other initiators are incomplete, as for [`Target::fence`].
    pub async fn unfence(
        self: &Arc<Self>,
        volumes: &[Uuid],
        initiators: &BTreeSet<String>,
    ) -> Vec<(Uuid, Result<FenceDone, FenceError>)> {
        let initiators = initiators.clone();
        let each = move |target: Arc<Self>, volume| {
            let initiators = initiators.clone();
            async move {
                let change = |now: &mut UnitPolicy| {
                    now.fenced.retain(|fenced| !initiators.contains(fenced));
                    if now.fenced.is_empty() {
                        now.heirs.clear();
                        now.scsi2_owners.clear();
                    }
                };
                target.follow(volume, change).await
            }
        };
        self.everywhere(volumes, each).await
    }

    /// Sets who decides the preempts of [`UnitPolicy::preempting_members`]. The first one stays.
    pub fn set_arbiter(&self, arbiter: Box<dyn Arbiter>) {
        let _ = self.shared.arbiter.set(arbiter);
    }

    /// The policy of a volume.
    pub fn policy(&self, volume: Uuid) -> Arc<UnitPolicy> {
        self.policies.lock().cell(volume).load_full()
    }

    /// Runs `each` for all volumes at once. Each has its own task, so that waking one does not poll the others.
    async fn everywhere<T: 'static, F: Future<Output = T> + 'static>(
        self: &Arc<Self>,
        volumes: &[Uuid],
        each: impl Fn(Arc<Self>, Uuid) -> F,
    ) -> Vec<(Uuid, T)> {
        let results: Arc<Mutex<Vec<Option<T>>>> = Arc::new(Mutex::new(Vec::new()));
        results.lock().resize_with(volumes.len(), || None);
        let ended = Arc::new(Event::new());
        for (index, volume) in volumes.iter().enumerate() {
            let future = each(self.clone(), *volume);
            let (results, ended) = (results.clone(), ended.clone());
            self.shared.runtime.spawn(Box::pin(async move {
                let result = future.await;
                results.lock()[index] = Some(result);
                ended.notify(usize::MAX);
            }));
        }
        loop {
            listener!(ended => one_more);
            if results.lock().iter().all(Option::is_some) {
                break;
            }
            one_more.await;
        }
        let results = std::mem::take(&mut *results.lock());
        let results = results.into_iter().flatten();
        volumes.iter().copied().zip(results).collect()
    }

    /// Changes the policy of a volume, and applies it to its logical unit.
    async fn follow(
        &self,
        volume: Uuid,
        change: impl FnOnce(&mut UnitPolicy),
    ) -> Result<FenceDone, FenceError> {
        let unit = {
            let mut policies = self.policies.lock();
            policies.update(volume, change);
            self.unit_of(volume)
        };
        let unit = match unit {
            Some(unit) => unit,
            None => {
                // The unit may be being removed, with I/O still in flight, or being added. Wait for that to end.
                let _changing = self.changing.lock().await;
                let unit = self.unit_of(volume);
                unit.ok_or_else(|| FenceError::NotServed("no logical unit has it".into()))?
            }
        };
        let node = self.node_of(&unit);
        let owners = self.policy(volume).scsi2_owners.clone();
        if !owners.is_empty() {
            for session in node.sessions() {
                if owners
                    .iter()
                    .any(|owner| **owner == *session.nexus().initiator.name)
                {
                    session.visible(unit.lun);
                }
            }
        }
        let was_unopened = unit.is_unopened();
        let refreshed = unit.refresh().await;
        node.tell_visibility(|nexus| {
            let visible = |grant| grant != Grant::None;
            visible(refreshed.before.grant(nexus)) != visible(refreshed.after.grant(nexus))
        });
        node.tell_hosts(unit.lun, |nexus| {
            refreshed.before.grant(nexus) != refreshed.after.grant(nexus)
        });
        if was_unopened && refreshed.after.policy.all_fenced().next().is_some() {
            // The fence is in force already. It is complete when the keys are read, and the fenced ones are removed durably.
            unit.open_first().await;
            return unit.refresh().await.fenced;
        }
        refreshed.fenced
    }

    /// The logical unit of a volume.
    pub(crate) fn unit_of(&self, volume: Uuid) -> Option<Arc<LogicalUnit<D>>> {
        let units = self.units.load();
        let mut units = units.values();
        units.find(|unit| unit.uuid == volume).cloned()
    }

    /// Refuses the logins of these initiators from now on, and says why. Existing sessions stay: the transport ends them. An
    /// initiator of a tenant is named `TENANT/NAME` here.
    pub fn refuse(&self, initiators: BTreeMap<String, String>) {
        for (initiator, why) in initiators {
            let (tenant, name) = iscsi_name::tenant::split(&initiator);
            self.node(tenant)
                .sessions
                .lock()
                .refused
                .insert(name.to_owned(), why);
        }
    }

    /// Ends [`Target::refuse`].
    pub fn restore(&self, initiators: &BTreeSet<String>) {
        for (tenant, name) in initiators
            .iter()
            .map(|initiator| iscsi_name::tenant::split(initiator))
        {
            self.node(tenant).sessions.lock().refused.remove(name);
        }
    }

    /// Like [`Target::refuse`], but replaces the whole list.
    pub fn refuse_only(&self, initiators: BTreeMap<String, String>) {
        self.refuse(initiators.clone());
        for node in self.nodes() {
            node.sessions.lock().refused.retain(|name, _| {
                initiators.contains_key(&iscsi_name::tenant::join(node.tenant(), name))
            });
        }
    }
}

/// `first`, followed by the other entries of `rest`.
fn preferred(first: &[String], rest: &[String]) -> Vec<String> {
    let mut all = first.to_vec();
    all.extend(rest.iter().filter(|name| !first.contains(name)).cloned());
    all
}
