//! A sparse file with a volatile cache, and the faults of its disk.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use random::Random;

use crate::executor::{Notify, new_id, now, random, random_micros, sleep};

const SECTOR: u64 = 512;
/// The unit in which file systems allocate.
const BLOCK: u64 = 4096;
/// How much of a cache a power cut can lose.
const LOST_PERMILLE: [u64; 5] = [0, 100, 500, 900, 1000];
type Sector = Box<[u8; SECTOR as usize]>;

/// What kind of disk a file is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hardware {
    /// It does any number of requests at once, each in a fraction of a millisecond.
    #[default]
    Fast,
    /// It does one request at a time, in 8 ms.
    HardDisk,
    /// A flush or a deallocation takes 10 ms, and other requests wait for it.
    Ssd,
}

/// The kinds of requests that a disk needs different times for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Transfer,
    Flush,
    Deallocation,
}

impl Hardware {
    /// For how long a request keeps the disk from doing others.
    fn time_of(self, operation: Operation, condition: Condition) -> Duration {
        let usual = match self {
            Self::HardDisk => Duration::from_millis(8),
            Self::Ssd if operation != Operation::Transfer => Duration::from_millis(10),
            Self::Ssd | Self::Fast => Duration::ZERO,
        };
        match condition {
            Condition::TimesSlower(factor) => usual.max(Duration::from_micros(200)) * factor,
            _ => usual,
        }
    }
}

/// How the disk of a file behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// It works.
    #[default]
    Sound,
    /// Each operation takes this much longer.
    Slow(Duration),
    /// It does one request at a time, and needs so many times as long for each.
    TimesSlower(u32),
    /// Each flush takes this much longer.
    SlowFlushes(Duration),
    /// Operations wait until the condition changes.
    Hung,
    /// Operations fail with EIO.
    Failing,
    /// A write fails with ENOSPC where the file has no space yet.
    Full,
}

/// A change of a sector that is not flushed.
struct Unflushed {
    id: u64,
    sector: u64,
    before: Option<Sector>,
}

#[derive(Default)]
pub struct Inode {
    pub number: u64,
    /// Its place in the order of the journal.
    pub created: u64,
    pub device: u64,
    pub mode: u32,
    pub modified: Duration,
    pub condition: Condition,
    hardware: Hardware,
    /// When the disk has done the requests that it has got so far.
    busy_until: Duration,
    /// How many requests the disk has got.
    requests: u64,
    /// The end of what `fallocate` has reserved.
    pub reserved: u64,
    /// The locks of `flock`. The value says whether a lock is exclusive.
    pub locks: Vec<Weak<bool>>,
    pub size: u64,
    flushed_size: u64,
    revision: u64,
    sectors: BTreeMap<u64, Sector>,
    written_blocks: BTreeSet<u64>,
    unflushed: Vec<Unflushed>,
    /// For each bad sector, how long the disk tries to read it.
    unreadable: BTreeMap<u64, Duration>,
}

fn sectors_of(offset: u64, length: u64) -> Range<u64> {
    offset / SECTOR..(offset + length).div_ceil(SECTOR)
}

fn blocks_of(offset: u64, length: u64) -> Range<u64> {
    offset / BLOCK..(offset + length).div_ceil(BLOCK)
}

/// Where a sector and a range overlap: in the sector, and in the range.
fn overlap(sector: u64, offset: u64, length: u64) -> [Range<usize>; 2] {
    let (start, end) = (
        offset.max(sector * SECTOR),
        (offset + length).min((sector + 1) * SECTOR),
    );
    [sector * SECTOR, offset].map(|base| (start - base) as usize..(end - base) as usize)
}

impl Inode {
    fn replace(&mut self, sector: u64, content: Option<Sector>) -> Option<Sector> {
        self.revision += 1;
        match content {
            Some(content) => self.sectors.insert(sector, content),
            None => self.sectors.remove(&sector),
        }
    }

    fn change(&mut self, sector: u64, edit: impl FnOnce(&mut [u8])) {
        let mut content = self.sectors.get(&sector).map_or([0; _], |it| **it);
        edit(&mut content);
        let before = self.replace(sector, (content != [0; _]).then(|| content.into()));
        self.unflushed.push(Unflushed {
            id: new_id(),
            sector,
            before,
        });
        self.unreadable.remove(&sector);
    }

    pub fn write(&mut self, offset: u64, data: &[u8], is_durable: bool) {
        let length = data.len() as u64;
        for sector in sectors_of(offset, length) {
            let [inside, part] = overlap(sector, offset, length);
            self.change(sector, |it| it[inside].copy_from_slice(&data[part]));
        }
        self.written_blocks.extend(blocks_of(offset, length));
        self.size = self.size.max(offset + length);
        if is_durable {
            self.unflushed
                .retain(|it| !sectors_of(offset, length).contains(&it.sector));
            self.flushed_size = self.size;
        }
    }

    pub fn zero(&mut self, offset: u64, length: u64) {
        let range = sectors_of(offset, length);
        let used: Vec<u64> = self.sectors.range(range.clone()).map(|it| *it.0).collect();
        for sector in used {
            let [inside, _] = overlap(sector, offset, length);
            self.change(sector, |it| it[inside].fill(0));
        }
        let whole = offset.div_ceil(BLOCK)..(offset + length) / BLOCK;
        self.written_blocks.retain(|block| !whole.contains(block));
        self.unreadable.retain(|sector, _| !range.contains(sector));
    }

    pub fn resize(&mut self, size: u64) {
        self.zero(size, self.size.saturating_sub(size));
        (self.size, self.reserved) = (size, self.reserved.min(size));
    }

    /// If the range has a bad sector, how long the disk tries to read it.
    pub fn time_to_fail(&self, offset: u64, length: u64) -> Option<Duration> {
        let mut bad = self.unreadable.range(sectors_of(offset, length));
        bad.next().map(|it| *it.1)
    }

    pub fn is_dirty(&self, offset: u64, length: u64) -> bool {
        self.unflushed
            .iter()
            .any(|it| sectors_of(offset, length).contains(&it.sector))
    }

    pub fn has_room(&self, offset: u64, length: u64) -> bool {
        self.condition != Condition::Full
            || offset + length <= self.reserved
            || blocks_of(offset, length).all(|it| self.written_blocks.contains(&it))
    }

    /// Where the next data or the next hole begins.
    pub fn seek(&self, offset: u64, wants_data: bool) -> Option<u64> {
        let next_data =
            |block| Some(self.sectors.range(block * (BLOCK / SECTOR)..).next()?.0 * SECTOR / BLOCK);
        let block = match wants_data {
            true => next_data(offset / BLOCK)?,
            false => (offset / BLOCK..).find(|block| next_data(*block) != Some(*block))?,
        };
        (offset < self.size).then(|| (block * BLOCK).clamp(offset, self.size))
    }

    pub fn allocated_sectors(&self) -> u64 {
        (self.sectors.len() as u64).max(self.reserved / SECTOR)
    }

    /// The sectors that a power cut takes back. Each gets one of the contents that it has had since the last flush.
    fn losses(&self, lost_permille: u64, random: &mut Random) -> BTreeMap<u64, Option<Sector>> {
        let (mut kept, mut lost) = (BTreeSet::new(), BTreeMap::new());
        for change in self.unflushed.iter().rev() {
            let is_new =
                self.size > self.flushed_size && change.sector >= self.flushed_size / SECTOR;
            if !is_new && !kept.contains(&change.sector) && random.permille(lost_permille) {
                lost.insert(change.sector, change.before.clone());
            } else {
                kept.insert(change.sector);
            }
        }
        lost
    }

    pub fn lose_cache(&mut self) {
        let lost_permille = random(|it| *it.one_of(&LOST_PERMILLE));
        for (sector, content) in random(|it| self.losses(lost_permille, it)) {
            self.replace(sector, content);
        }
        self.unflushed.clear();
        // A file system stores a new size only after the data. So a file that has grown loses its end, but has no gaps.
        if self.size > self.flushed_size && lost_permille > 0 {
            let end = random(|it| it.within(self.flushed_size..self.size)) / BLOCK * BLOCK;
            self.resize(end.max(self.flushed_size));
            self.unflushed.clear();
        } else {
            self.size = self.size.max(self.flushed_size);
        }
        self.flushed_size = self.size;
    }
}

/// A file of a simulated host. The public methods take no time, are durable, and ignore the faults of the disk.
#[derive(Clone)]
pub struct File {
    pub(crate) inode: Rc<RefCell<Inode>>,
    condition_changed: Rc<Notify>,
}

impl File {
    pub(crate) fn new(device: u64, mode: u32) -> Self {
        let inode = Inode {
            number: new_id(),
            device,
            mode,
            ..Inode::default()
        };
        Self {
            inode: Rc::new(inode.into()),
            condition_changed: Rc::default(),
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.inode.borrow().mode & libc::S_IFMT == libc::S_IFDIR
    }

    /// Waits for the earlier requests, and then keeps the disk busy for this long.
    pub(crate) async fn occupy_disk(&self, time: Duration) {
        let end = now().max(self.inode.borrow().busy_until) + time;
        self.inode.borrow_mut().busy_until = end;
        if end > now() {
            sleep(end - now()).await;
        }
    }

    /// Takes the time of one operation.
    pub(crate) async fn wait_for_disk(&self, operation: Operation) -> Result<(), i32> {
        let condition = || self.inode.borrow().condition;
        self.inode.borrow_mut().requests += 1;
        sleep(random_micros(10..200)).await;
        let hardware = self.inode.borrow().hardware;
        self.occupy_disk(hardware.time_of(operation, condition()))
            .await;
        if let Condition::Slow(delay) = condition() {
            sleep(delay).await;
        }
        let answer = || match condition() {
            Condition::Hung => None,
            Condition::Failing => Some(Err(libc::EIO)),
            _ => Some(Ok(())),
        };
        self.condition_changed.until(answer).await
    }

    /// Makes those writes durable that ended before the flush began. If it fails, they may be lost, as in Linux.
    pub(crate) async fn flush(&self) -> Result<(), i32> {
        let (begun, size) = (new_id(), self.size());
        sleep(random_micros(100..2000)).await;
        let condition = self.inode.borrow().condition;
        if let Condition::SlowFlushes(delay) = condition {
            sleep(delay).await;
        }
        let result = self.wait_for_disk(Operation::Flush).await;
        let mut inode = self.inode.borrow_mut();
        result.inspect_err(|_| inode.lose_cache())?;
        inode.unflushed.retain(|it| it.id > begun);
        // A later flush may have ended first.
        inode.flushed_size = size.max(inode.flushed_size.min(inode.size));
        Ok(())
    }

    /// How many reads, writes and flushes its disk has got.
    pub fn requests(&self) -> u64 {
        self.inode.borrow().requests
    }

    /// Its length in bytes.
    pub fn size(&self) -> u64 {
        self.inode.borrow().size
    }

    /// Makes it longer or shorter.
    pub fn set_size(&self, bytes: u64) {
        let mut inode = self.inode.borrow_mut();
        inode.resize(bytes);
        inode.unflushed.retain(|it| it.sector < bytes / SECTOR);
        inode.flushed_size = bytes;
    }

    /// Reads up to `length` bytes, including those that are not flushed.
    pub fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let inode = self.inode.borrow();
        let length = inode.size.saturating_sub(offset).min(length as u64);
        let mut data = vec![0; length as usize];
        for (sector, content) in inode.sectors.range(sectors_of(offset, length)) {
            let [inside, part] = overlap(*sector, offset, length);
            data[part].copy_from_slice(&content[inside]);
        }
        data
    }

    /// A number that rises with each change of its content.
    pub fn revision(&self) -> u64 {
        self.inode.borrow().revision
    }

    /// Shows the offset and the content of each sector that a power cut could leave now, except zeroes. The file does not change.
    pub fn after_power_cut(&self, random: &mut Random, show: &mut dyn FnMut(u64, &[u8])) {
        let inode = self.inode.borrow();
        let lost = inode.losses(*random.one_of(&LOST_PERMILLE), random);
        let kept = inode.sectors.iter().filter(|it| !lost.contains_key(it.0));
        let older = lost
            .iter()
            .filter_map(|(sector, it)| Some((sector, it.as_ref()?)));
        for (sector, content) in kept.chain(older) {
            show(sector * SECTOR, &content[..]);
        }
    }

    /// Writes `data` at `offset`.
    pub fn write(&self, offset: u64, data: &[u8]) {
        self.inode.borrow_mut().write(offset, data, true);
    }

    /// The offsets of the sectors of 512 bytes that are not zero.
    pub fn used_sectors(&self) -> Vec<u64> {
        self.inode
            .borrow()
            .sectors
            .keys()
            .map(|it| it * SECTOR)
            .collect()
    }

    /// Reads of the sector at `offset` fail with EIO until it is written.
    pub fn make_unreadable(&self, offset: u64) {
        self.make_unreadable_after(offset, Duration::ZERO);
    }

    /// The same, but the disk first tries for this long, and does nothing else meanwhile.
    pub fn make_unreadable_after(&self, offset: u64, delay: Duration) {
        let mut inode = self.inode.borrow_mut();
        inode.unreadable.insert(offset / SECTOR, delay);
    }

    /// Puts it on another kind of disk.
    pub fn set_hardware(&self, hardware: Hardware) {
        self.inode.borrow_mut().hardware = hardware;
    }

    /// Changes how its disk behaves.
    pub fn set_condition(&self, condition: Condition) {
        self.inode.borrow_mut().condition = condition;
        self.condition_changed.notify();
    }
}
