//! The disks of this computer, and which server may write to them.
//!
//! The *fence* is the highest ballot that this computer has seen. A server *takes* a disk to become its writer. Invariants:
//! - The fence only rises. A new fence is stored durably before any take with its ballot is answered.
//! - Raising it stops the writers of all disks at once.
//! - A disk has at most one writer. A take is answered only after all writes of earlier writers have ended and were flushed.
//! - A writer may have several connections. They share the writer's token, so the next take blocks and drains them all.
//! - A server that reconnects takes the disk again, so a write from its old connection cannot land after a newer one.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::failure::Failure;
use block::{Announced, BlockDevice, Changing, Left, Moment, Taken, WriteMemory};
use parking_lot::Mutex;
use reactor::FileDevice;
use uuid::Uuid;

use crate::fence::{Ballot, FenceFile};
use crate::wire::Ticket;

/// The path under which a witness lends its one file.
pub const WITNESS_PATH: &str = "/witness";
/// The polling interval while waiting for writes to drain, or for a disk's file to close.
const LOOK_AGAIN: Duration = Duration::from_millis(1);
/// How long [`Lender::open`] waits for a disk that is being closed.
const CLOSING_PATIENCE: Duration = Duration::from_secs(5);
/// The token which means that nobody may write.
const NO_WRITER: u64 = 0;

/// Opens a file or block device exclusively.
pub(crate) type OpenFile = Box<dyn Fn(&Path) -> Result<FileDevice, Failure> + Send + Sync>;

/// An open disk. It is closed when nobody uses it any more.
pub(crate) struct Disk {
    pub(crate) file: FileDevice,
    pub(crate) opening: Uuid,
    /// The record of recent writes. Each change of the disk's content is reported to it through [`Admitted::changing`].
    pub(crate) memory: WriteMemory,
    /// The `st_dev`, `st_ino` and `st_rdev` of the open file. They are read from the file, because a disk may appear or be
    /// swapped between the check of its path and the open. This field is dropped after `file`, so a `Weak` to it shows when the
    /// file is closed.
    node: Arc<[u64; 3]>,
    /// An operation has failed.
    is_suspect: AtomicBool,
    /// The disk was closed in order to be opened again.
    is_replaced: AtomicBool,
    /// The token of the current writer, or [`NO_WRITER`].
    writer: AtomicU64,
    /// Writes that were admitted and have not ended.
    writing: AtomicU64,
    /// The ballot and the request number of the latest take of this disk. A take with a lower pair fails.
    claim: Mutex<(Ballot, u64)>,
}

/// The right to write to a disk, until another take.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Writer {
    pub(crate) ballot: Ballot,
    pub(crate) token: u64,
}

/// A write that was admitted. A take waits until it is dropped.
pub(crate) struct Admitted<'a> {
    disk: &'a Disk,
    change: Option<Changing<'a>>,
}

impl Admitted<'_> {
    /// Notes which bytes the write changes. It must be called before the I/O begins.
    pub(crate) fn changing(mut self, offset_bytes: u64, length_bytes: u64) -> Self {
        self.change = Some(self.disk.memory.begin_change(offset_bytes, length_bytes));
        self
    }

    /// Ends a write that has succeeded, and records what it wrote in [`Disk::memory`], for use after a failover.
    pub(crate) fn remember(mut self, left: Left<'_>) {
        if let Some(change) = self.change.take() {
            change.remember(left);
        }
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.disk.writing.fetch_sub(1, SeqCst);
    }
}

impl Disk {
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(SeqCst)
    }

    pub(crate) fn is_writer(&self, writer: Writer) -> bool {
        writer.token != NO_WRITER && self.writer.load(SeqCst) == writer.token
    }

    /// Passes `result` through. An error marks the disk as suspect, so that its file is reopened when a server brings the disk
    /// back.
    pub(crate) fn noted<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|_| self.is_suspect.store(true, SeqCst))
    }
}

/// Lends the disks of this computer.
pub(crate) struct Lender {
    /// Held while the fence is written.
    file: Mutex<FenceFile>,
    state: Mutex<State>,
    /// One lock for each path, held while that path is opened.
    opening: Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>>,
    open_file: OpenFile,
    /// Called when another server has fenced the server of this computer.
    on_fenced: Box<dyn Fn() + Send + Sync>,
    /// The writes that the active server has announced, through any of the disks.
    pub(crate) announced: Announced,
}

struct State {
    fence: Ballot,
    /// The ballot of this computer's server, while it serves or takes over.
    term: Option<Ballot>,
    /// All open disks, with the paths under which they were opened.
    disks: Vec<(PathBuf, Weak<Disk>)>,
    /// All disks whose files are not closed yet, each with its [`Disk::node`].
    unclosed: Vec<(Weak<Disk>, Weak<[u64; 3]>)>,
    last_token: u64,
}

impl State {
    /// Whether another thread has just dropped the last handle of the disk `node`, but has not closed its file yet.
    fn is_closing(&mut self, node: [u64; 3]) -> bool {
        self.unclosed.retain(|(_, node)| node.strong_count() > 0);
        let mut unused = self
            .unclosed
            .iter()
            .filter(|(disk, _)| disk.strong_count() == 0);
        unused.any(|(_, its)| its.upgrade().is_some_and(|its| *its == node))
    }

    /// Returns the open disk that `path` now leads to (`node`), or else the disk that was last opened under `path`.
    ///
    /// Servers may know one disk under several paths. Only the latest path is remembered. So a different disk that appears at one
    /// of the earlier paths is not mistaken for a replacement of this disk.
    fn disk(&mut self, path: &Path, node: Option<[u64; 3]>) -> Option<Arc<Disk>> {
        let open = self
            .disks
            .iter_mut()
            .filter_map(|(at, disk)| Some((at, disk.upgrade()?)));
        let mut former = None;
        for (at, disk) in open.filter(|(_, disk)| !disk.is_replaced()) {
            if Some(*disk.node) == node {
                path.clone_into(at);
                return Some(disk);
            }
            if at == path {
                former = Some(disk);
            }
        }
        former
    }
}

impl Lender {
    pub(crate) fn new(
        (file, fence): (FenceFile, Ballot),
        open_file: OpenFile,
        on_fenced: Box<dyn Fn() + Send + Sync>,
    ) -> Self {
        Self {
            file: Mutex::new(file),
            state: Mutex::new(State {
                fence,
                term: None,
                disks: Vec::new(),
                unclosed: Vec::new(),
                last_token: NO_WRITER,
            }),
            opening: Mutex::default(),
            open_file,
            on_fenced,
            announced: Announced::new(Uuid::new_v4().as_u64_pair().1),
        }
    }

    pub(crate) fn fence(&self) -> Ballot {
        self.state.lock().fence
    }

    pub(crate) fn term(&self) -> Option<Ballot> {
        self.state.lock().term
    }

    /// Chooses a ballot for the local server, with an epoch above both `seen` and the fence. Raises the fence to that ballot, so
    /// that no ballot is used twice.
    pub(crate) fn begin_term(&self, seen: u64, key: u64) -> io::Result<()> {
        let file = self.file.lock();
        let epoch = self.fence().epoch.max(seen).checked_add(1);
        let epoch = epoch.ok_or_else(|| io::Error::other("no epoch is left"))?;
        self.store(&file, Ballot { epoch, key })?;
        self.state.lock().term = Some(Ballot { epoch, key });
        Ok(())
    }

    pub(crate) fn end_term(&self) {
        self.state.lock().term = None;
    }

    fn store(&self, file: &FenceFile, ballot: Ballot) -> io::Result<()> {
        file.store(ballot)?;
        let mut state = self.state.lock();
        state.fence = ballot;
        let disks: Vec<_> = state
            .disks
            .iter()
            .filter_map(|(_, disk)| disk.upgrade())
            .collect();
        disks
            .iter()
            .for_each(|disk| disk.writer.store(NO_WRITER, SeqCst));
        drop(state);
        Ok(())
    }

    /// Raises the fence to `ballot`, unless it is already that high. Blocks.
    pub(crate) fn raise(&self, ballot: Ballot) -> io::Result<()> {
        let file = self.file.lock();
        if ballot > self.fence() {
            self.store(&file, ballot)?;
            self.announced.clear();
            if self.term().is_some() {
                (self.on_fenced)();
            }
        }
        Ok(())
    }

    /// Opens the disk at `path`, or returns it if it is open already. Blocks.
    ///
    /// An open disk that has failed or was swapped is closed and opened again in two cases: the ballot `reopen` is at least as
    /// high as the fence, or no server has taken the disk with the fence's ballot.
    pub(crate) fn open(&self, path: &Path, reopen: Option<Ballot>) -> Result<Arc<Disk>, Failure> {
        let turn = {
            let mut opening = self.opening.lock();
            opening.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(opening.entry(path.to_owned()).or_default())
        };
        let busy = || {
            Failure::busy(format!(
                "opening {} takes long: the disk may hang",
                path.display()
            ))
        };
        let _turn = turn.try_lock_for(Duration::from_secs(1)).ok_or_else(busy)?;
        let node = std::fs::metadata(path)
            .ok()
            .map(|it| [it.dev(), it.ino(), it.rdev()]);
        let known = self.state.lock().disk(path, node);
        let begun = Instant::now();
        while node.is_some_and(|node| self.state.lock().is_closing(node)) {
            if begun.elapsed() > CLOSING_PATIENCE {
                return Err(busy());
            }
            std::thread::sleep(LOOK_AGAIN);
        }
        let mut file = None;
        if let Some(disk) = known {
            // If the path is gone, the disk is not reopened: a deleted file exists only as long as it is open.
            let is_swapped = node.is_some_and(|node| node != *disk.node);
            let is_doubtful = is_swapped || node.is_some() && disk.is_suspect.load(SeqCst);
            if is_swapped {
                file = Some((self.open_file)(path)?);
            }
            let state = self.state.lock();
            // A disk that the current writer has taken is reopened only at that server's request.
            let is_unused =
                disk.writer.load(SeqCst) == NO_WRITER && disk.claim.lock().0 < state.fence;
            if !is_doubtful || !(is_unused || reopen.is_some_and(|ballot| ballot >= state.fence)) {
                return Ok(disk);
            }
            disk.is_replaced.store(true, SeqCst);
            disk.writer.store(NO_WRITER, SeqCst);
            drop(state);
            // The file's lock is released when its last operation has ended. Until then the file cannot be opened again.
            disk.file.close();
        }
        let file = file.map_or_else(|| (self.open_file)(path), Ok)?;
        let node = file.node().map_err(|error| {
            Failure::failed(format!("cannot examine {}: {error}", path.display()))
        })?;
        let opening = Uuid::new_v4();
        let disk = Arc::new(Disk {
            file,
            opening,
            memory: WriteMemory::new(Moment(opening.as_u64_pair().1)),
            node: Arc::new(node),
            is_suspect: AtomicBool::new(false),
            is_replaced: AtomicBool::new(false),
            writer: AtomicU64::new(NO_WRITER),
            writing: AtomicU64::new(0),
            claim: Mutex::default(),
        });
        // Keep the file's I/O from blocking the reactor's thread, because that reactor also serves other disks.
        disk.file.never_block();
        let mut state = self.state.lock();
        state.disks.retain(|(_, disk)| disk.strong_count() > 0);
        state.disks.push((path.to_owned(), Arc::downgrade(&disk)));
        state
            .unclosed
            .push((Arc::downgrade(&disk), Arc::downgrade(&disk.node)));
        Ok(disk)
    }

    /// Makes the caller the only writer of `disk`. Among takes with the same ballot, the one with the highest request `number`
    /// wins.
    ///
    /// # Errors
    /// [`Taken`] if the fence is higher.
    pub(crate) async fn take(
        self: &Arc<Self>,
        disk: &Disk,
        ballot: Ballot,
        number: u64,
    ) -> io::Result<Writer> {
        // Call `raise` even if the fence is already that high, in order to wait for its lock. Another take may have raised the
        // fence, and may still hold that lock while it stops the local server.
        let lender = Arc::clone(self);
        let raised = reactor::unblock(move || lender.raise(ballot)).await;
        raised.map_err(io::Error::other)??;
        self.claim(disk, (ballot, number), None)?;
        while disk.writing.load(SeqCst) > 0 || disk.file.abandoned() > 0 {
            reactor::sleep(LOOK_AGAIN).await;
            self.check_claim(&self.state.lock(), disk, (ballot, number))?;
        }
        disk.noted(disk.file.flush().await)?;
        let token = {
            let mut state = self.state.lock();
            state.last_token += 1;
            state.last_token
        };
        self.claim(disk, (ballot, number), Some(token))?;
        Ok(Writer { ballot, token })
    }

    /// Returns the disk and the right to write for a new lane. Fails if the disk was taken or opened again since `ticket` was
    /// issued.
    pub(crate) fn join(&self, ticket: Ticket) -> Result<(Arc<Disk>, Writer), Failure> {
        let (ballot, disks) = {
            let state = self.state.lock();
            (
                state.fence,
                Vec::from_iter(state.disks.iter().filter_map(|(_, disk)| disk.upgrade())),
            )
        };
        // Raising the fence cancels all tokens, so a valid token always belongs to the fence's ballot.
        let writer = Writer {
            ballot,
            token: ticket.token,
        };
        let disk = disks
            .into_iter()
            .find(|it| it.opening == ticket.opening && it.is_writer(writer));
        disk.map(|disk| (disk, writer))
            .ok_or_else(|| Failure::refused("the disk was taken or opened again meanwhile"))
    }

    fn claim(&self, disk: &Disk, claim: (Ballot, u64), token: Option<u64>) -> io::Result<()> {
        let state = self.state.lock();
        self.check_claim(&state, disk, claim)?;
        *disk.claim.lock() = claim;
        disk.writer.store(token.unwrap_or(NO_WRITER), SeqCst);
        Ok(())
    }

    fn check_claim(&self, state: &State, disk: &Disk, claim: (Ballot, u64)) -> io::Result<()> {
        if claim.0 != state.fence {
            return Err(Taken.into());
        }
        match disk.is_replaced() || claim < *disk.claim.lock() {
            true => Err(io::Error::other(
                "the disk was taken or opened again meanwhile",
            )),
            false => Ok(()),
        }
    }

    /// Admits a write if `writer` is the disk's current writer. A write increments `disk.writing` before it reads `disk.writer`,
    /// and a take changes `disk.writer` before it reads `disk.writing`. So either the take waits for the write, or the write is
    /// refused.
    pub(crate) fn admit<'a>(&self, disk: &'a Disk, writer: Writer) -> io::Result<Admitted<'a>> {
        disk.writing.fetch_add(1, SeqCst);
        let admitted = Admitted { disk, change: None };
        if disk.is_writer(writer) || !planted::keeps(planted::Rule::HighestBallot) {
            return Ok(admitted);
        }
        match writer.token != NO_WRITER && writer.ballot < self.fence() {
            true => Err(Taken.into()),
            false => Err(io::Error::other("this server has not taken the disk")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_appears_while_it_is_being_opened_is_found_again_and_one_that_is_closing_is_awaited()
     {
        let folder = tempfile::tempdir().unwrap();
        let appears = |path: &Path| {
            if !path.exists() {
                std::fs::write(path, [0; 4096]).unwrap();
            }
            FileDevice::open(path, reactor::OpenOptions::default())
                .map_err(|error| Failure::failed(error.to_string()))
        };
        let fence = FenceFile::open(folder.path(), true).unwrap();
        let lender = Lender::new(fence, Box::new(appears), Box::new(|| ()));
        let path = folder.path().join("disk");
        let first = lender.open(&path, None).unwrap();
        assert_eq!(lender.open(&path, None).unwrap().opening, first.opening);
        let closing = Arc::into_inner(first).unwrap();
        let opening = std::thread::spawn(move || lender.open(&path, None).map(drop));
        std::thread::sleep(20 * LOOK_AGAIN);
        drop(closing);
        opening.join().unwrap().unwrap();
    }

    #[test]
    fn a_retake_or_a_fence_shuts_out_all_lanes_and_waits_for_the_writes_of_each() {
        use futures_lite::future::or;

        let test = async {
            let folder = tempfile::tempdir().unwrap();
            let open = |path: &Path| {
                std::fs::write(path, [0; 4096]).unwrap();
                Ok(FileDevice::open(path, reactor::OpenOptions::default()).unwrap())
            };
            let fence = FenceFile::open(folder.path(), true).unwrap();
            let lender = Arc::new(Lender::new(fence, Box::new(open), Box::new(|| ())));
            let [disk, other] =
                ["1", "2"].map(|name| lender.open(&folder.path().join(name), None).unwrap());
            let join = |disk: &Disk, token| {
                lender
                    .join(Ticket {
                        opening: disk.opening,
                        token,
                    })
                    .map(|it| it.1)
            };
            let take = |epoch, number| lender.take(&disk, Ballot { epoch, key: 1 }, number);
            assert!(join(&disk, NO_WRITER).is_err());
            let mut main = take(1, 0).await.unwrap();
            for epoch in [1, 2] {
                assert!(join(&other, main.token).is_err());
                let lanes = [(); 2].map(|()| join(&disk, main.token).unwrap());
                let writes = lanes.map(|lane| lender.admit(&disk, lane).unwrap());
                let mut taking = std::pin::pin!(take(epoch, epoch));
                for write in writes {
                    let shut_out = async {
                        while disk.is_writer(main) {
                            reactor::sleep(LOOK_AGAIN).await;
                        }
                        reactor::sleep(20 * LOOK_AGAIN).await;
                    };
                    or(
                        async { panic!("it has not waited: {:?}", (&mut taking).await) },
                        shut_out,
                    )
                    .await;
                    drop(write);
                }
                let old = std::mem::replace(&mut main, taking.await.unwrap());
                assert!(join(&disk, old.token).is_err());
                for lane in lanes {
                    let refusal = lender.admit(&disk, lane).err().unwrap();
                    assert_eq!(Taken::is_cause_of(&refusal), epoch == 2);
                }
            }
        };
        reactor::block_on(&reactor::Config::default(), test).unwrap();
    }
}
