//! An image of a Ceph cluster (RBD) as a [`BlockDevice`](block::BlockDevice), through Ceph's own libraries, which are loaded when
//! the first image is opened: a computer without Ceph needs none of them.
//!
//! **A pause is no error.** What is asked of an image waits until the cluster answers, however long that takes.
//!
//! **Everything that is answered is durable**, on all replicas: nothing is cached on this side, whatever Ceph's configuration,
//! the pool or the image ask for (module `settings`).
//!
//! **An image that changed is refused.** librbd hides reconnects, but it reports when an image may have changed: after a
//! rollback, a resize, a change of features, or a lost watch. The next operation then waits for a check of size, features and
//! [content](block::ContentCheck). If that fails, all operations fail with [`Changed`](block::Changed).
//!
//! **One client writes.** Ceph has no persistent reservations, but it can shut a client out for good: what the client had under
//! way is refused then, however late it comes ([`holder`]). Whoever writes is written down at the image, with the key that
//! it took the image with. A client that takes the image shuts out the one before it, and waits until every part of the cluster
//! that could take a write knows. All images of a program are of one client: it loses all of them at once.
//!
//! **Unsafe code** is in the module `library`: the calls into C, and what they may still write to.

mod address;
mod clients;
mod disk;
mod error;
mod holder;
#[allow(unsafe_code)]
mod library;
mod open;
mod settings;

pub use address::{Address, AddressError};
pub use disk::RbdDisk;
pub use error::OpenError;
