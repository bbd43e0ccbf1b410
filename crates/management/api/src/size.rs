//! Sizes as people write and copy them.

pub use pool_model::HumanSize;
use thiserror::Error;

/// What volumes and devices are measured in.
const BLOCK_BYTES: u64 = 4096;

/// Why a size could not be understood.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SizeError {
    /// No digits, or something other than a number and a unit.
    #[error("'{0}' is not a size; write for example 512M, 10G, 1.5T or 4096 (bytes)")]
    Malformed(String),
    /// The unit is not known.
    #[error(
        "unknown unit '{0}'; K, M, G, T, P and E (or KiB, MiB, Ki, Mi, ...) count in 1024s, KB, MB, GB, TB, PB and EB in 1000s"
    )]
    Unit(String),
    /// Bits, as networks have them.
    #[error(
        "'{0}' counts bits, and sizes are in bytes: give an eighth of it, like 125MB for 1Gbit"
    )]
    Bits(String),
    /// A comma that may be either.
    #[error("'{text}' can mean {whole} or {fraction}: write the one that you mean")]
    Ambiguous {
        /// What was given.
        text: String,
        /// With the comma between thousands.
        whole: String,
        /// With the comma before a fraction.
        fraction: String,
    },
    /// More than 2^64 - 1 bytes.
    #[error("'{0}' is more than 16 EiB")]
    TooLarge(String),
    /// A part of a byte.
    #[error("'{0}' is not a whole number of bytes")]
    Fraction(String),
}

/// Parses a size in bytes: a number, perhaps with a fraction, and a unit. As in coreutils, `K`, `Ki` and `KiB` are 1024,
/// `KB` is 1000, and no unit (or `B`) is bytes. The number may be as it was copied from a table in another language:
/// `1,8T`, `1 000 000`, `2.000.398.934.016`. A fraction of a unit is rounded up to whole bytes. Zero is accepted; who needs
/// more says so.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let text = text.trim();
    let end = text
        .find(|c: char| !c.is_ascii_digit() && !is_mark(c))
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let multiplier = unit_bytes(unit.trim(), text)?;
    let (whole, fraction) = digits(number.trim_end(), unit, multiplier, text)?;
    let too_large = || SizeError::TooLarge(text.to_owned());
    let whole: u64 = whole.parse().map_err(|_| too_large())?;
    let mut bytes = u128::from(whole) * u128::from(multiplier);
    let fraction = fraction.trim_end_matches('0');
    if !fraction.is_empty() {
        if multiplier == 1 || fraction.len() > 18 {
            return Err(SizeError::Fraction(text.to_owned()));
        }
        let malformed = |_| SizeError::Malformed(text.to_owned());
        let numerator: u128 = fraction.parse().map_err(malformed)?;
        let denominator = 10_u128.pow(fraction.len() as u32);
        bytes += (numerator * u128::from(multiplier)).div_ceil(denominator);
    }
    u64::try_from(bytes).map_err(|_| too_large())
}

/// What may stand between digits: a point or comma, blanks of every width, and the apostrophe of the Swiss.
fn is_mark(c: char) -> bool {
    matches!(c, '.' | ',' | '\'' | '\u{2019}') || c.is_whitespace()
}

/// The digits before and after the decimal point or comma of `number`, which begins `text`.
fn digits(
    number: &str,
    unit: &str,
    multiplier: u64,
    text: &str,
) -> Result<(String, String), SizeError> {
    let malformed = || SizeError::Malformed(text.to_owned());
    let marks = || number.char_indices().filter(|(_, c)| is_mark(*c));
    // The last point or comma, when there is no other of its kind, comes before a fraction.
    let point = marks()
        .next_back()
        .filter(|(_, last)| matches!(last, '.' | ','))
        .filter(|(_, last)| marks().filter(|(_, c)| c == last).count() == 1);
    let (whole, fraction) = match point {
        None => (number, ""),
        Some((at, mark)) => {
            let (whole, fraction) = (&number[..at], &number[at + 1..]);
            let thousands = mark == ','
                && fraction.len() == 3
                && (1..=3).contains(&whole.len())
                && !whole.starts_with('0');
            match thousands {
                // Nobody writes a part of a byte.
                true if multiplier == 1 => (number, ""),
                true => {
                    return Err(SizeError::Ambiguous {
                        text: text.to_owned(),
                        whole: format!("{whole}{fraction}{unit}"),
                        fraction: format!("{whole}.{fraction}{unit}"),
                    });
                }
                false if fraction.is_empty() => return Err(malformed()),
                false => (whole, fraction),
            }
        }
    };
    let mut groups = whole.split(is_mark);
    let first = groups.next().unwrap_or_default();
    let rest: Vec<&str> = groups.collect();
    let mut between = whole.chars().filter(|c| is_mark(*c));
    let grouped = rest.is_empty()
        || (first.len() <= 3
            && rest.iter().all(|group| group.len() == 3)
            && between
                .next()
                .is_some_and(|mark| between.all(|other| other == mark)));
    if first.is_empty() || !grouped || fraction.contains(is_mark) {
        return Err(malformed());
    }
    Ok((whole.replace(is_mark, ""), fraction.to_owned()))
}

fn unit_bytes(unit: &str, text: &str) -> Result<u64, SizeError> {
    let lower = unit.to_lowercase();
    if ["bit", "bits", "bps"]
        .iter()
        .any(|bits| lower.ends_with(bits))
    {
        return Err(SizeError::Bits(text.to_owned()));
    }
    // `o` for octet is what Windows shows in French.
    let (prefix, base) = match lower.as_str() {
        "" | "b" | "byte" | "bytes" | "o" | "octet" | "octets" => return Ok(1),
        other => match other.split_at_checked(1) {
            // `K` alone counts in 1024s, `KB` in 1000s.
            Some((prefix, "" | "i" | "ib" | "io")) => (prefix, 1024_u64),
            Some((prefix, "b" | "o")) => (prefix, 1000_u64),
            _ => return Err(SizeError::Unit(unit.to_owned())),
        },
    };
    let power = match prefix {
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        "e" => 6,
        _ => return Err(SizeError::Unit(unit.to_owned())),
    };
    Ok(base.pow(power))
}

/// A size that must not be zero.
pub fn parse_size_not_zero(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(0) => Err("a size must be more than zero".to_owned()),
        Ok(bytes) => Ok(bytes),
        Err(error) => Err(error.to_string()),
    }
}

/// The size of a volume or device that is to be made: rounded up to whole blocks of 4096 bytes.
pub fn parse_capacity(text: &str) -> Result<u64, String> {
    match parse_size_not_zero(text)? {
        // Whoever means gigabytes learns it now, and not from a full disk.
        few @ ..BLOCK_BYTES => Err(format!(
            "{few} bytes are less than the smallest size, {BLOCK_BYTES}; write the unit, like {few}G"
        )),
        bytes => bytes
            .checked_next_multiple_of(BLOCK_BYTES)
            .ok_or_else(|| SizeError::TooLarge(text.to_owned()).to_string()),
    }
}

/// Parses bytes per second, not zero; `/s` at the end is fine.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let bare = ["/s", "/S", "/sec"]
        .iter()
        .find_map(|end| text.strip_suffix(end));
    parse_size_not_zero(bare.unwrap_or(text))
}

/// An offset into a volume; zero is fine.
pub fn parse_offset(text: &str) -> Result<u64, String> {
    if let Some(hex) = text.strip_prefix("0x") {
        return u64::from_str_radix(hex, 16)
            .map_err(|_| format!("'{text}' is not a hexadecimal offset"));
    }
    parse_size(text).map_err(|error| error.to_string())
}

/// A size that somebody just made: where the short form leaves something out, the bytes too.
pub fn made(bytes: u64) -> String {
    let short = HumanSize(bytes).to_string();
    match parse_size(&short) {
        Ok(same) if same == bytes => short,
        _ => format!("{short} ({bytes} bytes)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_as_people_write_them() {
        let table: &[(&str, u64)] = &[
            ("0", 0),
            ("4096", 4096),
            ("512b", 512),
            ("1K", 1024),
            ("1k", 1024),
            ("1KiB", 1024),
            ("1KB", 1000),
            ("64M", 64 << 20),
            ("10G", 10 << 30),
            ("10 GiB", 10 << 30),
            ("2TB", 2_000_000_000_000),
            ("1.5G", 3 << 29),
            ("0.5KB", 500),
            ("1P", 1 << 50),
            ("1.50M", 3 << 19),
            ("1.500G", 3 << 29),
            ("18446744073709551615", u64::MAX),
        ];
        for (text, bytes) in table {
            assert_eq!(parse_size(text), Ok(*bytes), "{text}");
        }
    }

    #[test]
    fn sizes_as_people_copy_them() {
        let table: &[(&str, u64)] = &[
            // lsblk, in English and German
            ("1.8T", 1_979_120_929_997),
            ("1,8T", 1_979_120_929_997),
            ("931,5G", 1_000_190_509_056),
            ("2E", 2 << 60),
            // Kubernetes
            ("10Gi", 10 << 30),
            ("512Mi", 512 << 20),
            // Windows, in English, French and German, with the blanks that do not break
            ("1.81 TB", 1_810_000_000_000),
            ("1,81\u{a0}To", 1_810_000_000_000),
            ("64\u{202f}Kio", 64 << 10),
            ("2,000,398,934,016 bytes", 2_000_398_934_016),
            ("2.000.398.934.016 Bytes", 2_000_398_934_016),
            (
                "2\u{202f}000\u{202f}398\u{202f}934\u{202f}016 octets",
                2_000_398_934_016,
            ),
            ("2'000'398'934'016", 2_000_398_934_016),
            ("4,096", 4096),
            ("1,234.5K", 1_264_128),
            ("1.234,5K", 1_264_128),
            ("0,125G", 128 << 20),
        ];
        for (text, bytes) in table {
            assert_eq!(parse_size(text), Ok(*bytes), "{text}");
        }
    }

    #[test]
    fn what_can_mean_two_things_is_refused_with_both() {
        let error = parse_size("1,500G").unwrap_err().to_string();
        assert_eq!(
            error,
            "'1,500G' can mean 1500G or 1.500G: write the one that you mean"
        );
        let error = parse_rate("1Gbit/s").unwrap_err();
        assert!(error.contains("bytes"), "{error}");
    }

    #[test]
    fn what_is_no_size_is_refused() {
        for text in [
            "",
            "G",
            "-1",
            "1..5G",
            "1.G",
            ".5G",
            "ten",
            "+5",
            "1 2",
            "1,2,3",
            "1.234,567,890",
            "1 000,000.000 000",
            "1,",
            "'5",
        ] {
            assert!(
                matches!(
                    parse_size(text),
                    Err(SizeError::Malformed(_) | SizeError::Unit(_))
                ),
                "{text}: {:?}",
                parse_size(text)
            );
        }
        assert!(matches!(parse_size("5X"), Err(SizeError::Unit(_))));
        assert!(matches!(parse_size("5KBB"), Err(SizeError::Unit(_))));
        assert!(matches!(parse_size("5é"), Err(SizeError::Unit(_))));
        assert!(matches!(parse_size("0.3"), Err(SizeError::Fraction(_))));
        assert!(matches!(
            parse_size("99999999P"),
            Err(SizeError::TooLarge(_))
        ));
        assert!(matches!(
            parse_size("18446744073709551616"),
            Err(SizeError::TooLarge(_))
        ));
        assert!(parse_size_not_zero("0").is_err());
        assert_eq!(parse_offset("0x1000"), Ok(4096));
    }

    #[test]
    fn what_is_made_has_whole_blocks_and_is_told_exactly() {
        assert_eq!(parse_capacity("10GB"), Ok(10_000_003_072));
        assert_eq!(parse_capacity("8GB"), Ok(8_000_000_000));
        assert_eq!(parse_capacity("1.8T").map(|bytes| bytes % 4096), Ok(0));
        assert!(parse_capacity("20").unwrap_err().contains("like 20G"));
        assert!(parse_capacity("18446744073709551615").is_err());
        assert_eq!(made(10_000_003_072), "9.31 GiB (10000003072 bytes)");
        assert_eq!(made(3 << 29), "1.50 GiB");
        assert_eq!(made(20 << 30), "20 GiB");
    }
}
