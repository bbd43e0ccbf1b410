//! Turns what the target and the sessions report into events.

mod fencers;
pub mod keeper;

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::events::{Actor, Event, Operator, Party, ServiceEvent, SessionEvent};
use api::model;
use event_log::refusals::Refusals;
use event_log::repeats::Repeats;
use event_log::writer::EventLog;
pub use fencers::Fencers;
use logical_unit::{EventKind, EventSink};
use portals::{RefusedLogin, SessionInfo, SessionObserver, Withheld};
use reservation::{Cause, Fact, Key, Nexus};

/// Formats a reservation key as in JSON output: `0x` and 16 hexadecimal digits.
pub fn key_text(key: Key) -> String {
    format!("0x{:016x}", key.0)
}

/// Formats an iSCSI ISID as in JSON output: `0x` and 12 hexadecimal digits.
pub fn isid_text(isid: [u8; 6]) -> String {
    format!("0x{}", hex::encode(isid))
}

/// The identifier of an NVMe host in JSON, as `/etc/nvme/hostid` has it.
pub fn host_id_text(id: reservation::HostId) -> String {
    uuid::Uuid::from_bytes(id).to_string()
}

fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Own => "own",
        Cause::Clear => "clear",
        Cause::Preempt => "preempt",
        Cause::Unregistered => "unregistered",
        Cause::ReplaceLost => "replace-lost",
        Cause::PowerOn => "power-on",
        Cause::Fence => "fence",
    }
}

/// Writes the audit trail. The daemon has one instance.
pub struct Audit {
    log: EventLog,
    /// The initiator's network address for each nexus that is logged in, by tenant and nexus.
    addresses: Mutex<HashMap<(Option<String>, Nexus), String>>,
    /// The operator whose command is changing each volume or device. While the command runs, the events about that volume or
    /// device are attributed to the operator, unless an initiator caused them.
    acting: Mutex<HashMap<String, Operator>>,
    /// Limits how many refused logins are recorded, for each tenant.
    refusals: Mutex<HashMap<Option<String>, Refusals>>,
    /// Who fenced whom in the fence domains.
    pub fencers: Fencers,
    /// Limits repeated events about an initiator that asks for a volume without a grant.
    not_granted: Mutex<Repeats>,
    /// Limits repeated events about discoveries of the same initiator at the same portal.
    discoveries: Mutex<Repeats>,
    /// The discovery sessions whose start was not recorded. Their end is not recorded either.
    unrecorded: Mutex<HashSet<u64>>,
}

/// The shortest time between two recorded discoveries of one initiator at one portal. Some hosts run a discovery every 10 s.
const DISCOVERY_REST: Duration = Duration::from_secs(3600);

/// The shortest time between two events which report that the same initiator has no grant for the same volume.
const NOT_GRANTED_REST: Duration = Duration::from_secs(3600);

/// A guard that attributes the events of a volume or device to an operator until it is dropped.
pub struct Acting<'a> {
    audit: &'a Audit,
    volume: String,
}

impl Drop for Acting<'_> {
    fn drop(&mut self) {
        lock(&self.audit.acting).remove(&self.volume);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A poisoned lock is safe to use: each change is a single insertion or removal, which leaves the map consistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Audit {
    /// Writes to `log`.
    pub fn new(log: EventLog) -> Self {
        Self {
            log,
            addresses: Mutex::default(),
            acting: Mutex::default(),
            refusals: Mutex::default(),
            fencers: Fencers::default(),
            not_granted: Mutex::new(Repeats::new(NOT_GRANTED_REST)),
            discoveries: Mutex::new(Repeats::new(DISCOVERY_REST)),
            unrecorded: Mutex::default(),
        }
    }

    /// The event log that this audit trail writes to.
    pub fn log(&self) -> &EventLog {
        &self.log
    }

    /// Records that `operator` works on `volume` until the guard is dropped. The caller serializes work on a volume.
    pub fn acting(&self, volume: &str, operator: &Operator) -> Acting<'_> {
        lock(&self.acting).insert(volume.to_owned(), operator.clone());
        Acting {
            audit: self,
            volume: volume.to_owned(),
        }
    }

    /// The operator who is working on the volume `name`, if any.
    pub fn operator_of(&self, name: &str) -> Option<Operator> {
        lock(&self.acting).get(name).cloned()
    }

    /// The name under which to pass a device to [`Audit::acting`]. No volume can have such a name.
    pub fn device(name: &str) -> String {
        format!("device {name}")
    }

    fn party(&self, tenant: Option<&str>, nexus: &Nexus, key: Option<Key>) -> Party {
        // Events name the NVMe host, not its individual queue.
        let nexus = &*reservation::Identity::Session.registrant_of(nexus);
        Party {
            host_id: nexus.initiator.host.map(host_id_text),
            initiator: nexus.initiator.name.to_string(),
            isid: isid_text(nexus.initiator.isid),
            target_port: nexus.target_port,
            address: lock(&self.addresses)
                .get(&(tenant.map(str::to_owned), nexus.clone()))
                .cloned(),
            key: key.map(key_text),
        }
    }

    fn fact(&self, volume: String, fact: Fact, by: Option<Actor>) -> Event {
        let owner = api::names::tenant::of(&volume).map(str::to_owned);
        let tenant = owner.as_deref();
        match fact {
            Fact::Registered {
                nexus,
                key,
                replaced,
            } => Event::Registered {
                volume,
                party: self.party(tenant, &nexus, Some(key)),
                replaced: replaced.map(key_text),
                by,
            },
            Fact::Unregistered { nexus, key, cause } => {
                let party = self.party(tenant, &nexus, Some(key));
                match cause {
                    Cause::Preempt => Event::Preempted { volume, party, by },
                    Cause::Clear => Event::Cleared { volume, party, by },
                    cause => Event::Unregistered {
                        volume,
                        party,
                        cause: cause_name(cause).to_owned(),
                        by,
                    },
                }
            }
            Fact::Reserved { kind, holder } => Event::Reserved {
                volume,
                kind: model::ReservationType::from(kind).to_string(),
                holder: holder.map(|nexus| self.party(tenant, &nexus, None)),
                by,
            },
            Fact::Released {
                kind,
                holder,
                cause,
            } => Event::Released {
                volume,
                kind: model::ReservationType::from(kind).to_string(),
                holder: holder.map(|nexus| self.party(tenant, &nexus, None)),
                cause: cause_name(cause).to_owned(),
                by,
            },
            Fact::Moved { kind, from, to } => Event::ReservationMoved {
                volume,
                kind: model::ReservationType::from(kind).to_string(),
                party: self.party(tenant, &from, None),
                to: self.party(tenant, &to, None),
                by,
            },
            Fact::PersistThroughPowerLoss(aptpl) => {
                Event::PersistThroughPowerLoss { volume, aptpl, by }
            }
            Fact::InformationLost { .. } => Event::ReservationInformationLost { volume, by },
            Fact::LostReplaced => Event::LostReservationReplaced { volume, by },
            Fact::LostConfirmed => Event::LostReservationConfirmed { volume, by },
            Fact::Scsi2Reserved(nexus) => Event::Scsi2Reserved {
                volume,
                party: self.party(tenant, &nexus, None),
            },
            Fact::Scsi2Released(nexus) => Event::Scsi2Released {
                volume,
                party: self.party(tenant, &nexus, None),
                by,
            },
        }
    }
}

impl EventSink for Audit {
    fn record(&self, event: logical_unit::Event) {
        let tenant = event.tenant.as_deref();
        let by = match &event.nexus {
            Some(nexus) => {
                let mut party = self.party(tenant, nexus, None);
                party.address = event.peer.or(party.address);
                Some(Actor::Nexus(party))
            }
            None => self.fencers.of(tenant, &event.kind).or_else(|| {
                let volume = event.volume.as_ref();
                volume
                    .and_then(|volume| self.operator_of(volume))
                    .map(Actor::Operator)
            }),
        };
        let volume = event.volume.clone().unwrap_or_default();
        self.log.record(match event.kind {
            EventKind::Reservation(fact) => self.fact(volume, fact, by),
            EventKind::Fenced { nexus, aborted } => Event::Fenced {
                volume,
                party: self.party(tenant, &nexus, None),
                aborted,
                by,
            },
            EventKind::LogicalUnitReset | EventKind::TargetReset => Event::Reset {
                tenant: event.tenant.clone().filter(|_| event.volume.is_none()),
                volume: event.volume,
                by,
            },
            EventKind::FailedClosed { reason } => Event::VolumeNotServed { volume, reason },
            EventKind::SanitizeStarted => Event::SanitizeStarted { volume, by },
            EventKind::SanitizeEnded { complete } => Event::SanitizeEnded { volume, complete },
            // The code that handles sessions records their starts and ends with more detail, so they are not recorded here.
            EventKind::Attached | EventKind::Detached { .. } => return,
        });
    }
}

/// Describes a session's initiator in the form that events use.
pub fn party_of(session: &SessionInfo) -> Party {
    Party {
        initiator: session.initiator.clone(),
        isid: isid_text(session.isid),
        host_id: session.nvme.map(|nvme| host_id_text(nvme.host_id)),
        target_port: session.target_port,
        address: Some(session.peer.to_string()),
        key: None,
    }
}

impl SessionObserver for Audit {
    fn session_started(&self, session: &SessionInfo) {
        if session.discovery {
            let (from, at) = (session.peer.ip(), session.portal);
            let what = format!("{from} {at} {:?} {}", session.tenant, session.initiator);
            if !lock(&self.discoveries).is_due(&what, Instant::now()) {
                lock(&self.unrecorded).insert(session.id);
                return;
            }
        }
        if let Some(nexus) = session.nexus().map(|nexus| (session.tenant.clone(), nexus)) {
            lock(&self.addresses).insert(nexus, session.peer.to_string());
        }
        self.log
            .record(Event::Session(SessionEvent::SessionStarted {
                tenant: session.tenant.clone(),
                session: session.id,
                party: party_of(session),
                portal: session.portal.to_string(),
                via: session.via.clone(),
            }));
    }

    fn session_ended(&self, session: &SessionInfo, reason: &str) {
        if lock(&self.unrecorded).remove(&session.id) {
            return;
        }
        if let Some(nexus) = session.nexus().map(|nexus| (session.tenant.clone(), nexus)) {
            let mut addresses = lock(&self.addresses);
            // The initiator may have logged in again and replaced this session (iSCSI reinstatement). Keep the address if it is
            // that of the newer session.
            if addresses
                .get(&nexus)
                .is_some_and(|a| *a == session.peer.to_string())
            {
                addresses.remove(&nexus);
            }
        }
        self.log.record(Event::Session(SessionEvent::SessionEnded {
            tenant: session.tenant.clone(),
            session: session.id,
            party: party_of(session),
            reason: reason.to_owned(),
        }));
    }

    fn not_granted(&self, session: &SessionInfo, withheld: &Withheld) {
        let (lun, volume) = match withheld {
            Withheld::Lun(lun, volume) => (Some(*lun), volume.clone()),
            Withheld::All => (None, None),
        };
        let what = format!("{lun:?} {:?} {}", session.tenant, session.initiator);
        if lock(&self.not_granted).is_due(&what, Instant::now()) {
            self.log.record(Event::Service(ServiceEvent::NotGranted {
                tenant: session.tenant.clone(),
                initiator: session.initiator.clone(),
                address: session.peer.to_string(),
                lun,
                volume,
            }));
        }
    }

    fn login_refused(&self, refused: &RefusedLogin<'_>) {
        let tenant = refused.tenant.map(str::to_owned);
        let Some(unrecorded) = lock(&self.refusals)
            .entry(tenant.clone())
            .or_default()
            .count(refused.peer.ip(), Instant::now())
        else {
            return;
        };
        self.log.record(Event::Session(SessionEvent::LoginRefused {
            tenant,
            initiator: refused.initiator.map(str::to_owned),
            target: refused.target.map(str::to_owned),
            address: refused.peer.to_string(),
            portal: refused.portal.to_string(),
            reason: refused.reason.to_owned(),
            unrecorded,
        }));
    }
}

#[cfg(test)]
mod tests {
    use api::events::LogEntry;
    use event_log::Limits;
    use event_log::reader::Reader;
    use reservation::InitiatorPort;

    use super::*;

    fn nexus(name: &str) -> Nexus {
        Nexus {
            initiator: InitiatorPort {
                name: format!("iqn.x:{name}").into(),
                isid: [0, 2, 0x3d, 0, 0, 1],
                host: None,
            },
            target_port: 1,
        }
    }

    fn session(name: &str, id: u64, port: u16) -> SessionInfo {
        SessionInfo {
            nvme: None,
            presented: None,
            id,
            initiator: format!("iqn.x:{name}"),
            isid: nexus(name).initiator.isid,
            tsih: 1,
            discovery: false,
            target_port: 1,
            local: ([10, 0, 0, 1], 3260).into(),
            via: None,
            portal: ([10, 0, 0, 1], 3260).into(),
            peer: ([10, 0, 0, 7], port).into(),
            auth: model::SessionAuth::None,
            since: jiff::Timestamp::UNIX_EPOCH,
            tenant: None,
        }
    }

    fn event(by: Option<&str>, kind: EventKind) -> logical_unit::Event {
        logical_unit::Event {
            volume: Some("v".to_owned()),
            nexus: by.map(nexus),
            peer: by.map(|_| "10.0.0.9:1".to_owned()),
            kind,
            tenant: None,
        }
    }

    /// Runs `act` on a new audit trail, and returns the recorded events except the starts and ends of sessions.
    fn trail(act: impl FnOnce(&Audit)) -> Vec<Event> {
        let dir = tempfile::tempdir().unwrap();
        let (log, thread) = EventLog::start(dir.path(), Limits::default()).unwrap();
        act(&Audit::new(log));
        thread.stop();
        let mut trail = Vec::new();
        Reader::new(dir.path(), 8, None)
            .poll(|LogEntry { event, .. }| {
                match event {
                    Event::Session(
                        SessionEvent::SessionStarted { .. } | SessionEvent::SessionEnded { .. },
                    ) => {}
                    other => trail.push(other),
                }
                Ok::<(), std::io::Error>(())
            })
            .unwrap();
        trail
    }

    #[test]
    fn a_preempt_names_both_ends_and_where_they_are() {
        let trail = trail(|audit| {
            audit.session_started(&session("b", 1, 4000));
            let fact = Fact::Unregistered {
                nexus: nexus("b"),
                key: Key(0xb),
                cause: Cause::Preempt,
            };
            audit.record(event(Some("a"), EventKind::Reservation(fact)));
            let fenced = EventKind::Fenced {
                nexus: nexus("b"),
                aborted: true,
            };
            audit.record(event(Some("a"), fenced));
        });
        let lines: Vec<_> = trail.iter().map(ToString::to_string).collect();
        let a = "iqn.x:a (isid 0x00023d000001, port 1, from 10.0.0.9:1)";
        assert_eq!(
            lines,
            [
                format!(
                    "v: iqn.x:b (key 0x000000000000000b, isid 0x00023d000001, port 1, from 10.0.0.7:4000) PREEMPTED by {a}"
                ),
                format!(
                    "v: iqn.x:b (isid 0x00023d000001, port 1, from 10.0.0.7:4000) FENCED by {a}, its commands aborted"
                ),
            ]
        );
    }

    /// A registration can cover all sessions of an initiator. If one of those sessions unregisters it, the event does not name
    /// that session with "by", because the initiator removed its own registration.
    #[test]
    fn a_registrant_of_many_sessions_is_named_as_such() {
        let trail = trail(|audit| {
            for (by, cause) in [("b", Cause::Own), ("a", Cause::Preempt)] {
                let fact = Fact::Unregistered {
                    nexus: Nexus::whole_initiator(nexus("b").initiator.name),
                    key: Key(0xb),
                    cause,
                };
                audit.record(event(Some(by), EventKind::Reservation(fact)));
            }
        });
        let lines: Vec<_> = trail.iter().map(ToString::to_string).collect();
        let b = "iqn.x:b (key 0x000000000000000b, all sessions)";
        assert_eq!(
            lines,
            [
                format!("v: {b} unregistered (own)"),
                format!(
                    "v: {b} PREEMPTED by iqn.x:a (isid 0x00023d000001, port 1, from 10.0.0.9:1)"
                )
            ]
        );
    }

    #[test]
    fn what_an_operator_causes_is_his() {
        let operator = Operator::Local { uid: 7, pid: 8 };
        let fenced = || EventKind::Fenced {
            nexus: nexus("b"),
            aborted: false,
        };
        let trail = trail(|audit| {
            let acting = audit.acting("v", &operator);
            audit.record(event(None, fenced()));
            drop(acting);
            audit.record(event(None, fenced()));
        });
        let by: Vec<_> = trail
            .into_iter()
            .map(|event| match event {
                Event::Fenced { by, .. } => by,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(by, [Some(Actor::Operator(operator)), None]);
    }

    #[test]
    fn a_fence_of_a_domain_is_by_those_who_won_it() {
        let winners = Actor::Domain {
            domain: "web".into(),
            epoch: 4,
            winners: vec!["a".into(), "c".into()],
        };
        let losers = [nexus("b").initiator.name.to_string()].into();
        let trail = trail(|audit| {
            audit.fencers.note(&losers, &winners);
            // An operator is changing the volume at the same time, but the fence must not be attributed to that operator.
            let _acting = audit.acting("v", &Operator::Local { uid: 7, pid: 8 });
            audit.record(event(
                None,
                EventKind::Reservation(Fact::Unregistered {
                    nexus: nexus("b"),
                    key: Key(0xb),
                    cause: Cause::Fence,
                }),
            ));
            audit.record(event(
                None,
                EventKind::Fenced {
                    nexus: nexus("b"),
                    aborted: true,
                },
            ));
        });
        for event in trail {
            let text = event.to_string();
            assert!(text.contains("by domain web (a, c won epoch 4)"), "{text}");
        }
    }

    #[test]
    fn a_nexus_is_where_its_newest_session_is() {
        let address = |audit: &Audit| audit.party(None, &nexus("b"), None).address;
        let dir = tempfile::tempdir().unwrap();
        let (log, thread) = EventLog::start(dir.path(), Limits::default()).unwrap();
        let audit = Audit::new(log);
        assert_eq!(address(&audit), None);
        audit.session_started(&session("b", 1, 4000));
        audit.session_started(&session("b", 2, 4001));
        audit.session_ended(&session("b", 1, 4000), "reinstated");
        assert_eq!(address(&audit).as_deref(), Some("10.0.0.7:4001"));
        audit.session_ended(&session("b", 2, 4001), "logout");
        assert_eq!(address(&audit), None);
        thread.stop();
    }
}
