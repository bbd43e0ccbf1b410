//! Every command line of a released version keeps working.

use clap::{Arg, CommandFactory};

use super::parse;
use crate::{Cli, Command};

/// Each line of `released.txt` is a command, a colon, and its arguments: `<NAME>` is positional, `--name=` takes a value, and
/// `--name=a|b` takes one of these words. Add the commands of each release to that file, and never remove anything.
#[test]
fn every_released_command_and_option_exists() {
    let mut root = Cli::command();
    // This hands the global options down.
    root.build();
    let mut lost = Vec::new();
    for line in include_str!("released.txt").lines() {
        let (name, arguments) = line.split_once(':').unwrap();
        let mut words = name.split(' ').skip(1);
        let Some(command) = words.try_fold(&root, |above, word| above.find_subcommand(word)) else {
            lost.push(name.to_owned());
            continue;
        };
        let mut positionals = command.get_positionals();
        for argument in arguments.split_whitespace() {
            let (flag, values) = match argument.split_once('=') {
                Some((flag, values)) => (flag, Some(values)),
                None => (argument, None),
            };
            let found = match flag.starts_with('<') {
                true => positionals.next(),
                false => command.get_arguments().find(|it| {
                    is_named(it, flag) && it.get_action().takes_values() == values.is_some()
                }),
            };
            if !found.is_some_and(|it| accepts(it, values.unwrap_or_default())) {
                lost.push(format!("{name} {argument}"));
            }
        }
    }
    assert_eq!(lost, [] as [String; 0]);
}

fn is_named(argument: &Arg, flag: &str) -> bool {
    let aliases = argument.get_all_aliases().into_iter().flatten();
    let longs = argument.get_long().into_iter().chain(aliases);
    let short = argument.get_short().map(|short| format!("-{short}"));
    let mut flags = longs.map(|long| format!("--{long}")).chain(short);
    flags.any(|it| it == flag)
}

fn accepts(argument: &Arg, values: &str) -> bool {
    let possible = argument.get_possible_values();
    let mut values = values.split_terminator('|');
    values.all(|value| possible.iter().any(|it| it.matches(value, false)))
}

#[test]
fn a_released_name_means_the_same_as_the_new_one() {
    let meaning = |line: &str| match parse(line).unwrap().command {
        // These groups have the same variants, with the same arguments.
        Command::Server(command) => format!("{command:?}"),
        Command::Head(command) => format!("{command:?}"),
        Command::Machine(command) => format!("{command:?}"),
        Command::Pool(command) => format!("{command:?}"),
        other => format!("{other:?}"),
    };
    let table = "\
        head invite --witness = server invite --witness
        head switch b = server switch b
        head remove b --dead = server remove b --dead
        head fence-by b ceph = server fence-by b ceph
        head take-over --dead a = server take-over --dead a
        pool join --invitation rf1-x = server join --invitation rf1-x
        pool join /dev/x /dev/y = server join /dev/x /dev/y
        pool leave = server leave
        machine address b 10.0.2.2 = server address b 10.0.2.2
        serve --head a = serve --server a
        device add d /x --head b = device add d /x --server b
        device available --head b = device available --server b
        volume create v 1G --mirrors 2 = volume create v 1G --copies 2
        volume migrate v --to d --mirrors 2 = volume migrate v --to d --copies 2
        volume add-mirror v --on d = volume add-copy v --on d
        volume remove-mirror v --plex 1 = volume remove-copy v --copy 1
        volume accept-rollback v = volume accept-older-data v
        certificate issue /x a --role head = certificate issue /x a --role server";
    for line in table.lines() {
        let (released, new) = line.split_once(" = ").unwrap();
        assert_eq!(meaning(released), meaning(new));
    }
}
