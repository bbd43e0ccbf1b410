//! Answers the requests that arrive over the links of a pool of local disks. Standbys and the witness answer some of them too.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak, mpsc};

use api::failure::{Code, Failure};
use api::protocol::{Frame, Handler};
use daemon_process::signals::Order;
use disks::new_file::Space;
use links::{Caller, Channel, Links, Peer, Service};
use parking_lot::Mutex;

use crate::call::Call;
use crate::local_disks::probe::Probes;
use crate::local_disks::{files, forward, moved};
use crate::members::Members;

/// The parts that are available only while this server is active.
struct Serving {
    members: Arc<Members>,
    /// Carries out the commands that standbys pass on.
    commands: Arc<dyn Handler>,
}

impl Serving {
    /// Whether this daemon is between the pool's first join and the restart that follows it. The roster is stored then, but the
    /// pool is not shared yet.
    fn is_restarting(&self) -> bool {
        self.members.links.is_in_pool() && !self.members.active.is_shared()
    }
}

/// The [`Service`] that answers the requests which other computers send over the links.
pub struct Requests {
    links: Weak<Links>,
    probes: Weak<Probes>,
    /// Sends `Order::Look` to the standby's loop, so that it reads the devices at once.
    orders: mpsc::Sender<Order>,
    serving: OnceLock<Serving>,
    /// The files that this server has created at the request of another server. [`Call::DeleteFile`] deletes only these.
    created: Mutex<BTreeSet<PathBuf>>,
}

impl Requests {
    /// Creates the service, and makes it answer the requests that arrive at `links`.
    pub fn install(
        links: &Arc<Links>,
        probes: &Arc<Probes>,
        orders: mpsc::Sender<Order>,
    ) -> Arc<Self> {
        let requests = Arc::new(Self {
            links: Arc::downgrade(links),
            probes: Arc::downgrade(probes),
            orders,
            serving: OnceLock::new(),
            created: Mutex::default(),
        });
        links.set_service(Arc::clone(&requests) as Arc<_>);
        requests
    }

    /// Enables the requests that only the active server answers. They stay enabled until the daemon restarts.
    pub fn serve(&self, members: Arc<Members>, commands: Arc<dyn Handler>) {
        self.serving.get_or_init(|| Serving { members, commands });
    }

    fn serving(&self) -> Result<&Serving, Failure> {
        let serving = self.serving.get().filter(|server| !server.is_restarting());
        serving.ok_or_else(|| {
            Failure::refused("the server that was asked is not active at this moment")
                .with_code(Code::TryAgain)
                .advise("try again in a few seconds")
        })
    }

    /// Checks that the caller is a server, and that this computer is one too.
    fn about_disks(&self, caller: &Caller) -> Result<Arc<Links>, Failure> {
        caller.server()?;
        let links = self
            .links
            .upgrade()
            .filter(|links| links.me().is_some_and(|me| !me.is_witness));
        links.ok_or_else(|| Failure::refused("that computer is not a server of the pool"))
    }
}

fn old_secret() -> Failure {
    Failure::refused("the active server has a newer secret; it is asked again")
}

impl Service for Requests {
    fn answer(&self, caller: &Caller, channel: &mut Channel) -> io::Result<()> {
        let (pieces, call): (_, serde_json::Value) = match caller.server() {
            Ok(_) => (channel.receive_data()?, channel.receive()?),
            Err(_) => (api::protocol::Pieces::default(), channel.receive_short()?),
        };
        // The answer to a forwarded command is a `Frame`, not a `Result`. That also applies to the error for an unknown request.
        let is_command = call.get("forward").is_some();
        let call =
            match serde_json::from_value(call).map_err(|error| links::unknown_request(&error)) {
                Ok(call) => call,
                Err(failure) if is_command => return channel.send(&Frame::Error(failure)),
                Err(failure) => return channel.send(&Err::<(), _>(failure)),
            };
        match call {
            Call::Join(mut join) => {
                join.peer.fingerprint = caller.fingerprint.clone();
                let mut sent = Ok(());
                match self.serving() {
                    Ok(server) => server
                        .members
                        .admit_invited(*join, &mut |answer| sent = channel.send(&answer)),
                    Err(failure) => {
                        let advice = "try again in a few seconds; an invitation works only while the server that made it is active";
                        sent = channel.send(&Err::<(), _>(failure.advise(advice)));
                    }
                }
                sent
            }
            Call::Announce(Peer {
                links,
                links_are_named,
                ..
            }) => channel.send(&caller.member().and_then(|known| {
                if let Some((own, probes)) = self.links.upgrade().zip(self.probes.upgrade()) {
                    moved::announced(&own, &probes, known, &links);
                }
                let Ok(server) = self.serving() else {
                    return Ok(false);
                };
                server
                    .members
                    .record_peer(Peer {
                        links,
                        links_are_named,
                        ..known.clone()
                    })
                    .map(|()| true)
            })),
            Call::Standby(envelope) => channel.send(&caller.server().and_then(|_| {
                let members = &*self.serving()?.members;
                members
                    .active
                    .responder()
                    .answer(envelope, members)
                    .ok_or_else(old_secret)?
            })),
            Call::ReleasedLine(line) => channel.send(&caller.server().and_then(|_| {
                let members = &*self.serving()?.members;
                let answer = members
                    .active
                    .responder()
                    .answer_released(line.as_bytes(), members);
                let answer = answer.ok_or_else(old_secret)?;
                Ok(String::from_utf8_lossy(&answer).into_owned())
            })),
            Call::Forward { request, operator } => {
                match caller.server().and_then(|_| self.serving()) {
                    Ok(server) => {
                        forward::answer(&*server.commands, *request, pieces, &operator, channel)
                    }
                    Err(failure) => channel.send(&Frame::Error(failure)),
                }
            }
            Call::Reaches(name) => channel.send(&caller.server().map(|_| {
                let found = self.probes.upgrade().and_then(|probes| probes.of(&name));
                found.is_some_and(|found| found.answers())
            })),
            Call::FindDisk { path, search } => channel.send(
                &self
                    .about_disks(caller)
                    .and_then(|links| search.here(&links, path)),
            ),
            Call::Process => channel.send(&caller.server().map(|_| crate::maintenance::process())),
            Call::StateDirectory => channel.send(&caller.server().map(|_| {
                let links = self.links.upgrade()?;
                host::state_file::worker::condition(links.state()).fault(links.state())
            })),
            // Sending the order fails only if the daemon is ending.
            Call::Closed => {
                channel.send(&caller.server().map(|_| drop(self.orders.send(Order::Look))))
            }
            Call::AvailableDisks => channel.send(
                &self
                    .about_disks(caller)
                    .and_then(|links| files::available(&links, None)),
            ),
            Call::DescribeDisk { path, smart } => channel.send(&caller.server().and_then(|_| {
                let links = self
                    .links
                    .upgrade()
                    .ok_or_else(|| Failure::refused("the daemon is stopping"))?;
                Ok(disks::facts::here(
                    links.state(),
                    &links.lent_path(path)?,
                    smart,
                ))
            })),
            Call::CreateFile {
                path,
                size_bytes,
                preallocate,
            } => channel.send(&self.about_disks(caller).and_then(|_| {
                disks::new_file::create(
                    &path,
                    size_bytes,
                    if preallocate {
                        Space::Taken
                    } else {
                        Space::Sparse
                    },
                )?;
                self.created.lock().insert(path);
                Ok(())
            })),
            Call::DeleteFile(path) => channel.send(&self.about_disks(caller).and_then(|links| {
                match self.created.lock().remove(&path) {
                    true => files::delete(&links, &path),
                    false => Err(Failure::refused("the file was not created for the pool")),
                }
            })),
        }
    }
}
