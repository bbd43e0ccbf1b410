//! Whether an interface has a carrier on the physical network.
//!
//! The kernel reports a carrier for a bridge while any of its ports has one. On a hypervisor, the virtual ports of the guests
//! always have one, so the bridge's flag would hide a pulled cable.

use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

fn kind(link: &LinkMessage) -> Option<&InfoKind> {
    link.attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::LinkInfo(info) => match info.first()? {
                LinkInfo::Kind(kind) => Some(kind),
                _ => None,
            },
            _ => None,
        })
}

fn has_flags(link: &LinkMessage) -> bool {
    link.header
        .flags
        .contains(LinkFlags::Up | LinkFlags::LowerUp)
}

/// Whether `bridge` is a bridge with uplinks, none of which has a carrier. The virtual ports of guests are not uplinks.
fn is_cut_off(bridge: &LinkMessage, all: &[LinkMessage]) -> bool {
    let is_port = |it: &&LinkMessage| {
        it.attributes
            .contains(&LinkAttribute::Controller(bridge.header.index))
    };
    let is_uplink = |it: &&LinkMessage| {
        !matches!(
            kind(it),
            Some(InfoKind::Tun | InfoKind::Veth | InfoKind::Netkit)
        )
    };
    let mut uplinks = all.iter().filter(is_port).filter(is_uplink).peekable();
    kind(bridge) == Some(&InfoKind::Bridge) && uplinks.peek().is_some() && !uplinks.any(has_flags)
}

/// Whether `link` has a carrier. A bridge, or a VLAN on a bridge, also needs one on an uplink. `all` lists this computer's
/// interfaces.
pub(super) fn is_present(link: &LinkMessage, all: &[LinkMessage]) -> bool {
    // A VLAN names its parent interface by an index. If the parent is in another network namespace, that index must not be looked
    // up in `all`.
    let is_local = !link
        .attributes
        .iter()
        .any(|it| matches!(it, LinkAttribute::LinkNetNsId(_)));
    let is_below = |it: &&LinkMessage| {
        is_local
            && link
                .attributes
                .contains(&LinkAttribute::Link(it.header.index))
    };
    let is_cut_off = match kind(link) {
        Some(InfoKind::Bridge) => is_cut_off(link, all),
        Some(InfoKind::Vlan) => all
            .iter()
            .find(is_below)
            .is_some_and(|it| is_cut_off(it, all)),
        _ => false,
    };
    has_flags(link) && !is_cut_off
}

#[cfg(test)]
mod tests {
    use tools::process::{command, run};

    use super::super::Netlink;

    /// The test runs itself again in a network namespace of its own.
    #[test]
    #[ignore = "needs root, for a network namespace"]
    fn a_bridge_with_guests_loses_its_carrier_with_its_cable() {
        const INSIDE: &str = "RINGFENCE_IN_NAMESPACE";
        if std::env::var_os(INSIDE).is_none() {
            let name = std::thread::current().name().unwrap().to_owned();
            let mut again = command("unshare", ["--net"]);
            again
                .arg(std::env::current_exe().unwrap())
                .args(["--ignored", "--exact", &name])
                .env(INSIDE, "1");
            assert!(run(&mut again).unwrap().contains("1 passed"));
            return;
        }
        let after = |lines: &[&str], expected: bool| {
            for line in lines {
                run(&mut command("ip", format!("link {line}").split(' '))).unwrap();
            }
            // The kernel updates the bridge's carrier within a second.
            let has_carrier = || {
                Netlink::open()
                    .unwrap()
                    .interfaces()
                    .unwrap()
                    .iter()
                    .any(|it| it.name == "vmbr0" && it.has_carrier)
            };
            tools::process::wait_for(lines[0], std::time::Duration::from_secs(60), || {
                (has_carrier() == expected).then_some(())
            })
            .unwrap();
        };
        let guest = [
            "add vmbr0 up type bridge",
            "add guest up master vmbr0 type veth peer inside",
            "set inside up",
        ];
        after(&guest, true);
        // A macvlan stands for the network card.
        after(
            &[
                "add cable up type veth peer switch",
                "add nic link cable up master vmbr0 type macvlan",
            ],
            false,
        );
        after(&["set switch up"], true);
        after(&["set switch down"], false);
    }
}
