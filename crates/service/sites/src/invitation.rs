//! An invitation to pair two sites: one line of text that an operator copies from one site to the other.

use std::fmt;
use std::str::FromStr;

use api::failure::Failure;
use links::Fingerprint;
use links::pasted_code::{self, from_hexadecimal};

const PREFIX: &str = "rfs1-";

/// The content of the line that an operator pastes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// The certificate fingerprint of the inviting site.
    pub fingerprint: Fingerprint,
    /// Proves that an operator of that site has made the invitation. In hexadecimal.
    pub secret: String,
    /// Where that site listens, as `HOST:PORT`.
    pub addresses: Vec<String>,
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = from_hexadecimal(&self.fingerprint.0).chain(from_hexadecimal(&self.secret));
        f.write_str(&pasted_code::encode(
            PREFIX,
            keys.chain(self.addresses.join(",").bytes()).collect(),
        ))
    }
}

impl FromStr for Invitation {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        pasted_code::decode(PREFIX, text).as_deref().and_then(decode).ok_or_else(|| {
            Failure::usage("the invitation is incomplete or mistyped")
                .advise(format!("paste the whole text that 'ringfence site invite' printed at the other site; it begins with {PREFIX}"))
        })
    }
}

fn decode(bytes: &[u8]) -> Option<Invitation> {
    let (fingerprint, rest) = bytes.split_first_chunk::<32>()?;
    let (secret, addresses) = rest.split_first_chunk::<16>()?;
    Some(Invitation {
        fingerprint: Fingerprint(hex::encode(fingerprint)),
        secret: hex::encode(secret),
        addresses: std::str::from_utf8(addresses)
            .ok()?
            .split(',')
            .map(str::to_owned)
            .collect(),
    })
}
