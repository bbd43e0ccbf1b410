//! Decides which iSCSI logins are accepted, and ends the older session that a login replaces (RFC 7143 6.3.5).

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::model::SessionAuth;
use block::BlockDevice;
use iscsi::target::{DiscoveredTarget, LoginRequest, LoginStatus, SendTargets, SessionType};
use jiff::Timestamp;
use links::tunnel::Protocol;
use logical_unit::{AttachError, NexusSession};
use reservation::{InitiatorPort, Nexus};

use crate::discovery::Arrival;
use crate::inherit;
use crate::leased::LeasedStream;
use crate::registry::Entry;
use crate::registry::challenge::{Delays, Predecessor};
use crate::{PortalInfo, Service, SessionInfo};

/// How long a login waits for the I/O of the session that it replaces.
const REINSTATEMENT_LIMIT: Duration = Duration::from_secs(12);

/// An accepted login.
pub(super) struct Admitted<D: BlockDevice> {
    /// The nexus; `None` for discovery.
    pub(super) nexus: Option<Arc<NexusSession<D>>>,
    /// The session's entry in the registry.
    pub(super) entry: Arc<Entry>,
    /// The targets that SendTargets reports to it.
    pub(super) targets: Vec<String>,
    /// The target's handle for the session.
    pub(super) tsih: NonZeroU16,
    /// The initiator's older sessions that this login may be meant to replace. The new session's commands may have to wait for
    /// theirs.
    pub(super) predecessors: Vec<Arc<Predecessor<D>>>,
}

/// A refused login.
pub(super) struct Refused {
    pub(super) status: LoginStatus,
    pub(super) reason: String,
}

impl Refused {
    fn new(status: LoginStatus, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }
}

/// Decides on a login. Waits while an older session of the same nexus ends.
pub(super) async fn admit<D: BlockDevice>(
    service: &Arc<Service<D>>,
    logins: &crate::tenants::Logins,
    request: &LoginRequest,
    portal: PortalInfo,
    stream: &LeasedStream,
) -> Result<Admitted<D>, Refused> {
    let (peer, local) = (stream.peer_addr(), stream.local_addr());
    if service.is_stopping() {
        return Err(Refused::new(
            LoginStatus::SERVICE_UNAVAILABLE,
            "the daemon is stopping",
        ));
    }
    let initiator = request.initiator_name.clone();
    let discovery = request.session_type == SessionType::Discovery;
    if !discovery && !(service.has_pool)() {
        return Err(Refused::new(
            LoginStatus::SERVICE_UNAVAILABLE,
            crate::WITHOUT_POOL,
        ));
    }
    let owners = logins.owners(request);
    let tenant = owners.first().cloned().flatten();
    let node = service.target.node(tenant.as_deref());
    let refuse = || {
        let reason = node
            .refusal(&initiator)
            .or_else(|| service.shut_out(&logins.tenants, node.tenant(), discovery));
        reason.map_or(Ok(()), |reason| Err(cut_off(reason)))
    };
    refuse()?;
    let mut predecessors = Vec::new();
    let nexus = if discovery {
        None
    } else {
        let initiator = InitiatorPort {
            name: initiator.as_str().into(),
            isid: request.isid,
            host: None,
        };
        let (target_port, replaces) = target_port(service, &node, &initiator, portal, local).await;
        let nexus = Nexus {
            initiator,
            target_port,
        };
        predecessors = challenge_older(service, &node, &nexus).await?;
        let session = attach(&node, (nexus, replaces), portal, peer).await?;
        // The initiator may remember ALUA states from before a failover, so make it read them again. That is needless at a pool
        // address, which is always active/optimized, and for libiscsi, which has only one path.
        if !service.is_of_pool(portal.target_port) && !iscsi::target::is_libiscsi_isid(request.isid)
        {
            session.announce_access_states();
        }
        Some(session)
    };
    let asked = nexus.as_ref().map(|nexus| Arc::clone(nexus.asked()));
    let info = SessionInfo {
        id: 0,
        tenant,
        initiator: initiator.clone(),
        isid: request.isid,
        tsih: 0,
        discovery,
        target_port: nexus
            .as_ref()
            .map_or(portal.target_port, |it| it.nexus().target_port),
        portal: portal.address,
        local,
        via: stream.via().map(str::to_owned),
        peer,
        auth: match &request.chap_name {
            None => SessionAuth::None,
            Some(_) if request.mutual_chap => SessionAuth::MutualChap,
            Some(_) => SessionAuth::Chap,
        },
        since: Timestamp::now(),
        nvme: None,
        presented: (!discovery).then(|| Arc::new(crate::Presented::Iscsi(request.clone()))),
    };
    let entry = match service.registry.enter(
        info,
        asked.unwrap_or_default(),
        service.sessions_max(node.tenant()),
    ) {
        Ok(entry) => entry,
        Err(why) => {
            if let Some(nexus) = nexus {
                nexus.detach(logical_unit::DetachReason::NexusLoss).await;
            }
            return Err(Refused::new(LoginStatus::OUT_OF_RESOURCES, why));
        }
    };
    // The registry never assigns the TSIH 0.
    let tsih = NonZeroU16::new(entry.info.tsih).unwrap_or(NonZeroU16::MAX);
    // Check again, now that the session is registered. `Service::cut` first refuses the initiator, and then lists its sessions.
    // So either it sees this session, or this check sees the refusal.
    if let Err(refused) = refuse() {
        if let Some(nexus) = nexus {
            nexus.detach(logical_unit::DetachReason::NexusLoss).await;
        }
        service.registry.leave(entry.info.id);
        return Err(refused);
    }
    service.refusals.forget(&entry.info);
    Ok(Admitted {
        nexus,
        targets: owners
            .iter()
            .map(|owner| {
                iscsi_name::tenant::target(&service.target.config().name, owner.as_deref())
            })
            .collect(),
        entry,
        tsih,
        predecessors,
    })
}

/// Chooses the target port of a login's nexus: see [`inherit`]. The second value says whether the login may replace an existing
/// session that has this nexus.
async fn target_port<D: BlockDevice>(
    service: &Service<D>,
    node: &logical_unit::TargetNode<D>,
    initiator: &InitiatorPort,
    portal: PortalInfo,
    local: SocketAddr,
) -> (u16, bool) {
    let own = portal.target_port;
    // A login at a pool address keeps its portal's target port. So does one of libiscsi: it never uses an ISID again, so there is
    // no earlier registration that it could inherit.
    if service.is_of_pool(own) || iscsi::target::is_libiscsi_isid(initiator.isid) {
        return (own, true);
    }
    let registered = node.registered_ports(initiator).await;
    let registered = &registered - &*service.of_pool.lock();
    let sessions = service
        .registry
        .ports_in_use(node.tenant(), &initiator.name, initiator.isid);
    if let Some(port) = inherit::replaced(own, local, &sessions) {
        return (port, true);
    }
    (inherit::target_port(own, &sessions, &registered), false)
}

/// Refuses a login that would add a connection to an existing session. A session can have only one connection.
pub(super) fn join<D: BlockDevice>(
    service: &Service<D>,
    request: &LoginRequest,
    portal: PortalInfo,
) -> Refused {
    let is_its_own = service.registry.sessions().into_iter().any(|session| {
        session.tsih == request.tsih
            && request.target_name.as_ref().is_none_or(|name| {
                iscsi_name::same(
                    name,
                    &iscsi_name::tenant::target(
                        &service.target.config().name,
                        session.tenant.as_deref(),
                    ),
                )
            })
            && (request.target_name.is_some() || session.tenant.is_none())
            && session.initiator == request.initiator_name
            && session.isid == request.isid
            && inherit::correspond(session.target_port, portal.target_port)
    });
    match is_its_own {
        true => Refused::new(
            LoginStatus::TOO_MANY_CONNECTIONS,
            "a session can have only one connection",
        ),
        false => Refused::new(
            LoginStatus::SESSION_DOES_NOT_EXIST,
            format!("it has no session with the handle {}", request.tsih),
        ),
    }
}

fn cut_off(reason: String) -> Refused {
    Refused::new(LoginStatus::AUTHORIZATION_FAILURE, reason)
}

/// Makes each older session that this login may replace ping its initiator. Waits until those sessions hold their new commands
/// back, which they do until the ping is answered. See [`crate::registry::challenge`].
async fn challenge_older<D: BlockDevice>(
    service: &Service<D>,
    node: &logical_unit::TargetNode<D>,
    nexus: &Nexus,
) -> Result<Vec<Arc<Predecessor<D>>>, Refused> {
    let InitiatorPort { name, isid, .. } = &nexus.initiator;
    let older = service
        .registry
        .possibly_replaced(node.tenant(), name, *isid, nexus.target_port);
    let older = challenge(node, nexus, older, Delays::AllCommands);
    let held = async {
        for predecessor in &older {
            predecessor.held().await;
        }
    };
    let held = reactor::timeout(REINSTATEMENT_LIMIT, held).await;
    held.map_err(|_| still_at_work())?;
    Ok(older)
}

/// Makes each session in `others` ping its initiator, which is that of `nexus`. Returns them as the predecessors that the
/// commands of `nexus` may have to wait for.
pub(super) fn challenge<D: BlockDevice>(
    node: &logical_unit::TargetNode<D>,
    nexus: &Nexus,
    others: Vec<Arc<Entry>>,
    delays: Delays,
) -> Vec<Arc<Predecessor<D>>> {
    let one = |entry: Arc<Entry>| {
        let mut theirs = nexus.clone();
        (theirs.initiator.isid, theirs.target_port) = (entry.info.isid, entry.info.target_port);
        // Skip a session whose nexus is detached, or now belongs to the calling session. In both cases, its commands have ended.
        let session = node.session(&theirs).filter(|_| theirs != *nexus)?;
        Some(Predecessor::challenge(entry, session, delays))
    };
    others.into_iter().filter_map(one).collect()
}

fn still_at_work() -> Refused {
    Refused::new(
        LoginStatus::OUT_OF_RESOURCES,
        "the commands of the previous session have not completed yet",
    )
}

/// Attaches the nexus. If another session has this nexus, that session is ended first (session reinstatement).
async fn attach<D: BlockDevice>(
    node: &Arc<logical_unit::TargetNode<D>>,
    (mut nexus, replaces): (Nexus, bool),
    portal: PortalInfo,
    peer: SocketAddr,
) -> Result<Arc<NexusSession<D>>, Refused> {
    let deadline = Instant::now() + REINSTATEMENT_LIMIT;
    loop {
        match node.attach_at(nexus.clone(), portal.target_port, peer.to_string()) {
            Ok(session) => return Ok(session),
            Err(AttachError::Refused(reason)) => return Err(cut_off(reason)),
            // The login wanted to inherit the nexus of another target port, but a session is using that nexus. So the login falls
            // back to its portal's own target port. There it replaces any session, even one that has inherited that port.
            Err(AttachError::InUse(old))
                if !replaces
                    && nexus.target_port != portal.target_port
                    && old.portal_port() != portal.target_port =>
            {
                nexus.target_port = portal.target_port;
            }
            Err(AttachError::InUse(old)) => {
                old.request_drop();
                let left = deadline.saturating_duration_since(Instant::now());
                if reactor::timeout(left, old.detached()).await.is_err() {
                    return Err(still_at_work());
                }
            }
        }
    }
}

/// The answer to SendTargets.
pub(super) fn discovered<D: BlockDevice>(
    service: &Service<D>,
    targets: &[String],
    which: &SendTargets,
    through: PortalInfo,
    stream: &LeasedStream,
) -> Vec<DiscoveredTarget> {
    let arrival = Arrival {
        is_of_pool: service.is_of_pool(through.target_port),
        via: stream.via(),
        local: stream.local_addr().ip(),
    };
    let portals = service.discoverable(Protocol::Iscsi, arrival);
    let is_asked = |name: &&String| !matches!(which, SendTargets::Named(asked) if !iscsi_name::same(asked, name));
    targets
        .iter()
        .filter(is_asked)
        .map(|name| DiscoveredTarget {
            name: name.clone(),
            portals: portals.clone(),
        })
        .collect()
}
