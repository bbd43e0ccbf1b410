//! Labels of volumes: pairs of a key and a value that mean something only to those who set them.

use std::collections::BTreeMap;

/// The labels of a volume, by key.
pub type Labels = BTreeMap<String, String>;

/// One of two labels that mean something to the daemon. The CSI driver sets it on a volume whose claim is deleted, and which a
/// snapshot keeps.
pub const CLAIM_DELETED: &str = "csi/deleted";

/// The other one. The volume has an identity from a backup, but may not have its data yet. No backup is made meanwhile, because
/// it would take the place of the good one.
pub const RESTORING: &str = "ringfence/restoring";

/// The most labels of one volume.
pub const LABELS_MAX: usize = 32;
const KEY_MAX_BYTES: usize = 128;
const VALUE_MAX_BYTES: usize = 256;

/// Checks a key.
///
/// # Errors
/// What a key must be.
pub fn key(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    match text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.len() <= KEY_MAX_BYTES
        && text.chars().all(is_allowed)
    {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "the key of a label has 1 to {KEY_MAX_BYTES} letters, digits, '.', '_', '-' and '/', and begins with a letter or digit"
        )),
    }
}

/// Checks all labels of a volume.
///
/// # Errors
/// What is wrong.
pub fn check(labels: &Labels) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        return Err(format!("a volume can have at most {LABELS_MAX} labels"));
    }
    labels.iter().try_for_each(|(name, value)| {
        key(name)?;
        match value.len() <= VALUE_MAX_BYTES && !value.chars().any(char::is_control) {
            true => Ok(()),
            false => Err(format!("the value of label {name} can have at most {VALUE_MAX_BYTES} bytes, and no control characters")),
        }
    })
}

/// Parses `KEY=VALUE`.
///
/// # Errors
/// What a label must be.
pub fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or("a label is written as KEY=VALUE")?;
    Ok((key(name)?, value.to_owned()))
}

/// Checks `KEY=VALUE` or `KEY`.
///
/// # Errors
/// No volume can have such a label.
pub fn check_selector(selector: &str) -> Result<(), String> {
    let (name, value) = selector.split_once('=').unwrap_or((selector, ""));
    check(&Labels::from([(name.to_owned(), value.to_owned())]))
}

/// Whether `labels` has the label `KEY=VALUE`, or any label with the key `KEY`.
pub fn matches(labels: &Labels, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((name, value)) => labels.get(name).is_some_and(|has| has == value),
        None => labels.contains_key(selector),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_any_short_text_and_is_matched_whole() {
        let labels = Labels::from([
            pair("csi.example/name=pvc=ü, 1").unwrap(),
            pair("empty=").unwrap(),
        ]);
        assert_eq!(check(&labels), Ok(()));
        for (selector, wanted) in [
            ("csi.example/name=pvc=ü, 1", true),
            ("csi.example/name=pvc", false),
            ("empty", true),
            ("empty=", true),
            ("Empty", false),
        ] {
            assert_eq!(matches(&labels, selector), wanted, "{selector}");
        }
        for wrong in [
            "a",
            "=b",
            "-a=b",
            "a b=c",
            "a=b\nc",
            &format!("a={}", "x".repeat(257)),
        ] {
            assert!(
                pair(wrong).and_then(|pair| check(&[pair].into())).is_err(),
                "{wrong}"
            );
        }
        assert!(
            check(
                &(0..=LABELS_MAX)
                    .map(|n| (n.to_string(), String::new()))
                    .collect()
            )
            .is_err()
        );
    }
}
