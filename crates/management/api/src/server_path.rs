//! `SERVER:/path`: how people write the path of a device that is in one of the pool's servers.
//!
//! The pool stores such a path as `head://SERVER/path`, and JSON fields that hold a path keep that form.

use std::borrow::Cow;
use std::path::Path;

use crate::names::object_name;

/// How the stored form begins.
pub const STORED_PREFIX: &str = "head://";

/// The server and the absolute path in `SERVER:/path`. `None` for any other path, and for a URL such as `iscsi://...`.
pub fn split(path: &Path) -> Option<(&str, &Path)> {
    let (server, rest) = path.to_str()?.split_once(':')?;
    let is_absolute = rest.starts_with('/') && !rest.starts_with("//");
    (is_absolute && object_name(server).is_ok()).then(|| (server, Path::new(rest)))
}

/// `text` with each stored path written as `SERVER:/path`.
pub fn for_people(text: &str) -> Cow<'_, str> {
    let mut parts = text.split(STORED_PREFIX);
    let first = parts.next().unwrap_or_default();
    let mut shown = Cow::Borrowed(first);
    for part in parts {
        let named = part.split_once('/');
        shown.to_mut().push_str(&match named {
            Some((server, path)) if object_name(server).is_ok() => format!("{server}:/{path}"),
            _ => format!("{STORED_PREFIX}{part}"),
        });
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_before_an_absolute_path_is_a_server() {
        let by_path = "/dev/disk/by-path/pci-0000:00:1f.2-ata-1";
        let typed = format!("b.2:{by_path}");
        assert_eq!(split(typed.as_ref()), Some(("b.2", by_path.as_ref())));
        for other in [
            by_path,
            "/srv/b:/disk",
            "./b:/disk",
            "disks/b:/disk",
            "b:disk",
            "b:",
            ":/disk",
            "iscsi://san/iqn.2026-11.com.example:disks/0",
            "rbd://pool/image",
            "rbd:pool/image",
            "head://b/disk",
        ] {
            assert_eq!(split(other.as_ref()), None, "{other}");
        }
    }

    #[test]
    fn stored_paths_are_shown_as_they_are_typed() {
        for (text, shown) in [
            ("head://a/x is head://b/dev/y", "a:/x is b:/dev/y"),
            ("iscsi://san/a/0 and /x", "iscsi://san/a/0 and /x"),
            ("head://b is not /x", "head://b is not /x"),
            ("", ""),
        ] {
            assert_eq!(for_people(text), shown);
        }
    }
}
