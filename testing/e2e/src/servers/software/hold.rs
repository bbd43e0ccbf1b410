//! Keeps the guests and servers of a failed scenario running, so that a developer can examine them.
//!
//! `RINGFENCE_HOLD` names a Unix socket, which takes one request for each connection: `echo 1 dmesg | nc -NU SOCKET`.

use std::io::{Write as _, read_to_string};
use std::os::unix::net::UnixListener;

use anyhow::{Context as _, Result};

use super::lab::Scene;
use crate::servers::lab::NAMES;

const USAGE: &str =
    "the requests are: NUMBER SCRIPT, split|join|reboot NUMBER, off|on SERVER, pool ARGUMENTS, end";

/// Answers requests until one says `end`. Without `RINGFENCE_HOLD`, it returns at once.
pub fn if_wanted(scene: &mut Scene, error: &anyhow::Error) -> Result<()> {
    let Some(socket) = std::env::var_os("RINGFENCE_HOLD") else {
        return Ok(());
    };
    println!("{error:#}\nheld at {}; {USAGE}", socket.display());
    for stream in UnixListener::bind(&socket)?.incoming() {
        let mut stream = stream?;
        let request = read_to_string(&stream)?;
        if request.trim() == "end" {
            break;
        }
        let text = answer(scene, request.trim()).unwrap_or_else(|error| format!("{error:#}\n"));
        // The developer may have stopped waiting.
        let _ = stream.write_all(text.as_bytes());
    }
    Ok(std::fs::remove_file(socket)?)
}

fn answer(scene: &mut Scene, request: &str) -> Result<String> {
    let (word, rest) = request.split_once(' ').context(USAGE)?;
    let count = scene.guests.len();
    let guest = |number: &str| {
        (1..=count)
            .position(|it| number.parse() == Ok(it))
            .context(USAGE)
    };
    let server = || NAMES.iter().position(|it| *it == rest).context(USAGE);
    match word {
        "split" | "join" => scene.split(guest(rest)?, word == "split")?,
        "reboot" => scene.reboot(guest(rest)?)?,
        "off" => _ = scene.pool.lose_power(&[server()?], || 0)?,
        "on" => scene.pool.power_on(server()?)?,
        "pool" => {
            return Ok(scene
                .active()?
                .cli_finish(&Vec::from_iter(rest.split(' ')))?
                .text());
        }
        number => {
            let answer = scene.guests[guest(number)?].run(rest)?;
            return Ok(format!("{}exit code {}\n", answer.text, answer.code));
        }
    }
    Ok(String::new())
}
