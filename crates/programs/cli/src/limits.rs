//! The options for rate limits, of volumes and of tenants.

use clap::Args;

/// `--iops` and `--rate`.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(skip)]
pub struct LimitArgs {
    /// At most this many commands per second, or 'none'
    #[arg(long, value_name = "N", value_parser = iops)]
    pub iops: Option<u64>,
    /// At most this many bytes per second, read and written together, like 200M, or 'none'
    #[arg(long, value_name = "RATE", value_parser = rate)]
    pub rate: Option<u64>,
}

fn is_none(text: &str) -> bool {
    ["none", "unlimited", "0"]
        .iter()
        .any(|word| text.trim().eq_ignore_ascii_case(word))
}

/// Zero is no limit.
pub(crate) fn iops(text: &str) -> Result<u64, String> {
    let number = text.trim().to_ascii_lowercase();
    let count = match number.strip_suffix('k') {
        _ if is_none(text) => Some(0),
        Some(thousands) => thousands
            .parse::<u64>()
            .ok()
            .and_then(|count| count.checked_mul(1000)),
        None => number.parse().ok(),
    };
    count.ok_or_else(|| "give a whole number like 5000 or 20k, or 'none'".to_owned())
}

/// Zero is no limit.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    if is_none(text) {
        Ok(0)
    } else {
        api::size::parse_rate(text)
    }
}
