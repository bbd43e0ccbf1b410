//! Who is let in, and what happens to a session that was there before (RFC 7143 6.3.5).

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::model::SessionAuth;
use block::BlockDevice;
use iscsi::target::{DiscoveredTarget, LoginRequest, LoginStatus, SendTargets, SessionType};
use jiff::Timestamp;
use logical_unit::{AttachError, NexusSession};
use reservation::{InitiatorPort, Nexus};

use crate::registry::Entry;
use crate::registry::challenge::Predecessor;
use crate::{PortalInfo, Service, SessionInfo};

/// How long a login waits for the I/O of the session that it takes the place of.
const REINSTATEMENT_LIMIT: Duration = Duration::from_secs(12);

/// A session that was let in.
pub(super) struct Admitted<D: BlockDevice> {
    /// The nexus; `None` for discovery.
    pub(super) nexus: Option<Arc<NexusSession<D>>>,
    /// Its place in the registry.
    pub(super) entry: Arc<Entry>,
    /// The targets that SendTargets reports to it.
    pub(super) targets: Vec<String>,
    /// TSIH.
    pub(super) tsih: NonZeroU16,
    /// The sessions that it may have replaced.
    pub(super) predecessors: Vec<Arc<Predecessor<D>>>,
}

/// A session that was turned away.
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
    peer: SocketAddr,
) -> Result<Admitted<D>, Refused> {
    if service.is_stopping() {
        return Err(Refused::new(
            LoginStatus::SERVICE_UNAVAILABLE,
            "the daemon is stopping",
        ));
    }
    let initiator = request.initiator_name.clone();
    let discovery = request.session_type == SessionType::Discovery;
    let owners = logins.owners(request);
    let tenant = owners.first().cloned().flatten();
    let node = service.target.node(tenant.as_deref());
    let refuse = || match node.refusal(&initiator) {
        None if service.is_current(&logins.tenants, node.tenant()) => Ok(()),
        reason => Err(cut_off(
            reason.unwrap_or_else(|| "the tenant was deleted".to_owned()),
        )),
    };
    refuse()?;
    let mut predecessors = Vec::new();
    let nexus = if discovery {
        None
    } else {
        let nexus = Nexus {
            initiator: InitiatorPort {
                name: initiator.as_str().into(),
                isid: request.isid,
                host: None,
            },
            target_port: portal.target_port,
        };
        predecessors = challenge_older(service, &node, &nexus).await?;
        Some(attach(&node, nexus, peer).await?)
    };
    let asked = nexus.as_ref().map(|nexus| Arc::clone(nexus.asked()));
    let info = SessionInfo {
        id: 0,
        tenant,
        initiator: initiator.clone(),
        isid: request.isid,
        tsih: 0,
        discovery,
        target_port: portal.target_port,
        portal: portal.address,
        peer,
        auth: match &request.chap_name {
            None => SessionAuth::None,
            Some(_) if request.mutual_chap => SessionAuth::MutualChap,
            Some(_) => SessionAuth::Chap,
        },
        since: Timestamp::now(),
        nvme: None,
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
    // The registry never gives the handle 0.
    let tsih = NonZeroU16::new(entry.info.tsih).unwrap_or(NonZeroU16::MAX);
    // Who cuts an initiator off first refuses it, then looks at the sessions there are: either it has seen this one, or
    // this one sees the refusal.
    if let Err(refused) = refuse() {
        if let Some(nexus) = nexus {
            nexus.detach(logical_unit::DetachReason::NexusLoss).await;
        }
        service.registry.leave(entry.info.id);
        return Err(refused);
    }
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

/// Why a connection cannot be added to the session that it names: a session has one.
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
            && session.target_port == portal.target_port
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

/// Challenges the sessions that this login may replace, and waits until they hold their commands back: see
/// [`crate::registry::challenge`].
async fn challenge_older<D: BlockDevice>(
    service: &Service<D>,
    node: &logical_unit::TargetNode<D>,
    nexus: &Nexus,
) -> Result<Vec<Arc<Predecessor<D>>>, Refused> {
    let InitiatorPort { name, isid, .. } = &nexus.initiator;
    let older = service
        .registry
        .possibly_replaced(node.tenant(), name, *isid, nexus.target_port);
    let challenge = |entry: Arc<Entry>| {
        let mut theirs = nexus.clone();
        theirs.initiator.isid = entry.info.isid;
        // Without a nexus it has no command left.
        let session = node.session(&theirs)?;
        Some(Predecessor::challenge(entry, session))
    };
    let older: Vec<_> = older.into_iter().filter_map(challenge).collect();
    let held = async {
        for predecessor in &older {
            predecessor.held().await;
        }
    };
    let held = reactor::timeout(REINSTATEMENT_LIMIT, held).await;
    held.map_err(|_| still_at_work())?;
    Ok(older)
}

fn still_at_work() -> Refused {
    Refused::new(
        LoginStatus::OUT_OF_RESOURCES,
        "the commands of the previous session have not completed yet",
    )
}

/// Brings the nexus up; a session that it has already is ended first (session reinstatement).
async fn attach<D: BlockDevice>(
    node: &Arc<logical_unit::TargetNode<D>>,
    nexus: Nexus,
    peer: SocketAddr,
) -> Result<Arc<NexusSession<D>>, Refused> {
    let deadline = Instant::now() + REINSTATEMENT_LIMIT;
    loop {
        match node.attach(nexus.clone(), peer.to_string()) {
            Ok(session) => return Ok(session),
            Err(AttachError::Refused(reason)) => return Err(cut_off(reason)),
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

/// The answer to SendTargets. A portal that listens on every address is told as the address by which this
/// initiator came, unless another address is advertised for it. Who came by an address of the pool hears of these only: the
/// others stay with this machine when it dies.
pub(super) fn discovered<D: BlockDevice>(
    service: &Service<D>,
    targets: &[String],
    which: &SendTargets,
    through: PortalInfo,
    local: SocketAddr,
) -> Vec<DiscoveredTarget> {
    let of_pool = service.is_of_pool(through.target_port);
    let portals: Vec<_> = service
        .portals()
        .into_iter()
        .enumerate()
        .filter(|(_, portal)| !of_pool || service.is_of_pool(portal.target_port))
        .filter_map(|(at, portal)| {
            let mut advertised = service.advertised.iter();
            if let Some(outside) = advertised.find(|one| one.applies_to(portal.address, at == 0)) {
                return Some((outside.address().to_owned(), portal.target_port));
            }
            let mut address = portal.address;
            if address.ip().is_unspecified() {
                if address.is_ipv4() != local.is_ipv4() {
                    return None;
                }
                address.set_ip(local.ip());
            }
            Some((address.to_string(), portal.target_port))
        })
        .collect();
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
