//! The Controller and GroupController services. A volume's ID is its UUID, and a label has the name that Kubernetes gave it.

mod capacity;
mod delete;
mod parameters;
mod pool;
mod pools;
mod publish;
mod routes;
mod snapshots;
mod volumes;

use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;

use api::commands::VolumeList;
use api::failure::{Code, Failure, FailureKind};
use api::model::Volume;
use tonic::Status;

pub use self::pools::Options;
pub use self::routes::add_routes;
use crate::busy::Busy;
use crate::grpc::{Result, required};
use crate::identity::digest;

/// The label with a volume's name in Kubernetes. The driver touches no volume without it.
const NAME_LABEL: &str = "csi/name";
const NAME_MAX_BYTES: usize = 128;

/// The label of a volume whose content is a LUKS container.
const ENCRYPTED_LABEL: &str = "csi/encrypted";

/// The controller of one pool.
struct Controller {
    /// What its IDs begin with.
    prefix: String,
    daemon: pool::Daemon,
    /// The position of the server that answered last.
    last_host: AtomicUsize,
    busy: Busy,
    /// The pool that all requests are for.
    pool: OnceLock<uuid::Uuid>,
}

impl Controller {
    fn new(prefix: String, daemon: pool::Daemon) -> Result<Self> {
        let pool = daemon.pool.map(OnceLock::from).unwrap_or_default();
        let it = Self {
            prefix,
            daemon,
            last_host: AtomicUsize::new(0),
            busy: Busy::default(),
            pool,
        };
        it.client(it.daemon.hosts.first().map_or("", String::as_str))?;
        it.daemon
            .hosts
            .iter()
            .try_for_each(|host| it.client(host).map(drop))?;
        Ok(it)
    }

    /// The ID of a volume's UUID, or of a group's name.
    fn id(&self, own: &str) -> String {
        format!("{}{own}", self.prefix)
    }

    /// The reverse of [`Controller::id`].
    fn without_prefix<'a>(&self, id: &'a str) -> Result<&'a str> {
        let own = id
            .strip_prefix(&self.prefix)
            .filter(|own| !own.contains('/'));
        own.ok_or_else(|| {
            Status::invalid_argument(format!("{id} is in another pool than the class"))
        })
    }

    /// The driver's volumes that have this label.
    fn labelled(&self, label: String) -> Result<Vec<Volume>> {
        let all = self.ask(VolumeList {
            label: Some(label),
            ..VolumeList::default()
        })?;
        Ok(all
            .into_iter()
            .filter(|volume| is_own(&volume.name))
            .collect())
    }

    fn find(&self, id: &str) -> Result<Option<Volume>> {
        let id = self.without_prefix(required("the volume ID", id)?)?;
        if uuid::Uuid::parse_str(id).is_err() {
            return Ok(None);
        }
        match self
            .ask(VolumeList {
                uuid: Some(id.to_owned()),
                ..VolumeList::default()
            })?
            .pop()
            .filter(|volume| is_own(&volume.name))
        {
            Some(volume) if !volume.labels.contains_key(NAME_LABEL) => {
                Err(Status::failed_precondition(format!(
                    "volume {} does not belong to Kubernetes; hand it over with: {}",
                    volume.name,
                    advice::command!(
                        "volume set {} --label {}={}",
                        volume.name,
                        NAME_LABEL,
                        volume.name
                    )
                )))
            }
            None => self.confirm_pool().map(|()| None),
            found => Ok(found),
        }
    }

    fn volume(&self, id: &str) -> Result<Volume> {
        self.find(id)?
            .ok_or_else(|| Status::not_found(format!("the pool has no volume with the UUID {id}")))
    }
}

/// The provider's token also sees the volumes of tenants, who choose their own labels.
fn is_own(volume: &str) -> bool {
    api::names::tenant::of(volume).is_none()
}

/// The name in the pool for a name of Kubernetes: the same if it is valid there and cannot be taken for a made-up one.
fn pool_name(name: &str) -> Result<String> {
    if required("the name", name)?.len() > NAME_MAX_BYTES || name.chars().any(char::is_control) {
        return Err(Status::invalid_argument(format!(
            "a name has at most {NAME_MAX_BYTES} bytes, and no control characters"
        )));
    }
    Ok(match api::names::object_name(name) {
        Ok(same) if same == name && !name.starts_with("csi-") => same,
        _ => format!("csi-{}", digest(name)),
    })
}

fn status_of(failure: Failure) -> Status {
    let code = match (failure.code, failure.kind) {
        (Code::Standby | Code::PoolAbsent, _) | (_, FailureKind::Unreachable) => {
            tonic::Code::Unavailable
        }
        (Code::TryAgain, _) => tonic::Code::Aborted,
        (Code::Exists, _) => tonic::Code::AlreadyExists,
        (Code::NoSpace | Code::TooFewDevices | Code::OverQuota, _) => {
            tonic::Code::ResourceExhausted
        }
        (Code::NotPermitted, _) => tonic::Code::PermissionDenied,
        (_, FailureKind::NotFound) => tonic::Code::NotFound,
        (_, FailureKind::Usage) => tonic::Code::InvalidArgument,
        (_, FailureKind::Refused | FailureKind::Busy) => tonic::Code::FailedPrecondition,
        (_, FailureKind::Failed | FailureKind::Lost) => tonic::Code::Internal,
    };
    match failure.advice {
        Some(advice) => Status::new(code, format!("{}; {advice}", failure.message)),
        None => Status::new(code, failure.message),
    }
}
