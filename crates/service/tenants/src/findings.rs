//! The health warnings about tenants, for the provider: the operator of the whole pool.

use std::collections::BTreeMap;

use api::failure::Code;
use api::health::Level;
use disks::disk::Disk;
use monitoring::health::Finding;
use volume_manager::pool::ChangedVolumes;
use volume_manager::{Access, Pool};

use crate::Tenants;

impl Tenants {
    /// The health warnings about tenants, for the provider (the pool's operator). `has_chap` says whether the provider's own
    /// target requires CHAP.
    pub fn findings(&self, has_chap: bool) -> Vec<Finding> {
        if self.is_empty() {
            return Vec::new();
        }
        let no_room = self
            .check_room()
            .err()
            .filter(|it| it.code == Code::NoSpace);
        let no_room = no_room.map(|failure| {
            Finding::new("no-room-for-tenants", "", Level::Warning, failure.message)
                .advise(failure.advice.unwrap_or_default())
        });
        // Warn if a volume of the provider is granted to an initiator while CHAP is off: a tenant's guest could log in under that
        // initiator's name.
        let mut granted = self.granted.lock();
        let open = granted.first(&self.parts.pool).filter(|_| !has_chap).map(|name| {
            let what = format!(
                "a tenant could use volume {name} by claiming an initiator's name, because the provider's target requires no CHAP"
            );
            Finding::new("open-to-tenants", "", Level::Warning, what)
                .advise("add accounts with 'ringfence chap add', or create such volumes in a tenant")
        });
        no_room
            .into_iter()
            .chain(open)
            .chain(self.broken_rules())
            .collect()
    }
}

/// Tracks the provider's own volumes that grant access to at least one initiator. Only volumes that have changed are examined
/// again.
pub(crate) struct GrantedVolumes {
    changed: ChangedVolumes,
    names: BTreeMap<u16, String>,
}

impl GrantedVolumes {
    pub(crate) fn new(pool: &Pool<Disk>) -> Self {
        Self {
            changed: pool.watch_volumes(),
            names: BTreeMap::new(),
        }
    }

    fn first(&mut self, pool: &Pool<Disk>) -> Option<&String> {
        for lun in self.changed.take() {
            self.names.remove(&lun);
            if let Some(record) = pool.volume_at(lun).map(|volume| volume.record())
                && record.tenant().is_none()
                && record
                    .grants
                    .values()
                    .chain(record.prefix_grants.values())
                    .any(|access| *access != Access::None)
            {
                self.names.insert(lun, record.name.clone());
            }
        }
        self.names.values().next()
    }
}
