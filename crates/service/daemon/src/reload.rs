//! On SIGHUP, reads the CHAP file and the certificates again. If a file is invalid, its previous content stays in force.

use std::path::{Path, PathBuf};

use api::events::{Event, ServiceEvent};
use api::failure::Failure;
use client::agent_port::RemoteClient;
use credentials::Credentials;
use daemon_process::notify;
use event_log::writer::EventLog;
use host::chap_file as chap;
use server::agent_port::Server as ApiServer;
use server::web::server::Server as HttpServer;
use tls::Identity;

use crate::certificates::Certificates;

/// The files named on the command line, and the parts of the daemon that use them.
pub struct Files<'a> {
    /// `--chap-file`.
    pub chap: Option<&'a Path>,
    /// The TLS files: `--tls-cert`, `--tls-key` and `--tls-ca`.
    pub identity: Option<&'a Identity>,
    /// Combines the accounts of the CHAP file with those of the pool.
    pub credentials: &'a Credentials,
    /// The server of the agent port, if it is open.
    pub api: Option<&'a ApiServer>,
    /// The HTTP server, which presents the certificate to its clients.
    pub http: Option<&'a HttpServer>,
    /// Tracks when the certificates expire.
    pub certificates: &'a Certificates,
    /// The client that calls other daemons with the certificate.
    pub remote: Option<&'a RemoteClient>,
    /// The event log, which records whether each reload succeeded.
    pub log: &'a EventLog,
}

impl Files<'_> {
    /// Reads the CHAP file and the certificate files again, and records the outcome.
    pub fn read_again(&self) {
        notify::reloading();
        if self.chap.is_none() && self.identity.is_none() {
            tracing::info!("SIGHUP: there is no file to reload");
        }
        if let Some(path) = self.chap {
            let read = chap::load(path).map(|config| self.credentials.set_chap_file(config));
            self.tell(vec![path.to_owned()], read);
        }
        if let Some(identity) = self.identity {
            let files = vec![
                identity.certificate.clone(),
                identity.key.clone(),
                identity.authority.clone(),
            ];
            self.tell(files, self.certificates(identity));
        }
        notify::notify("READY=1");
    }

    /// Reads the TLS files again, and passes them to the agent port, the HTTP server and the client that calls other daemons. If
    /// any file is invalid, all three keep their previous certificate.
    fn certificates(&self, identity: &Identity) -> Result<(), Failure> {
        let (server, client, web) = (identity.server()?, identity.client()?, identity.web()?);
        self.certificates.use_own(identity)?;
        if let Some(api) = self.api {
            api.replace(server);
        }
        if let Some(http) = self.http {
            http.replace(web);
        }
        if let Some(remote) = self.remote {
            remote.replace(client);
        }
        Ok(())
    }

    fn tell(&self, files: Vec<PathBuf>, read: Result<(), Failure>) {
        let files: Vec<String> = files
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        let event = match read {
            Ok(()) => {
                tracing::info!(?files, "read again");
                ServiceEvent::FilesRead { files }
            }
            Err(failure) => {
                tracing::error!(?files, %failure, "the reload failed: the previous content stays in force");
                ServiceEvent::FilesNotRead {
                    files,
                    reason: failure.to_string(),
                }
            }
        };
        self.log.record(Event::Service(event));
    }
}
