//! The events of the daemon's own door: its files, its names, its certificates, and who was let see nothing.

use derive_more::Display;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Operator;
use crate::model::TokenRole;

/// How a daemon ended that did not stop by itself.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Crash {
    /// It was killed or died, while the server kept running.
    #[display("after a crash: the previous daemon was killed or died")]
    Daemon,
    /// The server went down with it.
    #[display("after a crash: the server went down while the daemon served")]
    #[serde(rename = "machine")]
    Computer,
}

/// What happened at the door.
#[derive(Clone, Debug, Display, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ServiceEvent {
    /// Files were reloaded on SIGHUP and are in effect.
    #[display("read again: {}", files.join(", "))]
    FilesRead {
        /// The files.
        files: Vec<String>,
    },
    /// Files could not be reloaded. Their previous contents stay in effect.
    #[display("NOT RELOADED, the previous contents stay in effect: {}: {reason}", files.join(", "))]
    FilesNotRead {
        /// The files.
        files: Vec<String>,
        /// What is wrong.
        reason: String,
    },
    /// The target name differs from the one that the initiators of this pool know.
    #[display(
        "the target is called {to} now: initiators that know it as {from} DO NOT FIND IT (serve --target-name {from})"
    )]
    TargetRenamed {
        /// The previous target name.
        from: String,
        /// The current target name.
        to: String,
    },
    /// An initiator requested a volume that it has no grant for. Reported once an hour for each.
    #[display("{}{}", of_tenant(tenant), not_granted(initiator, address, *lun, volume.as_deref()))]
    NotGranted {
        /// The tenant; missing for the provider.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<String>,
        /// The initiator.
        initiator: String,
        /// From where.
        address: String,
        /// The LUN that it asked for; null when it listed the volumes and saw none.
        lun: Option<u16>,
        /// The volume there; null when there is none.
        volume: Option<String>,
    },
    /// A certificate expires soon or has expired. Reported once a day, starting 60 days before it expires.
    #[display(
        "the certificate of {certificate} (serial {serial}, {at}) EXPIRES at {ends:.0}: renew it"
    )]
    CertificateEnds {
        /// The name in the certificate.
        certificate: String,
        /// Its serial number.
        serial: String,
        /// Where it was seen: a file, or the address of a client.
        at: String,
        /// When it expires.
        ends: Timestamp,
    },
    /// A token that is in use expires soon or has expired. Reported once a day.
    #[display("token {token} EXPIRES at {expires:.0}: replace it")]
    TokenExpires {
        /// Its name.
        token: String,
        /// When it stops working.
        expires: Timestamp,
    },
    /// A certificate is not accepted any more.
    #[display("certificate {certificate} refused from now on by {by}")]
    CertificateRefused {
        /// The name or serial number.
        certificate: String,
        /// Who requested it.
        by: Operator,
    },
    /// A certificate that was refused is accepted again.
    #[display("certificate {certificate} accepted again by {by}")]
    CertificateAccepted {
        /// The name or serial number.
        certificate: String,
        /// Who requested it.
        by: Operator,
    },
    /// The pool's CA has issued a certificate for a fence agent.
    #[display(
        "certificate {certificate} (serial {serial}) issued for fence domain {domain} by {by}"
    )]
    CertificateIssued {
        /// Its name.
        certificate: String,
        /// Its serial number.
        serial: String,
        /// The only fence domain in which it is valid.
        domain: String,
        /// Who requested it.
        by: Operator,
    },
    /// The certificates that the pool's CA had issued for a member were revoked.
    #[display("certificates of {member} in fence domain {domain} revoked by {by}")]
    CertificatesRevoked {
        /// The fence domain.
        domain: String,
        /// The member.
        member: String,
        /// Who requested it.
        by: Operator,
    },
    /// HTTPS and the agent port with the pool's own CA were turned on, changed, or turned off.
    #[display(
        "HTTPS turned {} by {by}{}",
        if *on { "on" } else { "off" },
        if *new_ca { ", with a new CA" } else { "" }
    )]
    HttpsSet {
        /// Whether they are on now.
        on: bool,
        /// Whether a CA was created.
        new_ca: bool,
        /// Who requested it.
        by: Operator,
    },
    /// Labels of a volume were set or removed.
    #[display("{volume}: labels {keys} changed by {by}")]
    VolumeLabelsChanged {
        /// The volume.
        volume: String,
        /// The keys of those labels, separated by commas.
        keys: String,
        /// Who requested it.
        by: Operator,
    },
    /// The protection of a volume from deletion and rollback was turned on or off.
    #[display("{volume}: protection turned {} by {by}", if *on { "on" } else { "off" })]
    VolumeProtectionSet {
        /// The volume.
        volume: String,
        /// Whether it is protected now.
        on: bool,
        /// Who requested it.
        by: Operator,
    },
    /// The keys of a volume now survive every reboot of the servers.
    #[display("{volume}: persist set to always by {by}")]
    VolumePersistSet {
        /// The volume.
        volume: String,
        /// Who requested it.
        by: Operator,
    },
    /// An operator has chosen the devices that a volume may use.
    #[display("{volume}: allowed devices set to {devices} by {by}")]
    VolumeDevicesSet {
        /// The volume.
        volume: String,
        /// Their names, separated by commas, or `any`.
        devices: String,
        /// Who requested it.
        by: Operator,
    },
    /// An operator started or controlled the verification of the whole pool.
    #[display("verification of the pool {action} by {by}")]
    PoolVerifyRequested {
        /// `started`, `paused`, `resumed` or `cancelled`.
        action: String,
        /// Who requested it.
        by: Operator,
    },
    /// The verification of the whole pool has reached its end.
    #[display("pool verified: {} repaired, problems left: {problems}", crate::size::HumanSize(*repaired_bytes))]
    PoolVerified {
        /// What was repaired.
        repaired_bytes: u64,
        /// How many parts were not verified completely, or keep damage or a difference.
        problems: u32,
    },
    /// The rate limits of a volume were changed.
    #[display("{volume}: limits set to {limits} by {by}")]
    VolumeLimitsChanged {
        /// The volume.
        volume: String,
        /// Its limits now, in words.
        limits: String,
        /// Who requested it.
        by: Operator,
    },
    /// A tenant was created.
    #[display("tenant {tenant} created by {by}: {settings}")]
    TenantCreated {
        /// The tenant.
        tenant: String,
        /// Its settings now, in words.
        settings: String,
        /// Who requested it.
        by: Operator,
    },
    /// A tenant was changed.
    #[display("tenant {tenant} changed by {by}: {settings}")]
    TenantChanged {
        /// The tenant.
        tenant: String,
        /// Its settings now, in words.
        settings: String,
        /// Who requested it.
        by: Operator,
    },
    /// A tenant was deleted.
    #[display("tenant {tenant} deleted by {by}")]
    TenantDeleted {
        /// The tenant.
        tenant: String,
        /// Who requested it.
        by: Operator,
    },
    /// An operator chose how many jobs run at a time.
    #[display("the limit of jobs set to {limit} by {by}")]
    JobLimitSet {
        /// The number of jobs.
        limit: u16,
        /// Who requested it.
        by: Operator,
    },
    /// An operator chose how much data may have to be compared after a crash.
    #[display("the dirty limit set to {} by {by}", crate::model::dirty_limit_text(*limit_bytes, *unlimited))]
    DirtyLimitSet {
        /// The limit.
        limit_bytes: u64,
        /// It is lifted for volumes on two servers.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        unlimited: bool,
        /// Who requested it.
        by: Operator,
    },
    /// A token for the HTTP API was created.
    #[display("token {token} created by {by} with the role {role}")]
    TokenAdded {
        /// The name of the token.
        token: String,
        /// Its role: `read`, `volumes`, `operate` or `admin`.
        role: TokenRole,
        /// Who requested it.
        by: Operator,
    },
    /// A token was removed and is no longer valid.
    #[display("token {token} removed by {by}")]
    TokenRemoved {
        /// The name of the token.
        token: String,
        /// Who requested it.
        by: Operator,
    },
    /// A CHAP account was added to the pool, or replaced.
    #[display("{}CHAP account {user} added by {by}", of_tenant(tenant))]
    ChapAdded {
        /// The tenant; missing for the provider.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<String>,

        /// The name that the initiator logs in with.
        user: String,
        /// Who requested it.
        by: Operator,
    },
    /// A CHAP account was removed from the pool.
    #[display("{}CHAP account {user} removed by {by}", of_tenant(tenant))]
    ChapRemoved {
        /// The tenant; missing for the provider.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<String>,

        /// The name that the initiator logged in with.
        user: String,
        /// Who requested it.
        by: Operator,
    },
    /// An alert was added. Its receiver is notified of problems from now on.
    #[display("alert {alert} to {to} added by {by}")]
    AlertAdded {
        /// Its name.
        alert: String,
        /// The receiver: a program, or the host of a webhook.
        #[serde(deserialize_with = "without_password")]
        to: String,
        /// Who requested it.
        by: Operator,
    },
    /// An initiator was given an alias, or its alias was removed.
    #[display("alias of {initiator} {} by {by}", alias.as_ref().map_or_else(|| "removed".to_owned(), |alias| format!("set to {alias}")))]
    AliasSet {
        /// Its iSCSI name or NQN.
        initiator: String,
        /// The alias, or null.
        alias: Option<String>,
        /// Who requested it.
        by: Operator,
    },
    /// A run of `backup create` has ended.
    #[display("backup of {volumes} to {directory} by {by} {}", failure.as_ref().map_or_else(|| "is complete".to_owned(), |why| format!("FAILED: {why}")))]
    BackupEnded {
        /// The directory.
        directory: String,
        /// Which volumes were to be backed up, in words.
        volumes: String,
        /// Why it has failed, or null.
        failure: Option<String>,
        /// Who made it.
        by: Operator,
    },
    /// The pool no longer warns about the backups to a directory.
    #[display("backups to {directory} are no longer watched, by {by}")]
    BackupForgotten {
        /// The directory.
        directory: String,
        /// Who requested it.
        by: Operator,
    },
    /// An alert was removed.
    #[display("alert {alert} REMOVED by {by}")]
    AlertRemoved {
        /// Its name.
        alert: String,
        /// Who requested it.
        by: Operator,
    },
    /// An API client was rejected because its certificate is refused, expired, from another authority, or missing. Reported once
    /// a day for each.
    #[display("{} from {address} rejected by the API: {reason}{}", certificate.as_deref().unwrap_or("a client"), serial.as_ref().map_or_else(String::new, |serial| format!(" (serial {serial})")))]
    ApiClientRefused {
        /// The name in the certificate; null if the connection failed before that.
        certificate: Option<String>,
        /// Its serial number, or null.
        serial: Option<String>,
        /// From where.
        address: String,
        /// The reason.
        reason: String,
    },
}

/// Older versions logged the password and the query of a webhook's address.
fn without_password<'de, D: serde::Deserializer<'de>>(field: D) -> Result<String, D::Error> {
    let to = String::deserialize(field)?;
    Ok(if to.starts_with('/') {
        to
    } else {
        crate::alert::address::shown(&to)
    })
}

fn of_tenant(tenant: &Option<String>) -> String {
    tenant
        .as_ref()
        .map_or_else(String::new, |tenant| format!("tenant {tenant}: "))
}

fn not_granted(initiator: &str, address: &str, lun: Option<u16>, volume: Option<&str>) -> String {
    match (lun, volume) {
        // The usual command would be a grant to a prefix, which the initiator chose.
        (Some(_), Some(_)) | (None, _) if initiator.contains('*') => format!(
            "{initiator} from {address} has no grant, and a name with '*' cannot be granted alone: rename the initiator"
        ),
        (Some(lun), Some(volume)) => format!(
            "{volume}: {initiator} from {address} asked for LUN {lun} and has no grant: {}",
            advice::command!("grant {} {} rw", volume, initiator)
        ),
        (Some(lun), None) => {
            format!("{initiator} from {address} asked for LUN {lun}, which no volume has")
        }
        (None, _) => format!(
            "{initiator} from {address} sees no volume, since it has no grant: {}",
            advice::command!("grant VOLUME {} rw", initiator)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_to_give_can_be_copied() {
        let event = ServiceEvent::NotGranted {
            initiator: "iqn.x:sql server's".into(),
            address: "10.0.0.7:4000".into(),
            lun: Some(3),
            volume: Some("data".into()),
            tenant: None,
        };
        let text = event.to_string();
        assert!(
            text.ends_with(r"ringfence grant data 'iqn.x:sql server'\''s' rw"),
            "{text}"
        );
        let text = not_granted("iqn.*", "10.0.0.7:4000", Some(3), Some("data"));
        assert!(!text.contains("ringfence grant"), "{text}");
    }
}
