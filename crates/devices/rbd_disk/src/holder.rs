//! Who may write to an image, and how that is taken from somebody else.
//!
//! Two locks are at the image. librbd's own keeps all clients but one from writing, as long as the one that has it gives it to
//! nobody. Another one beside it, [`LOCK`], says with which key it was taken, and is what tells a ringfence from a virtual
//! computer that has the image open: that one is not shut out.
//!
//! Taking an image from another client:
//!
//! 1. the cluster refuses that client from its next map on, for so long that nothing it has begun is still under way then;
//! 2. every part of the pool with the data is asked for something: whoever answers for it knows that map then, and refuses what
//!    still comes;
//! 3. only then the locks are broken. Who dies before leaves all to the next one.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use block::Taken;
use rustix::io::Errno;

use crate::library::{Client, Image, Locker, Objects};

/// What the lock with the key is called.
const LOCK: &str = "ringfence";
/// librbd's own.
const IMAGE_LOCK: &str = "rbd_lock";
/// How long a client is refused, in seconds: ten years. By default it would be an hour, and a computer that was frozen for longer
/// would write again.
const REFUSED_SECONDS: u32 = 10 * 365 * 24 * 60 * 60;
/// How many parts of a pool are asked at once.
const ASKED_AT_ONCE: usize = 16;

/// What an image is taken with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    /// By a server that shares it: whoever is none cannot take it from there.
    Server(u64),
    /// By a daemon alone, which is always the same one.
    Daemon(String),
}

const SERVER: &str = "head ";

impl Key {
    /// As it is at the lock.
    fn cookie(&self) -> String {
        match self {
            Key::Server(key) => format!("{SERVER}{key:016x}"),
            Key::Daemon(name) => format!("daemon {name}"),
        }
    }
}

/// The object that has the locks and the metadata of the image with this id.
pub(crate) fn header_of(id: &str) -> String {
    format!("rbd_header.{id}")
}

/// Whether a ringfence has taken the image with this header, and has not released it. The lock outlives the daemon.
pub(crate) fn is_of_a_pool(objects: &Objects, header: &str) -> io::Result<bool> {
    Ok(!objects.lockers(header, LOCK)?.is_empty())
}

/// An image, as far as it is a question of who has it. All of this waits for the cluster.
pub(crate) struct Holder<'a> {
    image: &'a Image,
    /// What the locks lie at.
    header: String,
    me: String,
}

impl<'a> Holder<'a> {
    /// Of this image.
    pub(crate) fn of(image: &'a Image) -> io::Result<Self> {
        Ok(Holder {
            header: header_of(&image.id()?),
            me: image.client().name(),
            image,
        })
    }

    fn lockers(&self) -> io::Result<Vec<Locker>> {
        self.image.objects().lockers(&self.header, LOCK)
    }

    /// Whether the image was taken with `key`, and with nothing else.
    pub(crate) fn has(&self, key: &Key) -> io::Result<bool> {
        let (lockers, cookie) = (self.lockers()?, key.cookie());
        Ok(!lockers.is_empty() && lockers.iter().all(|locker| locker.cookie == cookie))
    }

    /// Takes the image from whoever has it.
    ///
    /// # Errors
    /// [`Taken`]: somebody else takes it at the same moment, or a server has it and this is none. `ResourceBusy`: a program that
    /// is no ringfence has it.
    pub(crate) fn take(&self, key: &Key) -> io::Result<()> {
        let (lockers, cookie) = (self.lockers()?, key.cookie());
        let (own, others): (Vec<Locker>, Vec<Locker>) = lockers
            .into_iter()
            .partition(|locker| locker.client == self.me);
        let servers = others.iter().any(|other| other.cookie.starts_with(SERVER));
        if servers && matches!(key, Key::Daemon(_)) {
            return Err(Taken.into());
        }
        self.refuse_strangers(&others)?;
        self.shut_out(&others)?;
        if own.iter().all(|own| own.cookie != cookie) {
            for own in own {
                self.unlock(&own.cookie)?;
            }
            match self.image.objects().lock(&self.header, LOCK, &cookie) {
                Err(error) if is(&error, Errno::BUSY) => return Err(Taken.into()),
                done => done?,
            }
        }
        self.image.acquire()
    }

    /// Shuts out whoever has taken the image with `key` before: what it has begun does not land any more.
    pub(crate) fn succeed(&self, key: &Key) -> io::Result<()> {
        let (mut lockers, cookie) = (self.lockers()?, key.cookie());
        lockers.retain(|locker| locker.cookie == cookie && locker.client != self.me);
        self.shut_out(&lockers)
    }

    /// Lets go of the image, if it was taken with `key`.
    pub(crate) fn let_go(&self, key: &Key) -> io::Result<()> {
        self.unlock(&key.cookie())
    }

    /// Sends the requests that taking the image from another client needs, as far as they change nothing.
    ///
    /// # Errors
    /// `PermissionDenied`: the user lacks a capability.
    pub(crate) fn probe(&self) -> io::Result<()> {
        let data = self.data()?;
        data.ask_part(0, parts(self.image.client(), &data)?)
    }

    /// Where the image has its data. The user may have no access outside of the image's namespace.
    fn data(&self) -> io::Result<Objects> {
        self.image.objects().in_pool(self.image.data_pool())
    }

    fn unlock(&self, cookie: &str) -> io::Result<()> {
        match self.image.objects().unlock(&self.header, LOCK, cookie) {
            Err(error) if is(&error, Errno::NOENT) => Ok(()),
            done => done,
        }
    }

    fn shut_out(&self, lockers: &[Locker]) -> io::Result<()> {
        if lockers.is_empty() {
            return Ok(());
        }
        let (client, objects) = (self.image.client(), self.image.objects());
        for locker in lockers {
            client.shut_out(&locker.address, REFUSED_SECONDS)?;
        }
        client.wait_for_latest_map()?;
        let data = self.data()?;
        ask_all(&data, parts(client, &data)?)?;
        let owners = objects.lockers(&self.header, IMAGE_LOCK)?;
        let owners = owners.iter().filter(|owner| {
            let mut shut_out = lockers.iter();
            shut_out.any(|locker| locker.client == owner.client)
        });
        let broken = owners.map(|owner| (IMAGE_LOCK, owner));
        for (lock, locker) in broken.chain(lockers.iter().map(|locker| (LOCK, locker))) {
            match objects.break_lock(&self.header, lock, locker) {
                // Another one has done it.
                Err(error) if is(&error, Errno::NOENT) => {}
                done => done?,
            }
        }
        Ok(())
    }

    /// A virtual machine that has the image would get errors from now on. `known` are those who are told.
    fn refuse_strangers(&self, known: &[Locker]) -> io::Result<()> {
        let owners = self.image.objects().lockers(&self.header, IMAGE_LOCK)?;
        let is_known = |owner: &Locker| {
            owner.client == self.me || known.iter().any(|known| known.client == owner.client)
        };
        let Some(owner) = owners.into_iter().find(|owner| !is_known(owner)) else {
            return Ok(());
        };
        let watchers = self.image.watchers()?;
        if watchers
            .iter()
            .any(|watcher| place(watcher) == place(&owner.address))
        {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!(
                    "the client at {} writes to the image and is not ringfence: it is a guest or a mapped device",
                    place(&owner.address)
                ),
            ));
        }
        Ok(())
    }
}

/// An address without the version of the protocol before it, which not every call gives.
fn place(address: &str) -> &str {
    let versions = ["v1:", "v2:", "any:"].iter();
    let mut bare = versions.filter_map(|version| address.strip_prefix(version));
    bare.next().unwrap_or(address)
}

/// In how many parts the objects of a pool are kept, at most.
fn parts(client: &Client, objects: &Objects) -> io::Result<usize> {
    let command = serde_json::json!({
        "prefix": "osd pool get", "pool": objects.pool()?, "var": "pg_num", "format": "json",
    });
    let said = client.command(&command.to_string())?;
    let said: serde_json::Value = serde_json::from_str(&said)?;
    let count = said["pg_num"]
        .as_u64()
        .and_then(|count| usize::try_from(count).ok());
    let count = count
        .ok_or_else(|| io::Error::other("the cluster does not report how it stores a pool"))?;
    // Slices are halves of halves, as the parts are.
    Ok(count.next_power_of_two())
}

/// Asks every part of a pool.
fn ask_all(objects: &Objects, parts: usize) -> io::Result<()> {
    let next = AtomicUsize::new(0);
    let ask = || {
        loop {
            let part = next.fetch_add(1, Ordering::Relaxed);
            if part >= parts {
                return Ok(());
            }
            objects.ask_part(part, parts)?;
        }
    };
    std::thread::scope(|scope| {
        let asking: Vec<_> = (0..ASKED_AT_ONCE.min(parts))
            .map(|_| scope.spawn(ask))
            .collect();
        let asked = asking.into_iter().map(|asking| {
            let done = asking.join();
            done.unwrap_or_else(|_| {
                Err(io::Error::other("a part of the pool could not be queried"))
            })
        });
        asked.collect()
    })
}

fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}
