//! An iSCSI connection ([`connection`]) has a reader that feeds the protocol computer and starts commands, a writer that sends
//! what is queued, and a watcher for timers and for those who want the session to end.

pub(crate) mod connection;
mod convert;
mod login;
pub(crate) mod peers;
