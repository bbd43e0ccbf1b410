//! `volume verify`.

use std::collections::BTreeSet;

use api::commands;
use api::failure::Failure;
use api::model::{Verified, Volume};
use api::names::{object_name, volume_or_store_name};
use clap::Args;
use serde_json::json;

use super::super::Context;
use super::text::verified;

/// Volumes that an error names; the rest is counted.
const NAMED: usize = 8;

/// `volume verify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence volume verify db --detach                  the job goes on without the terminal
  ringfence volume verify db                           with checksums, this repairs a damaged copy
  ringfence volume verify db --repair                  no checksums, three copies or more: the majority wins
  ringfence volume verify db --repair --believe disk2  no checksums, two copies: trust the one on disk2

The command reads all copies of the data and of the keys. It repairs a block that fails its checksum from a copy that passes, \
as every read does, and lists the blocks that no copy has intact. Without checksums, it rewrites only unreadable \
sectors unless you give --repair, and needs --believe where there is no majority.

Exit code 1 means that damage or a difference remains, or that a volume could not be compared. Ctrl-C cancels the job. After a \
restart or a failover the job continues by itself, and the same command waits for its result again.")]
pub struct VerifyArgs {
    /// The volume's name
    #[arg(value_parser = volume_or_store_name, required_unless_present = "all")]
    pub name: Option<String>,
    /// Verify all volumes, and list each result. 'ringfence pool verify' does it as one job, which needs no terminal
    #[arg(long, conflicts_with_all = ["name", "believe"])]
    pub all: bool,
    /// Repair copies that differ from the majority
    #[arg(long)]
    pub repair: bool,
    /// With --repair: repair from the copy on this device instead of the majority, and accept its damaged blocks as they are
    #[arg(long, value_name = "DEVICE", requires = "repair", value_parser = object_name)]
    pub believe: Option<String>,
    /// Return immediately and leave the job running. Its result goes to the event log and to 'ringfence health'
    #[arg(long, conflicts_with = "all")]
    pub detach: bool,
}

pub(super) fn verify(context: &Context, args: VerifyArgs) -> Result<(), Failure> {
    let VerifyArgs {
        name,
        repair,
        believe,
        detach,
        ..
    } = args;
    if let Some(name) = name.as_ref().filter(|_| detach) {
        context.ask(commands::VolumeVerifyStart {
            name: name.clone(),
            repair,
            believe,
        })?;
        return context.output.show(&json!({ "verifying": name }), |_| {
            format!("verify of {name} continues in the background; see 'ringfence pool status'")
        });
    }
    let (client, output) = (context.connect()?, context.output);
    if let Some(name) = name {
        let found = context.ask_with_progress(
            client,
            commands::VolumeVerify {
                name,
                repair,
                believe,
            },
        )?;
        output.line(&json!({ "verified": found }), || verified(&found, false))?;
        return verdict(&found, repair, damaged_volume(context, &found).as_ref());
    }
    let all = context.ask_with_progress(client, commands::VolumeVerifyAll { repair })?;
    let mut in_slabs = BTreeSet::new();
    if !output.json {
        let listed = context.ask(commands::VolumeList::default())?.into_iter();
        in_slabs.extend(
            listed
                .filter(|it| it.thin && (it.mirrors > 1 || it.checksums.is_some()))
                .map(|it| it.name),
        );
    }
    for found in &all.volumes {
        let text = || {
            format!(
                "{}: {}",
                found.volume,
                verified(found, in_slabs.contains(&found.volume))
            )
        };
        output.line(&json!({ "verified": found }), text)?;
    }
    for left in &all.not_verified {
        let text = || format!("{}: not compared: {}", left.volume, left.reason);
        output.line(&json!({ "not_verified": left }), text)?;
    }
    let differing: Vec<&Verified> = all
        .volumes
        .iter()
        .filter(|found| !found.is_clean())
        .collect();
    match (differing.as_slice(), all.not_verified.as_slice()) {
        ([], []) => Ok(()),
        ([one], []) => verdict(one, repair, damaged_volume(context, one).as_ref()),
        (differing, left) => {
            let names = differing.iter().map(|found| found.volume.as_str());
            let names: Vec<&str> = names
                .chain(left.iter().map(|left| left.volume.as_str()))
                .collect();
            let more = match names.len().saturating_sub(NAMED) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let named = names[..names.len().min(NAMED)].join(", ");
            let failure = Failure::failed(format!(
                "copies differ, are damaged, or could not be compared, in {named}{more}"
            ));
            Err(failure.advise("'ringfence volume verify NAME' shows what to do for each volume"))
        }
    }
}

/// The volume, if damage was found in it. The advice depends on its state.
fn damaged_volume(context: &Context, found: &Verified) -> Option<Volume> {
    if found.damaged.is_empty() {
        return None;
    }
    let name = found.volume.clone();
    context.ask(commands::VolumeShow { name }).ok()
}

/// An error if a difference is left.
fn verdict(found: &Verified, repair: bool, volume: Option<&Volume>) -> Result<(), Failure> {
    if found.is_clean() {
        return Ok(());
    }
    let name = &found.volume;
    if !found.damaged.is_empty() {
        let awaits_copy =
            volume.is_some_and(|it| it.plexes.iter().any(|plex| plex.reason.is_some()));
        let replica_of = volume.and_then(|it| it.replica_of.as_deref());
        let advice = match found.skipped_bytes {
            0 if !awaits_copy => api::model::damage_advice(name, replica_of, &found.damaged),
            _ => "a copy is detached or out of date, and may have them intact: bring its device back first ('ringfence device list'), \
                  wait for the resync, and verify again"
                .to_owned(),
        };
        let message =
            format!("volume {name} has blocks that are damaged in every copy that was read");
        return Err(Failure::failed(message).advise(advice));
    }
    if found.skipped_bytes > 0 && found.mismatched_bytes == found.repaired_bytes {
        return Err(Failure::failed(format!("a copy of volume {name} is detached or out of date")).advise(format!(
            "bring its device back ('ringfence device list', 'ringfence device online NAME'), wait for the resync, and then run: \
             {}",
            advice::command!("volume verify {} --repair", name)
        )));
    }
    if found.mismatched_bytes == found.repaired_bytes {
        return Err(Failure::failed(format!(
            "a copy of the keys of volume {name} was not read, or is not current"
        ))
        .advise(format!(
            "if its device is away, bring it back ('ringfence device list'); then run: {}",
            advice::command!("volume verify {} --repair", name)
        )));
    }
    let advice = if found.undecided_bytes > 0 {
        format!(
            "there is no majority or checksum to decide which copy is correct, so these blocks were not changed. Find the faulty device ('ringfence device \
             list', SMART), then name a good one: {}",
            advice::command!("volume verify {} --repair --believe DEVICE", name)
        )
    } else if repair {
        "some differences could not be repaired. Find the device with errors ('ringfence device list') and replace it".to_owned()
    } else {
        format!(
            "repair them: {}",
            advice::command!("volume verify {} --repair", name)
        )
    };
    Err(Failure::failed(format!("the copies of volume {name} differ")).advise(advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_copy_is_neither_equal_nor_different() {
        let mut found: Verified = serde_json::from_value(json!({
            "volume": "v", "checked_bytes": 512, "skipped_bytes": 512, "mismatched_bytes": 0, "repaired_bytes": 0,
            "mismatches": [], "keys_stale": [], "keys_repaired": 0,
        }))
        .unwrap();
        assert!(
            verified(&found, false).starts_with("only ") && verdict(&found, false, None).is_ok()
        );
        found.keys_stale.push("d2".to_owned());
        assert!(
            verdict(&found, false, None)
                .unwrap_err()
                .advice
                .unwrap()
                .contains("device online")
        );
    }
}
