//! The Controller and GroupController services. A volume's ID is its UUID, and a label has the name that Kubernetes gave it.

mod capacity;
mod parameters;
mod pool;
mod publish;
mod snapshots;
mod volumes;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::commands::VolumeList;
use api::failure::{Code, Failure, FailureKind};
use api::model::Volume;
use client::http::HttpClient;
use tonic::Status;

use crate::busy::Busy;
use crate::grpc::{Result, Routes, required};
use crate::identity::{capabilities, digest};
use crate::messages::{Empty, ListRequest};

/// The label with a volume's name in Kubernetes. The driver touches no volume without it.
const NAME_LABEL: &str = "csi/name";
const NAME_MAX_BYTES: usize = 128;
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How the daemon is reached.
#[derive(clap::Args)]
pub struct Daemon {
    /// The daemon's API: HOST, HOST:PORT or a URL [default port: 3263]
    #[arg(long, value_name = "HOST", env = "RINGFENCE_HOST")]
    host: String,
    /// File with a token of the role 'volumes'. It is read for each call, so it can be replaced
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// The CA of the daemon's certificate, PEM
    #[arg(long, value_name = "FILE", env = "RINGFENCE_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// The pool's UUID, as 'ringfence pool show' tells it [default: the first pool that the daemon has]
    #[arg(long, value_name = "UUID", env = "RINGFENCE_POOL", value_parser = pool::uuid)]
    pool: Option<uuid::Uuid>,
}

struct Controller {
    daemon: Daemon,
    busy: Busy,
    /// The pool that all requests are for.
    pool: OnceLock<uuid::Uuid>,
}

pub fn add_routes(routes: &mut Routes, daemon: Daemon) -> std::result::Result<(), String> {
    let controller = Arc::new(Controller {
        pool: daemon.pool.map(OnceLock::from).unwrap_or_default(),
        daemon,
        busy: Busy::default(),
    });
    controller
        .client()
        .map_err(|status| status.message().to_owned())?;
    // Create and delete, publish, list, capacity, snapshots and their list, clones, read-only, expansion, and ReadWriteOncePod.
    routes.add("csi.v1.Controller/ControllerGetCapabilities", |_: Empty| {
        Ok(capabilities(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 13]))
    });
    routes.add(
        "csi.v1.GroupController/GroupControllerGetCapabilities",
        |_: Empty| Ok(capabilities(&[1])),
    );
    let it = &controller;
    routes.add_of(
        "csi.v1.Controller/CreateVolume",
        it,
        Controller::create_volume,
    );
    routes.add_of(
        "csi.v1.Controller/DeleteVolume",
        it,
        Controller::delete_volume,
    );
    routes.add_of(
        "csi.v1.Controller/ListVolumes",
        it,
        Controller::list_volumes,
    );
    routes.add_of("csi.v1.Controller/GetCapacity", it, Controller::capacity);
    routes.add_of(
        "csi.v1.Controller/ValidateVolumeCapabilities",
        it,
        Controller::validate,
    );
    routes.add_of(
        "csi.v1.Controller/ControllerExpandVolume",
        it,
        Controller::expand,
    );
    routes.add_of(
        "csi.v1.Controller/ControllerPublishVolume",
        it,
        Controller::publish,
    );
    routes.add_of(
        "csi.v1.Controller/ControllerUnpublishVolume",
        it,
        Controller::unpublish,
    );
    routes.add_of(
        "csi.v1.Controller/CreateSnapshot",
        it,
        Controller::create_snapshot,
    );
    routes.add_of(
        "csi.v1.Controller/DeleteSnapshot",
        it,
        Controller::delete_snapshot,
    );
    routes.add_of(
        "csi.v1.Controller/ListSnapshots",
        it,
        Controller::list_snapshots,
    );
    routes.add_of(
        "csi.v1.GroupController/CreateVolumeGroupSnapshot",
        it,
        Controller::create_group,
    );
    routes.add_of(
        "csi.v1.GroupController/GetVolumeGroupSnapshot",
        it,
        Controller::get_group,
    );
    routes.add_of(
        "csi.v1.GroupController/DeleteVolumeGroupSnapshot",
        it,
        Controller::delete_group,
    );
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(SWEEP_INTERVAL);
            if let Err(status) = controller.sweep() {
                eprintln!(
                    "cannot delete the snapshots of filled clones: {}",
                    status.message()
                );
            }
        }
    });
    Ok(())
}

impl Controller {
    fn client(&self) -> Result<HttpClient> {
        let Daemon {
            host,
            token_file,
            ca_file,
            ..
        } = &self.daemon;
        let token = std::fs::read_to_string(token_file).map_err(|error| {
            Status::unauthenticated(format!(
                "cannot read the token in {}: {error}",
                token_file.display()
            ))
        })?;
        let token = token.trim_start_matches('\u{feff}').trim().to_owned();
        HttpClient::new(host.trim(), ca_file.as_deref(), Some(token)).map_err(status_of)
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
        if uuid::Uuid::parse_str(required("the volume ID", id)?).is_err() {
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
                    "volume {0} does not belong to Kubernetes; hand it over with: ringfence volume set {0} --label {NAME_LABEL}={0}",
                    volume.name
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

/// One page of a list, and the token of the next. A token is the last ID of its page, so it stays valid if that is deleted.
fn page<T>(mut all: Vec<T>, id: fn(&T) -> &str, request: &ListRequest) -> Result<(Vec<T>, String)> {
    let after = match request.starting_token.strip_prefix("after:") {
        None if !request.starting_token.is_empty() => {
            return Err(Status::aborted(
                "the starting token is not from this driver",
            ));
        }
        after => after.unwrap_or_default(),
    };
    let most = usize::try_from(request.max_entries)
        .map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    all.retain(|entry| id(entry) > after);
    all.sort_by(|one, other| id(one).cmp(id(other)));
    if most == 0 || all.len() <= most {
        return Ok((all, String::new()));
    }
    all.truncate(most);
    let next = format!("after:{}", id(&all[most - 1]));
    Ok((all, next))
}
