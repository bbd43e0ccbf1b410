//! Who may log in to the target of a tenant. Anybody can claim an initiator's name, so a login must use an account of the tenant,
//! or come from one of the tenant's networks. A login to a tenant that does not exist gets the same answer as one that an
//! existing tenant refuses.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use host::chap_file::Accounts;
use ipnet::IpNet;
use iscsi::target::{Admission, ChapConfig, Config, LoginRequest};
use iscsi_name::tenant;
use nvme::auth::Account;

/// What the portals know of a tenant.
#[derive(Clone, Debug)]
pub struct Tenant {
    /// Distinguishes the tenant from an earlier tenant of the same name.
    pub(crate) id: u128,
    chap: Arc<ChapConfig>,
    hosts: HashMap<String, Account>,
    from: Vec<IpNet>,
    pub(crate) sessions_max: usize,
    /// A suspended tenant's sessions are ended, and its logins are refused.
    pub is_suspended: bool,
}

impl Tenant {
    /// Creates a tenant. Each of its iSCSI accounts also works under the name `TENANT/USER`, which is needed for discovery.
    pub fn new(
        name: &str,
        id: u128,
        mut accounts: Accounts,
        from: Vec<IpNet>,
        sessions_max: usize,
    ) -> Self {
        let users = &mut accounts.iscsi.initiators;
        users.extend(
            users
                .clone()
                .into_iter()
                .map(|(user, account)| (tenant::join(Some(name), &user), account)),
        );
        Self {
            id,
            hosts: hosts_of(&accounts),
            chap: Arc::new(accounts.iscsi),
            from,
            sessions_max,
            is_suspended: false,
        }
    }

    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        self.from
            .iter()
            .any(|network| network.contains(&peer.to_canonical()))
    }

    pub(crate) fn host(&self, nqn: &str) -> Option<&Account> {
        self.hosts.get(nqn)
    }
}

/// The accounts of NVMe hosts, by NQN.
pub(crate) fn hosts_of(accounts: &Accounts) -> HashMap<String, Account> {
    accounts
        .hosts
        .iter()
        .filter_map(|host| Some((host.user.clone(), host.of_host()?.ok()?)))
        .collect()
}

/// All tenants at one moment.
#[derive(Debug, Default)]
pub(crate) struct Tenants {
    pub(crate) by_name: BTreeMap<String, Tenant>,
    chap: Arc<HashMap<String, Arc<ChapConfig>>>,
}

impl Tenants {
    pub(crate) fn new(by_name: BTreeMap<String, Tenant>) -> Self {
        let chap = by_name
            .iter()
            .map(|(name, tenant)| (name.clone(), tenant.chap.clone()));
        Self {
            chap: Arc::new(chap.collect()),
            by_name,
        }
    }

    /// The account with which an NVMe host must authenticate to a tenant, if any. The error says why the host is refused.
    pub(crate) fn admit_host(
        &self,
        tenant: &str,
        nqn: &str,
        peer: IpAddr,
    ) -> Result<Option<&Account>, &'static str> {
        let tenant = self.by_name.get(tenant);
        let admitted = tenant.filter(|it| it.trusts(peer) || it.host(nqn).is_some());
        admitted
            .map(|it| it.host(nqn))
            .ok_or("the tenant has no account for this host, and does not admit its address")
    }

    /// Every network of every tenant, with the tenant's name.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (&String, &IpNet)> {
        let tenants = self.by_name.iter();
        tenants.flat_map(|(name, tenant)| tenant.from.iter().map(move |network| (name, network)))
    }

    /// The names of the tenants whose networks contain the address `peer`.
    pub(crate) fn at(&self, peer: IpAddr) -> impl Iterator<Item = &str> {
        self.by_name
            .iter()
            .filter(move |(_, tenant)| tenant.trusts(peer))
            .map(|(name, _)| name.as_str())
    }
}

/// The tenants and settings against which one iSCSI connection's login is checked.
#[derive(Debug)]
pub(crate) struct Logins {
    pub(crate) tenants: Arc<Tenants>,
    /// The name of the provider's target: the pool's own target, which belongs to no tenant.
    pub(crate) target: String,
    /// The login settings of the pool's own target, for the address `peer`.
    pub(crate) provider: Arc<Config>,
    pub(crate) peer: IpAddr,
}

impl Logins {
    fn is_provider_open(&self) -> bool {
        self.provider.chap.is_none() || self.provider.is_chap_optional
    }

    /// The owners of the targets that a login may see: a tenant's name, or `None` for the provider. A normal session has exactly
    /// one.
    pub(crate) fn owners(&self, request: &LoginRequest) -> Vec<Option<String>> {
        if request.session_type == iscsi::SessionType::Normal {
            return vec![
                request
                    .target_name
                    .as_ref()
                    .and_then(|name| tenant::of_target(&self.target, name))
                    .map(str::to_owned),
            ];
        }
        let is_providers = |user: &String| {
            self.provider
                .chap
                .as_ref()
                .is_some_and(|chap| chap.initiators.contains_key(user))
        };
        match &request.chap_name {
            Some(user) if is_providers(user) => vec![None],
            Some(user) => vec![tenant::of(user).map(str::to_owned)],
            None => {
                let tenants = self.tenants.at(self.peer).map(|name| Some(name.to_owned()));
                self.is_provider_open()
                    .then_some(None)
                    .into_iter()
                    .chain(tenants)
                    .collect()
            }
        }
    }
}

impl iscsi::target::Tenants for Logins {
    fn admission(&self, target: Option<&str>) -> Option<Admission> {
        let Some(target) = target else {
            let chap = ChapConfig {
                discovery: true,
                tenants: self.tenants.chap.clone(),
                ..self.provider.chap.clone().unwrap_or_default()
            };
            return Some(Admission {
                chap: Some(Arc::new(chap)),
                is_chap_optional: self.is_provider_open()
                    || self.tenants.at(self.peer).next().is_some(),
            });
        };
        let tenant = self
            .tenants
            .by_name
            .get(tenant::of_target(&self.target, target)?);
        let is_trusted = tenant.is_some_and(|tenant| tenant.trusts(self.peer));
        let chap = tenant.map_or_else(Arc::default, |tenant| tenant.chap.clone());
        Some(Admission {
            chap: (!is_trusted || !chap.initiators.is_empty()).then_some(chap),
            is_chap_optional: is_trusted,
        })
    }
}
