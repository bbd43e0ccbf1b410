//! An operator's commands: on the control socket, or through the command line.

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};
use simulated_kernel::{Exit, note, timeout};

use super::Server;

const SOCKET: &str = "/var/lib/ringfence/control.sock";
/// An operator gives up after this long.
const PATIENCE: Duration = Duration::from_secs(120);

/// Why a command has no result.
#[derive(Clone, Debug)]
pub enum CommandError {
    /// No daemon has received it.
    NotSent,
    /// No answer came. The command may have been done, or may still be done.
    NoAnswer,
    /// The product's error, with `kind`, `code` and `message`. After the kinds `failed` and `unreachable`, it may have been done.
    Failure(Value),
}

impl CommandError {
    /// The product's code, such as `no-space`. It is empty if there was no answer.
    pub fn code(&self) -> &str {
        match self {
            Self::Failure(failure) => failure["code"].as_str().unwrap_or_default(),
            Self::NotSent | Self::NoAnswer => "",
        }
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotSent => f.write_str("no server is active, or its daemon is down"),
            Self::NoAnswer => f.write_str("the daemon did not answer"),
            Self::Failure(failure) => failure.fmt(f),
        }
    }
}

impl std::error::Error for CommandError {}

/// The result of a command.
pub type Reply = Result<Value, CommandError>;

/// The elements of a list in a reply. Replies omit some lists when they are empty.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Server {
    /// Sends a request such as `{"op": "volume-list"}`. The reply is the content of the answer, or null for "done".
    pub async fn request(&self, request: Value) -> Reply {
        // A request without arguments only looks, and is too frequent for the log.
        let logged = request.as_object().is_some_and(|it| it.len() > 1);
        if logged {
            note(format_args!("request to {}: {request}", self.name));
        }
        let reply = timeout(PATIENCE, self.exchange(&request)).await;
        let reply = reply.unwrap_or(Err(CommandError::NoAnswer));
        if logged {
            self.note_reply(&request["op"], &reply);
        }
        reply
    }

    async fn exchange(&self, request: &Value) -> Reply {
        let line = format!("{}\n", json!({"version": 1, "request": request}));
        let socket = self
            .host
            .connect_unix(SOCKET)
            .or(Err(CommandError::NotSent))?;
        socket
            .send(line.as_bytes())
            .or(Err(CommandError::NotSent))?;
        let mut received = Vec::new();
        loop {
            match socket.receive().await {
                Ok(bytes) if !bytes.is_empty() => received.extend(bytes),
                _ => return Err(CommandError::NoAnswer),
            }
            while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                let mut frame: Value =
                    serde_json::from_slice(&received[..end]).expect("the daemon sends JSON");
                received.drain(..=end);
                if let Some(failure) = frame.get_mut("error") {
                    return Err(CommandError::Failure(failure.take()));
                }
                if let Some(answer) = frame.get_mut("answer") {
                    let content = answer.as_object_mut().and_then(|it| it.values_mut().next());
                    return Ok(content.map(Value::take).unwrap_or_default());
                }
            }
        }
    }

    /// Runs `ringfence --json` with these words. The reply is the last value that it prints. A request costs much less.
    pub async fn command(&self, line: &str) -> Reply {
        note(format_args!("command on {}: {line}", self.name));
        let words = Vec::from_iter(["--json"].into_iter().chain(line.split_whitespace()));
        let process = self.host.start(&self.product.program, &words, &[]);
        let reply = match timeout(PATIENCE, process.wait()).await {
            Some(Exit::Code(0)) => Ok(last_value(&process.stdout()).unwrap_or_default()),
            Some(Exit::Code(code @ 1..=7)) => {
                Err(CommandError::Failure(match last_value(&process.stderr()) {
                    Some(printed) => printed.get("error").unwrap_or(&printed).clone(),
                    None => json!({"exit": code, "message": process.stdout() + &process.stderr()}),
                }))
            }
            Some(Exit::Killed) | None => {
                process.kill();
                Err(CommandError::NoAnswer)
            }
            Some(exit) => {
                self.verdict.violation(format_args!(
                    "'{line}' ended with {exit:?}: {}",
                    process.stderr()
                ));
                Err(CommandError::NoAnswer)
            }
        };
        self.note_reply(&line, &reply);
        reply
    }

    /// Its events of these kinds, which commas separate.
    pub async fn events(&self, kinds: &str) -> anyhow::Result<Vec<Value>> {
        let process = self.host.start(
            &self.product.program,
            &["--json", "events", "--kind", kinds],
            &[],
        );
        let exit = timeout(PATIENCE, process.wait()).await;
        anyhow::ensure!(
            exit == Some(Exit::Code(0)),
            "'events' on {}: {}",
            self.name,
            process.stderr()
        );
        Ok(process
            .stdout()
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?)
    }

    fn note_reply(&self, what: &dyn fmt::Display, reply: &Reply) {
        match reply {
            Ok(_) => note(format_args!("{what} on {}: done", self.name)),
            Err(error) => note(format_args!("{what} on {}: {error}", self.name)),
        }
    }
}

fn last_value(text: &str) -> Option<Value> {
    let json = serde_json::Deserializer::from_str(&text[text.find(['{', '['])?..]);
    json.into_iter().map_while(Result::ok).last()
}
