//! The commands that create, change, show and delete fence domains, and that fence and unfence their members.

mod create;
mod describe;
mod fence_on_preempt;
mod members;
mod quorum;
mod race;
mod sites;
mod volumes;

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::{Duration, Instant};

use api::failure::{Code, Failure, FailureKind};
use api::model::Domain;
use cluster::fences::check_methods;
use disks::disk::Disk;
use fencing::coordinator::{Change, Input, Reply, RequestError};
use fencing::{ClaimRefusal, DomainError};
use logical_unit::Target;
use portals::Service;
use uuid::Uuid;
use volume_manager::{Pool, Volume};

use super::access::AccessOps;
use super::volume::VolumeOps;
use crate::audit::Audit;
use crate::domains::{Domains, Running, policy};
use crate::locks::ChangeLocks;
use crate::operations::context::Context;
use crate::serving::Serving;
use crate::threads::Threads;

/// The timeout for a change of a domain. It covers the commit, and draining the I/O of the members that lose access.
const CHANGE_PATIENCE: Duration = Duration::from_secs(60);
/// How often a waiting request checks whether its client is still connected.
const LOOK: Duration = Duration::from_millis(500);

/// The commands for fence domains.
pub(crate) struct DomainOps {
    pool: Arc<Pool<Disk>>,
    threads: Threads,
    locks: Arc<ChangeLocks>,
    audit: Arc<Audit>,
    target: Arc<Target<Disk>>,
    serving: Arc<Serving>,
    service: Arc<Service<Disk>>,
    domains: Arc<Domains>,
    servers: Arc<cluster::active::ActiveServer>,
    access: Arc<AccessOps>,
    volumes: Arc<VolumeOps>,

    /// Serializes all changes to domains, their members and their volumes.
    turn: Mutex<()>,
}

impl DomainOps {
    pub(in crate::operations) fn new(
        context: &Context,
        access: &Arc<AccessOps>,
        volumes: &Arc<VolumeOps>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(&context.pool),
            threads: context.threads.clone(),
            locks: Arc::clone(&context.locks),
            audit: Arc::clone(&context.audit),
            target: Arc::clone(&context.target),
            serving: Arc::clone(&context.serving),
            service: Arc::clone(&context.service),
            domains: Arc::clone(&context.domains),
            servers: Arc::clone(&context.servers),
            access: Arc::clone(access),
            volumes: Arc::clone(volumes),
            turn: Default::default(),
        })
    }

    /// Waits until no domain is being changed, and blocks further changes until the guard is dropped.
    pub(super) fn hold_changes(&self) -> MutexGuard<'_, ()> {
        super::lock(&self.turn)
    }

    /// As [`DomainOps::hold_changes`], but `None` while a domain is being changed.
    pub(super) fn try_hold_changes(&self) -> Option<MutexGuard<'_, ()>> {
        match self.turn.try_lock() {
            Ok(held) => Some(held),
            Err(TryLockError::Poisoned(held)) => Some(held.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Returns the volumes that are in the domain or have a grant to it, except its mailbox.
    fn volumes_of(&self, domain: &fencing::Domain) -> Vec<Arc<Volume<Disk>>> {
        let grantee = policy::grantee_of(&domain.name);
        let mut volumes = self.pool.volumes();
        volumes.retain(|volume| {
            volume.uuid() != domain.mailbox
                && (domain.volumes.contains(&volume.uuid())
                    || volume.record().grants.contains_key(&grantee))
        });
        volumes
    }

    /// Changes a domain. After a successful return, the change is durable and in force on the logical units.
    fn change(&self, running: &Arc<Running>, change: Change) -> Result<Domain, Failure> {
        self.check_stays(&running.domain())?;
        let id = Uuid::new_v4();
        let answer = running.ask(id, None, Input::Change { id, change });
        let begun = Instant::now();
        match wait(running, id, &answer, CHANGE_PATIENCE, || false)? {
            Some(Reply::Changed) => {
                if running.is_followed_within(CHANGE_PATIENCE.saturating_sub(begun.elapsed())) {
                    return self.describe_domain(running);
                }
                let who = match running.draining().as_slice() {
                    [] => "somebody".to_owned(),
                    members => members.join(", "),
                };
                Err(Failure::failed(format!(
                    "the change to the domain is stored and applies to new commands, but I/O that {who} started earlier has not completed \
                     after {} s, and may still reach the disk",
                    CHANGE_PATIENCE.as_secs()
                ))
                .advise("a device is hung: 'ringfence device list' shows which. I/O that the kernel has started cannot be cancelled: \
                     bring the device back, or detach it from this server so that the kernel fails the I/O. The event member-io-ended \
                     reports when the I/O has ended"))
            }
            Some(Reply::Refused(error)) => Err(refused(&error)),
            Some(other) => Err(unexpected(&other)),
            None => Err(Failure::failed(format!(
                "the domain was not changed within {} s",
                CHANGE_PATIENCE.as_secs()
            ))
            .advise("a device may be hung: see 'ringfence device list'; 'ringfence domain show' shows whether the change was made after \
                 all")),
        }
    }
}

/// Fails if an atomic write to one of `volumes` is stuck and may still be replayed. Such a write may come from a member that has
/// just lost its access. `done` describes the change of the domain, which has been made even if this check fails. The error
/// message begins with it.
fn check_ended(volumes: &[Arc<Volume<Disk>>], done: &str) -> Result<(), Failure> {
    let refusing = volumes.iter().filter_map(|volume| {
        let reason = volume.writes_refused()?;
        Some(format!("{}: {reason}", volume.record().name))
    });
    let refusing: Vec<String> = refusing.collect();
    if refusing.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{done}, and this applies to new commands, but a write that started earlier may still be carried out: {}",
        refusing.join("; ")
    ))
    .advise("fix the devices of these volumes; 'ringfence volume list' shows when they are healthy again"))
}

/// Waits for the reply to the request `id`. Returns `None` after `patience`, or when `gone` reports that the client has left.
fn wait(
    running: &Running,
    id: Uuid,
    answer: &Receiver<Reply>,
    patience: Duration,
    gone: impl Fn() -> bool,
) -> Result<Option<Reply>, Failure> {
    let begun = Instant::now();
    loop {
        let left = patience.saturating_sub(begun.elapsed());
        match answer.recv_timeout(left.min(LOOK)) {
            Ok(reply) => return Ok(Some(reply)),
            Err(RecvTimeoutError::Timeout) if left > LOOK && !gone() => {}
            Err(RecvTimeoutError::Timeout) => {
                running.forget(id);
                return Ok(None);
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Failure::refused("the domain is shutting down")
                    .advise("the pool was exported or the domain was deleted; check with 'ringfence domain list'"));
            }
        }
    }
}

fn unexpected(reply: &Reply) -> Failure {
    Failure::failed(format!("the domain gave an unexpected answer: {reply:?}"))
}

/// Converts a [`DomainError`] to a failure of the API.
fn wrong(error: &DomainError) -> Failure {
    let kind = match error {
        DomainError::NoSuchMember { .. } => FailureKind::NotFound,
        DomainError::Name { .. }
        | DomainError::InitiatorCount(_)
        | DomainError::Initiator(_)
        | DomainError::Votes { .. }
        | DomainError::Methods(_)
        | DomainError::VolumeCount
        | DomainError::Address(_)
        | DomainError::Limit { .. } => FailureKind::Usage,
        _ => FailureKind::Refused,
    };
    let failure = Failure::new(kind, error.to_string());
    match error {
        DomainError::DomainExists(_) | DomainError::MemberExists { .. } => {
            failure.with_code(Code::Exists)
        }
        DomainError::VolumeTaken { .. } | DomainError::InitiatorTaken { .. } => {
            failure.with_code(Code::InUse)
        }
        _ if kind == FailureKind::Refused => failure.with_code(Code::WrongState),
        _ => failure,
    }
}

/// Converts the coordinator's refusal of a request to a failure of the API.
fn refused(error: &RequestError) -> Failure {
    match error {
        RequestError::Domain(error) => wrong(error),
        RequestError::Unproven { .. }
        | RequestError::SameBoot { .. }
        | RequestError::UnknownBoot { .. }
        | RequestError::NoMember(_)
        | RequestError::AskerFenced { .. }
        | RequestError::Busy => Failure::wrong_state(error.to_string()),
        RequestError::Commit(_) => Failure::failed(error.to_string()),
    }
}

/// Converts the coordinator's refusal of a claim to a failure of the API.
fn no_claim(refusal: &ClaimRefusal) -> Failure {
    match refusal {
        ClaimRefusal::NoSuchMember { .. } => Failure::not_found(refusal.to_string()),
        _ => Failure::wrong_state(refusal.to_string()),
    }
}
