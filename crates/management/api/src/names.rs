//! Rules for the names of devices, volumes, domains and members, and of initiators.

mod several;
mod url;

pub use ::iscsi_name::{Grantee, fold, is_nqn, tenant};
use rustls_pki_types::ServerName;
pub use several::{Mistake, comment_in, mistake};
pub(crate) use url::{HostPort, UrlParts};

use crate::defaults::DEFAULT_API_PORT;
use crate::pasted::pasted_initiator;

/// Longest name of a device, volume, domain or member, in bytes.
pub const NAME_MAX_BYTES: usize = 63;

/// Checks the name of a device, volume, domain or member: 1 to 63 letters, digits, `-`, `_` and `.`, beginning with a letter or
/// digit, so that it needs no quoting anywhere.
pub fn object_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_MAX_BYTES {
        return Err(format!("a name must have 1 to {NAME_MAX_BYTES} characters"));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !text.chars().all(allowed) || !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(
            "a name must consist of letters, digits, '-', '_' and '.', and begin with a letter or digit"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// Checks the name of a token. It may also have `@` and `+`, so that an email address can name a person.
pub fn token_name(text: &str) -> Result<String, String> {
    match object_name(&text.replace(['@', '+'], "-")) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(format!(
            "a token's name has 1 to {NAME_MAX_BYTES} letters, digits, '-', '_', '.', '@' and '+', and begins with a letter or digit"
        )),
    }
}

/// Checks the name of a volume, domain or schedule. The provider names those of a tenant as `TENANT/NAME`.
pub fn owned_name(text: &str) -> Result<String, String> {
    object_name(tenant::split(text).1).map(|_| text.to_owned())
}

/// Checks the name of a tenant.
pub fn tenant_name(text: &str) -> Result<String, String> {
    match tenant::is_valid(text) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "a tenant's name has 1 to {} lower-case letters, digits and '-', and begins with a letter",
            tenant::MAX_BYTES
        )),
    }
}

/// Checks the name of a volume, or of one of its stores, such as `VOLUME:snapshots`.
pub fn volume_or_store_name(text: &str) -> Result<String, String> {
    if pool_model::StoreKind::slab_in_name(text).is_some() {
        return Ok(text.to_owned());
    }
    let owner = pool_model::StoreKind::in_name(text).map(|(owner, _)| owner);
    owned_name(owner.unwrap_or(text)).map(|_| text.to_owned())
}

/// Checks an iSCSI name and gives its normal form: what may log in by [`iscsi_name::normal`], and nothing else. It may be
/// pasted as open-iscsi writes it: see [`pasted_initiator`].
pub fn iscsi_name(text: &str) -> Result<String, String> {
    ::iscsi_name::normal(pasted_initiator(text)).map_err(|error| error.to_string())
}

/// As [`iscsi_name()`], for the name of an iSCSI initiator or the NQN of an NVMe host. It refuses a [`mistake`].
pub fn initiator_name(text: &str) -> Result<String, String> {
    let name =
        ::iscsi_name::initiator(pasted_initiator(text)).map_err(|error| error.to_string())?;
    match mistake(&name) {
        Some(found) => Err(found.why.to_owned()),
        None => Ok(name),
    }
}

/// Several iSCSI names or NQNs, separated by commas; `,,` is a comma in a name, as in options of QEMU.
pub fn iscsi_names(text: &str) -> Result<Vec<String>, String> {
    if text.contains('\0') {
        return Err(::iscsi_name::NameError::Character('\0').to_string());
    }
    pasted_initiator(text)
        .replace(",,", "\0")
        .split(',')
        .map(|name| initiator_name(&name.replace('\0', ",")))
        .collect()
}

/// Whom to grant to: an iSCSI name, a host NQN, `domain:NAME` for the members of a fence domain, `PREFIX*`, or `*` for everyone.
///
/// It accepts a name with a [`mistake`], because released versions have stored such grants. They must load and be removable.
pub fn grantee(text: &str) -> Result<String, String> {
    match Grantee::parse(text) {
        Grantee::Everyone => return Ok(text.to_owned()),
        Grantee::Domain(domain) => return owned_name(domain).map(|_| text.to_owned()),
        Grantee::Initiator(_) | Grantee::Prefix(_) | Grantee::InvalidPattern(_) => {}
    }
    ::iscsi_name::initiator(pasted_initiator(text)).map_err(|error| {
        format!("{error}; or domain:NAME for the members of a fence domain, or '*' (quoted) for everyone")
    })
}

/// Names in a sentence: the first few, and how many more there are.
pub fn first_few<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let shown = names.by_ref().take(5).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Checks `HOST:PORT`: a name or an address (IPv6 in brackets) and a port from 1.
pub fn host_port(text: &str) -> Result<String, String> {
    let wrong = || {
        "give the server as HOST:PORT, like arbiter.example:7654 or [2001:db8::1]:7654".to_owned()
    };
    let parsed = HostPort::parse(text).filter(|it| {
        it.is_address_or_name("-.") && it.host.len() <= 253 && it.port.is_some_and(|port| port > 0)
    });
    parsed.map(|_| text.to_owned()).ok_or_else(wrong)
}

/// Host and port of `HOST`, `HOST:PORT`, `[V6]` or `[V6]:PORT`.
///
/// # Errors
/// It is none of these.
pub fn host_and_port(text: &str) -> Result<(&str, u16), String> {
    host_and_port_or(text, DEFAULT_API_PORT)
}

/// The same with another port where none is named.
///
/// # Errors
/// It is none of these.
pub fn host_and_port_or(text: &str, default_port: u16) -> Result<(&str, u16), String> {
    let wrong = || format!("{text:?} is not of the form HOST, HOST:PORT, [V6] or [V6]:PORT");
    let (host, port) = match HostPort::parse(text) {
        Some(HostPort { port: Some(0), .. }) => return Err(wrong()),
        Some(HostPort { host, port, .. }) => (host, port.unwrap_or(default_port)),
        // It may be an IPv6 address without brackets.
        None => (text, default_port),
    };
    if ServerName::try_from(host).is_err() {
        return Err(wrong());
    }
    Ok((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_names_need_no_quoting() {
        for good in ["a", "vol-1", "0", "Disk_2.old", &"x".repeat(63)] {
            assert_eq!(object_name(good).as_deref(), Ok(good));
        }
        for bad in ["", "-a", ".", "a b", "a/b", "é", &"x".repeat(64)] {
            assert!(object_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn servers_have_a_port() {
        for good in ["a:1", "10.0.0.1:7654", "[::1]:65535"] {
            assert_eq!(host_port(good).as_deref(), Ok(good));
        }
        for bad in ["a", "a:", "a:0", "a:65536", ":1", "::1:1", "[a]:1", "a b:1"] {
            assert!(host_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn initiator_names_are_normalized() {
        assert_eq!(
            iscsi_name("IQN.2026-11.com.Example:VM1").as_deref(),
            Ok("iqn.2026-11.com.example:vm1")
        );
        for bad in [
            "",
            "vm1",
            "iqn.",
            "iqn.a\nb",
            &format!("iqn.{}", "x".repeat(220)),
        ] {
            assert!(iscsi_name(bad).is_err(), "{bad}");
        }
        assert_eq!(
            iscsi_names("iqn.x:A,iqn.x:old,, new,eui.02004567a425678d"),
            Ok(["iqn.x:a", "iqn.x:old, new", "eui.02004567a425678d"]
                .map(str::to_owned)
                .to_vec())
        );
        for bad in ["", "a,iqn.x:b", "iqn.x:a,", "iqn.x:a,b", "iqn.x:a\0"] {
            assert!(iscsi_names(bad).is_err(), "{bad}");
        }
        assert_eq!(grantee("*").as_deref(), Ok("*"));
        assert_eq!(grantee("domain:D1").as_deref(), Ok("domain:D1"));
        assert!(grantee("domain:").is_err());
        assert!(grantee("**").is_err());
    }
}
