//! One connection to the control socket, for requests that are too many or too frequent for a process each.

use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;

use anyhow::{Context as _, Result, ensure};
use e2e::targets::ringfence::Ringfence;
use serde_json::{Value, json};

pub struct Control {
    socket: UnixStream,
    answers: BufReader<UnixStream>,
}

impl Control {
    pub fn connect(daemon: &Ringfence) -> Result<Self> {
        let socket = UnixStream::connect(daemon.state().join("control.sock"))?;
        let answers = BufReader::new(socket.try_clone()?);
        Ok(Self { socket, answers })
    }

    /// Sends a request that must succeed, and returns its reply.
    pub fn ask(&mut self, request: &Value) -> Result<Value> {
        writeln!(self.socket, "{}", json!({"version": 1, "request": request}))?;
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        let mut answer: Value = serde_json::from_str(&line)
            .with_context(|| format!("the control socket says {line:?}"))?;
        ensure!(answer.get("answer").is_some(), "{request}: {answer}");
        Ok(answer["answer"].take())
    }

    /// Creates a volume of 1 MiB for each number, named `vNUMBER`. Returns their LUNs.
    pub fn create_volumes(&mut self, numbers: Range<u32>) -> Result<Vec<u16>> {
        let mut luns = Vec::new();
        for number in numbers.clone() {
            if number % 1000 == 0 {
                eprintln!("volume {number} of {}", numbers.end);
            }
            let create = json!({"op": "volume-create", "name": format!("v{number}"), "size_bytes": 1 << 20,
                                "block_size_bytes": 512});
            let lun = self.ask(&create)?["volume"]["lun"].as_u64();
            luns.push(lun.context("a LUN")?.try_into()?);
        }
        Ok(luns)
    }
}
