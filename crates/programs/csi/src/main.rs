//! `ringfence-csi`: the storage driver for Kubernetes. The controller is a client of the HTTP API, and keeps no state. The node
//! uses the host's open-iscsi, or the kernel's NVMe/TCP.

mod address;
mod attributes;
mod authority;
mod busy;
mod controller;
mod grpc;
mod identity;
mod messages;
mod monitoring;
mod node;
mod node_id;
mod usage;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::grpc::Routes;

/// The storage driver of ringfence for Kubernetes. See docs/operators/kubernetes.md
#[derive(Parser)]
#[command(name = "ringfence-csi", version)]
struct Arguments {
    #[command(subcommand)]
    role: DriverRole,
}

#[derive(Subcommand)]
enum DriverRole {
    /// Create, attach and snapshot volumes, through the daemon's API
    Controller {
        #[command(flatten)]
        socket: Socket,
        #[command(flatten)]
        pools: controller::Options,
    },
    /// Log in to volumes and mount them on this node
    Node {
        #[command(flatten)]
        socket: Socket,
        /// Where the node's root directory is mounted in this container. All other paths and all programs are the node's
        #[arg(long, value_name = "DIR", conflicts_with = "initiator_root")]
        host_root: Option<PathBuf>,
        /// Register with kubelet through this socket, in its directory plugins_registry
        #[arg(long, value_name = "SOCKET")]
        registration: Option<PathBuf>,
        #[command(flatten)]
        options: node::Options,
    },
    /// Run a program in another root directory
    #[command(hide = true)]
    InRoot {
        root: PathBuf,
        program: OsString,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

#[derive(Args)]
struct Socket {
    /// The Unix socket to listen at. The node keeps its records in the same directory
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT", value_parser = socket_path)]
    endpoint: PathBuf,
    /// Serve /healthz, /readyz and /metrics at this address, like 127.0.0.1:9863. ':9863' stands for all addresses
    #[arg(long, value_name = "[ADDRESS]:PORT")]
    http: Option<String>,
    /// Report a topology, which the scheduler's capacity tracking needs. Give it to the controller and to all nodes
    #[arg(long)]
    topology: bool,
}

fn socket_path(text: &str) -> Result<PathBuf, String> {
    let path = Path::new(text.strip_prefix("unix://").unwrap_or(text));
    match path.is_absolute() && path.file_name().is_some() {
        true => Ok(path.to_owned()),
        false => Err("give the absolute path of a socket, like unix:///csi/csi.sock".to_owned()),
    }
}

fn enter(root: &Path) -> Result<(), String> {
    let entered = std::os::unix::fs::chroot(root).and_then(|()| std::env::set_current_dir("/"));
    entered.map_err(|error| {
        format!(
            "cannot enter {}: {error}; the container must be privileged",
            root.display()
        )
    })
}

fn listen(routes: Routes, socket: &Path) -> Result<(), String> {
    routes
        .listen(socket)
        .map_err(|error| format!("cannot listen at {}: {error}", socket.display()))?;
    eprintln!("listening at {}", socket.display());
    Ok(())
}

/// Serves `routes` for ever. `then` may block, and runs once the sockets are there.
fn serve(
    socket: &Socket,
    routes: Routes,
    then: impl FnOnce() -> Result<(), String> + Send + 'static,
) -> Result<(), String> {
    // The first process of a container has no default action for signals. Every call may be interrupted.
    let mut signals = signal_hook::iterator::Signals::new([
        signal_hook::consts::SIGTERM,
        signal_hook::consts::SIGINT,
    ])
    .map_err(|error| error.to_string())?;
    std::thread::spawn(move || {
        signals.forever().next();
        std::process::exit(0)
    });
    // Each call that waits for a dead portal has a thread. Other volumes must still find one.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1024)
        .build();
    runtime.map_err(|error| error.to_string())?.block_on(async {
        if let Some(address) = &socket.http {
            monitoring::listen(address)
                .await
                .map_err(|error| format!("cannot listen at {address}: {error}"))?;
        }
        listen(routes, &socket.endpoint)?;
        tokio::task::spawn_blocking(then)
            .await
            .map_err(|error| error.to_string())??;
        std::future::pending().await
    })
}

fn run(role: DriverRole) -> Result<(), String> {
    match role {
        DriverRole::Controller { socket, pools } => {
            let mut routes = identity::routes(socket.topology);
            controller::add_routes(&mut routes, pools)?;
            serve(&socket, routes, || Ok(()))
        }
        DriverRole::Node {
            socket,
            host_root,
            registration,
            options,
        } => {
            host_root.as_deref().map_or(Ok(()), enter)?;
            let (mut routes, endpoint) =
                (identity::routes(socket.topology), socket.endpoint.clone());
            let node = node::add_routes(
                &mut routes,
                endpoint.with_file_name("attachments"),
                options,
                socket.topology,
            );
            // kubelet attaches no volume to a node that has not registered.
            serve(&socket, routes, move || {
                node.wait_until_ready();
                registration.map_or(Ok(()), |path| {
                    listen(identity::registration(&endpoint), &path)
                })
            })
        }
        DriverRole::InRoot {
            root,
            program,
            arguments,
        } => {
            use std::os::unix::process::CommandExt;
            enter(&root)?;
            let error = std::process::Command::new(&program).args(arguments).exec();
            Err(format!(
                "cannot run {} on the node: {error}",
                program.display()
            ))
        }
    }
}

fn main() -> ExitCode {
    match run(Arguments::parse().role) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("ringfence-csi: {why}");
            ExitCode::FAILURE
        }
    }
}
