//! Predicts the side effects of a command on guests, so that the operator can be warned first. Each prediction uses the same
//! check that would later refuse those guests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::credentials::ChapAccount;
use api::failure::Failure;
use api::model::{Computer, ComputerRole, Https, Warnings};
use api::names::{Grantee, first_few, grantee, tenant};
use api::protocol::Request;
use cluster::active::with_reasons;
use fencing::Domain;
use portals::LoginRules;
use volume_manager::{Access, VolumeRecord};

use super::Operations;
use crate::domains::policy::{grantee_of, unit_policy};
use crate::lookup;

api::handles! { Operations (self, operator, sink):
    Warnings { request } => self.warnings(request.tenant(), request.innermost()).map(Warnings),
}

impl Operations {
    fn warnings(&self, tenant: Option<&str>, request: &Request) -> Result<Vec<String>, Failure> {
        if let Some(tenant) = tenant {
            return self.about_tenant(tenant, request);
        }
        let https = self.servers.https_show();
        Ok(match request {
            Request::TenantSet(set) => self.about_tenant(&set.name, request)?,
            Request::ChapAdd(add) => self.about_accounts(|pool| {
                let is_new = |old: &ChapAccount| add.accounts.iter().any(|it| it.user == old.user);
                // One of the accounts exists and `replace` is not set. The command will be refused and change nothing, so there
                // is nothing to warn about.
                if !add.replace && pool.iter().any(is_new) {
                    return;
                }
                pool.retain(|old| !is_new(old));
                pool.extend(add.accounts.iter().map(|it| ChapAccount {
                    added: Some(jiff::Timestamp::now()),
                    ..it.clone()
                }));
            }),
            Request::ChapRemove(remove) => {
                self.about_accounts(|pool| pool.retain(|it| it.user != remove.user))
            }
            Request::Grant(it) => {
                let access = super::access::access(it.access);
                self.about_grant(&it.volume, &it.initiator, Some(access))?
            }
            Request::GrantRemove(it) => self.about_grant(&it.volume, &it.initiator, None)?,
            Request::DomainDelete(it) => self.about_members(&it.name, |_| true)?,
            Request::MemberRemove(it) => {
                self.about_members(&it.domain, |name| name == it.member)?
            }
            Request::CertificateChange(it) => self.about_agents(&https, Some(&it.certificate)),
            Request::PoolHttpsOff(_) => self.about_agents(&Https { on: false, ..https }, None),
            Request::PoolHttpsOn(on) if on.new_ca => {
                let ca = Some(tls::certificates::Pair::new_ca()?.certificate);
                self.about_agents(&Https { ca, ..https }, None)
            }
            Request::PoolHttpsOn(on) => {
                let moves = on
                    .agent_port
                    .is_some_and(|it| it != https.options.agent_port);
                let moved = moves.then(|| self.agents_that_use("the present agent port"));
                let networks = on.networks.iter().flatten();
                let networks =
                    Vec::from_iter(networks.filter_map(|it| api::serve::network(it).ok()));
                let of_pool = self.servers.address_list();
                let mut warnings = self.about_agents_without(|ip| {
                    !networks.is_empty()
                        && networks.iter().all(|it| !it.contains(&ip))
                        && of_pool.iter().all(|it| it.address != ip)
                });
                warnings.extend(moved.flatten());
                warnings
            }
            Request::CertificateRevoke(it) => {
                let name = format!("{}/{}", it.domain, it.member);
                let mut holders = self.domains.holders().into_iter();
                let has_one = holders.any(|it| it.name() == name && !it.certificates.is_empty());
                Vec::from_iter(has_one.then(|| {
                    format!("after this change, {name} cannot fence until it has a new certificate")
                }))
            }
            Request::PoolAddressRemove(it) => self.about_address(it.address),
            Request::HeadSwitch(_) => self.servers.switch_warnings(),
            Request::HeadRemove(it) => self.about_server(&it.server)?,
            _ => Vec::new(),
        })
    }

    fn about_logins(&self, rules: LoginRules) -> Vec<String> {
        let guests = self.servers.newly_locked_out(rules);
        Vec::from_iter(guests.map(|it| {
            format!("{it} cannot log in again after this change, which a failover or a network fault would require")
        }))
    }

    fn about_accounts(&self, change: impl FnOnce(&mut Vec<ChapAccount>)) -> Vec<String> {
        self.about_logins(LoginRules {
            accounts: self.credentials.chap_after(change),
            ..self.servers.login_rules()
        })
    }

    fn about_tenant(&self, name: &str, request: &Request) -> Result<Vec<String>, Failure> {
        Ok(self.about_logins(LoginRules {
            changed_tenant: Some((name.to_owned(), self.tenants.logins_after(name, request)?)),
            ..self.servers.login_rules()
        }))
    }

    /// Warns about the initiators that use one of these volumes, and would have less access if `records` and `domains` were in
    /// force.
    fn about_access(&self, records: &[VolumeRecord], domains: &[Domain]) -> Vec<String> {
        let (mut guests, mut volumes) = (BTreeSet::new(), BTreeSet::new());
        for record in records {
            let Some(unit) = self.target.logical_unit(record.lun) else {
                continue;
            };
            let (now, then) = (
                unit.policy(),
                unit_policy(record.uuid, &record.grants, domains),
            );
            for user in unit.users().iter().filter(|it| !now.is_fenced(it)) {
                if then.granted(record, user) < unit.granted(user) {
                    guests.insert(tenant::join(record.tenant(), user));
                    volumes.insert(record.name.as_str());
                }
            }
        }
        Vec::from_iter((!guests.is_empty()).then(|| {
            let guests = first_few(guests.iter().map(String::as_str));
            format!(
                "this takes access to {} away from {guests}",
                first_few(volumes.into_iter())
            )
        }))
    }

    fn all_domains(&self) -> Vec<Domain> {
        let all = self.domains.documents().into_iter();
        all.map(std::sync::Arc::unwrap_or_clone).collect()
    }

    fn about_grant(
        &self,
        volume: &str,
        to: &str,
        access: Option<Access>,
    ) -> Result<Vec<String>, Failure> {
        let to = grantee(to).map_err(Failure::usage)?;
        let mut record = VolumeRecord::clone(&lookup::volume(&self.pool, volume)?.record());
        let (grants, name) = match Grantee::parse(&to).prefix() {
            Some(prefix) => (&mut record.prefix_grants, prefix),
            None => (&mut record.grants, &*to),
        };
        grants.remove(name);
        grants.extend(access.map(|it| (name.to_owned(), it)));
        Ok(self.about_access(&[record], &self.all_domains()))
    }

    fn about_members(
        &self,
        domain: &str,
        leaves: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, Failure> {
        let (uuid, grantee) = (self.domains.find(domain)?.domain().uuid, grantee_of(domain));
        let mut domains = self.all_domains();
        for domain in domains.iter_mut().filter(|it| it.uuid == uuid) {
            domain.members.retain(|name, _| !leaves(name));
        }
        let records = self.pool.volumes().into_iter().map(|it| it.record());
        let granted = records.filter(|it| it.grants.contains_key(&grantee));
        let records = Vec::from_iter(granted.map(|it| VolumeRecord::clone(&it)));
        Ok(self.about_access(&records, &domains))
    }

    /// Warns about the domain members whose fence agent can use the pool now, but could not after a change. `https` are the
    /// settings after the change. `more` is a certificate that the change would add to the refused ones.
    fn about_agents(&self, https: &Https, more: Option<&String>) -> Vec<String> {
        let already = self
            .certificates
            .unable_to_fence(&self.servers.https_show(), None);
        let mut unable = self.certificates.unable_to_fence(https, more);
        unable.retain(|name, _| !already.contains_key(name));
        Vec::from_iter(
            with_reasons(unable).map(|it| format!("after this change, {it} cannot fence")),
        )
    }

    /// Warns about the members that could no longer fence if the servers stopped listening at the addresses that `is_closed`
    /// selects.
    fn about_agents_without(&self, is_closed: impl Fn(IpAddr) -> bool) -> Vec<String> {
        let mut https = self.servers.https_show();
        for server in &mut https.servers {
            server.addresses.retain(|it| !is_closed(*it));
        }
        self.about_agents(&https, None)
    }

    /// Returns a warning that the fence agents must be reconfigured if they use `what`, which is an address or port that is going
    /// away. The pool cannot tell whether they do, because it does not know the current `ip=` option of each cluster.
    fn agents_that_use(&self, what: &str) -> Option<String> {
        let domains = BTreeSet::from_iter(self.domains.holders().into_iter().map(|it| it.domain));
        (!domains.is_empty()).then(|| {
            let domains = first_few(domains.iter().map(String::as_str));
            format!("if fence_ringfence of {domains} uses {what}, change its option ip")
        })
    }

    fn about_address(&self, ip: IpAddr) -> Vec<String> {
        if self
            .servers
            .address_list()
            .iter()
            .all(|it| it.address != ip)
        {
            return Vec::new();
        }
        let guests = self.servers.guests_only_at(ip);
        let guests = guests
            .map(|it| format!("this cuts off the guests that are logged in only at {ip}: {it}"));
        let agents = self.about_agents_without(|it| it == ip).pop();
        let agents = agents.or_else(|| self.agents_that_use(&ip.to_string()));
        guests.into_iter().chain(agents).collect()
    }

    fn about_server(&self, name: &str) -> Result<Vec<String>, Failure> {
        let servers = self.servers.server_list()?;
        let computers = self.servers.computer_list()?;
        let witness = computers
            .iter()
            .find(|it| it.name == name && it.role == ComputerRole::Witness);
        if witness.is_some() && computers.len() == 3 {
            return Ok(vec![format!(
                "without {name}, there is no failover until another witness joins; if it has a replacement, let that join first"
            )]);
        }
        let Some(server) = servers.iter().find(|it| it.name == name && !it.serving) else {
            return Ok(Vec::new());
        };
        let guests = server.guests_at_risk.as_ref();
        let mut warnings = Vec::from_iter(guests.map(|it| format!("without {name}, {it}")));
        let has_disks = |it: &&Computer| it.role == ComputerRole::Server && !it.devices.is_empty();
        let with_disks = Vec::from_iter(computers.iter().filter(has_disks));
        if with_disks.len() == 2 && with_disks.iter().any(|it| it.name == name) {
            warnings.push(format!(
                "without {name}, the volumes have one copy and no failover until another server joins; if it has a replacement, let \
                 that join first, or give it the disks of {name} ('{}')",
                advice::command!("server invite --replace {}", name)
            ));
        }
        // Without a pool address, fence agents and other clients connect to the servers' own addresses. Warn that they may be
        // using an address of the server that is removed.
        if self.servers.address_list().is_empty() {
            let address = format!("an address of {name}");
            warnings.extend(self.agents_that_use(&address));
            let mut tokens = self.credentials.tokens.list();
            tokens.retain(|it| it.role == api::model::TokenRole::Volumes);
            warnings.extend((!tokens.is_empty()).then(|| {
                let clients = first_few(tokens.iter().map(|it| it.name.as_str()));
                format!("if the clients with the tokens {clients} use {address}, change their lists of servers")
            }));
        }
        Ok(warnings)
    }
}
