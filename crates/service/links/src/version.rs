//! The versions of the link protocol. Two computers use the highest one that both know, which TLS negotiates (ALPN, RFC 7301).

/// A version of the link protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// The computer closes the connection at a frame or a request that it does not know. This version also applies if the TLS
    /// handshake names no version.
    One,
    /// The computer answers that it does not support such a frame or request, and keeps the connection.
    Two,
    /// Forwarded commands and their replies can carry data as [plain bytes](api::protocol::Encoding::Bytes).
    Three,
    /// The computer knows the commands and arguments of version 0.3.0.
    Four,
    /// The computer knows the commands and arguments of version 0.4.0.
    Five,
    /// The computer knows the commands and arguments added after version 0.4.0, and the frames for announcements and digests.
    Six,
}

/// The names in the handshake, the preferred one first.
const NAMES: [(Version, &[u8]); 6] = [
    (Version::Six, b"ringfence/6"),
    (Version::Five, b"ringfence/5"),
    (Version::Four, b"ringfence/4"),
    (Version::Three, b"ringfence/3"),
    (Version::Two, b"ringfence/2"),
    (Version::One, b"ringfence/1"),
];

impl Version {
    /// The version's number, as [`Command::link_version`](api::protocol::Command::link_version) returns it.
    pub fn number(self) -> u8 {
        match self {
            Self::One => 1,
            Self::Two => 2,
            Self::Three => 3,
            Self::Four => 4,
            Self::Five => 5,
            Self::Six => 6,
        }
    }

    /// The ALPN names of the versions that this computer offers and accepts.
    pub(crate) fn offered() -> Vec<Vec<u8>> {
        NAMES.iter().map(|(_, name)| name.to_vec()).collect()
    }

    /// The version of a connection. TLS has checked that `negotiated` was offered.
    pub(crate) fn of(negotiated: Option<&[u8]>) -> Self {
        let known = NAMES.iter().find(|(_, name)| Some(*name) == negotiated);
        known.map_or(Self::One, |(version, _)| *version)
    }
}
