//! Commands on the state of the daemon: status, health, load, metrics and events.

use jiff::Timestamp;

use crate::events::filter::Selection;
use crate::model::{self};
use crate::protocol::arguments::{MetricsDetail, MetricsFormat};
use crate::protocol::command::commands;

commands! { $
    /// Shows what the daemon serves.
    Status {} -> model::Status,
    route: GET "/status", role: Read, runs_on: ThisServer;

    /// Reports the health of the daemon and its pool.
    Health {} -> crate::health::Health,
    route: GET "/health", role: Read, runs_on: ThisServer;

    /// Collects this server's versions, health, configuration, events and log for a bug report. Secrets are left out.
    Support {} -> model::SupportFile,
    route: GET "/support", role: Admin, runs_on: ThisServer;

    /// Measures the I/O of volumes, initiators and devices for one second.
    Load {} -> model::Load,
    route: GET "/load", role: Read, runs_on: Serving;

    /// Returns the I/O of the last 24 hours in steps of 5 minutes: of all volumes together, of one volume, or of one device.
    History {
        /// The volume.
        #[serde(default)]
        volume: Option<String>,
        /// The device.
        #[serde(default)]
        device: Option<String>,
        /// Return the last 15 minutes in steps of 10 seconds instead.
        #[serde(default)]
        recent: bool,
    } -> model::History,
    route: GET "/history", role: Read, runs_on: Serving;

    /// Returns the pool's summary, volumes, fence domains and sessions, as far as they have changed.
    Overview {
        /// The cursor of the previous reply.
        #[serde(default)]
        cursor: Option<String>,
    } -> model::Overview,
    route: GET "/overview", role: Read, runs_on: Serving;

    /// Shows who is registered on a volume, who holds its reservation, and who is refused. It reads no device.
    VolumeFencing {
        /// The volume.
        name: String,
    } -> model::Fencing,
    route: GET "/volumes/{name}/fencing", role: Read, runs_on: Serving;

    /// Returns all metrics.
    Metrics {
        /// The text format.
        format: MetricsFormat,
        /// What to leave out.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        without: Vec<MetricsDetail>,
    } -> String,
    role: Read, runs_on: AnyServer;

    /// Streams the event log, oldest first. With `follow` it continues with new events.
    Events {
        /// Only events at or after this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since: Option<Timestamp>,
        /// Keep streaming new events.
        #[serde(default)]
        follow: bool,
        /// Only these events.
        #[serde(default, skip_serializing_if = "Selection::is_everything")]
        selection: Selection,
        /// Also the events of jobs that older clients cannot read.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        all_jobs: bool,
        /// The revision of the events that the client knows. The default is 0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u32>,
    } -> (),
    role: Read, runs_on: ThisServer;

    /// Carries a change out at most once, however often it is sent with this key. Over HTTP, the key is a header.
    Keyed {
        /// The idempotency key.
        key: String,
        /// The change.
        #[schemars(with = "serde_json::Value")]
        request: Box<super::Request>,
        /// Only answer a retry. If the key is new, fail with `not-found`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        only_if_known: bool,
    } -> crate::protocol::Answer,
    role: Volumes, runs_on: Serving;

    /// Tells which guests a change would cut off, now or at the next failover. It changes nothing, but requires the right to make
    /// that change. Over HTTP, the warnings are headers of the change's response.
    Warnings {
        /// The change.
        #[schemars(with = "serde_json::Value")]
        request: Box<super::Request>,
    } -> model::Warnings,
    role: Volumes, runs_on: Serving, rules: {
        fn link_version(&self) -> u8 {
            6
        }
    };
}

impl super::Request {
    /// The question for its warnings, if it can have any.
    pub fn ask_for_warnings(&self) -> Option<Self> {
        let request = Some(self.innermost()).filter(|it| it.has_warnings())?;
        let request = Box::new(request.clone());
        Some(Self::from(Warnings { request }).as_tenant(self.tenant()))
    }

    /// The request itself, if it has an idempotency key or not.
    pub fn without_key(&self) -> &Self {
        match self {
            Self::Keyed(keyed) => keyed.request.without_key(),
            other => other,
        }
    }

    /// The same, to change it.
    pub fn without_key_mut(&mut self) -> &mut Self {
        match self {
            Self::Keyed(keyed) => keyed.request.without_key_mut(),
            other => other,
        }
    }
}
