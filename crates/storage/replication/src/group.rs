//! The document that each site stores for a group.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use volume_manager::config::{Config, DocumentKind};

use crate::domain::{LocalDomain, SharedDomain};
use crate::manifest::SiteFacts;

/// The kind of the groups' documents. Each has the name of its group.
pub const GROUP_KIND: &str = "replica";
pub(crate) const GROUPS: DocumentKind<Group> = DocumentKind::new(GROUP_KIND);

/// Volumes that are copied to another site as of one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// Its identity, which both sites share.
    pub uuid: Uuid,
    /// Its name, which both sites share.
    pub name: String,
    /// The identity of this site's document. The other site must not choose it.
    pub document: Uuid,
    /// This site's name for the other site.
    pub site: String,
    /// The other site has created it. Its volumes count towards that site's quota, even while they are served here.
    pub is_accepted: bool,
    /// When this site got it, in milliseconds since 1970.
    pub created_ms: i64,
    /// This site's role.
    pub role: SiteRole,
    /// It rises whenever the other site gets the right to serve.
    pub epoch: u64,
    /// The other site's epoch, while that site has data of its own.
    pub rival: Option<u64>,
    /// What operators have set.
    pub settings: Settings,
    /// The [public UUIDs](volume_manager::VolumeRecord::public_uuid) of its volumes.
    pub volumes: BTreeSet<Uuid>,
    /// The same for those that have left it or not yet joined it, until they are deleted.
    pub others: BTreeSet<Uuid>,
    /// The names of its volumes that were deleted at this site, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<String>,
    /// An operator has stopped the scheduled points. That ends when this site stops serving.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The recovery points, oldest first.
    pub points: Vec<Point>,
    /// The newest point that both sites are known to have.
    pub base: Option<Uuid>,
    /// The point that is being sent.
    pub sending: Option<Uuid>,
    /// Its fence domain, as it was last received or as this site closed it.
    pub domain: Option<SharedDomain>,
    /// The domain of this pool that belongs to the group. It is named here before it is created, and until it is removed.
    pub own_domain: Option<OwnDomain>,
    /// The parts of the domain that each site has for itself.
    pub local: LocalDomain,
    /// What guests need at the other site, as last received.
    pub source: SiteFacts,
    /// How the replicas differ from the other site's volumes.
    pub differences: Vec<String>,
}

/// Names a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupId {
    pub(crate) uuid: Uuid,
    pub(crate) name: String,
}

/// What a site says about its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    pub(crate) epoch: u64,
    pub(crate) has_own_data: bool,
    /// It is handing the group over. Version 0.2.0 sends neither this nor the following fields.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_offering: bool,
    /// Its wall clock, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) now_ms: Option<i64>,
    /// A replica names its last point. A primary repeats that point if it has forgotten it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) point: Option<Uuid>,
}

/// What a site does with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SiteRole {
    /// It serves the volumes, and sends them.
    Primary,
    /// It has stopped serving for a planned switch, and can still cancel that.
    Leaving {
        /// The point that was taken after the volumes were closed.
        last: Option<Uuid>,
    },
    /// The other site has everything, and is offered the group with [`Group::epoch`].
    Offering,
    /// It receives the volumes.
    Replica,
    /// It has stopped serving because the other site was promoted or has newer data. It may have writes which that site lacks.
    Superseded,
}

/// The settings of a group. The other site begins with the same ones, and follows only the period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The period of the rounds, in seconds.
    pub every_s: u64,
    /// The most bytes per second that are sent.
    pub rate_bytes_per_second: Option<u64>,
    /// Whether the data is compressed.
    pub compress: bool,
    /// Whether new replicas are thin even if their volumes are thick.
    pub thin: bool,
    /// For how many seconds this site keeps older points. The other site has no say in it.
    pub keep_s: u64,
}

impl Settings {
    /// For how long a site keeps older points, unless its operator decides otherwise.
    pub const DEFAULT_KEEP_S: u64 = 24 * 3600;
}

/// The state of all volumes at one instant. Its snapshots have its identity as their group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Point {
    /// Its identity, which both sites share.
    pub uuid: Uuid,
    /// The name of its snapshots at this site.
    pub name: String,
    /// Its instant, by the clock of the site that took it.
    pub taken_ms: i64,
    /// How many volumes it has.
    pub volumes: usize,
    /// When it was this site's newest point as a replica. `None` if the site has it only to send it.
    pub span: Option<Span>,
}

/// When a point was the newest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// When it arrived, in milliseconds since 1970.
    pub since_ms: i64,
    /// When the next one arrived, or the site began to serve.
    pub until_ms: Option<i64>,
    /// `None` until the history has advanced. Version 0.2.0 drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) counted: Option<Counted>,
    /// The names that volumes had then and have lost before the next point, by their public UUIDs. Version 0.2.0 drops them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) names: BTreeMap<Uuid, String>,
    /// The same for the members that have left the domain.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) members: BTreeMap<String, fencing::Member>,
    /// The snapshots of the data that this site has given up while this point was the newest. Version 0.2.0 drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) diverged: Option<Box<Point>>,
}

/// The arrival of a point and the present, in the time of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counted {
    pub(crate) arrival_ms: u64,
    pub(crate) now_ms: u64,
}

impl From<i64> for Span {
    fn from(since_ms: i64) -> Self {
        Span {
            since_ms,
            diverged: None,
            until_ms: None,
            counted: None,
            names: BTreeMap::new(),
            members: BTreeMap::new(),
        }
    }
}

/// The points of the groups that this site serves, also those that it had received before its promotion. They give way to a
/// guest's write.
pub(crate) fn outgoing_points(config: &Config) -> BTreeSet<Uuid> {
    let documents = config.documents.values().filter(|it| it.kind == GROUP_KIND);
    documents
        .filter_map(|it| GROUPS.decode(it).ok())
        .filter(|group| group.role == SiteRole::Primary)
        .flat_map(|group| group.points)
        .map(|point| point.uuid)
        .collect()
}

/// The name of the first point of a second.
pub(crate) fn point_name(prefix: &str, taken_ms: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(taken_ms).unwrap_or_default();
    format!("{prefix}-{}", time.strftime("%Y%m%d-%H%M%S"))
}

/// A domain of this pool, with its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnDomain {
    /// The domain.
    pub uuid: Uuid,
    /// The mailbox.
    pub mailbox: Uuid,
}

impl SiteRole {
    /// Whether the site may have writes that the other one lacks.
    pub fn has_own_data(self) -> bool {
        !matches!(self, SiteRole::Offering | SiteRole::Replica)
    }
}

impl Group {
    /// A group in its first epoch, without volumes.
    pub(crate) fn new(
        id: GroupId,
        site: &str,
        role: SiteRole,
        settings: Settings,
        now_ms: i64,
    ) -> Group {
        Group {
            uuid: id.uuid,
            name: id.name,
            document: pool_device::fresh_uuid::fresh_uuid(),
            site: site.to_owned(),
            is_accepted: role == SiteRole::Replica,
            created_ms: now_ms,
            role,
            epoch: 1,
            rival: None,
            settings,
            volumes: BTreeSet::new(),
            others: BTreeSet::new(),
            deleted: Vec::new(),
            is_paused: false,
            points: Vec::new(),
            base: None,
            sending: None,
            domain: None,
            own_domain: None,
            local: LocalDomain::default(),
            source: SiteFacts::default(),
            differences: Vec::new(),
        }
    }

    pub(crate) fn id(&self) -> GroupId {
        GroupId {
            uuid: self.uuid,
            name: self.name.clone(),
        }
    }

    /// Whether the other site was promoted while this one had the group.
    pub fn is_superseded(&self) -> bool {
        self.rival.is_some_and(|epoch| epoch >= self.epoch)
    }

    /// The point with this identity.
    pub fn point(&self, uuid: Uuid) -> Option<&Point> {
        self.points.iter().find(|point| point.uuid == uuid)
    }

    /// The newest point that both sites have.
    pub fn last_point(&self) -> Option<&Point> {
        self.point(self.base?)
    }

    /// Gives it these volumes.
    pub(crate) fn set_volumes(&mut self, volumes: BTreeSet<Uuid>) {
        self.others = &(&self.others | &self.volumes) - &volumes;
        self.volumes = volumes;
    }

    /// Notes that none of its points is the newest one any more.
    pub(crate) fn end_spans(&mut self, now_ms: i64) {
        for span in self
            .points
            .iter_mut()
            .filter_map(|point| point.span.as_mut())
        {
            span.until_ms.get_or_insert(now_ms.max(span.since_ms));
        }
    }

    /// Keeps this site's own points like received ones, because it becomes the replica.
    pub(crate) fn keep_own_points(&mut self, now_ms: i64) {
        for point in &mut self.points {
            point.span.get_or_insert(Span::from(now_ms));
        }
        self.end_spans(now_ms);
        if let Some(span) = self.points.last_mut().and_then(|point| point.span.as_mut()) {
            span.until_ms = None;
        }
        self.sending = None;
    }

    /// Takes in what the other site says about itself. An answer is current, but a request may have been delayed.
    pub(crate) fn meet(&mut self, other: Standing, is_answer: bool) {
        match self.role {
            SiteRole::Replica => {}
            SiteRole::Offering if other.has_own_data && other.epoch >= self.epoch => {
                self.role = SiteRole::Replica
            }
            SiteRole::Offering => {}
            _ if other.has_own_data || other.epoch > self.epoch => {
                self.rival = self.rival.filter(|_| !is_answer).max(Some(other.epoch));
            }
            _ if is_answer => self.rival = None,
            _ => {}
        }
        if matches!(self.role, SiteRole::Leaving { .. }) && self.is_superseded() {
            self.role = SiteRole::Superseded;
        }
    }
}
