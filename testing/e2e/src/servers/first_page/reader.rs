//! Types the page's commands as a reader would: with the own names in place of the examples, and with the printed invitation.

use anyhow::{Context as _, Result, ensure};

use super::page::{Line, Outcome};
use crate::servers::lab::eventually;

/// What `dd` prints for a reservation conflict.
pub const CONFLICT: &str = "Invalid exchange";

/// The computers of the page.
pub trait Computers {
    /// Runs a command. Returns whether it has succeeded, and its output.
    ///
    /// # Errors
    /// The command cannot be run.
    fn run(&mut self, computer: &str, command: &str) -> Result<(bool, String)>;
}

/// What the reader remembers from one command to the next.
#[derive(Default)]
pub struct Reader {
    /// The page's examples, and what the reader types instead.
    pub own_names: Vec<(String, String)>,
    /// The output of each command so far.
    pub printed: Vec<String>,
}

impl Reader {
    /// A text of the page with the reader's own names.
    pub fn own(&self, text: &str) -> String {
        let names = self.own_names.iter();
        names.fold(text.to_owned(), |text, (example, own)| {
            text.replace(example, own)
        })
    }

    /// Runs a command.
    ///
    /// # Errors
    /// It does not do what its comment promises.
    pub fn follow(&mut self, computers: &mut impl Computers, line: Line) -> Result<()> {
        let (computer, command) = (line.computer, self.complete(line.command)?);
        println!("{computer}# {command:.100}");
        let mut attempt = || {
            let (has_succeeded, text) = computers.run(computer, &command)?;
            let is_kept = match line.outcome {
                Outcome::Succeeds => has_succeeded,
                Outcome::Fails => !has_succeeded && text.contains(CONFLICT),
                Outcome::BecomesOk => has_succeeded && text.contains("OK"),
                Outcome::Prints(wanted) => {
                    has_succeeded && wanted.split(" and ").all(|word| text.contains(word))
                }
            };
            ensure!(is_kept, "{line:?}, but it printed:\n{text}");
            Ok(text)
        };
        let text = match line.outcome {
            Outcome::BecomesOk => eventually(&command, attempt)?,
            _ => attempt()?,
        };
        text.lines().for_each(|line| println!("    {line:.150}"));
        if let Some(name) = text
            .lines()
            .find_map(|it| it.strip_prefix("InitiatorName="))
        {
            let example = format!("iqn.2026-11.com.example:{computer}");
            self.own_names.push((example, name.to_owned()));
        }
        self.printed.push(text);
        Ok(())
    }

    /// A command that ends with `...` stands for a line that the command before it has printed.
    fn complete(&self, command: &str) -> Result<String> {
        let Some(start) = command.strip_suffix("...") else {
            return Ok(self.own(command));
        };
        let printed = self.printed.last().context("nothing was printed")?;
        let mut lines = printed.lines().map(str::trim);
        let line = lines.find(|line| line.starts_with(start));
        Ok(line
            .with_context(|| format!("no line begins with {start}: {printed}"))?
            .to_owned())
    }
}
