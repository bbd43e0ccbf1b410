//! DH-HMAC-CHAP in both directions, with the Diffie-Hellman group "none" (NVMe Base 2.1, 8.3.4.5).
//!
//! The host sends Negotiate, Reply and Success2 with Authentication Send. It fetches Challenge and Success1, or Failure1, with
//! Authentication Receive.

mod secret;
#[cfg(test)]
mod tests;

use hmac::digest::CtOutput;
pub use secret::{Hash, PREFIX, Secret, SecretError};

use crate::command::{Command, Completion};
use crate::status::Status;
use crate::wire::{put, u16_at, u32_at};

/// The longest message.
const MESSAGE_MAX_BYTES: usize = 4096;
/// Dword 10 of both commands: the security protocol and its specific fields.
pub const PROTOCOL: u32 = 0xe901_0100;
/// The random bytes that one transaction needs: a challenge and a sequence number.
pub const RANDOM_BYTES: usize = 68;

/// Type and identifier of the messages.
const NEGOTIATE: [u8; 2] = [0, 0];
const FAILURE_2: [u8; 2] = [0, 0xf0];
const FAILURE_1: [u8; 2] = [0, 0xf1];
const CHALLENGE: [u8; 2] = [1, 1];
const REPLY: [u8; 2] = [1, 2];
const SUCCESS_1: [u8; 2] = [1, 3];
const SUCCESS_2: [u8; 2] = [1, 4];

/// The secrets for one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The host's secret.
    pub host: Secret,
    /// The secret with which the controller authenticates itself, if the host asks for that.
    pub controller: Option<Secret>,
}

/// Why a transaction has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the texts say it
pub enum Refusal {
    #[error("authentication is required, and no CHAP account has the host's NQN as its user")]
    NoAccount,
    #[error("the host's secret is wrong")]
    WrongSecret,
    #[error(
        "the host wants the controller to authenticate, and its CHAP account has no mutual secret"
    )]
    NoControllerSecret,
    #[error("the host does not accept the controller's secret")]
    ByHost,
    #[error("the host does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("the host wants TLS, which is not supported")]
    SecureChannel,
    #[error("the host offers none of SHA-256, SHA-384 and SHA-512")]
    Hash,
    #[error("the host does not offer the Diffie-Hellman group \"null\"")]
    Group,
    #[error("an authentication message is malformed")]
    Payload,
    #[error("an authentication message came out of order")]
    Order,
}

impl Refusal {
    /// The reason code explanation of Failure1.
    fn code(self) -> u8 {
        match self {
            Self::NoAccount | Self::WrongSecret | Self::NoControllerSecret | Self::ByHost => 1,
            Self::Protocol => 2,
            Self::SecureChannel => 3,
            Self::Hash => 4,
            Self::Group => 5,
            Self::Payload => 6,
            Self::Order => 7,
        }
    }
}

/// How a transaction ends. `Ok(true)` means that the controller has authenticated itself too.
pub type AuthVerdict = Result<bool, Refusal>;

#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    SendsChallenge(Hash),
    AwaitsReply(Challenge),
    /// With the controller's response, if the host has asked for one.
    SendsSuccess(Hash, Option<Vec<u8>>),
    AwaitsSuccess,
    SendsFailure(Refusal),
}

/// What a response is computed from, beside the key and the names.
#[derive(Clone, Debug)]
pub struct Challenge {
    /// The hash function.
    pub hash: Hash,
    /// The random value.
    pub value: Vec<u8>,
    /// The sequence number.
    pub sequence: u32,
    /// The transaction identifier.
    pub transaction: u16,
}

impl Challenge {
    /// The host's response.
    pub fn host_response(&self, secret: &Secret, host: &str, subsystem: &str) -> Vec<u8> {
        self.response(secret, b"HostHost", host, subsystem)
    }

    /// The controller's response.
    pub fn controller_response(&self, secret: &Secret, host: &str, subsystem: &str) -> Vec<u8> {
        self.response(secret, b"Controller", subsystem, host)
    }

    fn response(&self, secret: &Secret, role: &[u8], own: &str, other: &str) -> Vec<u8> {
        let (sequence, transaction) = (self.sequence.to_le_bytes(), self.transaction.to_le_bytes());
        let parts = [
            &self.value[..],
            &sequence,
            &transaction,
            &[0],
            role,
            own.as_bytes(),
            &[0],
            other.as_bytes(),
        ];
        self.hash.hmac(&secret.key(own), &parts)
    }
}

/// The controller's side of the transactions on one queue.
#[derive(Debug)]
pub struct Authentication {
    host: String,
    subsystem: String,
    transaction: u16,
    step: Step,
}

/// Checks Authentication Send or Receive, without its message.
///
/// # Errors
/// The status that fails the command.
pub fn check(command: &Command) -> Result<(), Status> {
    let length_bytes = command.dword(11) as usize;
    if command.dword(10) & !0xff != PROTOCOL || !(8..=MESSAGE_MAX_BYTES).contains(&length_bytes) {
        return Err(Status::INVALID_FIELD);
    }
    command.check_data(length_bytes)
}

impl Authentication {
    /// For a queue that was connected with these names.
    pub fn new(host: String, subsystem: String) -> Self {
        Self {
            host,
            subsystem,
            transaction: 0,
            step: Step::Idle,
        }
    }

    /// Takes the message of an Authentication Send. Returns the verdict if that ends the transaction.
    pub fn take(&mut self, message: &[u8], account: Option<&Account>) -> Option<AuthVerdict> {
        let step = std::mem::take(&mut self.step);
        let next = match (message.first_chunk::<8>(), step) {
            (None, _) => Err(Refusal::Payload),
            (Some(head), _) if head[..2] == NEGOTIATE => {
                self.transaction = u16_at(head, 4);
                negotiate(message).map(Step::SendsChallenge)
            }
            (Some(head), _) if head[..2] == FAILURE_2 => return Some(Err(Refusal::ByHost)),
            (Some(head), _) if u16_at(head, 4) != self.transaction => Err(Refusal::Payload),
            (Some(head), Step::AwaitsReply(challenge)) if head[..2] == REPLY => {
                self.reply(message, &challenge, account)
            }
            (Some(head), Step::AwaitsSuccess) if head[..2] == SUCCESS_2 => return Some(Ok(true)),
            _ => Err(Refusal::Order),
        };
        self.step = next.unwrap_or_else(Step::SendsFailure);
        None
    }

    fn reply(
        &self,
        message: &[u8],
        challenge: &Challenge,
        account: Option<&Account>,
    ) -> Result<Step, Refusal> {
        let length = challenge.hash.bytes();
        if message.len() < 16 + 2 * length
            || usize::from(message[6]) != length
            || u16_at(message, 10) != 0
        {
            return Err(Refusal::Payload);
        }
        let (response, value) = message[16..16 + 2 * length].split_at(length);
        let account = account.ok_or(Refusal::NoAccount)?;
        if !is_equal(
            response,
            &challenge.host_response(&account.host, &self.host, &self.subsystem),
        ) {
            return Err(Refusal::WrongSecret);
        }
        // A host that does not challenge the controller may still send a challenge, with the sequence number zero.
        let sequence = u32_at(message, 12);
        if message[8] & 1 == 0 || sequence == 0 {
            return Ok(Step::SendsSuccess(challenge.hash, None));
        }
        if value == challenge.value {
            return Err(Refusal::Payload);
        }
        let secret = account
            .controller
            .as_ref()
            .ok_or(Refusal::NoControllerSecret)?;
        let theirs = Challenge {
            value: value.to_vec(),
            sequence,
            ..challenge.clone()
        };
        let response = theirs.controller_response(secret, &self.host, &self.subsystem);
        Ok(Step::SendsSuccess(challenge.hash, Some(response)))
    }

    /// Answers an Authentication Receive of `length_bytes`. Returns the verdict if that ends the transaction.
    pub fn give(
        &mut self,
        length_bytes: usize,
        random: &[u8; RANDOM_BYTES],
    ) -> (Completion, Option<AuthVerdict>) {
        let mut message = vec![0; 16];
        put(&mut message, 4, self.transaction.to_le_bytes());
        // A hash has at most 64 bytes.
        let (kind, verdict) = match std::mem::take(&mut self.step) {
            Step::SendsChallenge(hash) => {
                let challenge = Challenge {
                    hash,
                    value: random[..hash.bytes()].to_vec(),
                    sequence: u32_at(random, 64).max(1),
                    transaction: self.transaction,
                };
                (message[6], message[8]) = (hash.bytes() as u8, hash as u8);
                put(&mut message, 12, challenge.sequence.to_le_bytes());
                message.extend(&challenge.value);
                self.step = Step::AwaitsReply(challenge);
                (CHALLENGE, None)
            }
            Step::SendsSuccess(hash, None) => {
                message[6] = hash.bytes() as u8;
                (SUCCESS_1, Some(Ok(false)))
            }
            Step::SendsSuccess(hash, Some(response)) => {
                (message[6], message[8]) = (hash.bytes() as u8, 1);
                message.extend(response);
                self.step = Step::AwaitsSuccess;
                (SUCCESS_1, None)
            }
            step => {
                let refusal = if let Step::SendsFailure(refusal) = step {
                    refusal
                } else {
                    Refusal::Order
                };
                put(&mut message, 6, [1, refusal.code()]);
                (FAILURE_1, Some(Err(refusal)))
            }
        };
        put(&mut message, 0, kind);
        message.resize(length_bytes, 0);
        (Completion::data(message), verdict)
    }
}

/// Chooses the strongest hash function that the host offers.
fn negotiate(message: &[u8]) -> Result<Hash, Refusal> {
    if message[6] != 0 {
        return Err(Refusal::SecureChannel);
    }
    let mut protocols = message[8..].chunks_exact(64).take(message[7].into());
    let offer = protocols
        .find(|offer| offer[0] == 1)
        .ok_or(Refusal::Protocol)?;
    let hashes = offer[4..34]
        .get(..offer[2].into())
        .ok_or(Refusal::Payload)?;
    let groups = offer[34..].get(..offer[3].into()).ok_or(Refusal::Payload)?;
    if !groups.contains(&0) {
        return Err(Refusal::Group);
    }
    hashes
        .iter()
        .filter_map(|id| Hash::of(*id))
        .max()
        .ok_or(Refusal::Hash)
}

/// Compares two responses in a time that does not depend on where they differ.
fn is_equal(one: &[u8], other: &[u8]) -> bool {
    use sha2::{Digest, Sha256};
    CtOutput::<Sha256>::new(Sha256::digest(one)) == CtOutput::new(Sha256::digest(other))
}
