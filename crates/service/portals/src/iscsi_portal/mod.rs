//! iSCSI portals. Each [`connection`] has three tasks. The reader feeds the protocol's state machine and starts commands. The
//! writer sends the queued output. The watcher handles timers, and requests to end the session.

pub(crate) mod connection;
mod convert;
mod login;
pub(crate) mod peers;
