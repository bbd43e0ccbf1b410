//! The requests with which a server joins, reports, leaves, or asks for a switch.
//!
//! Each names the last heartbeat that its sender has seen on the devices. That shows that the sender can read them now.

use std::ops::RangeInclusive;
use std::time::Duration;

use api::failure::Failure;
use api::model::ServerStatus;
use api::peer_line::VALID;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::proof::Sender;
use crate::request::Topic;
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
    /// That this server serves from now on.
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

/// The answer: all servers, or why not.
pub type Reply = Result<Vec<ServerStatus>, Failure>;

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

/// Calls `answer` if the sender of `request` has read the devices of this pool recently.
pub fn respond(request: Request, now: &Now, answer: impl FnOnce(Request) -> Reply) -> Reply {
    let is_fresh = request.pool == now.pool
        && request.opening == now.opening
        && now.signs.contains(&request.counter);
    match is_fresh {
        true => answer(request),
        false => Err(Failure::refused(
            "the server has seen an old heartbeat; it asks again",
        )),
    }
}

/// Asks the active server.
pub fn ask(route: &Route, request: &Request) -> Reply {
    // A proof that waits for longer has expired, and holds up the next one.
    let patience = if request.ask == Ask::Here {
        VALID
    } else {
        ANSWER
    };
    route.ask(Topic::Servers, request, patience)?
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn only_a_server_that_has_seen_a_recent_heartbeat_is_answered() {
        for (counter, is_answered) in [(39, false), (40, true), (100, true), (101, false)] {
            let reply = respond(request(counter), &now(), |_| Ok(Vec::new()));
            assert_eq!(reply.is_ok(), is_answered, "heartbeat {counter}");
        }
    }
}
