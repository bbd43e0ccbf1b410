//! Generates `docs/commands.md` from the definitions of the commands.

use clap::{Arg, Command, CommandFactory};

use crate::Cli;
use crate::groups::GROUPS;

const INTRODUCTION: &str = "\
# Command reference

This page is generated from the program. `ringfence COMMAND --help` also shows examples. [Exit codes](cli.md) and
[JSON output](json.md) have their own pages.

";

/// To bring the page up to date, run this test with `UPDATE_DOCS=1`.
#[test]
fn the_reference_is_current() {
    tools::generated::assert_current("docs/commands.md", |_| page());
}

fn page() -> String {
    let root = Cli::command();
    let mut text = format!("{INTRODUCTION}| task | commands |\n| --- | --- |\n");
    for (heading, names) in GROUPS {
        let links = names.iter().map(|it| format!("[{it}](#ringfence-{it})"));
        text += &format!("| {heading} | {} |\n", Vec::from_iter(links).join(", "));
    }
    text += &format!("\n## Options of every command\n{}", arguments(&root));
    for (heading, names) in GROUPS {
        text += &format!("\n## {heading}\n");
        for name in names {
            text += &section(root.find_subcommand(name).unwrap(), "ringfence", "###");
        }
    }
    text
}

fn section(command: &Command, parent: &str, level: &str) -> String {
    let name = format!("{parent} {}", command.get_name());
    let about = escaped(&command.get_about().unwrap().to_string());
    let mut text = format!("\n{level} {name}\n\n{about}.\n{}", arguments(command));
    for below in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        text += &section(below, &name, "####");
    }
    text
}

/// A list, with the positional arguments first.
fn arguments(command: &Command) -> String {
    let options = command.get_arguments().filter(|it| !it.is_positional());
    let all = command.get_positionals().chain(options);
    let items: String = all.filter(|it| !it.is_hide_set()).map(item).collect();
    match items.is_empty() {
        true => items,
        false => format!("\n{items}"),
    }
}

fn item(argument: &Arg) -> String {
    let takes_values = argument.get_action().takes_values();
    let mut text = escaped(&argument.get_help().unwrap().to_string());
    if argument.is_required_set() && !argument.is_positional() {
        text += " [required]";
    }
    if let Some(default) = argument.get_default_values().first() {
        text += &format!(" [default: {}]", escaped(&default.to_string_lossy()));
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(" [variable: `{}`]", variable.display());
    }
    let values = argument.get_possible_values().into_iter();
    // The parser of a switch lists `true` and `false`, but its usage has the words to type.
    let has_words = takes_values && !usage(argument).ends_with("on|off");
    for value in values.filter(|it| has_words && !it.is_hide_set()) {
        text += &format!("\n  - `{}`", value.get_name());
        if let Some(help) = value.get_help() {
            text += &format!(": {}", escaped(&help.to_string()));
        }
    }
    format!("- `{}`: {text}\n", usage(argument))
}

fn usage(argument: &Arg) -> String {
    let value = match argument.get_value_names() {
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    let Some(long) = argument.get_long() else {
        let is_repeated = matches!(argument.get_action(), clap::ArgAction::Append);
        let value = value + if is_repeated { "..." } else { "" };
        return match argument.is_required_set() {
            true => value,
            false => format!("[{value}]"),
        };
    };
    let short = argument.get_short().map(|short| format!("-{short}, "));
    let flag = format!("{}--{long}", short.unwrap_or_default());
    match argument.get_action().takes_values() {
        true if argument.is_require_equals_set() => format!("{flag}={value}"),
        true => format!("{flag} {value}"),
        false => flag,
    }
}

fn escaped(text: &str) -> String {
    text.replace('*', "\\*").replace('<', "\\<")
}
