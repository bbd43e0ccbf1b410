//! The image as a [`BlockDevice`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use block::answer::Counts;
use block::{Allocation, BlockDevice, Condition, Place, SECTOR_BYTES, Taken};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::address::Address;
use crate::clients::client_of;
use crate::holder::{Holder, Key};
use crate::library::{Client, Ended, Image, NoClient, Objects};

/// Settings beside those of `ceph.conf`, which hold for all that comes after them.
const SETTINGS: [(&str, &str); 3] = [
    // What is answered is on the disks, and what is read is what others have written.
    ("rbd_cache", "false"),
    // How long a cluster may take to let a client in, and a monitor to answer, in seconds.
    ("client_mount_timeout", "5"),
    ("rados_mon_op_timeout", "10"),
];
/// An image that takes longer to open is not there.
const OPEN_LIMIT: Duration = Duration::from_secs(8);
/// A cluster that takes longer to tell the size of an image cannot be reached.
const PROMPT: Duration = Duration::from_secs(2);

/// Why an image cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Ceph's libraries are not there.
    #[error("Ceph's libraries cannot be loaded: {0}")]
    Libraries(String),
    /// There is no `ceph.conf` that can be read.
    #[error("ceph.conf cannot be read: {0}")]
    Configuration(io::Error),
    /// The cluster does not let this user in, or he has no key here.
    #[error("the cluster does not let client.{user} in: {source}")]
    Refused {
        /// Who asked.
        user: String,
        /// What the library said.
        source: io::Error,
    },
    /// The cluster does not answer.
    #[error("the cluster does not answer")]
    Unreachable,
    /// There is no such pool.
    #[error("the cluster has no pool {0}")]
    NoPool(String),
    /// There is no such image.
    #[error("its pool has no such image")]
    NoImage,
    /// The image can be written by several clients at once.
    #[error("the image has no exclusive lock")]
    NoLock,
    /// The user may not shut other clients out.
    #[error("client.{0} may not put other clients on the blocklist")]
    MayNotFence(String),
    /// Anything else.
    #[error("{0}")]
    Failed(#[from] io::Error),
}

/// An image of a Ceph cluster. See the text of the crate.
pub struct RbdDisk {
    address: Address,
    /// Gone when it was closed.
    image: ArcSwapOption<Open>,
    /// What it is taken with by the first write, unless a head has taken it.
    own_key: Key,
    /// This client may write.
    is_taken: AtomicBool,
    /// One question at a time to a cluster that may not answer.
    asking: Arc<async_lock::Mutex<()>>,
    counts: Arc<Counts>,
    size_bytes: AtomicU64,
    silent: Mutex<Option<Instant>>,
}

/// An open image, which is closed by a thread that may wait.
struct Open(Option<Image>);

impl Open {
    fn image(&self) -> io::Result<&Image> {
        self.0.as_ref().ok_or_else(closed)
    }

    /// What became of a change.
    fn ended<B>(&self, (done, _): Ended<B>) -> io::Result<()> {
        done.map(drop).map_err(|error| self.explain(error))
    }

    /// What the library says when this client was shut out, or another one has the image's lock.
    fn explain(&self, error: io::Error) -> io::Error {
        match errno_of(&error) {
            Some(Errno::SHUTDOWN) => {
                if let Some(image) = &self.0 {
                    image.client().note_refusal();
                }
                Taken.into()
            }
            Some(Errno::ROFS) => Taken.into(),
            _ => error,
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let image = self.0.take();
        let thread = std::thread::Builder::new().name("close-rbd".to_owned());
        if let Err(error) = thread.spawn(move || drop(image)) {
            tracing::warn!(%error, "an image was closed without a thread of its own");
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the disk was closed")
}

impl RbdDisk {
    /// Opens an image for the daemon with this name, which stays the same when it starts again. Waits for the cluster, for some seconds.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(address: Address, daemon: &str) -> Result<Self, OpenError> {
        let own_key = Key::Daemon(daemon.to_owned());
        let (sender, receiver) = channel();
        let (there, key) = (address.clone(), own_key.clone());
        std::thread::Builder::new()
            .name("open-rbd".to_owned())
            .spawn(move || {
                // Nobody may wait any more: then the image is closed again.
                let _ = sender.send(open(&there, &key));
            })?;
        let (image, size_bytes) = match receiver.recv_timeout(OPEN_LIMIT) {
            Ok(opened) => opened?,
            Err(RecvTimeoutError::Timeout) => return Err(OpenError::Unreachable),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(io::Error::other("opening it did not finish").into());
            }
        };
        Ok(RbdDisk {
            address,
            image: ArcSwapOption::from_pointee(image),
            own_key,
            is_taken: AtomicBool::new(false),
            asking: Arc::default(),
            counts: Arc::default(),
            size_bytes: AtomicU64::new(size_bytes),
            silent: Mutex::default(),
        })
    }

    /// Which image it is.
    pub fn address(&self) -> &Address {
        &self.address
    }

    fn opened(&self) -> io::Result<Arc<Open>> {
        self.image.load_full().ok_or_else(closed)
    }

    /// Does something that waits for the cluster, on a thread that may.
    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Image) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let open = self.opened()?;
        let turn = self.asking.lock_arc().await;
        let answer = reactor::unblock(move || {
            let _turn = turn;
            question(open.image()?).map_err(|error| open.explain(error))
        });
        match answer.await {
            Ok(answer) => answer,
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }

    async fn take_with(&self, key: Key) -> io::Result<()> {
        self.ask(move |image| Holder::of(image)?.take(&key)).await?;
        self.is_taken.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// The image for a change: nobody else writes to it then.
    async fn for_writing(&self) -> io::Result<Arc<Open>> {
        if !self.is_taken.load(Ordering::SeqCst) {
            self.take_with(self.own_key.clone()).await?;
        }
        self.opened()
    }

    fn check(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        let end = offset_bytes.checked_add(length_bytes);
        match end.is_some_and(|end| end <= self.size_bytes()) {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{length_bytes} bytes from {offset_bytes} on are not all on the disk"),
            )),
        }
    }
}

/// Lets a client into the cluster that may shut others out.
fn connect(user: &str) -> Result<Client, OpenError> {
    let client = Client::connect(user, &SETTINGS).map_err(|why| match why {
        NoClient::Libraries(why) => OpenError::Libraries(why),
        NoClient::Configuration(why) => OpenError::Configuration(why),
        NoClient::Cluster(why) if errno_of(&why) == Some(Errno::TIMEDOUT) => OpenError::Unreachable,
        NoClient::Cluster(source) => OpenError::Refused {
            user: user.to_owned(),
            source,
        },
    })?;
    match client.may_shut_out()? {
        true => Ok(client),
        false => Err(OpenError::MayNotFence(user.to_owned())),
    }
}

/// Opens the image; with its size.
fn open(address: &Address, key: &Key) -> Result<(Open, u64), OpenError> {
    let client = client_of(&address.user, || connect(&address.user))?;
    let unless_absent = |absent: OpenError| {
        move |error: io::Error| match errno_of(&error) {
            Some(Errno::NOENT) => absent,
            _ => OpenError::Failed(error),
        }
    };
    let objects = Objects::of_pool(&client, &address.pool, address.namespace.as_deref())
        .map_err(unless_absent(OpenError::NoPool(address.pool.clone())))?;
    let image = Image::open(objects, &address.image).map_err(unless_absent(OpenError::NoImage))?;
    let open = Open(Some(image));
    let image = open.image()?;
    if !image.has_exclusive_lock()? {
        return Err(OpenError::NoLock);
    }
    // The same daemon before it started again.
    Holder::of(image)?.succeed(key)?;
    let size_bytes = image.size_bytes()?;
    Ok((open, size_bytes))
}

fn errno_of(error: &io::Error) -> Option<Errno> {
    error.raw_os_error().map(Errno::from_raw_os_error)
}

impl BlockDevice for RbdDisk {
    fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    fn alignment_bytes(&self) -> usize {
        SECTOR_BYTES
    }

    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
        let length = buf.len();
        let checked = self.check(offset_bytes, length as u64);
        let open = match checked.and_then(|()| self.opened()) {
            Ok(open) => open,
            Err(error) => return (Err(error), buf),
        };
        let answer = match open.image() {
            Ok(image) => image.read(offset_bytes, buf, &self.counts),
            Err(error) => return (Err(error), buf),
        };
        let (done, buf) = answer.await;
        let done = match done {
            Ok(done) if done == length => Ok(()),
            Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) => Err(open.explain(error)),
        };
        (done, buf)
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.check(offset_bytes, data.len() as u64)?;
        let open = self.for_writing().await?;
        let answer = open.image()?.write(offset_bytes, data, &self.counts);
        open.ended(answer.await)
    }

    /// All that was answered is durable.
    async fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    async fn write_zeroes(
        &self,
        offset_bytes: u64,
        length_bytes: u64,
        deallocate: bool,
    ) -> io::Result<()> {
        self.check(offset_bytes, length_bytes)?;
        let open = self.for_writing().await?;
        let image = open.image()?;
        let answer = image.write_zeroes(offset_bytes, length_bytes, deallocate, &self.counts);
        open.ended(answer.await)
    }

    async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        self.check(offset_bytes, length_bytes)?;
        let open = self.for_writing().await?;
        let image = open.image()?;
        let answer = image.discard(offset_bytes, length_bytes, &self.counts);
        open.ended(answer.await)
    }

    async fn condition(&self) -> io::Result<Condition> {
        let size = reactor::timeout(PROMPT, self.ask(Image::size_bytes)).await;
        let mut silent = self.silent.lock();
        match size {
            Ok(size) => {
                *silent = None;
                Ok(Condition::of_size(size?))
            }
            Err(_) => {
                let since = *silent.get_or_insert_with(Instant::now);
                let why = "the Ceph cluster does not answer".to_owned();
                Ok(Condition {
                    place: Place::Unreachable(since.elapsed() + PROMPT, why),
                    ..Condition::of_size(self.size_bytes())
                })
            }
        }
    }

    fn extend(&self, size_bytes: u64) {
        self.size_bytes.fetch_max(size_bytes, Ordering::Relaxed);
    }

    /// It is not asked: that takes long where the image has no map of its objects.
    async fn allocation(&self, _offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        Ok(Allocation {
            allocated: true,
            length_bytes,
        })
    }

    fn in_flight(&self) -> u64 {
        self.counts.in_flight()
    }

    fn abandoned(&self) -> u64 {
        self.counts.abandoned()
    }

    fn close(&self) {
        self.image.store(None);
    }

    async fn take(&self, key: u64) -> io::Result<()> {
        self.take_with(Key::Head(key)).await
    }

    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        let asked = self.ask(move |image| Holder::of(image)?.has(&Key::Head(key)));
        match asked.await {
            Err(error) if Taken::is_cause_of(&error) => Ok(false),
            answer => answer,
        }
    }

    async fn let_go(&self, key: u64) -> io::Result<()> {
        self.is_taken.store(false, Ordering::SeqCst);
        self.ask(move |image| Holder::of(image)?.let_go(&Key::Head(key)))
            .await
    }
}

impl std::fmt::Debug for RbdDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RbdDisk")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}
