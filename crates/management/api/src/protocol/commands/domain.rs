//! Commands on fence domains.

use std::collections::BTreeMap;

use fencing::{Method, Prefer, QuorumReply, QuorumRequest};
use uuid::Uuid;

use super::VolumeCreate;
use crate::model::{self};
use crate::protocol::NewMember;
use crate::protocol::arguments::{
    QuorumLocation, UnfenceCondition, has_stonith, is_stonith, usual,
};
use crate::protocol::command::{CertificateRole, commands};

commands! { $
    /// Creates a fence domain and its mailbox.
    DomainCreate {
        /// Its name.
        name: String,
        /// Its volumes.
        volumes: Vec<String>,
        /// The quorum device, which breaks ties.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quorum: Option<QuorumLocation>,
        /// The votes of the quorum device. The default is the sum of the members' votes minus one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quorum_votes: Option<u32>,
        /// Which group in a race gets the quorum device's votes.
        #[serde(default)]
        #[schemars(with = "model::Prefer")]
        prefer: Prefer,
        /// How long claims of a race are collected; by default 2 s.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        window_ms: Option<u64>,
        /// A member's PREEMPT AND ABORT of another member fences it on all volumes, until it is unfenced. The volumes get
        /// initiators as registrants, and keys that always persist.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        fence_on_preempt: bool,
        /// The devices of the mailbox; empty lets the pool choose.
        #[serde(default)]
        mailbox_on: Vec<String>,
        /// The initial members, by name.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        members: BTreeMap<String, NewMember>,
        /// The mailbox, if it replaces one that was lost. Its name and size are the same as for any mailbox.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mailbox: Option<Box<VolumeCreate>>,
    } -> model::Domain,
    route: POST "/domains", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            let of_mailbox = self.mailbox.as_ref().map_or(1, |mailbox| mailbox.link_version());
            of_mailbox.max(if self.fence_on_preempt { 5 } else { 1 })
        }

        fn only_local(&self) -> Option<&'static str> {
            self.members.values().any(has_stonith).then_some("fence agents (stonith:) can be set")
        }
    };

    /// Makes the disks of a cluster, or adds disks and guests to one. It creates the volumes and the grants, and a fence domain
    /// if the software needs one. What exists already stays, so the request can be repeated after a failure.
    ClusterAdd {
        /// The name of the cluster, and of its fence domain.
        name: String,
        /// What fences its guests. It is required for a new cluster.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        software: Option<model::ClusterSoftware>,
        /// The size of each new volume in bytes, by its name.
        #[serde(default)]
        disks: BTreeMap<String, u64>,
        /// The initiators of each new guest, by its name.
        #[serde(default)]
        guests: BTreeMap<String, Vec<String>>,
        /// The copies of each new volume. The default is that of any new volume.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        copies: Option<usize>,
        /// Make the new volumes thin.
        #[serde(default)]
        thin: bool,
    } -> model::Cluster,
    route: POST "/clusters/{name}", role: Operate, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 6 } };

    /// Lists the fence domains.
    DomainList {} -> Vec<model::Domain>,
    route: GET "/domains", role: Read, runs_on: Serving;

    /// Shows one fence domain.
    DomainShow {
        /// Its name.
        name: String,
    } -> model::Domain,
    route: GET "/domains/{name}", role: Read, runs_on: Serving, rules: {
        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Fence, Some(&self.name)))
        }
    };

    /// Deletes a fence domain, its mailbox and the grants to it.
    DomainDelete {
        /// Its name.
        name: String,
    } -> (),
    route: DELETE "/domains/{name}", role: Operate, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Adds a volume to a domain.
    DomainVolumeAdd {
        /// The domain.
        domain: String,
        /// The volume.
        volume: String,
    } -> model::Domain,
    route: PUT "/domains/{domain}/volumes/{volume}", role: Operate, runs_on: Serving;

    /// Removes a volume from a domain.
    DomainVolumeRemove {
        /// The domain.
        domain: String,
        /// The volume.
        volume: String,
    } -> model::Domain,
    route: DELETE "/domains/{domain}/volumes/{volume}", role: Operate, runs_on: Serving;

    /// Changes a setting of a domain. Its guests can keep running.
    DomainSet {
        /// The domain.
        name: String,
        /// As for a new domain. Turning it off leaves the settings of the volumes as they are.
        fence_on_preempt: bool,
    } -> model::Domain,
    route: POST "/domains/{name}/set", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            6
        }
    };

    /// Gives a domain another quorum device, or none.
    DomainQuorum {
        /// The domain.
        domain: String,
        /// The location of the quorum device.
        quorum: Option<QuorumLocation>,
    } -> model::Domain,
    route: PUT "/domains/{domain}/quorum", role: Operate, runs_on: Serving;

    /// Adds a guest to a domain.
    MemberAdd {
        /// The domain.
        domain: String,
        /// Its name.
        member: String,
        /// Its initiators.
        initiators: Vec<String>,
        /// Its votes.
        #[serde(default = "usual::votes")]
        votes: u32,
        /// Its fence methods. They are tried in this order until one is proven. Empty means `reservation`.
        #[serde(default)]
        #[schemars(with = "Vec<String>")]
        methods: Vec<Method>,
    } -> model::Domain,
    route: POST "/domains/{domain}/members", role: Operate, runs_on: Serving, rules: {
        fn only_local(&self) -> Option<&'static str> {
            self.methods.iter().any(is_stonith).then_some("fence agents (stonith:) can be set")
        }
    };

    /// Removes a member.
    MemberRemove {
        /// The domain.
        domain: String,
        /// Its name.
        member: String,
    } -> model::Domain,
    route: DELETE "/domains/{domain}/members/{member}", role: Operate, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Lists the members of a domain.
    MemberList {
        /// The domain.
        domain: String,
    } -> Vec<model::DomainMember>,
    route: GET "/domains/{domain}/members", role: Read, runs_on: Serving, rules: {
        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Fence, Some(&self.domain)))
        }
    };

    /// Sends the claim of a member for its group, and returns the verdict.
    DomainRace {
        /// The domain.
        domain: String,
        /// The member that makes the claim.
        member: String,
        /// The members that it can still reach.
        with: Vec<String>,
        /// The ID of the claim. A request that repeats an ID counts as the same claim.
        id: Uuid,
        /// The last epoch that the member knows. The default is the current epoch.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        epoch: Option<u64>,
    } -> model::RaceVerdict,
    route: POST "/domains/{domain}/race", role: Operate, runs_on: Serving;

    /// Fences a member. The reply comes when the fence is proven.
    Fence {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The fence methods. Empty means the member's own methods.
        #[serde(default)]
        #[schemars(with = "Vec<String>")]
        methods: Vec<Method>,
        /// How long to wait for the proof. The fence continues even if the wait times out.
        #[serde(default = "usual::wait_ms")]
        wait_ms: u64,
        /// The initiator names of the computer that asks. If it is a fenced member, it cannot fence one that has access.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        asked_by: Vec<String>,
    } -> model::Fence,
    route: POST "/domains/{domain}/members/{member}/fence", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.asked_by.is_empty() { 1 } else { 4 }
        }

        fn only_local(&self) -> Option<&'static str> {
            self.methods.iter().any(is_stonith).then_some("fence agents (stonith:) can be chosen")
        }

        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Fence, Some(&self.domain)))
        }
    };

    /// Asks this daemon as a quorum server.
    Quorum {
        /// Name of the register.
        name: String,
        /// The operation on the register.
        #[schemars(skip)]
        request: QuorumRequest,
    } -> QuorumReply,
    role: Certificate, runs_on: Serving, rules: {
        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Quorum, Some(&self.name)))
        }
    };

    /// Restores the access of a fenced member.
    Unfence {
        /// The domain.
        domain: String,
        /// The member.
        member: String,
        /// The boot ID of the member's guest (`/proc/sys/kernel/random/boot_id`), if that guest sends the request. A request
        /// from the boot that was fenced is refused.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        boot: Option<Uuid>,
        /// A stricter condition. It requires `boot`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        only_if: Option<UnfenceCondition>,
    } -> model::Domain,
    route: POST "/domains/{domain}/members/{member}/unfence", role: Operate, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            if self.only_if.is_some() { 5 } else { 1 }
        }
        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Fence, Some(&self.domain)))
        }
    };
}
