//! The commands in `ringfence --help`, grouped by task, and those of daily work in `ringfence -h`. clap itself can only list all
//! under one heading.

use clap::Command;

/// Each heading, and its commands in the order in which they are shown.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("Start and check", &["demo", "serve", "status", "health"]),
    (
        "Disks and volumes",
        &["pool", "device", "volume", "snapshot", "backup", "job"],
    ),
    ("Servers and sites", &["server", "site", "replica"]),
    (
        "Guests and their access",
        &["grant", "grants", "revoke", "alias", "session", "chap"],
    ),
    (
        "Fencing",
        &["cluster", "keys", "domain", "fence", "unfence", "node"],
    ),
    ("Monitoring", &["top", "events", "alert", "support"]),
    (
        "Who may manage",
        &["token", "client", "certificate", "tenant"],
    ),
];

/// The commands of daily work, and what they are for.
const DAILY: [(&str, &str); 12] = [
    (
        "pool status",
        "Show how the pool is, and what needs attention",
    ),
    ("volume", "Create, list, grow and delete virtual disks"),
    ("grant", "Let a guest use a volume"),
    ("cluster", "Make the shared disks of a cluster of guests"),
    ("snapshot", "Take snapshots, and roll volumes back"),
    ("backup", "Back up the pool to a directory, and restore it"),
    ("device", "Add and replace the disks that store the volumes"),
    ("server", "Add servers, and switch between them"),
    ("fence", "Keep a guest of a cluster from its disks"),
    ("unfence", "Let it back in"),
    ("top", "Show which volumes and guests are busy"),
    ("events", "Show what has happened"),
];

/// `command` with help texts that list its commands under these headings.
pub(crate) fn with_groups(command: Command) -> Command {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let list = |heading: &str, rows: &[(&str, &str)]| {
        let rows = rows
            .iter()
            .map(|(name, about)| format!("\n  {literal}{name:width$}{literal:#}  {about}"));
        format!("{header}{heading}:{header:#}{}", String::from_iter(rows))
    };
    let groups = GROUPS.map(|(heading, names)| {
        let about = |name| command.find_subcommand(name).and_then(Command::get_about);
        let abouts = Vec::from_iter(
            names
                .iter()
                .map(|name| about(name).map(ToString::to_string).unwrap_or_default()),
        );
        list(
            heading,
            &Vec::from_iter(names.iter().copied().zip(abouts.iter().map(String::as_str))),
        )
    });
    let (short, long) = (list("Daily work", &DAILY), groups.join("\n\n"));
    // Only the texts before and after the options can differ between -h and --help.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    command
        .before_help(short)
        .before_long_help(long)
        .help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_short_help_has_only_daily_work_and_says_where_the_rest_is() {
        let help = Cli::read(["ringfence", "-h"]).unwrap_err().to_string();
        assert!(
            help.contains("'ringfence --help'") && !help.contains("tenant"),
            "{help}"
        );
        for (name, _) in DAILY {
            let asked = Cli::read(
                ["ringfence"]
                    .into_iter()
                    .chain(name.split(' '))
                    .chain(["-h"]),
            );
            assert_eq!(
                asked.unwrap_err().kind(),
                clap::error::ErrorKind::DisplayHelp,
                "{name}"
            );
            assert!(help.contains(&format!("\n  {name} ")), "{name}");
        }
    }

    /// A wrapped line would lose its indentation.
    #[test]
    fn each_command_fits_into_80_columns() {
        let help = Cli::read(["ringfence", "--help"]).unwrap_err().to_string();
        let (_, groups) = help.split_once(GROUPS[0].0).unwrap();
        let (groups, _) = groups.split_once("Options:").unwrap();
        for line in groups.lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }
}
