//! `fence_ringfence`: an agent of the fence-agents convention over the requests of one or several servers.
//!
//! Options come as arguments, or without any as `key=value` lines on the standard input. Exit status: 0 done, 1 not done;
//! `status`: 0 on, 2 off (fenced, and proven).
//!
//! `reboot` fences and leaves it at that. To a server, fencing is the end of access, and the way back is `on` (unfencing), which
//! only a node that has started anew may ask for: given back in the same breath, what an old node had still to write would land.

mod actions;
mod given;
mod metadata;
mod options;
mod servers;
#[cfg(test)]
mod tests;

use std::io::Read;
use std::process::ExitCode;

use actions::Computer;
use given::Given;
use options::Options;
use servers::{Endpoint, Local, Remote};

/// The most that is read of the standard input.
const INPUT_MAX_BYTES: u64 = 1 << 20;

/// What `--help` says.
pub fn help() -> String {
    metadata::help().join("\n")
}

/// Runs the agent on the arguments and the standard input of the process.
pub fn main() -> ExitCode {
    match run() {
        Ok(outcome) => {
            for line in &outcome.lines {
                println!("{line}");
            }
            ExitCode::from(outcome.status)
        }
        Err(message) => {
            eprintln!("fence_ringfence: {message}");
            ExitCode::from(1)
        }
    }
}

fn run() -> Result<actions::Outcome, String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let asks = |wanted: [&str; 2]| {
        arguments
            .iter()
            .any(|given| wanted.contains(&given.as_str()))
    };
    if asks(["-h", "--help"]) {
        return Ok(actions::Outcome::said(metadata::help()));
    }
    if asks(["-V", "--version"]) {
        let version = format!("fence_ringfence {}", env!("CARGO_PKG_VERSION"));
        return Ok(actions::Outcome::said(vec![version]));
    }
    let given = if arguments.is_empty() {
        let mut input = String::new();
        std::io::stdin()
            .take(INPUT_MAX_BYTES)
            .read_to_string(&mut input)
            .map_err(|error| format!("the options cannot be read: {error}"))?;
        Given::from_lines(&input)?
    } else {
        Given::from_arguments(&arguments)?
    };
    let options = Options::new(&given)?;
    if options.action == options::Action::Metadata {
        return Ok(actions::Outcome::said(metadata::xml()));
    }
    let mut endpoints: Vec<Box<dyn Endpoint>> = Vec::new();
    let mut certificate = None;
    if options.servers.is_empty() {
        endpoints.push(Box::new(Local::new(&options.state)));
    } else {
        let identity = options.identity()?;
        for address in &options.servers {
            endpoints.push(Box::new(Remote::new(address, &identity)?));
        }
        let chain =
            tls::validity::Certificate::read(&identity.certificate).map_err(|it| it.to_string())?;
        certificate = chain.into_iter().next().map(|it| it.name);
    }
    actions::carry_out(&options, &Computer::this(certificate), &mut endpoints)
}
