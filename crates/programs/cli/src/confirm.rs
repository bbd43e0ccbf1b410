//! Before something is lost: what it is, and whether a person wants it.

use std::io::{self, BufRead, IsTerminal, Write};

use api::failure::{Code, Failure};
use api::model::Warnings;
use api::plain::plain_lines;
use api::protocol::{Answer, Request};

use super::Context;
use super::output::warn;

/// Tells people what will happen. A program has `--dry-run` for that, and gets nothing but JSON on stderr.
pub fn show_first(context: &Context, text: &str) {
    if !context.output.json || io::stdin().is_terminal() {
        eprintln!("{}\n", plain_lines(text));
    }
}

/// Whether a question would reach a person.
pub fn is_somebody_there() -> bool {
    io::stdin().is_terminal()
}

/// Goes on only when somebody types `answer`, which the question calls `what`.
pub fn confirm(what: &str, answer: &str) -> Result<(), Failure> {
    let nothing_done = || Failure::refused("nothing was changed");
    if !is_somebody_there() {
        return Err(nothing_done()
            .advise("there is no terminal to ask for confirmation; to continue without it, repeat the command with --yes"));
    }
    eprint!("Type {what} to continue: ");
    let mut typed = String::new();
    let asked = io::stderr()
        .flush()
        .and_then(|()| io::stdin().lock().read_line(&mut typed));
    match asked {
        Ok(_) if typed.trim() == answer => Ok(()),
        _ => Err(nothing_done()),
    }
}

/// Lets a person confirm what `request` would do to guests. Returns the warnings that nobody has seen.
pub fn warnings(context: &Context, request: &Request) -> Result<Vec<String>, Failure> {
    let Some(question) = request.ask_for_warnings() else {
        return Ok(Vec::new());
    };
    let warnings = match context.connect()?.request(question, &mut |_| true) {
        Ok(Answer::Warnings(Warnings(all))) => all,
        Err(failure) if failure.code == Code::Standby => {
            let unchecked = "this standby does not see the guests; 'ringfence health' on the active server shows whether they can log in";
            return Ok(vec![unchecked.to_owned()]);
        }
        // An older daemon has no warnings. After any other failure, the command itself says what is wrong.
        _ => Vec::new(),
    };
    let is_asked = is_somebody_there() && io::stderr().is_terminal() && !context.output.json;
    if warnings.is_empty() || !is_asked {
        return Ok(warnings);
    }
    warnings.iter().for_each(|it| warn(it));
    confirm("yes", "yes").map(|()| Vec::new())
}
