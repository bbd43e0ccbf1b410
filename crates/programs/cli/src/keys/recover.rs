//! `ringfence keys recover`.

use api::commands;
use api::failure::Failure;
use api::model::{Keys, KeysCopy, KeysRecovery, LostUntil};
use api::names::object_name;
use api::names::owned_name;
use clap::{ArgGroup, Args};
use serde_json::json;

use super::super::Context;
use super::super::confirm::{confirm, show_first};
use super::super::output::{fields, names, table};
use super::{describe, registrations, reservation};

/// `keys recover`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").args(["from", "clear"]).multiple(true)))]
#[command(after_help = "Examples:
  ringfence keys recover shared                          show what each remaining copy would lose
  ringfence keys recover shared --from disk2 --dry-run   show only what this copy would lose
  ringfence keys recover shared --from disk2

Use this only for a volume that is not served because too few copies of its keys remain, or because the copies conflict. \
First try to bring the missing devices back ('ringfence device online'), because then nothing is lost.

Any registration, reservation or fence that the chosen copy does not have is lost. Make sure that no guest that was \
fenced from the volume writes to it.

After the recovery, each initiator receives PERSISTENT RESERVATION INFORMATION LOST until it registers again. Registering \
ends the condition for that initiator only. The condition ends for all initiators, including unregistered ones, when at \
least one has registered and every registration in the copy has been registered again, preempted, unregistered or cleared.

With --until replaced, only REPLACE LOST RESERVATION ends the condition. In both modes, --clear ends it for all \
initiators. You can give --clear with the recovery, or later without --from.")]
pub struct RecoverArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub volume: String,
    /// Use the copy on this device. Without this option, the command shows what each copy holds
    #[arg(long, value_name = "DEV", value_parser = object_name)]
    pub from: Option<String>,
    /// What ends the PERSISTENT RESERVATION INFORMATION LOST condition
    #[arg(
        long,
        value_enum,
        default_value_t,
        conflicts_with = "clear",
        requires = "from"
    )]
    pub until: LostUntil,
    /// Remove all registrations and the reservation, for initiators that cannot send REPLACE LOST RESERVATION
    #[arg(long)]
    pub clear: bool,
    /// Show what would be lost, without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "what")]
    pub yes: bool,
}

/// Carries `keys recover` out.
pub(super) fn run(context: &Context, args: RecoverArgs) -> Result<(), Failure> {
    let RecoverArgs {
        volume,
        from,
        until,
        clear,
        dry_run,
        yes,
    } = args;
    let Some(from) = from else {
        if !clear {
            return choices(context, &volume);
        }
        return clear_lost(context, volume, dry_run, yes);
    };
    let request = commands::KeysRecoverShow {
        volume: volume.clone(),
        from: from.clone(),
    };
    let recovery = context.ask(request)?;
    let until = (!clear).then_some(until);
    let text =
        |recovery: &KeysRecovery| format!("{}\n\n{}", loss(recovery), afterwards(recovery, until));
    if dry_run {
        return context.output.show(&recovery, text);
    }
    show_first(context, &text(&recovery));
    if !yes {
        confirm("the volume's name", &volume)?;
    }
    let request = commands::KeysRecover {
        volume,
        from,
        proof: recovery.proof,
        clear,
        until: until.unwrap_or_default(),
    };
    let keys = context.ask(request)?;
    context.output.show(&keys, describe)
}

/// Shows every version of the keys that is left, with what taking it would lose.
fn choices(context: &Context, volume: &str) -> Result<(), Failure> {
    let request = commands::Keys {
        volume: volume.to_owned(),
    };
    let keys = context.ask(request)?;
    let mut versions: Vec<KeysRecovery> = Vec::new();
    let mut unreadable = None;
    for replica in &keys.replicas {
        let is_it = |version: &KeysRecovery| version.chosen.devices.contains(&replica.device);
        if versions.iter().any(is_it) {
            continue;
        }
        let request = commands::KeysRecoverShow {
            volume: volume.to_owned(),
            from: replica.device.clone(),
        };
        match context.ask(request) {
            Ok(version) => versions.push(version),
            Err(failure) => unreadable = Some(failure),
        }
    }
    match unreadable {
        Some(failure) if versions.is_empty() => Err(failure),
        _ => context.output.show(&json!({ "versions": versions }), |_| {
            all_versions(&versions)
        }),
    }
}

fn all_versions(versions: &[KeysRecovery]) -> String {
    let mut parts = vec![
        "First try to bring the missing devices back ('ringfence device online NAME'), because then nothing is lost."
            .to_owned(),
    ];
    parts.extend(versions.iter().map(|version| {
        format!(
            "With: {}\n\n{}",
            advice::command!(
                "keys recover {} --from {}",
                version.volume,
                version.chosen.devices.first().map_or("DEV", String::as_str)
            ),
            loss(version)
        )
    }));
    parts.join("\n\n")
}

/// Ends the condition after a recovery for everybody.
fn clear_lost(context: &Context, volume: String, dry_run: bool, yes: bool) -> Result<(), Failure> {
    let request = commands::Keys {
        volume: volume.clone(),
    };
    let keys = context.ask(request)?;
    // Nothing is announced that would then be refused.
    if let Some(failure) = not_lost(&keys) {
        return Err(failure);
    }
    if dry_run {
        return context.output.show(&keys, describe);
    }
    let head = "All of these registrations and the reservation will be removed:";
    show_first(
        context,
        &format!(
            "{head}

{}",
            describe(&keys)
        ),
    );
    if !yes {
        confirm("the volume's name", &volume)?;
    }
    let keys = context.ask(commands::KeysClearLost { volume })?;
    context.output.show(&keys, describe)
}

/// Why there is no condition to end.
fn not_lost(keys: &Keys) -> Option<Failure> {
    let volume = &keys.volume;
    match (&keys.reason, keys.lost_until) {
        (None, Some(_)) => None,
        (None, None) => Some(
            Failure::refused(format!(
                "no information about the keys of volume {volume} was lost: there is nothing to recover"
            ))
            .advise(format!(
                "to remove all registrations and the reservation: {}",
                advice::command!("keys clear {}", volume)
            )),
        ),
        (Some(reason), _) => Some(
            Failure::refused(format!("volume {volume} is not served: {reason}")).advise(format!(
                "first choose a copy of its keys: {}",
                advice::command!("keys recover {}", volume)
            )),
        ),
    }
}

/// What would be taken and what would be lost.
fn loss(recovery: &KeysRecovery) -> String {
    let head = fields(&[
        ("Volume", recovery.volume.clone()),
        ("Not served", recovery.reason.clone()),
    ]);
    let mut parts = vec![head, version("TAKEN", &recovery.chosen)];
    parts.extend(recovery.others.iter().map(|other| version("LOST", other)));
    if !recovery.unreadable.is_empty() {
        let rows = recovery
            .unreadable
            .iter()
            .map(|replica| vec![replica.device.clone(), replica.state.clone()]);
        parts.push(format!(
            "Copies that cannot be read may be newer. Changes recorded only on them are LOST:\n{}",
            table(&["COPY ON", "STATE"], &[], rows)
        ));
    }
    parts.join("\n\n")
}

/// What the initiators will meet then.
fn afterwards(recovery: &KeysRecovery, until: Option<LostUntil>) -> String {
    const TOLD: &str = "receives PERSISTENT RESERVATION INFORMATION LOST (44h/01h)";
    let volume = &recovery.volume;
    match until {
        None => "AFTERWARDS (--clear): nothing is registered or reserved. Every initiator may register, and write.\n\
             Initiators that were fenced are no longer fenced."
            .to_owned(),
        Some(LostUntil::Replaced) => format!(
            "AFTERWARDS (--until replaced): every initiator {TOLD}\n\
             until one sends REPLACE LOST RESERVATION, or you run '{}'.\n\
             Registering does not end the condition.",
            advice::command!("keys recover {} --clear", volume)
        ),
        Some(LostUntil::Registered) => {
            let copy = &recovery.chosen;
            let end = match (copy.registrations.is_empty(), &copy.reservation) {
                (true, _) => {
                    "This copy has no registrations: THE FIRST NEW ONE ENDS THE CONDITION FOR ALL. Then every initiator may write."
                }
                (false, None) => {
                    "It ends for all when every registration above has been registered again, preempted, unregistered or cleared.\n\
                     This copy has no reservation: THEN EVERY INITIATOR MAY WRITE, unless the volume is reserved first."
                }
                (false, Some(_)) => {
                    "It ends for all when every registration above has been registered again, preempted, unregistered or cleared.\n\
                     The reservation above stays in force, both until then and afterwards."
                }
            };
            format!(
                "AFTERWARDS (--until registered): every initiator {TOLD}\n\
                 until it registers again. That ends the condition for that initiator only.\n{end}\n\
                 If that is not what you want, use --until replaced."
            )
        }
    }
}

fn version(what: &str, copy: &KeysCopy) -> String {
    format!(
        "{}\n{}",
        fields(&[
            (what, format!("the copy on {}", names(&copy.devices))),
            ("Sequence", copy.sequence.to_string()),
            ("Generation", copy.generation.to_string()),
            ("Reservation", reservation(copy.reservation.as_ref())),
        ]),
        registrations(&copy.registrations, copy.lost_until)
    )
}

#[cfg(test)]
mod tests {
    use api::model::{KeysRegistration, KeysReplica, KeysReservation, ReservationType};

    use super::*;

    fn copy(device: &str, key: &str) -> KeysCopy {
        KeysCopy {
            devices: vec![device.to_owned()],
            sequence: 9,
            generation: 3,
            lost_until: None,
            reservation: Some(KeysReservation {
                kind: ReservationType::WriteExclusive,
                key: key.to_owned(),
                holder: Some("iqn.x:a".to_owned()),
            }),
            registrations: vec![KeysRegistration {
                key: key.to_owned(),
                initiator: "iqn.x:a".to_owned(),
                isid: "0x00023d000001".to_owned(),
                host_id: None,
                target_port: 1,
                aptpl: true,
                holder: true,
                recovered: false,
            }],
        }
    }

    fn recovery() -> KeysRecovery {
        KeysRecovery {
            volume: "shared".to_owned(),
            reason: "fork".to_owned(),
            chosen: copy("d1", "0x0a"),
            others: vec![copy("d2", "0x0b")],
            unreadable: vec![KeysReplica {
                device: "d3".to_owned(),
                state: "missing".to_owned(),
                sequence: None,
            }],
            proof: 1,
        }
    }

    #[test]
    fn the_dialogue_says_what_ends_it_and_for_whom() {
        let mut copies = recovery();
        let held = afterwards(&copies, Some(LostUntil::Registered));
        assert!(held.contains("for that initiator only") && held.contains("stays in force"));
        copies.chosen.reservation = None;
        let open = afterwards(&copies, Some(LostUntil::Registered));
        assert!(open.contains("EVERY INITIATOR MAY WRITE"), "{open}");
        copies.chosen.registrations.clear();
        let empty = afterwards(&copies, Some(LostUntil::Registered));
        assert!(empty.contains("THE FIRST NEW ONE"), "{empty}");
        let replaced = afterwards(&copies, Some(LostUntil::Replaced));
        assert!(
            replaced.contains("REPLACE LOST RESERVATION, or"),
            "{replaced}"
        );
        assert!(afterwards(&copies, None).contains("no longer fenced"));
    }

    #[test]
    fn both_versions_of_a_fork_and_what_cannot_be_read_are_shown() {
        insta::assert_snapshot!(loss(&recovery()), @r"
        Volume      shared
        Not served  fork

        TAKEN        the copy on d1
        Sequence     9
        Generation   3
        Reservation  write-exclusive, held by iqn.x:a with key 0x0a
        KEY   INITIATOR  ISID            PORT  APTPL  HOLDER
        0x0a  iqn.x:a    0x00023d000001     1  yes    yes

        LOST         the copy on d2
        Sequence     9
        Generation   3
        Reservation  write-exclusive, held by iqn.x:a with key 0x0b
        KEY   INITIATOR  ISID            PORT  APTPL  HOLDER
        0x0b  iqn.x:a    0x00023d000001     1  yes    yes

        Copies that cannot be read may be newer. Changes recorded only on them are LOST:
        COPY ON  STATE
        d3       missing
        ");
    }
}
