//! Which target port a session is registered under.
//!
//! Each server's portals have their own target port numbers, so a guest that logs in at another server usually has another nexus.
//! That would cost it its registration in two cases: the guest registered while all servers still had the same numbers, or it has
//! a single session, to an address that other software moves at a failover. Such a session therefore *inherits* the target port,
//! and so the nexus, of the portal that has the same position on another server.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::defaults::TARGET_PORTS_PER_SERVER;

/// Whether two target ports are the same, or have the same position on two servers. Each server has a range of
/// [`TARGET_PORTS_PER_SERVER`] numbers, and the position is the offset within that range.
pub(crate) fn correspond(one: u16, other: u16) -> bool {
    one % TARGET_PORTS_PER_SERVER == other % TARGET_PORTS_PER_SERVER
}

/// Returns the target port of the session that a new login replaces, if any. The login came to the address `local`, at the portal
/// with the target port `own`. `sessions` has the target port and local address of each session of the same initiator port.
pub(crate) fn replaced(own: u16, local: SocketAddr, sessions: &[(u16, SocketAddr)]) -> Option<u16> {
    // Skip a target port that a session at another address also has. That session has taken the nexus over, and the old session
    // stays listed only for a moment.
    let has_moved = |port: u16| {
        sessions
            .iter()
            .any(|(used, at)| *used == port && *at != local)
    };
    let found = sessions
        .iter()
        .find(|(port, at)| *at == local && correspond(*port, own) && !has_moved(*port));
    found.map(|(port, _)| *port)
}

/// Chooses the target port for a login that replaces no session. `registered` has the target ports through which the initiator
/// port is registered. If `own` is not among them, the login inherits a corresponding port that none of `sessions` uses.
pub(crate) fn target_port(
    own: u16,
    sessions: &[(u16, SocketAddr)],
    registered: &BTreeSet<u16>,
) -> u16 {
    let is_free = |port: u16| sessions.iter().all(|(used, _)| *used != port);
    let inherited = registered
        .iter()
        .find(|port| correspond(**port, own) && is_free(**port));
    inherited
        .copied()
        .filter(|_| !registered.contains(&own))
        .unwrap_or(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_inherits_only_a_registration_that_no_other_path_is_using() {
        let [a, b] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 3260)));
        for (sessions, registered, expected) in [
            (&[][..], &[][..], 1001),
            (&[], &[1], 1),
            (&[], &[2, 2002], 1001),
            (&[], &[1, 1001], 1001),
            (&[(1, a)], &[1], 1001),
            (&[(1, b)], &[], 1),
            (&[(1, b), (1, a)], &[1], 1001),
            (&[(1001, b)], &[1], 1001),
        ] {
            let port = replaced(1001, b, sessions).unwrap_or(target_port(
                1001,
                sessions,
                &registered.iter().copied().collect(),
            ));
            assert_eq!(port, expected, "{sessions:?} {registered:?}");
        }
    }
}
