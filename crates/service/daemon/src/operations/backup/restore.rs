//! `pool restore`: creates the volumes and fence domains of a backup, all of them or none.
//!
//! The dry run makes every check, and plans where the volumes go.

mod fields;
mod room;
mod servers;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::events::Operator;
use api::failure::Failure;
use api::model::{PoolAddress, Restore};
use api::protocol::{Backup, BackupDevice, QuorumLocation};
use daemon_process::timer::Task;
use disks::disk::{address, lent};

use super::BackupOps;
use crate::lookup;
use crate::operations::checksums::ChecksumChanges;
use crate::operations::pool::dirty_limit::DirtyLimit;
use crate::operations::space::SpaceSettings;
use crate::operations::{Operations, lock};
use crate::target_name::remember;

/// Returns the names of the quorum devices of the backup's fence domains, one entry for each domain that has such a device.
pub(super) fn quorum_devices(backup: &Backup) -> Vec<String> {
    let devices = backup.domains.iter().filter_map(|d| match &d.quorum {
        Some(QuorumLocation::Device(device)) => Some(device.clone()),
        _ => None,
    });
    devices.collect()
}

fn space_settings(backup: &Backup) -> Result<SpaceSettings, Failure> {
    SpaceSettings::read(
        backup.overcommit.as_deref(),
        backup.warn_at.as_deref(),
        backup.give_up_snapshots,
    )
    .map_err(|failure| failure.advise("correct it in the backup"))
}

/// Returns the backup without the UUIDs of removed devices, which older versions wrote into `on` and `keys_on`. Such a device
/// held no data.
fn without_removed_devices(backup: &Backup) -> Backup {
    let is_device = |name: &String| backup.devices.iter().any(|device| device.name == *name);
    let stays = |name: &String| name.parse::<uuid::fmt::Hyphenated>().is_err() || is_device(name);
    let mut cleaned = backup.clone();
    let mailboxes = cleaned
        .domains
        .iter_mut()
        .filter_map(|d| d.mailbox.as_deref_mut());
    for volume in cleaned.volumes.iter_mut().chain(mailboxes) {
        volume.on.retain(stays);
        volume.keys_on.retain(stays);
    }
    cleaned
}

api::handles! { Operations (self, operator, sink):
    PoolRestore { backup, dry_run } => self.backups.pool_restore(&backup, dry_run, operator),
}

impl BackupOps {
    /// Restores a backup. If a volume or a fence domain cannot be created, those created so far are deleted again.
    pub(super) fn pool_restore(
        &self,
        backup: &Backup,
        dry_run: bool,
        operator: &Operator,
    ) -> Result<Restore, Failure> {
        let _alone = lock(&self.turn);
        let mut backup = without_removed_devices(backup);
        self.checksums.complete(&mut backup);
        let backup = &backup;
        ChecksumChanges::of(backup)?;
        DirtyLimit::read(backup.dirty_limit_bytes, backup.dirty_unlimited)?;
        let target_name = fields::check(backup)?;
        self.check_nothing_is_there()?;
        let (backup, adaptations) = &self.adapt_to_servers(backup)?;
        self.check_devices(backup)?;
        if backup.require_encryption {
            let checked = self.encryption.check_can_require();
            checked.map_err(|failure| {
                let advice = failure.advice.clone().unwrap_or_default();
                let advice = format!("{advice}; or remove \"require_encryption\" from the backup");
                failure
                    .about("the backup requires encryption")
                    .advise(advice)
            })?;
        }
        fields::check_options(backup)?;
        backup
            .job_limit
            .map(api::protocol::JobLimit::check)
            .transpose()?;
        if let Some(after) = &backup.repair_after {
            api::model::repair_after(after).map_err(Failure::usage)?;
        }
        for volume in &backup.volumes {
            self.servers
                .check_writes(Some(volume.writes))
                .map_err(|failure| {
                    failure
                        .about(&format!("volume {}", volume.name))
                        .advise("set its \"writes\" to \"durable\" in the backup")
                })?;
        }
        let of_tenants = self.tenants.check_saved(backup)?;
        self.fence_domains
            .domains_fit(&backup.domains, &backup.volumes)?;
        let planned = self.plan_restore(backup)?;
        self.space
            .check_restore(&planned.volumes, space_settings(backup)?)?;
        // Restore the credentials before the volumes, so that no volume is served without CHAP.
        let mut warnings =
            self.servers
                .restore_credentials(backup.credentials.as_ref(), dry_run, operator)?;
        if !dry_run {
            let made = self.with_held(&planned, || self.make_all(backup, operator));
            made.map_err(|failure| match &backup.credentials {
                Some(saved) if saved.has_secrets() => {
                    failure.about("apart from webhooks and CHAP accounts")
                }
                _ => failure,
            })?;
        }
        warnings.extend(self.other_name(&target_name, dry_run)?);
        warnings.extend(planned.warnings.iter().cloned());
        warnings.extend(adaptations.iter().cloned());
        warnings.extend(of_tenants);
        warnings.extend(crate::operations::replica::left_out(backup));
        let there = self.servers.address_list();
        let is_there = |address: &&PoolAddress| there.iter().any(|a| a.address == address.address);
        let missing = backup.addresses.iter().filter(|address| !is_there(address));
        warnings.extend(missing.map(PoolAddress::left_out));
        if let Some(https) = backup
            .https
            .as_ref()
            .filter(|_| !self.servers.https_show().on)
        {
            warnings.push(format!(
                "HTTPS is not restored, because no backup has the pool's CA. Turn it on, and set the clients up again: {}",
                https.command()
            ));
        }
        let volumes = backup.volumes.iter().map(|volume| volume.name.clone());
        let domains = backup.domains.iter().map(|domain| domain.name.clone());
        Ok(Restore {
            restored: !dry_run,
            volumes: volumes.collect(),
            domains: domains.collect(),
            warnings,
        })
    }

    /// Refuses a restore if the pool has volumes or initiators are logged in. A restored volume is empty but has the identity of
    /// the original. Data is lost if a guest sees both, or still has the original's data in its cache.
    fn check_nothing_is_there(&self) -> Result<(), Failure> {
        let volumes = self.pool.volumes();
        if let Some(first) = volumes.first() {
            let name = first.record().name.clone();
            let others = match volumes.len() {
                1 => String::new(),
                more => format!(" and {} more", more - 1),
            };
            return Err(Failure::refused(format!(
                "the pool has volume {name}{others}: a backup can be restored only to empty devices"
            ))
            .advise("to get one volume back, run 'ringfence snapshot restore VOLUME DIRECTORY --settings FILE' with its images and this file; for a whole pool, use other devices and another --state"));
        }
        match lookup::logged_in(&self.service).as_slice() {
            [] => Ok(()),
            users => Err(Failure::refused(format!(
                "initiators are logged in ({}): they would mistake the new, empty disks for their old ones, and write their cached data \
                 to them",
                users.join(", ")
            ))
            .advise("shut the guests down, or log them out, until their data is back")),
        }
    }

    /// Refuses the restore if the pool lacks a device that the backup names for a volume, for its keys, or as a quorum device.
    fn check_devices(&self, backup: &Backup) -> Result<(), Failure> {
        let quorum = quorum_devices(backup);
        let of_mailboxes = backup.domains.iter().flat_map(|domain| &domain.mailbox_on);
        let mut named: BTreeSet<&str> = backup
            .all_volumes()
            .flat_map(|volume| volume.on.iter().chain(&volume.keys_on))
            .chain(of_mailboxes)
            .chain(&quorum)
            .map(String::as_str)
            .collect();
        let there = lookup::device_infos(&self.pool, &self.threads)?;
        if there.is_empty() {
            named.extend(backup.devices.iter().map(|device| device.name.as_str()));
        }
        named.retain(|name| there.iter().all(|device| device.name != *name));
        let Some(first) = named.first() else {
            return Ok(());
        };
        let names = named.iter().copied().collect::<Vec<_>>().join(", ");
        let message = match named.len() {
            1 => format!("device {names} is missing"),
            _ => format!("devices {names} are missing"),
        };
        let known = backup.devices.iter().find(|device| device.name == *first);
        Err(Failure::refused(message).advise(format!(
            "add new devices with these names, at any path: {}",
            known.map_or_else(
                || advice::command!("device add {} PATH", first).to_string(),
                |it| how_to_add(it, &self.links)
            )
        )))
    }

    fn make_all(&self, backup: &Backup, operator: &Operator) -> Result<(), Failure> {
        let refused_before = self.certificates.refused().map_err(Failure::failed)?;
        let (mut certificates, mut volumes, mut domains) = (Vec::new(), Vec::new(), Vec::new());
        let mut tenants = Vec::new();
        let (space, settings) = (&self.space, space_settings(backup)?);
        let settings_before = space.look()?.filter(|_| !settings.is_empty());
        let settings_before = settings_before
            .as_ref()
            .map(SpaceSettings::of)
            .unwrap_or_default();
        let turns_encryption_on = backup.require_encryption && !self.encryption.is_required()?;
        let mut has_reached_settings = false;
        let mut make = || -> Result<(), Failure> {
            // First put the backup's refused certificates on this pool's list of refused certificates, so that a stolen
            // certificate never gives access to a restored volume.
            for certificate in backup.refused_certificates.difference(&refused_before) {
                self.access
                    .certificate_change(certificate, true, operator)?;
                certificates.push(certificate);
            }
            for saved in &backup.tenants {
                self.tenants.begin_restore(saved, backup, operator)?;
                tenants.push(&saved.tenant.name);
            }
            if turns_encryption_on {
                self.whole_pool.require_encryption(true, operator)?;
            }
            space.set(settings, operator)?;
            for volume in &backup.volumes {
                self.volumes.volume_create(volume.clone(), operator)?;
                volumes.push(&volume.name);
            }
            for domain in &backup.domains {
                self.fence_domains.domain_create(domain.clone(), operator)?;
                domains.push(&domain.name);
                if let Some(mailbox) = &domain.mailbox
                    && let Some(registrants) = mailbox.registrants
                {
                    let _changing = self.locks.change_volumes([&*mailbox.name])?;
                    self.reservations
                        .set_registrants(&mailbox.name, registrants, operator)?;
                }
            }
            has_reached_settings = true;
            if let Some(after) = &backup.repair_after {
                self.whole_pool.set_repair_after(after, operator)?;
            }
            let checksums = ChecksumChanges::of(backup)?;
            self.checksums.set_for_pool(checksums, operator)?;
            let dirty_limit = DirtyLimit::read(backup.dirty_limit_bytes, backup.dirty_unlimited)?;
            self.whole_pool.set_dirty_limit(dirty_limit, operator)?;
            if let Some(limit) = backup.job_limit {
                self.jobs.set_job_limit(limit, operator)?;
            }
            for saved in &backup.tenants {
                self.tenants.finish_restore(saved, operator)?;
            }
            self.access.restore_aliases(&backup.aliases)?;
            // Restore the schedules last. They take snapshots, and the cleanup after a failure cannot delete a volume that has
            // any.
            self.schedules
                .restore_schedules(&backup.schedules, operator)
        };
        let Err(failure) = make() else {
            // Protect the volumes only after everything has succeeded, because the cleanup cannot delete a protected volume.
            let protected = backup.protected.iter().try_for_each(|name| {
                let _changing = self.locks.change_volumes([name.as_str()])?;
                self.volumes.set_protected(name, true, operator)
            });
            return protected
                .map_err(|it| it.about("all is restored but the protection of volumes"));
        };
        let domains = domains.iter().rev();
        let domains = domains.map(|domain| self.fence_domains.domain_delete(domain, operator));
        let gone: Result<Vec<()>, Failure> = domains.collect();
        let volumes = volumes.iter().rev();
        let volumes = volumes.map(|volume| {
            self.volumes
                .volume_delete(volume, true, false, None, operator)
        });
        let gone = gone.and(volumes.collect::<Result<Vec<()>, Failure>>());
        let gone = gone.and_then(|_| {
            tenants
                .iter()
                .try_for_each(|name| self.tenancy.tenant_delete(name, operator))
        });
        let accepted = certificates.iter();
        let mut accepted =
            accepted.map(|entry| self.access.certificate_change(entry, false, operator));
        let gone = gone.and_then(|_| accepted.try_for_each(|changed| changed.map(drop)));
        let gone = gone.and_then(|()| space.set(settings_before, operator));
        let gone = gone.and_then(|()| match turns_encryption_on {
            true => self.whole_pool.require_encryption(false, operator),
            false => Ok(()),
        });
        Err(match gone {
            Ok(()) if has_reached_settings => failure.about("no volume is restored, but the pool may keep the backup's settings and aliases"),
            Ok(()) => failure.about("nothing is restored"),
            Err(left) => Failure::failed(format!(
                "the backup is only partly restored: {failure}; and the restored part could not be removed: {left}"
            ))
            .advise("'ringfence volume list' and 'ringfence domain list' show it: delete it, then try again"),
        })
    }

    /// Handles a backup whose target name (`known`) differs from the one being served. Stores that name for the next start,
    /// unless the operator has set `--target-name`. Returns a warning that tells the operator what to do.
    fn other_name(&self, known: &str, dry_run: bool) -> Result<Option<String>, Failure> {
        let served = &self.target_name;
        if known == served {
            return Ok(None);
        }
        if !self.is_named && !dry_run {
            let (pool, name) = (Arc::clone(&self.pool), known.to_owned());
            self.threads.run(move || async move { remember(&pool, &name).await })?
                .map_err(|error| {
                    Failure::failed(format!(
                        "everything is restored, but the pool cannot store the target's name: {error}"
                    ))
                    .advise(format!("start the daemon with --target-name {known}"))
                })?;
            self.access.note_restored_name(known);
            self.timer.wake(Task::Health);
        }
        let how = if self.is_named {
            format!("start the daemon with --target-name {known}")
        } else {
            "restart the daemon after the restore, so that it uses that name".to_owned()
        };
        Ok(Some(format!(
            "initiators know the target as {known}, and here it is {served}: {how}"
        )))
    }
}

/// Returns the `device add` command for a device of the backup.
fn how_to_add(device: &BackupDevice, links: &links::Links) -> String {
    let BackupDevice { name, path, .. } = device;
    let in_server = lent(path);
    let path = in_server.as_ref().map_or(path, |it| &it.path);
    let server = in_server.as_ref().map(|it| &it.computer);
    let server = server.filter(|server| links.peer(server).is_ok());
    let server = server.map_or_else(String::new, |server| format!("{server}:"));
    let is_disk = path.starts_with("/dev") || address(path).is_ok_and(|there| there.is_some());
    let size = device.needs_bytes.unwrap_or(device.size_bytes);
    advice::command!("device add {} {}{}", name, server, path.display())
        .with_option("--size {}", (!is_disk && !path.exists()).then_some(size))
        .with_flag("--direct", device.direct)
        .with_option(
            "--secret-file {}",
            device.secret_file.as_ref().map(|it| it.display()),
        )
        .to_string()
}
