//! Attaching is a grant, and detaching is a fence. Keys are never removed: without its holder a reservation would end, and
//! fenced guests could write again.

use api::commands::{Grant, GrantRemove, Grants, VolumeConnection};
use api::model::{AccessRight, Connection, Reach, Registrants};
use api::names::host_and_port;
use api::web_address::WebAddress;
use tonic::Status;

use super::{Controller, ENCRYPTED_LABEL};
use crate::address::{Address, join, pod_prefix};
use crate::attributes::{Attributes, PORTALS_MAX};
use crate::grpc::{Result, required};
use crate::messages::{
    ControllerPublishRequest, ControllerPublishResponse, ControllerUnpublishRequest, Empty,
};
use crate::node_id::NodeId;
use crate::usage::Usage;

/// The portals as a node can use them. The one at the address of the API comes first.
fn in_order(portals: &[String], api_host: &str) -> Vec<String> {
    let mut all = Vec::new();
    for (host, port) in portals
        .iter()
        .filter_map(|portal| host_and_port(portal).ok())
    {
        let is_any = ["0.0.0.0", "::"].contains(&host.trim_matches(['[', ']']));
        let portal = join(if is_any { api_host } else { host }, port);
        let entry = (portal != join(api_host, port), portal);
        if !all.contains(&entry) {
            all.push(entry);
        }
    }
    all.sort_by_key(|(is_elsewhere, _)| *is_elsewhere);
    all.into_iter().map(|(_, portal)| portal).collect()
}

/// Kubernetes never asks for an attachment's portals again. So a Secret with several `hosts` needs portals that survive a
/// failover. A single host may be an address that other software moves.
fn lasting(reach: Reach, is_multipath: bool, hosts: usize) -> Result<Vec<String>> {
    let choice = if is_multipath {
        reach.multipath
    } else {
        reach.one_path
    };
    match choice.warning {
        Some(warning) if hosts > 1 => Err(Status::failed_precondition(format!(
            "the node would use {}, but {warning}; to do without failover, name one host in the driver's Secret and restart the controller",
            choice.portals.join(", ")
        ))),
        _ => Ok(choice.portals),
    }
}

impl Controller {
    /// The portals for an attachment: those of the class, or else the daemon's choice.
    fn portals(&self, connection: &Connection, wanted: &Attributes) -> Result<Vec<String>> {
        if !wanted.portals.is_empty() {
            return Ok(wanted.portals.clone());
        }
        let nvme = connection.nvme_reach().filter(|_| wanted.is_nvme);
        let reach = nvme.unwrap_or_else(|| connection.iscsi_reach());
        let portals = lasting(reach, wanted.is_multipath, self.daemon.hosts.len())?;
        let host = &self.daemon.hosts[self.last_host.load(std::sync::atomic::Ordering::Relaxed)];
        let mut portals = in_order(
            &portals,
            &WebAddress::parse(host).map_err(Status::internal)?.host,
        );
        portals.truncate(if wanted.is_multipath { PORTALS_MAX } else { 1 });
        Ok(portals)
    }

    fn address(
        &self,
        volume: &api::model::Volume,
        initiator: String,
        wanted: &Attributes,
        is_per_pod: bool,
    ) -> Result<Address> {
        let connection = self.ask(VolumeConnection {
            name: volume.name.clone(),
        })?;
        let nvme = connection.nvme.as_ref().filter(|_| wanted.is_nvme);
        if wanted.is_nvme && nvme.is_none() {
            return Err(Status::failed_precondition(
                "the class has 'protocol: nvme', but the pool has no NVMe portal; see docs/operators/nvme.md",
            ));
        }
        let namespace = nvme.map(|it| it.device.rsplit('.').next().unwrap_or_default().parse());
        let mut portals = self.portals(&connection, wanted)?.into_iter();
        Ok(Address {
            portal: portals
                .next()
                .ok_or_else(|| Status::unavailable("the daemon has no portal"))?,
            more_portals: portals.collect(),
            is_multipath: wanted.is_multipath,
            serial: volume.serial.clone(),
            target: nvme.map_or(&connection.iscsi.target, |it| &it.nqn).clone(),
            lun: connection.iscsi.lun,
            namespace: namespace
                .transpose()
                .map_err(|_| Status::internal("the daemon has sent no UUID for the namespace"))?,
            initiator,
            naa: connection.naa.trim_start_matches("0x").to_owned(),
            is_per_pod,
            is_encrypted: wanted.is_encrypted,
        })
    }

    pub(super) fn publish(
        &self,
        request: ControllerPublishRequest,
    ) -> Result<ControllerPublishResponse> {
        required("the node ID", &request.node_id)?;
        let usage = Usage::of(request.volume_capability.as_ref())?;
        let _claim = self.busy.claim(&request.volume_id)?;
        let volume = self.volume(&request.volume_id)?;
        let node = NodeId::parse(&request.node_id).ok_or_else(|| {
            Status::not_found("the node ID is not an initiator name that begins with iqn.")
        })?;
        let is_per_pod = volume.registrants == Registrants::Initiator && usage.mount.is_none();
        let mut wanted = Attributes::of(&request.volume_context)?;
        wanted.is_encrypted |= volume.labels.contains_key(ENCRYPTED_LABEL);
        wanted.check(is_per_pod, usage.has_several_writers())?;

        let access = if request.readonly || usage.is_read_only {
            AccessRight::ReadOnly
        } else {
            AccessRight::ReadWrite
        };
        let grants = self
            .ask(Grants {
                volume: volume.name.clone(),
            })?
            .grants;
        let old = grants
            .iter()
            .find(|old| node.has_attachment(&old.initiator) && old.access != AccessRight::None);
        let attachment = match old {
            Some(old) => old
                .initiator
                .trim_end_matches(&(pod_prefix("") + "*"))
                .to_owned(),
            None => node.new_attachment(wanted.is_nvme),
        };
        let initiator = if is_per_pod {
            pod_prefix(&attachment) + "*"
        } else {
            attachment.clone()
        };
        let is_other_protocol = attachment.starts_with("nqn.") != wanted.is_nvme;
        if old.is_some_and(|old| {
            old.access != access || old.initiator != initiator || is_other_protocol
        }) {
            return Err(Status::already_exists(format!(
                "volume {} is attached to this node with another access or protocol",
                volume.name
            )));
        }
        let address = self.address(&volume, attachment, &wanted, is_per_pod)?;
        // The daemon decides on `only`, so it also holds against a late request of another controller.
        self.ask(Grant {
            volume: volume.name,
            initiator,
            access,
            only: usage.is_for_one_node,
        })?;
        Ok(ControllerPublishResponse {
            publish_context: address.to_context(),
        })
    }

    /// Succeeds only when the node's I/O has ended, and no grant is left that could apply to it.
    pub(super) fn unpublish(&self, request: ControllerUnpublishRequest) -> Result<Empty> {
        let _claim = self.busy.claim(&request.volume_id)?;
        let Some(volume) = self.find(&request.volume_id)? else {
            return Ok(Empty {});
        };
        // No initiator reaches a replica, so it has no I/O to drain.
        let (is_served, volume) = (volume.replica_of.is_none(), volume.name);
        // Without an ID, all nodes are meant.
        let node = NodeId::parse(&request.node_id);
        let is_meant = |grantee: &str| {
            request.node_id.is_empty() || node.as_ref().is_some_and(|node| node.owns(grantee))
        };
        let grants = self
            .ask(Grants {
                volume: volume.clone(),
            })?
            .grants;
        let (own, others): (Vec<_>, Vec<_>) =
            grants.iter().partition(|grant| is_meant(&grant.initiator));
        // The entry stays until the daemon has confirmed the drain. So the repetition of a call that failed drains again.
        for grant in own.iter().filter(|_| is_served) {
            self.ask(Grant {
                volume: volume.clone(),
                initiator: grant.initiator.clone(),
                access: AccessRight::None,
                only: false,
            })?;
        }
        let names: Vec<&str> = own.iter().map(|grant| &*grant.initiator).collect();
        let is_wider = |grantee: &str| {
            node.as_ref()
                .is_some_and(|node| node.may_be_in(grantee, &names))
        };
        if let Some(wider) = others
            .iter()
            .find(|grant| grant.access != AccessRight::None && is_wider(&grant.initiator))
        {
            return Err(Status::failed_precondition(format!(
                "the grant to {} may apply to this node; remove it with: {}",
                wider.initiator,
                advice::command!("grant {} {} --remove", volume, wider.initiator)
            )));
        }
        for grant in own {
            self.ask(GrantRemove {
                volume: volume.clone(),
                initiator: grant.initiator.clone(),
            })?;
        }
        Ok(Empty {})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_with_several_servers_gets_no_attachment_that_needs_one_of_them() {
        let servers = ["a:3260", "b:3260"].map(|it| vec![it.to_owned()]);
        let reach = || Reach::choose(&servers[0], false, &servers, true);
        let refusal = lasting(reach(), false, 2).unwrap_err();
        assert!(refusal.message().contains("pool address add"), "{refusal}");
        assert_eq!(lasting(reach(), true, 2).unwrap(), servers.concat());
        assert_eq!(lasting(reach(), false, 1).unwrap(), servers[0]);
    }

    #[test]
    fn the_portal_is_the_one_beside_the_api() {
        let portal =
            |portals: [&str; 2], host| in_order(&portals.map(str::to_owned), host).remove(0);
        assert_eq!(
            portal(["10.0.0.1:3260", "10.0.1.1:3261"], "10.0.1.1"),
            "10.0.1.1:3261"
        );
        assert_eq!(
            portal(["10.0.0.1:3260", "10.0.1.1:3260"], "san"),
            "10.0.0.1:3260"
        );
        assert_eq!(portal(["0.0.0.0:3260", "10.0.1.1:3261"], "san"), "san:3260");
        assert_eq!(
            portal(["10.0.0.1:3260", "[::]:3261"], "fd00::1"),
            "[fd00::1]:3261"
        );
    }
}
