//! The certificates that the pool's CA has issued for the members of a domain: one document for each domain, by its name.
//!
//! A certificate is valid only while it is listed for a member of the domain that it was issued for. Versions up to 0.4.0 keep no
//! list, and ignore these documents. Certificates that those versions issued are listed when they are first used, unless they are
//! older than a revocation.
//!
//! The functions block, and must not be called on a reactor.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use api::failure::{Code, Failure};
use disks::on_reactor::on_reactor;
use fencing::Domain;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tls::validity::Certificate;
use uuid::Uuid;
use volume_manager::config::DocumentKind;
use volume_manager::pool::documents;

use super::Domains;
use crate::explain::explain;

pub(crate) const KIND: DocumentKind<Record> = DocumentKind::new("issued-certificates");

/// How many valid certificates one member can have at the same time.
const OF_MEMBER_MAX: usize = 16;
const ADDRESSES_MAX: usize = 32;

/// The certificates of one domain's members, as the pool stores them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    members: BTreeMap<String, OfMember>,
    /// The server addresses that the domain's fence agents have connected to, or were given with a certificate. The latest is
    /// last.
    addresses: Vec<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct OfMember {
    /// When the member's certificates were last revoked. A member's joining also revokes all earlier certificates for its name.
    revoked: Option<Timestamp>,
    certificates: Vec<Listed>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Listed {
    #[serde(flatten)]
    owner: Owner,
    /// When it was issued, or first used.
    since: Timestamp,
    /// The certificate in DER form, as hexadecimal text. Its private key is not stored.
    der: String,
}

/// The member that a certificate was issued for, identified by its domain's UUID and its initiators. The name is not enough,
/// because another member may later join under the same name, possibly at another site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Owner {
    domain: Uuid,
    initiators: BTreeSet<String>,
}

impl Owner {
    fn of(domain: &Domain, member: &str) -> Option<Self> {
        Some(Self {
            domain: domain.uuid,
            initiators: domain.members.get(member)?.initiators.clone(),
        })
    }
}

impl Listed {
    fn read(&self) -> Option<Certificate> {
        Certificate::of(&hex::decode(&self.der).ok()?)
    }
}

/// The status of a certificate that a member presents, according to the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Listed,
    /// Valid, but not in the record yet: an older version, which kept no record, issued the certificate, and it has not been used
    /// since.
    Unlisted,
    Revoked,
}

impl Record {
    fn standing(&self, owner: &Owner, certificate: &Certificate) -> Standing {
        let (member, der) = (
            self.members.get(&certificate.name),
            hex::encode(&certificate.der),
        );
        let mut all = member.iter().flat_map(|it| &it.certificates);
        let revoked = member.and_then(|it| it.revoked);
        match (all.find(|it| it.der == der), certificate.made) {
            (Some(listed), _) if listed.owner == *owner => Standing::Listed,
            (None, Some(made)) if revoked.is_none_or(|it| it < made) => Standing::Unlisted,
            _ => Standing::Revoked,
        }
    }

    fn add(&mut self, domain: &Domain, new: &Certificate, now: Timestamp) -> Result<(), Failure> {
        let owner = Owner::of(domain, &new.name)
            .ok_or_else(|| Failure::not_found(format!("{} is no member", new.name)))?;
        let all = &mut self
            .members
            .entry(new.name.clone())
            .or_default()
            .certificates;
        // Drop expired certificates only when the list is full: if the clock is far ahead, all of them seem expired.
        if all.len() >= OF_MEMBER_MAX {
            all.retain(|it| it.read().is_some_and(|it| it.ends > now));
        }
        if all.len() >= OF_MEMBER_MAX {
            let message = format!("{} already has {OF_MEMBER_MAX} certificates", new.name);
            return Err(Failure::refused(message).advise(format!(
                "run '{}', and then install a new one at once",
                advice::command!("certificate revoke {} {}", domain.name, new.name)
            )));
        }
        all.push(Listed {
            owner,
            since: now,
            der: hex::encode(&new.der),
        });
        Ok(())
    }

    fn note_address(&mut self, address: IpAddr) {
        self.addresses.retain(|it| *it != address);
        self.addresses.push(address);
        if self.addresses.len() > ADDRESSES_MAX {
            self.addresses.remove(0);
        }
    }

    fn revoke(&mut self, member: &str, now: Timestamp) {
        let member = self.members.entry(member.to_owned()).or_default();
        // A revocation covers the unlisted certificates that were made before it. The clock may be behind, so date the revocation
        // no earlier than the newest listed certificate or the last revocation.
        let made = member
            .certificates
            .drain(..)
            .filter_map(|it| it.read()?.made);
        member.revoked = made.chain(member.revoked).chain([now]).max();
    }
}

/// A domain member with its certificates. That list may be empty, but then another member of the domain has a certificate.
pub(crate) struct Holder {
    pub(crate) domain: String,
    pub(crate) member: String,
    /// The member's listed certificates, each with the time when it was issued or first used. The latest is first.
    pub(crate) certificates: Vec<(Certificate, Timestamp)>,
    /// The server addresses that the fence agents of the member's domain are known to use.
    pub(crate) addresses: Vec<IpAddr>,
}

impl Holder {
    /// `DOMAIN/MEMBER`.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.domain, self.member)
    }
}

impl Domains {
    /// Returns a domain's record of certificates. The record of a served domain is cached, so that a fence agent does not wait
    /// for a commit of the pool.
    fn certificate_record(&self, domain: &str) -> Result<Arc<Record>, Failure> {
        let running = self.named(domain);
        if let Some(known) = running
            .as_ref()
            .and_then(|it| it.certificates.lock().clone())
        {
            return Ok(known);
        }
        let (pool, name) = (Arc::clone(&self.pool), domain.to_owned());
        let load = move || async move { pool.documents_of(KIND).load(&name).await };
        let stored = on_reactor(&self.control, load)?.map_err(|_| {
            Failure::wrong_state(format!(
                "the pool's record of the certificates of domain {domain} cannot be read"
            ))
            .advise("see 'ringfence health'")
        });
        let record = Arc::new(stored?.unwrap_or_default());
        Ok(match running {
            Some(it) => Arc::clone(it.certificates.lock().get_or_insert(record)),
            None => record,
        })
    }

    fn change_certificates(
        &self,
        domain: &str,
        change: impl FnOnce(&mut Record) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let _alone = self.certifying.lock();
        let mut record = self.certificate_record(domain)?;
        let before = Arc::clone(&record);
        change(Arc::make_mut(&mut record))?;
        if record == before {
            return Ok(());
        }
        let (pool, name, new) = (
            Arc::clone(&self.pool),
            domain.to_owned(),
            Arc::clone(&record),
        );
        let store = move || async move { pool.documents_of(KIND).store(&name, &new).await };
        let stored = on_reactor(&self.control, store)?;
        if let Some(running) = self.named(domain) {
            *running.certificates.lock() = stored.is_ok().then_some(record);
        }
        stored.map_err(|error| explain(&error))
    }

    /// Adds a new certificate to the domain's record, before the certificate is handed out. `addresses` are the server addresses
    /// that the member's fence agent is told to connect to.
    pub(crate) fn list_certificate(
        &self,
        domain: &Domain,
        new: &Certificate,
        addresses: &[IpAddr],
    ) -> Result<(), Failure> {
        self.change_certificates(&domain.name, |record| {
            addresses.iter().for_each(|it| record.note_address(*it));
            record.add(domain, new, Timestamp::now())
        })
    }

    /// Revokes all certificates that were issued for these member names, including those that the record does not list.
    pub(crate) fn revoke_certificates(
        &self,
        domain: &str,
        members: &[&str],
    ) -> Result<(), Failure> {
        self.change_certificates(domain, |record| {
            let now = Timestamp::now();
            members.iter().for_each(|it| record.revoke(it, now));
            Ok(())
        })
    }

    /// Removes the record of a domain that was deleted.
    pub(crate) fn forget_certificates(&self, domain: &str) -> Result<(), Failure> {
        let _alone = self.certifying.lock();
        let (pool, name) = (Arc::clone(&self.pool), domain.to_owned());
        let remove = move || async move {
            for document in documents::find(&pool, KIND.kind, |it| it.name == name).await? {
                documents::remove(&pool, document.uuid).await?;
            }
            Ok(())
        };
        on_reactor(&self.control, remove)?.map_err(|error| explain(&error))
    }

    /// Checks the certificate `shown`, which the pool's CA issued for a member of the domain `name`. Fails if the domain no
    /// longer has that member, or the certificate was revoked. `local` is the server address that the fence agent has connected
    /// to; it is added to the domain's record.
    pub(crate) fn check_certificate(
        self: &Arc<Self>,
        name: &str,
        shown: &Certificate,
        local: IpAddr,
    ) -> Result<(), Failure> {
        let member = &shown.name;
        let refused = |why: String| {
            let message = format!("the certificate of {member} is not valid: {why}");
            Err(Failure::refused(message)
                .with_code(Code::NotPermitted)
                .advise(format!(
                    "a member gets a new one with '{}' on a server",
                    advice::command!("client pacemaker {} --domain {}", member, name)
                )))
        };
        let Some(domain) = self.named(name).map(|it| it.domain()) else {
            return Err(Failure::not_found(format!(
                "there is no fence domain {name}"
            )));
        };
        let Some(owner) = Owner::of(&domain, member) else {
            return refused(format!("domain {name} has no such member"));
        };
        let record = self.certificate_record(name)?;
        match record.standing(&owner, shown) {
            Standing::Revoked => {
                return refused("it was revoked, or is for an earlier member of that name".into());
            }
            Standing::Listed if record.addresses.contains(&local) => return Ok(()),
            Standing::Listed | Standing::Unlisted => {}
        }
        let (this, shown) = (Arc::clone(self), shown.clone());
        let note = move || {
            let noted = this.change_certificates(&domain.name, |record| {
                record.note_address(local);
                match record.standing(&owner, &shown) {
                    Standing::Unlisted => record.add(&domain, &shown, Timestamp::now()),
                    Standing::Listed | Standing::Revoked => Ok(()),
                }
            });
            if let Err(failure) = noted {
                tracing::warn!(member = shown.name, %failure, "health does not know yet which certificate and address a fence agent uses");
            }
        };
        // Update the record on another thread, because the agent's fence must not wait for a commit of the pool. If no thread can
        // be started, the agent's next request tries again.
        drop(std::thread::Builder::new().spawn(note));
        Ok(())
    }

    /// The members of `domain` with their certificates. The list is empty if no member has a certificate, or if the record cannot
    /// be read, which `health` reports.
    pub(crate) fn holders_in(&self, domain: &Domain) -> Vec<Holder> {
        let record = self.certificate_record(&domain.name).unwrap_or_default();
        let holder = |member: &String| {
            let all = record.members.get(member).into_iter();
            let all = all.flat_map(|it| it.certificates.iter().rev());
            let owner = Owner::of(domain, member);
            let valid = all.filter(|it| Some(&it.owner) == owner.as_ref());
            Holder {
                domain: domain.name.clone(),
                member: member.clone(),
                addresses: record.addresses.clone(),
                certificates: valid
                    .filter_map(|it| Some((it.read()?, it.since)))
                    .collect(),
            }
        };
        let all = Vec::from_iter(domain.members.keys().map(holder));
        match all.iter().all(|it| it.certificates.is_empty()) {
            true => Vec::new(),
            false => all,
        }
    }

    /// Lists the members of all running fence domains, each with the certificates that the pool's CA has issued for it. A domain
    /// in which no member has a certificate is left out.
    pub(crate) fn holders(&self) -> Vec<Holder> {
        let pool = Arc::clone(&self.pool);
        let list = move || async move { documents::list(&pool, KIND.kind).await };
        // `on_reactor` fails only while the daemon stops.
        let records = on_reactor(&self.control, list).unwrap_or_default();
        let domains = records.iter().filter_map(|it| self.named(&it.name));
        domains
            .flat_map(|it| self.holders_in(&it.domain()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_of_an_older_version_counts_unless_it_is_older_than_a_revocation() {
        let time = |seconds| Timestamp::from_second(seconds).unwrap();
        let certificate = |made: Option<i64>| Certificate {
            name: "vm1".to_owned(),
            serial: String::new(),
            ends: Timestamp::MAX,
            domain: None,
            made: made.map(time),
            der: vec![1],
        };
        let [this, other] = &["old", "new"].map(|it| Owner {
            domain: Uuid::max(),
            initiators: [it.to_owned()].into(),
        });
        let mut record = Record::default();
        let standings = |record: &Record, domain| {
            [Some(10), Some(30), None].map(|made| record.standing(domain, &certificate(made)))
        };
        use Standing::{Listed as Valid, Revoked, Unlisted};
        assert_eq!(standings(&record, this), [Unlisted, Unlisted, Revoked]);
        record.revoke("vm1", time(20));
        record.revoke("vm1", time(5));
        assert_eq!(standings(&record, this), [Revoked, Unlisted, Revoked]);
        record
            .members
            .get_mut("vm1")
            .unwrap()
            .certificates
            .push(Listed {
                owner: this.clone(),
                since: time(40),
                der: "01".to_owned(),
            });
        assert_eq!(standings(&record, this), [Valid; 3]);
        assert_eq!(standings(&record, other), [Revoked; 3]);
    }
}
