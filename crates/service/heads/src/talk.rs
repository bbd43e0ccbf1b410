//! What heads tell each other, over the portals of the one that serves.
//!
//! A connection begins with [`api::head_line::OPENING`] instead of an iSCSI login. Then one line goes each way. Each line carries
//! an HMAC-SHA256, whose key is in the [notice](super::notice) on the devices. A request names the last heartbeat that its sender
//! has seen there, so an old request cannot be replayed.

use std::ops::RangeInclusive;
use std::time::Duration;

use api::failure::Failure;
use api::head_line::VALID;
use api::model::Head;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::proof::Sender;
use crate::route::Route;

/// How long an answer may take: a join changes volumes.
const ANSWER: Duration = Duration::from_secs(60);

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ask {
    /// To stand by for the pool from now on.
    Join,
    /// Nothing: the sender is there.
    Here,
    /// Not to be counted on any more.
    Leave,
    /// That this head serves from now on.
    Switch(String),
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The pool.
    pub pool: Uuid,
    /// The opening that its sender has seen.
    pub opening: u64,
    /// The last sign of it.
    pub counter: u64,
    /// Who asks.
    pub from: Sender,
    /// For what.
    pub ask: Ask,
}

/// The answer: all heads, or why not.
pub type Reply = Result<Vec<Head>, Failure>;

/// A line with its code.
#[derive(Serialize, Deserialize)]
struct Sealed {
    body: String,
    code: String,
}

fn code(secret: &str, context: &str, body: &str) -> Option<String> {
    let [before, length] = [context, body].map(|part| (part.len() as u64).to_be_bytes());
    let parts = [&before[..], context.as_bytes(), &length, body.as_bytes()];
    super::code::code(secret, &parts)
}

/// Seals what is said; `context` is the code of what it answers.
fn seal(secret: &str, context: &str, said: &impl Serialize) -> Option<(String, Vec<u8>)> {
    let body = serde_json::to_string(said).ok()?;
    let code = code(secret, context, &body)?;
    let sealed = Sealed {
        body,
        code: code.clone(),
    };
    let mut line = serde_json::to_vec(&sealed).ok()?;
    line.push(b'\n');
    Some((code, line))
}

/// What a line says, and its code, when it was sealed with the secret.
fn open<T: DeserializeOwned>(secret: &str, context: &str, line: &[u8]) -> Option<(String, T)> {
    let sealed: Sealed = serde_json::from_slice(line).ok()?;
    let right = code(secret, context, &sealed.body)?;
    // Both are hashes of the secret: comparing them tells nothing of it byte by byte.
    let digest = |text: &str| code(secret, "comparison", text);
    if secret.is_empty() || digest(&right) != digest(&sealed.code) {
        return None;
    }
    let said = serde_json::from_str(&sealed.body).ok()?;
    Some((sealed.code, said))
}

/// What the devices show now.
#[derive(Clone, Debug)]
pub struct Now {
    /// The pool.
    pub pool: Uuid,
    /// Its opening.
    pub opening: u64,
    /// The signs of it that somebody may have seen a moment ago.
    pub signs: RangeInclusive<u64>,
}

/// Answers a line: `answer` is called when whoever sends it can read the devices of this pool now. `None` tells nothing.
pub fn respond(
    secret: &str,
    line: &[u8],
    now: &Now,
    answer: impl FnOnce(Request) -> Reply,
) -> Option<Vec<u8>> {
    let (code, request): (String, Request) = open(secret, "", line)?;
    let is_fresh = request.pool == now.pool
        && request.opening == now.opening
        && now.signs.contains(&request.counter);
    let reply = if !is_fresh {
        Err(Failure::refused(
            "the server has seen an old heartbeat; it asks again",
        ))
    } else {
        answer(request)
    };
    seal(secret, &code, &reply).map(|(_, line)| line)
}

/// Asks the head that serves.
pub fn ask(route: &Route, secret: &str, request: &Request) -> Reply {
    let (code, line) =
        seal(secret, "", request).ok_or_else(|| Failure::failed("the request cannot be signed"))?;
    // A proof that waits for longer has expired, and holds up the next one.
    let patience = if request.ask == Ask::Here {
        VALID
    } else {
        ANSWER
    };
    let (_, reply) = route.ask(&line, patience, |answer| open(secret, &code, answer))?;
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "correct horse";
    const POOL: Uuid = Uuid::from_u128(5);

    fn request(counter: u64) -> Request {
        Request {
            pool: POOL,
            opening: 3,
            counter,
            from: Sender::default(),
            ask: Ask::Join,
        }
    }

    fn now() -> Now {
        Now {
            pool: POOL,
            opening: 3,
            signs: 40..=100,
        }
    }

    fn answered(secret: &str, request: &Request) -> Option<Reply> {
        let (code, line) = seal(secret, "", request).unwrap();
        let reply = respond(SECRET, &line, &now(), |_| Ok(Vec::new()))?;
        assert!(open::<Reply>(SECRET, "another request", &reply).is_none());
        Some(open(SECRET, &code, &reply).unwrap().1)
    }

    #[test]
    fn only_who_reads_the_devices_is_answered() {
        for (counter, is_answered) in [(39, false), (40, true), (100, true), (101, false)] {
            let reply = answered(SECRET, &request(counter)).unwrap();
            assert_eq!(reply.is_ok(), is_answered, "a sign of {counter}");
        }
        assert_eq!(answered("incorrect horse", &request(100)), None);
        for line in [&b""[..], b"{}", b"\xff\n", br#"{"body":"{}","code":""}"#] {
            assert_eq!(respond(SECRET, line, &now(), |_| Ok(Vec::new())), None);
            assert_eq!(respond("", line, &now(), |_| Ok(Vec::new())), None);
        }
    }

    #[test]
    fn what_was_changed_on_the_way_is_worth_nothing() {
        let (_, mut line) = seal(SECRET, "", &request(7)).unwrap();
        let text = String::from_utf8(line.clone()).unwrap();
        let at = text.find("join").unwrap();
        line[at..at + 4].copy_from_slice(b"here");
        assert!(open::<Request>(SECRET, "", &line).is_none());
    }
}
