//! What the threads of a node send to its loop.

use std::os::unix::net::UnixStream;

use fencing::node::MailboxRead;

/// A message to the main loop.
#[derive(Debug)]
pub enum Input {
    /// A datagram has arrived.
    Datagram(Vec<u8>),
    /// The mailbox was read, or could not be.
    Mailbox(u64, Result<MailboxRead, String>),
    /// The slot was written, or could not be.
    Written(Result<(), String>),
    /// The registration has ended. False if it failed on a volume.
    Registered(bool),
    /// The keys were unregistered.
    Unregistered,
    /// `ringfence node status` has connected.
    Question(UnixStream),
    /// The node is to end.
    Stop,
}
