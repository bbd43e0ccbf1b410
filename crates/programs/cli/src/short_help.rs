//! What `-h` shows: the options that most people need, and the first examples. `--help` shows everything.

use clap::Command;

/// The commands that have more options than `-h` shows, and the ones that it shows.
#[rustfmt::skip]
const USUAL_OPTIONS: &[(&str, &str)] = &[
    ("ringfence", "json"),
    ("ringfence alert add", "webhook command from fences"),
    ("ringfence backup create", "label increments chains warn-after secrets"),
    ("ringfence chap add", "secret-file initiator replace"),
    ("ringfence device add", "size force"),
    ("ringfence domain create", "volumes quorum-device quorum-server"),
    ("ringfence node", "domain-disk listen peer on-won on-lost watchdog"),
    ("ringfence pool address add", "interface nvme"),
    ("ringfence pool recover", "lost dry-run"),
    ("ringfence pool set", "repair-after overcommit warn-at verify-every"),
    ("ringfence replica create", "to every rate"),
    ("ringfence replica promote", "force at members dry-run"),
    ("ringfence replica set", "every rate pause keep add remove"),
    ("ringfence serve", "portal nvme http link"),
    ("ringfence snapshot receive", "copies thin on"),
    ("ringfence snapshot restore", "from copies thin on"),
    ("ringfence snapshot rollback", "detach dry-run"),
    ("ringfence snapshot schedule", "all label every at keep"),
    ("ringfence snapshot send", "since"),
    ("ringfence tenant create", "quota volumes iops rate"),
    ("ringfence tenant set", "quota volumes iops rate"),
    ("ringfence volume create", "size copies thin on from from-file"),
    ("ringfence volume migrate", "to thin thick rate detach"),
    ("ringfence volume set", "protected checksums verify-every iops rate"),
];

/// How many examples `-h` shows.
const EXAMPLES: usize = 3;

/// `command`, whose whole name is `name`, and all commands below it with their short help.
pub(crate) fn with_short_help(mut command: Command, name: &str) -> Command {
    if let Some((_, usual)) = USUAL_OPTIONS.iter().find(|(it, _)| *it == name) {
        command = command.mut_args(|argument| {
            let is_rare = argument
                .get_long()
                .is_some_and(|long| !usual.split(' ').any(|it| it == long));
            argument.hide_short_help(is_rare)
        });
    }
    let notes = command.get_after_help().map(ToString::to_string);
    if let Some(notes) = notes.filter(|it| it.starts_with("Examples:")) {
        let examples = notes.split("\n\n").next().unwrap_or_default();
        let next = examples.match_indices("\n  ringfence ").nth(EXAMPLES);
        let first = examples[..next.map_or(examples.len(), |(at, _)| at)].to_owned();
        command = command.after_help(first).after_long_help(notes);
    }
    command.mut_subcommands(|below| {
        let name = format!("{name} {}", below.get_name());
        with_short_help(below, &name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;

    /// Returns how many rows of the table it has met.
    fn check(command: &Command, name: &str) -> usize {
        let options = command
            .get_arguments()
            .filter(|it| !it.is_positional() && !it.is_hide_set());
        let (rare, usual): (Vec<_>, Vec<_>) = options.partition(|it| it.is_hide_short_help_set());
        assert!(usual.len() <= 6, "{name} needs a row in USUAL_OPTIONS");
        assert!(
            !rare.iter().any(|it| it.is_required_set()),
            "{name} hides a required option"
        );
        let row = USUAL_OPTIONS.iter().find(|(it, _)| *it == name);
        assert!(
            row.is_none_or(|(_, it)| it.split(' ').count() == usual.len()),
            "{name} lacks an option of its row"
        );
        let below = command.get_subcommands().filter(|it| !it.is_hide_set());
        let rows: usize = below
            .map(|it| check(it, &format!("{name} {}", it.get_name())))
            .sum();
        rows + usize::from(row.is_some())
    }

    #[test]
    fn no_command_shows_more_than_six_options() {
        assert_eq!(check(&Cli::definition(), "ringfence"), USUAL_OPTIONS.len());
    }

    #[test]
    fn the_long_help_has_what_the_short_one_leaves_out() {
        let help = |flag| {
            Cli::read(["ringfence", "volume", "create", flag])
                .unwrap_err()
                .to_string()
        };
        let (short, long) = (help("-h"), help("--help"));
        assert!(
            short.contains("--copies") && short.contains("'--help'"),
            "{short}"
        );
        for rare in ["--stripe-unit", "--token-file", "--persist always"] {
            assert!(
                !short.contains(rare) && long.contains(rare),
                "{rare}: {short}"
            );
        }
    }
}
