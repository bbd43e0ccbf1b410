//! The metrics of the pool's space, and of thin volumes.

use std::fmt;

use api::model::{ThinGroup, Volume};
use prometheus_client::registry::Unit;

use super::families::{Families, name, name_in};
use super::{Metrics, NO_LABELS};

impl Metrics {
    pub(super) fn space(&self, families: &mut Families<'_>) -> fmt::Result {
        let bytes = |name, help| name_in(Unit::Bytes, name, help);
        let of_volumes = |figure: fn(&Volume) -> Option<u64>| {
            let volumes = self.facts.volumes.iter();
            volumes.filter_map(move |it| Some(([("volume", &*it.name)], figure(it)?)))
        };
        families.gauge(
            bytes(
                "thin_volume_used",
                "The chunks that hold the data of the thin volume, for one copy.",
            ),
            of_volumes(|it| it.used_bytes),
        )?;
        families.gauge(
            bytes(
                "thin_volume_shared",
                "The part of those chunks that snapshots or other volumes read too.",
            ),
            of_volumes(|it| it.shared_bytes),
        )?;
        let config = self
            .facts
            .pool
            .as_ref()
            .and_then(|it| it.config_space.as_ref());
        families.gauge(
            bytes(
                "pool_config_used",
                "Space that the records of the pool's configuration take.",
            ),
            config.map(|it| (NO_LABELS, it.used_bytes)),
        )?;
        families.gauge(
            bytes(
                "pool_config_size",
                "Space for the pool's configuration, without its reserve.",
            ),
            config.map(|it| (NO_LABELS, it.size_bytes)),
        )?;
        families.gauge(
            bytes(
                "pool_dirty",
                "Data that was written lately, and would be compared after a crash of all servers.",
            ),
            self.facts.dirty_bytes.map(|it| (NO_LABELS, it)),
        )?;
        let limit = self.facts.pool.as_ref().and_then(|it| it.dirty_limit_bytes);
        families.gauge(
            bytes(
                "pool_dirty_limit",
                "The most data that has to be compared after a crash, in the volumes that have a dirty limit.",
            ),
            limit.map(|it| (NO_LABELS, it)),
        )?;
        let pool = self.facts.pool.as_ref().filter(|_| limit.is_some());
        families.gauge(
            name(
                "pool_dirty_unlimited",
                "1 if volumes with checksums on two servers have no dirty limit.",
            ),
            pool.map(|it| (NO_LABELS, u64::from(it.dirty_unlimited))),
        )?;
        let log_waits = |it: &Volume| Some(f64::from(it.log_wait_percent?) / 100.0);
        families.gauge(
            name(
                "volume_log_wait_ratio",
                "The share of the latest writes that have waited for the volume's log.",
            ),
            self.facts
                .volumes
                .iter()
                .filter_map(|it| Some(([("volume", &*it.name)], log_waits(it)?))),
        )?;
        let Some(space) = self.facts.pool.as_ref().and_then(|it| it.space.as_ref()) else {
            return Ok(());
        };
        let parts = [
            ("thick", space.thick_bytes),
            ("snapshot-stores", space.snapshot_store_bytes),
            ("thin", space.thin_bytes),
            ("overhead", space.overhead_bytes),
        ];
        families.gauge(
            bytes("pool_used", "Space in use, with all copies, by what takes it. Free space in slabs does not count."),
            parts.map(|(by, bytes)| ([("by", by)], bytes)),
        )?;
        families.gauge(
            bytes(
                "pool_shared",
                "Space of chunks that more than one thin volume or snapshot reads.",
            ),
            [(NO_LABELS, space.shared_bytes)],
        )?;
        families.gauge(
            bytes(
                "pool_promised",
                "What all volumes and reserved snapshots would take if they were full.",
            ),
            [(NO_LABELS, space.promised_bytes)],
        )?;
        families.gauge(
            bytes("pool_promise_limit", "The most that the overcommit allows to promise. It is missing if there is no limit."),
            space.promise_limit_bytes.map(|limit| (NO_LABELS, limit.min(i64::MAX as u64))),
        )?;
        let of_groups = |figure: fn(&ThinGroup) -> Option<u64>| {
            let groups = space.groups.iter();
            groups.filter_map(move |it| Some(([("group", &*it.uuid)], figure(it)?)))
        };
        families.gauge(
            bytes(
                "thin_group_free",
                "How much more a group of thin volumes can write, for one copy.",
            ),
            of_groups(|it| Some(it.free_bytes)),
        )?;
        families.gauge(
            name_in(
                Unit::Seconds,
                "thin_group_full_in",
                "The time until the group is full at the present rate. It is missing while the group is not filling.",
            ),
            of_groups(|it| it.full_in_s),
        )?;
        families.gauge(
            name(
                "thin_group_writes_blocked",
                "1 while writes of the group wait for space, or have just failed for lack of it.",
            ),
            of_groups(|it| Some(it.writes_blocked.into())),
        )
    }
}
