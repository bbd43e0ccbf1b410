//! Requests to the daemon. Every request names its pool. Otherwise a daemon whose pool is exported would report each volume as
//! gone, and Kubernetes would take a detach for done.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use api::commands::PoolShow;
use api::failure::{Code, Failure, FailureKind};
use api::protocol::{Command, WantedPool};
use client::connection::Client;
use client::http::HttpClient;
use tonic::Status;
use uuid::Uuid;

use super::{Controller, status_of};
use crate::grpc::Result;

/// How a pool is reached.
#[derive(Clone)]
pub(super) struct Daemon {
    /// The API of each server.
    pub(super) hosts: Vec<String>,
    pub(super) token_file: PathBuf,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) pool: Option<Uuid>,
}

/// The text of a file, without what an editor adds around it.
pub(super) fn read_text(path: &Path) -> std::io::Result<String> {
    Ok(std::fs::read_to_string(path)?
        .trim_start_matches('\u{feff}')
        .trim()
        .to_owned())
}

pub(super) fn hosts(list: &str) -> Vec<String> {
    let all = list.split(|it: char| it == ',' || it.is_whitespace());
    all.filter(|it| !it.is_empty()).map(str::to_owned).collect()
}

/// Parses `--pool`. A value from a Secret often ends with a line break.
pub(super) fn uuid(text: &str) -> std::result::Result<Uuid, String> {
    text.trim()
        .parse()
        .map_err(|_| "give the UUID that 'ringfence pool show' shows".to_owned())
}

/// Whether the daemon has refused a request because its version does not know a part of it.
pub(super) fn is_of_older_daemon(status: &Status) -> bool {
    let failure = status.source().and_then(|it| it.downcast_ref::<Failure>());
    failure.is_some_and(client::older_daemon::is_too_old)
}

impl Controller {
    /// Words a failure for somebody who knows the driver's Secrets, and not the command line.
    fn refusal(&self, mut failure: Failure) -> Status {
        let source = Arc::new(failure.clone());
        failure.advice = match failure.code {
            Code::PoolAbsent => Some(
                "import the pool with 'ringfence pool import'; if another pool has replaced it for good, put the new UUID into the \
                 key 'pool' of the driver's Secret, and restart the controller"
                    .to_owned(),
            ),
            _ => failure.advice.map(|it| {
                it.replace("--ca-file", "the key 'ca.pem' of the driver's Secret").replace("--role operate", "--role volumes")
            }),
        };
        if let Some(name) = self.prefix.strip_suffix('/') {
            failure.message = format!("pool {name}: {}", failure.message);
        }
        let mut status = status_of(failure);
        status.set_source(source);
        status
    }

    pub(super) fn client(&self, host: &str) -> Result<HttpClient> {
        let Daemon {
            token_file,
            ca_file,
            ..
        } = &self.daemon;
        let token = read_text(token_file).map_err(|error| {
            Status::unauthenticated(format!(
                "cannot read the token in {}: {error}",
                token_file.display()
            ))
        })?;
        HttpClient::new(host, ca_file.as_deref(), Some(token)).map_err(status_of)
    }

    /// Asks the server that answered last, and then the others while none serves the pool.
    fn ask_servers<C: Command + Clone>(
        &self,
        command: &C,
        pool: Option<WantedPool>,
    ) -> Result<C::Reply> {
        let (hosts, first) = (&self.daemon.hosts, self.last_host.load(Relaxed));
        let mut failure = Failure::usage("the pool has no host");
        for at in (first..hosts.len()).chain(0..first) {
            let mut client = self.client(&hosts[at])?;
            if let Some(pool) = pool {
                client = client.in_pool(pool);
            }
            match Client::over_http(client).ask(command.clone()) {
                Err(found)
                    if found.kind == FailureKind::Unreachable || found.code == Code::Standby =>
                {
                    failure = found
                }
                answer => {
                    self.last_host.store(at, Relaxed);
                    return answer.map_err(|it| self.refusal(it));
                }
            }
        }
        Err(self.refusal(failure))
    }

    /// The UUID of the daemon's pool, if that is the `wanted` one.
    fn found_pool(&self, wanted: WantedPool) -> Result<Uuid> {
        let pool = self.ask_servers(&PoolShow {}, None)?;
        wanted
            .check(pool.uuid.as_deref())
            .map_err(|it| self.refusal(it))?;
        uuid(&pool.uuid.unwrap_or_default())
            .map_err(|_| Status::internal("the daemon has sent an invalid UUID for its pool"))
    }

    fn wanted_pool(&self) -> Result<WantedPool> {
        if let Some(known) = self.pool.get() {
            return Ok(WantedPool::Only(*known));
        }
        let found = self.found_pool(WantedPool::Any)?;
        Ok(WantedPool::Only(*self.pool.get_or_init(|| found)))
    }

    pub(super) fn ask<C: Command + Clone>(&self, command: C) -> Result<C::Reply> {
        self.ask_servers(&command, Some(self.wanted_pool()?))
    }

    /// Comes before an object is reported as gone, because an older daemon ignores the pool that a request names.
    pub(super) fn confirm_pool(&self) -> Result<()> {
        self.found_pool(self.wanted_pool()?).map(drop)
    }
}
