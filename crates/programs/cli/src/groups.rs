//! The commands in `ringfence --help`, grouped by task. clap itself can only list them under one heading.

use clap::Command;

/// Each heading, and its commands in the order in which they are shown.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("Start and check", &["demo", "serve", "status", "health"]),
    (
        "Disks and volumes",
        &["pool", "device", "volume", "snapshot", "job"],
    ),
    ("Servers and sites", &["server", "site", "replica"]),
    (
        "Guests and their access",
        &["grant", "grants", "revoke", "alias", "session", "chap"],
    ),
    ("Fencing", &["keys", "domain", "fence", "unfence", "node"]),
    ("Monitoring", &["top", "events", "alert", "support"]),
    (
        "Who may manage",
        &["token", "client", "certificate", "tenant"],
    ),
];

/// `command` with a help text that lists its commands under these headings.
pub(crate) fn with_groups(command: Command) -> Command {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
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

    /// clap does not wrap these lines.
    #[test]
    fn each_command_fits_into_80_columns() {
        let help = Cli::read(["ringfence", "-h"]).unwrap_err().to_string();
        let (_, groups) = help.split_once(GROUPS[0].0).unwrap();
        let (groups, _) = groups.split_once("Options:").unwrap();
        for line in groups.lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }
}
