//! `ringfence pool set`.

use api::commands;
use api::failure::Failure;
use api::model::space::{overcommit, warn_at};
use api::model::{ChecksumsDefault, GiveUpSnapshots, repair_after};
use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args};

use super::{repair, space};
use crate::Context;
use crate::output::{fields, warn};

/// `pool set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
#[command(after_help = "Examples:
  ringfence pool set --repair-after 10m      the default for a new pool
  ringfence pool set --repair-after never
  ringfence pool set --overcommit 300% --warn-at 80%
  ringfence pool set --give-up-snapshots none
  ringfence pool set --require-encryption
  ringfence pool set --checksums mirrored --verify-every 30d    the default for a new pool

Settings that are left out do not change. 'ringfence pool space' shows those for thin volumes, and \
'ringfence pool show' shows the others.")]
pub struct SetArgs {
    /// How long a device may be failed or missing before its copies are rebuilt: 1s to 30d, such as 10m or 1h30m, or never
    #[arg(long, value_name = "TIME|never", group = "settings", value_parser = |text: &str| checked(text, repair_after))]
    pub repair_after: Option<String>,
    /// How much a pool with thin volumes may promise to all volumes, in percent of its size. A new pool has 100%
    #[arg(long, value_name = "PERCENT|unlimited", group = "settings", value_parser = |text: &str| checked(text, overcommit))]
    pub overcommit: Option<String>,
    /// Warn when this much of the space for thin volumes is in use. A new pool has 80%
    #[arg(long, value_name = "PERCENT", group = "settings", value_parser = |text: &str| checked(text, warn_at))]
    pub warn_at: Option<String>,
    /// Whose snapshots a full pool may give up, so that a write to a thin volume finds room. A new pool has 'own'
    #[arg(long, value_name = "WHOSE", group = "settings")]
    pub give_up_snapshots: Option<GiveUpSnapshots>,
    /// Refuse devices that dm-crypt does not encrypt. All devices of the pool must be encrypted first
    #[arg(long, value_name = "on|off", group = "settings", num_args = 0..=1, default_missing_value = "on", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    pub require_encryption: Option<bool>,
    /// Which new volumes get checksums. Existing volumes do not change. A new pool has 'mirrored'
    #[arg(long, value_name = "WHICH", group = "settings")]
    pub checksums: Option<ChecksumsDefault>,
    /// The memory for cached checksums: 256K to 64G. Each MiB covers about 1 GiB of data. With 0, the default, it
    /// follows the server's memory
    #[arg(long, value_name = "SIZE", group = "settings", value_parser = api::size::parse_size)]
    pub checksum_cache: Option<u64>,
    /// How often the volumes without a schedule of their own are verified and repaired. A new pool has 30d
    #[arg(long, value_name = "TIME|never", group = "settings", value_parser = crate::new_volume::period)]
    pub verify_every: Option<String>,
    /// The most data that has to be compared after a crash of all servers: 16M to 64T. A new pool has 'unlimited', which makes
    /// scattered writes fastest. That applies to volumes with checksums on two servers, and the others get 8G
    #[arg(long, value_name = "SIZE|unlimited", group = "settings", value_parser = dirty_limit)]
    pub dirty_limit: Option<DirtyLimit>,
}

/// The value of `--dirty-limit` in bytes. `None` is unlimited.
#[derive(Clone, Copy, Debug)]
pub struct DirtyLimit(Option<u64>);

fn dirty_limit(text: &str) -> Result<DirtyLimit, String> {
    if text.trim().eq_ignore_ascii_case("unlimited") {
        return Ok(DirtyLimit(None));
    }
    let bytes = api::size::parse_size(text).map_err(|why| format!("{why}; or say 'unlimited'"))?;
    Ok(DirtyLimit(Some(bytes)))
}

fn checked<T>(text: &str, read: fn(&str) -> Result<T, String>) -> Result<String, String> {
    read(text).map(|_| text.to_owned())
}

/// Carries `pool set` out.
pub fn run(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let is_of_repair = args.repair_after.is_some();
    let is_of_space =
        args.overcommit.is_some() || args.warn_at.is_some() || args.give_up_snapshots.is_some();
    let is_of_checksums =
        args.checksums.is_some() || args.checksum_cache.is_some() || args.verify_every.is_some();
    let pool = context.ask(commands::PoolSet {
        checksums: args.checksums,
        checksum_cache_bytes: args.checksum_cache,
        verify_every: args.verify_every,
        dirty_limit_bytes: args.dirty_limit.and_then(|it| it.0),
        dirty_unlimited: args.dirty_limit.is_some_and(|it| it.0.is_none()),
        repair_after: args.repair_after,
        overcommit: args.overcommit,
        warn_at: args.warn_at,
        give_up_snapshots: args.give_up_snapshots,
        require_encryption: args.require_encryption,
    })?;
    let space = pool.space.as_ref().filter(|_| is_of_space);
    if space.is_some_and(|it| {
        it.thin_volumes > 0
            && it
                .promise_limit_bytes
                .is_some_and(|limit| it.promised_bytes > limit)
    }) {
        warn(
            "more than that is promised already; the volumes stay, but none can be created or grown",
        );
    }
    context.output.show(&pool, |pool| {
        let repair = pool.repair.iter().filter(|_| is_of_repair);
        let rows = repair
            .flat_map(repair::rows)
            .chain(space.into_iter().flat_map(space::settings))
            .chain(
                pool.checksums
                    .iter()
                    .filter(|_| is_of_checksums)
                    .flat_map(super::checksum_rows),
            )
            .chain(args.dirty_limit.and(super::dirty_limit_row(pool)))
            .chain(args.require_encryption.map(|_| super::encryption_row(pool)));
        fields(&rows.collect::<Vec<_>>())
    })
}
