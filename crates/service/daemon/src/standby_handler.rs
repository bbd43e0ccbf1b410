//! Handles the commands that a standby receives.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ::credentials::Credentials;
use api::commands;
use api::events::{Event, Operator, ServerEvent};
use api::failure::{Code, Failure};
use api::health::{Health, Level, Problem};
use api::model::{Computer, Maintenance, MaintenanceState, ServerRecovery, ServerStatus, Status};
use api::protocol::NoFrames;
use api::protocol::{Answer, Call, Command, Handler, MetricsFormat, Reply, Request, Sink};
use cluster::Membership;
use cluster::local_disks::probe::Probes;
use cluster::local_disks::unserved;
use cluster::maintenance::{Action, check_accepts, names_in};
use cluster::standby::{Orders, PoolOpener};
use cluster::standby_view::{SUCCESSOR_PATIENCE, View, Votes};
use cluster::talk::Ask;
use daemon_process::signals::Order;
use disks::device_list::DeviceList;
use event_log::writer::EventLog;
use host::state_file::worker::{BRIEFLY, Reading};
use jiff::Timestamp;
use links::Links;
use monitoring::health::{Facts, with_alerts};
use parking_lot::Mutex;

use super::credentials::{Commands, SharingRole};
use super::operations::stream_events;
use super::witness_handler::{leave_local_disks, metrics_without_pool, status_without_pool};
use crate::credentials::handles_credentials;
use crate::locked_disks::LockedDisks;

/// Handles commands while this server is a standby.
pub struct StandbyHandler {
    /// The last result of the check for this server's own locked disks.
    pub locked: Reading<Option<Problem>>,
    /// The state directory.
    pub state: PathBuf,
    /// What this standby knows about the pool and its servers.
    pub view: Arc<Mutex<View>>,
    /// Opens devices of the pool.
    pub devices: PoolOpener,
    /// The channel that stops or restarts the daemon.
    pub orders: Mutex<Orders>,
    /// The event log.
    pub log: EventLog,
    /// This server's copy of the tokens, webhooks and CHAP accounts.
    pub credentials: Arc<Credentials>,
    /// This server's copy of the settings for HTTPS, and the key of the pool's CA.
    pub https: Arc<cluster::https::PoolHttps>,
    /// This server's links to the other servers.
    pub links: Arc<Links>,
    /// The results of the periodic checks of the links to the other computers.
    pub probes: Arc<Probes>,
}

impl StandbyHandler {
    fn with_credentials<T>(&self, command: impl FnOnce(&Commands<'_>) -> T) -> T {
        command(&Commands {
            credentials: &self.credentials,
            share: &|| self.credentials.exchange(),
            role: SharingRole::Standby,
            log: &self.log,
        })
    }

    fn view(&self) -> View {
        self.view.lock().clone()
    }

    fn health(&self) -> Health {
        let mut view = self.view();
        view.is_removed |= self.probes.is_removed();
        let mut health = view.health();
        let mut problems = health.problems.iter_mut();
        if let Some(unserved) = problems.find(|it| it.id == "pool-not-served")
            && let Some(advice) = self.way_back()
        {
            unserved.advice = Some(advice);
        }
        // In a served pool of local disks, the active server already reports the locked disks as device problems.
        if !(self.links.is_in_pool() && view.is_served)
            && let Some(locked) = self.locked_disks()
        {
            let effects = health.problems.iter();
            let causes = effects
                .map(|it| (it.id.clone(), locked.id.clone()))
                .collect();
            health.problems.push(locked);
            health = Health::with_causes(health.problems, &causes, "");
        }
        with_alerts(health, &self.credentials.facts())
    }

    /// A health problem that names this server's encrypted disks that are still locked. `None` if there are none.
    fn locked_disks(&self) -> Option<Problem> {
        let view = self.view();
        self.locked
            .get((&self.state, "locked disks"), BRIEFLY, move |state| {
                let list = DeviceList::load(state).ok()?;
                let locked = LockedDisks::listed(state, list.entries(), &view.name);
                locked.problem(
                    Level::Warning,
                    "this server cannot use all of its disks",
                    view.since,
                )
            })
    }

    /// What this server knows about the votes of the disks, in a pool of local disks. `None` while a server serves the pool.
    fn votes_while_unserved(&self) -> Option<Votes> {
        let view = self.view.lock();
        view.votes.clone().filter(|_| !view.is_served)
    }

    /// Advice for the operator if this server cannot reach a majority of the pool's computers.
    fn way_back(&self) -> Option<String> {
        let advice = unserved::advice(&self.links, &self.probes, &self.votes_while_unserved()?)?;
        // If disks are locked, advise unlocking them instead. The usual advice may be to recover the pool, which locked disks do
        // not need.
        Some(match self.locked_disks() {
            Some(_) => "unlock this server's disks; 'ringfence health' names them".to_owned(),
            None => advice,
        })
    }

    /// Stores new link addresses for a computer. Also sends them to the active server, unless that is the computer that moved.
    fn name_address(&self, command: commands::MachineAddress) -> Result<(), Failure> {
        cluster::local_disks::moved::name_address(
            &self.links,
            &command.computer,
            command.links.clone(),
        )?;
        let view = self.view();
        if view.is_served
            && view.serving.as_ref() != Some(&command.computer)
            && let Err(failure) = self.ask_serving(command)
        {
            tracing::warn!(%failure, "the active server was not told the new address");
        }
        Ok(())
    }

    fn recover(
        &self,
        request: commands::ServerRecover,
        operator: &Operator,
    ) -> Result<ServerRecovery, Failure> {
        let view = self.view();
        if let Some(serving) = view.serving.filter(|_| view.is_served) {
            return Err(Failure::refused(format!(
                "{serving} has just written a heartbeat to the devices, so it is not lost"
            ))
            .advise("'ringfence server list' shows the servers; a daemon that has just started needs 3 s to tell"));
        }
        let server = cluster::local_disks::recovery::Server {
            state: &self.state,
            links: &self.links,
            probes: &self.probes,
            opener: &self.devices.opener,
            control: &self.devices.control,
        };
        let plan = server.decide(request, operator)?;
        if plan.recovered {
            self.order("it recovers its pool");
        }
        Ok(plan)
    }

    /// This standby's health. In a pool of local disks the result includes the active server's problems, because operators look
    /// at health to decide whether a computer may be stopped.
    fn health_of_pool(&self) -> Health {
        let (own, view) = (self.health(), self.view());
        if !self.links.is_in_pool() {
            return own;
        }
        let (mut causes, mut problems) = (own.causes(), own.problems);
        let serving = view.serving.unwrap_or_default();
        match self.ask_serving(commands::Health {}) {
            Ok(theirs) => {
                causes.extend(theirs.causes());
                let about_this = format!("head-standby:{}", view.name);
                let is_known = problems.iter().any(|own| own.id == "head");
                let is_new = |it: &Problem| {
                    !(is_known && it.id == about_this) && problems.iter().all(|own| own.id != it.id)
                };
                let new: Vec<Problem> = theirs.problems.into_iter().filter(is_new).collect();
                if let Some(cause) = causes.get(&about_this).cloned() {
                    causes.insert("head".to_owned(), cause);
                }
                problems.extend(new.into_iter().map(|problem| Problem {
                    what: format!("{serving} reports: {}", problem.what),
                    ..problem
                }));
            }
            Err(failure) if problems.is_empty() => problems.push(Problem {
                id: "pool-unknown".to_owned(),
                level: Level::Warning,
                what: format!("the health of the pool is not known: {}", failure.message),
                advice: None,
                since: Timestamp::now(),
            }),
            Err(_) => {}
        }
        if let Some(cable) = unserved::lossy_cable(&self.links, &view.name, view.since) {
            problems.retain(|it| it.id != cable.id);
            let effects = ["head", "pool-unknown", "pool-not-served"];
            causes.extend(effects.map(|it| (it.to_owned(), cable.id.clone())));
            problems.push(cable);
        }
        Health::with_causes(
            problems,
            &causes,
            &format!("standing by; {serving} serves the pool"),
        )
    }

    fn servers(&self) -> Vec<ServerStatus> {
        self.view().servers()
    }

    fn status(&self) -> Status {
        Status {
            servers: self.servers(),
            computers: match self.votes_while_unserved() {
                Some(votes) => unserved::computers(&self.links, &self.probes, &votes),
                // Ask the active server. The list is empty if that server has just failed.
                None => self.computers().unwrap_or_default(),
            },
            ..status_without_pool(&self.state, self.health_of_pool())
        }
    }

    fn metrics(&self, format: MetricsFormat) -> Result<String, Failure> {
        let facts = Facts {
            alerts: self.credentials.facts(),
            ..Facts::default()
        };
        metrics_without_pool(facts, self.health(), &self.log, format)
    }

    /// The computers of the pool, as the active server sees them.
    pub fn computers(&self) -> Result<Vec<Computer>, Failure> {
        self.ask_serving(commands::MachineList {})
    }

    fn ask_serving<C: Command>(&self, command: C) -> Result<C::Reply, Failure> {
        let operator = Operator::Server {
            server: self.view().name,
        };
        Reply::from_answer(self.pass_on(command.into(), &operator, &mut NoFrames)?)
    }

    /// In a pool of local disks, waits briefly until this standby knows the new active server after a switch.
    fn wait_for_successor(&self) {
        let (begun, is_member) = (Instant::now(), |name: &str| self.links.peer(name).is_ok());
        while self.links.is_in_pool() && self.view.lock().awaits_successor(begun, is_member) {
            std::thread::sleep(SUCCESSOR_PATIENCE / 100);
        }
    }

    /// Forwards a command that a standby cannot run to the active server, in a pool of local disks. Fails with advice in a pool
    /// of shared disks, or if no server is active.
    fn pass_on(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let serving = || {
            let view = self.view.lock();
            view.serving.clone().filter(|_| view.is_served)
        };
        let who = match self.view().serving {
            Some(_)
                if self.links.is_in_pool()
                    && let Some(server) = serving() =>
            {
                let is_serving = || serving().as_ref() == Some(&server);
                return cluster::local_disks::forward::send(
                    &self.links,
                    &server,
                    request,
                    operator,
                    sink,
                    is_serving,
                );
            }
            Some(server) if !self.links.is_in_pool() && self.view().unserved_since.is_none() => {
                format!("server {server} serves the pool")
            }
            _ => "no server is active, as far as this one can tell".to_owned(),
        };
        if self.probes.is_removed() {
            return Err(Failure::refused("this server was removed from its pool")
                .with_code(Code::Standby)
                .advise("run 'ringfence server leave' here"));
        }
        let failure = Failure::refused(format!("this server stands by, and {who}"));
        let elsewhere = "run the command on the active server; 'ringfence server list' shows the servers, and 'ringfence server switch NAME' \
             switches to another one";
        let advice = self.way_back().unwrap_or_else(|| elsewhere.to_owned());
        Err(failure.with_code(Code::Standby).advise(advice))
    }

    fn maintenance(
        &self,
        server: Option<String>,
        action: Action,
        accepted: Vec<String>,
        timeout_ms: Option<u64>,
        by: &Operator,
    ) -> Result<Maintenance, Failure> {
        let view = self.view();
        let (route, _) = view
            .active()
            .map_err(|failure| failure.with_code(Code::TryAgain))?;
        for active in view
            .servers()
            .iter()
            .filter(|it| it.serving && !accepted.is_empty())
        {
            check_accepts(&active.name, &active.features)?;
        }
        let request = cluster::maintenance::Request {
            server: server.unwrap_or_else(|| view.name.clone()),
            action,
            accepted,
            timeout_ms,
            by: by.clone(),
        };
        let answer: Result<Maintenance, Failure> = route.ask(
            cluster::request::Topic::Maintenance,
            &request,
            Duration::from_secs(30),
        )?;
        let mut answer = answer?;
        // This standby's list of servers lags by up to a second. Report `Ready` only once that list agrees, so that a later
        // `server list` does not contradict this answer.
        let mut listed = view.servers().into_iter();
        if answer.state == MaintenanceState::Ready
            && listed.any(|it| {
                it.name == answer.server && it.maintenance == Some(MaintenanceState::Preparing)
            })
        {
            answer.state = MaintenanceState::Preparing;
        }
        Ok(answer)
    }

    fn leave(&self) -> Result<(), Failure> {
        if self.links.is_in_pool() {
            leave_local_disks(&self.state, &self.links, &self.probes)?;
            self.https.forget();
            self.order("it has left its pool");
            return Ok(());
        }
        let told = self.view().ask(Ask::Leave);
        if let Err(failure) = told {
            tracing::warn!(%failure, "the active server could not be notified, and lists this server until it is");
        }
        DeviceList::load(&self.state)?
            .clear()
            .map_err(|error| disks::device_list::unwritten(&error))?;
        Membership::load(&self.state)?.set(None)?;
        self.https.forget();
        self.order("it is no longer a standby");
        Ok(())
    }

    fn order(&self, reason: &str) {
        daemon_process::restart::announce(false);
        // Sending fails only if the daemon is already stopping.
        let _ = self.orders.lock().send(Order::StartAgain {
            reason: reason.to_owned(),
            heir: 0,
        });
    }
}

impl Handler for StandbyHandler {
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        if let (Request::MachineList(_), Some(votes)) = (&request, self.votes_while_unserved()) {
            return Ok(unserved::computers(&self.links, &self.probes, &votes).into_answer());
        }
        if let Request::DeviceOnline(online) = &request
            && let Some(path) = &online.path
            && self.votes_while_unserved().is_some()
        {
            let device = self
                .devices
                .offer(&self.view().name, &online.name, path.clone())?;
            return Ok(device.into_answer());
        }
        let answer = request
            .clone()
            .dispatch_on_standby(self, Call { operator, sink });
        answer.unwrap_or_else(|| {
            self.wait_for_successor();
            self.pass_on(request, operator, sink)
        })
    }
}

handles_credentials!(StandbyHandler);

api::handles! { StandbyHandler (self, operator, sink):
    Support {} => Err(crate::support::not_passed_on()),
    Status {} => Ok(self.status()),
    Health {} => Ok(self.health_of_pool()),
    Metrics { format, .. } => self.metrics(format),
    HeadList {} => Ok(self.servers()),
    HeadSwitch { server } => self.view().ask(Ask::Switch(server)),
    MaintenanceShow { server, accept_pause } => self.maintenance(server, Action::Show, names_in(accept_pause.as_deref()), None, operator),
    MaintenanceBegin { server, accept_pause, timeout_ms } => self.maintenance(server, Action::Begin, accept_pause, timeout_ms, operator),
    MaintenanceCancel { server } => self.maintenance(server, Action::Cancel, Vec::new(), None, operator),
    HeadTakeOver { dead } => {
        if let Some(votes) = self.votes_while_unserved() {
            unserved::check_take_over(&self.links, &self.probes, &votes)?;
        }
        self.view.lock().call_dead(&dead)?;
        for server in dead {
            let by = operator.clone();
            let event = ServerEvent::ServerDeclaredDead { server, by };
            self.log.record(Event::Server(event));
        }
        Ok(self.servers())
    },
    PoolJoin { paths, secret_file } => {
        if self.links.is_in_pool() {
            return Err(Failure::refused("this server belongs to a pool that is made of local disks, and finds its devices automatically"));
        }
        self.devices
            .list(&self.state, paths, secret_file.as_deref())?;
        self.order("its list of devices has changed");
        Ok(self.servers())
    },
    MachineAddress(command) => self.name_address(command),
    ServerRecover(request) => self.recover(request, operator),
    PoolLeave {} => self.leave(),
    Events(request) => stream_events(&self.log, request, sink),
}
