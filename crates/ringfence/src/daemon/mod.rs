//! The daemon: brings the pool up, serves its volumes, answers the control socket, and stops in order.

mod alerts;
mod api;
mod audit;
mod available;
mod certificates;
mod chap;
mod device_list;
mod domains;
mod endings;
mod fencers;
mod front;
mod heads_record;
mod identity;
mod keeper;
mod last_run;
mod listen;
mod locks;
mod logging;
mod new_file;
mod notify;
mod open_files;
mod opener;
mod operations;
mod patience;
mod place;
mod pool;
mod rates;
pub mod recovery;
mod refusals;
mod reload;
mod repeats;
mod runtime;
mod secret;
mod serving;
mod signals;
mod standby;
mod standby_door;
mod state_dir;
mod target_name;
mod witness;

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use logical_unit::{Target, TargetConfig};
use reactor::{BackendChoice, Handle};
use serde_json::json;
use volume_manager::Pool;

use crate::alert::Alerts;
use crate::cli::output::Output;
use crate::cli::serve::{IoEngine, ServeArgs};
use crate::control::server::{Handler, Server};
use crate::disk::Disk;
use crate::events::writer::{EventLog, Limits};
use crate::events::{self, Event, HeadEvent};
use crate::failure::Failure;
use crate::heads::addresses::Addresses;
use crate::heads::{self, Membership, again};
use crate::network::client::RemoteClient;
use crate::network::server::Server as ApiServer;
use crate::portals::{PortalInfo, Service, ServiceConfig};
use crate::token::Tokens;
use audit::Audit;
use certificates::Certificates;
use device_list::DeviceList;
use domains::Domains;
use endings::Endings;
use front::Front;
use listen::Listening;
use opener::Opener;
use operations::{Heads, Operations, Watch};
use serving::Serving;
use signals::Order;
use standby::{Standby, Turn};
use standby_door::StandbyDoor;

pub use audit::{isid_text, key_text, type_name};

/// Runs `make`'s future on a reactor and waits for its result. Not to be called on a reactor.
fn on_reactor<M, F>(reactor: &Handle, make: M) -> Result<F::Output, Failure>
where
    M: FnOnce() -> F + Send + 'static,
    F: Future + 'static,
    F::Output: Send + 'static,
{
    reactor
        .spawn(make)
        .wait()
        .map_err(|error| Failure::failed(format!("the operation did not finish: {error}")))
}

/// Serves the pool of the state directory `state` until a signal ends it.
pub fn run(state: &Path, args: ServeArgs, output: Output) -> Result<(), Failure> {
    logging::start();
    if args.exit_with_parent {
        exit_with_parent()?;
    }
    let mut signals = signals::Inbox::open()
        .map_err(|error| Failure::failed(format!("signals cannot be handled: {error}")))?;
    let chap = args.chap_file.as_deref().map(chap::load).transpose()?;
    state_dir::prepare(state)?;
    let _lock = state_dir::StateLock::take(state)?;
    let (log, log_thread) = EventLog::start(state, Limits::default()).map_err(|error| {
        Failure::failed(format!(
            "the event log in {} cannot be opened: {error}",
            state.display()
        ))
    })?;
    let result = serve(state, &args, chap, output, &log, &mut signals);
    if let Err(failure) = &result {
        let event = Event::DaemonStopped {
            reason: failure.to_string(),
        };
        // A start that is tried until the disks are there must not push the audit trail out of the log.
        if events::last(state).as_ref() != Some(&event) {
            log.record(event);
        }
    }
    log_thread.stop();
    let ended = result?;
    // Who follows the events hears of the end.
    ended.server.settle(Duration::from_secs(1));
    match ended.again {
        Some(reason) => again::start_again(&reason),
        None => Ok(()),
    }
}

/// How serving ended.
struct Ended {
    /// The control server, which is closed, but may have answers under way.
    server: Server,
    /// The daemon is to start anew; why.
    again: Option<String>,
}

/// Serves until an order ends it.
fn serve(
    state: &Path,
    args: &ServeArgs,
    chap: Option<iscsi::target::ChapConfig>,
    output: Output,
    log: &EventLog,
    signals: &mut signals::Inbox,
) -> Result<Ended, Failure> {
    // What is wrong with the files is said before anything is served.
    let identity = args.identity();
    let remote = identity.as_ref().map(RemoteClient::new).transpose()?;
    let (data, control) = start_reactors(args)?;
    // Both runtimes have at least one reactor.
    let control_handle = control.handles()[0].clone();
    let mut devices = DeviceList::load(state)?;
    let server = identity::server(state)?;
    let opener = Arc::new(Opener::new(data.reactors(), &server));
    let membership = Membership::load(state)?;
    let name = args.head.clone().unwrap_or_else(|| server.machine.clone());
    let alerts = Alerts::start(state)?;
    let tokens = Arc::new(Tokens::load(state)?);
    let options = heads::Options {
        chap_file: args.chap_file.clone(),
        authority: args.tls_ca.clone(),
        target_name: args.target_name.clone(),
        api: args.api.is_some(),
    };
    let (pool, stood_by) = match membership.pool {
        None => {
            let pool = pool::open_pool(&mut devices, &control_handle, log, &server, &opener)?;
            (pool, None)
        }
        Some(shared) => {
            let standby = Standby::new(
                (name.clone(), options.clone()),
                (&membership, shared),
                &devices,
                server.clone(),
                control_handle.clone(),
                Arc::clone(&opener),
                (Arc::clone(&alerts), log.clone()),
            );
            let door = StandbyDoor {
                state: state.to_owned(),
                view: standby.view(),
                orders: parking_lot::Mutex::new(signals.sender()),
                log: log.clone(),
                alerts: Arc::clone(&alerts),
            };
            let door = Arc::new(door);
            let front = Front::open(state, &args.http, identity.as_ref(), &tokens, door)?;
            stands_by(state, &name, output, log)?;
            match standby.wait(signals)? {
                Turn::Serves(pool, before) => (pool, Some((front, before))),
                Turn::Ends(order) => {
                    let server = front.close();
                    data.shutdown();
                    control.shutdown();
                    let again = match order {
                        Order::StartAgain { reason, .. } => Some(reason),
                        Order::Stop(_) | Order::Reload => None,
                    };
                    return Ok(Ended { server, again });
                }
            }
        }
    };
    let (standby_front, before) =
        stood_by.map_or((None, None), |(front, before)| (Some(front), before));
    let served = Arc::clone(&pool);
    drop(control_handle.spawn(move || async move { served.show_life().await }));

    let target_name = {
        let (pool, given, log) = (Arc::clone(&pool), args.target_name.clone(), log.clone());
        on_reactor(&control_handle, move || async move {
            target_name::choose(&pool, given, &log).await
        })?
    };
    let record = {
        let pool = Arc::clone(&pool);
        on_reactor(&control_handle, move || async move {
            heads_record::Record::load(&pool).await
        })?
    };
    let listening = Arc::new(Listening::new(control_handle.clone(), data.reactors()));
    let of_pool: Vec<_> = record
        .addresses
        .iter()
        .map(|address| (address.portal(), address.target_port))
        .collect();
    let portals = listen::numbered(&args.portals, &of_pool)
        .into_iter()
        .map(|(address, target_port)| listening.bind(address, target_port))
        .collect::<Result<Vec<PortalInfo>, Failure>>()?;
    let addresses = Addresses::new(pool.lease())
        .map_err(|error| Failure::failed(format!("no thread for the addresses: {error}")))?;
    let audit = Arc::new(Audit::new(log.clone()));
    let target = Target::new(
        TargetConfig {
            name: target_name.clone(),
            ports: portals.iter().map(|portal| portal.target_port).collect(),
            sanitize_bytes_per_second: args.sanitize_rate,
        },
        Arc::new(runtime::Reactors),
        Arc::clone(&audit) as Arc<dyn logical_unit::EventSink>,
    );
    let endings = Arc::new(Endings::default());
    pool.set_events(keeper::KeeperEvents {
        audit: Arc::clone(&audit),
        endings: Arc::clone(&endings),
    });
    let domains = Domains::new(
        control_handle.clone(),
        Arc::clone(&pool),
        Arc::clone(&target),
        Arc::clone(&audit),
        remote.clone(),
    );
    let loading = Arc::clone(&domains);
    on_reactor(&control_handle, move || async move { loading.load().await })??;
    let serving = Serving::new(
        control_handle.clone(),
        Arc::clone(&pool),
        Arc::clone(&target),
        Arc::clone(&domains),
        Arc::clone(&audit),
    );
    serving.serve_all()?;
    // It works beside the operators' requests and ends with the reactor.
    let kept = Arc::clone(&pool);
    drop(control_handle.spawn(move || async move { kept.keep().await }));
    let service = Service::new(ServiceConfig {
        target: Arc::clone(&target),
        portals,
        chap,
        ping_interval: (args.nop_interval > 0)
            .then(|| Duration::from_secs(u64::from(args.nop_interval))),
        ping_timeout: Duration::from_secs(u64::from(args.nop_timeout)),
        open_files_max: open_files::raise(),
        observer: Arc::clone(&audit) as Arc<dyn crate::portals::SessionObserver>,
        lease: pool.lease(),
    });

    // Fences that were under way go on, and logins that must be refused are, before any portal serves.
    let (starting, served) = (Arc::clone(&domains), Arc::clone(&service));
    on_reactor(&control_handle, move || async move {
        starting.start(&served).await;
    })?;

    let certificates = Arc::new(Certificates::new(log.clone()));
    if let Some(identity) = &identity {
        certificates.use_own(identity)?;
    }
    let operations = Arc::new(Operations {
        state: state.to_owned(),
        target_name: target_name.clone(),
        is_named: args.target_name.is_some(),
        io: match control_handle.backend() {
            reactor::Backend::IoUring => "io_uring".to_owned(),
            reactor::Backend::Epoll => "epoll".to_owned(),
        },
        reactors: data.handles().len(),
        control: control_handle.clone(),
        devices: devices.into(),
        opener,
        alerts,
        tokens: Arc::clone(&tokens),
        pool: Arc::clone(&pool),
        target,
        serving,
        service: Arc::clone(&service),
        audit,
        endings,
        domains,
        certificates: Arc::clone(&certificates),
        heads: Heads::new(
            name,
            membership,
            signals.sender(),
            before,
            options,
            (record, addresses, Arc::clone(&listening)),
        )?,
        watch: Watch::new(state),
        chores: Default::default(),
        turns: Default::default(),
        noted: Default::default(),
    });
    service.answer_heads(Arc::clone(&operations) as Arc<_>);
    operations.begin_with_heads()?;
    // Who is refused is known before anybody may ask.
    operations.follow_certificates()?;
    let chores = operations
        .start_chores()
        .map_err(|error| Failure::failed(format!("no thread for the chores: {error}")))?;
    let is_announced = standby_front.is_some();
    let handler: Arc<dyn Handler> = Arc::clone(&operations) as Arc<_>;
    let front = match standby_front {
        Some(front) => {
            front.hand_to(handler);
            front
        }
        None => Front::open(state, &args.http, identity.as_ref(), &tokens, handler)?,
    };
    if let Some(failure) = &front.without_http {
        operations.without_http(failure);
    }
    let api = match (args.api, &identity) {
        (Some(address), Some(identity)) => {
            let handler = Arc::clone(&operations) as Arc<_>;
            let guard = Arc::clone(&certificates) as Arc<_>;
            Some(ApiServer::start(
                address,
                identity,
                handler,
                api::permits,
                guard,
            )?)
        }
        _ => None,
    };
    let (mark, after_crash) =
        last_run::Mark::set(state, pool::boot_id()?).map_err(|error| unmarked(state, &error))?;
    if let Some(crash) = after_crash {
        tracing::warn!("started {crash}");
        operations.started_after(crash);
    }
    listening.serve(service.clone());
    let portals = service.portals();
    log.record(Event::DaemonStarted {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        portals: portals
            .iter()
            .map(|portal| portal.address.to_string())
            .collect(),
        after_crash,
    });
    if !is_announced && again::why().is_none() {
        let addresses = front.http.as_ref();
        let addresses = addresses.map_or(&[][..], |http| http.addresses());
        announce(output, &target_name, &portals, api.as_ref(), addresses)?;
    }
    notify::notify("READY=1");

    let files = reload::Files {
        chap: args.chap_file.as_deref(),
        identity: identity.as_ref(),
        service: &service,
        api: api.as_ref(),
        http: front.http.as_ref(),
        certificates: &certificates,
        remote: remote.as_ref(),
        log,
    };
    let (reason, again, heir) = loop {
        match signals.next() {
            Order::Stop(signal) => break (signal.to_owned(), false, operations.heir()),
            Order::StartAgain { reason, heir } => break (reason, true, heir),
            Order::Reload => files.read_again(),
        }
    };
    tracing::info!(reason, "stopping");
    pool.leave_to(heir);
    notify::notify("STOPPING=1");
    let server = front.close();
    if let Some(api) = &api {
        api.close();
    }
    // Another head goes on: nobody has to log out first.
    let grace = match operations.is_shared() {
        true => Duration::ZERO,
        false => Duration::from_secs(u64::from(args.shutdown_timeout)),
    };
    on_reactor(&control_handle, move || async move {
        service.shutdown(grace).await
    })?;
    operations.give_up_addresses();
    operations.stop_chores();
    // A thread of ours that panicked has said so itself.
    let _ = chores.join();
    close(&control_handle, pool)?;
    log.record(Event::DaemonStopped {
        reason: reason.clone(),
    });
    mark.remove().map_err(|error| unmarked(state, &error))?;
    data.shutdown();
    control.shutdown();
    Ok(Ended {
        server,
        again: again.then_some(reason),
    })
}

/// Says that this head stands by.
fn stands_by(state: &Path, head: &str, output: Output, log: &EventLog) -> Result<(), Failure> {
    notify::notify("READY=1");
    let Some(reason) = again::why() else {
        output.line(&json!({ "standby": head }), || format!("{head} stands by"))?;
        return output.line(&json!({ "ready": true }), || "ready".to_owned());
    };
    // It gave the pool up by itself, which is no crash.
    last_run::forget(state).map_err(|error| unmarked(state, &error))?;
    log.record(Event::Head(HeadEvent::HeadStandsBy {
        head: head.to_owned(),
        reason,
    }));
    Ok(())
}

fn unmarked(state: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!(
        "the state directory {} cannot be written: {error}",
        state.display()
    ))
}

/// Asks the kernel for SIGKILL when the parent ends: a daemon of a test or demo that hangs must not stay behind.
fn exit_with_parent() -> Result<(), Failure> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| Failure::failed(format!("the parent cannot be watched: {error}")))
}

/// How long a data reactor that has run out of work looks for more before it sleeps, while its waits are about that short:
/// longer than the next command of a client of depth 1 takes to come, and than a CPU takes to be woken.
const SPIN: Duration = Duration::from_micros(50);

fn start_reactors(args: &ServeArgs) -> Result<(reactor::Runtime, reactor::Runtime), Failure> {
    let backend = match args.io {
        IoEngine::Auto => BackendChoice::Auto,
        IoEngine::IoUring => BackendChoice::IoUring,
        IoEngine::Epoll => BackendChoice::Epoll,
    };
    let mut config = reactor::Config {
        backend,
        spin: SPIN,
        ..reactor::Config::default()
    };
    if let Some(reactors) = args.reactors {
        config.reactors = usize::from(reactors);
    }
    let control = reactor::Config {
        reactors: 1,
        name: "control-reactor".to_owned(),
        spin: Duration::ZERO,
        ..config.clone()
    };
    let start = |config: &reactor::Config| {
        reactor::Runtime::start(config).map_err(|error| {
            let failure = Failure::failed(format!("the reactors cannot be started: {error}"));
            match args.io {
                IoEngine::IoUring => failure.advise(
                    "this kernel or container forbids io_uring (see sysctl kernel.io_uring_disabled); use --io auto or --io epoll",
                ),
                _ => failure,
            }
        })
    };
    Ok((start(&config)?, start(&control)?))
}

fn announce(
    output: Output,
    target_name: &str,
    portals: &[PortalInfo],
    api: Option<&ApiServer>,
    http: &[SocketAddr],
) -> Result<(), Failure> {
    for portal in portals {
        let object = json!({
            "portal": portal.address.to_string(),
            "target_port": portal.target_port,
            "target_name": target_name,
        });
        output.line(&object, || {
            format!(
                "portal {} target-port {} {target_name}",
                portal.address, portal.target_port
            )
        })?;
    }
    if let Some(api) = api {
        let address = api.address();
        output.line(&json!({ "api": address }), || format!("api {address}"))?;
    }
    for address in http {
        output.line(&json!({ "http": address }), || format!("http {address}"))?;
    }
    output.line(&json!({ "ready": true }), || "ready".to_owned())
}

/// How long the devices may take for the last flushes.
const CLOSE_PATIENCE: Duration = Duration::from_secs(60);
/// How long they may take to say that nobody serves them any more.
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);

/// Makes everything durable and says on the devices that it was a clean stop.
fn close(control: &Handle, pool: Arc<Pool<Disk>>) -> Result<(), Failure> {
    let closed = on_reactor(control, move || async move {
        let closed = reactor::timeout(CLOSE_PATIENCE, pool.close()).await;
        if let Ok(Ok(())) = closed {
            // Without it others wait until the mark stands still.
            let _ = reactor::timeout(LEAVE_PATIENCE, pool.leave()).await;
        }
        closed
    })?;
    match closed {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Failure::failed(format!("not all was flushed: {error}"))),
        Err(_) => Err(Failure::failed(format!(
            "a device did not answer for {} s, and not all was flushed",
            CLOSE_PATIENCE.as_secs()
        ))),
    }
}
