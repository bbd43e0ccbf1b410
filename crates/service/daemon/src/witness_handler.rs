//! Handles the commands that a witness receives. All that a witness knows about the pool is which computers it has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::commands;
use api::events::Operator;
use api::failure::{Code, Failure};
use api::health::{Health, Level, Problem};
use api::model::{Status, StatusWrites};
use api::protocol::{Answer, Handler, MetricsFormat, Reply, Request, Sink};
use cluster::Membership;
use cluster::local_disks::probe::Probes;
use daemon_process::signals::Order;
use disks::device_list::DeviceList;
use event_log::writer::EventLog;
use host::state_file::probe::Condition;
use host::state_file::worker::{self, BRIEFLY, Reading};
use jiff::Timestamp;
use links::Links;
use monitoring::health::{Facts, own_state_directory};
use monitoring::metrics::Metrics;
use monitoring::usage::Sample;

use crate::locked_disks::LockedDisks;
use crate::operations::stream_events;

/// How long no server must have been active before the witness reports a problem. A takeover needs less time than this.
const UNSERVED: Duration = Duration::from_secs(10);

/// Handles commands on a witness, and on a computer that was removed from its pool.
pub struct WitnessHandler {
    /// The state directory.
    pub state: PathBuf,
    /// This computer's links to the other computers of the pool.
    pub links: Arc<Links>,
    /// The results of the periodic checks of the links to the other computers.
    pub probes: Arc<Probes>,
    /// The channel that stops or restarts the daemon.
    pub orders: mpsc::Sender<Order>,
    /// The event log.
    pub log: EventLog,
    /// When the daemon started.
    pub since: Timestamp,
    /// The last result of checking the witness's files.
    pub files: Reading<Files>,
}

/// What is wrong with the files of a witness.
#[derive(Clone, Default)]
pub struct Files {
    locked: Option<Problem>,
    is_missing: bool,
    log_fault: Option<String>,
}

impl WitnessHandler {
    fn health(&self) -> Health {
        let problem = |id: &str, what: &str, advice: &str| Problem {
            id: id.to_owned(),
            level: Level::Warning,
            what: what.to_owned(),
            advice: Some(advice.to_owned()),
            since: self.since,
        };
        let serving = self.probes.serving().filter(|(_, ago)| *ago < UNSERVED);
        let (file, since) = (self.links.witness_file(), self.since);
        let files = self
            .files
            .get((&self.state, "files of a witness"), BRIEFLY, move |state| {
                Files {
                    is_missing: matches!(file.try_exists(), Ok(false)),
                    locked: LockedDisks::among(state, [file]).problem(
                        Level::Warning,
                        "this witness has no vote",
                        since,
                    ),
                    log_fault: event_log::fault(state),
                }
            });
        let found = if self.probes.is_removed() {
            Some(problem(
                "machine-removed",
                "this computer was removed from its pool",
                "run 'ringfence server leave' here",
            ))
        } else if let Some(locked) = files.locked {
            Some(locked)
        } else if files.is_missing {
            let advice = "remove this witness ('ringfence server remove' on a server), and let it join again";
            Some(problem(
                "witness-file",
                "the file of this witness is missing, so it has no vote",
                advice,
            ))
        } else {
            let what = "no server is active, as far as this witness can tell";
            let ago = self.probes.serving().map(|(_, ago)| ago);
            let since = ago
                .and_then(|ago| Timestamp::now().checked_sub(ago).ok())
                .unwrap_or(self.since);
            serving.is_none().then(|| Problem {
                since,
                ..problem(
                    "pool-not-served",
                    what,
                    "run 'ringfence health' on the servers",
                )
            })
        };
        let server = serving.map(|(server, _)| server).unwrap_or_default();
        let condition = worker::condition_now(&self.state);
        let directory = condition.fault(&self.state).map(|fault| {
            let finding = own_state_directory("this witness", &fault);
            let lasts = match condition {
                Condition::Hung(lasts) => lasts,
                _ => Duration::ZERO,
            };
            Problem {
                since: Timestamp::now().checked_sub(lasts).unwrap_or(self.since),
                ..problem(
                    &finding.id,
                    &finding.what,
                    &finding.advice.unwrap_or_default(),
                )
            }
        });
        let log = files
            .log_fault
            .map(|what| problem("event-log", &format!("the {what}"), event_log::FAULT_ADVICE));
        Health::new(
            found.into_iter().chain(directory).chain(log).collect(),
            &format!("witness; {server} serves the pool"),
        )
    }
}

impl Handler for WitnessHandler {
    fn handle(
        &self,
        request: Request,
        _: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        match request {
            Request::Status(_) => Ok(status_without_pool(&self.state, self.health()).into_answer()),
            Request::Health(_) => Ok(self.health().into_answer()),
            Request::Metrics(commands::Metrics { format, .. }) => {
                metrics_without_pool(Facts::default(), self.health(), &self.log, format)
                    .map(Reply::into_answer)
            }
            Request::Events(request) => {
                stream_events(&self.log, request, sink).map(Reply::into_answer)
            }
            Request::MachineAddress(commands::MachineAddress { computer, links }) => {
                cluster::local_disks::moved::name_address(&self.links, &computer, links)
                    .map(Reply::into_answer)
            }
            Request::PoolLeave(_) => {
                leave_local_disks(&self.state, &self.links, &self.probes)?;
                let reason = "it has left its pool".to_owned();
                daemon_process::restart::announce(false);
                // Sending fails only if the daemon is already stopping.
                let _ = self.orders.send(Order::StartAgain { reason, heir: 0 });
                Ok(Answer::Done)
            }
            _ if self.probes.is_removed() => {
                Err(Failure::refused("this computer was removed from its pool")
                    .advise("run 'ringfence server leave' here"))
            }
            _ => Err(Failure::refused(
                "this computer is a witness, and gives no commands to its pool",
            )
            .with_code(Code::Standby)
            .advise("run the command on one of the servers")),
        }
    }
}

/// Makes this computer forget its pool of local disks. Fails unless the pool has removed this computer.
pub fn leave_local_disks(state: &Path, links: &Links, probes: &Probes) -> Result<(), Failure> {
    probes.check_all();
    if let Some(me) = links.me().filter(|_| !probes.is_removed()) {
        return Err(Failure::refused("this computer still belongs to the pool, and may have a vote or the only copy of some data")
            .advise(format!(
                "remove it first: run '{}' on a server",
                advice::command!("server remove {}", me.name)
            )));
    }
    cluster::local_disks::member::leave(
        links,
        &mut DeviceList::load(state)?,
        &mut Membership::load(state)?,
    )
}

/// The status of a daemon that does not serve.
pub fn status_without_pool(state: &Path, health: Health) -> Status {
    Status {
        version: api::version::NUMBER.to_owned(),
        unoptimized: api::version::IS_UNOPTIMIZED,
        pid: std::process::id(),
        state: state.to_owned(),
        target_name: String::new(),
        portals: Vec::new(),
        nvme: None,
        io: String::new(),
        reactors: 0,
        domains: Vec::new(),
        certificates: Vec::new(),
        writes: StatusWrites::default(),
        health: Some(health),
        servers: Vec::new(),
        computers: Vec::new(),
        web: None,
    }
}

/// The metrics of a daemon that does not serve the pool. The pool's metrics come from the active server.
pub fn metrics_without_pool(
    facts: Facts,
    health: Health,
    log: &EventLog,
    format: MetricsFormat,
) -> Result<String, Failure> {
    let sample = Sample {
        at: Instant::now(),
        volumes: BTreeMap::new(),
        devices: Vec::new(),
    };
    Metrics {
        sample,
        facts,
        health,
        fences: Some(log.fences()),
        sessions: 0,
        forwarded_sessions: 0,
    }
    .text(format)
}
