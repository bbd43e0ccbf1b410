//! The requests that the computers of a pool send each other over their links.

mod search;

use std::path::PathBuf;

use api::events::Operator;
use api::model::Computer;
use api::protocol::Request;
use links::{Ballot, Peer, Roster};
use serde::{Deserialize, Serialize};

pub use self::search::Search;
use crate::proof::Sender;
use crate::request::Envelope;

/// A request. Unless a variant says otherwise, only a server may send it, and the answer is one line with a `Result`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Call {
    /// Any computer that has an invitation asks the active server to join. The answer is [`Joined`].
    Join(Box<Join>),
    /// The sender, a server or the witness, announces the addresses at which it listens. The answer is whether the receiver is
    /// the active server.
    Announce(Peer),
    /// A request of a standby for the active server.
    Standby(Envelope),
    /// Like [`Call::Standby`], but as a signed or encrypted line. It is used if one of the two servers runs a version up to
    /// 0.1.2. The answer is such a line too.
    #[serde(rename = "head-line")]
    ReleasedLine(String),
    /// An operator's command for the active server. The answer is a sequence of frames, as on the control socket.
    Forward {
        /// The command. The server that received it has checked the operator's rights.
        request: Box<Request>,
        /// The operator who gave the command.
        operator: Operator,
    },
    /// Asks the receiver whether it reaches the computer with this name.
    Reaches(String),
    /// Looks for a device of the pool by its label. The answer is its path.
    FindDisk {
        /// The path at which the device was last seen.
        path: PathBuf,
        /// Which device is meant.
        search: Search,
    },
    /// Asks a server or the witness for the identity of its daemon process: see [`crate::maintenance::process`].
    Process,
    /// Asks the witness what is wrong with its state directory. The answer is a [`host::state_file::probe::Fault`], or null.
    /// Versions up to 0.4.0 refuse it.
    StateDirectory,
    /// Tells a standby that the sender has just closed the pool. This is only a hint to read the devices at once: the standby
    /// still decides by what they show. Versions up to 0.4.0 refuse it.
    Closed,
    /// Lists the computer's unused disks.
    AvailableDisks,
    /// Creates a file for a device.
    CreateFile {
        /// The path of the new file.
        path: PathBuf,
        /// Its size.
        size_bytes: u64,
        /// Whether the file's space is allocated now. Otherwise the file is sparse.
        preallocate: bool,
    },
    /// Deletes a file that [`Call::CreateFile`] has made, because it could not be added to the pool.
    DeleteFile(PathBuf),
    /// Asks a server or the witness about the physical disks that store a path. The answer is [`disks::facts::DiskFacts`].
    DescribeDisk {
        /// The path. It need not be a device of the pool.
        path: PathBuf,
        /// Whether the answer includes SMART data.
        smart: disks::facts::Smart,
    },
}

/// The request of a computer that wants to join the pool.
#[derive(Debug, Serialize, Deserialize)]
pub struct Join {
    /// The secret of the invitation.
    pub secret: String,
    /// The computer.
    pub peer: Peer,
    /// The joining computer's description of itself as a server.
    #[serde(rename = "head")]
    pub server: Sender,
    /// The joining computer stores [`Joined::ballot`] before it lends a disk. Older versions do not.
    #[serde(default)]
    pub stores_ballot: bool,
    /// For a witness: whether the storage of its file is encrypted. Older versions do not send it.
    #[serde(default)]
    pub encryption: api::model::Encryption,
}

/// What a computer needs in order to start as a member.
#[derive(Debug, Serialize, Deserialize)]
pub struct Joined {
    /// The computers, with the new one.
    pub roster: Roster,
    /// The same computers, in the form that is shown to the operator.
    #[serde(rename = "machines")]
    pub computers: Vec<Computer>,
    /// The addresses of the pool's devices.
    pub devices: Vec<PathBuf>,
    /// The active server's ballot, under which a majority has just stored the new roster. The new computer stores it, so that it
    /// refuses the writes of earlier active servers. `None` at the first join, and from older versions.
    #[serde(default)]
    pub ballot: Option<Ballot>,
}
