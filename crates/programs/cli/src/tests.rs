//! What the command line accepts, and what `--help` says (as snapshots, so that a change is seen).

mod advised;
mod json_reference;
mod reference;
mod released;
mod words;

use std::path::Path;

use api::model::Writes;
use api::protocol::Growth;
use clap::{CommandFactory, FromArgMatches};

use super::{Cli, Command};
use crate::device::DeviceCommand;
use crate::domain::DomainCommand;
use crate::domain::member::MemberCommand;
use crate::volume::VolumeCommand;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::read(std::iter::once("ringfence").chain(line.split_whitespace()))
}

#[test]
fn clap_finds_no_contradictions() {
    Cli::definition().debug_assert();
}

#[test]
fn help_teaches() {
    insta::assert_snapshot!("help", all_help());
}

/// The help of every visible command.
fn all_help() -> String {
    let mut command = Cli::definition();
    command.build();
    let mut pages = Vec::new();
    collect(&mut command, "", &mut pages);
    pages.join("\n")
}

fn collect(command: &mut clap::Command, parent: &str, pages: &mut Vec<String>) {
    if command.get_name() == "help" || command.is_hide_set() {
        return;
    }
    let name = format!("{parent}{} ", command.get_name());
    let width = "=".repeat(60);
    let help = command.clone().term_width(110).render_long_help();
    let help = help.to_string();
    let lines: Vec<_> = help.lines().map(str::trim_end).collect();
    pages.push(format!(
        "{width}\n{name}--help\n{width}\n{}\n",
        lines.join("\n")
    ));
    for sub in command.get_subcommands_mut() {
        collect(sub, &name, pages);
    }
}

/// `docs/json.md` says what each command prints with `--json`. There "`volume create`, `show`" is `volume show` too.
#[test]
fn the_documentation_has_every_command() {
    let page = include_str!("../../../../docs/json.md");
    let (_, table) = page.split_once("\n## Commands\n").unwrap();
    let (table, _) = table.split_once("\n## ").unwrap();
    let rows = table.lines().filter(|line| line.starts_with("| `"));
    let mut told = Vec::new();
    for row in rows {
        let cell = row.split('|').nth(1).unwrap();
        let names = cell.split('`').skip(1).step_by(2).map(|name| {
            let is_word = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());
            let words: Vec<_> = name.split(' ').take_while(is_word).collect();
            words.join(" ")
        });
        let names: Vec<String> = names.collect();
        let group = names[0].split(' ').next().unwrap();
        told.extend(names.iter().map(|name| format!("{group} {name}")));
        told.extend(names.iter().cloned());
    }
    fn check(command: &clap::Command, parent: &str, told: &[String]) {
        // These print no JSON.
        if command.is_hide_set() || ["help", "node", "demo"].contains(&command.get_name()) {
            return;
        }
        let name = format!("{parent}{}", command.get_name());
        let is_group = command.has_subcommands();
        assert!(is_group || told.contains(&name), "docs/json.md: {name}");
        for sub in command.get_subcommands() {
            check(sub, &format!("{name} "), told);
        }
    }
    for command in Cli::command().get_subcommands() {
        check(command, "", &told);
    }
}

#[test]
fn every_argument_and_command_is_explained() {
    fn check(command: &clap::Command) {
        for argument in command.get_arguments() {
            assert!(
                argument.get_help().is_some(),
                "{} {}",
                command.get_name(),
                argument.get_id()
            );
        }
        for sub in command.get_subcommands() {
            assert!(sub.get_about().is_some(), "{}", sub.get_name());
            check(sub);
        }
    }
    check(&Cli::command());
}

#[test]
fn global_options_go_anywhere() {
    for line in [
        "--json --state /x volume list",
        "volume --json list --state /x",
        "volume list --json --state=/x",
    ] {
        let cli = parse(line).unwrap();
        assert!(cli.global.json, "{line}");
        assert_eq!(cli.global.state.to_str(), Some("/x"), "{line}");
        assert!(matches!(
            cli.command,
            Command::Volume(VolumeCommand::List(_))
        ));
    }
}

#[test]
fn volumes_and_devices() {
    let cli =
        parse("volume create v --size 20G --on a,b --keys-on c --block-size 4096 --persist always")
            .unwrap();
    let Command::Volume(VolumeCommand::Create(args)) = cli.command else {
        panic!("another command")
    };
    assert_eq!(args.size, Some(20 << 30));
    assert_eq!(args.new.on, ["a", "b"]);
    assert_eq!(args.new.keys_on, ["c"]);
    assert_eq!(args.block_size, Some(4096));
    assert!(args.new.persist.is_some());

    assert_eq!(args.new.writes, Writes::Durable, "unless somebody says so");

    let cli = parse("volume set v --writes cached").unwrap();
    let Command::Volume(VolumeCommand::Set(args)) = cli.command else {
        panic!("another command")
    };
    assert_eq!(args.settings.writes, Some(Writes::Cached));

    let cli = parse("volume grow v +1G").unwrap();
    let Command::Volume(VolumeCommand::Grow(args)) = cli.command else {
        panic!("another command")
    };
    assert_eq!(args.size, Some(Growth::By(1 << 30)));

    let cli = parse("device add d ./file --size 1G --direct").unwrap();
    let Command::Device(DeviceCommand::Add(args)) = cli.command else {
        panic!("another command")
    };
    assert_eq!((args.size, args.direct), (Some(1 << 30), true));
}

#[test]
fn what_people_type_is_understood() {
    let volume = |line: &str| match parse(line).unwrap().command {
        Command::Volume(command) => command,
        Command::Volumes { command } => command.unwrap_or(VolumeCommand::List(Default::default())),
        other => panic!("{line}: {other:?}"),
    };
    for line in ["volumes", "ls", "volume ls", "vol ls", "volumes list"] {
        assert!(matches!(volume(line), VolumeCommand::List(_)), "{line}");
    }
    for line in ["volume rm v", "volume remove v", "volume del v --yes"] {
        assert!(matches!(volume(line), VolumeCommand::Delete(_)), "{line}");
    }
    for line in ["volume create v 1GiB", "volume create v --size 1Gi"] {
        let VolumeCommand::Create(args) = volume(line) else {
            panic!("{line}")
        };
        assert_eq!(args.size.or(args.capacity), Some(1 << 30), "{line}");
    }
    for line in [
        "volume grow v +100MB",
        "volume grow v --size +100MB",
        "volume resize v +100MB",
    ] {
        let VolumeCommand::Grow(args) = volume(line) else {
            panic!("{line}")
        };
        let growth = args.size.or(args.to);
        assert_eq!(growth, Some(Growth::By(100_003_840)), "{line}");
    }
    for line in [
        "devices",
        "device add d /srv/d.img 100G",
        "device add d /srv/d.img 100G --preallocate",
        "device add d /srv/d.img --size 100G --preallocate",
        "device ls",
        "device rm d",
        "sessions",
        "jobs",
        "domains",
    ] {
        parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
    // Both at once would leave open which one counts.
    assert!(parse("volume create v 1G --size 2G").is_err());
    assert!(parse("device add d /srv/d.img 1G --size 2G").is_err());
    assert!(parse("device add d /dev/sdb --preallocate").is_err());
    // 'remove' is a command of its own there.
    assert!(parse("domain member rm d m").is_ok());
}

#[test]
fn domains() {
    let cli =
        parse("domain create d --volumes a,b --quorum-device x --quorum-votes 1 --window 500ms")
            .unwrap();
    let Command::Domain(DomainCommand::Create(args)) = cli.command else {
        panic!("another command")
    };
    assert_eq!(args.volumes, ["a", "b"]);
    assert_eq!((args.quorum_votes, args.window), (Some(1), 500));

    let line = "domain member add d m --initiator iqn.x:A --initiator iqn.x:b --method fabric,stonith:x?a=%2C";
    let Command::Domain(DomainCommand::Member(MemberCommand::Add(args))) =
        parse(line).unwrap().command
    else {
        panic!("another command")
    };
    assert_eq!(args.initiators.concat(), ["iqn.x:a", "iqn.x:b"]);
    let methods: Vec<_> = args.methods.iter().map(ToString::to_string).collect();
    assert_eq!(methods, ["fabric", "stonith:x?a=%2C"]);

    let Command::Fence(args) = parse("fence d m").unwrap().command else {
        panic!("another command")
    };
    assert_eq!(args.wait, 120_000);
}

#[test]
fn nonsense_is_refused_with_exit_code_2() {
    for line in [
        "",
        "volume",
        "volume create v",
        "volume create v --size 0",
        "volume create v --size 1X",
        "volume create v --size 1G --block-size 1024",
        "volume create v --size 1G --persist sometimes",
        "volume create a/b/c --size 1G",
        "volume grow v",
        "volume set v",
        "volume set v --writes maybe",
        "grant v vm1 rw",
        "grant v iqn.x:a",
        "grant v iqn.x:a rw --remove",
        "pool set",
        "pool set --repair-after soon",
        "grant v iqn.2026-11.com.example:a all",
        "session drop x",
        "domain create d",
        "domain create d --volumes v --quorum-device a --quorum-server b:1",
        "domain create d --volumes v --quorum-server b",
        "domain create d --volumes v --prefer me",
        "domain create d --volumes v --window 2",
        "domain member add d m",
        "domain member add d m --initiator vm1",
        "domain member add d m --initiator iqn.x:y --votes 1000001",
        "domain member add d m --initiator iqn.x:y --method shout",
        "domain race d --with a",
        "fence d",
        "fence d m --wait soon",
        "grant v domain: rw",
        "events --since tomorrow",
        "keys",
        "keys remove v",
        "keys remove v vm1",
        "volume create v 20",
        "volume create v 1G --lun 16384",
        "grants v --initiator iqn.x:a",
        "frobnicate",
    ] {
        let error = parse(line).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}: {error}");
    }
    assert!(parse("grant v IQN.2026-11.com.example:A none").is_ok());
    assert!(parse("grant v * ro").is_ok());
    assert!(parse("grant v domain:d ro").is_ok());
}

/// What stands in the pages for people can be pasted.
#[test]
fn commands_of_the_documentation_are_understood() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let mut pages = vec![root.join("README.md")];
    for folder in ["docs", "docs/operators"] {
        let files = std::fs::read_dir(root.join(folder)).unwrap();
        pages.extend(files.map(|file| file.unwrap().path()));
    }
    pages.retain(|page| page.extension().is_some_and(|kind| kind == "md"));
    let (mut count, mut wrong) = (0, Vec::new());
    let mut definition = Cli::definition();
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap().replace("\\\n", " ");
        let mut is_fenced = false;
        for line in text.lines() {
            is_fenced ^= line.trim_start().starts_with("```");
            let is_code = is_fenced || line.starts_with("    ");
            let command = line.split(" #").next().unwrap_or_default();
            let command = command.split(" > ").next().unwrap_or_default();
            let commands = command.split([';', '|', '&']).map(str::trim);
            for command in commands.filter(|text| is_code && text.starts_with("ringfence ")) {
                count += 1;
                let command = command.replace('\'', "");
                let mut words: Vec<&str> = command.split_whitespace().collect();
                // The rest of an example, and no value.
                if let [.., before, "..."] = words.as_slice()
                    && !before.starts_with("--")
                {
                    words.pop();
                }
                let matches = definition.try_get_matches_from_mut(words);
                if matches
                    .and_then(|mut it| Cli::from_arg_matches_mut(&mut it))
                    .is_err()
                {
                    wrong.push(format!("{}: {command}", page.display()));
                }
            }
        }
    }
    assert_eq!(wrong, [] as [String; 0]);
    assert!(count > 80, "{count} were found");
}
