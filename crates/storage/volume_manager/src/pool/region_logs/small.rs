//! Logs for simulations, in which volumes of a few MiB meet all that a volume of terabytes does.

use std::time::Duration;

use block::BlockDevice;

use super::LogSizes;
use crate::pool::Pool;

const MIB: u64 = 1 << 20;

/// Regions of several extents, and a limit that guests reach all the time.
#[derive(Clone, Copy, Debug)]
pub struct SmallLogs {
    region_bytes: u64,
    limit_bytes: u64,
    /// The part of the limit for ordinary extents. The rest is for wide regions.
    ordinary_bytes: u64,
    /// The list of active extents has so little room that it overflows.
    overflows: bool,
    /// The missed list has room for one run.
    lists_one_run: bool,
    /// Volumes begin with the format of version 0.2.0.
    begins_without_lists: bool,
}

impl SmallLogs {
    /// The logs of a history. One history in three has none, and keeps the pool's defaults.
    pub fn of(seed: u64) -> Option<SmallLogs> {
        // The simulations choose other things by remainders of the seed itself.
        let bits = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        let choice = |number: usize| usize::from(bits[number] % 4);
        (!bits[0].is_multiple_of(3)).then(|| SmallLogs {
            region_bytes: [2, 4, 4, 8][choice(1)] * MIB,
            limit_bytes: [3, 5, 8, 64][choice(2)] * MIB,
            ordinary_bytes: [2, 4, 4, 64][choice(6)] * MIB,
            overflows: choice(3) == 0,
            begins_without_lists: choice(4) == 0,
            lists_one_run: choice(5) < 2,
        })
    }

    /// Applies them to a pool that was just opened.
    pub fn apply<D: BlockDevice>(self, pool: &Pool<D>) {
        *pool.log_sizes.lock() = LogSizes {
            extent_bytes: if self.begins_without_lists {
                u64::MAX
            } else {
                MIB
            },
            least_region_bytes: self.region_bytes,
            default_limit_bytes: self.limit_bytes,
            overflow_bytes: crate::allocator::PRIVATE_UNIT_BYTES,
        };
        let budget = &pool.keeper.reports().active_budget;
        budget.set_limit(self.limit_bytes);
        budget.set_small(self.ordinary_bytes, Duration::from_secs(10));
        if self.lists_one_run {
            budget.set_listed_runs(1);
        }
        if self.overflows {
            budget.set_sector_extents(0);
        }
    }

    /// Lets the keeper convert the volumes that began without lists.
    pub fn convert<D: BlockDevice>(self, pool: &Pool<D>) {
        if self.begins_without_lists {
            pool.log_sizes.lock().extent_bytes = MIB;
            pool.volumes_and_stores()
                .iter()
                .for_each(|it| it.mark_changed());
        }
    }
}
