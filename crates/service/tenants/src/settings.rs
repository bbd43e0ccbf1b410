//! Creating, changing and deleting tenants.

use api::commands::{TenantCreate, TenantSet};
use api::events::{Operator, ServiceEvent};
use api::failure::Failure;
use api::model::Tenant;
use api::names::{self, tenant_name};
use ipnet::IpNet;
use volume_manager::HumanSize;
use volume_manager::config::{Limits, TenantRecord};
use volume_manager::pool::tenants;

use crate::Tenants;
use crate::rules::copies_min;

const VOLUMES_DEFAULT: u32 = 256;
const SESSIONS_DEFAULT: u32 = 256;
const NETWORKS_MAX: usize = 64;

/// Networks in their normal form. A single address is a network too.
pub(crate) fn networks(texts: &[String]) -> Result<Vec<String>, Failure> {
    if texts.len() > NETWORKS_MAX {
        return Err(Failure::usage(format!(
            "a tenant has at most {NETWORKS_MAX} networks"
        )));
    }
    let normal = |text: &String| {
        let network = text.trim().parse().or_else(|_| {
            text.trim()
                .parse::<std::net::IpAddr>()
                .map(|address| IpNet::from(address.to_canonical()))
        });
        network
            .map(|network: IpNet| network.trunc().to_string())
            .map_err(|_| {
                Failure::usage(format!(
                    "{text:?} is not an address or a network like 10.7.0.0/24"
                ))
            })
    };
    texts.iter().map(normal).collect()
}

/// Validates the settings of a new tenant, and builds its record.
pub(crate) fn new_record(new: &TenantCreate) -> Result<TenantRecord, Failure> {
    tenant_name(&new.name).map_err(Failure::usage)?;
    Ok(TenantRecord {
        quota_bytes: new.quota_bytes,
        volumes_max: new.volumes_max.unwrap_or(VOLUMES_DEFAULT),
        sessions_max: new.sessions_max.unwrap_or(SESSIONS_DEFAULT),
        limits: Limits {
            iops: api::limits::iops(new.iops)?.flatten(),
            bytes_per_second: api::limits::rate(new.rate_bytes_per_second)?.flatten(),
        },
        from: networks(&new.from)?,
        next_lun: 0,
        is_suspended: new.suspended,
        on: new.on.clone(),
        copies_min: new.copies_min.map(copies_min).transpose()?.flatten(),
    })
}

fn in_words(tenant: &Tenant) -> String {
    let from = if tenant.from.is_empty() {
        String::new()
    } else {
        format!(", from {}", tenant.from.join(" "))
    };
    // This text goes into an event that the tenant can read too, and tenants must not learn the names of devices.
    let rules = [
        tenant
            .copies_min
            .map(|copies| format!(", at least {copies} copies")),
        (!tenant.on.is_empty()).then(|| ", on chosen disks".to_owned()),
        tenant.suspended.then(|| ", suspended".to_owned()),
    ];
    let rules = String::from_iter(rules.into_iter().flatten());
    format!(
        "quota {}, {} volumes, {} sessions, limits {}{from}{rules}",
        HumanSize(tenant.quota_bytes),
        tenant.volumes_max,
        tenant.sessions_max,
        api::limits::in_words(tenant.iops, tenant.rate_bytes_per_second)
    )
}

impl Tenants {
    /// Creates a tenant.
    ///
    /// # Errors
    /// A setting is wrong, the name is taken, or the pool cannot store it.
    pub fn create(&self, new: &TenantCreate, by: &Operator) -> Result<Tenant, Failure> {
        let (name, record) = (new.name.clone(), new_record(new)?);
        if record.has_rules() {
            self.check_rules(&record.on, record.copies_min)?;
        }
        for provider in [&self.parts.target.config().name, self.parts.service.nqn()] {
            names::initiator_name(&names::tenant::target(provider, Some(&name))).map_err(
                |why| {
                    Failure::usage(format!(
                        "the name of the tenant's target would not be valid: {why}"
                    ))
                },
            )?;
        }
        self.change(|| {
            self.on_pool(async move |pool| tenants::create(pool, &name, &record).await)
        })?;
        let tenant = self.show(&new.name)?;
        self.record(ServiceEvent::TenantCreated {
            tenant: new.name.clone(),
            settings: in_words(&tenant),
            by: by.clone(),
        });
        Ok(tenant)
    }

    /// Changes a tenant.
    ///
    /// # Errors
    /// A setting is wrong, or the pool cannot store it.
    pub fn set(&self, set: TenantSet, by: &Operator) -> Result<Tenant, Failure> {
        if set.on.is_some() || set.copies_min.is_some() {
            let old = self.get(&set.name)?.record;
            let copies = set.copies_min.map(copies_min).transpose()?;
            self.check_rules(
                set.on.as_ref().unwrap_or(&old.on),
                copies.unwrap_or(old.copies_min),
            )?;
        }
        self.store_settings(set, by)
    }

    /// Like [`Tenants::set`], but does not check the rules against the pool's devices.
    pub(crate) fn store_settings(&self, set: TenantSet, by: &Operator) -> Result<Tenant, Failure> {
        let copies = set.copies_min.map(copies_min).transpose()?;
        let (iops, rate) = (
            api::limits::iops(set.iops)?,
            api::limits::rate(set.rate_bytes_per_second)?,
        );
        let (name, from) = (
            set.name.clone(),
            set.from.as_deref().map(networks).transpose()?,
        );
        let is_resumed = set.suspended == Some(false) && self.get(&name)?.record.is_suspended;
        let change = move |record: &mut TenantRecord| {
            record.quota_bytes = set.quota_bytes.unwrap_or(record.quota_bytes);
            record.volumes_max = set.volumes_max.unwrap_or(record.volumes_max);
            record.sessions_max = set.sessions_max.unwrap_or(record.sessions_max);
            record.limits.iops = iops.unwrap_or(record.limits.iops);
            record.limits.bytes_per_second = rate.unwrap_or(record.limits.bytes_per_second);
            record.from = from.unwrap_or_else(|| record.from.clone());
            record.on = set.on.unwrap_or_else(|| record.on.clone());
            record.copies_min = copies.unwrap_or(record.copies_min);
            record.is_suspended = set.suspended.unwrap_or(record.is_suspended);
        };
        self.change(|| self.on_pool(async move |pool| tenants::change(pool, &name, change).await))?;
        let tenant = self.show(&set.name)?;
        self.record(ServiceEvent::TenantChanged {
            tenant: set.name,
            settings: in_words(&tenant) + if is_resumed { ", resumed" } else { "" },
            by: by.clone(),
        });
        Ok(tenant)
    }

    /// Deletes a tenant, and ends its sessions.
    ///
    /// # Errors
    /// It has volumes, or the pool cannot store the change.
    pub fn delete(&self, name: &str, by: &Operator) -> Result<(), Failure> {
        let owned = name.to_owned();
        self.change(|| self.on_pool(async move |pool| tenants::delete(pool, &owned).await))?;
        self.record(ServiceEvent::TenantDeleted {
            tenant: name.to_owned(),
            by: by.clone(),
        });
        Ok(())
    }
}
