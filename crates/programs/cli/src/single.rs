//! The definition of a single command. Defining all commands takes longer than most of them need to run.

use std::convert::identity;
use std::ffi::OsString;

use clap::{Args, Command, Subcommand};

/// Adds the arguments and subcommands of a command.
type Define = fn(Command) -> Command;

/// The commands that scripts run often. The others are read with the whole definition.
const COMMANDS: &[(&str, Define)] = &[
    ("serve", api::serve::ServeArgs::augment_args),
    ("status", identity),
    ("health", identity),
    ("alert", group::<crate::alert::AlertCommand>),
    ("pool", group::<crate::pool::PoolCommand>),
    ("server", group::<crate::server::ServerCommand>),
    ("head", group::<crate::head::HeadCommand>),
    ("machine", group::<crate::machine::MachineCommand>),
    ("device", group::<crate::device::DeviceCommand>),
    ("volume", group::<crate::volume::VolumeCommand>),
    ("snapshot", group::<crate::snapshot::SnapshotCommand>),
    ("backup", group::<crate::backup::BackupCommand>),
    ("cluster", crate::cluster::ClusterArgs::augment_args),
    ("site", group::<crate::site::SiteCommand>),
    ("replica", group::<crate::replica::ReplicaCommand>),
    ("job", group::<crate::job::JobCommand>),
    ("domain", group::<crate::domain::DomainCommand>),
    ("fence", crate::domain::race::FenceArgs::augment_args),
    ("unfence", crate::domain::race::UnfenceArgs::augment_args),
    ("grant", crate::grant::GrantArgs::augment_args),
    ("grants", crate::grant::GrantsArgs::augment_args),
    ("revoke", crate::grant::RevokeArgs::augment_args),
    ("alias", crate::alias::AliasArgs::augment_args),
    ("keys", crate::keys::KeysArgs::augment_args),
    ("session", group::<crate::session::SessionCommand>),
    ("top", crate::top::TopArgs::augment_args),
    ("events", crate::events::EventsArgs::augment_args),
    ("tenant", group::<crate::tenant::TenantCommand>),
    ("token", group::<crate::token::TokenCommand>),
    ("chap", group::<crate::chap::ChapCommand>),
    (
        "certificate",
        group::<crate::certificate::CertificateCommand>,
    ),
];

fn group<S: Subcommand>(command: Command) -> Command {
    S::augment_subcommands(command.subcommand_required(true))
}

/// The first of these commands whose name is among `words`.
pub(crate) fn named_in(words: &[OsString]) -> Option<Command> {
    let find = |word: &OsString| COMMANDS.iter().find(|(name, _)| word == *name);
    let (name, define) = words.iter().find_map(find)?;
    Some(define(Command::new(*name)))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_command_is_defined_as_in_the_whole_definition() {
        let describe = |command: &Command| {
            let arguments = Vec::from_iter(command.get_arguments());
            let groups = Vec::from_iter(command.get_groups());
            let subcommands = Vec::from_iter(command.get_subcommands());
            let is_group = command.is_subcommand_required_set();
            format!("{arguments:?} {groups:?} {subcommands:?} {is_group}")
        };
        let whole = Cli::command();
        for &(name, _) in COMMANDS {
            let single = named_in(&[name.into()]).unwrap();
            assert!(
                describe(&single) == describe(whole.find_subcommand(name).unwrap()),
                "{name}"
            );
        }
    }

    #[test]
    fn a_value_is_not_taken_for_the_command() {
        let words = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
        assert!(Cli::read_single(&words("ringfence --json volume info status")).is_some());
        let cli = Cli::read(words("ringfence --state health status")).unwrap();
        assert!(matches!(cli.command, crate::Command::Status), "{cli:?}");
        let cli = Cli::read(words("ringfence vol show status")).unwrap();
        assert!(matches!(cli.command, crate::Command::Volume(_)), "{cli:?}");
    }
}
