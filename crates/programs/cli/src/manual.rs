//! Man pages and completions, made of the definitions of the command lines themselves.

use std::path::{Path, PathBuf};
use std::{fs, io};

use api::failure::Failure;
use clap::{Args, Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::Cli;
use crate::Context;

/// System administration.
const SECTION: &str = "8";

/// `manual`.
#[derive(Debug, Args)]
pub struct ManualArgs {
    /// The directory to write them to; it is created if necessary
    pub folder: PathBuf,
}

/// Writes `man/*.8`, and `completions` for bash, zsh and fish, of all programs.
pub fn run(context: &Context, args: &ManualArgs) -> Result<(), Failure> {
    write(&args.folder, &context.program.agent_help()).map_err(|error| {
        Failure::failed(format!(
            "{} cannot be written: {error}",
            args.folder.display()
        ))
    })
}

fn write(folder: &Path, agent_help: &str) -> io::Result<()> {
    let (man, completions) = (folder.join("man"), folder.join("completions"));
    fs::create_dir_all(&man)?;
    fs::create_dir_all(&completions)?;
    for command in [Cli::command(), ::node::Cli::command()] {
        let name = command.get_name().to_owned();
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            clap_complete::generate_to(shell, &mut visible(&command), &name, &completions)?;
        }
        let mut command = command.disable_help_subcommand(true);
        command.build();
        pages(&command, &man)?;
    }
    fs::write(man.join("fence_ringfence.8"), agent_page(agent_help)?)
}

/// `command` without its hidden commands, which clap_complete would offer too.
fn visible(command: &Command) -> Command {
    // clap keeps names as static text. The process ends when the files are written.
    let name: &'static str = command.get_name().to_owned().leak();
    let below = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    let mut copy = Command::new(name)
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(below.map(visible));
    if let Some(about) = command.get_about() {
        copy = copy.about(about.clone());
    }
    if let Some(version) = command.get_version() {
        copy = copy.version(&*version.to_owned().leak());
    }
    copy
}

/// The page of a command and those of the commands below it.
fn pages(command: &Command, folder: &Path) -> io::Result<()> {
    for below in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        pages(below, folder)?;
    }
    let man = Man::new(command.clone()).section(SECTION);
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    if command
        .get_arguments()
        .any(|argument| !argument.is_hide_set())
    {
        man.render_options_section(&mut page)?;
    }
    if command.get_subcommands().any(|sub| !sub.is_hide_set()) {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(more) = command.get_after_help() {
        page.extend(notes(&more.to_string())?);
    }
    fs::write(folder.join(man.get_filename()), page)
}

/// The text after the options. Paragraphs are filled; indented lines stay as they are, because examples have columns.
fn notes(text: &str) -> io::Result<Vec<u8>> {
    let mut roff = Roff::default();
    roff.control("SH", ["NOTES"]);
    for line in text.lines() {
        roff.control(if line.starts_with(' ') { "nf" } else { "fi" }, []);
        roff.text([roman(line)]);
    }
    roff.control("fi", []);
    let mut section = Vec::new();
    roff.to_writer(&mut section)?;
    Ok(section)
}

/// A section whose lines stay as they are: examples have columns.
fn as_it_is(heading: &str, text: &str) -> io::Result<Vec<u8>> {
    let mut roff = Roff::default();
    roff.control("SH", [heading]);
    roff.control("nf", []);
    for line in text.lines() {
        roff.text([roman(line)]);
    }
    roff.control("fi", []);
    let mut section = Vec::new();
    roff.to_writer(&mut section)?;
    Ok(section)
}

fn agent_page(help: &str) -> io::Result<Vec<u8>> {
    let mut roff = Roff::default();
    roff.control("TH", ["fence_ringfence", SECTION]);
    let mut page = Vec::new();
    roff.to_writer(&mut page)?;
    let (about, how) = help.split_once("\n\n").unwrap_or((help, ""));
    page.extend(as_it_is("NAME", &about.replacen(": ", " - ", 1))?);
    page.extend(as_it_is("DESCRIPTION", how)?);
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_page_with_its_examples_as_they_are() {
        let folder = tempfile::tempdir().unwrap();
        write(
            folder.path(),
            "fence_ringfence: fences a member\n\n  --power-timeout SECONDS",
        )
        .unwrap();
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        let page = read("man/ringfence-volume-create.8");
        assert!(
            page.contains(".SH OPTIONS") && page.contains(".nf\n"),
            "{page}"
        );
        assert!(!page.contains("EXTRA"), "{page}");
        assert!(read("man/ringfence-node.8").contains("domain\\-disk"));
        let agent = read("man/fence_ringfence.8");
        assert!(agent.contains("fence_ringfence \\- fences"), "{agent}");
        assert!(agent.contains("power\\-timeout"), "{agent}");
        for file in ["ringfence.bash", "_ringfence", "ringfence.fish"] {
            let completion = read(&format!("completions/{file}")).replace("{{machine}}", "");
            assert!(completion.contains("add-copy") && completion.contains("take-over"));
            for released in ["add-mirror", "machine", "--mirrors", "plex"] {
                assert!(!completion.contains(released), "{file}: {released}");
            }
        }
        assert!(folder.path().join("man/ringfence-server-join.8").exists());
        assert!(!folder.path().join("man/ringfence-head.8").exists());
        assert!(read("completions/_ringfence-node").contains("watchdog"));
        assert!(!folder.path().join("man/ringfence-manual.8").exists());
    }
}
