//! Tenants: customers that share a pool, and learn nothing of each other.
//!
//! The *provider* is the operator of the whole pool. The pool stores each tenant, and enforces its quota. This crate puts the
//! stored tenants in force at the portals, the rate limiters, the tokens and the event log. It also has the [view] through which
//! a tenant uses the API.
//!
//! A tenant's volumes, domains and schedules are ordinary ones with the name `TENANT/NAME`. Three places keep tenants apart:
//!
//! - Each tenant has a `TargetNode` in `logical_unit`. A session belongs to one node, and finds LUNs, copy sources and the
//!   targets of resets only there.
//! - The view refuses every request and answer that it does not list.
//! - The pool checks the quota under its lock, before the commit that takes the space.
//!
//! A SCSI command waits for its rate limits before it passes the logical unit's gate, so a fence never waits for a throttled
//! command. A waiting command is also *set aside*: it counts neither in the command window nor in the connection's buffers. A
//! PREEMPT of the same session can therefore overtake it.
// The compiler's default recursion limit is barely enough for the pool's deeply nested futures.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

mod access;
mod backup;
mod findings;
mod rules;
mod settings;
pub mod view;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::events::{Event, ServiceEvent};
use api::failure::{Code, Failure};
use api::model;
use api::names::tenant;
use api::protocol::Request;
use disks::disk::Disk;
use disks::explain::explain;
use event_log::writer::EventLog;
use host::token::Tokens;
use logical_unit::Target;
use parking_lot::Mutex;
use portals::Service;
use uuid::Uuid;
use volume_manager::config::TenantRecord;
use volume_manager::pool::{documents, tenants};
use volume_manager::{Pool, PoolError};

use crate::access::Access;

/// The parts of the daemon that must know the tenants and their settings.
pub struct Parts {
    /// The control reactor, on which this crate runs its operations on the pool.
    pub control: reactor::Handle,
    /// The pool, which stores the tenants.
    pub pool: Arc<Pool<Disk>>,
    /// The SCSI target, which has a node for each tenant.
    pub target: Arc<Target<Disk>>,
    /// The portals' service, which admits the tenants' initiators.
    pub service: Arc<Service<Disk>>,
    /// The API tokens, which admit the tenants' clients.
    pub tokens: Arc<Tokens>,
    /// The event log, which keeps a separate log for each tenant.
    pub log: EventLog,
    /// The I/O history of all volumes, including those of tenants.
    pub history: Arc<monitoring::history::History>,
}

/// A tenant as the pool stores it.
#[derive(Clone, Debug, PartialEq)]
struct Stored {
    uuid: Uuid,
    record: TenantRecord,
    access: Arc<Access>,
}

impl Stored {
    /// The tenant's login settings, in the form that the portals use.
    fn at_portals(&self, name: &str) -> portals::Tenant {
        let accounts = credentials::accounts_in_force(None, self.access.chap.iter());
        // The networks were validated before they were stored, so none is skipped here.
        let from = self.record.from.iter().filter_map(|it| it.parse().ok());
        let (id, sessions_max) = (self.uuid.as_u128(), self.record.sessions_max as usize);
        let mut tenant = portals::Tenant::new(name, id, accounts, from.collect(), sessions_max);
        tenant.is_suspended = self.record.is_suspended;
        tenant
    }
}

/// The tenants of the pool. Its functions block, and must not be called on a reactor.
pub struct Tenants {
    parts: Parts,
    /// The tenants in force, by name. `None` until a pool has been read, and while the daemon has no pool.
    in_force: Mutex<Option<Arc<BTreeMap<String, Stored>>>>,
    /// Held from the start of a change to the pool until the result is in force.
    changing: Mutex<()>,
    /// When each problem in a tenant's health was first seen.
    problems: Mutex<BTreeMap<String, BTreeMap<String, jiff::Timestamp>>>,
    /// The feed of changes behind the command `overview`, by tenant UUID. Only tenants that have sent that command have one.
    feeds: Mutex<BTreeMap<Uuid, Arc<Mutex<view::TenantFeed>>>>,
    granted: Mutex<findings::GrantedVolumes>,
}

impl Tenants {
    /// Creates an empty set of tenants. [`Tenants::follow`] reads them from the pool.
    pub fn new(parts: Parts) -> Self {
        Self {
            granted: Mutex::new(findings::GrantedVolumes::new(&parts.pool)),
            parts,
            in_force: Mutex::default(),
            changing: Mutex::default(),
            problems: Mutex::default(),
            feeds: Mutex::default(),
        }
    }

    fn on_pool<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Pool<Disk>) -> Result<T, PoolError> + Send + 'static,
    ) -> Result<T, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        let done = disks::on_reactor::on_reactor(&self.parts.control, move || async move {
            work(&pool).await
        })?;
        done.map_err(|error| explain(&error))
    }

    /// Reads the tenants from the pool, and applies their settings. The daemon calls this regularly, because a commit that was
    /// reported as failed may still have taken effect.
    ///
    /// # Errors
    /// The tenants cannot be read. The previous tenants then stay in force.
    pub fn follow(&self) -> Result<(), Failure> {
        self.change(|| Ok(()))
    }

    /// Runs `work`, which changes the pool. Then puts the pool's tenants in force, even if `work` has failed.
    fn change<T>(&self, work: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
        let _changing = self.changing.lock();
        let result = work();
        let followed = self.read().map(|stored| self.put_in_force(stored));
        result.and_then(|value| followed.map(|()| value))
    }

    /// Reads the tenants from the pool. `None` if the daemon has no pool.
    fn read(&self) -> Result<Option<BTreeMap<String, Stored>>, Failure> {
        let (has_pool, tenants, documents) = self.on_pool(async |pool| {
            Ok((
                pool.uuid().await.is_some(),
                tenants::list(pool).await?,
                documents::list(pool, access::KIND.kind).await,
            ))
        })?;
        let documents: BTreeMap<_, _> = documents
            .iter()
            .map(|document| (tenant::of(&document.name), document))
            .collect();
        let stored = tenants.into_iter().map(|(name, (uuid, record))| {
            let access = documents
                .get(&Some(&*name))
                .map_or_else(|| Ok(Access::default()), |it| Access::decode(&name, it))?;
            // Ignore `next_lun`: it changes with each new volume, and only the pool uses it.
            let record = TenantRecord {
                next_lun: 0,
                ..record
            };
            Ok((
                name,
                Stored {
                    uuid,
                    record,
                    access: Arc::new(access),
                },
            ))
        });
        has_pool.then(|| stored.collect()).transpose()
    }

    fn put_in_force(&self, stored: Option<BTreeMap<String, Stored>>) {
        let stored = stored.map(Arc::new);
        let before = std::mem::replace(&mut *self.in_force.lock(), stored.clone());
        if before == stored {
            return;
        }
        let (
            Parts {
                target,
                service,
                tokens,
                log,
                ..
            },
            all,
        ) = (&self.parts, self.all());
        let mut at_portals = BTreeMap::new();
        for (name, stored @ Stored { uuid, record, .. }) in all.iter() {
            target.node(Some(name)).limiter.set(record.limits);
            if before
                .as_ref()
                .and_then(|before| before.get(name))
                .is_none_or(|old| old.uuid != *uuid)
            {
                target.node(Some(name)).limiter.forget_waits();
            }
            at_portals.insert(name.clone(), stored.at_portals(name));
        }
        // Without a pool, leave the tenants' logs alone, so that they are still there if the exported pool is imported again.
        if stored.is_some() {
            log.set_tenants(
                all.iter()
                    .map(|(name, it)| (name.clone(), it.uuid.to_string()))
                    .collect(),
            );
        }
        service.set_tenants(at_portals);
        // While there are tenants, local clients need a token too. Keep that rule after the pool is exported, because the event
        // log still names the pool's tenants.
        let had_tenants = stored.is_none() && tokens.has_tenants();
        tokens.set_of_tenants((had_tenants || !all.is_empty()).then(|| {
            all.values()
                .flat_map(|it| it.access.tokens.clone())
                .collect()
        }));
        self.problems
            .lock()
            .retain(|name, _| all.contains_key(name));
        self.feeds
            .lock()
            .retain(|uuid, _| all.values().any(|it| it.uuid == *uuid));
    }

    fn all(&self) -> Arc<BTreeMap<String, Stored>> {
        self.in_force.lock().clone().unwrap_or_default()
    }

    /// The UUID of a tenant.
    ///
    /// # Errors
    /// There is no such tenant.
    pub fn uuid(&self, name: &str) -> Result<String, Failure> {
        self.get(name).map(|tenant| tenant.uuid.to_string())
    }

    fn get(&self, name: &str) -> Result<Stored, Failure> {
        self.all().get(name).cloned().ok_or_else(|| {
            explain(&PoolError::NoSuchTenant {
                name: name.to_owned(),
            })
        })
    }

    /// Checks that tenants may still add to the pool's configuration. The remaining room is reserved for fences and repairs.
    ///
    /// # Errors
    /// The pool's configuration is half full.
    pub fn check_room(&self) -> Result<(), Failure> {
        match self.on_pool(async |pool| Ok(tenants::has_room(pool).await))? {
            true => Ok(()),
            false => Err(Failure::refused("tenants cannot add anything, because the pool's configuration is half full")
                .with_code(Code::NoSpace)
                .advise("delete volumes, snapshots, grants or labels; the smallest device limits the size of the configuration")),
        }
    }

    /// Checks that a tenant may use a new idempotency key. Each key is stored in the pool's configuration, and must not use up
    /// the room that is kept there for fences and repairs.
    ///
    /// # Errors
    /// The pool's configuration is three quarters full.
    pub fn check_room_for_key(&self) -> Result<(), Failure> {
        match self.on_pool(async |pool| Ok(tenants::has_room_for_keys(pool).await))? {
            true => Ok(()),
            false => Err(Failure::refused("tenants cannot use new idempotency keys, because the pool's configuration is nearly full")
                .with_code(Code::NoSpace)
                .advise("send the request without a key, or ask the provider to delete volumes or snapshots")),
        }
    }

    /// Whether the pool has no tenant.
    pub fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    /// All tenants, sorted by name.
    pub fn list(&self) -> Vec<model::Tenant> {
        let all = self.all();
        let usage = if all.is_empty() {
            BTreeMap::new()
        } else {
            tenants::usage(&self.parts.pool)
        };
        all.iter()
            .map(|(name, stored)| self.describe(name, stored, usage.get(name)))
            .collect()
    }

    /// One tenant.
    ///
    /// # Errors
    /// It does not exist.
    pub fn show(&self, name: &str) -> Result<model::Tenant, Failure> {
        Ok(self.describe(
            name,
            &self.get(name)?,
            Some(&tenants::usage_of(&self.parts.pool, name)),
        ))
    }

    fn describe(
        &self,
        name: &str,
        Stored {
            uuid,
            record,
            access,
        }: &Stored,
        usage: Option<&volume_manager::pool::TenantUsage>,
    ) -> model::Tenant {
        let (node, usage) = (
            self.parts.target.node(Some(name)),
            usage.copied().unwrap_or_default(),
        );
        model::Tenant {
            name: name.to_owned(),
            uuid: uuid.to_string(),
            target: node.name(),
            nqn: tenant::target(self.parts.service.nqn(), Some(name)),
            quota_bytes: record.quota_bytes,
            used_bytes: usage.bytes,
            volumes: usage.volumes,
            volumes_max: record.volumes_max,
            sessions: u32::try_from(self.parts.service.connections_of(name)).unwrap_or(u32::MAX),
            sessions_max: record.sessions_max,
            iops: record.limits.iops.map(Into::into),
            rate_bytes_per_second: record.limits.bytes_per_second.map(Into::into),
            limited_ms: u64::try_from(node.limiter.waited().as_millis()).unwrap_or(u64::MAX),
            from: record.from.clone(),
            chap_accounts: access.chap.len(),
            suspended: record.is_suspended,
            on: record.on.clone(),
            copies_min: record.copies_min,
        }
    }

    /// The login settings that the tenant `name` would have after `request`. Nothing is changed.
    ///
    /// # Errors
    /// The request would fail.
    pub fn logins_after(&self, name: &str, request: &Request) -> Result<portals::Tenant, Failure> {
        let mut stored = self.get(name)?;
        let (record, access) = (&mut stored.record, Arc::make_mut(&mut stored.access));
        match request {
            Request::ChapAdd(add) => access.add_accounts(add.accounts.clone(), add.replace)?,
            Request::ChapRemove(remove) => access.chap.retain(|it| it.user != remove.user),
            Request::TenantSet(set) => {
                record.is_suspended = set.suspended.unwrap_or(record.is_suspended);
                if let Some(from) = &set.from {
                    record.from = settings::networks(from)?;
                }
            }
            _ => {}
        }
        Ok(stored.at_portals(name))
    }

    /// Whether an initiator of the tenant may need a CHAP account to log in. That is so if the tenant has accounts, or has no
    /// network from which logins without CHAP are allowed.
    pub fn has_accounts(&self, name: &str) -> bool {
        self.all()
            .get(name)
            .is_some_and(|it| !it.access.chap.is_empty() || it.record.from.is_empty())
    }

    fn record(&self, event: ServiceEvent) {
        self.parts.log.record(Event::Service(event));
    }
}
