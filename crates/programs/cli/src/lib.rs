//! The command line: what it accepts, and how results and failures are shown.

pub mod alert;
pub mod alias;
pub mod backup;
mod backup_file;
pub mod certificate;
pub mod chap;
pub mod client_setup;
pub mod cluster;
mod confirm;
pub mod demo;
pub mod device;
pub mod domain;
pub mod events;
pub mod grant;
mod groups;
mod habits;
pub mod head;
pub mod health;
mod hints;
pub mod job;
pub mod keys;
mod limits;
pub mod machine;
pub mod maintenance;
mod manual;
mod new_volume;
pub mod node;
pub mod output;
mod place;
pub mod pool;
mod program;
pub mod progress;
mod reconnect;
pub mod replica;
pub mod server;
mod server_table;
pub mod session;
mod short_help;
mod single;
pub mod site;
pub mod snapshot;
pub mod status;
pub mod support;
pub mod tenant;
#[cfg(test)]
mod tests;
pub mod token;
pub mod top;
mod transfer;
pub mod volume;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api::defaults::DEFAULT_STATE;
use api::failure::Failure;
use api::serve;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use client::connection::Client;
use client::http::HttpClient;
use host::output::Output;
pub use program::{Program, Recovery};

/// Shared virtual disks for clustered guests, with I/O fencing that can be trusted.
///
/// ringfence exports volumes over iSCSI and NVMe/TCP. Volumes are stored on files or block devices (the pool). Each volume keeps
/// its SCSI-3 persistent reservations in a private region beside the data, so a fenced guest stays fenced after a crash or
/// restart.
#[derive(Debug, Parser)]
#[command(
    name = "ringfence",
    version = api::version::own(),
    propagate_version = false,
    max_term_width = 110,
    after_help = "'ringfence --help' lists all commands and the first steps. 'ringfence COMMAND --help' explains one.
The manual begins at docs/operators/start.md.",
    after_long_help = "First steps:
  ringfence demo                          run a 20-second demo
  ringfence serve --http 127.0.0.1 &      start the daemon (or: systemctl start ringfence)
  ringfence token add me --role admin     print a token for the web UI

Then open the web UI at http://localhost:3263, or continue here:
  ringfence device add disk1 /srv/disk1.img --size 100G
  ringfence volume create shared --size 20G
  ringfence grant shared iqn.2026-11.com.example:vm1 rw
  ringfence pool status

'ringfence COMMAND --help' explains a command, and -h only its usual options. The manual begins at docs/operators/start.md.

Exit codes: 0 success, 1 failed, 2 usage error, 3 race lost, 4 no daemon, 5 no such object, 6 refused in the current state \
(in use, already exists, no space), 7 the state directory or device belongs to another daemon."
)]
pub struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// The commands as people use them: grouped in the help, and with the names that they know from other tools.
    fn definition() -> clap::Command {
        let command = short_help::with_short_help(Self::command(), "ringfence");
        groups::with_groups(habits::with_habits(command))
    }

    /// The global options and one command, which is all that a correct command line needs.
    pub fn with_only(command: clap::Command) -> clap::Command {
        GlobalArgs::augment_args(clap::Command::new("ringfence")).subcommand(command)
    }

    /// Reads a command line with only the command that it names. Help and errors need the whole definition.
    fn read_single(arguments: &[OsString]) -> Option<Self> {
        let command = habits::with_habits(Self::with_only(single::named_in(arguments)?));
        let mut matches = command.try_get_matches_from(arguments).ok()?;
        Self::from_arg_matches_mut(&mut matches).ok()
    }

    /// Reads a command line, with the names that people know from other tools.
    ///
    /// # Errors
    /// What is wrong with it, or the help that it asks for.
    pub fn read(
        arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
        if let Some(cli) = Self::read_single(&arguments) {
            return Ok(cli);
        }
        let mut command = Self::definition();
        let matches = command.try_get_matches_from_mut(&arguments);
        let mut matches = matches.map_err(|error| hints::with_hint(error, &command, &arguments))?;
        Self::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    }
}

impl Cli {
    /// Whether a command line that is wrong is one of `health`, whose exit status monitoring understands.
    pub fn is_for_monitoring(arguments: impl IntoIterator<Item = OsString>) -> bool {
        let lenient = Self::command().ignore_errors(true);
        let matches = lenient.try_get_matches_from(arguments);
        matches.is_ok_and(|matches| matches.subcommand_name() == Some("health"))
    }
}

/// Options of every command, accepted anywhere.
#[derive(Debug, Clone, Args)]
pub struct GlobalArgs {
    /// Print JSON instead of tables (the schemas are stable). Errors are printed as JSON on stderr
    #[arg(long, global = true, display_order = 900)]
    pub json: bool,
    /// The daemon's state directory, which holds its lock, control socket and event log
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "RINGFENCE_STATE",
        hide_env_values = true,
        default_value = DEFAULT_STATE,
        display_order = 901
    )]
    pub state: PathBuf,
    /// Connect to the daemon of another server, which runs with --http: HOST, HOST:PORT or the URL of its web UI [default port:
    /// 3263]
    #[arg(
        long,
        global = true,
        value_name = "HOST",
        env = "RINGFENCE_HOST",
        hide_env_values = true,
        display_order = 902
    )]
    pub host: Option<String>,
    /// With --host: file with a token from 'ringfence token add' on that server. Without this option, RINGFENCE_TOKEN is used
    #[arg(long, global = true, value_name = "FILE", display_order = 903)]
    pub token_file: Option<PathBuf>,
    /// With --host: the CA of that server's certificate, PEM [default: the CAs that this computer trusts]
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "RINGFENCE_CA_FILE",
        hide_env_values = true,
        display_order = 904
    )]
    pub ca_file: Option<PathBuf>,
    /// Act as this tenant, with its names and its view. A tenant's token needs no such option
    #[arg(long, global = true, value_name = "NAME", env = "RINGFENCE_TENANT", hide_env_values = true, value_parser = api::names::tenant_name, display_order = 905)]
    pub tenant: Option<String>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the daemon, which serves the volumes over iSCSI and NVMe/TCP
    Serve(Box<serve::ServeArgs>),
    /// Show what the daemon serves, its addresses and its web UI
    Status,
    /// Report health in one line, as a monitoring plugin does
    #[command(
        after_help = "Exit status: 0 OK, 1 WARNING, 2 CRITICAL (also when no daemon responds), 3 UNKNOWN. Use it with cron, \
Nagios, Icinga or keepalived. 'ringfence status' lists all problems."
    )]
    Health,
    /// Manage alerts, which report problems to a webhook or a program
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Manage the pool (all devices together) and its addresses
    #[command(subcommand)]
    Pool(pool::PoolCommand),
    /// Manage the servers and the witness of the pool, and failover
    #[command(subcommand)]
    Server(server::ServerCommand),
    /// The released name of 'server'
    #[command(subcommand, hide = true)]
    Head(head::HeadCommand),
    /// The released name of 'server', for a pool of local disks
    #[command(subcommand, hide = true)]
    Machine(machine::MachineCommand),
    /// Manage the devices that store volumes
    #[command(subcommand)]
    Device(device::DeviceCommand),
    /// Manage volumes (virtual disks)
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Take snapshots, send them to image files, and roll volumes back
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Back up the pool to a directory, and restore it
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Make the shared disks of a cluster of guests, with their fencing
    Cluster(cluster::ClusterArgs),
    /// Pair this pool with pools at other sites
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Replicate volumes to another site, and switch between the sites
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// Manage long-running jobs, such as migrations and new copies
    #[command(subcommand)]
    Job(job::JobCommand),
    /// Manage fence domains, which fence a guest from several volumes
    #[command(subcommand)]
    Domain(domain::DomainCommand),
    /// Block a guest's access to all volumes of a fence domain
    Fence(domain::race::FenceArgs),
    /// Restore a fenced guest's access
    Unfence(domain::race::UnfenceArgs),
    /// Set the access of an initiator or a fence domain to a volume
    Grant(grant::GrantArgs),
    /// List the grants of one volume or of all volumes
    Grants(grant::GrantsArgs),
    /// Revoke an initiator's access to all volumes
    Revoke(grant::RevokeArgs),
    /// Give an initiator a readable name, or list those names
    Alias(alias::AliasArgs),
    /// Show or remove a volume's registrations and reservation
    Keys(keys::KeysArgs),
    /// Manage the sessions of iSCSI initiators and NVMe hosts
    #[command(subcommand)]
    Session(session::SessionCommand),
    /// Show live I/O rates and latency by volume, initiator and device
    Top(top::TopArgs),
    /// Show the audit trail: who registered, reserved and fenced whom
    Events(events::EventsArgs),
    /// Collect a file for a bug report, without secrets
    Support(support::SupportArgs),
    /// Run in a guest: start a race when other members stop responding
    Node(Box<::node::NodeArgs>),
    /// Manage tenants, which have their own volumes, quota and limits
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Manage access tokens for the HTTP API and the web UI
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Manage the CHAP accounts that initiators log in with
    #[command(subcommand)]
    Chap(chap::ChapCommand),
    /// Print what Proxmox, Kubernetes or a Pacemaker node needs
    #[command(subcommand)]
    Client(client_setup::ClientCommand),
    /// Manage the certificates of servers and fence agents
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
    /// Run a 20-second demo with a split, a fence and a crash
    Demo(demo::DemoArgs),
    /// Write man pages and completions for bash, zsh and fish
    #[command(hide = true)]
    Manual(manual::ManualArgs),
    /// Alias of 'volume list', or of 'volume' when a command follows
    #[command(hide = true, alias = "ls")]
    Volumes {
        /// What else to do.
        #[command(subcommand)]
        command: Option<volume::VolumeCommand>,
    },
    /// Alias of 'device list', or of 'device' when a command follows
    #[command(hide = true)]
    Devices {
        /// What else to do.
        #[command(subcommand)]
        command: Option<device::DeviceCommand>,
    },
    /// Alias of 'server list', or of 'server' when a command follows
    #[command(hide = true)]
    Servers {
        /// What else to do.
        #[command(subcommand)]
        command: Option<server::ServerCommand>,
    },
    /// Alias of 'session list', or of 'session' when a command follows
    #[command(hide = true)]
    Sessions {
        /// What else to do.
        #[command(subcommand)]
        command: Option<session::SessionCommand>,
    },
    /// Alias of 'job list', or of 'job' when a command follows
    #[command(hide = true)]
    Jobs {
        /// What else to do.
        #[command(subcommand)]
        command: Option<job::JobCommand>,
    },
    /// Alias of 'domain list', or of 'domain' when a command follows
    #[command(hide = true)]
    Domains {
        /// What else to do.
        #[command(subcommand)]
        command: Option<domain::DomainCommand>,
    },
}

/// What every command needs.
pub struct Context {
    /// The state directory, absolute.
    pub state: PathBuf,
    /// The daemon of another server, where one was named.
    pub host: Option<HttpClient>,
    /// The tenant that the command acts as.
    pub tenant: Option<String>,
    /// Where results go.
    pub output: Output,
    /// Does the work that needs no daemon.
    pub program: &'static dyn Program,
}

impl Context {
    /// The daemon that is asked.
    pub fn connect(&self) -> Result<Client, Failure> {
        let client = match &self.host {
            Some(host) => Client::over_http(host.clone()),
            None => Client::connect(&self.state)?,
        };
        Ok(client.as_tenant(self.tenant.clone()))
    }

    /// The path as the daemon needs it, which has another working directory.
    pub fn absolute(&self, path: &Path) -> Result<PathBuf, Failure> {
        if let Some(address) = self.program.disk_address(path)? {
            return Ok(address.into());
        }
        std::path::absolute(path).map_err(|error| {
            Failure::usage(format!(
                "the path {} cannot be used: {error}",
                path.display()
            ))
        })
    }

    /// Asks the daemon. If the command would cut guests off, a person confirms it first, and a script gets a warning afterwards.
    pub fn ask<C: api::protocol::Command>(&self, command: C) -> Result<C::Reply, Failure> {
        let request = command.into();
        let warnings = confirm::warnings(self, &request)?;
        let answer = self.connect()?.request(request, &mut |_| true)?;
        warnings.iter().for_each(|it| output::warn(it));
        api::protocol::Reply::from_answer(answer)
    }

    /// Asks for an addition to a command's text. `None` if the daemon is too old to know the request, or the caller is a tenant
    /// that may not send it.
    pub fn ask_if_known<C: api::protocol::Command>(
        &self,
        command: C,
    ) -> Result<Option<C::Reply>, Failure> {
        use api::failure::Code;
        match self.ask(command) {
            Err(failure)
                if client::older_daemon::is_too_old(&failure)
                    || failure.code == Code::NotPermitted =>
            {
                Ok(None)
            }
            reply => reply.map(Some),
        }
    }

    /// Asks the daemon for something that takes long, and shows its progress.
    pub fn ask_with_progress<C: api::protocol::Command>(
        &self,
        mut client: Client,
        command: C,
    ) -> Result<C::Reply, Failure> {
        let mut meter = progress::Meter::new(self.output);
        let reply = client.ask_watching(command, |frame| match frame {
            api::protocol::Frame::Progress(progress) => meter.show(progress),
            _ => Ok(()),
        })?;
        meter.end();
        Ok(reply)
    }
}

/// Carries a parsed command line out. Results are on stdout when it returns.
pub fn run(cli: Cli, program: &'static dyn Program) -> Result<ExitCode, Failure> {
    let state = std::path::absolute(&cli.global.state).map_err(|error| {
        Failure::usage(format!(
            "the state directory {} cannot be used: {error}",
            cli.global.state.display()
        ))
    })?;
    let output = Output {
        json: cli.global.json,
    };
    let host = match host(&cli) {
        Err(failure) if matches!(cli.command, Command::Health) => {
            return Ok(health::report(output, Err(failure)));
        }
        host => host?,
    };
    let context = Context {
        state,
        host,
        tenant: cli.global.tenant.clone(),
        output,
        program,
    };
    if let Command::Health = cli.command {
        return Ok(health::run(&context));
    }
    carry_out(&context, cli.command).map(|()| ExitCode::SUCCESS)
}

/// The daemon of another server, where one is named and the command asks a daemon.
fn host(cli: &Cli) -> Result<Option<HttpClient>, Failure> {
    let Some(host) = &cli.global.host else {
        return Ok(None);
    };
    let is_of_this_computer = matches!(
        cli.command,
        Command::Serve(_)
            | Command::Node(_)
            | Command::Demo(_)
            | Command::Pool(pool::PoolCommand::Recover(_))
            | Command::Certificate(
                certificate::CertificateCommand::Init(_)
                    | certificate::CertificateCommand::Issue(_)
                    | certificate::CertificateCommand::Renew(_)
                    | certificate::CertificateCommand::Show(_)
            )
    );
    if is_of_this_computer {
        return Err(Failure::usage("this command works only on this computer")
            .advise("omit --host, and unset RINGFENCE_HOST"));
    }
    let token = match &cli.global.token_file {
        Some(path) => host::saved_text::read_token(path)?,
        None => std::env::var("RINGFENCE_TOKEN").ok(),
    };
    let token = token
        .map(|token| api::pasted::trim(&token).to_owned())
        .filter(|token| !token.is_empty());
    HttpClient::new(host, cli.global.ca_file.as_deref(), token).map(Some)
}

fn carry_out(context: &Context, command: Command) -> Result<(), Failure> {
    match command {
        Command::Serve(args) => context.program.serve(&context.state, *args, context.output),
        // It has an exit status of its own.
        Command::Health => Ok(()),
        Command::Status => status::run(context),
        Command::Client(command) => client_setup::run(context, command),
        Command::Alert(command) => alert::run(context, command),
        Command::Pool(command) => pool::run(context, command),
        Command::Server(command) => server::run(context, command),
        Command::Head(command) => head::run(context, command),
        Command::Machine(command) => machine::run(context, &command),
        Command::Device(command) => device::run(context, command),
        Command::Volume(command) => volume::run(context, command),
        Command::Snapshot(command) => snapshot::run(context, command),
        Command::Backup(command) => backup::run(context, command),
        Command::Cluster(args) => cluster::run(context, args),
        Command::Site(command) => site::run(context, command),
        Command::Replica(command) => replica::run(context, command),
        Command::Job(command) => job::run(context, command),
        Command::Domain(command) => domain::run(context, command),
        Command::Fence(args) => domain::race::fence(context, args),
        Command::Unfence(args) => domain::race::unfence(context, args),
        Command::Grant(args) => grant::run(context, args),
        Command::Grants(args) => grant::list(context, args),
        Command::Revoke(args) => grant::revoke(context, args),
        Command::Alias(args) => alias::run(context, args),
        Command::Keys(args) => keys::run(context, args),
        Command::Session(command) => session::run(context, command),
        Command::Top(args) => top::run(context, &args),
        Command::Events(args) => events::run(context, args),
        Command::Support(args) => support::run(context, args),
        Command::Node(args) => node::run(context, &args),
        Command::Tenant(command) => tenant::run(context, command),
        Command::Token(command) => token::run(context, command),
        Command::Chap(command) => chap::run(context, command),
        Command::Certificate(command) => certificate::run(context, command),
        Command::Demo(args) => demo::run(context, &args),
        Command::Manual(args) => manual::run(context, &args),
        Command::Volumes { command } => volume::run(
            context,
            command.unwrap_or(volume::VolumeCommand::List(volume::ListArgs::default())),
        ),
        Command::Devices { command } => device::run(
            context,
            command.unwrap_or(device::DeviceCommand::List(device::ListArgs::default())),
        ),
        Command::Servers { command } => {
            server::run(context, command.unwrap_or(server::ServerCommand::List))
        }
        Command::Sessions { command } => {
            session::run(context, command.unwrap_or(session::SessionCommand::List))
        }
        Command::Jobs { command } => job::run(
            context,
            command.unwrap_or(job::JobCommand::List {
                all: false,
                details: false,
            }),
        ),
        Command::Domains { command } => {
            domain::run(context, command.unwrap_or(domain::DomainCommand::List))
        }
    }
}
