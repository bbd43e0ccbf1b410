//! Tenants. The crate [`tenants`] does the work.

use std::sync::Arc;

use api::events::{Event, Operator, ServiceEvent};
use api::failure::{Code, Failure};
use api::names::{Grantee, object_name, tenant};
use disks::disk::Disk;
use monitoring::job_endings::Endings;
use portals::Service;
use tenants::Tenants;
use volume_manager::Pool;

use super::Operations;
use super::access::AccessOps;
use super::replica::ReplicaOps;
use super::schedule::ScheduleOps;
use super::volume::VolumeOps;
use crate::audit::Audit;
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::lookup;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

api::handles! { Operations (self, operator, sink):
    TenantCreate(new) => self.locks.shared().and_then(|_pool| self.tenants.create(&new, operator)),
    TenantSet(set) => self.locks.shared().and_then(|_pool| self.tenants.set(set, operator)),
    TenantAssign { name, volume, new_name } => self.tenancy.tenant_assign(&name, &volume, new_name.as_deref(), operator),
    TenantList {} => Ok(self.tenants.list()),
    TenantShow { name } => self.tenants.show(&name),
    TenantDelete { name } => self.tenancy.tenant_delete(&name, operator),
    AsTenant { tenant, request } => self.tenants.carry_out(self, &tenant, *request, operator, sink),
}

/// Fails unless the two named objects belong to the same tenant, or both belong to no tenant.
pub(super) fn check_same_owner(one: &str, other: &str) -> Result<(), Failure> {
    match tenant::of(one) == tenant::of(other) {
        true => Ok(()),
        false => Err(Failure::usage(format!(
            "{one} and {other} do not belong to the same tenant"
        ))),
    }
}

/// The commands that delete a tenant, and that assign an existing volume to a tenant.
pub(crate) struct TenantOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    tenants: Arc<Tenants>,
    endings: Arc<Endings>,
    access: Arc<AccessOps>,
    volumes: Arc<VolumeOps>,
    replicas: Arc<ReplicaOps>,
    schedules: Arc<ScheduleOps>,
}

impl TenantOps {
    pub(super) fn new(
        context: &Context,
        access: &Arc<AccessOps>,
        volumes: &Arc<VolumeOps>,
        replicas: &Arc<ReplicaOps>,
        schedules: &Arc<ScheduleOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            tenants: Arc::clone(&context.tenants),
            endings: Arc::clone(&context.endings),
            access: Arc::clone(access),
            volumes: Arc::clone(volumes),
            replicas: Arc::clone(replicas),
            schedules: Arc::clone(schedules),
        })
    }

    pub(super) fn tenant_delete(&self, name: &str, operator: &Operator) -> Result<(), Failure> {
        // Remove the schedules first, so that a later tenant with this name cannot inherit them.
        if self.tenants.show(name)?.volumes == 0 {
            self.schedules.remove_schedules_of(name)?;
        }
        self.locks
            .shared()
            .and_then(|_pool| self.tenants.delete(name, operator))
    }

    /// Refuses to assign a volume to a tenant if an initiator uses it, or if a fence domain, a replica group or a snapshot
    /// schedule refers to it.
    fn check_unattached(&self, name: &str) -> Result<(), Failure> {
        let in_use = |what: String, advice: String| {
            Err(Failure::refused(format!("volume {name} {what}"))
                .with_code(Code::InUse)
                .advise(advice))
        };
        let volume = lookup::volume(&self.pool, name)?;
        let record = volume.record();
        self.volumes.of_no_domain(&volume)?;
        let mut schedules = self.schedules.schedule_list()?.into_iter();
        if let Some(group) = self.replicas.group_with(&record) {
            in_use(
                format!("is in replica group {group}, and a tenant's volume cannot be replicated"),
                "take it out of the group, or remove the group".to_owned(),
            )
        } else if let Some(schedule) =
            schedules.find(|it| it.matching.is_none() && it.volumes.iter().any(|it| it == name))
        {
            in_use(
                format!("is in the schedule {}", schedule.name),
                "remove that schedule, and set one in the tenant afterwards".to_owned(),
            )
        } else if let Some(domain) = record
            .grants
            .keys()
            .find(|it| Grantee::parse(it).domain().is_some())
        {
            in_use(
                format!("has a grant to {domain}"),
                format!(
                    "remove it: {}",
                    advice::command!("grant {} {} --remove", name, domain)
                ),
            )
        } else if let Some(user) = self.access.who_uses(&volume).disks.first() {
            let advice = format!(
                "unmount it there, and log out or revoke the access: {}",
                advice::command!("grant {} {} none", name, user)
            );
            in_use(format!("is a disk of {user}"), advice)
        } else {
            Ok(())
        }
    }

    fn tenant_assign(
        &self,
        tenant: &str,
        old: &str,
        new_name: Option<&str>,
        operator: &Operator,
    ) -> Result<api::model::Volume, Failure> {
        self.tenants.show(tenant)?;
        let short =
            object_name(new_name.unwrap_or(tenant::split(old).1)).map_err(Failure::usage)?;
        let new = tenant::join(Some(tenant), &short);
        let _changing = self.locks.change_volumes([old, &new])?;
        let held = self.serving.hold_named(old)?;
        let (pool, name, owner) = (Arc::clone(&self.pool), old.to_owned(), tenant.to_owned());
        self.threads
            .run(move || async move {
                volume_manager::pool::tenants::check_assignable(&pool, &name, &owner).await
            })?
            .map_err(|error| explain(&error))?;
        self.check_unattached(old)?;
        // Block guest I/O and check again, because a guest may have begun to use the volume since the first check.
        let closed = held.volume().close_data();
        self.check_unattached(old)?;
        held.withdraw()?;
        drop(closed);
        // Keep the volume's old LUN from being reused while the current sessions without a tenant last. That LUN becomes free
        // when the tenant deletes the volume. A guest whose access was revoked may still have a block device for the LUN, and
        // would mistake a new volume there for the old one.
        let sessions = self
            .service
            .sessions()
            .into_iter()
            .filter(|it| it.tenant.is_none() && !it.discovery);
        self.volumes.held_luns.hold(
            (None, held.volume().lun()),
            sessions.map(|it| it.id).collect(),
        );
        let (pool, names, luns_held) = (
            Arc::clone(&self.pool),
            [old.to_owned(), new.clone()],
            self.volumes.luns_held(&new),
        );
        let assigned = self.threads.run(move || async move {
            volume_manager::pool::tenants::assign(&pool, &names[0], &names[1], &luns_held).await
        })?;
        let served = held.bring_in_line();
        assigned.map_err(|error| explain(&error))?;
        self.endings.renamed(old, &new);
        let log = self.audit.log();
        log.record(Event::VolumeRenamed {
            volume: old.to_owned(),
            name: new.clone(),
            by: operator.clone(),
        });
        log.record(Event::Service(ServiceEvent::TenantChanged {
            tenant: tenant.to_owned(),
            settings: format!("it got the volume {short}"),
            by: operator.clone(),
        }));
        served.map_err(|failure| failure.about(&format!("volume {new} is not served yet")))?;
        self.volumes.volume_show(&new)
    }
}
