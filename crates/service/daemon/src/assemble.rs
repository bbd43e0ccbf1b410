//! Builds the parts that serve an open pool. The order matters: no initiator is admitted before the fences and keys are in force.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::failure::Failure;
use cluster::active::Start;
use cluster::addresses::Addresses;
use cluster::listen::{self, Listening};
use cluster::notice::KnownServer;
use cluster::record::Record;
use cluster::target_ports::TargetPorts;
use daemon_process::restart;
use daemon_process::signals::Order;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use portals::{PortalInfo, Service, ServiceConfig, open_files};
use volume_manager::Pool;
use volume_manager::pool::servers;

use crate::operations::Operations;
use crate::target_name;
use crate::this_server::{PoolFiles, ThisServer};
use crate::units::Units;

/// The parts that serve a pool, before any initiator or operator can reach them.
pub struct Assembled {
    /// The command handlers, which hold all the other parts.
    pub operations: Arc<Operations>,
    /// The portals. Their sockets are bound, but they serve no connection yet.
    pub listening: Arc<Listening>,
}

/// Builds the parts that serve `pool`. `before` is the previous active server. `inherited` are the portal sockets that this
/// server opened as a standby. `orders` is the channel that stops or restarts the daemon.
pub fn all(
    this_server: &ThisServer,
    files: PoolFiles,
    pool: Arc<Pool<Disk>>,
    (before, inherited): (Option<KnownServer>, portals::forwarder::Listeners),
    orders: mpsc::Sender<Order>,
) -> Result<Assembled, Failure> {
    let (args, control) = (this_server.args, this_server.control());
    this_server.threads.start_heartbeat(&pool);

    let (target_name, record) = {
        let (pool, given, log) = (
            Arc::clone(&pool),
            args.target_name.clone(),
            this_server.log.clone(),
        );
        let is_shared = files.membership.pool.is_some();
        on_reactor(control, move || async move {
            if let Some(bytes) = portals::usable_memory_bytes() {
                volume_manager::pool::block_checksums::set_server_memory(&pool, bytes).await;
            }
            let given = target_name::without_comment(&pool, given, is_shared).await?;
            let name = target_name::choose(&pool, given, &log).await;
            let record = match Record::load(&pool).await {
                Ok(record) => record,
                Err(error) if is_shared => return Err(error.into()),
                // A single server can still serve the volumes at its own portals, without the pool addresses that the record
                // lists. The unreadable record is never overwritten, and health reports it.
                Err(error) => {
                    tracing::error!(%error, "the pool is served without its addresses");
                    Record::default()
                }
            };
            Ok::<_, Failure>((name, record))
        })??
    };
    let listening = Arc::new(Listening::new(
        control.clone(),
        this_server.data.reactors(),
        inherited,
        this_server.is_shared,
    ));
    let (portals, ports) = bind_portals(this_server, &pool, &listening, &record)?;
    let lacks_portals = portals.is_empty()
        && !listen::own_portals(&args.portals, &listen::of_pool(&record.addresses)).is_empty();
    if restart::follows_import() {
        *listening.changing() = record.addresses.iter().map(|it| it.address).collect();
    }
    let features_of = Arc::clone(&pool);
    let nvme = portals::NvmeConfig {
        portals: listening.bind_own_nvme(
            &args.nvme,
            &record.addresses,
            (&this_server.name, &ports),
        )?,
        // Offer an NVMe host one I/O queue for each data reactor, because more queues would only share reactors. Offer at least
        // 8, so that a small host still gets a queue for each of its processors.
        queues_max: u16::try_from(this_server.data.handles().len())
            .unwrap_or(u16::MAX)
            .clamp(8, 64),
        keep_alive_max_ms: args.nvme_keep_alive_max * 1000,
        is_understood: Box::new(move || features_of.may_write(volume_manager::Feature::Nvme)),
    };
    listening.close_inherited();
    let addresses = Addresses::new(servers::lease(&pool)).map_err(|error| {
        Failure::failed(format!(
            "cannot start a thread for the pool addresses: {error}"
        ))
    })?;
    let units = Units::serve(this_server, &pool, &target_name, &portals)?;
    let of_guests = Arc::clone(&pool);
    let service = Service::new(ServiceConfig {
        target: Arc::clone(&units.target),
        portals,
        advertised: args.advertise.clone(),
        chap: this_server.credentials.chap(),
        no_chap_from: args.no_chap_from.clone(),
        ping_interval: (args.nop_interval > 0)
            .then(|| Duration::from_secs(u64::from(args.nop_interval))),
        ping_timeout: Duration::from_secs(u64::from(args.nop_timeout)),
        open_files_max: open_files::raise(),
        sessions_max: open_files::for_sessions(open_files::raise()),
        observer: Arc::clone(&units.audit) as Arc<_>,
        lease: servers::lease(&pool),
        has_pool: Box::new(move || of_guests.exists()),
        nvme,
    });

    // Start the fence domains before any portal serves. That resumes unfinished fences, and makes the portals refuse the logins
    // of members that are fenced with the method `fabric`.
    let (starting, served) = (Arc::clone(&units.domains), Arc::clone(&service));
    on_reactor(control, move || async move {
        starting.start(&served).await;
    })?;

    let start = Start {
        name: this_server.name.clone(),
        initiator: this_server.initiator(),
        membership: files.membership,
        orders,
        before,
        options: this_server.options.clone(),
        record,
        addresses,
        listening: Arc::clone(&listening),
    };
    let operations = Operations::new(
        this_server,
        pool,
        units,
        service,
        &target_name,
        start,
        files.devices.into(),
    )?;
    if lacks_portals {
        operations.health.without_portals();
    }
    operations
        .service
        .answer_servers(Arc::clone(&operations.members) as Arc<_>);
    let service = Arc::clone(&operations.service);
    this_server
        .credentials
        .observe_chap(move |chap| service.set_chap(chap));
    operations.servers.read_credentials()?;
    operations.devices.note_locked()?;
    operations.members.start()?;
    operations
        .devices
        .begin_counters(operations.servers.is_shared());
    // The revoked certificates must be loaded before the agent port opens.
    operations.access.follow_certificates()?;
    Ok(Assembled {
        operations,
        listening,
    })
}

/// Binds the iSCSI portals that the command line names. Each portal gets the target port number that the pool remembers for its
/// address.
fn bind_portals(
    this_server: &ThisServer,
    pool: &Arc<Pool<Disk>>,
    listening: &Listening,
    record: &Record,
) -> Result<(Vec<PortalInfo>, TargetPorts), Failure> {
    let (server, of_pool) = (&this_server.name, listen::of_pool(&record.addresses));
    let asked = Arc::clone(pool);
    let (stored, has_pool) = on_reactor(this_server.control(), move || async move {
        (
            TargetPorts::load(&asked).await,
            asked.uuid().await.is_some(),
        )
    })?;
    let stored = match stored {
        Ok(stored) => stored,
        Err(failure) => {
            tracing::error!(%failure, "the iSCSI portals of this server stay closed");
            return Ok(Default::default());
        }
    };
    let mut ports = stored.clone();
    // Whether this server may have served the pool before. Only then can the portals in its event log tell which target ports it
    // used; a server that has only ever been a standby has no such portals.
    let has_served = || {
        let mut kinds = ["head-serves", "head-joined", "machine-joined"].into_iter();
        stored == TargetPorts::default()
            || kinds.any(|it| event_log::has_kind(this_server.state, it))
    };
    if has_pool && !ports.knows(server) && has_served() {
        // An older version served here, and numbered the target ports by the order of its portals. Take that order from the event
        // log, not from the command line: the operator may have changed the portals during the upgrade.
        ports.learn_positions(
            server,
            &event_log::last_portals(this_server.state),
            &of_pool,
        );
    }
    let own = listen::own_portals(&this_server.args.portals, &of_pool);
    let numbered = ports.number(server, &own, &of_pool).into_iter();
    let portals: Vec<PortalInfo> = numbered
        .map(|(address, target_port)| listening.bind_own(address, target_port))
        .collect::<Result<_, _>>()?;
    let bound: Vec<_> = portals
        .iter()
        .map(|it| (it.address, it.target_port))
        .collect();
    ports.note(server, &bound);
    if ports != stored {
        let (pool, ports) = (Arc::clone(pool), ports.clone());
        let kept = on_reactor(this_server.control(), move || async move {
            ports.keep(&pool).await
        })?;
        if let Err(error) = kept {
            tracing::warn!(error, "the target ports are stored later");
        }
    }
    Ok((portals, ports))
}
