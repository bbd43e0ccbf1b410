//! Joining a pool of local disks: making an invitation, the request of the invited computer, and its admission by the active
//! server.

use std::path::PathBuf;

use api::events::{Event, Operator, ServerEvent};
use api::failure::Failure;
use api::model::{self, Computer};
use api::names::object_name;
use disks::disk::{Address, address, lent};
use jiff::Timestamp;
use links::{Peer, Roster};

use crate::active::still_serves;
use crate::call::{Join, Joined};
use crate::local_disks::describe::role;
use crate::local_disks::invitation::{self, Invitation, MOST_LINKS, Replaced};
use crate::local_disks::member;
use crate::members::Members;
use crate::members::known_as;
use crate::notice::KnownServer;

/// The most computers of a pool, witnesses included.
const MOST_COMPUTERS: usize = 7;

impl Members {
    /// Makes an invitation for a server or a witness.
    pub fn invite(
        &self,
        is_witness: bool,
        valid_seconds: u64,
        encrypted: bool,
        replaces: Option<&str>,
        by: &Operator,
    ) -> Result<model::Invitation, Failure> {
        let _turn = self.turn.lock();
        let roster = self.roster_or_first(encrypted)?;
        if !encrypted && roster.encrypted {
            return Err(Failure::refused("the links of this pool are encrypted")
                .advise("omit --no-encryption: it is only for the first invitation"));
        }
        let replaces = replaces.map(|name| self.replaceable(name, is_witness));
        let replaces = replaces.transpose()?;
        if replaces.is_none() {
            check_room(&roster)?;
        }
        let me = self.own_peer()?;
        let (secret, issued) = invitation::issue(
            &self.state,
            is_witness,
            encrypted,
            replaces,
            valid_seconds,
            Timestamp::now(),
        )?;
        let (role, by) = (role(is_witness), by.clone());
        self.log.record(Event::Server(ServerEvent::ComputerInvited {
            role: role.to_string(),
            by,
        }));
        let Peer {
            fingerprint, links, ..
        } = me;
        let invitation = Invitation {
            is_witness,
            fingerprint,
            secret,
            links,
        }
        .to_string();
        Ok(model::Invitation {
            invitation,
            role,
            expires: issued.expires,
        })
    }

    /// Checks that a reinstalled computer may take the place of the computer `name`.
    fn replaceable(&self, name: &str, by_witness: bool) -> Result<Replaced, Failure> {
        let old = self.links.peer(name)?;
        if old.is_witness {
            return Err(
                Failure::refused(format!("{name} is a witness, and has no data to keep")).advise(
                    format!(
                        "run '{}', and then 'ringfence server invite --witness'",
                        advice::command!("server remove {}", name)
                    ),
                ),
            );
        }
        if by_witness {
            return Err(Failure::usage(
                "a witness cannot take the place of a server",
            ));
        }
        if name == self.active.name() || self.links.call(&old).is_ok() {
            return Err(Failure::refused(format!("{name} is running, and is still a member of the pool"))
                .advise("--replace is for a server that has lost its state directory; for another server, omit it"));
        }
        Ok(Replaced {
            name: old.name,
            fingerprint: old.fingerprint,
        })
    }

    pub(in crate::members) fn own_peer(&self) -> Result<Peer, Failure> {
        member::describe(
            &self.links,
            self.active.name(),
            false,
            &self.active.address_list(),
        )
    }

    /// Returns the roster. For a pool with a single server, it builds one with only this server, and does not store it yet.
    fn roster_or_first(&self, encrypted: bool) -> Result<Roster, Failure> {
        if let Some(roster) = self.links.roster() {
            return Ok(roster);
        }
        let pool = std::sync::Arc::clone(&self.pool);
        let pool = self
            .active
            .run(move || async move { pool.uuid().await })?
            .ok_or_else(|| {
                Failure::refused("there is no pool here")
                    .advise("add a disk first: ringfence device add NAME PATH")
            })?;
        let devices = self.active.device_states()?;
        let network = devices
            .iter()
            .find(|device| !matches!(address(device.path.as_ref()), Ok(None)));
        if let Some(device) = network.filter(|device| lent(device.path.as_ref()).is_some()) {
            return Err(Failure::refused(format!("device {} is left over from a server that is gone", device.name))
                .advise("remove its copies ('ringfence volume remove-copy'), and then the device ('ringfence device remove')"));
        }
        if self.active.is_shared() || network.is_some() {
            return Err(Failure::refused("an invitation is for a pool of local disks, and this pool is on shared disks")
                .advise("run 'ringfence server join DISK...' on the other server, or move the pool to local disks first"));
        }
        object_name(self.active.name()).map_err(|why| {
            Failure::refused(format!("the name of this computer cannot be used: {why}"))
                .advise("give it one: ringfence serve --server NAME")
        })?;
        self.links.start()?;
        // An interrupted first join may have stored a roster in the pool's record. Start from its revision, so that the new
        // roster is newer.
        let revision = self
            .active
            .stored_roster()
            .as_ref()
            .map_or(0, |old| old.revision);
        Ok(Roster {
            pool,
            revision,
            encrypted,
            computers: vec![self.own_peer()?],
        })
    }

    /// Handles a request to join, on the active server. After the first join, this server restarts to open its disks through its
    /// lender.
    pub(in crate::members) fn admit_invited(
        &self,
        join: Join,
        reply: &mut dyn FnMut(Result<Joined, Failure>),
    ) {
        // The sender is not authenticated yet. Check its invitation first, so that a stranger cannot wait for the lock or hold
        // it.
        if let Err(failure) = invitation::check(
            &self.state,
            &join.secret,
            &join.peer.fingerprint,
            Timestamp::now(),
        ) {
            return reply(Err(failure));
        }
        if let Err(failure) = self.check_no_lost_witness(&join.peer.name) {
            return reply(Err(failure));
        }
        let _turn = self.turn.lock();
        let was_single = !self.links.is_in_pool();
        let joined = self.admit_now(join);
        let restarts = was_single && self.links.is_in_pool();
        if restarts {
            // Announce the restart before the reply is sent, so that a command given right after the reply waits for the restart.
            daemon_process::restart::announce(true);
        }
        reply(joined);
        if restarts {
            let reason = "its disks are lent to other servers from now on".to_owned();
            self.active.leave(reason, self.active.key());
        }
    }

    fn admit_now(
        &self,
        Join {
            secret,
            mut peer,
            mut server,
            stores_ballot,
            encryption,
        }: Join,
    ) -> Result<Joined, Failure> {
        let issued = invitation::redeem(&self.state, &secret, &peer.fingerprint, Timestamp::now())?;
        still_serves(&self.pool)?;
        let mut roster = self.roster_or_first(issued.encrypted)?;
        peer.is_witness = issued.is_witness;
        peer.links.truncate(MOST_LINKS);
        if let Some(old) = &issued.replaces {
            if !stores_ballot {
                return Err(Failure::refused(format!(
                    "this version of ringfence cannot take the place of {}",
                    old.name
                ))
                .advise("upgrade ringfence on this computer, and use the same invitation again"));
            }
            // The new server takes the old name, because the addresses of its disks contain that name.
            (peer.name, server.name) = (old.name.clone(), old.name.clone());
            if roster.with(&old.fingerprint).is_some() {
                self.replaceable(&old.name, peer.is_witness)?;
                roster.computers.retain(|other| other.name != old.name);
            }
        }
        let rename = "give this computer another name (ringfence serve --server NAME), and use the same invitation again";
        object_name(&peer.name).map_err(|why| Failure::usage(why).advise(rename))?;
        let same = |other: &&Peer| other.name == peer.name || other.fingerprint == peer.fingerprint;
        match roster.computers.iter().find(same) {
            None => check_room(&roster)?,
            // The computer has joined already, and asks again because it has missed the answer.
            Some(known)
                if (&known.name, &known.fingerprint, known.is_witness)
                    == (&peer.name, &peer.fingerprint, peer.is_witness) => {}
            Some(known) if known.fingerprint == peer.fingerprint => {
                return Err(Failure::exists(format!("this computer has the key of {}", known.name)).advise(format!(
                    "remove {} from the pool first; if this computer is a clone, stop ringfence, delete link.pem in the state directory, \
                     start it, and use a new invitation",
                    known.name
                )));
            }
            Some(known) => {
                let name = &known.name;
                let advice = match known.is_witness {
                    true => format!(
                        "remove the old one ('{}' on a server), or {rename}",
                        advice::command!("server remove {}", name)
                    ),
                    false => format!(
                        "if this computer is {name} after a reinstallation, keep the data on its disks with the invitation of '{}'; otherwise {rename}",
                        advice::command!("server invite --replace {}", name)
                    ),
                };
                return Err(Failure::exists(format!(
                    "the pool has a server or witness named {} already",
                    known.name
                ))
                .advise(advice));
            }
        }
        if peer.is_witness {
            let what = format!("the state directory of the witness {}", peer.name);
            self.storage.check_encryption(&what, encryption)?;
        } else {
            self.active.admit(&server)?;
        }
        if !self.links.is_in_pool() {
            self.storage.make_durable_for(&peer.name)?;
            // The call is made only to store this server's key in the state directory. The key must be the same after the
            // restart.
            self.active.set_shared_pool(None)?;
            self.active.change_record(|record| record.servers.clear())?;
        }
        let is_predecessor = |old: &KnownServer| old.name == peer.name && old.key != server.key;
        if let Some(old) = self.active.known_servers().into_iter().find(is_predecessor) {
            self.forget_server(old.key)?;
        }
        let new = KnownServer {
            name: peer.name.clone(),
            ..known_as(&server)
        };
        let joined = ServerEvent::ComputerJoined {
            computer: peer.name.clone(),
            role: role(peer.is_witness).to_string(),
        };
        self.enrol((!peer.is_witness).then_some(&new))?;
        roster.put(peer);
        let roster = self.change_roster(roster)?;
        self.log.record(Event::Server(joined));
        let lent = |path: String| match address(path.as_ref()) {
            Ok(Some(Address::Lent(_))) => PathBuf::from(path),
            _ => links::Address {
                computer: self.active.name().to_owned(),
                path: path.into(),
            }
            .into(),
        };
        let devices = self
            .active
            .device_states()?
            .into_iter()
            .map(|device| lent(device.path))
            .collect();
        Ok(Joined {
            roster,
            computers: self.active.computer_list()?,
            devices,
            ballot: self.links.term(),
        })
    }

    /// Joins the pool of `invitation`. This runs on the computer that joins.
    pub(super) fn accept_invitation(
        &self,
        invitation: Invitation,
    ) -> Result<Vec<Computer>, Failure> {
        if self
            .links
            .fingerprint()
            .is_ok_and(|own| own == invitation.fingerprint)
            || self.links.is_in_pool()
        {
            return Err(Failure::exists(
                "this computer has made the invitation, or is in a pool of several servers already",
            )
            .advise("paste the line on the server or witness that is to join"));
        }
        self.check_no_pool(
                "a server or witness that joins must have none: remove its devices ('ringfence device remove'), and add them to the other pool \
                 afterwards",
            )?;
        // The call is made only to store this server's key in the state directory. The key must be the same if the join has to be
        // repeated.
        self.active.set_shared_pool(None)?;

        member::join(
            &self.links,
            invitation,
            self.introduction(),
            &mut self.storage.lock_list(),
        )
    }
}

fn check_room(roster: &Roster) -> Result<(), Failure> {
    match roster.computers.len() < MOST_COMPUTERS {
        true => Ok(()),
        false => Err(Failure::refused(format!(
            "a pool can have at most {MOST_COMPUTERS} servers and witnesses"
        ))
        .advise("remove one with 'ringfence server remove NAME'; for more servers, use Ceph")),
    }
}
