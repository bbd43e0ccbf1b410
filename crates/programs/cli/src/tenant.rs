//! `ringfence tenant ...`.

use api::commands;
use api::failure::Failure;
use api::limits::in_words;
use api::model::Tenant;
use api::names::tenant_name;
use api::size::parse_size;
use clap::{Args, Subcommand};
use pool_model::HumanSize;
use serde_json::json;

use crate::Context;
use crate::limits::LimitArgs;
use crate::output::{fields, names, table};

/// The commands on tenants.
#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// Create a tenant, with its own target, names, tokens, CHAP accounts and events
    #[command(after_help = "Example:
  ringfence tenant create acme --quota 2T --volumes 200 --iops 20000 --rate 500M --from 10.7.0.0/24
  ringfence --tenant acme token add ci --role volumes
  ringfence --tenant acme volume create db --size 100G

Once there is a tenant, programs on this server need a token for HTTP too.")]
    #[command(mut_arg("quota", |quota| quota.required(true)))]
    Create(SettingsArgs),
    /// Change a tenant. A lower quota takes nothing away that the tenant has
    Set(SettingsArgs),
    /// End a tenant's sessions, and refuse its logins and changes. Its data, grants and keys stay
    Suspend(NameArgs),
    /// Let a suspended tenant work again
    Resume(NameArgs),
    /// Give one of your own volumes to a tenant, with its snapshots, grants and keys. Nothing is copied
    #[command(after_help = "Example:
  ringfence tenant assign acme acme-db --name db

The volume leaves your target, and gets a LUN in the tenant's. It keeps its serial number and NAA identifier.
No initiator may have it as a disk. It cannot be given back.")]
    Assign(AssignArgs),
    /// List the tenants
    List,
    /// Show a tenant
    Show(NameArgs),
    /// Delete a tenant that has no volumes, with its tokens, CHAP accounts, schedules and events
    Delete(NameArgs),
}

/// A tenant by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The tenant's name
    #[arg(value_parser = tenant_name)]
    pub name: String,
}

/// `tenant assign`.
#[derive(Debug, Args)]
pub struct AssignArgs {
    /// The tenant's name
    #[arg(value_name = "TENANT", value_parser = tenant_name)]
    pub tenant_name: String,
    /// The volume
    pub volume: String,
    /// Its name in the tenant [default: the one that it has]
    #[arg(long)]
    pub name: Option<String>,
}

/// `tenant create` and `tenant set`.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// The tenant's name: lower-case letters, digits and '-'
    #[arg(value_parser = tenant_name)]
    pub name: String,
    /// The most that all copies of its volumes and snapshots may take
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub quota: Option<u64>,
    /// How many volumes it may have [default for a new tenant: 256]
    #[arg(long, value_name = "N")]
    pub volumes: Option<u32>,
    /// How many iSCSI sessions and NVMe queues it may have [default for a new tenant: 256]
    #[arg(long, value_name = "N")]
    pub sessions: Option<u32>,
    /// The limits of all its volumes together.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// The networks from which its initiators need no CHAP account, or 'none'
    #[arg(long, value_name = "NETWORK,...", value_delimiter = ',')]
    pub from: Option<Vec<String>>,
    /// The devices for its new volumes, or 'any'
    #[arg(long, value_name = "DEVICE,...", value_delimiter = ',')]
    pub on: Option<Vec<String>>,
    /// The least number of copies of its new volumes
    #[arg(long, value_name = "N")]
    pub min_copies: Option<usize>,
}

fn set_suspended(name: String, suspended: bool) -> commands::TenantSet {
    commands::TenantSet {
        name,
        quota_bytes: None,
        volumes_max: None,
        sessions_max: None,
        iops: None,
        rate_bytes_per_second: None,
        from: None,
        on: None,
        copies_min: None,
        suspended: Some(suspended),
    }
}

/// Carries a tenant command out.
pub fn run(context: &Context, command: TenantCommand) -> Result<(), Failure> {
    let networks = |from: Vec<String>| if from == ["none"] { Vec::new() } else { from };
    let devices = |on: Vec<String>| if on == ["any"] { Vec::new() } else { on };
    let tenant = match command {
        TenantCommand::Create(args) => context.ask(commands::TenantCreate {
            name: args.name,
            quota_bytes: args
                .quota
                .ok_or_else(|| Failure::usage("--quota is missing"))?,
            volumes_max: args.volumes,
            sessions_max: args.sessions,
            iops: args.limits.iops,
            rate_bytes_per_second: args.limits.rate,
            from: args.from.map(networks).unwrap_or_default(),
            on: args.on.map(devices).unwrap_or_default(),
            copies_min: args.min_copies,
            suspended: false,
        })?,
        TenantCommand::Set(SettingsArgs {
            quota: None,
            volumes: None,
            sessions: None,
            limits:
                LimitArgs {
                    iops: None,
                    rate: None,
                },
            from: None,
            on: None,
            min_copies: None,
            ..
        }) => {
            return Err(
                Failure::usage("nothing to set").advise("see 'ringfence tenant set --help'")
            );
        }
        TenantCommand::Set(args) => context.ask(commands::TenantSet {
            name: args.name,
            quota_bytes: args.quota,
            volumes_max: args.volumes,
            sessions_max: args.sessions,
            iops: args.limits.iops,
            rate_bytes_per_second: args.limits.rate,
            from: args.from.map(networks),
            on: args.on.map(devices),
            copies_min: args.min_copies,
            suspended: None,
        })?,
        TenantCommand::Suspend(NameArgs { name }) => context.ask(set_suspended(name, true))?,
        TenantCommand::Resume(NameArgs { name }) => context.ask(set_suspended(name, false))?,
        TenantCommand::Assign(args) => {
            let volume = context.ask(commands::TenantAssign {
                name: args.tenant_name,
                volume: args.volume.clone(),
                new_name: args.name,
            })?;
            return context.output.show(&volume, |it| {
                format!(
                    "volume {} is now {}, at LUN {}; see how to connect with: {}",
                    args.volume,
                    it.name,
                    it.lun,
                    advice::command!("volume connection {}", it.name)
                )
            });
        }
        TenantCommand::Show(NameArgs { name }) => context.ask(commands::TenantShow { name })?,
        TenantCommand::List => {
            return context
                .output
                .show(&context.ask(commands::TenantList {})?, |all| list(all));
        }
        TenantCommand::Delete(NameArgs { name }) => {
            context.ask(commands::TenantDelete { name: name.clone() })?;
            return context.output.show(&json!({ "deleted": name }), |_| {
                format!("tenant {name} deleted")
            });
        }
    };
    context.output.show(&tenant, describe)
}

fn state(tenant: &Tenant) -> String {
    if tenant.suspended {
        "suspended"
    } else {
        "active"
    }
    .to_owned()
}

fn describe(tenant: &Tenant) -> String {
    let text = fields(&[
        ("tenant", tenant.name.clone()),
        ("state", state(tenant)),
        ("target", tenant.target.clone()),
        ("subsystem", tenant.nqn.clone()),
        (
            "space",
            format!(
                "{} of {}",
                HumanSize(tenant.used_bytes),
                HumanSize(tenant.quota_bytes)
            ),
        ),
        (
            "volumes",
            format!("{} of {}", tenant.volumes, tenant.volumes_max),
        ),
        (
            "sessions",
            format!("{} of {}", tenant.sessions, tenant.sessions_max),
        ),
        (
            "limits",
            in_words(tenant.iops, tenant.rate_bytes_per_second),
        ),
        (
            "devices",
            if tenant.on.is_empty() {
                "any".to_owned()
            } else {
                names(&tenant.on)
            },
        ),
        ("least copies", tenant.copies_min.unwrap_or(1).to_string()),
        ("from", names(&tenant.from)),
        ("accounts", tenant.chap_accounts.to_string()),
    ]);
    match tenant.from.is_empty() && tenant.chap_accounts == 0 {
        true => format!(
            "{text}\nno initiator can log in yet; add an account with: {}",
            advice::command!("--tenant {} chap add USER --secret-file FILE", tenant.name)
        ),
        false => text,
    }
}

fn list(tenants: &[Tenant]) -> String {
    if tenants.is_empty() {
        return "no tenants; create one with: ringfence tenant create NAME --quota SIZE".to_owned();
    }
    let rows = tenants.iter().map(|it| {
        vec![
            it.name.clone(),
            HumanSize(it.used_bytes).to_string(),
            HumanSize(it.quota_bytes).to_string(),
            format!("{}/{}", it.volumes, it.volumes_max),
            format!("{}/{}", it.sessions, it.sessions_max),
            in_words(it.iops, it.rate_bytes_per_second),
            state(it),
        ]
    });
    table(
        &[
            "TENANT", "USED", "QUOTA", "VOLUMES", "SESSIONS", "LIMITS", "STATE",
        ],
        &[1, 2, 3, 4],
        rows,
    )
}
