//! The names of tenants, and of what belongs to them.
//!
//! A tenant's name is the end of its target's name. Its volumes, fence domains, schedules and tokens are named `TENANT/NAME` in
//! the pool. That prefix is the only record of who owns them.

/// The longest name of a tenant, in bytes.
pub const MAX_BYTES: usize = 24;

/// Whether a tenant can have this name: lower-case letters, digits and `-`, with a letter first. An initiator's name has a dot,
/// so it never looks like a tenant's prefix.
pub fn is_valid(name: &str) -> bool {
    name.len() <= MAX_BYTES
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// The tenant of a full name, and the name that the tenant knows.
pub fn split(full: &str) -> (Option<&str>, &str) {
    match full.split_once('/') {
        Some((tenant, name)) if is_valid(tenant) => (Some(tenant), name),
        _ => (None, full),
    }
}

/// The tenant of a full name. `None` stands for the provider.
pub fn of(full: &str) -> Option<&str> {
    split(full).0
}

/// The full name of what a tenant calls `name`.
pub fn join(tenant: Option<&str>, name: &str) -> String {
    tenant.map_or_else(|| name.to_owned(), |tenant| format!("{tenant}/{name}"))
}

/// The name of a tenant's target or subsystem, given that of the provider.
pub fn target(provider: &str, tenant: Option<&str>) -> String {
    tenant.map_or_else(
        || provider.to_owned(),
        |tenant| format!("{provider}:{tenant}"),
    )
}

/// The tenant that has the target or subsystem `name`, if there is such a tenant.
pub fn of_target<'a>(provider: &str, name: &'a str) -> Option<&'a str> {
    name.strip_prefix(provider)?
        .strip_prefix(':')
        .filter(|tenant| is_valid(tenant))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_prefix_is_a_tenant() {
        assert_eq!(split("acme/db"), (Some("acme"), "db"));
        assert_eq!(split("acme/iqn.x:a/b"), (Some("acme"), "iqn.x:a/b"));
        for name in ["db", "iqn.x:a/b", "/db", "Acme/db", "1/db"] {
            assert_eq!(split(name), (None, name));
        }
        assert_eq!(
            of_target("iqn.x:t", &target("iqn.x:t", Some("acme"))),
            Some("acme")
        );
        for name in ["iqn.x:t", "iqn.x:t:", "iqn.x:tacme", "iqn.x:t:a:b"] {
            assert_eq!(of_target("iqn.x:t", name), None);
        }
    }
}
