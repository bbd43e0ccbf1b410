//! What operators are told about NVMe.

use api::failure::Failure;
use api::health::Level;
use api::model::{Domain, NvmeStatus};
use api::names::{first_few, is_nqn};
use monitoring::health::Finding;
use volume_manager::{Access, Feature};

use super::Operations;
use crate::explain::explain;

impl Operations {
    /// Refuses while a head of the pool does not know NVMe.
    pub(super) fn require_nvme(&self) -> Result<(), Failure> {
        self.pool
            .require(Feature::Nvme, "NVMe")
            .map_err(|error| explain(&error))
    }

    /// Whether a head without NVMe would leave hosts without their disks, or would refuse a volume or a domain.
    pub(super) fn uses_nvme(&self) -> bool {
        let (domains, units) = (self.domains.all(), self.target.logical_units());
        let members = domains
            .iter()
            .flat_map(|running| running.domain().members.clone().into_values());
        let registrants = units
            .iter()
            .filter_map(|unit| unit.registered_initiators())
            .flatten();
        !self.service.nvme_portals().is_empty()
            || members
                .flat_map(|member| member.initiators)
                .chain(registrants)
                .any(|name| is_nqn(&name))
    }

    pub(super) fn nvme_status(&self) -> Option<NvmeStatus> {
        let mut portals = self.service.nvme_portals();
        portals.sort_by_key(|portal| !portal.is_of_pool());
        (!portals.is_empty()).then(|| NvmeStatus {
            nqn: self.service.nqn().to_owned(),
            portals: portals.iter().map(|portal| portal.address).collect(),
        })
    }

    /// Finds the ways around a fence: a member that is known under one protocol only, on a volume that admits any name of the
    /// other. It also finds a head that keeps NVMe hosts from connecting.
    pub(super) fn nvme_findings(&self, domains: &[Domain]) -> Vec<Finding> {
        if self.service.nvme_portals().is_empty() {
            return Vec::new();
        }
        let too_old = self.require_nvme().err().map(|_| {
            let what =
                "NVMe hosts cannot connect, because a head of the pool runs a version without NVMe"
                    .to_owned();
            Finding::new("nvme", "", Level::Warning, what)
                .advise("upgrade all heads ('ringfence head list')")
        });
        let ways = domains.iter().filter_map(|domain| {
            self.way_around(domain, true)
                .or_else(|| self.way_around(domain, false))
        });
        ways.chain(too_old).collect()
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
            let record = self.pool.volume_at(volume.lun)?.record();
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
            "a fenced member of domain {domain} could still write to volume {volume} over {protocol}: the volume is granted to '{grantee}', and the domain knows no {name} of {members}"
        );
        Some(Finding::new("fence-bypass", domain, Level::Warning, what).advise(format!(
            "grant the volume to domain:{domain}, and run: ringfence grant {volume} '{grantee}' --remove"
        )))
    }
}
