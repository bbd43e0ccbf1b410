//! `ringfence certificate`.

use api::names::owned_name;
use std::path::PathBuf;

use api::commands;
use api::defaults::DEFAULT_CERTIFICATE_DAYS;
use api::failure::Failure;
use api::model::CertificateInfo;
use api::names::object_name;
use api::protocol::Command;
use api::protocol::command::CertificateRole as Role;
use clap::{Args, Subcommand, ValueEnum};
use jiff::Timestamp;
use serde_json::json;
use tls::Identity;
use tls::certificates::{AUTHORITY, AUTHORITY_KEY, Purpose, init, issue, renew};
use tls::validity::{Certificate, WARN_DAYS};

use super::Context;
use super::output::table;

/// `certificate`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  ringfence certificate init /etc/ringfence/tls
  ringfence certificate issue /etc/ringfence/tls storage1 --role server \\
      --address storage1.example --address 10.0.0.5
  ringfence certificate issue /etc/ringfence/tls vm1 --role fence --domain prod

'ringfence pool https on' and 'ringfence client' need none of this. These commands are for a CA that you keep yourself.

Each server and guest needs its own NAME.pem and NAME.key, and ca.pem. Keep ca.key on the computer that issues certificates.

Certificates from another CA also work. The subject of a client certificate must have CN=NAME, and OU=fence or OU=quorum. \
O=DOMAIN restricts the certificate to that domain.")]
pub enum CertificateCommand {
    /// Create a certificate authority (CA): DIR/ca.pem and DIR/ca.key
    Init(InitArgs),
    /// Issue a certificate from the CA in DIR: DIR/NAME.pem and DIR/NAME.key
    Issue(IssueArgs),
    /// Renew DIR/NAME.pem with the same key. Then copy it to its owner and, on a server, run 'systemctl reload ringfence'
    Renew(RenewArgs),
    /// Show the names, serial numbers and expiry dates of certificates in files
    Show(ShowArgs),
    /// List the certificates that the pool has issued, those that the daemon has seen, and those that it refuses
    List,
    /// Refuse a certificate from now on, for example because it was stolen
    Refuse(WhichArgs),
    /// Accept a refused certificate again
    Accept(WhichArgs),
    /// Revoke all certificates that the pool's CA has issued for one member. 'ringfence client pacemaker' issues a new one
    Revoke(RevokeArgs),
}

/// `certificate revoke`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The fence domain
    #[arg(value_parser = owned_name)]
    pub domain: String,
    /// The member
    #[arg(value_parser = object_name)]
    pub member: String,
}

/// `certificate renew`.
#[derive(Debug, Args)]
pub struct RenewArgs {
    /// The CA's directory
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// The name that it was issued for
    #[arg(value_parser = object_name)]
    pub name: String,
    /// How long it is valid from now on, in days
    #[arg(long, value_name = "DAYS", default_value_t = DEFAULT_CERTIFICATE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    pub days: u32,
}

/// `certificate show`.
#[derive(Debug, Args)]
pub struct ShowArgs {
    /// PEM files
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
}

/// `certificate refuse` and `accept`.
#[derive(Debug, Args)]
pub struct WhichArgs {
    /// The certificate's serial number, or a name to select all certificates with that name
    #[arg(value_name = "NAME|SERIAL")]
    pub certificate: String,
}

/// `certificate init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// The directory for the CA's files
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// How long it is valid, in days
    #[arg(long, value_name = "DAYS", default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36500))]
    pub days: u32,
}

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CertificateRole {
    /// For a daemon, to accept connections and to connect to its quorum server
    #[value(alias = "head")]
    Server,
    /// For a fence agent, which may view a domain, fence and unfence
    Fence,
    /// For a client that may only request the votes of a quorum server
    Quorum,
}

/// `certificate issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// The CA's directory
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Name of the certificate's owner, as shown in the event log
    #[arg(value_parser = object_name)]
    pub name: String,
    /// The certificate's role
    #[arg(long, value_enum)]
    pub role: CertificateRole,
    /// Host name or IP address that clients use to reach the server, repeatable
    #[arg(long = "address", value_name = "NAME|IP")]
    pub addresses: Vec<String>,
    /// Restrict a client to this fence domain
    #[arg(long, value_name = "DOMAIN", value_parser = owned_name)]
    pub domain: Option<String>,
    /// How long it is valid, in days
    #[arg(long, value_name = "DAYS", default_value_t = DEFAULT_CERTIFICATE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    pub days: u32,
}

/// Carries it out. Only `list`, `refuse`, `accept` and `revoke` need the daemon.
pub fn run(context: &Context, command: CertificateCommand) -> Result<(), Failure> {
    match command {
        CertificateCommand::Init(args) => {
            init(&args.directory, args.days)?;
            let (certificate, key) = (
                args.directory.join(AUTHORITY),
                args.directory.join(AUTHORITY_KEY),
            );
            context
                .output
                .line(&json!({ "certificate": certificate, "key": key }), || {
                    format!("{}\n{} (secret)", certificate.display(), key.display())
                })
        }
        CertificateCommand::Issue(args) => {
            let purpose = purpose(&args)?;
            let identity = issue(&args.directory, &args.name, &purpose, args.days)?;
            show_identity(context, &identity)
        }
        CertificateCommand::Renew(args) => {
            let identity = renew(&args.directory, &args.name, args.days)?;
            show_files(context, &[identity.certificate])
        }
        CertificateCommand::Show(args) => show_files(context, &args.files),
        CertificateCommand::List => ask(context, commands::CertificateList {}),
        CertificateCommand::Refuse(args) => change(context, args.certificate, true),
        CertificateCommand::Accept(args) => change(context, args.certificate, false),
        CertificateCommand::Revoke(RevokeArgs { domain, member }) => {
            ask(context, commands::CertificateRevoke { domain, member })
        }
    }
}

fn change(context: &Context, certificate: String, refuse: bool) -> Result<(), Failure> {
    let all = context.ask(commands::CertificateChange {
        certificate: certificate.clone(),
        refuse,
    })?;
    if all
        .iter()
        .any(|it| it.name == certificate && it.serial.is_none())
    {
        crate::output::warn(&format!(
            "the daemon has seen no certificate with the name or serial number {certificate:?} since it started; it refuses only \
             one that matches exactly"
        ));
    }
    context.output.show(&all, |all| describe(all))
}

fn ask(
    context: &Context,
    request: impl Command<Reply = Vec<CertificateInfo>>,
) -> Result<(), Failure> {
    let all = context.ask(request)?;
    context.output.show(&all, |all| describe(all))
}

fn show_identity(context: &Context, identity: &Identity) -> Result<(), Failure> {
    context.output.line(
        &json!({
            "certificate": identity.certificate,
            "key": identity.key,
            "authority": identity.authority,
        }),
        || {
            format!(
                "{}\n{} (secret)\n{}",
                identity.certificate.display(),
                identity.key.display(),
                identity.authority.display()
            )
        },
    )
}

fn show_files(context: &Context, files: &[PathBuf]) -> Result<(), Failure> {
    let now = Timestamp::now();
    let mut all = Vec::new();
    for path in files {
        for certificate in Certificate::read(path)? {
            all.push(CertificateInfo {
                days_left: Some(certificate.days_left(now)),
                name: certificate.name,
                serial: Some(certificate.serial),
                at: Some(path.display().to_string()),
                ends: Some(certificate.ends),
                refused: false,
                domain: certificate.domain,
                replaced: false,
            });
        }
    }
    context.output.show(&all, |all| describe(all))
}

/// Certificates as a table.
pub fn describe(certificates: &[CertificateInfo]) -> String {
    let rows = certificates.iter().map(|certificate| {
        let state = match certificate.days_left {
            _ if certificate.refused => "refused".to_owned(),
            _ if certificate.replaced => "replaced".to_owned(),
            Some(days) if days < 0 => "ENDED".to_owned(),
            Some(days) if days < WARN_DAYS => format!("RENEW, {days} days left"),
            _ => "good".to_owned(),
        };
        let ends = |ends: &Timestamp| ends.strftime("%Y-%m-%d").to_string();
        vec![
            certificate.name.clone(),
            certificate
                .ends
                .as_ref()
                .map_or_else(|| "-".to_owned(), ends),
            state,
            certificate.at.clone().unwrap_or_else(|| "-".to_owned()),
            certificate.serial.clone().unwrap_or_else(|| "-".to_owned()),
            certificate.domain.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    });
    let header = ["CERTIFICATE", "ENDS", "STATE", "AT", "SERIAL", "DOMAIN"];
    table(&header, &[], rows)
}

fn purpose(args: &IssueArgs) -> Result<Purpose, Failure> {
    let role = match args.role {
        CertificateRole::Server => {
            if args.addresses.is_empty() {
                return Err(Failure::usage(
                    "a server's certificate requires the names or addresses that clients use to reach it",
                )
                .advise("add --address NAME|IP for each of them"));
            }
            if args.domain.is_some() {
                return Err(Failure::usage(
                    "a server's certificate cannot be restricted to a domain",
                ));
            }
            return Ok(Purpose::Server(args.addresses.clone()));
        }
        CertificateRole::Fence => Role::Fence,
        CertificateRole::Quorum => Role::Quorum,
    };
    if !args.addresses.is_empty() {
        return Err(Failure::usage(
            "--address applies only to a server's certificate: clients are identified by name",
        ));
    }
    Ok(Purpose::Client {
        role,
        domain: args.domain.clone(),
    })
}
