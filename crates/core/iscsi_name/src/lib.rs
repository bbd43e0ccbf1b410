//! What an iSCSI name is, and when two are the same (RFC 7143 4.2.7).
//!
//! Logins, grants, CHAP files, members of fence domains and TransportIDs all ask [`normal`]. What is let in by one of them can so
//! be named to the others, and nobody is kept out, or let in, by the spelling.
//!
//! RFC 3722 allows only letters, digits, `-`, `.` and `:`. Initiators in use take more: QEMU makes its name from that of the
//! virtual machine, blanks and underscores included. So everything is a name that stays one word of plain text wherever it
//! is shown.
//!
//! An NVMe host has an NQN instead. [`initiator`] accepts both kinds of name, for grants, fence domains and keys.

mod grantee;
mod nqn;
pub mod tenant;
mod text;

pub use grantee::Grantee;
pub use nqn::{fold, initiator, is_nqn, subsystem_nqn};
pub use text::{disturbs, is_invisible};

/// The longest name, in bytes (RFC 7143 4.2.7.1).
pub const MAX_BYTES: usize = 223;

/// The types of names (RFC 7143 4.2.7.3 to 4.2.7.6).
const TYPES: [&str; 3] = ["iqn.", "eui.", "naa."];

/// Why a text is not an iSCSI name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// It has no type, or nothing behind it.
    #[error("an iSCSI name begins with iqn., eui. or naa., like iqn.2026-11.com.example:vm1")]
    NoType,
    /// It is neither an iSCSI name nor an NQN.
    #[error(
        "an iSCSI name begins with iqn., eui. or naa., like iqn.2026-11.com.example:vm1, and the name of an NVMe host with nqn."
    )]
    NoInitiator,
    /// It is longer than [`MAX_BYTES`].
    #[error("an iSCSI name or NQN has at most {MAX_BYTES} bytes")]
    TooLong,
    /// It has a character that shows as nothing, breaks the line or changes how the text around it is shown.
    #[error("an iSCSI name or NQN cannot contain {0:?}")]
    Character(char),
    /// It ends with a blank, which nobody would see.
    #[error("an iSCSI name or NQN cannot end with a blank")]
    LastBlank,
}

/// The form in which names are kept and compared: lower case, since iSCSI names are compared without case.
///
/// # Errors
/// It is not a name, and why.
pub fn normal(text: &str) -> Result<String, NameError> {
    let name = text.to_lowercase();
    if !TYPES
        .iter()
        .any(|kind| name.len() > kind.len() && name.starts_with(kind))
    {
        return Err(NameError::NoType);
    }
    check_text(name)
}

/// The rules that iSCSI names and NQNs have in common.
fn check_text(name: String) -> Result<String, NameError> {
    if name.len() > MAX_BYTES {
        return Err(NameError::TooLong);
    }
    let forbidden = |c: &char| disturbs(*c) || is_invisible(*c) || (c.is_whitespace() && *c != ' ');
    if let Some(bad) = name.chars().find(forbidden) {
        return Err(NameError::Character(bad));
    }
    if name.ends_with(' ') {
        return Err(NameError::LastBlank);
    }
    Ok(name)
}

/// Whether two texts are the same name. What is no name is the same as nothing.
pub fn same(one: &str, other: &str) -> bool {
    matches!((normal(one), normal(other)), (Ok(one), Ok(other)) if one == other)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_initiators_call_themselves() {
        for (text, want) in [
            (
                "iqn.1993-08.org.debian:01:abc",
                "iqn.1993-08.org.debian:01:abc",
            ),
            ("IQN.2026-11.com.Example:VM1", "iqn.2026-11.com.example:vm1"),
            (
                "iqn.2008-11.org.linux-kvm:win10_sql",
                "iqn.2008-11.org.linux-kvm:win10_sql",
            ),
            (
                "iqn.2008-11.org.linux-kvm:SQL Server (2), old/new",
                "iqn.2008-11.org.linux-kvm:sql server (2), old/new",
            ),
            (
                "iqn.2008-11.org.linux-kvm:Büro",
                "iqn.2008-11.org.linux-kvm:büro",
            ),
            ("eui.02004567A425678D", "eui.02004567a425678d"),
            ("naa.52004567BA64678D", "naa.52004567ba64678d"),
        ] {
            assert_eq!(normal(text).as_deref(), Ok(want));
            assert!(same(text, want));
        }
        assert!(!same("iqn.x:a", "iqn.x:b"));
        assert!(!same("a", "a"), "no names");
    }

    #[test]
    fn what_is_no_name() {
        let long = format!("iqn.{}", "x".repeat(220));
        for (text, why) in [
            ("", NameError::NoType),
            ("*", NameError::NoType),
            ("domain:prod", NameError::NoType),
            ("vm1", NameError::NoType),
            ("iqn.", NameError::NoType),
            (&long, NameError::TooLong),
            // It grows by a byte in lower case.
            (&format!("iqn.{}Ⱥ", "x".repeat(217)), NameError::TooLong),
            ("iqn.x:a\nb", NameError::Character('\n')),
            ("iqn.x:a\r", NameError::Character('\r')),
            ("iqn.x:a\tb", NameError::Character('\t')),
            ("iqn.x:\u{1b}[2Ja", NameError::Character('\u{1b}')),
            ("iqn.x:\u{9b}2Ja", NameError::Character('\u{9b}')),
            ("iqn.x:a\u{2028}b", NameError::Character('\u{2028}')),
            ("iqn.x:\u{202e}1mv", NameError::Character('\u{202e}')),
            ("iqn.x:\u{2067}1mv", NameError::Character('\u{2067}')),
            ("iqn.x:a\u{200b}", NameError::Character('\u{200b}')),
            ("iqn.x:a\u{a0}b", NameError::Character('\u{a0}')),
            ("iqn.x:a ", NameError::LastBlank),
        ] {
            assert_eq!(normal(text), Err(why), "{text:?}");
        }
    }

    proptest! {
        /// What is kept is found again: the normal form of a normal form is itself.
        #[test]
        fn the_normal_form_is_one(text in "iqn\\.\\PC{0,60}") {
            if let Ok(name) = normal(&text) {
                prop_assert_eq!(normal(&name), Ok(name.clone()));
                prop_assert!(same(&text, &name));
            }
        }
    }
}
