//! Settings of volumes that change while guests use them.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{Registrants, StatusWrites, VERIFY_WITH_POOL, Volume, Writes, verify_period};
use api::time::seconds_text;
use disks::disk::Disk;
use volume_manager::pool::moves;
use volume_manager::{Persist, Volume as PoolVolume, VolumeSettings};

use super::VolumeOps;
use crate::explain::explain;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    VolumeSet {
        name, writes, registrants, checksums, verify_every, iops, rate_bytes_per_second, protected, persist_always, on, labels,
        by_tenant
    } => {
        let follows_pool = verify_every.as_deref() == Some(VERIFY_WITH_POOL);
        let period = |text: &str| if follows_pool { Ok(None) } else { verify_period(text) };
        let settings = VolumeSettings {
            writes: writes.map(Into::into),
            iops: api::limits::iops(iops)?,
            bytes_per_second: api::limits::rate(rate_bytes_per_second)?,
            verify_every_s: verify_every.as_deref().map(period).transpose().map_err(Failure::usage)?,
        };
        let changes = Changes { settings, registrants, checksums, protected, persist_always, on: on.as_deref(), follows_pool, by_tenant };
        let by_session = registrants == Some(Registrants::Session);
        let _domains = by_session.then(|| self.fence_domains.allow_session_registrants(&name)).transpose()?;
        // Validate the labels first, and store them last. Then invalid labels change no setting, and a refused setting changes no
        // label.
        if !labels.is_empty() {
            self.volumes.labels_after(&name, &labels)?;
        }
        let changed = match changes.is_empty() && !labels.is_empty() {
            true => None,
            false => Some(self.volumes.volume_change(&name, changes, operator)?),
        };
        if verify_every.is_some() {
            self.verification.plan_again();
        }
        match changed.filter(|_| labels.is_empty()) {
            Some(volume) => Ok(volume),
            None => {
                self.volumes.volume_label(&name, &labels, operator)?;
                self.volumes.described(&lookup::volume(&self.pool, &name)?)
            }
        }
    },
}

/// What `volume set` changes, apart from labels.
#[derive(Clone, Copy, Default)]
struct Changes<'a> {
    settings: VolumeSettings,
    registrants: Option<Registrants>,
    checksums: Option<bool>,
    protected: Option<bool>,
    persist_always: bool,
    on: Option<&'a [String]>,
    /// The volume's own schedule of verifications is removed in favour of the pool's.
    follows_pool: bool,
    by_tenant: bool,
}

impl Changes<'_> {
    fn is_empty(self) -> bool {
        self.settings == VolumeSettings::default()
            && self.registrants.is_none()
            && self.checksums.is_none()
            && self.protected.is_none()
            && !self.persist_always
            && self.on.is_none()
    }
}

impl VolumeOps {
    pub(in crate::operations) fn status_writes(&self) -> StatusWrites {
        let mut volumes = self.pool.volumes();
        // Do not count mailboxes, because they hold no guest data.
        let mailboxes = Vec::from_iter(self.domains.documents().iter().map(|it| it.mailbox));
        volumes.retain(|it| !mailboxes.contains(&it.uuid()));
        let durable = |volume: &Arc<PoolVolume<Disk>>| {
            Writes::from(volume.record().writes) == Writes::Durable
        };
        let durable = volumes.iter().filter(|volume| durable(volume)).count();
        StatusWrites {
            durable,
            cached: volumes.len() - durable,
        }
    }

    fn labels_after(
        &self,
        name: &str,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<api::labels::Labels, Failure> {
        let mut labels = lookup::volume(&self.pool, name)?.record().labels.clone();
        for (key, value) in changes {
            let key = api::labels::key(key).map_err(Failure::usage)?;
            match value {
                Some(value) => labels.insert(key, value.clone()),
                None => labels.remove(&key),
            };
        }
        api::labels::check(&labels).map_err(Failure::usage)?;
        Ok(labels)
    }

    fn volume_label(
        &self,
        name: &str,
        changes: &BTreeMap<String, Option<String>>,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let _changing = self.locks.change_volumes([name])?;
        let labels = self.labels_after(name, changes)?;
        let keys = Vec::from_iter(changes.keys().map(String::as_str)).join(",");
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { pool.volume_label(&owned, labels).await })?
            .map_err(|error| explain(&error))?;
        self.audit.log().record(Event::Service(
            api::events::ServiceEvent::VolumeLabelsChanged {
                volume: name.to_owned(),
                keys,
                by: operator.clone(),
            },
        ));
        self.serving
            .bring_in_line(&lookup::volume(&self.pool, name)?)
            .map(drop)
    }

    pub(in crate::operations) fn volume_set(
        &self,
        name: &str,
        settings: VolumeSettings,
        registrants: Option<Registrants>,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let changes = Changes {
            settings,
            registrants,
            ..Changes::default()
        };
        self.volume_change(name, changes, operator)
    }

    /// Sets `--registrants initiator` and `--persist always`.
    pub(in crate::operations) fn keep_keys_by_initiator(
        &self,
        name: &str,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let changes = Changes {
            registrants: Some(Registrants::Initiator),
            persist_always: lookup::volume(&self.pool, name)?.record().persist != Persist::Always,
            ..Changes::default()
        };
        self.volume_change(name, changes, operator).map(drop)
    }

    /// Turns the protection from deletion and rollback on or off. The caller must hold the volume's change lock.
    pub(in crate::operations) fn set_protected(
        &self,
        name: &str,
        on: bool,
        operator: &Operator,
    ) -> Result<(), Failure> {
        let volume = lookup::volume(&self.pool, name)?;
        if on && self.domains.is_mailbox(&volume) {
            return Err(Failure::refused(format!(
                "volume {name} is a mailbox, which is deleted only with its fence domain"
            )));
        }
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { pool.volume_set_protected(&owned, on).await })?
            .map_err(|error| explain(&error))?;
        let (volume, by) = (name.to_owned(), operator.clone());
        let event = api::events::ServiceEvent::VolumeProtectionSet { volume, on, by };
        self.audit.log().record(Event::Service(event));
        Ok(())
    }

    /// Sets `--persist always`. The caller must hold the volume's change lock.
    fn persist_always(&self, name: &str, operator: &Operator) -> Result<(), Failure> {
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { pool.volume_persist_always(&owned).await })?
            .map_err(|error| explain(&error))?;
        let (volume, by) = (name.to_owned(), operator.clone());
        let event = api::events::ServiceEvent::VolumePersistSet { volume, by };
        self.audit.log().record(Event::Service(event));
        Ok(())
    }

    fn restrict(&self, name: &str, on: &[String], operator: &Operator) -> Result<(), Failure> {
        let _acting = self.audit.acting(name, operator);
        let (pool, owned, devices) = (Arc::clone(&self.pool), name.to_owned(), on.to_vec());
        self.threads
            .run(move || async move { moves::restrict(&pool, &owned, &devices).await })?
            .map_err(|error| explain(&error))?;
        let event = api::events::ServiceEvent::VolumeDevicesSet {
            volume: name.to_owned(),
            devices: match on {
                [] => "any".to_owned(),
                _ => on.join(","),
            },
            by: operator.clone(),
        };
        self.audit.log().record(Event::Service(event));
        Ok(())
    }

    fn volume_change(
        &self,
        name: &str,
        changes: Changes<'_>,
        operator: &Operator,
    ) -> Result<Volume, Failure> {
        let Changes {
            settings,
            registrants,
            checksums,
            protected,
            persist_always,
            on,
            follows_pool,
            by_tenant,
        } = changes;
        let has_settings = settings != VolumeSettings::default();
        if changes.is_empty() {
            return Err(
                Failure::usage("nothing to set").advise("see 'ringfence volume set --help'")
            );
        }
        self.servers.check_writes(settings.writes.map(Into::into))?;
        let _changing = self.locks.change_volumes([name])?;
        if by_tenant {
            let record = lookup::volume(&self.pool, name)?.record();
            let of_provider = record.provider_limits().unwrap_or_default();
            api::limits::check_within(name, settings.limits_after(record.limits), of_provider)?;
        }
        let warnings = match checksums {
            Some(false) => self.warnings_without_checksums(name)?,
            _ => Vec::new(),
        };
        if let Some(devices) = on {
            self.restrict(name, devices, operator)?;
        }
        if let Some(on) = checksums {
            self.checksums.set(name, on, operator)?;
        }
        if let Some(registrants) = registrants {
            self.reservations
                .set_registrants(name, registrants, operator)?;
        }
        if let Some(on) = protected {
            self.set_protected(name, on, operator)?;
        }
        if persist_always {
            self.persist_always(name, operator)?;
        }
        if !has_settings {
            let mut described = self.described(&lookup::volume(&self.pool, name)?)?;
            described.warnings.extend(warnings);
            return Ok(described);
        }
        let before = lookup::volume(&self.pool, name)?.record();
        let (pool, owned) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .run(move || async move { pool.volume_set_as(&owned, settings, by_tenant).await })?
            .map_err(|error| explain(&error))?;
        // Look the volume up again, because it may have been reopened meanwhile.
        let volume = lookup::volume(&self.pool, name)?;
        let after = volume.record();
        let followed = self.serving.bring_in_line(&volume);
        if after.writes != before.writes {
            let changed = Event::VolumeWritesChanged {
                volume: name.to_owned(),
                writes: after.writes.into(),
                by: operator.clone(),
            };
            self.audit.log().record(changed);
        }
        if let Some(every_s) = settings.verify_every_s {
            self.checksums
                .exempt(name, every_s.is_none() && !follows_pool)?;
            let none = if follows_pool {
                VERIFY_WITH_POOL
            } else {
                "never"
            };
            let every = every_s.map_or_else(|| none.to_owned(), seconds_text);
            self.audit.log().record(Event::VerifyScheduled {
                volume: name.to_owned(),
                every,
                by: operator.clone(),
            });
        }
        if after.limits != before.limits {
            let limits = api::limits::in_words(
                after.limits.iops.map(Into::into),
                after.limits.bytes_per_second.map(Into::into),
            );
            self.audit.log().record(Event::Service(
                api::events::ServiceEvent::VolumeLimitsChanged {
                    volume: name.to_owned(),
                    limits,
                    by: operator.clone(),
                },
            ));
        }
        followed?;
        // Turn on checksums when a mirrored volume gets its first schedule. Without them, a verification could not repair a
        // difference between two copies.
        let is_first_schedule = before.verify.is_none() && after.verify.is_some();
        let implied = (is_first_schedule && after.plexes.len() > 1 && checksums.is_none())
            .then(|| self.checksums.set(name, true, operator));
        let mut described = self.described(&lookup::volume(&self.pool, name)?)?;
        described.warnings.extend(warnings);
        if let Some(Err(failure)) = implied {
            described.warnings.push(format!(
                "it has no checksums, so a difference between two copies is found but not repaired: {}",
                failure.message
            ));
        }
        Ok(described)
    }
}
