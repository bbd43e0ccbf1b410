//! A ledger: the receipts that are stored in one document of the pool. A receipt records the request and the result for one
//! idempotency key.

use std::collections::BTreeMap;

use api::failure::{Code, Failure, FailureKind};
use api::protocol::{Answer, Request};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::{Conflicts, Identity, Subject, interrupted};

/// How long an idempotency key is kept, in seconds.
const KEPT_S: i64 = 24 * 3600;
/// How long a key is kept at least, in seconds, even if its document is full.
const KEPT_AT_LEAST_S: i64 = 3600;
const DOCUMENT_MAX_BYTES: usize = 32 << 10;
const ANSWER_MAX_BYTES: usize = 8 << 10;
/// When a ledger is full, the stored answers of older requests are dropped first. The answers of this many newest requests are
/// kept longer: finished receipts that are older than an hour are dropped before them.
const NEWEST_RESULTS: usize = 2;

/// The state of the object that a request changes, before the request's first attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Before {
    /// The UUID of the volume that the request changes, or the UUID that a new volume gets.
    pub volume: Option<Uuid>,
    /// The size of that volume.
    pub size_bytes: u64,
    /// Whether the volume, the grant or the snapshot existed.
    pub exists: bool,
}

/// What the receipt of an idempotency key holds for a retry, unless the retry must fail.
#[derive(Clone, Debug, PartialEq)]
pub enum Found {
    /// The answer to the first request.
    Answer(Box<Answer>),
    /// The first attempt did not finish, and the request may be repeated.
    Unfinished(Before),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum State {
    /// The request has begun, and may be repeated if it does not finish.
    Open { topic: String, before: Before },
    /// The request has begun, and must never be repeated.
    Begun,
    /// The request did not finish, and a later request has changed the same object. So it must not be repeated.
    Superseded,
    /// The request's [`Answer`]. It is kept as raw JSON, so that an answer of a newer version cannot make other receipts
    /// unreadable.
    Answered(Value),
    /// The request's [`Failure`], as raw JSON.
    Failed(Value),
    /// The request has succeeded. Its answer was too large, or was dropped to make room.
    Succeeded,
    /// The request has failed. Its failure was too large, or was dropped to make room.
    NotSucceeded,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Receipt {
    request: String,
    /// When it last changed, in seconds since 1970.
    at: i64,
    state: State,
}

impl Receipt {
    fn has_result(&self) -> bool {
        matches!(self.state, State::Answered(_) | State::Failed(_))
    }

    fn drop_result(&mut self) {
        self.state = match self.state {
            State::Answered(_) => State::Succeeded,
            _ => State::NotSucceeded,
        };
    }
}

/// Receipts by the hash of their sender and key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Ledger(BTreeMap<String, Receipt>);

fn json(value: &impl Serialize) -> Option<Value> {
    serde_json::to_value(value)
        .ok()
        .filter(|value| value.to_string().len() <= ANSWER_MAX_BYTES)
}

fn already_done() -> Failure {
    let message = "the first request with this idempotency key has succeeded, but its answer is no longer stored";
    Failure::refused(message)
        .with_code(Code::AlreadyDone)
        .advise("look at the object")
}

impl Ledger {
    /// Encodes the ledger as JSON, the form in which the pool stores it.
    fn encode(&self) -> Vec<u8> {
        // All map keys are strings, so serializing cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Looks up the receipt of an idempotency key. `None` if the key is new or has expired.
    ///
    /// # Errors
    /// The failure to return for the retry: the first attempt's failure, or the reason why the request cannot be answered or
    /// repeated.
    pub fn look_up(&self, identity: &Identity, now: Timestamp) -> Result<Option<Found>, Failure> {
        let Some(receipt) = self
            .0
            .get(&identity.key)
            .filter(|receipt| now.as_second() - receipt.at < KEPT_S)
        else {
            return Ok(None);
        };
        if receipt.request != identity.request {
            return Err(
                Failure::usage("this idempotency key was used for another request")
                    .with_code(Code::KeyReused)
                    .advise("use a new key for each change"),
            );
        }
        let has_failed = || {
            Failure::wrong_state("the first request with this idempotency key has failed")
                .advise("send the request with a new key")
        };
        match &receipt.state {
            State::Open { before, .. } => Ok(Some(Found::Unfinished(before.clone()))),
            State::Begun => Err(interrupted("it is not safe to repeat")),
            State::Superseded => Err(interrupted("a later request has changed the same object")),
            State::Answered(answer) => <Answer as Deserialize>::deserialize(answer)
                .map(|answer| Some(Found::Answer(Box::new(answer))))
                .map_err(|_| already_done()),
            State::Failed(failure) => {
                Err(Failure::deserialize(failure).unwrap_or_else(|_| has_failed()))
            }
            State::Succeeded => Err(already_done()),
            State::NotSucceeded => Err(has_failed()),
        }
    }

    /// Notes that a request is about to run.
    ///
    /// # Errors
    /// There is no room. The ledger must not be stored then.
    pub fn begin(
        &mut self,
        identity: &Identity,
        request: &Request,
        before: Before,
        now: Timestamp,
    ) -> Result<(), Failure> {
        let state = match Subject::of(request)
            .and(Conflicts::of(request))
            .and_then(|conflicts| conflicts.topics.into_iter().next())
        {
            Some(topic) => State::Open { topic, before },
            None => State::Begun,
        };
        match self.put(identity, state, now) {
            true => Ok(()),
            false => Err(
                Failure::refused("too many idempotency keys were used in the last hour")
                    .with_code(Code::TryAgain)
                    .advise("try again later, or send the request without a key"),
            ),
        }
    }

    /// Records the result of a request. A failure that may be temporary is not recorded, so the request stays unfinished.
    pub fn finish(
        &mut self,
        identity: &Identity,
        result: &Result<Answer, Failure>,
        now: Timestamp,
    ) {
        let may_pass = |failure: &Failure| {
            failure.code == Code::TryAgain
                || matches!(
                    failure.kind,
                    FailureKind::Failed | FailureKind::Unreachable | FailureKind::Busy
                )
        };
        let state = match result {
            Ok(answer) => json(answer).map_or(State::Succeeded, State::Answered),
            Err(failure) if may_pass(failure) => return,
            Err(failure) => json(failure).map_or(State::NotSucceeded, State::Failed),
        };
        // Ignore whether the ledger is within its size limit. `put` drops a result that does not fit, and the receipt is then at
        // most a few bytes longer than it was after `begin`.
        self.put(identity, state, now);
    }

    /// Marks the unfinished requests on `topic` as superseded, so that a retry does not repeat them. A topic names one thing that
    /// requests change, such as a volume's size. The request with the identity `own` is left as it is.
    pub fn supersede(&mut self, topic: &str, own: Option<&Identity>) {
        for (key, receipt) in &mut self.0 {
            if matches!(&receipt.state, State::Open { topic: its, .. } if its == topic)
                && own.is_none_or(|own| own.key != *key)
            {
                receipt.state = State::Superseded;
            }
        }
    }

    /// Stores a receipt, and returns whether the ledger is within its size limit. To make room it drops, in this order: the
    /// stored results of all but the newest requests, finished receipts older than an hour, the newest results, and unfinished
    /// receipts older than an hour.
    fn put(&mut self, identity: &Identity, state: State, now: Timestamp) -> bool {
        let now = now.as_second();
        self.0.retain(|_, receipt| now - receipt.at < KEPT_S);
        self.0.insert(
            identity.key.clone(),
            Receipt {
                request: identity.request.clone(),
                at: now,
                state,
            },
        );
        while self.encode().len() > DOCUMENT_MAX_BYTES {
            let results = self
                .0
                .values()
                .filter(|receipt| receipt.has_result())
                .count();
            let rank =
                |receipt: &Receipt| match (&receipt.state, now - receipt.at >= KEPT_AT_LEAST_S) {
                    _ if receipt.has_result() => Some(if results > NEWEST_RESULTS { 0 } else { 2 }),
                    (_, false) => None,
                    (State::Succeeded | State::NotSucceeded, true) => Some(1),
                    (_, true) => Some(3),
                };
            let candidates = self
                .0
                .iter_mut()
                .filter(|(_, receipt)| rank(receipt).is_some());
            let next = candidates
                .min_by_key(|(key, receipt)| (rank(receipt), receipt.at, **key == identity.key));
            match next {
                None => return false,
                Some((_, receipt)) if receipt.has_result() => receipt.drop_result(),
                Some((key, _)) => {
                    let key = key.clone();
                    self.0.remove(&key);
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use api::events::Operator;
    use serde_json::json;

    use super::*;

    fn request(value: Value) -> Request {
        serde_json::from_value(value).unwrap()
    }

    fn grant(volume: &str, access: &str) -> Request {
        request(json!({"op": "grant", "volume": volume, "initiator": "iqn.x:a", "access": access}))
    }

    fn identity(token: &str, key: &str, request: &Request) -> Identity {
        Identity::of(
            &Operator::Token {
                token: token.into(),
                peer: key.into(),
            },
            key,
            request,
        )
        .unwrap()
    }

    #[test]
    fn a_request_concerns_only_the_receipts_of_its_tenant_and_of_the_provider() {
        let conflicts = Conflicts::of(&grant("acme/db", "none")).unwrap();
        let body = conflicts.topics[0].as_bytes();
        assert!(conflicts.concern("acme/0", body) && conflicts.concern("17", body));
        assert!(!conflicts.concern("other/0", body));
        assert!(!conflicts.concern("acme/0", b"{}"));
    }

    fn topic_of(request: &Request) -> Option<String> {
        Conflicts::of(request)?.topics.pop()
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn code(ledger: &Ledger, identity: &Identity, seconds: i64) -> Result<Option<Found>, Code> {
        serde_json::from_slice::<Ledger>(&ledger.encode())
            .unwrap()
            .look_up(identity, at(seconds))
            .map_err(|failure| failure.code)
    }

    #[test]
    fn an_unfinished_request_is_repeated_only_until_another_one_changes_its_object() {
        let (mut ledger, wanted) = (Ledger::default(), grant("v", "rw"));
        let first = identity("t", "k", &wanted);
        ledger
            .begin(&first, &wanted, Before::default(), at(0))
            .unwrap();
        ledger.finish(&first, &Err(Failure::failed("a device hangs")), at(1));
        let revoke = topic_of(&request(
            json!({"op": "grant-remove", "volume": "v", "initiator": "iqn.x:*"}),
        ))
        .unwrap();
        ledger.supersede(&topic_of(&grant("w", "none")).unwrap(), None);
        ledger.supersede(&revoke, Some(&first));
        assert_eq!(
            code(&ledger, &first, 2),
            Ok(Some(Found::Unfinished(Before::default())))
        );
        assert_eq!(code(&ledger, &identity("other", "k", &wanted), 2), Ok(None));
        assert_eq!(
            code(&ledger, &identity("t", "k", &grant("v", "ro")), 2),
            Err(Code::KeyReused)
        );
        assert!(crate::subject::mentions(&ledger.encode(), &revoke));
        ledger.supersede(&revoke, None);
        assert_eq!(code(&ledger, &first, KEPT_S - 1), Err(Code::Interrupted));
        assert_eq!(code(&ledger, &first, KEPT_S), Ok(None));
    }

    #[test]
    fn a_change_under_another_name_or_of_other_volumes_supersedes_too() {
        let snapshot = |op: &str, volumes: &[&str]| {
            request(json!({"op": op, "name": "s", "volumes": volumes}))
        };
        for (wanted, later) in [
            (
                grant("v", "rw"),
                request(json!({"op": "volume-rename", "name": "v", "new_name": "w"})),
            ),
            (
                snapshot("snapshot-delete", &["b"]),
                snapshot("snapshot-create", &["a", "b"]),
            ),
            (
                snapshot("snapshot-create", &["a"]),
                request(json!({"op": "snapshot-delete", "name": "s", "domain": "d"})),
            ),
            (
                request(json!({"op": "volume-create", "name": "v", "size_bytes": 4096})),
                request(json!({"op": "volume-set", "name": "v"})),
            ),
        ] {
            let (mut ledger, first) = (Ledger::default(), identity("t", "k", &wanted));
            ledger
                .begin(&first, &wanted, Before::default(), at(0))
                .unwrap();
            assert!(code(&ledger, &first, 1).is_ok());
            Conflicts::of(&later)
                .unwrap()
                .topics
                .iter()
                .for_each(|topic| ledger.supersede(topic, None));
            assert_eq!(
                code(&ledger, &first, 1),
                Err(Code::Interrupted),
                "{later:?}"
            );
        }
    }

    #[test]
    fn long_answers_do_not_push_old_keys_out() {
        let (mut ledger, wanted) = (Ledger::default(), grant("v", "rw"));
        for number in 0..200 {
            let (identity, now) = (identity("t", &number.to_string(), &wanted), at(number * 60));
            ledger
                .begin(&identity, &wanted, Before::default(), now)
                .unwrap();
            ledger.finish(&identity, &Ok(Answer::Metrics("x".repeat(2000))), now);
        }
        assert_eq!(
            code(&ledger, &identity("t", "0", &wanted), 12_000),
            Err(Code::AlreadyDone)
        );
    }

    #[test]
    fn an_unfence_is_never_repeated() {
        let (mut ledger, wanted) = (
            Ledger::default(),
            request(json!({"op": "unfence", "domain": "d", "member": "m"})),
        );
        let first = identity("t", "k", &wanted);
        ledger
            .begin(&first, &wanted, Before::default(), at(0))
            .unwrap();
        assert_eq!(code(&ledger, &first, 1), Err(Code::Interrupted));
        ledger.finish(
            &first,
            &Err(Failure::refused("busy").with_code(Code::TryAgain)),
            at(1),
        );
        assert_eq!(code(&ledger, &first, 2), Err(Code::Interrupted));
    }

    #[test]
    fn a_full_document_drops_answers_but_no_key_of_the_last_hour() {
        let (mut ledger, wanted) = (Ledger::default(), grant("v", "rw"));
        let answer = Answer::Metrics("x".repeat(1000));
        // Each request encodes the whole ledger, so filling it is slow. The short test run therefore starts with a nearly full
        // ledger.
        let stored: usize = if random::is_long() { 0 } else { 280 };
        for number in 1..=stored {
            let Identity { key, request, .. } = identity("t", &number.to_string(), &wanted);
            let (at, state) = (1_800_000_000, State::Succeeded);
            ledger.0.insert(key, Receipt { request, at, state });
        }
        let mut send = |number: usize, seconds| {
            let (identity, mut next) =
                (identity("t", &number.to_string(), &wanted), ledger.clone());
            next.begin(&identity, &wanted, Before::default(), at(seconds))
                .ok()?;
            next.finish(&identity, &Ok(answer.clone()), at(seconds));
            ledger = next;
            assert!(ledger.encode().len() <= DOCUMENT_MAX_BYTES);
            Some(ledger.clone())
        };
        let mut all: Vec<Ledger> = std::iter::once(0)
            .chain(stored + 1..)
            .map_while(|number| send(number, 1_800_000_000))
            .collect();
        let (count, full) = (stored + all.len(), all.pop().unwrap());
        assert!(count >= 300, "{count}");
        assert!((0..count).all(|number| full.look_up(
            &identity("t", &number.to_string(), &wanted),
            at(1_800_000_001)
        ) != Ok(None)));
        assert_eq!(
            code(&full, &identity("t", "0", &wanted), 1_800_000_001),
            Err(Code::AlreadyDone)
        );
        let later = send(count, 1_800_000_000 + KEPT_AT_LEAST_S).unwrap();
        assert_eq!(
            code(
                &later,
                &identity("t", &count.to_string(), &wanted),
                1_800_003_601
            ),
            Ok(Some(Found::Answer(Box::new(answer))))
        );
    }
}
