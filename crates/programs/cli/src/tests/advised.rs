//! Every command that a message or the help advises is accepted by the parser.
//!
//! The commands are found in the source of all crates, so a new one needs no entry here.

use std::collections::BTreeMap;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Command, FromArgMatches};

use crate::Cli;

/// Values for a `{}` or a word in capitals. The first one that the argument accepts is used.
const SAMPLES: &str = "x 1G 2 1h v@s iqn.2026-11.com.example:x 10.0.0.1 10.0.0.1:1 rw read on 200% resync ceph repair 0xa1";

/// Texts in which the program's name begins no advice.
const NOT_ADVICE: [&str; 6] = [
    "pvesm add ringfence",
    "kubectl -n ringfence",
    "[OPTIONS]",
    "ringfence COMMAND --help",
    "ringfence serve ${PREFIX}",
    "runs ringfence {version}",
];

/// A command without the program's name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Advised {
    /// The template of an `advice::command!`, with all its options.
    Built(String),
    /// A part of a sentence.
    Written(String),
}

#[test]
fn every_advised_command_parses() {
    let mut root = Cli::definition();
    let mut found = BTreeMap::new();
    search(&tools::checkout::root().join("crates"), &root, &mut found);
    for text in help_texts(&root) {
        found.extend(
            in_sentence(&text, &root)
                .into_iter()
                .map(|it| (it, "the help".to_owned())),
        );
    }
    assert!(found.len() > 400, "{} commands were found", found.len());
    let wrong = found.iter().filter_map(|(command, place)| {
        let why = check(command, &mut root).err()?;
        Some(format!("{place}: {command:?}: {why}"))
    });
    let wrong = Vec::from_iter(wrong);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn each_kind_of_mistake_is_found() {
    let mut root = Cli::definition();
    for source in [
        r#"advice::command!("device online {} PATH", name)"#,
        r#"advice::command!("device replace {}", name)"#,
        r#"advice::command!("device online {}", name).with_option("--at {}", path)"#,
        r#"format!("run 'ringfence device online {name}'")"#,
        r#"format!("run: ringfence {what}")"#,
        r#"('"', "see `ringfence devise list`")"#,
        r#""see 'ringfence device list --al'""#,
        r#""run: ringfence volume set NAME --writes fast""#,
        "\"see 'ringfence \\\n    device lost'\"",
    ] {
        let found = in_source(source, &root);
        assert_eq!(found.len(), 1, "{source}");
        assert!(check(&found[0], &mut root).is_err(), "{source}");
    }
}

fn search(folder: &Path, root: &Command, found: &mut BTreeMap<Advised, String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy();
        // The demo runs the commands that it prints.
        if name.ends_with("tests") || path.ends_with("src/demo") {
            continue;
        }
        if path.is_dir() {
            search(&path, root, found);
        } else if path.extension().is_some_and(|it| it == "rs") {
            let source = std::fs::read_to_string(&path).unwrap();
            // Clippy allows no item after the module of tests.
            let source = source.split("\nmod tests {").next().unwrap();
            if source.contains("ringfence ") || source.contains("command!") {
                let commands = in_source(source, root).into_iter();
                found.extend(commands.map(|it| (it, path.display().to_string())));
            }
        }
    }
}

/// The texts that clap takes from comments.
fn help_texts(command: &Command) -> Vec<String> {
    let arguments = command
        .get_arguments()
        .filter_map(|it| it.get_long_help().or(it.get_help()));
    let own = arguments.chain(command.get_long_about().or(command.get_about()));
    let below = command.get_subcommands().flat_map(help_texts);
    own.map(ToString::to_string).chain(below).collect()
}

fn in_source(source: &str, root: &Command) -> Vec<Advised> {
    let (mut built, mut found) = (Vec::<String>::new(), Vec::new());
    for (before, text) in literals(source) {
        if before.ends_with("command!(") {
            built.push(text);
        } else if before.ends_with(".with_option(") || before.ends_with(".with_flag(") {
            *built.last_mut().unwrap() += &format!(" {text}");
        } else {
            found.extend(in_sentence(&text, root));
        }
    }
    found.extend(built.into_iter().map(Advised::Built));
    found
}

/// The string literals of Rust source, each with the source before it.
fn literals(source: &str) -> Vec<(&str, String)> {
    let (mut found, mut at) = (Vec::new(), 0);
    let length_to = |from: usize, end: &str| source[from..].find(end).unwrap();
    loop {
        at += match source.as_bytes()[at..] {
            [] => return found,
            [b'/', b'/', ..] => length_to(at, "\n"),
            [b'\'', b'"', b'\'', ..] | [b'\\', b'"', b'\'', ..] => 3,
            [b'"', ..] => {
                let before = source[..at].trim_end_matches('#');
                let (text, length) = if before.ends_with('r') {
                    let length = length_to(at + 1, &format!("\"{}", &source[before.len()..at]));
                    (source[at + 1..][..length].to_owned(), length)
                } else {
                    unescaped(&source[at + 1..])
                };
                found.push((before.trim_end(), text));
                length + 2
            }
            _ => 1,
        };
    }
}

/// The text up to the closing quote, and its length in the source.
fn unescaped(source: &str) -> (String, usize) {
    let (mut text, mut characters) = (String::new(), source.char_indices().peekable());
    loop {
        match characters.next().unwrap() {
            (length, '"') => return (text, length),
            (_, '\\') => match characters.next().unwrap().1 {
                '\n' => while characters.next_if(|it| it.1.is_whitespace()).is_some() {},
                'n' => text.push('\n'),
                other => text.push(other),
            },
            (_, other) => text.push(other),
        }
    }
}

/// A command ends at its closing quote. Without quotes, it ends where the sentence or the shell's line goes on.
fn in_sentence(text: &str, root: &Command) -> Vec<Advised> {
    if !text.contains("ringfence ") {
        return Vec::new();
    }
    let lines = Vec::from_iter(text.split("\\\n").map(str::trim));
    let text = lines.join(" ");
    let found = text.match_indices("ringfence ").filter_map(|(at, name)| {
        let (before, rest) = (&text[..at], &text[at + name.len()..]);
        let line = text[before.rfind('\n').map_or(0, |it| it + 1)..]
            .lines()
            .next()?;
        if before.ends_with("fence_") || NOT_ADVICE.iter().any(|it| line.contains(it)) {
            return None;
        }
        if let Some(quote @ ('\'' | '`' | '"')) = before.chars().last() {
            return rest.split(quote).next();
        }
        // Only an example has punctuation inside its arguments.
        let ends = ["\n", "  ", " |", " &", " >", ", ", ";", ")"];
        let ends = if before.ends_with("\n  ") {
            &ends[..5]
        } else {
            &ends[..]
        };
        let command = &rest[..ends
            .iter()
            .filter_map(|it| rest.find(it))
            .min()
            .unwrap_or(rest.len())];
        let follows = |words: &[&str]| words.iter().any(|it| before.ends_with(it));
        let is_command = command.starts_with(['-', '{'])
            || follows(&["with: ", "run: ", "run ", "\n  "])
            || root.find_subcommand(command.split(' ').next()?).is_some();
        (is_command && !follows(&[" a ", " the ", " for "])).then_some(command)
    });
    found.map(|it| Advised::Written(it.to_owned())).collect()
}

fn check(advised: &Advised, root: &mut Command) -> Result<(), String> {
    let line = match advised {
        Advised::Written(line) if line.replace("{{", "").replace("{\"", "").contains('{') => {
            return Err("build a command that has a value with advice::command!".to_owned());
        }
        Advised::Written(line) | Advised::Built(line) => line,
    };
    let words = shlex::split(line).ok_or("a quote is not closed")?;
    if only_names(&words, root) {
        return Ok(());
    }
    let mut typed = vec!["ringfence".to_owned()];
    for word in words {
        let is_blank = word
            .chars()
            .all(|c| c.is_ascii_uppercase() || ".,:@".contains(c));
        let word = if is_blank { "{}".to_owned() } else { word };
        let mut filled = SAMPLES.split(' ').map(|it| word.replace("{}", it));
        let accepted = filled.find(|value| {
            *value == word
                || !matches!(
                    root.try_get_matches_from_mut(typed.iter().chain([value]))
                        .map_err(|it| it.kind()),
                    Err(ErrorKind::InvalidValue | ErrorKind::ValueValidation)
                )
        });
        typed.push(accepted.unwrap_or(word));
    }
    let matches = root.try_get_matches_from_mut(typed);
    match matches.and_then(|mut it| Cli::from_arg_matches_mut(&mut it)) {
        Err(error) if error.kind() != ErrorKind::DisplayHelp => Err(error.to_string()),
        _ => Ok(()),
    }
}

/// Whether the words name a command and perhaps its options, without any value, as in "add one with 'ringfence device add'".
fn only_names(words: &[String], command: &Command) -> bool {
    if let Some(below) = words.first().and_then(|it| command.find_subcommand(it)) {
        return only_names(&words[1..], below);
    }
    words.iter().all(|word| {
        let mut options = command.get_arguments().filter_map(|it| it.get_long());
        options.any(|it| word.strip_prefix("--") == Some(it))
    })
}
