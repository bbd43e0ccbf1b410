//! Binds the portals. A listening socket cannot leave the reactor that bound it, so each portal is a task on that reactor. The
//! task binds the socket, reports its address, waits for the service to be ready, and then serves. Connections that arrive before
//! then wait in the kernel's accept queue.
//!
//! In a shared pool, a server starts even if it cannot bind one of its own portals. That portal keeps its target port, and its
//! task keeps trying to bind it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::defaults::{DEFAULT_PORT, NVME_PORTALS_MAX};
use api::failure::Failure;
use api::model::PoolAddress;
use async_lock::OnceCell;
use daemon_process::patience;
use disks::disk::Disk;
use links::tunnel::Protocol;
use parking_lot::{Mutex, MutexGuard};
use portals::forwarder::Listeners;
use portals::{NvmePortal, PortalInfo, Service};
use reactor::{Handle, Reactors, TcpListener};

use crate::target_ports::{Numbered, TargetPorts};

/// The pause between two attempts to bind a portal.
const RETRY_EVERY: Duration = Duration::from_millis(250);

/// Binds portals. They listen at once, and begin to serve when [`Listening::serve`] is called.
pub struct Listening {
    control: Handle,
    reactors: Reactors,
    service: Arc<OnceCell<Arc<Service<Disk>>>>,
    doubted: Mutex<BTreeSet<IpAddr>>,
    /// The listening sockets that this server had as a standby. The portals reuse them, because guests may be waiting in their
    /// accept queues.
    inherited: Mutex<Listeners>,
    is_shared: bool,
    /// The portals that could not be bound yet, with the error of each.
    unbound: Arc<Mutex<BTreeMap<SocketAddr, Failure>>>,
}

impl Listening {
    /// Portals will listen on the reactor `control`, and spread their connections over `reactors`.
    pub fn new(control: Handle, reactors: Reactors, inherited: Listeners, is_shared: bool) -> Self {
        Self {
            control,
            reactors,
            service: Arc::default(),
            doubted: Mutex::default(),
            inherited: Mutex::new(inherited),
            is_shared,
            unbound: Arc::default(),
        }
    }

    /// The reactors of the connections.
    pub fn reactors(&self) -> &Reactors {
        &self.reactors
    }

    /// This server's own portals that are not open yet, and why.
    pub fn unbound(&self) -> BTreeMap<SocketAddr, Failure> {
        self.unbound.lock().clone()
    }

    /// Closes the sockets from this server's time as a standby that no portal has reused.
    pub fn close_inherited(&self) {
        self.inherited.lock().clear();
    }

    /// Takes the lock for opening and closing portals, and for storing their target ports. The guarded set has the addresses of
    /// an imported pool that another server may still be using.
    pub fn changing(&self) -> MutexGuard<'_, BTreeSet<IpAddr>> {
        self.doubted.lock()
    }

    /// Binds an iSCSI portal, and returns its address. Before [`Listening::serve`], the caller must add the portal to the service
    /// itself.
    pub fn bind(&self, address: SocketAddr, target_port: u16) -> Result<PortalInfo, Failure> {
        let address = self.bind_any(address, Protocol::Iscsi, target_port)?;
        Ok(PortalInfo {
            address,
            target_port,
        })
    }

    /// Like [`Listening::bind`], for an NVMe portal.
    pub fn bind_nvme(&self, address: SocketAddr, id: u16) -> Result<NvmePortal, Failure> {
        let address = self.bind_any(address, Protocol::Nvme, id)?;
        Ok(NvmePortal { address, id })
    }

    /// Binds a portal of `--portal`.
    pub fn bind_own(&self, address: SocketAddr, target_port: u16) -> Result<PortalInfo, Failure> {
        let address = self.bind_any_own(address, Protocol::Iscsi, target_port)?;
        Ok(PortalInfo {
            address,
            target_port,
        })
    }

    /// Binds the portals of `--nvme`, except those that are pool addresses.
    pub fn bind_own_nvme(
        &self,
        wanted: &[SocketAddr],
        of_pool: &[PoolAddress],
        (server, ports): (&str, &TargetPorts),
    ) -> Result<Vec<NvmePortal>, Failure> {
        if wanted.len() > NVME_PORTALS_MAX.into() {
            return Err(Failure::usage(format!(
                "--nvme can be given at most {NVME_PORTALS_MAX} times"
            )));
        }
        let own = own_nvme_portals(wanted, of_pool);
        let mut ids = ports.number_nvme(server, &own);
        if ids.contains(&None) {
            // The standbys' portals have used up the NVMe port identifiers. The active server has priority, so number its portals
            // by their positions. The standbys get the remaining identifiers when they next report.
            ids = own.iter().map(|(_, position)| Some(*position)).collect();
        }
        own.iter()
            .zip(ids.into_iter().flatten())
            .map(|((address, _), id)| {
                let address = self.bind_any_own(*address, Protocol::Nvme, id)?;
                Ok(NvmePortal { address, id })
            })
            .collect()
    }

    fn bind_any_own(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        number: u16,
    ) -> Result<SocketAddr, Failure> {
        // In a shared pool, a portal that cannot be bound now is retried in the background. That does not work for port 0,
        // because the caller needs the port that the kernel chooses.
        match self.is_shared && address.port() != 0 {
            true => self.listen(address, protocol, number, true),
            false => self.bind_any(address, protocol, number),
        }
    }

    fn bind_any(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        number: u16,
    ) -> Result<SocketAddr, Failure> {
        let deadline = Instant::now() + patience::PATIENCE;
        patience::until(deadline, || self.listen(address, protocol, number, false))
    }

    /// Starts the task of one portal.
    fn listen(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        number: u16,
        keeps_trying: bool,
    ) -> Result<SocketAddr, Failure> {
        let unbound = Arc::clone(&self.unbound);
        let (bound, result) = mpsc::sync_channel(1);
        let (service, reactors) = (Arc::clone(&self.service), self.reactors.clone());
        let inherited = self.inherited.lock().remove(&(protocol, address));
        // The task is detached. It keeps running on its reactor.
        drop(self.control.spawn(move || async move {
            let listener =
                match inherited.map_or_else(|| TcpListener::bind(address), TcpListener::from_std) {
                    Ok(listener) => Some(listener),
                    Err(error) if keeps_trying => {
                        let failure = cannot_bind(address, protocol, &error);
                        tracing::warn!(%failure, "continuing without a portal");
                        unbound.lock().insert(address, failure);
                        None
                    }
                    Err(error) => {
                        // The caller is waiting for this result, so the send cannot fail.
                        let _ = bound.send(Err(error));
                        return;
                    }
                };
            let address = listener.as_ref().map_or(address, TcpListener::local_addr);
            let (iscsi, nvme) = (
                PortalInfo {
                    address,
                    target_port: number,
                },
                NvmePortal {
                    address,
                    id: number,
                },
            );
            // The service must know the portal before the portal runs, because it treats an unknown portal as closed.
            match (service.get(), protocol) {
                (Some(service), Protocol::Iscsi) => service.open_portal(iscsi),
                (Some(service), Protocol::Nvme) => service.open_nvme_portal(nvme),
                (None, _) => {}
            }
            let _ = bound.send(Ok(address));
            let service = Arc::clone(service.wait().await);
            let is_wanted = || match protocol {
                Protocol::Iscsi => service.portals().iter().any(|it| it.target_port == number),
                Protocol::Nvme => service.nvme_portals().iter().any(|it| it.id == number),
            };
            let listener = match listener {
                None => bind_when_possible(address, is_wanted).await,
                bound => bound,
            };
            unbound.lock().remove(&address);
            let Some(listener) = listener else { return };
            match protocol {
                Protocol::Iscsi => data_path::run_portal(service, listener, iscsi, reactors).await,
                Protocol::Nvme => {
                    data_path::run_nvme_portal(service, listener, nvme, reactors).await
                }
            }
        }));
        let result = result.recv().map_err(|_| {
            Failure::failed(format!(
                "the portal {address} cannot be opened: the reactor ended"
            ))
        })?;
        result.map_err(|error| cannot_bind(address, protocol, &error))
    }

    /// Lets all portals begin to serve connections. A portal that is bound later serves at once.
    pub fn serve(&self, service: Arc<Service<Disk>>) {
        // This is only called once, so the cell is empty.
        let _ = self.service.set_blocking(service);
    }
}

/// Keeps trying to bind `address`. Returns `None` if the portal is closed before that succeeds.
async fn bind_when_possible(
    address: SocketAddr,
    is_wanted: impl Fn() -> bool,
) -> Option<TcpListener> {
    while is_wanted() {
        if let Ok(listener) = TcpListener::bind(address) {
            tracing::info!(%address, "the portal is open now");
            return Some(listener);
        }
        reactor::clock().sleep(RETRY_EVERY).await;
    }
    None
}

/// The addresses of the pool, with their target ports.
pub fn of_pool(addresses: &[PoolAddress]) -> Vec<Numbered> {
    addresses
        .iter()
        .map(|it| (it.portal(), it.target_port))
        .collect()
}

/// The portals of the command line without the pool addresses. If there is neither a portal nor a pool address, the default
/// portal.
pub fn own_portals(wanted: &[SocketAddr], of_pool: &[Numbered]) -> Vec<SocketAddr> {
    if wanted.is_empty() && of_pool.is_empty() {
        return vec![SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT))];
    }
    let is_own = |address: &SocketAddr| of_pool.iter().all(|(theirs, _)| theirs != address);
    wanted.iter().copied().filter(is_own).collect()
}

/// The portals of `--nvme` without the pool addresses, each with its position on the command line, counted from 1.
pub fn own_nvme_portals(wanted: &[SocketAddr], of_pool: &[PoolAddress]) -> Vec<Numbered> {
    let is_own =
        |(address, _): &Numbered| of_pool.iter().all(|it| it.nvme_portal() != Some(*address));
    wanted.iter().copied().zip(1..).filter(is_own).collect()
}

fn cannot_bind(address: SocketAddr, protocol: Protocol, error: &std::io::Error) -> Failure {
    let message = format!("the portal {address} cannot be opened: {error}");
    match error.kind() {
        std::io::ErrorKind::AddrInUse => Failure::busy(message).advise(match protocol {
            Protocol::Iscsi => "another program (another ringfence, or tgt?) is listening there; choose another address or port with --portal ADDR:PORT",
            Protocol::Nvme => "another portal or program (the kernel's nvmet?) is listening there; choose another address or port for --nvme",
        }),
        std::io::ErrorKind::AddrNotAvailable => Failure::failed(message)
            .advise("the address must belong to this server: see 'ip address'"),
        std::io::ErrorKind::PermissionDenied => Failure::failed(message)
            .advise("ports below 1024 need root or CAP_NET_BIND_SERVICE"),
        _ => Failure::failed(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn numbered(wanted: &[SocketAddr], of_pool: &[Numbered]) -> Vec<Numbered> {
        let ports = TargetPorts::default();
        ports.number("a", &own_portals(wanted, of_pool), of_pool)
    }

    #[test]
    fn portals_have_their_positions_and_the_pool_what_it_has() {
        let [a, b, c] = ["10.0.0.1:3260", "10.0.0.2:3260", "10.0.0.3:3260"].map(address);
        assert_eq!(numbered(&[], &[]), [(address("127.0.0.1:3260"), 1)]);
        assert_eq!(numbered(&[a, b], &[]), [(a, 1), (b, 2)]);
        assert_eq!(numbered(&[a, b], &[(c, 101)]), [(a, 1), (b, 2)]);
        // `a` has become a pool address with the target port 1. So `b` gets 2, whether the command line still lists `a` or not.
        assert_eq!(numbered(&[a, b], &[(a, 1)]), [(b, 2)]);
        assert_eq!(numbered(&[b], &[(a, 1)]), [(b, 2)]);
        assert!(numbered(&[], &[(a, 1)]).is_empty());
    }
}
