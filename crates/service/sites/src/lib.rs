//! Pairs a pool with other sites, and carries the requests of [`replication`] between them over TLS.
//!
//! Sites know each other by the fingerprints of their certificates. Their port speaks nothing but pairing and replication, so a
//! site has no way to send a command. Connections have their own threads, which also do the compression and the encryption.
#![forbid(unsafe_code)]

mod client;
mod connection;
mod directory;
mod invitation;
mod listener;
mod progress;
#[cfg(test)]
mod tests;

pub use client::{Client, Sending, Tuning, pair};
pub use connection::Pairing;
pub use directory::{Directory, Invited, Site, checked_addresses};
pub use invitation::Invitation;
pub use listener::{Handler, Listener};
