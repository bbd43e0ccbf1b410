//! Joining a pool. The new computer runs [`Members::join`]. The active server checks the request, and then records the new
//! computer with [`Members::enrol`].
//!
//! The two kinds of pool differ in how the new computer shows that it may join. On [`shared_disks`], it reads the secret on the
//! devices. On [`local_disks`], it has an invitation.

mod local_disks;
mod shared_disks;

use std::path::PathBuf;

use api::failure::Failure;
use api::model::{Computer, ServerStatus};

use super::Members;
use crate::addresses;
use crate::local_disks::invitation::Invitation;
use crate::notice::KnownServer;
use crate::proof::{Sender, own_features};

/// The pool that this computer is to join.
pub enum Joining {
    /// A pool on disks that this server reaches.
    SharedDisks {
        /// The disks.
        paths: Vec<PathBuf>,
        /// The file with the secret for those disks that need one.
        secret_file: Option<PathBuf>,
    },
    /// The pool of the server that has made the invitation.
    LocalDisks(Invitation),
}

/// The answer of the active server.
#[derive(Default)]
pub struct Welcome {
    /// On shared disks: the servers. It is empty if none is active.
    pub servers: Vec<ServerStatus>,
    /// On local disks: the servers and witnesses.
    pub computers: Vec<Computer>,
}

impl Members {
    /// Joins a pool, and restarts the daemon as a standby or a witness.
    pub fn join(&self, joining: Joining) -> Result<Welcome, Failure> {
        let _alone = self.pool_lock.alone()?;
        let mut welcome = Welcome::default();
        let reason = match joining {
            Joining::SharedDisks { paths, secret_file } => {
                welcome.servers = self.join_through_disks(paths, secret_file)?;
                "it is now a standby for a pool"
            }
            Joining::LocalDisks(invitation) => {
                welcome.computers = self.accept_invitation(invitation)?;
                "it has joined a pool"
            }
        };
        self.active.start_again(reason);
        Ok(welcome)
    }

    fn check_no_pool(&self, advice: &str) -> Result<(), Failure> {
        match self.active.device_infos()?.is_empty() {
            true => Ok(()),
            false => Err(Failure::exists("the daemon already has a pool").advise(advice)),
        }
    }

    /// This computer's description of itself for a request to join.
    fn introduction(&self) -> Sender {
        Sender {
            name: self.active.name().to_owned(),
            key: self.active.key(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            addresses: addresses::of_this_computer(&[]),
            features: own_features(),
            initiator: Some(self.active.initiator()),
            ..Sender::default()
        }
    }

    /// Records this server and the `new` one in the pool. `new` is `None` when a witness joins.
    fn enrol(&self, new: Option<&KnownServer>) -> Result<(), Failure> {
        let me = self.active.me();
        self.active.change_record(|record| {
            record.put(&me);
            if let Some(new) = new {
                record.removed.retain(|key| *key != new.key);
                record.put(new);
            }
        })
    }
}
