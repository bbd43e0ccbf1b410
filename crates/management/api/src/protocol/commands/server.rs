//! Commands on servers and pool addresses.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use fencing::Method;

use crate::model::{self};
use crate::protocol::command::{CertificateRole, commands};

commands! { $
    /// Makes this daemon a standby for the pool on these devices. The daemon must have no pool.
    PoolJoin {
        /// The absolute paths of the pool's devices.
        paths: Vec<PathBuf>,
        /// The secret for network disks, as for `device-add`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secret_file: Option<PathBuf>,
    } -> Vec<model::ServerStatus>,
    role: Local("servers and addresses can be configured"), runs_on: AnyServer;

    /// Creates an invitation with which one other computer can join the pool with its local disks.
    HeadInvite {
        /// The invited computer becomes a witness.
        #[serde(default)]
        witness: bool,
        /// How long the invitation is valid, in seconds: at most one day.
        valid_seconds: u64,
        /// Do not encrypt the data between the servers. This can be chosen only for the first invitation.
        #[serde(default)]
        unencrypted: bool,
        /// The name of a server that was reinstalled. The one that joins takes its place, and keeps the data on its disks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<String>,
    } -> model::Invitation,
    route: POST "/invitations", role: Admin, runs_on: Serving;

    /// Joins the pool of the server that created an invitation. The daemon must have no pool. The reply lists the servers and
    /// the witness.
    PoolAccept {
        /// The invitation.
        invitation: String,
    } -> Vec<model::Computer>,
    route: POST "/pool/accept", role: Admin, runs_on: Serving;

    /// Lists the servers and the witness of a pool that is made of local disks, by name.
    MachineList {} -> Vec<model::Computer>,
    route: GET "/machines", role: Read, runs_on: Serving;

    /// Tells this server or witness where another one is now. It works while no server is active.
    MachineAddress {
        /// The name of the other server, or of the witness.
        #[serde(rename = "machine")]
        computer: String,
        /// Where it listens.
        links: Vec<SocketAddr>,
    } -> (),
    role: Local("the addresses of servers can be changed"), runs_on: AnyServer;

    /// Makes this server the only one of its pool, because the others are lost. The daemon restarts to do that.
    ServerRecover {
        /// All other servers, and the witness. The operator confirms that they stay off.
        lost: Vec<String>,
        /// The server's disks. They are needed only if the daemon has no pool, because the server was reinstalled.
        #[serde(default)]
        paths: Vec<PathBuf>,
        /// Keep the snapshots even if nothing proves that this server has the latest list of them.
        #[serde(default)]
        keep_snapshots: bool,
        /// Continue with copies that are known to have missed writes.
        #[serde(default)]
        accept_older_data: bool,
        /// Only report what would be done.
        #[serde(default)]
        dry_run: bool,
    } -> model::ServerRecovery,
    role: Local("a pool can be recovered"), runs_on: AnyServer;

    /// Gives each volume that is on one server a copy on another. The reply lists the jobs, which continue in the background.
    PoolProtect {
        /// The rate limit of each job in bytes per second.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rate_bytes_per_second: Option<u64>,
    } -> Vec<model::Job>,
    route: POST "/pool/protect", role: Operate, runs_on: Serving;

    /// Stops sharing the pool.
    PoolLeave {} -> (),
    route: POST "/pool/leave", role: Admin, runs_on: AnyServer;

    /// Adds an address that moves with the pool from server to server. The reply has the new address.
    PoolAddressAdd {
        /// The address.
        address: IpAddr,
        /// The prefix length of its network. By default it is the same as on this server.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefix: Option<u8>,
        /// The network interface. The default is the interface that is in the address's network.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        interface: Option<String>,
        /// The TCP port that initiators connect to.
        tcp_port: u16,
        /// Relative target port identifier; by default a free one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        target_port: Option<u16>,
        /// Also serve NVMe/TCP, at this TCP port. This can be added to an address that the pool has already.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        nvme_port: Option<u16>,
        /// Add the address even if another computer on the network responds to it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    } -> Vec<model::PoolAddress>,
    route: POST "/pool/addresses", role: Admin, runs_on: Serving;

    /// Lists the addresses of the pool.
    PoolAddressList {} -> Vec<model::PoolAddress>,
    route: GET "/pool/addresses", role: Read, runs_on: Serving;

    /// Removes an address from the pool. The reply has the removed address.
    PoolAddressRemove {
        /// The address.
        address: IpAddr,
    } -> Vec<model::PoolAddress>,
    route: DELETE "/pool/addresses/{address}", role: Admin, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Lists the servers that share the pool, by name.
    HeadList {} -> Vec<model::ServerStatus>,
    route: GET "/heads", role: Read, runs_on: ThisServer, rules: {
        // A fence agent learns from it which of its addresses belong to one pool.
        fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
            Some((CertificateRole::Fence, None))
        }
    };

    /// Makes another server serve the pool. The reply shows the servers before the switch.
    HeadSwitch {
        /// Its name.
        #[serde(rename = "head")]
        server: String,
    } -> Vec<model::ServerStatus>,
    route: POST "/heads/{head}/switch", role: Operate, runs_on: AnyServer, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Tells whether a server or the witness can be stopped now, and how far its maintenance has come.
    MaintenanceShow {
        /// Its name. The default is the server that is asked.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        server: Option<String>,
        /// The volumes and guests that may pause, separated by commas. The default is what its maintenance has accepted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        accept_pause: Option<String>,
    } -> model::Maintenance,
    route: GET "/maintenance", role: Read, runs_on: AnyServer;

    /// Prepares a server or the witness for a reboot. The reply comes at once; ask again until the state is `ready` and `safe` is
    /// true. It is refused with `try-again` while another one is in maintenance.
    MaintenanceBegin {
        /// Its name. The default is the server that is asked.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        server: Option<String>,
        /// The volumes and guests that may pause while it is away. They replace those of an earlier request.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        accept_pause: Vec<String>,
        /// The server begins no handover after so many milliseconds, and ends its maintenance a minute later.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        timeout_ms: Option<u64>,
    } -> model::Maintenance,
    route: POST "/maintenance", role: Operate, runs_on: AnyServer;

    /// Ends a maintenance without a restart. The pool stays with the server that is active.
    MaintenanceCancel {
        /// The name of the server or of the witness. The default is the server that is asked.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        server: Option<String>,
    } -> model::Maintenance,
    route: DELETE "/maintenance", role: Operate, runs_on: AnyServer;

    /// Removes a server that is permanently gone, or a server or witness of a pool that is made of local disks.
    HeadRemove {
        /// Its name.
        #[serde(rename = "head")]
        server: String,
        /// The operator confirms that the server is powered off, so it is not fenced.
        #[serde(default)]
        dead: bool,
    } -> Vec<model::ServerStatus>,
    route: DELETE "/heads/{head}", role: Admin, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            true
        }
    };

    /// Sets how a server is fenced before another one takes over.
    HeadFenceBy {
        /// Its name.
        #[serde(rename = "head")]
        server: String,
        /// The fence methods, tried in this order: `reservation` (or `ceph`) and `stonith:`.
        #[schemars(with = "Vec<String>")]
        #[serde(deserialize_with = "crate::fence_method::methods")]
        methods: Vec<Method>,
    } -> Vec<model::ServerStatus>,
    role: Local("the fencing of servers can be configured"), runs_on: Serving;

    /// Makes this standby take over when no fence can prove that the other servers are off.
    HeadTakeOver {
        /// The servers that the operator confirms are powered off.
        dead: Vec<String>,
    } -> Vec<model::ServerStatus>,
    route: POST "/pool/take-over", role: Admin, runs_on: AnyServer;
}
