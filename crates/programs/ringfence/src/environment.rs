//! The options of `ringfence serve` from variables, as `/etc/ringfence/ringfence.env` sets them.
//!
//! `--chap-file` has the variable `RINGFENCE_CHAP_FILE`, and so on. The names are derived from the options, so a new option needs
//! nothing here.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use api::failure::Failure;
use api::names::comment_in;
use api::serve::ServeArgs;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Args, Command};
use cli::Cli;

const PREFIX: &str = "RINGFENCE_";

/// Variables that are no option of `serve`: those of the unit, of clients, of a restart, and of the test suite.
const OTHERS: [&str; 18] = [
    "OPTIONS",
    "STATE",
    "HOST",
    "TOKEN",
    "CA_FILE",
    "TENANT",
    "NODE_OPTIONS",
    "STARTED_AGAIN",
    "STARTED_AFTER_IMPORT",
    "SEED",
    "LONG",
    "STEPS",
    "CRASH_POINTS",
    "BINARY",
    "CASES",
    "FAULTS",
    "PICTURES",
    "SCRATCH",
];

/// Adds the options that variables set to a command line of `serve`. Returns warnings about variables that have no effect.
pub fn add_options(arguments: &mut Vec<OsString>) -> Result<Vec<String>, Failure> {
    if !arguments.iter().any(|argument| argument == "serve") {
        return Ok(Vec::new());
    }
    let command = Cli::with_only(ServeArgs::augment_args(Command::new("serve")));
    let matches = command
        .clone()
        .ignore_errors(true)
        .try_get_matches_from(arguments.iter());
    let is_serve = matches.is_ok_and(|matches| matches.subcommand_name() == Some("serve"));
    let Some(serve) = command.find_subcommand("serve").filter(|_| is_serve) else {
        return Ok(Vec::new());
    };
    let mut variables: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| {
            let name = name.to_str()?.strip_prefix(PREFIX)?.to_owned();
            Some((name, value.to_string_lossy().trim().to_owned()))
        })
        .collect();
    if let Some(options) = variables.get("OPTIONS").filter(|_| {
        arguments
            .iter()
            .any(|it| it.as_encoded_bytes().starts_with(b"#"))
    }) {
        refuse_comment("OPTIONS", options)?;
    }
    if let Some(state) = variables
        .get("STATE")
        .filter(|state| !Path::new(state).exists())
    {
        refuse_comment("STATE", state)?;
    }

    let (mut warnings, mut known) = (Vec::new(), Vec::new());
    if variables
        .get("OPTIONS")
        .is_some_and(|options| !is_expanded(options, arguments))
    {
        warnings.push(format!(
            "{PREFIX}OPTIONS is ignored, because its words are not on the command line; start the daemon with 'ringfence serve \
             ${PREFIX}OPTIONS' as the packaged unit does, or give each option its own variable"
        ));
    }
    for option in serve.get_arguments().filter(|option| !option.is_hide_set()) {
        let Some(long) = option.get_long() else {
            continue;
        };
        // The released name of an option comes first, so its variable still has the effect that it had.
        let mut longs = option.get_all_aliases().unwrap_or_default();
        longs.push(long);
        let given = longs.iter().find(|long| {
            let is_it = |it: &OsString| {
                it.to_string_lossy().split('=').next() == Some(&format!("--{long}"))
            };
            arguments.iter().any(is_it)
        });
        let mut set = longs.iter().filter_map(|long| {
            let name = variable_name(long);
            let value = variables.remove(&name).filter(|value| !value.is_empty())?;
            Some((name, value))
        });
        let first = set.next();
        warnings.extend(set.zip(&first).map(|((second, _), (first, _))| {
            format!(
                "{PREFIX}{second} is ignored, because {PREFIX}{first} is set; remove one of them"
            )
        }));
        match (first, given) {
            (Some((name, _)), Some(long)) => warnings.push(format!(
                "{PREFIX}{name} is ignored, because {PREFIX}OPTIONS or the command line has --{long}; remove one of them"
            )),
            // clap reads these variables itself. A pool may keep a target name with a comment, so the daemon checks that.
            (Some((name, value)), None) if option.get_env().is_none() => {
                arguments.extend(as_arguments(serve, option, &name, &value)?.into_iter().map(OsString::from));
            }
            _ => {}
        }
        known.push(variable_name(long));
    }
    for name in variables
        .keys()
        .filter(|name| !OTHERS.contains(&name.as_str()))
    {
        let advice = match similar(name, &known) {
            Some(similar) => format!("did you mean {PREFIX}{similar}?"),
            None => format!(
                "each option of 'ringfence serve --help' has a variable, such as {PREFIX}PORTAL for --portal"
            ),
        };
        warnings.push(format!(
            "{PREFIX}{name} is not a known variable, and is ignored; {advice}"
        ));
    }
    Ok(warnings)
}

/// `CHAP_FILE` for `chap-file`.
fn variable_name(long: &str) -> String {
    long.to_uppercase().replace('-', "_")
}

/// Whether each word of `options` is on the command line. systemd removes quotes and backslashes.
fn is_expanded(options: &str, arguments: &[OsString]) -> bool {
    let words = |text: &str| -> Vec<String> {
        let bare = text.replace(['"', '\'', '\\'], "");
        bare.split_whitespace().map(str::to_owned).collect()
    };
    let given = Vec::from_iter(arguments.iter().flat_map(|it| words(&it.to_string_lossy())));
    words(options).iter().all(|word| given.contains(word))
}

/// The variable that a misspelled `name` probably stands for. Case and underscores do not count.
fn similar<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    let letters = |text: &str| text.replace(['_', '-'], "").to_uppercase().into_bytes();
    let typed = letters(name);
    // How many letters are left between the common beginning and the common end.
    let difference = |other: &&str| {
        let other = letters(other);
        let start = typed.iter().zip(&other).take_while(|(a, b)| a == b).count();
        let ends = typed[start..].iter().rev().zip(other[start..].iter().rev());
        typed.len().max(other.len()) - start - ends.take_while(|(a, b)| a == b).count()
    };
    let names = || known.iter().map(String::as_str).chain(["OPTIONS", "STATE"]);
    names()
        .min_by_key(difference)
        .filter(|it| difference(it) <= 2)
        .or_else(|| names().find(|it| name.starts_with(*it) || it.starts_with(name)))
}

fn refuse_comment(name: &str, value: &str) -> Result<(), Failure> {
    // A path or a URL may have a '#' within a word.
    match value
        .match_indices(' ')
        .find_map(|(at, _)| comment_in(&value[at..]))
    {
        Some(comment) => Err(Failure::usage(format!(
            "{PREFIX}{name} ends with the comment {comment:?}"
        ))
        .advise(
            "systemd takes the whole line as the value: move the comment to a line of its own",
        )),
        None => Ok(()),
    }
}

/// The arguments that the value of an option's variable stands for.
fn as_arguments(
    serve: &Command,
    option: &Arg,
    name: &str,
    value: &str,
) -> Result<Vec<String>, Failure> {
    refuse_comment(name, value)?;
    let flag = format!("--{}", option.get_long().unwrap_or_default());
    let values: Vec<&str> = match option.get_action() {
        ArgAction::SetTrue => {
            return match value.to_lowercase().as_str() {
                "yes" | "true" | "on" | "1" => Ok(vec![flag]),
                "no" | "false" | "off" | "0" => Ok(Vec::new()),
                _ => Err(Failure::usage(format!(
                    "{PREFIX}{name} must be yes or no, not {value:?}"
                ))),
            };
        }
        ArgAction::Append => value
            .split([' ', '\t', ','])
            .filter(|it| !it.is_empty())
            .collect(),
        _ => vec![value],
    };
    let arguments: Vec<String> = values
        .iter()
        .map(|value| format!("{flag}={value}"))
        .collect();
    // The error for the whole command line would not name the variable.
    let alone = std::iter::once("serve").chain(arguments.iter().map(String::as_str));
    if let Err(error) = serve.clone().try_get_matches_from(alone)
        && error.kind() == ErrorKind::ValueValidation
        && let Some(why) = error
            .to_string()
            .lines()
            .next()
            .filter(|line| line.contains(&flag))
    {
        let why = why.trim_start_matches("error: ");
        return Err(Failure::usage(format!("{PREFIX}{name}: {why}")));
    }
    Ok(arguments)
}
