//! `ringfence alert ...`.

use std::path::{Path, PathBuf};

use api::alert::{Alert, Destination, Format};
use api::commands;
use api::failure::Failure;
use api::health::Level;
use api::names::object_name;
use api::time::parse_duration_ms;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use host::saved_text;
use serde_json::json;

use super::Context;
use super::output::table;

/// The commands on alerts.
#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// Add an alert, which sends one message when a problem begins and one when it is resolved
    Add(AddArgs),
    /// List the alerts and their delivery status
    List,
    /// Send a test message, and show the receiver's response if it rejects the message
    Test(NameArgs),
    /// Remove an alert and its undelivered messages
    Remove(NameArgs),
}

/// `alert add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence alert add chat --webhook https://hooks.slack.com/services/...
  ringfence alert add pager --webhook http://alertmanager:9093/api/v2/alerts \\
      --from critical --heartbeat 60s
  ringfence alert add tickets --webhook https://tickets.example/hook \\
      --header @/root/header --ca-file /root/ca.pem
  ringfence alert add push --webhook https://gotify.example/message --header @/root/gotify-key \\
      --template '{\"message\": \"{{text}}\", \"priority\": {{priority}}}'
  ringfence alert add mail --command /usr/lib/ringfence/ringfence-mail --fences

Alerts report the same problems as 'ringfence health'. Undelivered messages are retried, even after a restart.

A webhook is stored in the pool and works on every server. Only the host part of its URL is ever shown.

A command alert applies to this server only. The command receives the JSON on standard input. Its environment has \
RINGFENCE_ALERT (firing, resolved, heartbeat, test), RINGFENCE_LEVEL and RINGFENCE_TEXT.")]
pub struct AddArgs {
    /// A name for the alert
    #[arg(value_parser = object_name)]
    pub name: String,
    /// Where to go.
    #[command(flatten)]
    pub to: ToArgs,
    /// Report only problems of this level or higher
    #[arg(long, value_name = "LEVEL", default_value = "warning", value_parser = level)]
    pub from: Level,
    /// Also send a heartbeat this often, so that the receiver can raise an alarm when it stops
    #[arg(long, value_name = "TIME", value_parser = heartbeat)]
    pub heartbeat: Option<u64>,
    /// Also send a message when a domain or a PREEMPT fences a guest
    #[arg(long)]
    pub fences: bool,
    /// The format that the webhook expects [default: detected from its URL, otherwise json]
    #[arg(long, conflicts_with = "command")]
    pub format: Option<Format>,
    /// Send this body, or the one in @FILE, to a receiver that has no format. {{text}} in it is replaced by the message, escaped
    /// for the type of the body. Also: {{state}}, {{level}}, {{priority}}, {{machine}}, {{id}}, {{what}}, {{advice}}
    #[arg(long, value_name = "BODY", conflicts_with_all = ["command", "format"])]
    pub template: Option<String>,
    /// Send this header ('Name: value'), or the headers in @FILE, one per line; may be repeated
    #[arg(long = "header", value_name = "HEADER", conflicts_with = "command")]
    pub headers: Vec<String>,
    /// The receiver's CA.
    #[command(flatten)]
    pub ca_file: CaFile,
}

/// `--ca-file` of `alert add`. It shares its name with the global option, whose environment variable is not meant for a webhook.
#[derive(Debug)]
pub struct CaFile(Option<PathBuf>);

impl CaFile {
    const ID: &str = "ca_file";
}

impl FromArgMatches for CaFile {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_given = matches.value_source(Self::ID) == Some(ValueSource::CommandLine);
        Ok(Self(
            matches.get_one(Self::ID).filter(|_| is_given).cloned(),
        ))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for CaFile {
    fn augment_args(command: Command) -> Command {
        command.arg(
            Arg::new(Self::ID)
                .long("ca-file")
                .value_name("FILE")
                .value_parser(clap::value_parser!(PathBuf))
                .help("The CA of the webhook's certificate, PEM; the alert keeps a copy. With --host: the CA of that server"),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// Where an alert goes.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct ToArgs {
    /// Post messages to this URL, which may contain USER:PASSWORD@
    #[arg(long, value_name = "URL")]
    pub webhook: Option<String>,
    /// Run this program, as the daemon's user
    #[arg(long, value_name = "PROGRAM")]
    pub command: Option<PathBuf>,
}

/// An alert by its name.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The alert's name
    #[arg(value_parser = object_name)]
    pub name: String,
}

fn level(text: &str) -> Result<Level, String> {
    match text.to_lowercase().as_str() {
        "warning" => Ok(Level::Warning),
        "critical" => Ok(Level::Critical),
        _ => Err("expected warning or critical".to_owned()),
    }
}

fn heartbeat(text: &str) -> Result<u64, String> {
    match parse_duration_ms(text)? / 1000 {
        0 => Err("the shortest heartbeat is 1 second".to_owned()),
        seconds => Ok(seconds),
    }
}

/// More than the daemon accepts of a CA or of headers.
const FILE_MAX_BYTES: u64 = 64 << 10;

fn read(path: &Path) -> Result<String, Failure> {
    saved_text::read(path, FILE_MAX_BYTES)
}

/// The headers, with the lines of a file in place of each `@FILE`.
fn headers(given: Vec<String>) -> Result<Vec<String>, Failure> {
    let mut headers = Vec::new();
    for header in given {
        match header.strip_prefix('@') {
            Some(file) => {
                let text = read(Path::new(file))?;
                let lines = text.lines().filter(|line| !line.trim().is_empty());
                headers.extend(lines.map(str::to_owned));
            }
            None => headers.push(header),
        }
    }
    Ok(headers)
}

/// The template, or the content of `@FILE`.
fn template(given: String) -> Result<String, Failure> {
    match given.strip_prefix('@') {
        Some(file) => Ok(read(Path::new(file))?.trim().to_owned()),
        None => Ok(given),
    }
}

/// Carries an alert command out.
pub fn run(context: &Context, command: AlertCommand) -> Result<(), Failure> {
    match command {
        AlertCommand::Add(args) => {
            let to = match (args.to.webhook, args.to.command) {
                (Some(url), _) => Destination::Webhook(url),
                (None, Some(program)) => Destination::Command(context.absolute(&program)?),
                (None, None) => return Err(Failure::usage("--webhook or --command is missing")),
            };
            let ca_file = args.ca_file.0.filter(|_| context.host.is_none());
            let request = commands::AlertAdd {
                name: args.name,
                to,
                from: args.from,
                heartbeat_seconds: args.heartbeat,
                format: args.format,
                template: args.template.map(template).transpose()?,
                headers: headers(args.headers)?,
                ca: ca_file.as_deref().map(read).transpose()?,
                fences: args.fences,
            };
            let alert = context.ask(request)?;
            context.output.show(&alert, |alert| {
                let name = &alert.name;
                format!(
                    "alert {name} sends to {}; test it with: {}",
                    alert.to,
                    advice::command!("alert test {}", name)
                )
            })
        }
        AlertCommand::List => {
            let alerts = context.ask(commands::AlertList {})?;
            context.output.show(&alerts, |alerts| list(alerts))
        }
        AlertCommand::Test(NameArgs { name }) => {
            context.ask(commands::AlertTest { name: name.clone() })?;
            context.output.show(&json!({ "delivered": name }), |_| {
                format!("the receiver of alert {name} accepted the test message")
            })
        }
        AlertCommand::Remove(NameArgs { name }) => {
            context.ask(commands::AlertRemove { name: name.clone() })?;
            context.output.show(&json!({ "removed": name }), |_| {
                format!("alert {name} removed")
            })
        }
    }
}

fn list(alerts: &[Alert]) -> String {
    if alerts.is_empty() {
        return "no alerts; add one with: ringfence alert add NAME --webhook URL".to_owned();
    }
    let rows = alerts.iter().map(|alert| {
        let heartbeat = alert
            .heartbeat_seconds
            .map(|seconds| format!("{seconds} s"));
        let state = match (&alert.problem, alert.queue.len()) {
            (Some(why), 0) => format!("FAILING: {why}"),
            (Some(why), waiting) => format!("FAILING, {waiting} waiting: {why}"),
            (None, 0) => match alert.delivered {
                Some(time) => format!("last delivered {time:.0}"),
                None => "nothing sent yet".to_owned(),
            },
            (None, waiting) => format!("{waiting} waiting"),
        };
        vec![
            alert.name.clone(),
            alert.to.to_string(),
            match alert.options.template {
                Some(_) => "template".to_owned(),
                None => alert
                    .options
                    .format
                    .map_or_else(|| "-".to_owned(), Format::name),
            },
            alert.from.to_string().to_lowercase()
                + if alert.options.fences { ", fences" } else { "" },
            heartbeat.unwrap_or_else(|| "-".to_owned()),
            state,
        ]
    });
    table(
        &["ALERT", "TO", "FORMAT", "FROM", "HEARTBEAT", "STATE"],
        &[],
        rows,
    )
}
