//! The events of the audit trail, field by field and in words. The crate `event_log` stores them.

mod attributed;
pub mod checksums;
pub mod device;
#[cfg(test)]
mod documentation;
pub mod domain;
mod durable;
pub mod encryption;
mod event;
#[cfg(test)]
mod every_kind;
pub mod filter;
pub mod repair;
pub mod replica;
pub mod schedule;
pub mod server;
pub mod service;
mod session;
pub mod space;
pub mod tenant;
pub mod text;

pub use attributed::Attributed;
pub use event::Event;
/// What the coordinators of fence domains tell.
pub use fencing::coordinator::Event as FencingEvent;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
pub use server::ServerEvent;
pub use service::{Crash, ServiceEvent};
pub use session::SessionEvent;

crate::compiled_once::compiled_once!(Event);

/// At least one line of the log for each kind of event.
pub const EXAMPLES: &str = include_str!("kinds.jsonl");

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Counts up from 1 over the life of the state directory, without holes unless events were lost.
    pub sequence: u64,
    /// When.
    pub time: Timestamp,
    /// What happened.
    #[serde(flatten)]
    pub event: Event,
    /// Set if another server has recorded the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_from: Option<CopiedFrom>,
}

/// Where an event was recorded first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedFrom {
    /// The name of the server.
    #[serde(rename = "head")]
    pub server: String,
    /// The event's sequence number in the log of that server.
    pub sequence: u64,
}

/// Who asked the daemon for something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Operator {
    /// Over the control socket (SO_PEERCRED).
    Local {
        /// User.
        uid: u32,
        /// Process.
        pid: u32,
    },
    /// Over HTTP, with a token.
    Token {
        /// Whose it is.
        token: String,
        /// Where it called from.
        peer: String,
    },
    /// Over the network, with a certificate.
    Remote {
        /// The common name of its certificate.
        certificate: String,
        /// Where it called from.
        peer: String,
    },
    /// At another server of the pool, or that server by itself.
    Server {
        /// Its name.
        #[serde(rename = "head")]
        server: String,
    },
    /// A schedule of snapshots. For scheduled verification it is `verify-every` or `pool-verify-every`.
    Schedule {
        /// Its name.
        schedule: String,
    },
}

/// One end of what happened at a logical unit: a nexus, and where it came from. Of a volume with `registrants` `initiator` all
/// nexuses of an initiator: its ISID and port are zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    /// iSCSI name, or NQN of an NVMe host.
    pub initiator: String,
    /// `0x` and 12 digits.
    pub isid: String,
    /// The identifier of an NVMe host, in the form of a UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_id: Option<String>,
    /// Relative target port identifier.
    pub target_port: u16,
    /// The address that the nexus is, or was last, logged in from; null when it is not logged in.
    pub address: Option<String>,
    /// The key that it is, or was, registered with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Who made something happen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Actor {
    /// An initiator, with a command.
    Nexus(Party),
    /// An operator, over the control socket.
    Operator(Operator),
    /// A fence domain.
    Domain {
        /// Its name.
        domain: String,
        /// The epoch that began with it.
        epoch: u64,
        /// The members that won the race, or the one that sent the preempt; empty when an operator had asked whose name went with
        /// an earlier run of the daemon.
        winners: Vec<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_an_event_is_as_documented() {
        let party = |name: &str, key: &str| Party {
            initiator: name.to_owned(),
            isid: "0x00023d000001".to_owned(),
            host_id: None,
            target_port: 1,
            address: Some("127.0.0.1:40000".to_owned()),
            key: Some(key.to_owned()),
        };
        let entry = LogEntry {
            sequence: 7,
            copied_from: None,
            time: "2026-11-23T14:30:00.25Z".parse().unwrap(),
            event: Event::Fenced {
                volume: "shared".to_owned(),
                party: party("iqn.x:b", "0x000000000000000b"),
                aborted: true,
                by: Some(Actor::Nexus(party("iqn.x:a", "0x000000000000000a"))),
            },
        };
        let line = serde_json::to_string(&entry).unwrap();
        assert_eq!(
            line,
            concat!(
                r#"{"sequence":7,"time":"2026-11-23T14:30:00.25Z","event":"fenced","volume":"shared","#,
                r#""party":{"initiator":"iqn.x:b","isid":"0x00023d000001","target_port":1,"address":"127.0.0.1:40000","key":"0x000000000000000b"},"#,
                r#""aborted":true,"by":{"initiator":"iqn.x:a","isid":"0x00023d000001","target_port":1,"address":"127.0.0.1:40000","key":"0x000000000000000a"}}"#
            )
        );
        assert_eq!(serde_json::from_str::<LogEntry>(&line).unwrap(), entry);
    }

    #[test]
    fn actors_are_told_apart() {
        let operator = Actor::Operator(Operator::Local { uid: 0, pid: 7 });
        let line = serde_json::to_string(&operator).unwrap();
        assert_eq!(line, r#"{"uid":0,"pid":7}"#);
        assert_eq!(serde_json::from_str::<Actor>(&line).unwrap(), operator);
    }
}
