//! Why an image cannot be opened.

use std::io;

use crate::library;

/// Why an image cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Ceph's libraries are not there, or are too old.
    #[error("Ceph's libraries cannot be loaded: {0}")]
    Libraries(String),
    /// There is no `ceph.conf` that can be read.
    #[error("ceph.conf cannot be read: {0}")]
    Configuration(io::Error),
    /// The keyring is there, and the library cannot parse it.
    #[error("{} cannot read the keyring of client.{user}", library_name())]
    Keyring {
        /// Who asked.
        user: String,
    },
    /// The cluster does not let this user in, or the user has no key here.
    #[error(
        "the cluster rejects client.{user}: {source}; this server has {}",
        library_name()
    )]
    Refused {
        /// Who asked.
        user: String,
        /// What the library said.
        source: io::Error,
    },
    /// The cluster does not answer.
    #[error("the cluster does not answer")]
    Unreachable,
    /// There is no such pool.
    #[error("the cluster has no pool {0}")]
    NoPool(String),
    /// There is no such image.
    #[error("its pool has no such image")]
    NoImage,
    /// The user has no access to the image.
    #[error("client.{0} has no access to it")]
    NoAccess(String),
    /// The image can be written by several clients at once.
    #[error("the image has no exclusive lock")]
    NoLock,
    /// The pool or the image overrides a setting with an unsafe value.
    #[error("{origin} sets {name} to '{value}': {risk}")]
    Setting {
        /// Who sets it.
        origin: &'static str,
        /// The setting.
        name: &'static str,
        /// Its value.
        value: String,
        /// The value that is safe.
        safe: &'static str,
        /// What the value can cause.
        risk: &'static str,
    },
    /// The image needs a feature or a plugin that the library does not have.
    #[error("it needs a feature or a plugin that {} does not have", library_name())]
    Unsupported,
    /// Some client's persistent cache may have writes that the image lacks.
    #[error("the persistent cache of another client may have writes that the image lacks")]
    DirtyCache,
    /// The user may not shut other clients out.
    #[error("client.{0} may not put other clients on the blocklist")]
    MayNotFence(String),
    /// The user may not check that the cluster enforces a fence.
    #[error(
        "client.{0} may not list the objects in the pool that has the image's data, which fencing needs"
    )]
    MayNotList(String),
    /// Anything else.
    #[error("{0}")]
    Failed(#[from] io::Error),
}

fn library_name() -> String {
    match library::release() {
        Some(release) => format!("librbd {release}"),
        None => "librbd (version unknown)".to_owned(),
    }
}
