//! Invitations to join a pool of local disks. An operator pastes an invitation as one line on the new computer. The inviting
//! server keeps those that have not expired in `STATE/invitations.json`.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::str::FromStr;

use api::failure::{Code, Failure};
use host::random_bytes::random_bytes;
use host::state_file::StateFile;
use jiff::{SignedDuration, Timestamp};
use links::Fingerprint;
use links::pasted_code::{self, from_hexadecimal};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const PREFIX: &str = "rf1-";
const FILE: StateFile<Vec<Issued>> =
    StateFile::new("invitations.json").advice("remove it, and invite the server or witness again");
/// The longest time for which an invitation is valid.
pub const VALID_MAX_SECONDS: u64 = 24 * 3600;
/// The most unexpired invitations that are stored. Beyond that, a new invitation replaces the oldest.
const MOST_OPEN: usize = 16;
/// The most links of a computer.
pub const MOST_LINKS: usize = 8;

/// The content of the line that an operator pastes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// Whether the computer becomes a witness.
    pub is_witness: bool,
    /// The certificate fingerprint of the server that invites.
    pub fingerprint: Fingerprint,
    /// Proves that an operator of the pool has made the invitation. In hexadecimal.
    pub secret: String,
    /// The addresses at which the inviting server listens.
    pub links: Vec<SocketAddr>,
}

impl std::fmt::Display for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut bytes = vec![u8::from(self.is_witness)];
        bytes.extend(from_hexadecimal(&self.fingerprint.0).chain(from_hexadecimal(&self.secret)));
        for link in &self.links {
            match link.ip() {
                IpAddr::V4(ip) => bytes.extend([4].into_iter().chain(ip.octets())),
                IpAddr::V6(ip) => bytes.extend([6].into_iter().chain(ip.octets())),
            }
            bytes.extend(link.port().to_be_bytes());
        }
        f.write_str(&pasted_code::encode(PREFIX, bytes))
    }
}

impl FromStr for Invitation {
    type Err = Failure;

    /// Parses an invitation. The text may be broken over lines, be quoted, or include the rest of the command.
    fn from_str(text: &str) -> Result<Self, Failure> {
        let bytes = pasted_code::decode(PREFIX, text);
        bytes.as_deref().and_then(decode).ok_or_else(|| {
            Failure::usage("the invitation is incomplete or mistyped")
                .advise(format!("paste the whole line that 'ringfence server invite' printed; the invitation begins with {PREFIX}"))
        })
    }
}

fn decode(bytes: &[u8]) -> Option<Invitation> {
    let (&[role], rest) = bytes.split_first_chunk()?;
    let (fingerprint, rest) = rest.split_first_chunk::<32>()?;
    let (secret, mut rest) = rest.split_first_chunk::<16>()?;
    let mut links = Vec::new();
    while let Some((family, address)) = rest.split_first() {
        let (ip, after) = match family {
            4 => address
                .split_first_chunk::<4>()
                .map(|(ip, after)| (IpAddr::from(*ip), after))?,
            6 => address
                .split_first_chunk::<16>()
                .map(|(ip, after)| (Ipv6Addr::from(*ip).into(), after))?,
            _ => return None,
        };
        let (port, after) = after.split_first_chunk()?;
        links.push(SocketAddr::new(ip, u16::from_be_bytes(*port)));
        rest = after;
    }
    (role <= 1 && (1..=MOST_LINKS).contains(&links.len())).then(|| Invitation {
        is_witness: role == 1,
        fingerprint: Fingerprint(hex::encode(fingerprint)),
        secret: hex::encode(secret),
        links,
    })
}

/// An invitation that was issued. The secret itself is not kept.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Issued {
    digest: String,
    /// When it expires.
    pub expires: Timestamp,
    /// Whether the computer becomes a witness.
    pub is_witness: bool,
    /// Whether the pool's links are to be encrypted. Only the invitation of the pool's second computer decides that, and later
    /// ones ignore it.
    pub encrypted: bool,
    /// The server whose name and disks the computer takes over, because it was reinstalled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<Replaced>,
    /// The computer that has used the invitation. Only that computer may use it again, because it may have missed the answer.
    used_by: Option<Fingerprint>,
}

/// The identity of the server that a reinstalled computer is invited to replace, as of the time of the invitation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Replaced {
    /// Its name.
    pub name: String,
    /// The fingerprint of its certificate, so that the invitation cannot replace a later server with the same name.
    pub fingerprint: Fingerprint,
}

fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// Reads the invitations that have not expired.
fn load(state: &Path, now: Timestamp) -> Result<Vec<Issued>, Failure> {
    let mut issued = FILE.load(state)?.unwrap_or_default();
    issued.retain(|it| it.expires > now);
    Ok(issued)
}

/// Records a new invitation, and returns its secret. The caller must not run this concurrently with [`redeem`].
pub fn issue(
    state: &Path,
    is_witness: bool,
    encrypted: bool,
    replaces: Option<Replaced>,
    valid_seconds: u64,
    now: Timestamp,
) -> Result<(String, Issued), Failure> {
    let valid = i64::try_from(valid_seconds)
        .ok()
        .filter(|_| (1..=VALID_MAX_SECONDS).contains(&valid_seconds));
    let expires = valid.and_then(|valid| now.checked_add(SignedDuration::from_secs(valid)).ok());
    let expires = expires
        .ok_or_else(|| Failure::usage("an invitation can be valid for 1 second to 1 day"))?;
    let secret = hex::encode(random_bytes::<16>()?);
    let new = Issued {
        digest: digest(&secret),
        expires,
        is_witness,
        encrypted,
        replaces,
        used_by: None,
    };
    let mut issued = load(state, now)?;
    issued.push(new.clone());
    issued.drain(..issued.len().saturating_sub(MOST_OPEN));
    FILE.store(state, &issued)?;
    Ok((secret, new))
}

/// Marks the invitation with this secret as used by `computer`, durably.
pub fn redeem(
    state: &Path,
    secret: &str,
    computer: &Fingerprint,
    now: Timestamp,
) -> Result<Issued, Failure> {
    let (mut issued, at) = find(state, secret, computer, now)?;
    issued[at].used_by = Some(computer.clone());
    FILE.store(state, &issued)?;
    Ok(issued.swap_remove(at))
}

/// Refuses a secret that [`redeem`] would refuse. It changes nothing, so it needs no lock.
pub fn check(
    state: &Path,
    secret: &str,
    computer: &Fingerprint,
    now: Timestamp,
) -> Result<(), Failure> {
    find(state, secret, computer, now).map(drop)
}

/// All open invitations, and the position of the one with this secret.
fn find(
    state: &Path,
    secret: &str,
    computer: &Fingerprint,
    now: Timestamp,
) -> Result<(Vec<Issued>, usize), Failure> {
    let (issued, digest) = (load(state, now)?, digest(secret));
    let is_open = |it: &Issued| {
        it.digest == digest && it.used_by.as_ref().is_none_or(|user| user == computer)
    };
    let Some(at) = issued.iter().position(is_open) else {
        return Err(Failure::refused(
            "the invitation has expired, or another computer has used it",
        )
        .with_code(Code::NotPermitted)
        .advise("create a new one with 'ringfence server invite'"));
    };
    Ok((issued, at))
}

/// Withdraws the invitation that `computer` has used, so that a computer that was removed cannot join again with it.
pub fn withdraw(state: &Path, computer: &Fingerprint, now: Timestamp) -> Result<(), Failure> {
    let mut issued = load(state, now)?;
    issued.retain(|it| it.used_by.as_ref() != Some(computer));
    FILE.store(state, &issued)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn computer(byte: u8) -> Fingerprint {
        Fingerprint(hex::encode([byte; 32]))
    }

    #[test]
    fn a_line_is_read_as_people_paste_it_and_never_in_part() {
        let invitation = Invitation {
            is_witness: true,
            fingerprint: computer(0xab),
            secret: hex::encode([7; 16]),
            links: vec![
                "10.0.1.1:3264".parse().unwrap(),
                "[fd00::1]:4000".parse().unwrap(),
            ],
        };
        let line = invitation.to_string();
        let (first, rest) = line.split_at(50);
        for pasted in [
            line.clone(),
            format!("\u{feff}'{first}\r\n  {rest}'\n"),
            format!("ringfence pool join --invitation {line}"),
        ] {
            assert_eq!(pasted.parse::<Invitation>().unwrap(), invitation);
        }
        for end in 0..line.len() {
            assert!(line[..end].parse::<Invitation>().is_err(), "{end}");
        }
    }

    #[test]
    fn an_invitation_works_for_one_computer_until_it_expires() {
        let (folder, at) = (tempfile::tempdir().unwrap(), |seconds| {
            Timestamp::from_second(seconds).unwrap()
        });
        let state = folder.path();
        let (secret, _) = issue(state, true, true, None, 60, at(0)).unwrap();
        assert!(redeem(state, "another", &computer(1), at(1)).is_err());
        assert!(redeem(state, &secret, &computer(1), at(60)).is_err());
        assert!(
            redeem(state, &secret, &computer(1), at(1))
                .unwrap()
                .is_witness
        );
        assert!(redeem(state, &secret, &computer(2), at(2)).is_err());
        assert!(redeem(state, &secret, &computer(1), at(2)).is_ok());
        withdraw(state, &computer(1), at(3)).unwrap();
        assert!(redeem(state, &secret, &computer(1), at(3)).is_err());
        assert!(issue(state, true, true, None, VALID_MAX_SECONDS + 1, at(0)).is_err());
    }
}
