//! What a pool stores about other sites: its own key, the sites, and the invitations that are open.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::defaults::DEFAULT_SITE_PORT;
use api::failure::{Code, Failure};
use api::names::{host_and_port_or, object_name};
use host::random_bytes::random_bytes;
use jiff::Timestamp;
use links::{Fingerprint, Identity};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::connection::{PROTOCOL, Pairing};

/// The most sites of a pool, and the most invitations that it stores. Beyond that, a new invitation replaces the oldest.
const MOST_SITES: usize = 16;
/// The most addresses of a site.
const MOST_ADDRESSES: usize = 8;

/// The pool's document about sites. It includes this site's TLS key. All servers of the pool use that key, so the other sites see
/// the same certificate after a failover.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Directory {
    key_pem: String,
    /// The address at which the active server listens for other sites.
    pub listen: Option<SocketAddr>,
    /// The other sites by name.
    pub sites: BTreeMap<String, Site>,
    invitations: Vec<Issued>,
}

/// Another site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Site {
    /// The fingerprint of the site's certificate.
    pub fingerprint: Fingerprint,
    /// The site's addresses, as `HOST:PORT`. They are tried in this order.
    pub addresses: Vec<String>,
    /// The most space that its replicas may take here.
    pub quota_bytes: Option<u64>,
}

/// What an operator has decided about the site that uses an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    /// The name for the invited site. An existing site with that name is replaced. The default is the name that the site
    /// proposes.
    pub name: Option<String>,
    /// The most space that the invited site's replicas may take here.
    pub quota_bytes: Option<u64>,
    /// When the invitation expires.
    pub expires: Timestamp,
}

/// An invitation. Its secret is not kept.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Issued {
    digest: String,
    terms: Invited,
    /// The site that has used the invitation. Only that site may use it again, because it may have missed the answer.
    used_by: Option<Fingerprint>,
}

fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// The addresses as `HOST:PORT`. Those without a port get `default_port`.
///
/// # Errors
/// An entry is neither an IP address nor a host name, or there are too many entries.
pub fn checked_addresses(typed: &[String], default_port: u16) -> Result<Vec<String>, Failure> {
    if typed.len() > MOST_ADDRESSES {
        return Err(Failure::usage(format!(
            "a site has at most {MOST_ADDRESSES} addresses"
        )));
    }
    let checked = typed.iter().map(|text| {
        let (host, port) = host_and_port_or(text.trim(), default_port).map_err(Failure::usage)?;
        Ok(if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        })
    });
    checked.collect()
}

impl Directory {
    /// A directory with a new key, which listens on the default port.
    ///
    /// # Errors
    /// The kernel provides no random numbers.
    pub fn new() -> Result<Self, Failure> {
        Ok(Directory {
            key_pem: Identity::new_pem().map_err(|error| {
                Failure::failed(format!("the key of this site cannot be created: {error}"))
            })?,
            listen: Some(([0, 0, 0, 0], DEFAULT_SITE_PORT).into()),
            sites: BTreeMap::new(),
            invitations: Vec::new(),
        })
    }

    /// The certificate and key with which this site authenticates itself to other sites.
    ///
    /// # Errors
    /// The stored key cannot be read.
    pub fn identity(&self) -> Result<Identity, Failure> {
        Identity::from_pem(self.key_pem.as_bytes(), vec![PROTOCOL.to_vec()]).map_err(|error| {
            Failure::failed(format!("the key of this site cannot be used: {error}"))
        })
    }

    /// The number of sites plus the number of invitations.
    pub fn entries(&self) -> usize {
        self.sites.len() + self.invitations.len()
    }

    /// Forgets the invitations that have expired. Returns whether a site or an invitation is left.
    pub fn expire(&mut self, now: Timestamp) -> bool {
        self.invitations.retain(|it| it.terms.expires > now);
        !self.sites.is_empty() || !self.invitations.is_empty()
    }

    /// The site with this certificate, and its name.
    pub fn site_with(&self, fingerprint: &Fingerprint) -> Option<(&String, &Site)> {
        self.sites
            .iter()
            .find(|(_, site)| site.fingerprint == *fingerprint)
    }

    /// Records an invitation, and returns its secret.
    ///
    /// # Errors
    /// The kernel provides no random numbers.
    pub fn invite(&mut self, terms: Invited) -> Result<String, Failure> {
        let secret = hex::encode(random_bytes::<16>()?);
        self.invitations.push(Issued {
            digest: digest(&secret),
            terms,
            used_by: None,
        });
        self.invitations
            .drain(..self.invitations.len().saturating_sub(MOST_SITES));
        Ok(secret)
    }

    /// Forgets the invitation with this secret.
    pub fn withdraw(&mut self, secret: &str) {
        self.invitations.retain(|it| it.digest != digest(secret));
    }

    /// Adds the site that has sent the secret of an invitation, and returns its name. `has_replicas` says whether the pool still
    /// has volumes of an earlier site with a given name.
    ///
    /// # Errors
    /// The invitation is not open to that site, or the name that it proposes is taken.
    pub fn redeem(
        &mut self,
        fingerprint: &Fingerprint,
        pairing: &Pairing,
        now: Timestamp,
        has_replicas: impl Fn(&str) -> bool,
    ) -> Result<String, Failure> {
        let digest = digest(&pairing.secret);
        let is_open = |it: &Issued| {
            it.digest == digest
                && it.terms.expires > now
                && it.used_by.as_ref().is_none_or(|user| user == fingerprint)
        };
        let at = self.invitations.iter().position(is_open).ok_or_else(|| {
            Failure::refused("the invitation has expired, or another site has used it")
                .with_code(Code::NotPermitted)
                .advise("create a new one with 'ringfence site invite'")
        })?;
        let known = self.site_with(fingerprint).map(|(name, _)| name.clone());
        if let (Some(name), Some(_)) = (&known, &self.invitations[at].used_by) {
            return Ok(name.clone());
        }
        let terms = self.invitations[at].terms.clone();
        let name = match terms.name.or(known) {
            Some(name) => name,
            None => object_name(&pairing.name).ok().filter(|name| !self.sites.contains_key(name) && !has_replicas(name)).ok_or_else(|| {
                Failure::exists("the site that invites cannot use this server's host name as the name of this site")
                    .advise("choose a name there with 'ringfence site invite NAME'")
            })?,
        };
        let site = Site {
            fingerprint: fingerprint.clone(),
            addresses: checked_addresses(&pairing.addresses, DEFAULT_SITE_PORT)?,
            quota_bytes: terms.quota_bytes,
        };
        self.insert(&name, site)?;
        self.invitations[at].used_by = Some(fingerprint.clone());
        Ok(name)
    }

    /// Adds a site, or replaces the one with that name. If `site` has no quota, it inherits that of the replaced site.
    ///
    /// # Errors
    /// The site has another name already, or there are too many.
    pub fn insert(&mut self, name: &str, mut site: Site) -> Result<(), Failure> {
        if let Some((other, _)) = self
            .site_with(&site.fingerprint)
            .filter(|(other, _)| *other != name)
        {
            return Err(Failure::exists(format!(
                "the sites are paired already, under the name {other}"
            ))
            .advise("use that name"));
        }
        match self.sites.get(name) {
            Some(old) => site.quota_bytes = site.quota_bytes.or(old.quota_bytes),
            None if self.sites.len() >= MOST_SITES => {
                return Err(Failure::refused(format!(
                    "a pool has at most {MOST_SITES} other sites"
                )));
            }
            None => {}
        }
        if let Some(old) = self
            .sites
            .insert(name.to_owned(), site.clone())
            .filter(|old| old.fingerprint != site.fingerprint)
        {
            self.spend_invitations_of(&old);
        }
        Ok(())
    }

    /// Removes a site. It cannot come back with the invitation that it has used.
    pub fn remove(&mut self, name: &str) -> Option<Site> {
        self.sites
            .remove(name)
            .inspect(|site| self.spend_invitations_of(site))
    }

    fn spend_invitations_of(&mut self, site: &Site) {
        for issued in self
            .invitations
            .iter_mut()
            .filter(|it| it.used_by.as_ref() == Some(&site.fingerprint))
        {
            issued.terms.expires = Timestamp::UNIX_EPOCH;
        }
    }
}
