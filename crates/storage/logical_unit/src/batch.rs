//! READs and WRITEs that arrive together and need no wait run as one batch. They share one pass through the volume, and one
//! system call.
//!
//! Each is admitted at the gate separately, and counts as in flight until the whole batch is done.

use std::sync::Arc;
use std::time::Instant;

use block::{BATCH_MAX, Batched, BlockDevice, Data};
use bytes::BytesMut;
use scsi::cdb::Cdb;
use smallvec::SmallVec;

use crate::response::{Failure, Outcome};
use crate::scsi_target::commands::{Reply, read_write};
use crate::scsi_target::session::Attached;
use crate::scsi_target::task::Task;

/// A batch is full at this size, so that data that was read is still in the processor's cache when it is sent.
const FULL_BYTES: u64 = 128 << 10;

/// What became of a task that was given to a [`Batch`].
pub enum Tried<D: BlockDevice> {
    /// The task with this tag has ended.
    Ended(u32, Outcome),
    /// It is left to [`Task::execute`], with its data.
    Waits(Task<D>, BytesMut),
}

/// Tasks of one session that have all their data. After adding a task, call [`Batch::execute`] before waiting for anything.
pub struct Batch<D: BlockDevice> {
    /// All entries belong to one logical unit.
    entries: Vec<Entry<D>>,
    bytes: u64,
}

struct Entry<D: BlockDevice> {
    task: Task<D>,
    /// What is written, or read.
    data: BytesMut,
    /// The gate's refusal.
    refused: Option<Failure>,
    is_done: bool,
}

impl<D: BlockDevice> Default for Batch<D> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            bytes: 0,
        }
    }
}

impl<D: BlockDevice> Batch<D> {
    /// Whether no task waits for [`Batch::execute`].
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds a task whose data was all here at the time `since`. `tried` is told of each task once, now or by a later call, in the
    /// order in which they were added.
    pub fn add(
        &mut self,
        task: Task<D>,
        data: BytesMut,
        since: Instant,
        mut tried: impl FnMut(Tried<D>),
    ) {
        task.begin(since);
        let transfers = matches!(task.cdb, Cdb::Read(_) | Cdb::Write(_))
            && !task.is_limited()
            && !task.is_early;
        let beside = |entry: &Entry<D>| Arc::ptr_eq(entry.task.attached(), task.attached());
        if !(transfers && self.entries.first().is_some_and(beside)) {
            self.execute(since, &mut tried);
            if !(transfers && task.attached().unit.volume.answers_now()) {
                return tried(Tried::Waits(task, data));
            }
        }
        self.bytes += task.data_in_bytes + data.len() as u64;
        self.entries.push(Entry {
            task,
            data,
            refused: None,
            is_done: false,
        });
        if self.entries.len() == BATCH_MAX || self.bytes >= FULL_BYTES {
            self.execute(since, tried);
        }
    }

    /// Runs the tasks that need no wait, and reports each task to `tried`.
    pub fn execute(&mut self, since: Instant, mut tried: impl FnMut(Tried<D>)) {
        transfer(&mut self.entries);
        let Some(first) = self.entries.first() else {
            return;
        };
        let unit = &first.task.attached().unit;
        // This is checked last, as in `read_write::write_from`.
        let is_durable = unit.volume.is_durable();
        let time = first.task.time_since(since);
        self.bytes = 0;
        for entry in self.entries.drain(..) {
            let Entry { task, data, .. } = entry;
            let result = match (entry.refused, &task.cdb) {
                (Some(failure), _) => Err(failure),
                (None, Cdb::Read(read)) if entry.is_done => {
                    Ok(read_write::Asked::new(&task, read).reply(data))
                }
                (None, Cdb::Write(_)) if entry.is_done && !is_durable => Ok(Reply::good()),
                (None, Cdb::Write(_)) => {
                    tried(Tried::Waits(task, data));
                    continue;
                }
                (None, _) => {
                    tried(Tried::Waits(task, BytesMut::new()));
                    continue;
                }
            };
            let (tag, outcome) = (task.tag, task.conclude(result, time));
            drop(task);
            tried(Tried::Ended(tag, outcome));
        }
    }
}

/// Passes the plain transfers that the gate admits to the volume.
fn transfer<D: BlockDevice>(entries: &mut [Entry<D>]) {
    let is_free = |entry: &Entry<D>| entry.task.attached().nexus.tasks.is_free_of_barriers();
    if !entries.first().is_some_and(is_free) {
        return;
    }
    let mut in_flight: SmallVec<[_; BATCH_MAX]> = SmallVec::new();
    let mut batch: SmallVec<[_; BATCH_MAX]> = SmallVec::new();
    let mut range = None;
    for entry in entries {
        let task = &entry.task;
        let admitted = match task.admit() {
            Ok(admitted) => admitted,
            Err(failure) => {
                entry.refused = Some(failure);
                continue;
            }
        };
        // A write that is not done here is admitted again.
        admitted.leave_cache_clean();
        if admitted.must_exclude() {
            continue;
        }
        let Attached { unit, nexus, .. } = &**task.attached();
        // A batch never waits, so one range of all blocks serves all its tasks.
        if range.is_none() {
            range = unit.ranges.try_shared(&nexus.transfers, 0, u64::MAX);
        }
        if range.is_none() {
            continue;
        }
        let (lba, data) = match &task.cdb {
            Cdb::Read(read) if let Some(buffer) = read_write::to_read_now(task, read) => {
                entry.data = buffer;
                (read.lba, Data::Read(&mut entry.data))
            }
            Cdb::Write(write)
                if let Some(data) = read_write::to_write_now(task, write, &entry.data) =>
            {
                (write.lba, Data::Write(data))
            }
            _ => continue,
        };
        batch.push(Batched {
            offset_bytes: lba << unit.block_shift,
            data,
            is_done: &mut entry.is_done,
        });
        in_flight.push(admitted);
    }
    if let Some(first) = in_flight.first() {
        first.unit().volume.batch_now(&mut batch);
        if batch.iter().any(|one| one.writes() && *one.is_done) {
            first.cache().shared.note_write();
        }
    }
}
