//! Commands on tenants.

use crate::model;
use crate::protocol::command::commands;

commands! { $
    /// Creates a tenant.
    TenantCreate {
        /// Its name: up to 24 lower-case letters, digits and `-`.
        name: String,
        /// The most that all copies of its volumes and of their snapshots may take.
        quota_bytes: u64,
        /// How many volumes it may have. The default is 256.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volumes_max: Option<u32>,
        /// How many iSCSI sessions and NVMe queues it may have. The default is 256.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sessions_max: Option<u32>,
        /// The limit of commands per second, at least 10.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        iops: Option<u64>,
        /// The limit of bytes per second, at least 1 MB.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
        /// The networks from which its initiators need no CHAP account, like `10.7.0.0/24`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        from: Vec<String>,
        /// The devices for its new volumes. The default is any.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        on: Vec<String>,
        /// The least number of copies of its new volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        copies_min: Option<usize>,
        /// It begins suspended.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        suspended: bool,
    } -> model::Tenant,
    route: POST "/tenants", role: Admin, runs_on: Serving;

    /// Changes a tenant. Settings that are left out do not change. A lower limit takes nothing away that the tenant has.
    TenantSet {
        /// Its name.
        name: String,
        /// Its quota.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quota_bytes: Option<u64>,
        /// How many volumes it may have.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volumes_max: Option<u32>,
        /// How many iSCSI sessions and NVMe queues it may have.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sessions_max: Option<u32>,
        /// The limit of commands per second, at least 10. Zero removes it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        iops: Option<u64>,
        /// The limit of bytes per second, at least 1 MB. Zero removes it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
        /// The networks from which its initiators need no CHAP account. They replace the old ones.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<Vec<String>>,
        /// The devices for its new volumes. They replace the old ones, and an empty list allows any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        on: Option<Vec<String>>,
        /// The least number of copies of its new volumes. 1 removes the rule.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        copies_min: Option<usize>,
        /// True ends its sessions and refuses new ones, and its tokens can only read and take access away. Its data stays.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        suspended: Option<bool>,
    } -> model::Tenant,
    route: POST "/tenants/{name}/set", role: Admin, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            self.from.is_some() || self.suspended == Some(true)
        }
    };

    /// Gives a volume of the provider to a tenant, with its identity, snapshots, grants and keys. No data is copied. The volume
    /// leaves the provider's target, and gets a LUN in the tenant's.
    TenantAssign {
        /// The tenant.
        name: String,
        /// The volume. No initiator may have it as a disk.
        volume: String,
        /// Its name in the tenant. The default is the one that it has.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        new_name: Option<String>,
    } -> model::Volume,
    route: POST "/tenants/{name}/assign", role: Admin, runs_on: Serving;

    /// Lists the tenants. A tenant sees only itself.
    TenantList {} -> Vec<model::Tenant>,
    route: GET "/tenants", role: Read, runs_on: Serving;

    /// Shows one tenant.
    TenantShow {
        /// Its name.
        name: String,
    } -> model::Tenant,
    route: GET "/tenants/{name}", role: Read, runs_on: Serving;

    /// Deletes a tenant that has no volumes, with its tokens, CHAP accounts, schedules and events.
    TenantDelete {
        /// Its name.
        name: String,
    } -> (),
    route: DELETE "/tenants/{name}", role: Admin, runs_on: Serving;

    /// Carries a request out with the names, the rights and the view of a tenant. Over HTTP, the tenant is a header, or
    /// follows from the token. The role is that of the request inside.
    AsTenant {
        /// The tenant.
        tenant: String,
        /// The request.
        #[schemars(with = "serde_json::Value")]
        request: Box<super::Request>,
    } -> crate::protocol::Answer,
    role: Read, runs_on: Serving;
}

impl super::Request {
    /// The request itself, without an idempotency key and without a tenant.
    pub fn innermost(&self) -> &Self {
        match self.without_key() {
            Self::AsTenant(outer) => outer.request.innermost(),
            other => other,
        }
    }

    /// The tenant whose request this is.
    pub fn tenant(&self) -> Option<&str> {
        match self.without_key() {
            Self::AsTenant(outer) => Some(&outer.tenant),
            _ => None,
        }
    }

    /// The request of `tenant`, if there is one.
    #[must_use]
    pub fn as_tenant(self, tenant: Option<&str>) -> Self {
        match (tenant, self) {
            (None, request) => request,
            (Some(tenant), Self::AsTenant(same)) if same.tenant == tenant => same.into(),
            (Some(tenant), request) => AsTenant {
                tenant: tenant.to_owned(),
                request: Box::new(request),
            }
            .into(),
        }
    }
}
