//! Tenants. The crate [`tenants`] does the work.

use api::failure::{Code, Failure};
use api::names::tenant;

use super::{BackupOps, Operations};

api::handles! { Operations (self, operator, sink):
    TenantCreate(new) => self.shared().and_then(|_pool| self.tenants.create(&new, operator)),
    TenantSet(set) => self.shared().and_then(|_pool| self.tenants.set(set, operator)),
    TenantList {} => Ok(self.tenants.list()),
    TenantShow { name } => self.tenants.show(&name),
    TenantDelete { name } => self.backups.tenant_delete(&name, operator),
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

impl BackupOps {
    pub(super) fn tenant_delete(
        &self,
        name: &str,
        operator: &api::events::Operator,
    ) -> Result<(), Failure> {
        // First, so that a later tenant of this name finds none.
        if self.tenants.show(name)?.volumes == 0 {
            self.schedules.remove_schedules_of(name)?;
        }
        self.shared()
            .and_then(|_pool| self.tenants.delete(name, operator))
    }
}

impl Operations {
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
}
