//! Replication of groups of volumes to another site. `docs/decisions/0025-replication.md` has the rules and their reasons.
//!
//! A [`Replicator`] is one site's side of all its groups. It opens no socket: it calls the other site through a [`Peer`], and
//! [answers](Replicator::answer) that site's calls. What it needs of the daemon is in [`Services`]. Its futures run on the thread
//! of the pool's keeper.
//!
//! | module | subject |
//! | --- | --- |
//! | `group`, `history`, `former`, `retention` | what both sites store about a group, and which recovery points they keep |
//! | `manifest`, `names`, `keys`, `domain` | what follows the data |
//! | `protocol`, [`wire`] | the requests between sites, and their bytes |
//! | `send`, `receive` | the two ends of a round |
//! | `roles`, `promotion` | how a site stops and begins to serve |
//! | `standing` | what the sites learn about each other |
//! | `manage`, `change`, `deleted` | creating, changing and removing groups; the volumes that replace deleted ones |
//!
//! # Rules
//!
//! - A group is a document at both sites. A replica is an ordinary volume with a mark in its record, and gets no logical unit.
//! - One commit changes the document and all volumes of a group. That is how a recovery point is completed, and how a site
//!   begins or stops to serve.
//! - The other site is not trusted. The module `receive` is all that it can reach.
#![forbid(unsafe_code)]

mod attachments;
mod change;
mod deleted;
mod domain;
mod error;
mod former;
mod group;
mod hashes;
mod history;
mod keys;
mod manage;
mod manifest;
mod names;
mod promotion;
mod protocol;
mod receive;
mod replicator;
mod retention;
mod roles;
mod send;
mod services;
mod standing;
pub mod wire;

pub use change::Change;
pub use domain::{LocalDomain, Mailbox, SharedDomain};
pub use error::{Cause, ReplicaError};
pub use group::{GROUP_KIND, Group, Point, Settings, SiteRole};
pub use manage::{NewGroup, Subject};
pub use manifest::{MAX_VOLUMES, SiteFacts};
pub use promotion::{Promoted, Promotion};
pub use protocol::{Frame, Lack, LackLevel, Reply, Request};
pub use receive::Caller;
pub use replicator::{Activity, Replicator};
pub use roles::Diverged;
pub use services::{Happening, Peer, Services};
