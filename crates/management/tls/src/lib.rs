//! Certificates and TLS settings, for the agent port, HTTPS and webhooks.
//!
//! The subject of a client certificate says what it is good for: see [`role`].

pub mod authorities;
pub mod certificates;
mod identity;
pub mod pool_ca;
pub mod role;
pub mod validity;

pub use identity::Identity;
