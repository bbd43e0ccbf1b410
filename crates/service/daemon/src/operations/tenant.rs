//! Tenants. The crate [`tenants`] does the work.

use api::failure::{Code, Failure};
use api::health::Level;
use api::names::tenant;
use monitoring::health::Finding;
use volume_manager::Access;

use super::Operations;

api::handles! { Operations (self, operator, sink):
    TenantCreate(new) => self.shared().and_then(|_pool| self.tenants.create(&new, operator)),
    TenantSet(set) => self.shared().and_then(|_pool| self.tenants.set(set, operator)),
    TenantList {} => Ok(self.tenants.list()),
    TenantShow { name } => self.tenants.show(&name),
    TenantDelete { name } => self.tenant_delete(&name, operator),
    AsTenant { tenant, request } => self.tenants.carry_out(self, &tenant, *request, operator, sink),
}

/// Refuses to connect what different tenants own.
pub(super) fn check_same_owner(one: &str, other: &str) -> Result<(), Failure> {
    match tenant::of(one) == tenant::of(other) {
        true => Ok(()),
        false => Err(Failure::usage(format!(
            "{one} and {other} do not belong to the same tenant"
        ))),
    }
}

impl Operations {
    pub(super) fn tenant_delete(
        &self,
        name: &str,
        operator: &api::events::Operator,
    ) -> Result<(), Failure> {
        // First, so that a later tenant of this name finds none.
        if self.tenants.show(name)?.volumes == 0 {
            self.remove_schedules_of(name)?;
        }
        self.shared()
            .and_then(|_pool| self.tenants.delete(name, operator))
    }

    /// A standby does not know of the tenants, and so passes on what a local program asks without a token.
    pub(super) fn check_anonymous(&self, operator: &api::events::Operator) -> Result<(), Failure> {
        let is_anonymous =
            matches!(operator, api::events::Operator::Token { token, .. } if token == "none");
        match is_anonymous
            && !self.tenants.is_empty()
            && !self.credentials.tokens.has("none", |_| true)
        {
            true => {
                Err(Failure::refused("this request requires a token").with_code(Code::NotPermitted))
            }
            false => Ok(()),
        }
    }

    /// A tenant can claim the name of any initiator, so the provider's own volumes need CHAP.
    pub(super) fn open_to_tenants(&self) -> Option<Finding> {
        if self.tenants.is_empty() || self.credentials.chap().is_some() {
            return None;
        }
        let records = self
            .target
            .node(None)
            .logical_units()
            .into_iter()
            .map(|unit| unit.volume().record());
        let mut granted = records.filter(|it| {
            it.grants
                .values()
                .chain(it.prefix_grants.values())
                .any(|access| *access != Access::None)
        });
        let what = format!(
            "a tenant could use volume {} by claiming an initiator's name, because the provider's target requires no CHAP",
            granted.next()?.name
        );
        Some(
            Finding::new("open-to-tenants", "", Level::Warning, what).advise(
                "add accounts with 'ringfence chap add', or create such volumes in a tenant",
            ),
        )
    }
}
