//! The space report of a tenant. The tenant's quota stands for the size of the pool, and a thin volume counts with its whole
//! size.

use api::commands;
use api::failure::Failure;
use api::model::{PoolSpace, Room, SpaceLevel, Tenant, Volume};

use super::View;

impl View<'_> {
    /// The tenant's space report. It reveals only three facts about the provider's pool: how many copies the pool can keep, the
    /// default number of copies, and whether the tenant's own writes lack space.
    pub(super) fn space(&self, own: &Tenant, volumes: &[Volume]) -> Result<PoolSpace, Failure> {
        let provider = self.ask(commands::PoolSpace {})?;
        let mut groups = provider.groups.iter();
        let is_full = groups
            .any(|it| it.tenant.as_deref() == Some(self.name) && it.level == SpaceLevel::Full);
        let counted = volumes.iter();
        let counted = counted
            .filter(|it| !it.mailbox && !it.origin.as_ref().is_some_and(|origin| origin.view));
        let taken = |is_thin: bool| {
            let sizes = counted.clone().filter(|it| it.thin == is_thin);
            let sizes = sizes.map(|it| it.size_bytes.saturating_mul(it.mirrors as u64));
            sizes.fold(0, u64::saturating_add)
        };
        let free_bytes = own.quota_bytes.saturating_sub(own.used_bytes);
        let copies_min = own.copies_min.unwrap_or(1);
        let room = provider.room.iter().map(
            |Room {
                 copies, size_bytes, ..
             }| {
                if *size_bytes == 0 || *copies < copies_min {
                    return Room {
                        copies: *copies,
                        thin_bytes: Some(0),
                        ..Room::default()
                    };
                }
                // Round down, because the size of a volume is a multiple of 4096 bytes.
                let left_bytes = free_bytes / *copies as u64 / 4096 * 4096;
                Room {
                    copies: *copies,
                    size_bytes: own.quota_bytes / *copies as u64,
                    free_bytes: left_bytes,
                    thick_bytes: left_bytes,
                    thin_bytes: Some(left_bytes),
                    degraded: None,
                }
            },
        );
        Ok(PoolSpace {
            size_bytes: own.quota_bytes,
            used_bytes: own.used_bytes,
            thick_bytes: taken(false),
            snapshot_store_bytes: own
                .used_bytes
                .saturating_sub(taken(false))
                .saturating_sub(taken(true)),
            thin_bytes: taken(true),
            free_bytes,
            is_quota: true,
            promised_bytes: own.used_bytes,
            promise_limit_bytes: Some(own.quota_bytes),
            overcommit_percent: Some(100),
            warn_at_percent: 100,
            thin_volumes: volumes.iter().filter(|it| it.thin).count(),
            level: if is_full {
                SpaceLevel::Full
            } else {
                SpaceLevel::Good
            },
            default_copies: provider.default_copies.max(copies_min),
            room: room.collect(),
            ..PoolSpace::default()
        })
    }
}
