//! The requests with which a server joins, reports, leaves, or asks for a switch.
//!
//! Each request names the last heartbeat that its sender has read from the devices. A recent heartbeat shows that the sender can
//! read the devices now.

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

/// How long an answer may take. The first join is slow, because it switches all volumes to durable writes.
const ANSWER: Duration = Duration::from_secs(60);

/// The kind of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ask {
    /// The sender wants to become a standby of the pool.
    Join,
    /// The sender only reports its state and its proof.
    Here,
    /// The sender leaves the pool.
    Leave,
    /// The server with this name is to become the active server.
    Switch(String),
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The pool.
    pub pool: Uuid,
    /// The opening of the pool in the last serving mark that the sender has read.
    pub opening: u64,
    /// The heartbeat counter in that serving mark.
    pub counter: u64,
    /// The sender's report about itself.
    pub from: Sender,
    /// What the sender wants.
    pub ask: Ask,
}

/// The answer: the list of all servers, or an error.
pub type Reply = Result<Vec<ServerStatus>, Failure>;

/// The recent heartbeats of the active server. A request must name one of them.
#[derive(Clone, Debug)]
pub struct Now {
    /// The pool.
    pub pool: Uuid,
    /// The number of the current opening of the pool.
    pub opening: u64,
    /// The heartbeat counters that count as recent.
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
    // A proof (`Ask::Here`) expires after `VALID`. Waiting longer for its answer would only delay the next proof.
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
