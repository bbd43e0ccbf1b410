//! `ringfence status`.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use api::failure::Failure;
use api::model::{Portal, Status};
use cluster::active::ActiveServer;
use disks::disk::Disk;
use portals::Service;

use super::Operations;
use super::access::AccessOps;
use super::domain::DomainOps;
use super::health::HealthOps;
use super::volume::VolumeOps;
use crate::certificates::Certificates;
use crate::operations::context::Context;
use crate::operations::subjects::Subjects;

api::handles! { Operations (self, operator, sink):
    Support {} => Err(crate::support::not_passed_on()),
    Status {} => self.status.status(),
}

/// Describes the daemon.
pub(crate) struct StatusOps {
    /// The state directory.
    state: PathBuf,
    target_name: String,
    service: Arc<Service<Disk>>,
    certificates: Arc<Certificates>,
    servers: Arc<ActiveServer>,
    access: Arc<AccessOps>,
    volumes: Arc<VolumeOps>,
    fence_domains: Arc<DomainOps>,
    health: Arc<HealthOps>,

    /// The name of the I/O engine.
    io: String,
    /// How many reactors serve data.
    reactors: usize,
    /// The URLs of the web UI, once the listeners are open.
    web: OnceLock<Vec<String>>,
}

impl StatusOps {
    pub(super) fn new(
        context: &Context,
        subjects: &Subjects,
        health: &Arc<HealthOps>,
        data: &reactor::Runtime,
    ) -> Arc<Self> {
        Arc::new(Self {
            state: context.state.clone(),
            target_name: context.target_name.clone(),
            service: Arc::clone(&context.service),
            certificates: Arc::clone(&context.certificates),
            servers: Arc::clone(&context.servers),
            access: Arc::clone(&subjects.access),
            volumes: Arc::clone(&subjects.volumes),
            fence_domains: Arc::clone(&subjects.fence_domains),
            health: Arc::clone(health),
            io: match data.handles()[0].backend() {
                reactor::BackendKind::IoUring => "io_uring".to_owned(),
                reactor::BackendKind::Epoll => "epoll".to_owned(),
            },
            reactors: data.handles().len(),
            web: OnceLock::new(),
        })
    }

    /// Notes where the web UI is served.
    pub(crate) fn set_web_urls(&self, urls: Vec<String>) {
        self.web.get_or_init(|| urls);
    }

    /// The iSCSI name of the target.
    pub(crate) fn target_name(&self) -> &str {
        &self.target_name
    }

    fn status(&self) -> Result<Status, Failure> {
        let health = self.health.health()?;
        Ok(Status {
            version: api::version::NUMBER.to_owned(),
            unoptimized: api::version::IS_UNOPTIMIZED,
            pid: std::process::id(),
            state: self.state.clone(),
            target_name: self.target_name.clone(),
            portals: self
                .service
                .portals()
                .iter()
                .map(|portal| Portal {
                    address: portal.address.to_string(),
                    target_port: portal.target_port,
                })
                .collect(),
            nvme: self.access.nvme_status(),
            io: self.io.clone(),
            reactors: self.reactors,
            domains: self.fence_domains.status_domains(),
            certificates: self.certificates.list(),
            writes: self.volumes.status_writes(),
            health: Some(health),
            servers: self.servers.server_list()?,
            computers: self.servers.computer_list()?,
            web: self.web.get().cloned(),
        })
    }
}
