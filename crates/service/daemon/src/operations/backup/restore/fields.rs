//! Checks of a backup that need no pool. People edit backups, so a field that a restore could not use, or would ignore, is
//! refused.

use std::collections::BTreeSet;

use api::failure::Failure;
use api::model::{NewSchedule, PoolAddress};
use api::names::{Grantee, grantee, iscsi_name, object_name};
use api::protocol::{Backup, DomainCreate, OPTIONS_LEFT_OUT, VolumeCreate};
use fencing::mailbox::MAILBOX_BYTES;

/// Checks those fields of the backup that are not checked later, when its volumes and fence domains are created. Returns the
/// backup's target name in normal form.
pub(super) fn check(backup: &Backup) -> Result<String, Failure> {
    Backup::check_format(Some(&backup.format), Some(backup.version.into()))
        .map_err(|failure| failure.about("the backup"))?;
    let target_name = &backup.target_name;
    let target_name =
        iscsi_name(target_name).map_err(wrong(format!("target_name {target_name:?}")))?;
    let mut devices = BTreeSet::new();
    for device in &backup.devices {
        let wrong = wrong(format!("device {:?}", device.name));
        object_name(&device.name).map_err(&wrong)?;
        if !devices.insert(&device.name) {
            return Err(wrong("it appears twice".to_owned()));
        }
    }
    for volume in backup.all_volumes() {
        check_volume(volume, &backup.domains).map_err(wrong(format!("volume {}", volume.name)))?;
    }
    for name in &backup.protected {
        if backup.volumes.iter().all(|it| it.name != *name) {
            return Err(wrong("protected".to_owned())(format!(
                "{name:?} is not in the backup"
            )));
        }
    }
    for domain in &backup.domains {
        check_mailbox(domain).map_err(wrong(format!("fence domain {}", domain.name)))?;
    }
    crate::operations::access::aliases::check(&backup.aliases)?;
    let mut schedules = BTreeSet::new();
    for schedule in &backup.schedules {
        let wrong = wrong(format!(
            "schedule {:?}",
            schedule.name.as_deref().unwrap_or_default()
        ));
        if !schedules.insert(check_schedule(schedule, backup).map_err(&wrong)?) {
            return Err(wrong("it appears twice".to_owned()));
        }
    }
    for address in &backup.addresses {
        check_address(address).map_err(wrong(format!("address {}", address.address)))?;
    }
    if backup.refused_certificates.contains("") {
        return Err(wrong("refused_certificates".to_owned())(
            "an entry is empty".to_owned(),
        ));
    }
    let volumes: BTreeSet<&String> = backup.all_volumes().map(|volume| &volume.name).collect();
    if !backup.placement.is_empty() && !backup.placement.keys().eq(volumes) {
        return Err(
            Failure::usage("placement: it does not name the same volumes as the backup")
                .advise("remove \"placement\" from the backup to let the pool choose"),
        );
    }
    Ok(target_name)
}

fn wrong(what: String) -> impl Fn(String) -> Failure {
    move |why| Failure::usage(format!("{what}: {why}")).advise("correct it in the backup")
}

/// Checks a schedule of the backup, and returns the schedule's name.
fn check_schedule(schedule: &NewSchedule, backup: &Backup) -> Result<String, String> {
    let (name, _) = crate::operations::schedule::check(schedule)?;
    let mut volumes = schedule
        .volumes
        .iter()
        .filter(|name| backup.volumes.iter().all(|it| it.name != **name));
    let domain = schedule
        .domain
        .as_ref()
        .filter(|name| backup.domains.iter().all(|it| it.name != **name));
    match volumes.next().or(domain) {
        Some(missing) => Err(format!("{missing} is not in the backup")),
        None => Ok(name),
    }
}

fn check_volume(volume: &VolumeCreate, domains: &[DomainCreate]) -> Result<(), String> {
    if volume.shape.mirrors == Some(0) {
        return Err("\"mirrors\" counts all copies, so it is at least 1".to_owned());
    }
    let mut seen = BTreeSet::new();
    for named in volume.grants.keys() {
        let normal = grantee(named).map_err(|why| format!("the grant to {named:?}: {why}"))?;
        if let Grantee::Domain(name) = Grantee::parse(&normal)
            && domains.iter().all(|domain| domain.name != name)
        {
            return Err(format!(
                "it has a grant to {named}, and the backup has no such fence domain"
            ));
        }
        if let Some(twice) = seen.replace(normal) {
            return Err(format!("it has two grants to {twice}"));
        }
    }
    Ok(())
}

fn check_mailbox(domain: &DomainCreate) -> Result<(), String> {
    let Some(mailbox) = &domain.mailbox else {
        return Ok(());
    };
    let name = format!("{}-mailbox", domain.name);
    if mailbox.name != name {
        Err(format!("its mailbox must be named {name}"))
    } else if mailbox.size_bytes != MAILBOX_BYTES {
        Err(format!(
            "the \"size_bytes\" of its mailbox must be {MAILBOX_BYTES}"
        ))
    } else if mailbox.thin == Some(true) {
        Err("its mailbox cannot be thin".to_owned())
    } else if !domain.mailbox_on.is_empty() {
        Err("\"mailbox_on\" has no effect beside \"mailbox\": name the devices in the mailbox's \"on\"".to_owned())
    } else {
        Ok(())
    }
}

fn check_address(address: &PoolAddress) -> Result<(), String> {
    let ip = address.address;
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    // Allow only harmless characters in the interface name, because it appears in a command that is pasted into a shell.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:@".contains(c);
    let is_name = |name: &String| (1..=15).contains(&name.len()) && name.chars().all(is_plain);
    if ip.is_unspecified() || ip.is_multicast() || address.tcp_port == 0 {
        Err("initiators cannot connect to it".to_owned())
    } else if !(1..=bits).contains(&address.prefix) {
        Err(format!("its prefix must be 1 to {bits}"))
    } else if address.target_port == 0 {
        Err("target ports are numbered from 1".to_owned())
    } else if !address.interface.iter().all(is_name) {
        Err(
            "an interface's name has 1 to 15 letters, digits, '-', '_', '.', ':' and '@'"
                .to_owned(),
        )
    } else {
        Ok(())
    }
}

/// Refuses a backup from which the options of a fence agent were left out, because they may be secret. Without its options, the
/// agent would fail when a member has to be fenced.
pub(super) fn check_options(backup: &Backup) -> Result<(), Failure> {
    let members = backup.domains.iter().flat_map(|domain| &domain.members);
    for (name, member) in members {
        let mut methods = member.methods.iter();
        if let Some(method) = methods.find(|method| method.ends_with(OPTIONS_LEFT_OUT)) {
            return Err(Failure::refused(format!(
                "the backup has no options for {} of member {name}",
                method.trim_end_matches(OPTIONS_LEFT_OUT)
            ))
            .advise("they may be secret, so they were omitted: replace '...' in the file with them, as KEY=VALUE&KEY=VALUE; 'pool backup \
                 --secrets' includes them"));
        }
    }
    Ok(())
}
