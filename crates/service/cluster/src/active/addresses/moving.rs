//! Addresses and target ports belong to the pool: they leave with an export, and arrive with an import.

use std::net::SocketAddr;
use std::sync::Arc;

use api::failure::Failure;

use crate::active::ActiveServer;
use crate::listen;
use crate::target_ports::{Numbered, TargetPorts};

impl ActiveServer {
    /// This server's portals that are not pool addresses, in the order of the command line.
    pub(in crate::active) fn own_portals(&self) -> Vec<Numbered> {
        let of_pool = self.address_list();
        let portals = self.parts.service.portals().into_iter();
        portals
            .filter(|portal| of_pool.iter().all(|it| it.portal() != portal.address))
            .map(|portal| (portal.address, portal.target_port))
            .collect()
    }

    pub(in crate::active) fn target_ports(&self) -> Result<TargetPorts, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        self.run(move || async move { TargetPorts::load(&pool).await })?
    }

    pub(in crate::active) fn keep_target_ports(&self, ports: TargetPorts) -> Result<(), Failure> {
        let pool = Arc::clone(&self.parts.pool);
        self.run(move || async move { ports.keep(&pool).await })?
            .map_err(Failure::failed)
    }

    /// Stores the target ports of this server's own portals in the pool, if they have changed.
    pub fn remember_target_ports(&self) -> Result<(), Failure> {
        // This lock fails during an import. That is intended: the portals get the imported pool's target ports only at the end of
        // the import, and their old numbers must not be stored in that pool.
        let _shared = self.parts.pool_lock.shared()?;
        let _changing = self.addresses.listening.changing();
        let mut ports = self.target_ports()?;
        match ports.note(self.name(), &self.own_portals()) {
            true => self.keep_target_ports(ports),
            false => Ok(()),
        }
    }

    /// Closes the portals of the pool addresses, removes those addresses from this server, and forgets the pool's record. It is
    /// called after an export.
    pub fn let_addresses_go(&self) {
        let mut doubted = self.addresses.listening.changing();
        let record = self.record.take();
        for address in &record.addresses {
            self.close_address(address);
        }
        doubted.clear();
        self.addresses.missing.lock().clear();
    }

    /// Gives the portals the target ports that an imported pool has stored for them. Call it before any volume is served.
    pub fn renumber_portals(&self) -> Result<(), Failure> {
        let _changing = self.addresses.listening.changing();
        let before = self.own_portals();
        let wanted: Vec<SocketAddr> = before.iter().map(|(address, _)| *address).collect();
        let of_pool = listen::of_pool(&self.stored_record()?.addresses);
        let mut own = wanted.clone();
        own.retain(|address| of_pool.iter().all(|it| it.0 != *address));
        let mut after = self.target_ports()?.number(self.name(), &own, &of_pool);
        after.extend(of_pool.iter().filter(|it| wanted.contains(&it.0)));
        for (_, target_port) in before.iter().filter(|it| !after.contains(it)) {
            self.parts.service.close_portal(*target_port);
        }
        for (address, target_port) in after.iter().filter(|it| !before.contains(it)) {
            self.addresses.listening.bind(*address, *target_port)?;
        }
        Ok(())
    }

    /// Reads the record of an imported pool, and opens its pool addresses on this server. An address for which another host
    /// answers is not opened.
    pub fn take_addresses(&self) -> Result<(), Failure> {
        let record = self.stored_record()?;
        let mut doubted = self.addresses.listening.changing();
        *doubted = record.addresses.iter().map(|it| it.address).collect();
        *self.record.lock() = record;
        drop(doubted);
        self.open_addresses();
        Ok(())
    }
}
