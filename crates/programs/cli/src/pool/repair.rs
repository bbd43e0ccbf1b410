//! `ringfence pool repair ...`.

use api::commands;
use api::failure::Failure;
use api::model::{Repair, RepairMode};
use api::names::first_few;
use api::protocol::Command;
use api::time::seconds_text;
use clap::Subcommand;

use crate::Context;
use crate::output::fields;

/// The commands on automatic repair.
#[derive(Debug, Subcommand)]
pub enum RepairCommand {
    /// Start no new repairs until you resume, even after a restart. Running repairs continue
    #[command(
        after_help = "Health becomes WARNING after 24 hours. Run the command again to postpone the warning for another 24 \
hours."
    )]
    Suspend,
    /// End the suspension, and allow the repairs that were cancelled with 'job cancel'
    Resume,
}

/// Carries `pool repair ...` out.
pub fn run(context: &Context, command: &RepairCommand) -> Result<(), Failure> {
    match command {
        RepairCommand::Suspend => ask(context, commands::PoolRepairSuspend {}),
        RepairCommand::Resume => ask(context, commands::PoolRepairResume {}),
    }
}

fn ask(context: &Context, request: impl Command<Reply = api::model::Pool>) -> Result<(), Failure> {
    let pool = context.ask(request)?;
    context.output.show(&pool, |pool| {
        fields(&pool.repair.iter().flat_map(rows).collect::<Vec<_>>())
    })
}

/// The lines of `pool show`: the setting, then one for each state that volumes are in.
pub fn rows(repair: &Repair) -> Vec<(&'static str, String)> {
    let mut setting = match repair.after_s {
        Some(seconds) => format!("after {}", seconds_text(seconds)),
        None if repair.state == RepairMode::Unset => {
            "off, because an older version created this pool; enable it with: ringfence pool set --repair-after 10m".to_owned()
        }
        None => "off".to_owned(),
    };
    if let Some(since) = repair.suspended_since {
        let since = since.strftime("%Y-%m-%d %H:%M UTC");
        setting = format!(
            "{setting}; SUSPENDED since {since}; resume with: ringfence pool repair resume"
        );
    } else if repair.state == RepairMode::OldServer {
        setting.push_str(", once every server is upgraded");
    }
    let mut rows = vec![("Automatic repair", setting)];
    rows.extend(repair.by_state().into_iter().map(|(state, volumes)| {
        let names = first_few(volumes.iter().map(|volume| volume.volume.as_str()));
        let next = volumes.iter().filter_map(|volume| volume.starts_in_s).min();
        let why = match (next, volumes.as_slice()) {
            (Some(seconds), _) => format!("starts in {}", seconds_text(seconds)),
            (None, [first, rest @ ..]) if rest.iter().any(|other| other.reason != first.reason) => {
                format!("{}: {}", first.volume, first.reason)
            }
            (None, [first, ..]) => first.reason.clone(),
            (None, []) => String::new(),
        };
        ("Repair", format!("{state}: {names} - {why}"))
    }));
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn repair_in_words() {
        let volume = |name: &str, state: &str, starts_in_s: Option<u64>| json!({"volume": name, "state": state, "reason": "why", "starts_in_s": starts_in_s, "needed_bytes": 1});
        let repair = json!({
            "state": "on", "after_s": 600, "suspended_since": null,
            "volumes": [volume("a", "waiting", Some(300)), volume("b", "no-room", None), volume("c", "waiting", Some(90))],
        });
        insta::assert_snapshot!(fields(&rows(&serde_json::from_value(repair).unwrap())), @r"
        Automatic repair  after 10m
        Repair            waiting: a, c - starts in 1m30s
        Repair            no-room: b - why
        ");
    }
}
