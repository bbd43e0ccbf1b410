//! The options that several commands give to a new volume.

use std::collections::BTreeMap;

use api::model::{Writes, verify_period};
use api::names::object_name;
use api::protocol::{LayoutName, Shape, VolumeCreate};
use api::size::parse_size_not_zero;
use clap::Args;
use clap::builder::BoolishValueParser;

/// The layout, as `volume create` and `volume migrate` take it.
#[derive(Clone, Debug, Default, Args)]
pub struct ShapeArgs {
    /// Fill one device after another, or stripe over several [default for a new volume: linear]
    #[arg(long, value_name = "LAYOUT")]
    pub layout: Option<LayoutName>,
    /// Stripe over this many devices [default: as many as can be used]
    #[arg(long, value_name = "N", value_parser = columns)]
    pub columns: Option<usize>,
    /// Bytes stored on one device before the stripe moves to the next: a power of two, 4K to 16M [default for a new volume: 64K]
    #[arg(long, value_name = "SIZE", value_parser = stripe_unit)]
    pub stripe_unit: Option<u64>,
    /// Number of copies of the data, each on separate devices [default for a new volume: 1, or 2 if two servers have disks]
    #[arg(long = "copies", alias = "mirrors", value_name = "N", value_parser = mirrors)]
    pub mirrors: Option<usize>,
}

impl ShapeArgs {
    /// As the daemon takes it.
    pub fn shape(&self) -> Shape {
        let striped = self.columns.is_some() || self.stripe_unit.is_some();
        Shape {
            layout: self.layout.or(striped.then_some(LayoutName::Striped)),
            columns: self.columns,
            stripe_unit_bytes: self.stripe_unit,
            mirrors: self.mirrors,
        }
    }
}

fn columns(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(columns @ 2..=64) => Ok(columns),
        _ => Err("stripes have 2 to 64 columns".to_owned()),
    }
}

pub(crate) fn mirrors(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(mirrors @ 1..=4) => Ok(mirrors),
        _ => Err("a volume has 1 to 4 copies of its data".to_owned()),
    }
}

fn stripe_unit(text: &str) -> Result<u64, String> {
    let bytes = parse_size_not_zero(text)?;
    if bytes.is_power_of_two() && (4096..=16 << 20).contains(&bytes) {
        Ok(bytes)
    } else {
        Err("a stripe unit is a power of two from 4K to 16M".to_owned())
    }
}

/// Whether a volume is thin.
#[derive(Clone, Debug, Default, Args)]
pub struct ThinArgs {
    /// Take space only for the chunks that are written. Writes can fail when the pool is full
    #[arg(long)]
    pub thin: bool,
    /// Take all space at once. This is the default for a new volume, except for a clone of a thin one
    #[arg(long, conflicts_with_all = ["thin", "chunk_size"])]
    pub thick: bool,
    /// The chunk size of a thin volume: 64K, or 256K for pools above 16 TiB [default: 64K]
    #[arg(long, value_name = "SIZE", value_parser = chunk_size, requires = "thin")]
    pub chunk_size: Option<u32>,
}

impl ThinArgs {
    /// The choice, if one was made.
    pub fn thin(&self) -> Option<bool> {
        (self.thin || self.thick).then_some(self.thin)
    }
}

/// Parses the chunk size of a thin volume.
pub(crate) fn chunk_size(text: &str) -> Result<u32, String> {
    match parse_size_not_zero(text)? {
        0x1_0000 => Ok(64 << 10),
        0x4_0000 => Ok(256 << 10),
        _ => Err("the chunk size must be 64K or 256K".to_owned()),
    }
}

/// The settings that any new volume can be given.
#[derive(Debug, Default, Args)]
pub struct NewVolumeArgs {
    /// How it is laid out.
    #[command(flatten)]
    pub shape: ShapeArgs,
    /// If a device or a server is down, create it with fewer copies. It gets the others automatically later
    #[arg(long)]
    pub allow_degraded: bool,
    /// Whether it is thin.
    #[command(flatten)]
    pub provisioning: ThinArgs,
    /// The devices to store it on, in this order [default: any with free space]
    #[arg(long, value_name = "DEV,...", value_delimiter = ',', value_parser = object_name)]
    pub on: Vec<String>,
    /// The devices that each store a copy of its keys. If you name an even number, one more copy is put on another device,
    /// because two copies have a majority only together [default: three devices, if the pool has them]
    #[arg(long, value_name = "DEV,...", value_delimiter = ',', value_parser = object_name)]
    pub keys_on: Vec<String>,
    /// The LUN, 0 to 16383. Many initiators support only LUNs below 256 [default: an unused one]
    #[arg(long, value_name = "N", value_parser = lun)]
    pub lun: Option<u16>,
    /// Keep reservations across a reboot of this server, even if they were registered without APTPL
    #[arg(long, value_name = "WHEN")]
    pub persist: Option<Persist>,
    /// When writes are acknowledged
    #[arg(long, value_name = "WHEN", default_value = "durable")]
    pub writes: Writes,
    /// Verify every read against checksums, and repair a damaged copy from another one [default: as 'pool set --checksums' says,
    /// or on if a clone's source has them]
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    pub checksums: Option<bool>,
    /// The same as --checksums=off
    #[arg(long, conflicts_with = "checksums")]
    pub no_checksums: bool,
    /// Verify and repair it this often, like 30d, or 'never'. A mirrored volume then gets checksums [default: the pool's
    /// schedule]
    #[arg(long, value_name = "TIME", value_parser = period)]
    pub verify_every: Option<String>,
    /// A label, which programs can find the volume by. Repeat the option for more
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = api::labels::pair)]
    pub labels: Vec<(String, String)>,
    /// Its rate limits.
    #[command(flatten)]
    pub limits: crate::limits::LimitArgs,
}

/// A further line for a new volume that has only one copy. It is empty for any other.
pub fn one_copy_note(volume: &api::model::Volume) -> String {
    // A tenant sees no copies, and cannot add one.
    let is_tenant = volume.keys_on.is_empty();
    if volume.mirrors > 1 || is_tenant {
        return String::new();
    }
    format!(
        "\nit has one copy, which does not survive the loss of its device; add one on another device with: {}",
        advice::command!("volume add-copy {}", volume.name)
    )
}

impl NewVolumeArgs {
    /// The request for a volume with these settings.
    pub fn request(self, name: String, size_bytes: u64, block_size_bytes: u32) -> VolumeCreate {
        VolumeCreate {
            name,
            size_bytes,
            on: self.on,
            keys_on: self.keys_on,
            block_size_bytes,
            persist_always: self.persist.is_some(),
            writes: self.writes,
            shape: self.shape.shape(),
            allow_degraded: self.allow_degraded,
            thin: self.provisioning.thin(),
            chunk_bytes: self.provisioning.chunk_size,
            lun: self.lun,
            identity: None,
            registrants: None,
            grants: BTreeMap::new(),
            prefix_grants: BTreeMap::new(),
            checksums: self.checksums.or(self.no_checksums.then_some(false)),
            verify_every: self.verify_every,
            provider_limits: None,
            labels: self.labels.into_iter().collect(),
            uuid: None,
            iops: self.limits.iops.filter(|limit| *limit > 0),
            rate_bytes_per_second: self.limits.rate.filter(|limit| *limit > 0),
        }
    }
}

/// The values of `--persist`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Persist {
    /// Across every reboot
    Always,
}

fn lun(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(lun @ 0..=16_383) => Ok(lun),
        _ => Err("a LUN is a number from 0 to 16383".to_owned()),
    }
}

pub(crate) fn period(text: &str) -> Result<String, String> {
    verify_period(text).map(|_| text.to_owned())
}
