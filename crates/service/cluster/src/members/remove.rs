//! Removing a server or a witness, and becoming a single server again.
//!
//! The first step makes the pool safe without the computer. On [`shared_disks`], the server is fenced. On [`local_disks`], the
//! computer's vote and its copies of the volumes' keys are moved to other computers. Each step can be repeated, so after a crash
//! the operator gives the command again.

mod local_disks;
mod shared_disks;

use api::events::{Event, Operator, ServerEvent};
use api::failure::Failure;
use api::model::ServerStatus;

use super::Members;
use crate::active::still_serves;
use crate::notice::KnownServer;

/// How many keys of removed servers the pool remembers.
const REMEMBERED: usize = 64;

impl Members {
    /// Removes a server or a witness. A server on shared disks is fenced first, unless the operator knows that it is `dead`.
    pub fn remove(
        &self,
        name: &str,
        dead: bool,
        by: &Operator,
    ) -> Result<Vec<ServerStatus>, Failure> {
        still_serves(&self.pool)?;
        let has_local_disks = self.links.is_in_pool();
        let _turn = has_local_disks.then(|| self.turn.lock());
        let peer = has_local_disks.then(|| self.links.peer(name)).transpose()?;
        let server = match peer {
            Some(_) => {
                self.remove_devices_of(name, by)?;
                self.server_named(name)
            }
            None => Some(self.shut_out(name, dead)?),
        };
        if let Some(server) = server {
            self.forget_server(server.key)?;
        }
        let (name, by) = (name.to_owned(), by.clone());
        let event = match peer {
            Some(peer) => {
                self.remove_from_roster(&peer)?;
                ServerEvent::ComputerRemoved { computer: name, by }
            }
            None => ServerEvent::ServerRemoved {
                server: name,
                declared_dead: dead,
                by,
            },
        };
        self.log.record(Event::Server(event));
        self.active.server_list()
    }

    /// Makes the last server of a pool a single server. If it must restart for that, `stop_chores` ends the periodic work first.
    pub fn leave(&self, stop_chores: &dyn Fn()) -> Result<(), Failure> {
        if !self.active.is_shared() {
            return Err(Failure::refused(
                "the pool is not shared with another server",
            ));
        }
        match self.links.is_in_pool() {
            true => self.stop_lending(stop_chores),
            false => self.stop_sharing(),
        }
    }

    fn server_named(&self, name: &str) -> Option<KnownServer> {
        self.active
            .known_servers()
            .into_iter()
            .find(|it| it.name == name)
    }

    /// Removes the server with this key from the pool's record. It also replaces the secret of the notice, because the removed
    /// server knows the old one.
    pub(super) fn forget_server(&self, key: u64) -> Result<(), Failure> {
        let secret = crate::responder::fresh_secret()?;
        self.active.change_record(|record| {
            record.forget_server(key);
            record.removed.push(key);
            let surplus = record.removed.len().saturating_sub(REMEMBERED);
            record.removed.drain(..surplus);
        })?;
        self.active.set_secret(secret);
        self.active.write_notice()
    }
}
