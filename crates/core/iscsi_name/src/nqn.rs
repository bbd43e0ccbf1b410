//! NVMe Qualified Names (NVMe Base 2.1, 4.7). Unlike iSCSI names, they are compared byte for byte.

use crate::{MAX_BYTES, NameError, check_text, normal};

const TYPE: &str = "nqn.";

/// Whether a name in normal form is an NQN.
pub fn is_nqn(name: &str) -> bool {
    name.len() > TYPE.len() && name.starts_with(TYPE)
}

/// The form in which a name is compared, whether it is valid or not. An NQN keeps its case after the type.
pub fn fold(text: &str) -> String {
    match text.split_at_checked(TYPE.len()) {
        Some((start, rest)) if start.eq_ignore_ascii_case(TYPE) => format!("{TYPE}{rest}"),
        _ => text.to_lowercase(),
    }
}

/// The normal form of an iSCSI name or of a host NQN.
///
/// # Errors
/// It is neither, and why.
pub fn initiator(text: &str) -> Result<String, NameError> {
    let name = fold(text);
    if is_nqn(&name) {
        return check_text(name);
    }
    normal(text).map_err(|error| match error {
        NameError::NoType => NameError::NoInitiator,
        other => other,
    })
}

/// The NQN of the subsystem that serves the same volumes as the iSCSI target with this name.
pub fn subsystem_nqn(target_name: &str) -> String {
    let mut name = match target_name.strip_prefix("iqn.") {
        Some(rest) => format!("{TYPE}{rest}"),
        None => format!("{TYPE}2026-11.dev.ringfence:{target_name}"),
    };
    while name.len() > MAX_BYTES {
        name.pop();
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_nqn_keeps_its_case_and_an_iscsi_name_does_not() {
        for (text, wanted) in [
            (
                "nqn.2026-11.com.Example:VM1",
                Ok("nqn.2026-11.com.Example:VM1"),
            ),
            (
                "NQN.2026-11.com.example:vm1",
                Ok("nqn.2026-11.com.example:vm1"),
            ),
            (
                "IQN.2026-11.com.Example:VM1",
                Ok("iqn.2026-11.com.example:vm1"),
            ),
            ("nqn.", Err(NameError::NoInitiator)),
            ("nqü", Err(NameError::NoInitiator)),
            ("nqn.x:a\nb", Err(NameError::Character('\n'))),
            (&format!("nqn.{}", "x".repeat(220)), Err(NameError::TooLong)),
        ] {
            assert_eq!(initiator(text), wanted.map(str::to_owned), "{text:?}");
        }
        assert_eq!(
            normal("nqn.x:a"),
            Err(NameError::NoType),
            "no iSCSI login takes the name of a host"
        );
    }

    #[test]
    fn the_subsystem_is_named_after_the_target() {
        assert_eq!(
            subsystem_nqn("iqn.2026-11.com.example:a"),
            "nqn.2026-11.com.example:a"
        );
        assert_eq!(
            subsystem_nqn("eui.02004567a425678d"),
            "nqn.2026-11.dev.ringfence:eui.02004567a425678d"
        );
        assert_eq!(
            subsystem_nqn(&format!("naa.{}", "ü".repeat(109))).len(),
            222
        );
    }
}
