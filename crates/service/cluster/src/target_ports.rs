//! The pool remembers the target port of each address.
//!
//! A registration belongs to a target port, and an initiator knows only the portal's address. So an address keeps its target port
//! when other portals are added, removed or reordered. An address that the pool has never seen gets its position on the command
//! line as its target port, as in versions that did not store them. Once standbys forward their portals, each server has its own
//! range of target ports.

mod standbys;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::defaults::TARGET_PORTS_PER_SERVER;
use api::failure::Failure;
use disks::disk::Disk;
use serde::{Deserialize, Serialize};
use volume_manager::Pool;
use volume_manager::config::DocumentKind;
use volume_manager::pool::devices;

pub use self::standbys::{Offered, Served};

/// The kind of the document. A daemon that does not know it leaves it alone.
pub const KIND: DocumentKind<TargetPorts> = DocumentKind::new("target");
/// The name of the document.
pub const NAME: &str = "ports";
/// How many addresses are remembered that are no longer in use.
const FORMER_MAX: usize = 256;

/// An address with its target port.
pub type Numbered = (SocketAddr, u16);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    /// The server to which the portal belongs. It is empty for a former pool address.
    #[serde(rename = "head")]
    server: String,
    address: SocketAddr,
    target_port: u16,
    /// The server had this portal when it last served or reported.
    is_current: bool,
    /// The address that discovery reports instead of `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    advertised: Option<String>,
}

/// The content of the document. Later versions add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetPorts {
    /// The iSCSI portals, the most recently changed first. The current portals of a server are in the order of its command line.
    portals: Vec<Entry>,
    /// The NVMe portals of the servers with their port identifiers, once standbys forward them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nvme: Vec<Entry>,
}

impl TargetPorts {
    /// Reads the target ports from the pool. The result is empty if the pool has no such document.
    ///
    /// # Errors
    /// The document cannot be read. There is no fallback, because other numbers would separate guests from their registrations.
    pub async fn load(pool: &Pool<Disk>) -> Result<Self, Failure> {
        let stored = pool.documents_of(KIND).load(NAME).await;
        stored.map(Option::unwrap_or_default).map_err(|error| {
            Failure::failed(format!(
                "the pool's record of its target ports cannot be read: {error}"
            ))
            .advise("see 'ringfence health'")
        })
    }

    /// Stores the target ports in the pool, unless there is no pool yet. They are durable when this returns `Ok`.
    ///
    /// # Errors
    /// A message. The previously stored document stays.
    pub async fn keep(&self, pool: &Pool<Disk>) -> Result<(), String> {
        if devices::states(pool).await.is_empty() {
            return Ok(());
        }
        let kept = pool.documents_of(KIND).store(NAME, self).await;
        kept.map_err(|error| format!("the pool cannot store the target ports: {error}"))
    }

    /// Whether the document has an iSCSI portal of `server`, current or former.
    pub fn knows(&self, server: &str) -> bool {
        self.portals.iter().any(|entry| entry.server == server)
    }

    /// The target port that an address had last, on any server.
    pub fn of(&self, address: SocketAddr) -> Option<u16> {
        let found = self.portals.iter().find(|entry| entry.address == address);
        found.map(|entry| entry.target_port)
    }

    fn current(&self, server: &str) -> Vec<Numbered> {
        let entries = self.portals.iter();
        let own = entries.filter(|entry| entry.server == server && entry.is_current);
        own.map(|entry| (entry.address, entry.target_port))
            .collect()
    }

    /// Records the `portals` with which an older version last served on `server`. That version stored no target ports, and
    /// numbered the portals by their positions on the command line.
    pub fn learn_positions(&mut self, server: &str, portals: &[SocketAddr], of_pool: &[Numbered]) {
        let own: Vec<Numbered> = portals
            .iter()
            .zip(1..)
            .filter(|(address, _)| of_pool.iter().all(|(theirs, _)| theirs != *address))
            .map(|(address, position)| (*address, self.of(*address).unwrap_or(position)))
            .collect();
        self.note(server, &own);
    }

    /// Chooses a target port for each of the portals `wanted` of `server`, in their order. It avoids the target ports of the pool
    /// addresses, which are in `of_pool`.
    pub fn number(
        &self,
        server: &str,
        wanted: &[SocketAddr],
        of_pool: &[Numbered],
    ) -> Vec<Numbered> {
        let mut taken: BTreeSet<u16> = of_pool.iter().map(|(_, port)| *port).collect();
        let mut numbers: Vec<Option<u16>> = vec![None; wanted.len()];
        let own = || self.portals.iter().filter(|entry| entry.server == server);
        let first = self
            .current(server)
            .first()
            .map(|(_, port)| port - port % TARGET_PORTS_PER_SERVER);
        // Two addresses may have had the same number at different times. The more recent address keeps it.
        for entry in own().chain(&self.portals) {
            let port = match first {
                // This entry belongs to another server, which may use the same address, such as 0.0.0.0. Each server has its own
                // range of target ports, and this server's range begins at `first`. Use the entry's offset within that range.
                Some(first) if !entry.server.is_empty() && entry.server != server => {
                    first.saturating_add(entry.target_port % TARGET_PORTS_PER_SERVER)
                }
                _ => entry.target_port,
            };
            if let Some(at) = wanted.iter().position(|it| *it == entry.address)
                && numbers[at].is_none()
                && taken.insert(port)
            {
                numbers[at] = Some(port);
            }
        }
        // A new address that replaces another one at the same position of the command line inherits its target port. For guests
        // it is the same path: the network was renumbered, or the pool has moved to another server.
        let mut before = self.current(server);
        if !self.knows(server)
            && let Some(latest) = self.portals.iter().find(|entry| entry.is_current)
        {
            before = self.current(&latest.server);
            if before.len() != wanted.len() {
                before.clear();
            }
        }
        for (number, (_, port)) in numbers.iter_mut().zip(before) {
            if number.is_none() && taken.insert(port) {
                *number = Some(port);
            }
        }
        // Do not reuse the number of a removed portal, because that portal may return.
        taken.extend(own().map(|entry| entry.target_port));
        let mut free = (first.unwrap_or(0) + 1..=u16::MAX).filter(|port| !taken.contains(port));
        let numbered = wanted.iter().zip(numbers);
        numbered
            .map_while(|(address, number)| Some((*address, number.or_else(|| free.next())?)))
            .collect()
    }

    /// Records the portals that `server` has now. Returns whether they have changed.
    pub fn note(&mut self, server: &str, portals: &[Numbered]) -> bool {
        if self.current(server) == portals {
            return false;
        }
        for entry in self
            .portals
            .iter_mut()
            .filter(|entry| entry.server == server)
        {
            entry.is_current = false;
        }
        self.put(server, portals, true);
        true
    }

    /// Records the target port of a pool address that is being removed, so that the address gets the same one if it is added
    /// again.
    pub fn note_removed(&mut self, address: Numbered) {
        self.put("", &[address], false);
    }

    fn put(&mut self, server: &str, portals: &[Numbered], is_current: bool) {
        let mut former = 0;
        self.portals.retain(|entry| {
            let is_replaced =
                entry.server == server && portals.iter().any(|it| it.0 == entry.address);
            former += usize::from(!entry.is_current);
            !is_replaced && (entry.is_current || former <= FORMER_MAX)
        });
        let entries = portals.iter().map(|&(address, target_port)| Entry {
            server: server.to_owned(),
            address,
            target_port,
            is_current,
            advertised: None,
        });
        self.portals.splice(..0, entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 3260))
    }

    /// Simulates a start of `server` with a portal at 10.0.0.N for each N in `hosts`, and returns the target ports.
    fn start(ports: &mut TargetPorts, server: &str, hosts: &[u8]) -> Vec<u16> {
        let wanted: Vec<_> = hosts.iter().copied().map(address).collect();
        let numbered = ports.number(server, &wanted, &[]);
        ports.note(server, &numbered);
        numbered.iter().map(|(_, port)| *port).collect()
    }

    #[test]
    fn an_address_keeps_its_target_port() {
        let mut ports = TargetPorts::default();
        for (hosts, numbers) in [
            (&[1, 2][..], &[1, 2][..]),
            (&[2], &[2]),
            (&[3, 2], &[3, 2]),
            (&[2, 1, 3], &[2, 1, 3]),
            // One address is replaced, and later returns.
            (&[2, 9, 3], &[2, 1, 3]),
            (&[3, 1], &[3, 1]),
            (&[9, 1], &[3, 1]),
        ] {
            assert_eq!(start(&mut ports, "a", hosts), numbers, "{hosts:?}");
        }
    }

    #[test]
    fn another_server_has_the_same_numbers() {
        let mut ports = TargetPorts::default();
        start(&mut ports, "a", &[1, 2]);
        start(&mut ports, "a", &[2]);
        assert_eq!(start(&mut ports, "b", &[11, 12]), [1, 2]);
        assert_eq!(start(&mut ports, "b", &[12]), [2]);
        assert_eq!(start(&mut ports, "c", &[22]), [2]);
        assert_eq!(start(&mut ports, "a", &[3, 2]), [3, 2]);
        assert_eq!(start(&mut ports, "b", &[13, 12]), [3, 2]);
        assert_eq!(start(&mut ports, "renamed", &[2, 1, 3]), [2, 1, 3]);
    }

    #[test]
    fn an_older_version_has_numbered_by_position_around_the_pool_addresses() {
        let (of_pool, mut ports) = ([(address(100), 1)], TargetPorts::default());
        assert_eq!(
            ports.number("a", &[address(1)], &of_pool),
            [(address(1), 2)]
        );
        ports.learn_positions("a", &[100, 1, 2].map(address), &of_pool);
        assert_eq!(
            ports.number("a", &[address(2)], &of_pool),
            [(address(2), 3)]
        );
    }
}
