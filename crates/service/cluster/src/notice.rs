//! The notice: the message that the active server writes on the devices for the standbys.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use api::model::PoolAddress;
use fencing::Method;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::proof::Initiator;

/// The text of a [notice](volume_manager::notice). Later versions add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notice {
    /// The name of the active server.
    #[serde(rename = "head")]
    pub server: String,
    /// The active server's version.
    pub version: String,
    /// The addresses at which standbys can connect to the active server.
    pub portals: Vec<SocketAddr>,
    /// The secret that a standby sends with each request. Knowing it shows that the sender can read the devices.
    pub secret: String,
    /// The fingerprint of the active server's certificate. Versions up to 0.1.2 have none, and are asked without TLS.
    pub certificate: Option<links::Fingerprint>,
    /// All devices of the pool.
    pub devices: Vec<NoticeDevice>,
    /// All servers, the one that serves included.
    #[serde(rename = "heads")]
    pub servers: Vec<KnownServer>,
    /// The pool addresses. Only the active server may have them.
    pub addresses: Vec<PoolAddress>,
    /// In a pool without pool addresses: the active server's iSCSI portals for guests. The standbys test whether they can connect
    /// to them.
    pub guest_portals: Vec<SocketAddr>,
    /// The digests of the pool's credentials; missing while a server does not share them.
    pub credentials: Option<api::credentials::Digests>,
    /// The keys of servers that were removed. They must not take over.
    pub removed: Vec<u64>,
    /// The initiators' connections to `addresses` or `guest_portals`, as of a few seconds ago. After a takeover, the new server
    /// resets the connections to `addresses`.
    pub connections: Vec<Connection>,
    /// All servers support tunnels, so the standbys may forward their guests to the active server.
    pub takes_tunnels: bool,
    /// HTTPS with the pool's own CA, if it was ever turned on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https: Option<crate::https::Settings>,
    /// The active server lacks the private key of the pool's CA. A standby that has the key then sends it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_ca_key: bool,
    /// After a crash of the active server, a takeover by a standby avoids comparing the copies: see
    /// [`relies_on_standby`](volume_manager::pool::region_logs::relies_on_standby). The crashed server reads this when it
    /// restarts, and lets the standby go first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relies_on_standby: bool,
}

/// The two ends of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The server's end.
    pub portal: SocketAddr,
    /// The initiator's end.
    pub initiator: SocketAddr,
}

/// A device of the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoticeDevice {
    /// Its identity.
    pub uuid: Uuid,
    /// Its name in the pool.
    pub name: String,
    /// Where the active server finds it.
    pub path: PathBuf,
    /// The device does not support reservations, so it cannot fence other servers.
    #[serde(default)]
    pub unreserved: bool,
}

/// A server that may serve the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownServer {
    /// Its name.
    pub name: String,
    /// The key with which the server takes devices.
    pub key: u64,
    /// The server's own IP addresses, without the pool addresses.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The server's fence methods, which are tried in this order until one succeeds. If there are none, reservations fence it.
    #[serde(default)]
    pub methods: Vec<Method>,
    /// The names of the features that it understood when it last reported.
    #[serde(default)]
    pub features: Vec<String>,
    /// The server's identity as an iSCSI initiator, if it has reported that.
    #[serde(default)]
    pub initiator: Option<Initiator>,
}

impl Notice {
    /// Encodes the notice for the devices. The list of connections is halved until the notice fits.
    pub fn encode(&self) -> Vec<u8> {
        // Strings and numbers can always be encoded.
        let text = serde_json::to_vec(self).unwrap_or_default();
        if text.len() <= volume_manager::notice::MAX_TEXT_BYTES || self.connections.is_empty() {
            return text;
        }
        let connections = self.connections[..self.connections.len() / 2].to_vec();
        Notice {
            connections,
            ..self.clone()
        }
        .encode()
    }

    /// Decodes a notice. Returns `None` if the text is not valid.
    pub fn decode(text: &[u8]) -> Option<Notice> {
        serde_json::from_slice(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_connections_do_not_make_it_too_long() {
        let address = "[fd00::1]:3260".parse().unwrap();
        let connections = vec![
            Connection {
                portal: address,
                initiator: address
            };
            10_000
        ];
        let text = Notice {
            connections,
            ..Notice::default()
        }
        .encode();
        assert!(text.len() <= volume_manager::notice::MAX_TEXT_BYTES);
        assert!(Notice::decode(&text).unwrap().connections.len() > 500);
    }

    #[test]
    fn a_later_version_may_say_more_and_an_earlier_one_less() {
        let later = br#"{"head":"stor1","portals":["10.0.0.5:3260"],"mood":"good"}"#;
        let notice = Notice::decode(later).unwrap();
        assert_eq!(notice.server, "stor1");
        assert!(notice.servers.is_empty());
        assert_eq!(Notice::decode(&notice.encode()), Some(notice));
        assert_eq!(Notice::decode(b"nonsense"), None);
    }
}
