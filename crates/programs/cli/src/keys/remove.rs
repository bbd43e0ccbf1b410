//! `ringfence keys remove` and `ringfence keys clear`: registrations of a healthy volume that nobody is left to remove.

use api::commands;
use api::failure::Failure;
use api::model::{Keys, registration_key};
use api::names::owned_name;
use api::protocol::WhichKeys;
use clap::Args;

use super::super::Context;
use super::super::confirm::{confirm, show_first};
use super::{describe, registrations, reservation};

/// `keys remove`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence keys remove shared 0x00000000000000a1
  ringfence keys remove shared iqn.2026-11.com.example:vm1      all keys of this initiator

Use this for a guest that is dead and cannot unregister itself. Its reservation is released. The command returns when \
all in-flight I/O from the owners of these keys has ended. After that, none of that I/O reaches the volume.

A guest that is still running can register again. To block it, run 'ringfence grant VOLUME INITIATOR none'.")]
pub struct RemoveArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub volume: String,
    /// The key, as 'ringfence keys VOLUME' shows it, or the iSCSI name or NQN of its owner
    #[arg(value_name = "KEY|INITIATOR", value_parser = which)]
    pub which: WhichKeys,
    /// What is asked before.
    #[command(flatten)]
    pub ask: AskArgs,
}

/// `keys clear`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  ringfence keys clear shared

Use this for a cluster that is stopped, or that must start again from scratch. Afterwards, every initiator with a grant \
may write until one reserves the volume again. The command returns when all in-flight I/O from the registered initiators \
has ended.")]
pub struct ClearArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub volume: String,
    /// What is asked before.
    #[command(flatten)]
    pub ask: AskArgs,
}

/// What is asked before registrations go.
#[derive(Clone, Copy, Debug, Args)]
pub struct AskArgs {
    /// Show what would be removed, without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

fn which(text: &str) -> Result<WhichKeys, String> {
    match registration_key(text) {
        Ok(key) => Ok(WhichKeys::Key(format!("{key:#018x}"))),
        Err(_) if text.contains('.') => Ok(WhichKeys::Initiator(api::names::fold(
            api::pasted::pasted_initiator(text),
        ))),
        Err(error) => Err(format!(
            "{error}; you can also give the iSCSI name or NQN of its owner"
        )),
    }
}

/// Carries `keys remove` out.
pub(super) fn remove(context: &Context, args: RemoveArgs) -> Result<(), Failure> {
    run(context, args.volume, args.which, args.ask)
}

/// Carries `keys clear` out.
pub(super) fn clear(context: &Context, args: ClearArgs) -> Result<(), Failure> {
    run(context, args.volume, WhichKeys::All, args.ask)
}

fn run(context: &Context, volume: String, which: WhichKeys, ask: AskArgs) -> Result<(), Failure> {
    let request = commands::Keys {
        volume: volume.clone(),
    };
    let keys = context.ask(request)?;
    let (Some(generation), None) = (keys.generation, &keys.reason) else {
        let reason = keys.reason.as_deref().unwrap_or("they cannot be read");
        return Err(Failure::refused(format!(
            "the keys of volume {volume} cannot be changed: {reason}"
        ))
        .advise(format!(
            "bring its devices back ('ringfence device list'), or see: {}",
            advice::command!("keys recover {}", volume)
        )));
    };
    let going = going(&keys, &which);
    if going.registrations.is_empty() && !(which == WhichKeys::All && keys.lost_until.is_some()) {
        return nothing(context, &keys, &which);
    }
    if ask.dry_run {
        return context.output.show(&going, loss);
    }
    show_first(context, &loss(&going));
    if !ask.yes {
        confirm("the volume's name", &volume)?;
    }
    let request = commands::KeysRemove {
        volume,
        which,
        generation,
    };
    let keys = context.ask(request)?;
    context.output.show(&keys, describe)
}

/// Nothing is registered so. For `clear` that is what was wanted.
fn nothing(context: &Context, keys: &Keys, which: &WhichKeys) -> Result<(), Failure> {
    let volume = &keys.volume;
    let what = match which {
        WhichKeys::All => return context.output.show(keys, describe),
        WhichKeys::Key(key) => format!("the key {key}"),
        WhichKeys::Initiator(initiator) => format!("the name {initiator}"),
    };
    Err(Failure::not_found(format!(
        "no initiator is registered on volume {volume} with {what}"
    ))
    .advise(format!(
        "'{}' lists the registrations",
        advice::command!("keys {}", volume)
    )))
}

/// `keys` with only those registrations that go, and the reservation if it goes with them.
fn going(keys: &Keys, which: &WhichKeys) -> Keys {
    let (gone, left): (Vec<_>, Vec<_>) =
        keys.registrations
            .iter()
            .cloned()
            .partition(|registration| match which {
                WhichKeys::Key(key) => registration.key == *key,
                WhichKeys::Initiator(initiator) => registration.initiator == *initiator,
                WhichKeys::All => true,
            });
    Keys {
        reservation: keys
            .reservation
            .clone()
            .filter(|_| !left.iter().any(|registration| registration.holder)),
        registrations: gone,
        ..keys.clone()
    }
}

fn loss(going: &Keys) -> String {
    let reserved = match &going.reservation {
        None => "No reservation is released.".to_owned(),
        Some(held) => format!(
            "THIS RELEASES THE RESERVATION: {}.\nThen every initiator with a grant may write, until one reserves the volume again.",
            reservation(Some(held))
        ),
    };
    format!(
        "These registrations of volume {} will be removed, and their owners' in-flight I/O will be aborted:\n\n{}\n\n{reserved}",
        going.volume,
        registrations(&going.registrations, going.lost_until)
    )
}

#[cfg(test)]
mod tests {
    use api::model::{KeysRegistration, KeysReservation, Quorum, ReservationType};

    use super::*;

    fn keys() -> Keys {
        let registration = |key: &str, name: &str, holder| KeysRegistration {
            key: key.to_owned(),
            initiator: name.to_owned(),
            isid: "0x00023d000001".to_owned(),
            host_id: None,
            target_port: 1,
            aptpl: true,
            holder,
            recovered: false,
        };
        Keys {
            volume: "shared".to_owned(),
            reason: None,
            generation: Some(3),
            lost_until: None,
            reservation: Some(KeysReservation {
                kind: ReservationType::WriteExclusive,
                key: "0x00000000000000a1".to_owned(),
                holder: Some("iqn.x:a".to_owned()),
            }),
            registrations: vec![
                registration("0x00000000000000a1", "iqn.x:a", true),
                registration("0x00000000000000b2", "iqn.x:b", false),
            ],
            replicas: Vec::new(),
            quorum: Quorum::default(),
        }
    }

    #[test]
    fn what_goes_is_shown_with_the_reservation_that_ends() {
        let other = going(&keys(), &which("0xb2").unwrap());
        assert_eq!(other.registrations.len(), 1);
        assert_eq!(other.reservation, None);
        insta::assert_snapshot!(loss(&going(&keys(), &which("iqn.x:A").unwrap())), @r"
        These registrations of volume shared will be removed, and their owners' in-flight I/O will be aborted:

        KEY                 INITIATOR  ISID            PORT  APTPL  HOLDER
        0x00000000000000a1  iqn.x:a    0x00023d000001     1  yes    yes

        THIS RELEASES THE RESERVATION: write-exclusive, held by iqn.x:a with key 0x00000000000000a1.
        Then every initiator with a grant may write, until one reserves the volume again.
        ");
        assert!(which("vm1").is_err());
    }
}
