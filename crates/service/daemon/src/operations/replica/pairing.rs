//! The commands that pair the pool with other sites.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::commands::{SiteAdd, SiteInvite};
use api::defaults::DEFAULT_SITE_PORT;
use api::events::Operator;
use api::events::replica::ReplicaEvent;
use api::failure::{Code, Failure, FailureKind};
use api::model::{self, SiteInvitation};
use api::names::{first_few, object_name};
use api::size::HumanSize;
use jiff::{SignedDuration, Timestamp};
use sites::{Invitation, Invited, Pairing, Site, checked_addresses};

use super::ReplicaOps;
use super::directory::{Known, no_site};
use crate::lookup;
use crate::operations::Operations;

/// For how many seconds an invitation is valid by default.
const VALID_S: u64 = 3600;

api::handles! { Operations (self, operator, sink):
    SiteInvite(wanted) => self.replicas.site_invite(wanted, operator),
    SiteAdd(wanted) => self.replicas.site_add(wanted, operator),
    SiteList {} => self.replicas.site_list(),
    SiteSet { name, addresses, quota_bytes } => self.replicas.site_set(name, &addresses, quota_bytes, operator),
    SiteListen { listen } => self.replicas.site_listen(&listen, operator),
    SiteRemove { name, force } => self.replicas.site_remove(name, force, operator),
}

/// Reads `ADDRESS`, `ADDRESS:PORT` or `none`.
fn listen_address(text: &str) -> Result<Option<SocketAddr>, Failure> {
    let (text, wrong) = (text.trim(), || {
        Failure::usage(format!("{text:?} is not an address to listen on"))
            .advise("give one like 0.0.0.0:3265 or [::], or 'none'")
    });
    let without_port = text
        .trim_matches(['[', ']'])
        .parse()
        .map(|ip: IpAddr| SocketAddr::new(ip, DEFAULT_SITE_PORT));
    match text {
        "none" => Ok(None),
        _ => text
            .parse()
            .or(without_port)
            .ok()
            .filter(|it| it.port() != 0)
            .map(Some)
            .ok_or_else(wrong),
    }
}

/// An invitation that is stored in the pool.
struct Recorded {
    secret: String,
    /// The address on which this site listened before the invitation.
    listen_before: Option<SocketAddr>,
}

impl ReplicaOps {
    /// Opens the listening port after the document of sites has changed. Fails if the port cannot be opened.
    fn check_port(self: &Arc<Self>) -> Result<(), Failure> {
        self.follow_port();
        self.sites.port_failure().map_or(Ok(()), |why| {
            Err(Failure::refused(why)
                .advise("choose another address with --listen, or with 'ringfence site listen'"))
        })
    }

    /// Stores an invitation, and returns it with the updated document of sites. If the document is new, this also stores this
    /// site's new TLS key in the pool.
    fn invite(
        self: &Arc<Self>,
        listen: Option<&str>,
        terms: Invited,
    ) -> Result<(Recorded, Arc<Known>), Failure> {
        if lookup::device_infos(&self.pool, &self.threads)?.is_empty() {
            return Err(Failure::refused("there is no pool yet")
                .advise("add a device first: ringfence device add NAME PATH"));
        }
        let listen = listen.map(listen_address).transpose()?;
        let recorded = self.sites.edit(|directory| {
            let listen_before = directory.listen;
            directory.listen = listen.unwrap_or(listen_before);
            let secret = directory.invite(terms)?;
            Ok(Recorded {
                secret,
                listen_before,
            })
        })?;
        let known = self
            .sites
            .known()
            .ok_or_else(|| Failure::failed("the invitation has expired"))?;
        Ok((recorded, known))
    }

    /// Withdraws an invitation that was never handed out. If the command `has_failed`, the earlier listening address is restored.
    fn withdraw(self: &Arc<Self>, recorded: &Recorded, has_failed: bool) {
        let withdrawn = self.sites.edit(|directory| {
            directory.withdraw(&recorded.secret);
            if has_failed {
                directory.listen = recorded.listen_before;
            }
            Ok(())
        });
        if let Err(failure) = withdrawn {
            tracing::warn!(%failure, "an unused invitation stays in the pool until it expires");
        }
        self.follow_port();
    }

    fn site_invite(
        self: &Arc<Self>,
        wanted: SiteInvite,
        operator: &Operator,
    ) -> Result<SiteInvitation, Failure> {
        let name = wanted
            .name
            .as_deref()
            .map(object_name)
            .transpose()
            .map_err(Failure::usage)?;
        let expires = expiry(wanted.valid_seconds.unwrap_or(VALID_S))?;
        let (recorded, known) = self.invite(
            wanted.listen.as_deref(),
            Invited {
                name,
                quota_bytes: wanted.quota_bytes.filter(|it| *it > 0),
                expires,
            },
        )?;
        let addresses = self.check_port().and_then(|()| {
            let listen = known.directory.listen.ok_or_else(|| {
                Failure::usage("the site that invites has to listen")
                    .advise("give an address with --listen")
            })?;
            let addresses =
                Some(self.sites.advertised(&wanted.advertise, listen)?).filter(|it| !it.is_empty());
            addresses.ok_or_else(|| {
                Failure::refused("this server has no address that another site could reach")
                    .advise("name one with --advertise")
            })
        });
        let addresses = addresses.inspect_err(|_| self.withdraw(&recorded, true))?;
        self.record_of_replica(ReplicaEvent::SiteInvited {
            by: operator.clone(),
        });
        let invitation = Invitation {
            fingerprint: known.identity.fingerprint.clone(),
            secret: recorded.secret,
            addresses: addresses.clone(),
        };
        Ok(SiteInvitation {
            invitation: invitation.to_string(),
            expires,
            addresses,
        })
    }

    fn site_add(
        self: &Arc<Self>,
        wanted: SiteAdd,
        operator: &Operator,
    ) -> Result<model::Sites, Failure> {
        let (name, invitation) = (
            object_name(&wanted.name).map_err(Failure::usage)?,
            wanted.invitation.parse::<Invitation>()?,
        );
        let addresses = checked_addresses(
            if wanted.addresses.is_empty() {
                &invitation.addresses
            } else {
                &wanted.addresses
            },
            DEFAULT_SITE_PORT,
        )?;
        let site = Site {
            fingerprint: invitation.fingerprint,
            addresses,
            quota_bytes: wanted.quota_bytes.filter(|it| *it > 0),
        };
        // Store an invitation that is never handed out, as a placeholder. Its only purpose is that `invite` also stores this
        // site's TLS key. The key must be durable before the other site learns its fingerprint.
        let (placeholder, known) = self.invite(
            wanted.listen.as_deref(),
            Invited {
                name: None,
                quota_bytes: None,
                expires: expiry(VALID_S)?,
            },
        )?;
        let paired = self.check_port().and_then(|()| {
            if site.fingerprint == known.identity.fingerprint {
                return Err(Failure::usage("this site has created the invitation")
                    .advise("run 'ringfence site add' at the other site"));
            }
            known.directory.clone().insert(&name, site.clone())?;
            let addresses = match known.directory.listen {
                None => checked_addresses(&wanted.advertise, DEFAULT_SITE_PORT)?,
                // This site listens on all addresses, so send the wildcard address as it is. The other site fills in the host,
                // because it knows best which address of this server it can reach.
                Some(any)
                    if any.ip().is_unspecified()
                        && wanted.advertise.is_empty()
                        && !self.sites.servers.is_shared() =>
                {
                    vec![any.to_string()]
                }
                Some(listen) => self.sites.advertised(&wanted.advertise, listen)?,
            };
            let host = rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned();
            let pairing = Pairing {
                secret: invitation.secret,
                name: host.split('.').next().unwrap_or_default().to_owned(),
                addresses,
            };
            sites::pair(&known.identity, &site, pairing).map_err(|failure| match failure.kind {
                FailureKind::Refused => failure,
                _ => failure
                    .about(&format!("site {name} cannot be reached"))
                    .advise(
                        "open that port in its firewall, or name another address with --address",
                    ),
            })?;
            self.sites
                .edit(|directory| directory.insert(&name, site.clone()))
        });
        match paired {
            // The outcome is unknown, so the other site may have completed the pairing. Keep the placeholder invitation, because
            // it keeps this site's TLS key in the pool. The next attempt then uses the same key.
            Err(failure) if failure.kind == FailureKind::Failed => return Err(failure),
            paired => {
                self.withdraw(&placeholder, paired.is_err());
                paired?;
            }
        }
        self.record_of_replica(ReplicaEvent::SitePaired {
            site: name.clone(),
            fingerprint: site.fingerprint.0.clone(),
        });
        self.site_changed(name, &site, operator)
    }

    fn site_changed(
        &self,
        name: String,
        site: &Site,
        operator: &Operator,
    ) -> Result<model::Sites, Failure> {
        let quota = site.quota_bytes.map_or_else(
            || "no quota".to_owned(),
            |bytes| format!("quota {}", HumanSize(bytes)),
        );
        self.record_of_replica(ReplicaEvent::SiteChanged {
            site: name,
            settings: format!("{}, {quota}", site.addresses.join(",")),
            by: operator.clone(),
        });
        self.retry_now();
        self.site_list()
    }

    fn site_set(
        &self,
        name: String,
        addresses: &[String],
        quota_bytes: Option<u64>,
        operator: &Operator,
    ) -> Result<model::Sites, Failure> {
        let addresses = checked_addresses(addresses, DEFAULT_SITE_PORT)?;
        let site = self.sites.edit(|directory| {
            let site = directory
                .sites
                .get_mut(&name)
                .ok_or_else(|| no_site(&name))?;
            site.quota_bytes = quota_bytes.or(site.quota_bytes).filter(|it| *it > 0);
            if !addresses.is_empty() {
                site.addresses = addresses;
            }
            Ok(site.clone())
        })?;
        self.site_changed(name, &site, operator)
    }

    fn site_listen(
        self: &Arc<Self>,
        listen: &str,
        operator: &Operator,
    ) -> Result<model::Sites, Failure> {
        let listen = listen_address(listen)?;
        if self.sites.known().is_none() {
            return Err(Failure::refused("this pool has no other site")
                .advise("give --listen to 'ringfence site invite' or 'ringfence site add'"));
        }
        let before = self
            .sites
            .edit(|directory| Ok(std::mem::replace(&mut directory.listen, listen)))?;
        if let Err(failure) = self.check_port() {
            self.sites
                .edit(|directory| Ok(std::mem::replace(&mut directory.listen, before)))?;
            self.follow_port();
            return Err(failure.advise("choose another address"));
        }
        let settings = listen.map_or_else(|| "none".to_owned(), |it| it.to_string());
        self.record_of_replica(ReplicaEvent::SitePortChanged {
            settings,
            by: operator.clone(),
        });
        self.site_list()
    }

    fn groups_of(&self, site: &str) -> Vec<String> {
        self.replicator
            .groups()
            .iter()
            .filter(|it| it.site == site)
            .map(|it| it.name.clone())
            .collect()
    }

    fn site_remove(
        self: &Arc<Self>,
        name: String,
        force: bool,
        operator: &Operator,
    ) -> Result<model::Sites, Failure> {
        let groups = self.groups_of(&name);
        if !force && !groups.is_empty() {
            return Err(Failure::refused(format!(
                "replica groups use site {name}: {}",
                first_few(groups.iter().map(String::as_str))
            ))
            .with_code(Code::InUse)
            .advise(
                "remove them first, or add --force to lock that site out and keep the groups",
            ));
        }
        self.sites
            .edit(|directory| directory.remove(&name).ok_or_else(|| no_site(&name)))?;
        self.follow_port();
        self.record_of_replica(ReplicaEvent::SiteRemoved {
            site: name,
            by: operator.clone(),
        });
        if !groups.is_empty() {
            self.end_transfers()?;
        }
        self.site_list()
    }

    fn site_list(&self) -> Result<model::Sites, Failure> {
        let (known, mut sites) = (self.sites.known(), Vec::new());
        for (name, site) in known.iter().flat_map(|it| it.directory.sites.clone()) {
            let owned = name.clone();
            sites.push(model::Site {
                used_bytes: self.replicate(async move |it| Ok(it.used_by(&owned).await))?,
                groups: self.groups_of(&name),
                addresses: site.addresses,
                fingerprint: site.fingerprint.0,
                quota_bytes: site.quota_bytes,
                name,
            });
        }
        Ok(model::Sites {
            listen: known.and_then(|it| it.directory.listen),
            failure: self.sites.failure(),
            sites,
        })
    }
}

fn expiry(valid_seconds: u64) -> Result<Timestamp, Failure> {
    let valid = i64::try_from(valid_seconds).ok().filter(|_| {
        (1..=cluster::local_disks::invitation::VALID_MAX_SECONDS).contains(&valid_seconds)
    });
    let expires = valid.and_then(|valid| {
        Timestamp::now()
            .checked_add(SignedDuration::from_secs(valid))
            .ok()
    });
    expires.ok_or_else(|| Failure::usage("an invitation can be valid for 1 second to 1 day"))
}
