//! Other sites, and the groups of volumes that are replicated between them.

use std::net::SocketAddr;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::AccessRight;
use super::words::words;
use crate::time::Period;

/// The shortest and the longest period of a group, in seconds. The second is also the longest time to keep points.
const PERIODS_S: std::ops::RangeInclusive<u64> = 60..=365 * 86_400;
/// The lowest rate of a group. At a lower one, the other site would take the pauses for a broken connection.
const LOWEST_RATE: u64 = 100_000;

/// The other sites of a pool, and its port for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Sites {
    /// Where the active server listens for other sites. Null if it does not.
    pub listen: Option<SocketAddr>,
    /// Why the port is not open, or why the sites or the groups cannot be read. Null if all is well.
    pub failure: Option<String>,
    /// The other sites, by name.
    pub sites: Vec<Site>,
}

/// Another pool that this one is paired with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Site {
    /// This site's name for it.
    pub name: String,
    /// Where it listens, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The SHA-256 of its certificate.
    pub fingerprint: String,
    /// The most space that its replicas may take here. Null if there is no limit.
    pub quota_bytes: Option<u64>,
    /// The space of its replicas here, with their copies and recovery points. A thin replica counts with at least its size.
    pub used_bytes: u64,
    /// The groups that are replicated to it or from it.
    pub groups: Vec<String>,
}

/// What another site needs to pair with this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteInvitation {
    /// The text for `site add`. It works once.
    pub invitation: String,
    /// When it expires.
    pub expires: Timestamp,
    /// The addresses of this site that it names.
    pub addresses: Vec<String>,
}

words! {
    /// What a site does with a group.
    pub enum ReplicaRole {
        /// It serves the volumes, and sends them.
        Primary => "primary",
        /// It receives the volumes. No guest sees them.
        Replica => "replica",
        /// It has stopped serving for a planned switch, which can still be cancelled.
        Leaving => "leaving",
        /// The other site has all data, and has not yet confirmed that it serves.
        HandingOver => "handing-over",
        /// It has stopped serving, because the other site was promoted.
        Superseded => "superseded",
    }
}

words! {
    /// Which site was promoted last, while both have data of their own.
    pub enum PromotedSite {
        /// This one.
        This => "this",
        /// The other one.
        Other => "other",
    }
}

words! {
    /// How much a lack matters.
    pub enum LackLevel {
        /// It is a difference that guests may notice.
        Note => "note",
        /// Some guests would not work, or would be less protected.
        Warning => "warning",
        /// The site cannot serve the group.
        Blocking => "blocking",
    }
}

/// Volumes that are copied to another site as of one instant, as one of the two sites sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaGroup {
    /// Its name at both sites.
    pub name: String,
    /// The other site.
    pub site: String,
    /// This site's role.
    pub role: ReplicaRole,
    /// It rises with each switch and each forced promotion.
    pub epoch: u64,
    /// Set while both sites have data of their own. One of them has to rejoin.
    pub conflict: Option<PromotedSite>,
    /// The primary was restored from an older copy, and the receiver has newer data. One of them has to be promoted by force.
    #[serde(default)]
    pub source_went_back: bool,
    /// Both sites have rejoined, so neither serves. One of them has to be promoted by force.
    #[serde(default)]
    pub both_are_replicas: bool,
    /// This site serves the group, and the other site has not answered since the start. That site may serve it too.
    #[serde(default)]
    pub unconfirmed: bool,
    /// Its volumes, by name.
    pub volumes: Vec<String>,
    /// Its fence domain, or null.
    pub domain: Option<String>,
    /// The members of that domain.
    pub members: Vec<String>,
    /// The period of the recovery points, in seconds.
    pub every_s: u64,
    /// The most bytes per second that this site sends. Null if there is no limit.
    pub rate_bytes_per_second: Option<u64>,
    /// Whether this site compresses what it sends.
    pub compress: bool,
    /// For how many seconds this site keeps the points that it has received.
    pub keep_s: u64,
    /// The instant of the last point that both sites have. Null until the first copy is complete.
    pub last_point: Option<Timestamp>,
    /// The age of that point in seconds. Without one, the age of the group.
    pub age_s: u64,
    /// The date of that point is in the future, so its age is not known.
    #[serde(default)]
    pub dated_in_future: bool,
    /// How many seconds the other site's clock is ahead, or behind if negative. Null up to a minute, or if it is not known.
    pub other_clock_ahead_s: Option<i64>,
    /// The bytes of the present point that are not sent or compared yet. Null if this site is not sending.
    pub left_bytes: Option<u64>,
    /// An operator has paused the group, or the job of its transfer.
    #[serde(default)]
    pub paused: bool,
    /// What the last comparison has found wrong in the replicas and has sent again, in whole MiB. Null if there was no comparison
    /// since the daemon started.
    pub corrected_bytes: Option<u64>,
    /// The first 16 of those ranges in volumes without checksums. Either site may have had the damage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<crate::schemas::DamagedRange>")]
    pub disputed: Vec<pool_model::DamagedRange>,
    /// The volumes that have the name of a deleted volume of the group, and are not replicated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    /// The volumes that the other site serves in this group, while this site serves them outside it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub served_twice: Vec<String>,
    /// New replicas are thin even if their volumes are thick.
    #[serde(default)]
    pub thin: bool,
    /// The data that was sent since the daemon started, before compression.
    pub sent_bytes: u64,
    /// What that data and all other messages took on the network, without the headers of TLS and TCP.
    pub wire_bytes: u64,
    /// The data that was received since the daemon started.
    pub received_bytes: u64,
    /// When the sites last spoke about it. Null if they have not since the daemon started.
    pub contact: Option<Timestamp>,
    /// Why the last attempt to send or to receive has failed. Null if it has not.
    pub failure: Option<String>,
    /// What the receiving site lacks for a takeover.
    pub lacks: Vec<Lack>,
    /// The recovery points at this site, oldest first. Only the reply for one group has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub points: Vec<RecoveryPoint>,
    /// What to know about a new group, a drill, a switch or a promotion. Only the reply to that command has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The clones of a drill.
    pub test_volumes: Vec<String>,
}

impl ReplicaGroup {
    /// Whether the last point is older than three periods, or may be.
    pub fn is_late(&self) -> bool {
        self.dated_in_future || self.age_s > self.every_s.saturating_mul(3)
    }

    /// How the clocks of the sites differ, in words.
    pub fn clock_difference(&self) -> Option<String> {
        let seconds = self.other_clock_ahead_s?;
        let amount = crate::time::rough_seconds_text(seconds.unsigned_abs());
        let direction = if seconds > 0 { "ahead of" } else { "behind" };
        Some(format!(
            "the clock of site {} is {amount} {direction} this site's",
            self.site
        ))
    }

    /// Why an operator has to choose the site that serves, and how to do that.
    pub fn open_choice(&self) -> Option<(String, String)> {
        let (name, site) = (&self.name, &self.site);
        let what = match self.role {
            _ if self.both_are_replicas => {
                format!("no site serves replica group {name}, because both are replicas")
            }
            _ if !self.source_went_back => return None,
            ReplicaRole::Replica => format!(
                "site {site} went back in time, and this site has newer data of replica group {name}"
            ),
            _ => format!(
                "this site went back in time, and site {site} has newer data of replica group {name}"
            ),
        };
        let mut advice = format!(
            "run '{}' at the site whose data is to be served",
            advice::command!("replica promote {} --force --members ...", name)
        );
        if self.both_are_replicas {
            advice += "; it serves its last point, and its later writes are in the snapshots diverged-DATE-TIME";
        } else if self.role != ReplicaRole::Superseded {
            advice += "; until then, keep the guests off at the site that went back, because it has lost the newer fences too";
        }
        Some((what, advice))
    }
}

/// Something that a site lacks for a takeover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lack {
    /// How much it matters.
    pub level: LackLevel,
    /// What it is, and what to do at that site.
    pub what: String,
}

/// The state of all volumes of a group at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryPoint {
    /// Its name, which is also that of its snapshots.
    pub name: String,
    /// Its instant.
    pub time: Timestamp,
    /// False if one of its snapshots was lost or deleted.
    pub usable: bool,
    /// One of its snapshots is known to have damaged blocks. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
}

/// What a promotion has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Promotion {
    /// The group as it is now.
    pub group: ReplicaGroup,
    /// The point that is served. Null if the site serves its own data.
    pub point: Option<RecoveryPoint>,
    /// The members that are fenced now.
    pub fenced: Vec<String>,
    /// The grants that were set to `none`.
    pub suspended: Vec<SuspendedGrant>,
    /// The volumes whose registrants have to register again.
    pub recovered: Vec<String>,
    /// What `without_lost` has left out, in words. Omitted if nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<String>,
}

/// A grant that a forced promotion has set to `none`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SuspendedGrant {
    /// The volume.
    pub volume: String,
    /// The initiator or the prefix.
    pub initiator: String,
    /// The access that it had.
    pub access: AccessRight,
}

/// What a site has kept when it became the replica of a promoted site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rejoined {
    /// The group as it is now.
    pub group: ReplicaGroup,
    /// The held snapshot of each volume, with the data that this site had.
    pub snapshot: String,
    /// How much was written here since the last common point. Null if that point is gone.
    pub diverged_bytes: Option<u64>,
}

/// Reads the period of a group, in seconds.
///
/// # Errors
/// What is expected.
pub fn replica_period(text: &str) -> Result<u64, String> {
    let seconds = Some(Period::parse(text)?.seconds()).filter(|it| PERIODS_S.contains(it));
    seconds.ok_or_else(|| "the period must be 1m to 365d, like 5m or 1h".to_owned())
}

/// Reads for how long points are kept, in seconds.
///
/// # Errors
/// What is expected.
pub fn replica_keep(text: &str) -> Result<u64, String> {
    if ["0", "none"].contains(&text.trim()) {
        return Ok(0);
    }
    let seconds = Period::parse(text)
        .ok()
        .map(Period::seconds)
        .filter(|it| it <= PERIODS_S.end());
    seconds.ok_or_else(|| {
        "give a time of at most 365d, like 24h or 7d, or 'none' for only the last point".to_owned()
    })
}

/// Checks the rate of a group. Zero is no limit.
///
/// # Errors
/// What is expected.
pub fn replica_rate(bytes_per_second: u64) -> Result<Option<u64>, String> {
    match bytes_per_second {
        0 => Ok(None),
        LOWEST_RATE.. => Ok(Some(bytes_per_second)),
        _ => Err("the rate is in bytes per second, and must be at least 100K".to_owned()),
    }
}
