//! gRPC through curl. Messages are built from the field numbers of the CSI specification, and share no code with the driver.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};

pub const INVALID_ARGUMENT: u32 = 3;
pub const NOT_FOUND: u32 = 5;
pub const ALREADY_EXISTS: u32 = 6;
pub const RESOURCE_EXHAUSTED: u32 = 8;
pub const FAILED_PRECONDITION: u32 = 9;
pub const UNAVAILABLE: u32 = 14;

/// A message in the encoding of Protocol Buffers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Message(Vec<u8>);

/// A message without fields.
pub fn message() -> Message {
    Message::default()
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let end = bytes.iter().position(|byte| byte & 0x80 == 0)?;
    let digits = bytes.split_off(..=end)?;
    Some(
        digits
            .iter()
            .rfold(0, |value, digit| value << 7 | u64::from(digit & 0x7f)),
    )
}

impl Message {
    fn varint(mut self, mut value: u64) -> Self {
        while value > 0x7f {
            self.0.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.0.push(value.to_le_bytes()[0]);
        self
    }

    pub fn with_number(self, field: u64, value: u64) -> Self {
        self.varint(field << 3).varint(value)
    }

    pub fn with(self, field: u64, inner: &Self) -> Self {
        let mut whole = self.varint(field << 3 | 2).varint(inner.0.len() as u64);
        whole.0.extend(&inner.0);
        whole
    }

    pub fn with_text(self, field: u64, text: &str) -> Self {
        self.with(field, &Self(text.into()))
    }

    pub fn with_map(self, field: u64, entries: &[(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        entries.iter().fold(self, |whole, (key, value)| {
            whole.with(
                field,
                &message()
                    .with_text(1, key.as_ref())
                    .with_text(2, value.as_ref()),
            )
        })
    }

    /// Each occurrence of a field: its number, or its length and its bytes.
    fn occurrences(&self, field: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let mut rest = &self.0[..];
        let all = std::iter::from_fn(move || {
            let (key, value) = (take_varint(&mut rest)?, take_varint(&mut rest)?);
            let length = if key & 7 == 2 {
                usize::try_from(value).ok()?
            } else {
                0
            };
            Some((key >> 3, value, rest.split_off(..length)?))
        });
        all.filter(move |found| found.0 == field)
            .map(|(_, value, bytes)| (value, bytes))
    }

    pub fn all(&self, field: u64) -> Vec<Self> {
        self.occurrences(field)
            .map(|(_, bytes)| Self(bytes.to_vec()))
            .collect()
    }

    pub fn get(&self, field: u64) -> Self {
        self.all(field).pop().unwrap_or_default()
    }

    pub fn number(&self, field: u64) -> u64 {
        self.occurrences(field).last().map_or(0, |(value, _)| value)
    }

    pub fn text(&self, field: u64) -> String {
        String::from_utf8_lossy(&self.get(field).0).into_owned()
    }

    pub fn map(&self, field: u64) -> Vec<(String, String)> {
        self.all(field)
            .iter()
            .map(|entry| (entry.text(1), entry.text(2)))
            .collect()
    }
}

/// The response, or the status and its text.
type Answer = std::result::Result<Message, (u32, String)>;

/// A computer on which the driver listens.
pub trait Server {
    fn socket(&self) -> &Path;

    /// Runs a shell script there, and returns its output.
    fn shell(&mut self, script: &str) -> Result<String>;

    /// The authority is the path of a socket, as kubelet sends it.
    fn call(&mut self, method: &str, request: &Message) -> Result<Answer> {
        let frame = [
            &[0][..],
            &u32::try_from(request.0.len())?.to_be_bytes(),
            &request.0,
        ]
        .concat();
        let output = self.shell(&format!(
            "{{ echo {} | base64 -d | curl -sS --http2-prior-knowledge --unix-socket {} -H content-type:application/grpc -H te:trailers -H host:%2Frun%2Fcsi.sock \
             --data-binary @- -D /dev/stderr http://localhost/csi.v1.{method} | base64 -w0 | sed 's/^/body: /'; }} 2>&1 | cat",
            BASE64_STANDARD.encode(frame),
            self.socket().display(),
        ))?;
        let value = |name: &str| {
            output
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        Ok(
            match value("grpc-status:")
                .with_context(|| format!("{method}: {output}"))?
                .parse()?
            {
                0 => Ok(Message(
                    BASE64_STANDARD
                        .decode(value("body:").context("no response")?)?
                        .split_off(5),
                )),
                status => Err((
                    status,
                    value("grpc-message:")
                        .unwrap_or_default()
                        .replace("%20", " "),
                )),
            },
        )
    }

    /// Makes a call twice, as Kubernetes may. Both must succeed with the same response.
    fn twice(&mut self, method: &str, request: &Message) -> Result<Message> {
        match [self.call(method, request)?, self.call(method, request)?] {
            [Ok(first), Ok(second)] if first == second => Ok(first),
            answers => bail!("{method}: {answers:?}"),
        }
    }

    fn refuses(&mut self, method: &str, request: &Message, status: u32, words: &str) -> Result<()> {
        let answer = self.call(method, request)?;
        ensure!(
            answer
                .as_ref()
                .is_err_and(|(found, text)| *found == status && text.contains(words)),
            "{method} should fail with {status} and {words:?}: {answer:?}"
        );
        Ok(())
    }
}
