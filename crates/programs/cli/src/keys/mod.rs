//! `ringfence keys`, and what an operator does to keys.

mod recover;
mod remove;

use api::commands;
use api::failure::Failure;
use api::model::{Keys, KeysRegistration, KeysReservation, LostUntil};
use api::names::owned_name;
use clap::{Args, Subcommand};

use super::Context;
use super::output::{fields, table};

/// `keys`.
#[derive(Debug, Args)]
#[command(
    after_help = "The keys are read from the devices, not from memory, so this shows what the daemon would find after a \
restart.",
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub struct KeysArgs {
    /// The volume's name
    #[arg(value_parser = owned_name, required = true)]
    pub volume: Option<String>,
    /// What else to do.
    #[command(subcommand)]
    pub command: Option<KeysCommand>,
}

/// The commands on keys.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Remove the registration of a dead initiator, and its reservation
    Remove(remove::RemoveArgs),
    /// Remove all registrations and the reservation
    Clear(remove::ClearArgs),
    /// Choose one copy of the keys of a volume that has lost its quorum
    Recover(recover::RecoverArgs),
}

/// Carries `keys` out.
pub fn run(context: &Context, args: KeysArgs) -> Result<(), Failure> {
    let volume = match args {
        KeysArgs {
            command: Some(KeysCommand::Recover(args)),
            ..
        } => return recover::run(context, args),
        KeysArgs {
            command: Some(KeysCommand::Remove(args)),
            ..
        } => return remove::remove(context, args),
        KeysArgs {
            command: Some(KeysCommand::Clear(args)),
            ..
        } => return remove::clear(context, args),
        // Clap requires the name where there is no subcommand.
        KeysArgs { volume, .. } => {
            volume.ok_or_else(|| Failure::usage("the name of a volume is missing"))?
        }
    };
    let request = commands::Keys { volume };
    let mut keys = context.ask(request)?;
    if api::names::tenant::of(&keys.volume).is_none() {
        let holder = keys
            .reservation
            .iter_mut()
            .filter_map(|it| it.holder.as_mut());
        crate::alias::add_to(
            context,
            keys.registrations
                .iter_mut()
                .map(|it| &mut it.initiator)
                .chain(holder),
        );
    }
    context.output.show(&keys, describe)
}

/// A private region in words, as `keys` and the demo show it.
pub fn describe(keys: &Keys) -> String {
    let mut rows = vec![("Volume", keys.volume.clone())];
    rows.extend(keys.reason.iter().map(|why| ("NOT SERVED", why.clone())));
    rows.extend(
        keys.lost_until
            .map(|until| ("LOST", lost(until).to_owned())),
    );
    if let Some(generation) = keys.generation {
        rows.extend([
            ("Generation", generation.to_string()),
            ("Reservation", reservation(keys.reservation.as_ref())),
        ]);
    }
    let quorum = &keys.quorum;
    rows.push((
        "Copies",
        format!(
            "{} of {} current, {} needed",
            quorum.current, quorum.of, quorum.needed
        ),
    ));
    let head = fields(&rows);
    let registrations = match keys.generation {
        None => "the registrations are not known".to_owned(),
        Some(_) => registrations(&keys.registrations, keys.lost_until),
    };
    let replicas = keys.replicas.iter().map(|replica| {
        let sequence = replica.sequence.map_or("-".to_owned(), |s| s.to_string());
        vec![replica.device.clone(), replica.state.clone(), sequence]
    });
    let copies = table(&["COPY ON", "STATE", "SEQUENCE"], &[2], replicas);
    let next = match &keys.reason {
        None => String::new(),
        Some(_) => format!(
            "\n\nBring the missing devices back ('ringfence device online NAME'). If they are permanently lost,\n\
             review the remaining copies and choose one with: {}",
            advice::command!("keys recover {}", keys.volume)
        ),
    };
    format!("{head}\n\n{registrations}\n\n{copies}{next}")
}

fn reservation(reservation: Option<&KeysReservation>) -> String {
    match reservation {
        None => "none".to_owned(),
        Some(reservation) => match &reservation.holder {
            Some(holder) => format!(
                "{}, held by {holder} with key {}",
                reservation.kind, reservation.key
            ),
            None => format!("{}, held by every registrant", reservation.kind),
        },
    }
}

/// The condition of lost information in one line.
const fn lost(until: LostUntil) -> &'static str {
    match until {
        LostUntil::Registered => {
            "until every recovered registration is registered again, preempted, cleared or removed"
        }
        LostUntil::Replaced => "until REPLACE LOST RESERVATION, or 'keys recover VOLUME --clear'",
    }
}

/// Registrations; where information was lost, with what each of them is since.
fn registrations(registrations: &[KeysRegistration], lost: Option<LostUntil>) -> String {
    if registrations.is_empty() {
        return "no registrations".to_owned();
    }
    let yes = |flag: bool| if flag { "yes" } else { "no" }.to_owned();
    let rows = registrations.iter().map(|registration| {
        let since = if registration.recovered {
            "recovered"
        } else {
            "new"
        };
        let (isid, port) = match registration.target_port {
            0 => (
                registration
                    .host_id
                    .as_deref()
                    .unwrap_or("all sessions")
                    .to_owned(),
                "all".to_owned(),
            ),
            port => (registration.isid.clone(), port.to_string()),
        };
        let mut row = vec![
            registration.key.clone(),
            registration.initiator.clone(),
            isid,
            port,
            yes(registration.aptpl),
            yes(registration.holder),
        ];
        row.extend(lost.map(|_| since.to_owned()));
        row
    });
    let has_hosts = registrations
        .iter()
        .any(|registration| registration.host_id.is_some());
    let mut head = vec![
        "KEY",
        "INITIATOR",
        if has_hosts { "ISID OR HOST ID" } else { "ISID" },
        "PORT",
        "APTPL",
        "HOLDER",
    ];
    head.extend(lost.map(|_| "SINCE THE LOSS"));
    table(&head, &[3], rows)
}
