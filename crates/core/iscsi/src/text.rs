//! Text of login and text negotiation: `key=value` pairs and the forms of values (RFC 7143 6.1).

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, PAD};

/// Base64 that requires padding. The unused bits of the last digit may have any value.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true),
);

/// The longest key, in bytes (RFC 7143 6.1: key-name).
const MAX_KEY_BYTES: usize = 63;

/// The most pairs taken in one exchange: a long answer to SendTargets.
pub const MAX_PAIRS: usize = 4096;

/// The most bytes of text one exchange may gather over several PDUs.
pub const MAX_TEXT_BYTES: usize = 64 * 1024;

/// The longest binary value accepted, in bytes (RFC 7143 6.1: large-binary-value is at most 1,024 here, which holds
/// every CHAP value).
const MAX_BINARY_BYTES: usize = 1024;

/// Text that does not parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// A pair has no `=`.
    #[error("text without '='")]
    NoEquals,
    /// A key is empty, too long or has a character that keys cannot have.
    #[error("malformed key")]
    BadKey,
    /// Not UTF-8 (RFC 7143 6.1).
    #[error("text is not UTF-8")]
    NotUtf8,
    /// A value with control characters, line ends or marks of text direction: it could pretend to be something else where it is
    /// shown.
    #[error("the value of a key has {0:?}")]
    Disturbing(char),
    /// More than [`MAX_PAIRS`].
    #[error("too many keys")]
    TooMany,
}

/// Splits a data segment into its pairs.
///
/// # Errors
/// The text is malformed; nothing of it should be used.
pub fn parse(bytes: &[u8]) -> Result<Vec<(&str, &str)>, TextError> {
    let text = std::str::from_utf8(bytes).map_err(|_| TextError::NotUtf8)?;
    let mut pairs = Vec::new();
    for pair in text.split('\0').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').ok_or(TextError::NoEquals)?;
        if !is_key(key) {
            return Err(TextError::BadKey);
        }
        if let Some(c) = value.chars().find(|c| iscsi_name::disturbs(*c)) {
            return Err(TextError::Disturbing(c));
        }
        if pairs.len() == MAX_PAIRS {
            return Err(TextError::TooMany);
        }
        pairs.push((key, value));
    }
    Ok(pairs)
}

fn is_key(key: &str) -> bool {
    (1..=MAX_KEY_BYTES).contains(&key.len())
        && key
            .bytes()
            .all(|c| c.is_ascii_alphanumeric() || b".-+@_/".contains(&c))
}

/// Appends a pair with its terminating NUL.
pub fn put(out: &mut Vec<u8>, key: &str, value: &str) {
    out.extend_from_slice(key.as_bytes());
    out.push(b'=');
    out.extend_from_slice(value.as_bytes());
    out.push(0);
}

/// A numerical value, decimal or `0x` hexadecimal (RFC 7143 6.1: numerical-value).
pub fn number(value: &str) -> Option<u64> {
    let (digits, radix) = match value.strip_prefix("0x").or(value.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None => (value, 10),
    };
    // from_str_radix would take a sign.
    if digits.is_empty() || !digits.bytes().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }
    u64::from_str_radix(digits, radix).ok()
}

/// A boolean value (RFC 7143 6.1: boolean-value).
pub fn boolean(value: &str) -> Option<bool> {
    match value {
        "Yes" => Some(true),
        "No" => Some(false),
        _ => None,
    }
}

/// A boolean as text.
pub fn yes_no(value: bool) -> &'static str {
    if value { "Yes" } else { "No" }
}

/// A binary value: `0x` hexadecimal (an odd first digit stands alone) or `0b` base64 (RFC 7143 6.1: binary-value).
pub fn binary(value: &str) -> Option<Vec<u8>> {
    let bytes = value.as_bytes();
    if bytes.len() > 2 + 2 * MAX_BINARY_BYTES {
        return None;
    }
    match bytes {
        [b'0', b'x' | b'X', digits @ ..] if !digits.is_empty() => {
            hex::decode([&b"0"[..digits.len() % 2], digits].concat()).ok()
        }
        [b'0', b'b' | b'B', digits @ ..] if !digits.is_empty() => BASE64.decode(digits).ok(),
        _ => None,
    }
}

/// Bytes as a `0x` hexadecimal binary value.
pub fn to_hex(bytes: &[u8]) -> String {
    format!("0x{}", hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pairs() {
        assert_eq!(
            parse(b"a=1\0b=\0\0\0c=x=y\0"),
            Ok(vec![("a", "1"), ("b", ""), ("c", "x=y")])
        );
        assert_eq!(
            parse(b"last=unterminated"),
            Ok(vec![("last", "unterminated")])
        );
        assert_eq!(parse(b"novalue\0"), Err(TextError::NoEquals));
        assert_eq!(parse(b"=1\0"), Err(TextError::BadKey));
        assert_eq!(parse(b"a b=1\0"), Err(TextError::BadKey));
        assert_eq!(parse(b"a=\xff\0"), Err(TextError::NotUtf8));
        assert_eq!(parse(b"a=b\n\0"), Err(TextError::Disturbing('\n')));
        assert_eq!(
            parse("a=\u{202e}b\0".as_bytes()),
            Err(TextError::Disturbing('\u{202e}'))
        );
        assert_eq!(
            parse(&b"a=1\0".repeat(MAX_PAIRS + 1)),
            Err(TextError::TooMany)
        );
    }

    #[test]
    fn values() {
        assert_eq!(number("65536"), Some(65536));
        assert_eq!(number("0x10000"), Some(65536));
        for bad in ["", "-1", "+1", "0x", "1k", "a", "99999999999999999999"] {
            assert_eq!(number(bad), None, "{bad}");
        }
        assert_eq!(boolean("Yes"), Some(true));
        assert_eq!(boolean("yes"), None);
        assert_eq!(binary("0x0aff"), Some(vec![0x0a, 0xff]));
        assert_eq!(binary("0xaff"), Some(vec![0x0a, 0xff]));
        assert_eq!(binary("0bAQID"), Some(vec![1, 2, 3]));
        assert_eq!(binary("0bAQI="), Some(vec![1, 2]));
        assert_eq!(binary("0bAQ=="), Some(vec![1]));
        assert_eq!(binary("0bAR=="), Some(vec![1]));
        for bad in ["", "0x", "0xg0", "0bAQI", "0bA===", "0bA=ID", "1234"] {
            assert_eq!(binary(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn hex_round_trips(bytes in proptest::collection::vec(any::<u8>(), 1..80)) {
            prop_assert_eq!(binary(&to_hex(&bytes)), Some(bytes));
        }

        #[test]
        fn nothing_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&bytes);
            let text = String::from_utf8_lossy(&bytes);
            let _ = (number(&text), binary(&text), binary(&format!("0b{text}")));
        }
    }
}
