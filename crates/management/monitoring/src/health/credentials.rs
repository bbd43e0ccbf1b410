//! The state of alerts and credentials, for health and metrics.

use std::path::PathBuf;

use jiff::Timestamp;

use crate::alert::Receiver;

/// The facts about alerts, tokens and their state files that health and metrics report.
#[derive(Clone, Debug, Default)]
pub struct CredentialFacts {
    /// The receivers of the alerts.
    pub receivers: Vec<Receiver>,
    /// The tokens that should be replaced.
    pub expiring: Vec<host::token::Expiring>,
    /// The state files of alerts and credentials that could not be used.
    pub damaged: Vec<Damaged>,
    /// Since when and why the state files of alerts and credentials cannot be written.
    pub unsaved: Option<(Timestamp, String)>,
    /// Since when and why this server's credentials differ from the pool's.
    pub unshared: Option<(Timestamp, String)>,
    /// Since when the pool's credentials are stored in a newer format, which this version cannot read.
    pub unreadable: Option<Timestamp>,
}

/// A file that could not be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// Its name.
    pub file: &'static str,
    /// The path of the file now. It was renamed aside, if that was possible.
    pub kept_at: PathBuf,
    /// Why it could not be used.
    pub why: String,
    /// When that was noticed.
    pub since: Timestamp,
}
