//! A tenant's placement rules: the devices that it may use, and its minimum number of copies. Both apply when a volume is
//! created. Health reports volumes that break the rules later.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::failure::{Code, Failure};
use api::health::Level;
use api::names::tenant;
use monitoring::health::Finding;
use volume_manager::config::{DeviceRole, MAX_PLEXES, TenantRecord};
use volume_manager::pool::{devices, servers};
use volume_manager::{DeviceInfo, VolumeRecord};

use crate::Tenants;

/// Validates `--min-copies`. Returns `None` for 1, which restricts nothing. The limit is half of `MAX_PLEXES`, because a
/// migration doubles the number of copies for a while.
pub(crate) fn copies_min(copies: usize) -> Result<Option<usize>, Failure> {
    const MOST: usize = MAX_PLEXES / 2;
    match copies {
        1..=MOST => Ok((copies > 1).then_some(copies)),
        _ => Err(Failure::usage(format!(
            "the least number of copies is 1 to {MOST}, not {copies}"
        ))),
    }
}

impl Tenants {
    /// The devices that store data, by name.
    fn data_devices(&self) -> Result<BTreeMap<String, DeviceInfo>, Failure> {
        let all = self.on_pool(async |pool| Ok(devices::list_without_volumes(pool).await))?;
        Ok(all
            .into_iter()
            .filter(|it| it.role == DeviceRole::Data)
            .map(|it| (it.name.clone(), it))
            .collect())
    }

    fn most_copies(&self, on: Vec<String>) -> Result<usize, Failure> {
        self.on_pool(async move |pool| Ok(servers::most_copies(pool, &on).await))
    }

    /// Refuses placement rules with which a tenant could create no volume. `on` lists the devices that it may use (empty for
    /// all), and `copies_min` is its minimum number of copies.
    pub(crate) fn check_rules(
        &self,
        on: &[String],
        copies_min: Option<usize>,
    ) -> Result<(), Failure> {
        let (devices, copies) = (self.data_devices()?, copies_min.unwrap_or(0));
        if let Some(name) = on.iter().find(|name| !devices.contains_key(*name)) {
            return Err(
                Failure::not_found(format!("no device named {name} stores data"))
                    .advise("see 'ringfence device list'"),
            );
        }
        let count = self.most_copies(match on.is_empty() {
            true => devices.into_keys().collect(),
            false => on.to_vec(),
        })?;
        match count < copies {
            true => Err(Failure::refused(format!(
                "{copies} copies need {copies} devices, each in another server if the pool has several, and the tenant would have {count}"
            ))
            .with_code(Code::TooFewDevices)
            .advise("give it more devices with --on, or lower --min-copies")),
            false => Ok(()),
        }
    }

    fn record_of_owner(&self, volume: &str) -> Option<TenantRecord> {
        Some(self.all().get(tenant::of(volume)?)?.record.clone())
    }

    /// The devices for the new volume named `volume`, if the request names none. An empty list allows any device.
    ///
    /// # Errors
    /// The volume's tenant is restricted to certain devices, and the pool no longer has any of them.
    pub fn devices_for(&self, volume: &str) -> Result<Vec<String>, Failure> {
        let mut on = self.record_of_owner(volume).unwrap_or_default().on;
        if !on.is_empty() {
            let devices = self.data_devices()?;
            on.retain(|name| devices.contains_key(name));
            if on.is_empty() {
                return Err(
                    Failure::refused("the pool has none of the tenant's devices any more")
                        .with_code(Code::TooFewDevices)
                        .advise("give it others with 'ringfence tenant set --on'"),
                );
            }
        }
        Ok(on)
    }

    /// The least number of copies for the new volume of this name.
    pub fn least_copies_for(&self, volume: &str) -> usize {
        self.record_of_owner(volume)
            .and_then(|it| it.copies_min)
            .unwrap_or(1)
    }

    /// One warning for each tenant whose devices are gone, or whose volumes break its rules.
    pub(crate) fn broken_rules(&self) -> Vec<Finding> {
        let all = self.all();
        let with_rules = all.iter().map(|(name, it)| (name, &it.record));
        let with_rules = Vec::from_iter(
            with_rules.filter(|(_, it)| !it.on.is_empty() || it.copies_min.is_some()),
        );
        let Some(devices) = with_rules.first().and_then(|_| self.data_devices().ok()) else {
            return Vec::new();
        };
        let volumes = Vec::from_iter(self.parts.pool.volumes().iter().map(|it| it.record()));
        with_rules
            .into_iter()
            .filter_map(|(name, rules)| self.broken_rule(name, rules, &devices, &volumes))
            .collect()
    }

    /// The warning for the tenant `name`, if too few of its devices are usable, or if one of its volumes breaks its placement
    /// rules.
    fn broken_rule(
        &self,
        name: &str,
        rules: &TenantRecord,
        devices: &BTreeMap<String, DeviceInfo>,
        volumes: &[Arc<VolumeRecord>],
    ) -> Option<Finding> {
        let warning = |what: String| Finding::new("tenant-rules", name, Level::Warning, what);
        let is_own = |device: &DeviceInfo| rules.on.is_empty() || rules.on.contains(&device.name);
        let (own, others): (Vec<_>, Vec<_>) = devices.values().partition(|it| is_own(it));
        let usable = own
            .iter()
            .filter(|it| it.online && it.failed.is_none() && it.closed.is_none());
        let usable = Vec::from_iter(usable.map(|it| it.name.clone()));
        let most = self.most_copies(usable.clone()).ok()?;
        let copies = rules.copies_min.unwrap_or(1);
        let more_devices = format!(
            "repair its devices, or give it more: {}",
            advice::command!("tenant set {} --on DEVICE,...", name)
        );
        let on = rules.on.clone();
        let usual = self.on_pool(async move |pool| Ok(servers::default_mirrors(pool, &on).await));
        if !rules.on.is_empty() && most < copies.max(usual.ok()?) {
            let what = format!(
                "tenant {name} cannot create its volumes, because too few of its devices can be used"
            );
            return Some(warning(what).advise(more_devices));
        }
        let is_confined = |volume: &VolumeRecord| {
            let may_use = |device: &&DeviceInfo| volume.placement.contains(&device.uuid);
            rules.on.is_empty() || !volume.placement.is_empty() && !others.iter().any(may_use)
        };
        let mut broken = volumes
            .iter()
            .filter(|it| it.tenant() == Some(name) && it.tenancy.is_some_and(|it| !it.is_mailbox))
            .filter(|it| !it.is_view() && it.job.is_none() && it.thin_job().is_none())
            .filter(|it| it.plexes.len().max(it.queued_copies()) < copies || !is_confined(it));
        let first = broken.next()?;
        let more = match broken.count() {
            0 => String::new(),
            count => format!("; the same holds for {count} more"),
        };
        let what = format!(
            "volume {} has fewer copies than its tenant requires, or may use other devices{more}",
            first.name
        );
        let to = (!rules.on.is_empty()).then(|| usable.join(","));
        let (volume, copies) = (&first.name, first.plexes.len().max(copies));
        Some(
            warning(what).advise(match most < copies {
                true => format!("{volume} needs {copies} devices of the tenant; {more_devices}"),
                false => advice::command!("volume migrate {}", volume)
                    .with_option("--to {}", to)
                    .with_option("--copies {}", [copies])
                    .to_string(),
            }),
        )
    }
}
