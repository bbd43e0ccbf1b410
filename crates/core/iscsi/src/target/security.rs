//! The target's side of the security negotiation stage: AuthMethod None and CHAP (RFC 7143 12.1).

use super::config::{ChapAccount, ChapConfig};
use super::refusal::LoginError;
use super::rehearsal::Presented;
use super::response::LoginStatus;
use crate::chap::{Algorithm, Challenge, equal};
use crate::parameters::SessionType;
use crate::text;

/// Where the authentication stands.
#[derive(Debug)]
enum State {
    /// AuthMethod is not agreed yet.
    Start,
    /// CHAP was agreed; CHAP_A is awaited.
    Algorithm,
    /// The challenge is out; CHAP_N and CHAP_R are awaited.
    Response(Algorithm, Challenge),
    /// The initiator may go on; with the CHAP name that it has proved.
    Done(Option<String>),
}

/// Security negotiation under way.
#[derive(Debug)]
pub(super) struct Security {
    state: State,
    challenge_seed: [u8; 32],
    presented: Presented,
}

/// The keys of this stage (RFC 7143 12, 13), none of which is an operational key.
const KEYS: [&str; 7] = [
    "AuthMethod",
    "CHAP_A",
    "CHAP_I",
    "CHAP_C",
    "CHAP_N",
    "CHAP_R",
    "CHAP_T",
];

/// True for keys that only the security stage knows.
pub(super) fn is_security_key(key: &str) -> bool {
    KEYS.contains(&key)
}

pub(super) fn find<'a>(pairs: &[(&str, &'a str)], key: &str) -> Option<&'a str> {
    pairs.iter().find(|(k, _)| *k == key).map(|(_, v)| *v)
}

impl Security {
    pub fn new(challenge_seed: [u8; 32]) -> Self {
        Self {
            state: State::Start,
            challenge_seed,
            presented: Presented::default(),
        }
    }

    /// What the initiator has offered and proved so far.
    pub fn presented(&self) -> &Presented {
        &self.presented
    }

    /// The CHAP name that was proved.
    pub fn chap_name(&self) -> Option<&str> {
        match &self.state {
            State::Done(name) => name.as_deref(),
            _ => None,
        }
    }

    /// Whether CHAP was agreed, or is offered in `pairs`.
    pub fn uses_chap(&self, pairs: &[(&str, &str)]) -> bool {
        match self.state {
            State::Start => find(pairs, "AuthMethod")
                .is_some_and(|methods| methods.split(',').any(|method| method == "CHAP")),
            State::Done(None) => false,
            State::Algorithm | State::Response(..) | State::Done(Some(_)) => true,
        }
    }

    /// True when the stage may be left (or skipped): authenticated, or nothing is asked.
    pub fn is_satisfied(&self, chap: Option<&ChapConfig>, session_type: SessionType) -> bool {
        match &self.state {
            State::Done(name) => name.is_some() || required(chap, session_type).is_none(),
            State::Start => required(chap, session_type).is_none(),
            State::Algorithm | State::Response(..) => false,
        }
    }

    /// Takes the security keys of one exchange and appends the answers.
    pub fn exchange(
        &mut self,
        pairs: &[(&str, &str)],
        chap: Option<&ChapConfig>,
        session_type: SessionType,
        initiator_name: &str,
        answers: &mut Vec<u8>,
    ) -> Result<(), LoginError> {
        let chap = required(chap, session_type);
        match &self.state {
            State::Start => {
                let Some(methods) = find(pairs, "AuthMethod") else {
                    return match KEYS.iter().find_map(|key| find(pairs, key)) {
                        Some(_) => Err(LoginStatus::INITIATOR_ERROR.into()), // CHAP keys before CHAP was agreed
                        None => Ok(()),
                    };
                };
                let offers = |wanted| methods.split(',').any(|method| method == wanted);
                self.presented.offers_chap = offers("CHAP");
                self.presented.insists = !offers("None");
                let wanted = if chap.is_some() { "CHAP" } else { "None" };
                if !offers(wanted) {
                    return Err(match chap {
                        Some(_) => LoginError::ChapMissing,
                        None => LoginError::ChapNotConfigured,
                    });
                }
                text::put(answers, "AuthMethod", wanted);
                if chap.is_none() {
                    self.state = State::Done(None);
                    return Ok(());
                }
                // Some initiators send CHAP_A along with AuthMethod.
                self.state = State::Algorithm;
                if find(pairs, "CHAP_A").is_some() {
                    self.challenge(pairs, answers)?;
                }
                Ok(())
            }
            State::Algorithm => self.challenge(pairs, answers),
            State::Response(algorithm, challenge) => {
                let chap = chap.ok_or(LoginStatus::TARGET_ERROR)?;
                let (asked, presented) = ((*algorithm, challenge), &mut self.presented);
                let name = verify(pairs, chap, asked, initiator_name, presented, answers)?;
                self.state = State::Done(Some(name));
                Ok(())
            }
            State::Done(_) => match KEYS.iter().find_map(|key| find(pairs, key)) {
                Some(_) => Err(LoginStatus::INITIATOR_ERROR.into()),
                None => Ok(()),
            },
        }
    }

    /// `CHAP_A=<list>` is answered with the choice and the challenge.
    fn challenge(
        &mut self,
        pairs: &[(&str, &str)],
        answers: &mut Vec<u8>,
    ) -> Result<(), LoginError> {
        let algorithm = find(pairs, "CHAP_A")
            .and_then(Algorithm::choose)
            .ok_or(LoginError::ChapAlgorithm)?;
        let challenge = Challenge::new(algorithm, &self.challenge_seed);
        text::put(answers, "CHAP_A", &algorithm.number().to_string());
        text::put(answers, "CHAP_I", &challenge.identifier.to_string());
        text::put(answers, "CHAP_C", &text::to_hex(&challenge.bytes));
        self.state = State::Response(algorithm, challenge);
        Ok(())
    }
}

/// The CHAP configuration when this session needs it.
fn required(chap: Option<&ChapConfig>, session_type: SessionType) -> Option<&ChapConfig> {
    chap.filter(|chap| session_type == SessionType::Normal || chap.discovery)
}

/// Checks the initiator's response and, when it asks, answers its challenge (mutual CHAP). Gives the CHAP name.
fn verify(
    pairs: &[(&str, &str)],
    chap: &ChapConfig,
    (algorithm, challenge): (Algorithm, &Challenge),
    initiator_name: &str,
    presented: &mut Presented,
    answers: &mut Vec<u8>,
) -> Result<String, LoginError> {
    let malformed = LoginError::ChapMalformed;
    let name = find(pairs, "CHAP_N").ok_or(malformed.clone())?;
    let response = find(pairs, "CHAP_R")
        .and_then(text::binary)
        .ok_or(malformed.clone())?;
    // The tenant's own secret answers a mutual challenge, and never the provider's.
    let of_tenant = iscsi_name::tenant::of(name).and_then(|tenant| chap.tenants.get(tenant));
    let chap = of_tenant
        .filter(|_| !chap.initiators.contains_key(name))
        .map_or(chap, |theirs| theirs);
    let account: &ChapAccount = chap
        .initiators
        .get(name)
        .ok_or_else(|| LoginError::UnknownUser(shortened(name)))?;
    let proves = |secret: &&Vec<u8>| {
        let expected = algorithm.response(challenge.identifier, secret, &challenge.bytes);
        equal(&expected, &response)
    };
    presented.secret = account.secrets.iter().find(proves).cloned();
    if presented.secret.is_none() {
        return Err(LoginError::WrongSecret(name.to_owned()));
    }
    if let Some(only) = &account.initiator_name
        && !iscsi_name::same(only, initiator_name)
    {
        return Err(LoginError::OtherInitiator {
            user: name.to_owned(),
            only: only.clone(),
        });
    }
    match (find(pairs, "CHAP_I"), find(pairs, "CHAP_C")) {
        (None, None) => {}
        (Some(identifier), Some(theirs)) => {
            let identifier = text::number(identifier)
                .and_then(|n| u8::try_from(n).ok())
                .ok_or(malformed.clone())?;
            let theirs = text::binary(theirs).ok_or(malformed)?;
            // RFC 7143 12.1.3: a reflected challenge, or one secret for both directions, would let the initiator
            // have the target compute what it is itself asked for.
            if theirs == challenge.bytes {
                return Err(LoginError::Reflected);
            }
            let (own_name, own_secret) = chap.target.as_ref().ok_or(LoginError::NoMutualSecret)?;
            if account.secrets.contains(own_secret) {
                return Err(LoginError::Reflected);
            }
            let proof = algorithm.response(identifier, own_secret, &theirs);
            text::put(answers, "CHAP_N", own_name);
            text::put(answers, "CHAP_R", &text::to_hex(&proof));
            presented.target.clone_from(&chap.target);
        }
        _ => return Err(LoginStatus::INITIATOR_ERROR.into()),
    }
    Ok(name.to_owned())
}

/// The beginning of a name that nobody here knows: it comes from outside, and may be very long.
fn shortened(name: &str) -> String {
    const SHOWN: usize = 64;
    match name.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}
