//! Parses `docs/operators/start.md` into its commands and its steps in the browser.

use anyhow::{Context as _, Result, bail, ensure};

/// The page.
pub const TEXT: &str = include_str!("../../../../../docs/operators/start.md");
/// The page's names of the servers and the witness.
pub const SERVERS: [&str; 3] = ["a", "b", "c"];
/// The page's names of the guests.
pub const GUESTS: [&str; 2] = ["guest1", "guest2"];
/// Where the browser runs.
pub const WORKSTATION: &str = "your workstation";
/// The page's pool address.
pub const POOL_ADDRESS: &str = "10.0.1.100";
/// The size of each server's disk. It holds the page's volume.
pub const DISK_MIB: u64 = 11 << 10;

/// The page's path of a server's disk.
pub fn disk_of(server: &str) -> String {
    format!("/dev/disk/by-id/nvme-{}", server.to_uppercase())
}

/// What the comment of a command promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The comment names only the computers.
    Succeeds,
    /// The command is a write, and the guest is fenced.
    Fails,
    /// The command succeeds after some time.
    BecomesOk,
    /// The command succeeds, and its output has this text.
    Prints(&'a str),
}

/// One command on one computer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line<'a> {
    /// The page's name of the computer.
    pub computer: &'a str,
    /// The command without its comment.
    pub command: &'a str,
    /// What must happen.
    pub outcome: Outcome<'a>,
}

/// What the reader does in the browser. The page's markup tells which it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gesture<'a> {
    /// `<URL>`
    Open(&'a str),
    /// A bold label: a button, a link, or a field whose value the page cannot know.
    Use(&'a str),
    /// A bold label of a field, and its value as code.
    Enter(&'a str, &'a str),
    /// A computer's name as code, after "run the line on".
    RunLineOn(&'a str),
    /// A text in italics, which the web UI must show.
    See(&'a str),
}

/// A block of commands, and the paragraph about the browser that follows it.
#[derive(Debug, Default)]
pub struct Step<'a> {
    /// The commands.
    pub lines: Vec<Line<'a>>,
    /// Empty if there is no such paragraph.
    pub gestures: Vec<Gesture<'a>>,
    /// Whether the gestures take the place of the commands.
    pub is_either: bool,
}

/// The steps of a page, in order.
///
/// # Errors
/// The page has code that is no command for a known computer, or a comment that promises something unknown.
pub fn steps(page: &str) -> Result<Vec<Step<'_>>> {
    let mut steps = Vec::new();
    let mut parts = page.split("```");
    gestures_after(parts.next().unwrap_or_default(), None)?;
    while let Some(block) = parts.next() {
        let block = block.strip_prefix("sh\n");
        let mut step = Step::default();
        for line in block.context("a block of code is not sh")?.lines() {
            let lines = lines(line).with_context(|| line.to_owned())?;
            step.lines.extend(lines);
        }
        gestures_after(parts.next().unwrap_or_default(), Some(&mut step))?;
        steps.push(step);
    }
    Ok(steps)
}

/// `COMMAND # on a, b and c: OUTCOME`
fn lines(line: &str) -> Result<Vec<Line<'_>>> {
    let (command, comment) = line.split_once(" # on ").context("no computer is named")?;
    let (computers, promise) = comment.split_once(": ").unwrap_or((comment, ""));
    let outcome = match promise {
        "" => Outcome::Succeeds,
        "fails" => Outcome::Fails,
        "repeat until it says OK" => Outcome::BecomesOk,
        other => Outcome::Prints(other.strip_prefix("prints ").context("unknown outcome")?),
    };
    let computers = computers.split(", ").flat_map(|it| it.split(" and "));
    let on = |computer| {
        ensure!(
            SERVERS.contains(&computer) || GUESTS.contains(&computer) || computer == WORKSTATION,
            "unknown computer {computer}"
        );
        Ok(Line {
            computer,
            command: command.trim(),
            outcome,
        })
    };
    computers.map(on).collect()
}

/// Adds the gestures of the prose between two blocks to the step before it.
fn gestures_after<'a>(prose: &'a str, mut step: Option<&mut Step<'a>>) -> Result<()> {
    ensure!(!prose.contains("\n    "), "indented code is never run");
    for paragraph in prose.split("\n\n").map(str::trim) {
        let is_either = paragraph.starts_with("Or in the browser");
        if !is_either && !paragraph.starts_with("In the browser") {
            ensure!(!paragraph.contains("**"), "nobody presses: {paragraph}");
            continue;
        }
        let step = step.take().context("no block of commands comes first")?;
        step.is_either = is_either;
        step.gestures = gestures(paragraph).with_context(|| paragraph.to_owned())?;
    }
    Ok(())
}

fn gestures(mut rest: &str) -> Result<Vec<Gesture<'_>>> {
    let mut all = Vec::new();
    while let Some(start) = rest.find(['*', '`', '<']) {
        let (before, marked) = rest.split_at(start);
        let marks = [("**", "**"), ("*", "*"), ("`", "`"), ("<", ">")];
        let (mark, (text, after)) = marks
            .iter()
            .find_map(|(open, close)| Some((*open, marked.strip_prefix(open)?.split_once(close)?)))
            .context("markup does not end")?;
        let gesture = match (mark, all.last().copied()) {
            ("**", _) => Gesture::Use(text),
            ("*", _) => Gesture::See(text),
            ("<", _) => Gesture::Open(text),
            (_, Some(Gesture::Use(label))) if before.trim().is_empty() => {
                all.pop();
                Gesture::Enter(label, text)
            }
            _ if before.ends_with("run the line on ") => Gesture::RunLineOn(text),
            _ => bail!("nobody uses `{text}`"),
        };
        all.push(gesture);
        rest = after;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_page_has_the_names_of_the_tests() {
        let steps = steps(TEXT).unwrap();
        let lines = || steps.iter().flat_map(|step| &step.lines);
        for name in [POOL_ADDRESS, &disk_of("a"), &disk_of("b")] {
            assert!(lines().any(|line| line.command.ends_with(name)), "{name}");
        }
    }

    #[test]
    fn a_step_has_commands_and_gestures() {
        let page = "```sh\nls  # on a and b: fails\n```\n\nOr in the browser: enter the **Size** `1G`,\npress **Go**, and see *it*.";
        let step = steps(page).unwrap().remove(0);
        let on = |computer| Line {
            computer,
            command: "ls",
            outcome: Outcome::Fails,
        };
        assert_eq!(step.lines, [on("a"), on("b")]);
        assert!(step.is_either);
        let expected = [
            Gesture::Enter("Size", "1G"),
            Gesture::Use("Go"),
            Gesture::See("it"),
        ];
        assert_eq!(step.gestures, expected);
    }

    #[test]
    fn what_no_test_would_follow_is_refused() {
        for page in [
            "```sh\nls\n```",
            "```sh\nls # on d\n```",
            "```sh\nls # on a: hangs\n```",
            "```\nls # on a\n```",
            "Run:\n\n    ls\n",
            "```sh\nls # on a\n```\nPress **Go**.",
            "```sh\nls # on a\n```\nIn the browser, type `this`.",
        ] {
            assert!(steps(page).is_err(), "{page}");
        }
    }
}
