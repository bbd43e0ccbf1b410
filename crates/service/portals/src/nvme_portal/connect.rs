//! Admits NVMe hosts: the Connect command, authentication, and the creation of sessions.
//!
//! Linux deletes a disk for good when Connect fails with Do Not Retry. So a refusal that may be temporary leaves that bit clear.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::model::SessionAuth;
use block::BlockDevice;
use jiff::Timestamp;
use logical_unit::{DetachReason, NexusSession};
use nvme::auth::{Authentication, RANDOM_BYTES};
use nvme::controller::Settings;
use nvme::fabrics::{Connect, DISCOVERY_NQN, Field};
use nvme::{Command, Completion, Status};

use super::association::{Association, host_of};
use super::connection::{Connection, End, IoQueue, Member};
use crate::memory;
use crate::{NvmeSession, Presented, RefusedLogin, SessionInfo};

use crate::tenants::Tenants;

/// The most discovery controllers while authentication is required or tenants exist. Discovery is not authenticated, so it must
/// not be able to use up all sessions.
const UNPROVEN_DISCOVERIES_MAX: usize = 256;

/// How long a Connect waits for an older queue with the same queue number to end. SPDK reuses a number right after it has closed
/// a queue, and the reactor of the old connection may not have noticed the close yet.
const REUSE_LIMIT: Duration = Duration::from_secs(2);

/// A Connect that was accepted. The queue joins its association only when the host has authenticated, so that a stranger can
/// neither use nor end it.
pub(super) struct Login<D: BlockDevice> {
    connect: Connect,
    association: Arc<Association<D>>,
    epoch: u32,
    authentication: Authentication,
    /// The tenants as they were at the Connect.
    tenants: Arc<Tenants>,
}

/// The completion of a Connect that fails, and the reason for the event log.
struct Refusal(Completion, String);

impl Refusal {
    /// A temporary refusal. It is sent as a status, because Linux 6.12 would notice a closed connection only after a minute.
    fn passing(why: impl Into<String>) -> Self {
        Self(Status::CONNECT_BUSY.into(), why.into())
    }

    /// Refuses an invalid field without Do Not Retry, because the same value may be valid when the host tries again.
    fn for_now(field: Field, why: &str) -> Self {
        let mut completion = Completion::from(field);
        completion.status = Status(completion.status.code());
        Self(completion, why.to_owned())
    }
}

/// The reason for refusing a host that connects to the provider's subsystem (not a tenant's) without an account.
pub(crate) const NO_ACCOUNT: &str =
    "authentication is required, and the host has no account ('ringfence chap add')";

/// Checks a host's keep-alive time. The error is the reason for refusing the host.
pub(crate) fn check_keep_alive(keep_alive_ms: u32, max_ms: u32) -> Result<(), String> {
    match (1..=max_ms).contains(&keep_alive_ms) {
        true => Ok(()),
        false => Err(format!(
            "its keep-alive time is {} s, and must be 1 to {} s ('serve --nvme-keep-alive-max'); otherwise a delayed write could \
             overwrite a newer one",
            keep_alive_ms.div_ceil(1000),
            max_ms / 1000
        )),
    }
}

fn random<const N: usize>() -> Result<[u8; N], End> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(std::io::Error::other)?;
    Ok(bytes)
}

impl<D: BlockDevice> Connection<D> {
    pub(super) fn connect(self: &Rc<Self>, command: &Command, data: &[u8]) -> Result<(), End> {
        if self.login.borrow().is_some() {
            self.respond(command.id(), Status::SEQUENCE_ERROR);
            return Ok(());
        }
        let connect = match Connect::parse(command, data) {
            Ok(connect) => connect,
            Err((completion, why)) => {
                self.respond(command.id(), completion);
                self.refused(None, why);
                return Ok(());
            }
        };
        if self.holder_of(&connect).is_some() {
            self.postponed.set(Some(Box::new((*command, connect))));
            return Ok(());
        }
        self.answer_connect(command, connect)
    }

    /// The association that still has the I/O queue that a Connect names.
    fn holder_of(&self, connect: &Connect) -> Option<Arc<Association<D>>> {
        let found = self.service.subsystem.association(connect.controller)?;
        (found.has_queue(connect.queue) && found.host == host_of(connect)).then_some(found)
    }

    /// Answers a Connect when its queue number is free, or when it has waited long enough.
    pub(super) async fn connect_later(
        &self,
        command: &Command,
        connect: Connect,
    ) -> Result<(), End> {
        if let Some(holder) = self.holder_of(&connect) {
            // After a timeout, the Connect is refused.
            let _ = reactor::timeout(REUSE_LIMIT, holder.queue_gone(connect.queue)).await;
        }
        self.answer_connect(command, connect)
    }

    fn answer_connect(&self, command: &Command, connect: Connect) -> Result<(), End> {
        let tenants = self.service.tenants();
        let (association, epoch) =
            match self.association_for(&connect, &tenants, u16::from_le_bytes(random()?)) {
                Ok(found) => found,
                Err(Refusal(completion, why)) => {
                    self.refused(Some(&connect), &why);
                    self.respond(command.id(), completion);
                    return Ok(());
                }
            };
        let (queue, entries, has_flow_control) =
            (connect.queue, connect.entries, connect.has_flow_control);
        // Discovery needs no authentication, because Linux sends no secret to the well-known discovery subsystem.
        let must_authenticate = !association.is_discovery
            && match association.node.tenant() {
                None => self.service.subsystem.requires_authentication(),
                tenant => self.account(&tenants, tenant, &connect.host).is_some(),
            };
        let controller = association.id;
        let tenant = association.node.tenant().map(str::to_owned);
        self.login.replace(Some(Login {
            authentication: Authentication::new(connect.host.clone(), connect.subsystem.clone()),
            connect,
            association,
            epoch,
            tenants,
        }));
        let admitted = match must_authenticate {
            // Check the session limit before the authentication. A refusal afterwards would be final, because Linux does not try
            // again after a failed authentication.
            true => self.check_room(tenant.as_deref()),
            false => self.join(SessionAuth::None),
        };
        if let Err(why) = admitted {
            self.record_refusal(&why);
            self.login.take();
            self.respond(command.id(), Status::CONNECT_BUSY);
            return Ok(());
        }
        self.queue
            .borrow_mut()
            .connected(queue, entries, has_flow_control);
        self.respond(
            command.id(),
            Connect::accepted(controller, must_authenticate),
        );
        Ok(())
    }

    /// Checks that there is room for one more session now. The error says why there is none.
    fn check_room(&self, tenant: Option<&str>) -> Result<(), String> {
        let registry = &self.service.registry;
        registry.enter_queue(tenant, self.service.sessions_max(tenant))?;
        registry.leave_queue(tenant);
        Ok(())
    }

    fn account(
        &self,
        tenants: &Tenants,
        tenant: Option<&str>,
        host: &str,
    ) -> Option<nvme::auth::Account> {
        match tenant {
            None => self.service.subsystem.account(host),
            Some(name) => tenants.by_name.get(name)?.host(host).cloned(),
        }
    }

    /// The association that a Connect creates or names, and its epoch.
    fn association_for(
        &self,
        connect: &Connect,
        tenants: &Tenants,
        random: u16,
    ) -> Result<(Arc<Association<D>>, u32), Refusal> {
        let (subsystem, host) = (&self.service.subsystem, host_of(connect));
        let is_discovery = connect.subsystem == DISCOVERY_NQN;
        if self.service.is_stopping() {
            return Err(Refusal::passing("the daemon is stopping"));
        }
        if !is_discovery && !(self.service.has_pool)() {
            return Err(Refusal::passing(crate::WITHOUT_POOL));
        }
        let tenant = iscsi_name::tenant::of_target(&subsystem.nqn, &connect.subsystem);
        if let Some(tenant) = tenant {
            let admitted = tenants.admit_host(tenant, &connect.host, self.stream.peer_addr().ip());
            admitted.map_err(|why| Refusal::for_now(Field::Subsystem, why))?;
        }
        let node = self.service.target.node(tenant);
        if let Some(why) = node
            .refusal(&connect.host)
            .filter(|_| !is_discovery || tenants.at(self.stream.peer_addr().ip()).next().is_none())
        {
            return Err(Refusal::passing(why));
        }
        if !is_discovery && tenant.is_none() && connect.subsystem != subsystem.nqn {
            return Err(Refusal::for_now(
                Field::Subsystem,
                &format!("the subsystem is named {}", subsystem.nqn),
            ));
        }
        // Refuse a host without an account now, with a temporary status: Linux does not reconnect after a failed authentication.
        // Another server may have the account, or the operator may add it.
        let is_of_tenant = tenant.is_some()
            || is_discovery && tenants.at(self.stream.peer_addr().ip()).next().is_some();
        if !is_of_tenant
            && subsystem.requires_authentication()
            && subsystem.account(&connect.host).is_none()
        {
            return Err(Refusal::passing(NO_ACCOUNT));
        }
        if connect.queue != 0 {
            let found = subsystem.association(connect.controller).filter(|found| {
                Arc::ptr_eq(&found.node, &node)
                    && found.host == host
                    && found.port == self.portal.id
            });
            let found = found
                .filter(|found| !is_discovery && !found.is_discovery)
                .and_then(|found| Some((found.epoch()?, found)));
            let (epoch, found) = found.ok_or_else(|| {
                Refusal::for_now(Field::Controller, "the host has no such controller")
            })?;
            let accepted = match found.has_queue(connect.queue) {
                true => Err(Status::SEQUENCE_ERROR.into()),
                false => found.controller.lock().accept_queue(connect.queue),
            };
            accepted.map_err(|completion| {
                Refusal(
                    completion,
                    format!("the controller cannot have queue {} now", connect.queue),
                )
            })?;
            return Ok((found, epoch));
        }
        if !is_discovery {
            check_keep_alive(connect.keep_alive_ms, subsystem.keep_alive_max_ms)
                .map_err(|why| Refusal(Status::KEEP_ALIVE_INVALID.into(), why))?;
        }
        if !is_discovery && !(subsystem.is_understood)() {
            return Err(Refusal::passing(
                "a server of the pool runs a version without NVMe; upgrade it",
            ));
        }
        if is_discovery
            && (subsystem.requires_authentication() || !tenants.by_name.is_empty())
            && subsystem.discoveries() >= UNPROVEN_DISCOVERIES_MAX
        {
            return Err(Refusal::passing("there are too many discovery controllers"));
        }
        let new = subsystem.associate(self.portal, random, |id| {
            let queues = if is_discovery {
                0
            } else {
                subsystem.queues_max
            };
            let full_buffers = self
                .service
                .memory
                .reserve(u64::from(queues) * memory::NVME_QUEUE_BYTES);
            let settings = Settings {
                id,
                host_id: connect.host_id,
                is_discovery,
                keep_alive_ms: connect.keep_alive_ms,
                queues_max: subsystem.queues_max,
                capsule_data_bytes: match full_buffers {
                    Some(_) => nvme::IO_CAPSULE_DATA_BYTES,
                    None => memory::SMALL_COMMAND_BYTES,
                },
                keep_alive_max_ms: subsystem.keep_alive_max_ms,
            };
            let peer = self.stream.peer_addr().ip();
            let expected = self.service.pending_logins.expect_from(peer);
            Association::new(
                node,
                host,
                self.portal.id,
                settings,
                peer,
                expected,
                full_buffers,
            )
        });
        Ok((
            new.ok_or_else(|| Refusal::passing("the portal has too many controllers"))?,
            0,
        ))
    }

    /// Handles Authentication Send and Authentication Receive. A host may authenticate again on a queue that is in use. If that
    /// fails, the association ends.
    pub(super) fn authenticate(
        self: &Rc<Self>,
        command: &Command,
        message: &[u8],
    ) -> Result<(), End> {
        let (completion, verdict) =
            match (self.login.borrow_mut().as_mut(), nvme::auth::check(command)) {
                (None, _) => (Status::SEQUENCE_ERROR.into(), None),
                (_, Err(status)) => (status.into(), None),
                (Some(login), Ok(())) if command.sends_data() => {
                    let account = match login.association.node.tenant() {
                        // A host that authenticates again uses the secret that the tenant has now.
                        Some(_) if self.member.get().is_some() => self.account(
                            &self.service.tenants(),
                            login.association.node.tenant(),
                            &login.connect.host,
                        ),
                        tenant => self.account(&login.tenants, tenant, &login.connect.host),
                    };
                    (
                        Status::SUCCESS.into(),
                        login.authentication.take(message, account.as_ref()),
                    )
                }
                (Some(login), Ok(())) => login
                    .authentication
                    .give(command.data_bytes(), &random::<RANDOM_BYTES>()?),
            };
        if let (Some(Ok(is_mutual)), None) = (verdict, self.member.get()) {
            let joined = self.join(if is_mutual {
                SessionAuth::MutualChap
            } else {
                SessionAuth::Chap
            });
            if let Err(why) = joined {
                self.respond(command.id(), Status::CONNECT_BUSY);
                return Err(End::Refused(why));
            }
        }
        self.respond(command.id(), completion);
        match verdict {
            Some(Err(refusal)) => Err(End::Refused(refusal.to_string())),
            _ => Ok(()),
        }
    }

    /// Makes the queue a member of its association. The error says why it cannot be one now.
    fn join(&self, auth: SessionAuth) -> Result<(), String> {
        let login = self.login.borrow();
        let Some(Login {
            connect,
            association,
            epoch,
            tenants,
            ..
        }) = &*login
        else {
            return Ok(());
        };
        let attach = || {
            association.node.attach(
                association.nexus(*epoch, connect.queue),
                self.stream.peer_addr().to_string(),
            )
        };
        let session = (connect.subsystem != DISCOVERY_NQN)
            .then(attach)
            .transpose();
        let session = session.map_err(|error| error.to_string())?;
        let joined = match session.clone().filter(|_| connect.queue != 0) {
            Some(session) => self.join_io(connect.queue, association.clone(), *epoch, session),
            None => self.join_admin(connect, tenants, association.clone(), session.clone(), auth),
        };
        match joined {
            Ok(member) => {
                self.place.take();
                self.watched.call();
                // A queue connects only once, so `member` is still empty.
                let _ = self.member.set(member);
                Ok(())
            }
            Err(why) => {
                if let Some(session) = session {
                    // Keep the association alive until the nexus is detached. The nexus contains the controller identifier, so no
                    // new association may get that identifier before then.
                    let association = association.clone();
                    reactor::spawn_detached(async move {
                        session.detach(DetachReason::NexusLoss).await;
                        drop(association);
                    });
                }
                Err(why)
            }
        }
    }

    fn join_io(
        &self,
        queue: u16,
        association: Arc<Association<D>>,
        epoch: u32,
        session: Arc<NexusSession<D>>,
    ) -> Result<Member<D>, String> {
        let registry = &self.service.registry;
        let tenant = association.node.tenant();
        registry.enter_queue(tenant, self.service.sessions_max(tenant))?;
        if !association.add_queue(epoch, queue, &session) {
            registry.leave_queue(tenant);
            return Err("the controller was reset or has ended".to_owned());
        }
        if association.full_buffers.is_none() {
            self.budgets.use_small_buffers();
        }
        Ok(Member::Io(IoQueue {
            association,
            epoch,
            path: self.service.guests.enter(&session, self.stream.standby()),
            session,
        }))
    }

    fn join_admin(
        &self,
        connect: &Connect,
        tenants: &Tenants,
        association: Arc<Association<D>>,
        session: Option<Arc<NexusSession<D>>>,
        auth: SessionAuth,
    ) -> Result<Member<D>, String> {
        let tenant = association.node.tenant();
        let account = self.account(tenants, tenant, &connect.host);
        let presented = Presented::Nvme {
            account: account.filter(|_| auth != SessionAuth::None),
            keep_alive_ms: connect.keep_alive_ms,
        };
        let info = SessionInfo {
            presented: session.is_some().then(|| Arc::new(presented)),
            id: 0,
            tenant: tenant.map(str::to_owned),
            initiator: connect.host.clone(),
            isid: [0; 6],
            tsih: 0,
            discovery: session.is_none(),
            target_port: self.portal.id,
            portal: self.portal.address,
            local: self.stream.local_addr(),
            via: self.stream.via().map(str::to_owned),
            peer: self.stream.peer_addr(),
            auth,
            since: Timestamp::now(),
            nvme: Some(NvmeSession {
                host_id: connect.host_id,
                controller: association.id,
            }),
        };
        let (registry, asked) = (
            &self.service.registry,
            session.as_ref().map(|session| session.asked().clone()),
        );
        let entry = registry.enter(
            info,
            asked.unwrap_or_default(),
            self.service.sessions_max(tenant),
        )?;
        // Check again, now that the session is registered. A fence first refuses the host, and then lists the sessions. So either
        // the fence sees this session, or this check sees the refusal.
        if let Some(why) = association
            .node
            .refusal(&connect.host)
            .filter(|_| session.is_some())
            .or_else(|| self.service.shut_out(tenants, tenant, session.is_none()))
        {
            registry.leave(entry.info.id);
            return Err(why);
        }
        self.service.refusals.forget(&entry.info);
        self.service.observer.session_started(&entry.info);
        Ok(Member::Admin {
            association,
            entry,
            session,
        })
    }

    /// Records why a connection that has not joined an association was closed.
    pub(super) fn record_refusal(&self, reason: &str) {
        self.refused(
            self.login.borrow().as_ref().map(|login| &login.connect),
            reason,
        );
    }

    fn refused(&self, connect: Option<&Connect>, reason: &str) {
        self.service.record_refusal(&RefusedLogin {
            tenant: None,
            initiator: connect.map(|connect| connect.host.as_str()),
            target: connect.map(|connect| connect.subsystem.as_str()),
            peer: self.stream.peer_addr(),
            portal: self.portal.address,
            reason,
        });
    }
}
