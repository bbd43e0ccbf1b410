//! Lets this daemon act as a quorum server for the fence domains of other pools. For each such domain it stores a *register*,
//! which records the votes that it has given. The registers are documents in this daemon's own pool.

use std::sync::{Arc, Mutex};

use api::failure::Failure;
use disks::disk::Disk;
use fencing::{QuorumRegister, QuorumReply, QuorumRequest};
use volume_manager::Pool;
use volume_manager::config::DocumentKind;

use super::{Operations, lock};
use crate::explain::explain;
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::threads::Threads;

/// The kind of these documents.
const KIND: DocumentKind<QuorumRegister> = DocumentKind::new("quorum");

api::handles! { Operations (self, operator, sink):
    Quorum { name, request } => self.quorum.quorum(&name, &request),
}

/// This server as the quorum server of other pools.
pub(crate) struct QuorumOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,

    /// Requests are answered one at a time.
    turn: Mutex<()>,
}

impl QuorumOps {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            turn: Default::default(),
        })
    }

    /// Applies a request to the register `name`, which records the votes given to one fence domain. Any change is durable before
    /// this returns.
    pub(super) fn quorum(
        &self,
        name: &str,
        request: &QuorumRequest,
    ) -> Result<QuorumReply, Failure> {
        let _shared = self.locks.shared()?;
        let _one = lock(&self.turn);
        let (pool, document) = (Arc::clone(&self.pool), name.to_owned());
        let register = self
            .threads
            .on_control(move || async move { pool.documents_of(KIND).load(&document).await })?
            .map_err(|error| {
                Failure::failed(format!(
                    "the quorum register {name} is not understood: {error}"
                ))
            })?
            .unwrap_or_default();
        let (reply, next) = register.apply(request);
        if next == register {
            return Ok(reply);
        }
        let (pool, document) = (Arc::clone(&self.pool), name.to_owned());
        self.threads
            .on_control(
                move || async move { pool.documents_of(KIND).store(&document, &next).await },
            )?
            .map_err(|error| explain(&error))?;
        if let QuorumRequest::Ask(ask) = request {
            tracing::info!(register = name, epoch = ask.epoch, group = ?ask.group, "votes granted");
        }
        Ok(reply)
    }
}
