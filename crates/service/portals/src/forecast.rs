//! Predicts whether the current sessions could log in again, at another server or after a change of the login settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use block::BlockDevice;
use host::chap_file::Accounts;
use ipnet::IpNet;
use iscsi::target::{Config, Obstacle};
use nvme::auth::{Account, Refusal};

use crate::nvme_portal::{NO_ACCOUNT, check_keep_alive};
use crate::tenants::{Tenants, hosts_of};
use crate::{Presented, Service, SessionInfo, Tenant};

/// The settings that decide which logins a server accepts.
#[derive(Clone, Debug)]
pub struct LoginRules {
    /// The provider's CHAP accounts; `None` lets every initiator in.
    pub accounts: Option<Accounts>,
    /// `--no-chap-from`.
    pub no_chap_from: Vec<IpNet>,
    /// `--nvme-keep-alive-max`.
    pub keep_alive_max_ms: u32,
    /// The name and the proposed settings of a tenant. They replace that tenant's current settings in the prediction.
    pub changed_tenant: Option<(String, Tenant)>,
}

impl<D: BlockDevice> Service<D> {
    /// The sessions that could not log in again under `rules`, each with the reason.
    pub fn locked_out(&self, rules: LoginRules) -> Vec<(SessionInfo, String)> {
        let mut tenants = self.tenants();
        if let Some((name, tenant)) = rules.changed_tenant {
            let mut all = tenants.by_name.clone();
            all.insert(name, tenant);
            tenants = Arc::new(Tenants::new(all));
        }
        let hosts = rules.accounts.as_ref().map(hosts_of);
        let config = Arc::new(Config {
            chap: rules.accounts.map(|it| it.iscsi),
            ..self.config.lock().clone()
        });
        let mut by_peer = BTreeMap::new();
        let mut rehearse = |session: &SessionInfo, presented: &Presented| {
            let (tenant, peer) = (session.tenant.as_deref(), session.peer.ip());
            if tenant.is_some_and(|it| tenants.by_name.get(it).is_none_or(|it| it.is_suspended)) {
                return Err("its tenant is suspended".to_owned());
            }
            match presented {
                Presented::Iscsi(request) => {
                    let (config, _) = by_peer.entry(peer).or_insert_with(|| {
                        self.for_peer(config.clone(), &rules.no_chap_from, tenants.clone(), peer)
                    });
                    request.rehearse(config).map_err(|it| it.to_string())
                }
                Presented::Nvme {
                    account,
                    keep_alive_ms,
                } => {
                    let host = &session.initiator;
                    let required = match (tenant, &hosts) {
                        (Some(tenant), _) => tenants.admit_host(tenant, host, peer)?,
                        (None, Some(hosts)) => Some(hosts.get(host).ok_or(NO_ACCOUNT)?),
                        (None, None) => None,
                    };
                    check_keep_alive(*keep_alive_ms, rules.keep_alive_max_ms)?;
                    check_secrets(session, account.as_ref(), required)
                }
            }
        };
        let refused = self.sessions().into_iter().filter_map(|session| {
            let why = rehearse(&session, session.presented.as_ref()?).err()?;
            Some((session, why))
        });
        refused.collect()
    }
}

/// Checks whether an NVMe host that authenticated with the account `proved` would also pass with the account `required`.
fn check_secrets(
    session: &SessionInfo,
    proved: Option<&Account>,
    required: Option<&Account>,
) -> Result<(), String> {
    let is_mutual = session.auth == api::model::SessionAuth::MutualChap;
    match (proved, required) {
        (_, None) => Ok(()),
        (None, Some(_)) => Err(Obstacle::Untested.to_string()),
        (Some(old), Some(new)) if old.host != new.host => Err(Refusal::WrongSecret.to_string()),
        (Some(old), Some(new)) if is_mutual && old.controller != new.controller => {
            Err(Refusal::ByHost.to_string())
        }
        (Some(_), Some(_)) => Ok(()),
    }
}
