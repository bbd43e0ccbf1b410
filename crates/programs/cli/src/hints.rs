//! What a usage error suggests. People paste a suggestion without reading it twice, so none destroys anything. A command that
//! can is suggested only with `--help`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, Error};

/// How wrong command lines begin, mostly in the words of ZFS and LVM, and the hint for them. `*` is any word, and
/// `/`, `@` or `=` is a word with that sign.
#[rustfmt::skip]
const HINTS: &[(&str, &str)] = &[
    ("zpool, vgs, vgdisplay, pool list, pool health, pool get", "'ringfence pool status' shows the pool, and 'ringfence pool show' its settings"),
    ("zfs, lvs, lvdisplay, list", "'ringfence volume list' lists the volumes"),
    ("pvs, pvdisplay, disk, disks, device status", "'ringfence device list' lists the disks"),
    ("df, pool df", "'ringfence pool space' shows what takes the space"),
    ("iostat, pool iostat", "'ringfence top' shows the load"),
    ("history, pool history, pool events", "'ringfence events' shows what has happened"),
    ("scrub, verify, device scrub", "'ringfence pool verify' verifies all volumes"),
    ("volume scrub, volume check", "'ringfence volume verify NAME' verifies a volume"),
    ("resilver, pool resilver", "copies are resynchronized automatically; 'ringfence job list' shows the progress"),
    ("pvcreate, vgcreate, vgextend, pool create, pool add, device create", "the first device creates the pool, and each other one extends it; see 'ringfence device add --help'"),
    ("pvmove, pvremove, vgreduce, pool remove", "a device must be empty before it is removed; see 'ringfence device evacuate --help'"),
    ("vgremove, pool destroy, pool delete", "the pool ends with its last device; see 'ringfence device remove --help'"),
    ("pvresize, device resize, device grow", "a disk that has grown is used automatically; 'ringfence device list' shows its size"),
    ("pool replace, device replace * /", "a disk that is not in the pool yet goes after --path; see 'ringfence device replace --help'"),
    ("pool offline, device offline", "see 'ringfence device fail --help'"),
    ("pool online", "see 'ringfence device online --help'"),
    ("pool clear, device clear", "see 'ringfence device clear-errors --help'"),
    ("lvconvert, pool attach, device attach, volume mirror", "each volume has its own number of copies; see 'ringfence volume add-copy --help'"),
    ("pool detach, device detach", "each volume has its own number of copies; see 'ringfence volume remove-copy --help'"),
    ("lvcreate, create, volume add, volume create -s, volume create -V, volume create * -s, volume create * -V", "'ringfence volume create NAME --size SIZE' creates a volume, and --thin makes it sparse"),
    ("lvextend, lvresize", "see 'ringfence volume grow --help'"),
    ("lvreduce, volume shrink, volume reduce", "a volume cannot shrink"),
    ("lvrename", "see 'ringfence volume rename --help'"),
    ("volume protect, volume lock", "the option --protected prevents a deletion; see 'ringfence volume set --help'"),
    ("lvchange, volume set =, volume set * =", "see 'ringfence volume set --help'"),
    ("lvremove, destroy, volume destroy", "see 'ringfence volume delete --help'"),
    ("snapshot destroy", "see 'ringfence snapshot delete --help'"),
    ("volume undelete, volume restore, volume recover, snapshot undelete", "only a backup brings back what was deleted; see 'ringfence snapshot restore --help'"),
    ("volume get, volume status", "'ringfence volume show NAME' shows a volume and its settings"),
    ("volume move", "see 'ringfence volume migrate --help'"),
    ("clone, volume clone, volume copy, snapshot clone", "a clone is made from a snapshot: 'ringfence volume create NAME --from VOLUME@SNAPSHOT'"),
    ("volume snapshot, snapshot take, snapshot @, snapshot -r", "'ringfence snapshot create VOLUME@NAME' takes a snapshot"),
    ("rollback, volume rollback, snapshot revert, snapshot merge", "see 'ringfence snapshot rollback --help'"),
    ("send, volume send, volume export", "see 'ringfence snapshot send --help'"),
    ("receive, recv, snapshot recv", "see 'ringfence snapshot receive --help'"),
    ("snapshot diff", "see 'ringfence snapshot changes --help'"),
    ("snapshot unhold", "see 'ringfence snapshot release --help'"),
    ("snapshots, snapshot holds", "'ringfence snapshot list' lists the snapshots"),
    ("snapshot schedule list, snapshot schedules", "'ringfence snapshot schedule' lists the schedules"),
    ("token create", "see 'ringfence token add --help'"),
    ("grant list, grant ls, grant show", "'ringfence grants' lists the grants"),
    ("alias list, alias ls", "'ringfence alias' lists the aliases"),
];

/// The commands that a typing mistake may be corrected to, besides those that only group others.
const HARMLESS: &str = "alias available changes check connection create events grants health invite list map rename schedule serve \
    show space status top verify wait";

/// `error` with a true hint, and without clap's guesses that are far off or dangerous.
pub(crate) fn with_hint(mut error: Error, root: &Command, arguments: &[OsString]) -> Error {
    let (command, words) = typed(root, arguments);
    let guesses = error.remove(ContextKind::SuggestedSubcommand);
    let hint = HINTS
        .iter()
        .find(|(starts, _)| starts.split(", ").any(|it| begins_with(&words, it)));
    if let Some((_, hint)) = hint {
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![(*hint).into()]),
        );
    } else if let Some(ContextValue::Strings(mut guesses)) = guesses
        && let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand)
    {
        guesses.retain(|guess| {
            let is_near = guess.starts_with(word) || strsim::osa_distance(guess, word) <= 2;
            is_near && command.find_subcommand(guess).is_some_and(is_harmless)
        });
        if !guesses.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(guesses),
            );
        }
    }
    error
}

fn is_harmless(command: &Command) -> bool {
    command.has_subcommands() || HARMLESS.split(' ').any(|it| it == command.get_name())
}

/// The last command that the line names, and the line's words without the global options. Aliases are replaced with names.
fn typed<'a>(root: &'a Command, arguments: &'a [OsString]) -> (&'a Command, Vec<&'a str>) {
    let (mut command, mut words, mut depth) = (root, Vec::new(), 0);
    let mut rest = arguments
        .iter()
        .skip(1)
        .map(|it| it.to_str().unwrap_or_default());
    while let Some(word) = rest.next() {
        let long = word.strip_prefix("--").and_then(|it| it.split('=').next());
        if let Some(global) = root
            .get_arguments()
            .find(|it| long.is_some() && it.get_long() == long)
        {
            if global.get_action().takes_values() && !word.contains('=') {
                rest.next();
            }
        } else if let Some(below) = command
            .find_subcommand(word)
            .filter(|_| depth == words.len())
        {
            (command, depth) = (below, depth + 1);
            words.push(below.get_name());
        } else {
            words.push(word);
        }
    }
    (command, words)
}

fn begins_with(words: &[&str], start: &str) -> bool {
    let mut words = words.iter();
    start.split(' ').all(|wanted| {
        words.next().is_some_and(|word| match wanted {
            "*" => true,
            "/" | "@" | "=" => word.contains(wanted),
            _ => *word == wanted,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn each_hint_is_shown_and_destroys_nothing() {
        let mut root = Cli::definition();
        for (starts, hint) in HINTS {
            for start in starts.split(", ") {
                let line = words(&format!("ringfence {}", start.replace('*', "x")));
                let error = root.try_get_matches_from_mut(&line).expect_err(start);
                let shown = with_hint(error, &root, &line).to_string();
                assert!(shown.contains(hint), "{start}: {shown}");
            }
            for advised in hint.split('\'').skip(1).step_by(2) {
                assert!(
                    advised.ends_with("--help") || is_harmless(typed(&root, &words(advised)).0),
                    "{advised}"
                );
            }
        }
    }

    #[test]
    fn only_a_near_and_harmless_command_is_guessed() {
        for (line, wanted) in [
            ("--state pool --json vol clone a b", Some("--from")),
            ("volume lsit", Some("'list'")),
            ("devcie list", Some("'device'")),
            ("volume deleted", None),
            ("device removed", None),
            ("volume convert", None),
            ("fenced", None),
        ] {
            let error = Cli::read(words(&format!("ringfence {line}")))
                .unwrap_err()
                .to_string();
            let tip = error.lines().find(|it| it.contains("tip:"));
            assert_eq!(tip.is_some(), wanted.is_some(), "{error}");
            assert!(wanted.is_none_or(|it| error.contains(it)), "{error}");
        }
    }
}
