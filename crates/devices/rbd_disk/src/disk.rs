//! The image as a [`BlockDevice`].

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use block::answer::{self, Counts};
use block::{
    Allocation, BlockDevice, Changed, Condition, ContentCheck, Place, SECTOR_BYTES, Taken,
    aligned_buffer,
};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::address::Address;
use crate::error::OpenError;
use crate::holder::{Holder, Key};
use crate::library::{Ended, Image};
use crate::open::{errno_of, open};

/// An image that takes longer to open is not there.
const OPEN_LIMIT: Duration = Duration::from_secs(8);
/// A cluster that takes longer to answer a question about an image cannot be reached.
const PROMPT: Duration = Duration::from_secs(2);
/// How long an answer is waited for while the cluster is known to be silent.
const GLANCE: Duration = Duration::from_millis(100);

/// An image of a Ceph cluster. See the text of the crate.
pub struct RbdDisk {
    address: Address,
    /// Gone when it was closed.
    image: ArcSwapOption<Open>,
    /// What it is taken with by the first write, unless a server has taken it.
    own_key: Key,
    /// This client may write.
    is_taken: AtomicBool,
    /// One question at a time to a cluster that may not answer.
    asking: Arc<async_lock::Mutex<()>>,
    counts: Arc<Counts>,
    size_bytes: AtomicU64,
    /// When the question about its condition was asked that has no answer yet.
    unanswered: Arc<Mutex<Option<Instant>>>,
    /// What it must contain after the library has reported an update.
    content_check: Mutex<Option<Arc<dyn ContentCheck>>>,
    /// How many updates the library had reported when the last check began that it passed.
    checked_updates: AtomicU64,
    /// Held during a check.
    checking: async_lock::Mutex<()>,
    /// Why it failed a check. All operations fail then.
    changed: OnceLock<Changed>,
}

/// An open image, which is closed by a thread that may wait.
struct Open(Option<Image>);

impl Open {
    fn image(&self) -> io::Result<&Image> {
        self.0.as_ref().ok_or_else(closed)
    }

    /// Fills the whole buffer.
    async fn read(
        &self,
        offset_bytes: u64,
        buf: BytesMut,
        counts: &Arc<Counts>,
    ) -> (io::Result<()>, BytesMut) {
        let length = buf.len();
        let answer = match self.image() {
            Ok(image) => image.read(offset_bytes, buf, counts),
            Err(error) => return (Err(error), buf),
        };
        let (done, buf) = answer.await;
        let done = match done {
            Ok(done) if done == length => Ok(()),
            Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) => Err(self.explain(error)),
        };
        (done, buf)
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
            tracing::warn!(%error, "no thread could be started to close an image, so it was closed directly");
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the disk was closed")
}

impl RbdDisk {
    /// Opens an image for the daemon with this name, which stays the same when it starts again. Waits for the cluster, for some
    /// seconds.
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
                let opened = open(&there, &key);
                let _ = sender.send(opened.map(|(image, size)| (Open(Some(image)), size)));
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
            unanswered: Arc::default(),
            content_check: Mutex::default(),
            checked_updates: AtomicU64::new(0),
            checking: async_lock::Mutex::default(),
            changed: OnceLock::new(),
        })
    }

    /// Which image it is.
    pub fn address(&self) -> &Address {
        &self.address
    }

    fn opened(&self) -> io::Result<Arc<Open>> {
        self.image.load_full().ok_or_else(closed)
    }

    /// Does something that waits for the cluster, on a thread of its own: a frozen cluster would use up the reactor's few
    /// threads.
    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Image) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let open = self.opened()?;
        let turn = self.asking.lock_arc().await;
        let (asked, answer) = answer::operation(&Arc::default());
        let thread = std::thread::Builder::new().name("ask-rbd".to_owned());
        thread.spawn(move || {
            let _turn = turn;
            let answer = catch_unwind(AssertUnwindSafe(|| question(open.image()?)));
            let answer = answer.unwrap_or_else(|_| Err(io::Error::other("the request panicked")));
            asked.put(answer.map_err(|error| open.explain(error)));
        })?;
        answer.await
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
        self.checked().await
    }

    /// The image for an operation. If the library has reported an update since the last check, it is checked first.
    async fn checked(&self) -> io::Result<Arc<Open>> {
        let open = self.opened()?;
        let is_current = |updates| self.checked_updates.load(Ordering::SeqCst) == updates;
        if is_current(open.image()?.updates()) {
            return Ok(open);
        }
        let _alone = self.checking.lock().await;
        let updates = open.image()?.updates();
        if self.changed.get().is_none() && !is_current(updates) {
            // Boxed, so that the futures of all operations stay small.
            match Box::pin(self.examine(&open)).await? {
                Ok(()) => self.checked_updates.store(updates, Ordering::SeqCst),
                Err(changed) => {
                    tracing::error!(image = %self.address, "{changed}");
                    self.changed.get_or_init(|| changed);
                }
            }
        }
        match self.changed.get() {
            Some(changed) => Err(changed.clone().into()),
            None => Ok(open),
        }
    }

    /// Judges whether the image is still the one that was opened.
    ///
    /// Writes that began earlier may still be in flight. No flush ends meanwhile, so the check expects nothing of them.
    async fn examine(&self, open: &Open) -> io::Result<Result<(), Changed>> {
        let known_bytes = self.size_bytes();
        let facts = self.ask(|image| Ok((image.size_bytes()?, image.has_exclusive_lock()?)));
        let (size_bytes, has_lock) = facts.await?;
        if size_bytes < known_bytes {
            let why = format!("the image was shrunk from {known_bytes} to {size_bytes} bytes");
            return Ok(Err(Changed::Other(why)));
        }
        if !has_lock {
            let why = "the feature exclusive-lock of the image was disabled, so other clients can write to it";
            return Ok(Err(Changed::Other(why.to_owned())));
        }
        let Some(check) = self.content_check.lock().clone() else {
            return Ok(Ok(()));
        };
        let start = aligned_buffer(check.length_bytes());
        let (done, start) = open.read(0, start, &self.counts).await;
        done.map(|()| check.check(&start))
    }

    /// As [`RbdDisk::check`], for a transfer: it must keep to the alignment that the device reports.
    fn check_sectors(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        if !(offset_bytes | length_bytes).is_multiple_of(SECTOR_BYTES as u64) {
            let why =
                format!("{length_bytes} bytes at offset {offset_bytes} are not whole sectors");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.check(offset_bytes, length_bytes)
    }

    fn check(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        let end = offset_bytes.checked_add(length_bytes);
        match end.is_some_and(|end| end <= self.size_bytes()) {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "{length_bytes} bytes at offset {offset_bytes} extend beyond the end of the disk"
                ),
            )),
        }
    }
}

/// Asks the cluster whether `name` still leads to the image. The library answers for the size from memory.
fn look_at(image: &Image, name: &str) -> io::Result<Condition> {
    let place = match image.objects().image_id(name) {
        Ok(id) if id == image.id()? => Place::Here,
        Ok(_) => Place::Moved(None),
        Err(error) if errno_of(&error) == Some(Errno::NOENT) => Place::Moved(None),
        Err(error) => return Err(error),
    };
    Ok(Condition {
        place,
        ..Condition::of_size(image.size_bytes()?)
    })
}

impl BlockDevice for RbdDisk {
    fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    fn alignment_bytes(&self) -> usize {
        SECTOR_BYTES
    }

    async fn read(&self, offset_bytes: u64, buf: BytesMut) -> (io::Result<()>, BytesMut) {
        if let Err(error) = self.check_sectors(offset_bytes, buf.len() as u64) {
            return (Err(error), buf);
        }
        match self.checked().await {
            Ok(open) => open.read(offset_bytes, buf, &self.counts).await,
            Err(error) => (Err(error), buf),
        }
    }

    async fn write(&self, offset_bytes: u64, data: Bytes) -> io::Result<()> {
        self.check_sectors(offset_bytes, data.len() as u64)?;
        let open = self.for_writing().await?;
        let answer = open.image()?.write(offset_bytes, data, &self.counts);
        open.ended(answer.await)
    }

    /// Every acknowledged write is durable already, unless the image was changed since.
    async fn flush(&self) -> io::Result<()> {
        self.checked().await.map(drop)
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

    fn deallocates(&self) -> bool {
        true
    }

    async fn discard(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<()> {
        self.check(offset_bytes, length_bytes)?;
        let open = self.for_writing().await?;
        let image = open.image()?;
        let answer = image.discard(offset_bytes, length_bytes, &self.counts);
        open.ended(answer.await)
    }

    async fn condition(&self) -> io::Result<Condition> {
        let since = *self.unanswered.lock().get_or_insert_with(Instant::now);
        let (name, unanswered) = (self.address.image.clone(), self.unanswered.clone());
        let look = self.ask(move |image| {
            let condition = look_at(image, &name);
            *unanswered.lock() = None;
            condition
        });
        let patience = PROMPT.saturating_sub(since.elapsed()).max(GLANCE);
        reactor::timeout(patience, look).await.unwrap_or_else(|_| {
            let mut condition = Condition::of_size(self.size_bytes());
            if since.elapsed() >= PROMPT {
                let why = "the Ceph cluster does not answer".to_owned();
                condition.place = Place::Unreachable(since.elapsed(), why);
            }
            Ok(condition)
        })
    }

    fn extend(&self, size_bytes: u64) {
        self.size_bytes.fetch_max(size_bytes, Ordering::Relaxed);
    }

    /// It is not asked: that takes long where the image has no map of its objects.
    async fn allocation(&self, offset_bytes: u64, length_bytes: u64) -> io::Result<Allocation> {
        self.check(offset_bytes, length_bytes)?;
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

    fn check_after_reconnect(&self, check: Arc<dyn ContentCheck>) {
        *self.content_check.lock() = Some(check);
    }

    fn close(&self) {
        self.image.store(None);
    }

    async fn take(&self, key: u64) -> io::Result<()> {
        self.take_with(Key::Server(key)).await
    }

    async fn is_taken_with(&self, key: u64) -> io::Result<bool> {
        let asked = self.ask(move |image| Holder::of(image)?.has(&Key::Server(key)));
        match asked.await {
            Err(error) if Taken::is_cause_of(&error) => Ok(false),
            answer => answer,
        }
    }

    async fn let_go(&self, key: u64) -> io::Result<()> {
        self.is_taken.store(false, Ordering::SeqCst);
        self.ask(move |image| Holder::of(image)?.let_go(&Key::Server(key)))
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
