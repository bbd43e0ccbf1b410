//! The status of NVMe, and the health problems that concern it.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::health::Level;
use api::model::{Domain, NvmeStatus, SessionAuth};
use api::names::{first_few, is_nqn};
use monitoring::health::Finding;
use volume_manager::{Access, Feature};

use super::AccessOps;
use crate::explain::explain;
use crate::lookup;

impl AccessOps {
    /// Fails if a server of the pool runs a version without NVMe.
    pub(in crate::operations) fn require_nvme(&self) -> Result<(), Failure> {
        self.pool
            .require(Feature::Nvme, "NVMe")
            .map_err(|error| explain(&error))
    }

    pub(in crate::operations) fn nvme_status(&self) -> Option<NvmeStatus> {
        let mut portals = self.service.nvme_portals();
        portals.sort_by_key(|portal| !portal.is_of_pool());
        (!portals.is_empty()).then(|| NvmeStatus {
            nqn: self.service.nqn().to_owned(),
            portals: portals.iter().map(|portal| portal.address).collect(),
        })
    }

    /// Returns the health problems of NVMe. One is a fence that can be bypassed: a domain knows a member's names for only one of
    /// iSCSI and NVMe, and a volume is writable for `*` or for a prefix of the other protocol. The other problems are NQNs with
    /// the wrong letter case, a server that is too old for NVMe, and hosts that have not authenticated.
    pub(in crate::operations) fn nvme_findings(&self, domains: &[Domain]) -> Vec<Finding> {
        if self.service.nvme_portals().is_empty() {
            return Vec::new();
        }
        let too_old = self.require_nvme().err().map(|_| {
            let what =
                "NVMe hosts cannot connect, because a server of the pool runs a version without NVMe"
                    .to_owned();
            Finding::new("nvme", "", Level::Warning, what)
                .advise("upgrade all servers ('ringfence server list')")
        });
        let ways = domains.iter().filter_map(|domain| {
            self.way_around(domain, true)
                .or_else(|| self.way_around(domain, false))
        });
        let misspelt = domains
            .iter()
            .filter_map(|domain| self.misspelt_member(domain));
        ways.chain(misspelt)
            .chain(too_old)
            .chain(self.unauthenticated())
            .collect()
    }

    fn misspelt_member(&self, domain: &Domain) -> Option<Finding> {
        let mut names = domain.members.iter().flat_map(|member| {
            member
                .initiators
                .iter()
                .map(move |name| (&member.member, name))
        });
        let (member, name, host) = names.find_map(|(member, name)| {
            Some((member, name, self.host_in_other_case(&domain.name, name)?))
        })?;
        let domain = &domain.name;
        let what = format!(
            "member {member} of domain {domain} has the NQN {name}, but the connected host is {host}; a fence would not stop it"
        );
        let advice = "NQNs are case-sensitive: remove the member, and add it again";
        Some(Finding::new("nqn-case", domain, Level::Warning, what).advise(advice))
    }

    /// Returns the NQN of a connected host that differs from `name` only in letter case. Returns `None` if a host with exactly
    /// this name is connected. `object` is the name of a volume or fence domain, and only the hosts of its tenant count.
    pub(super) fn host_in_other_case(&self, object: &str, name: &str) -> Option<String> {
        if !is_nqn(name) {
            return None;
        }
        let mut similar: Vec<String> = self
            .service
            .sessions()
            .into_iter()
            .filter(|session| session.tenant.as_deref() == api::names::tenant::of(object))
            .map(|session| session.initiator)
            .collect();
        similar.retain(|host| host.eq_ignore_ascii_case(name));
        match similar.iter().any(|host| host == name) {
            true => None,
            false => similar.pop(),
        }
    }

    /// Warns about NVMe hosts that connected without authentication, if the pool has begun to require authentication since. When
    /// such a host reconnects without a secret, it is refused, and Linux then removes the host's NVMe disks.
    fn unauthenticated(&self) -> Option<Finding> {
        self.credentials.chap()?;
        let sessions = self.service.sessions().into_iter().filter(|session| {
            session.nvme.is_some()
                && !session.discovery
                && session.tenant.is_none()
                && session.auth == SessionAuth::None
        });
        let hosts: BTreeSet<String> = sessions.map(|session| session.initiator).collect();
        let what = format!(
            "authentication is required now, and these NVMe hosts would lose their disks at the next restart or failover: {}",
            first_few(hosts.iter().map(String::as_str))
        );
        let advice = "give each an account ('ringfence chap add NQN --secret-file FILE'), and connect it again with its secret";
        (!hosts.is_empty())
            .then(|| Finding::new("nvme-unauthenticated", "", Level::Warning, what).advise(advice))
    }

    fn way_around(&self, domain: &Domain, over_nvme: bool) -> Option<Finding> {
        let unknown = domain.members.iter().filter(|member| {
            member
                .initiators
                .iter()
                .all(|name| is_nqn(name) != over_nvme)
        });
        let mut unknown = unknown.map(|member| member.member.as_str()).peekable();
        unknown.peek()?;
        let (volume, grantee) = domain.volumes.iter().find_map(|volume| {
            let record = lookup::volume(&self.pool, &volume.volume).ok()?.record();
            let everyone = record.grants.get("*").map(|access| ("", access));
            let prefixes = record
                .prefix_grants
                .iter()
                .map(|(prefix, access)| (prefix.as_str(), access));
            let mut open = prefixes
                .filter(|(prefix, _)| is_nqn(prefix) == over_nvme)
                .chain(everyone);
            let (prefix, _) = open.find(|(_, access)| **access == Access::Rw)?;
            Some((&volume.volume, format!("{prefix}*")))
        })?;
        let (protocol, name) = if over_nvme {
            ("NVMe", "host NQN")
        } else {
            ("iSCSI", "iSCSI name")
        };
        let (members, domain) = (first_few(unknown), &domain.name);
        let what = format!(
            "a fenced member of domain {domain} could still write to volume {volume} over {protocol}: the volume is \
             granted to '{grantee}', and the domain knows no {name} of {members}"
        );
        Some(
            Finding::new("fence-bypass", domain, Level::Warning, what).advise(format!(
                "grant the volume to domain:{domain}, and run: {}",
                advice::command!("grant {} {} --remove", volume, grantee)
            )),
        )
    }
}
