//! Finding events in the files of the log, forwards or backwards, without reading more than necessary.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use api::events::LogEntry;

use super::index::{Index, Wanted};
use super::segment::{Header, Segment};
use super::series::Series;
use crate::Query;

/// The order in which events are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    OldestFirst,
    NewestFirst,
}

/// The files of the log at one moment. Later writes and rotations do not change it.
#[derive(Debug)]
pub(super) struct Snapshot {
    directory: PathBuf,
    /// The files of each series, oldest first. The series of all events is the first.
    series: Vec<Vec<Segment>>,
}

impl Snapshot {
    /// Opens all series.
    pub(super) fn open(directory: &Path, rotated_files: u32) -> io::Result<Self> {
        // In the opposite order to the writer. An event in an extra series then has all earlier events before it.
        Self::of(Series::EACH.into_iter().rev(), directory, rotated_files)
    }

    /// Opens these series.
    pub(super) fn of(
        which: impl IntoIterator<Item = Series>,
        directory: &Path,
        rotated_files: u32,
    ) -> io::Result<Self> {
        let mut series = Vec::new();
        for one in which {
            let mut files: Vec<Segment> = Vec::new();
            // Youngest first: a rotation in the meantime shows a file twice, but hides none.
            for n in 0..=one.rotated_files(rotated_files) {
                if let Some(file) = Segment::open(&one.path(directory, n))?
                    && files.iter().all(|known| known.inode != file.inode)
                {
                    files.insert(0, file);
                }
            }
            series.insert(0, files);
        }
        Ok(Self {
            directory: directory.to_owned(),
            series,
        })
    }

    /// Whether there is no file at all.
    pub(super) fn is_missing(&self) -> bool {
        self.series.iter().all(Vec::is_empty)
    }

    /// The largest sequence number, also of a line that this version cannot read. It is 0 for an empty log.
    pub(super) fn last_sequence(&self) -> io::Result<u64> {
        let mut largest = 0;
        for files in &self.series {
            largest = largest.max(last_sequence(files)?);
        }
        Ok(largest)
    }

    /// Gives the events that match `query` to `each`, oldest first, until `each` fails.
    pub(super) fn read<E: From<io::Error>>(
        &self,
        query: &Query,
        each: impl FnMut(LogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        self.read_where(query, &|_| true, each)
    }

    /// The same, with a further condition.
    pub(super) fn read_where<E: From<io::Error>>(
        &self,
        query: &Query,
        is_wanted: &dyn Fn(&LogEntry) -> bool,
        mut each: impl FnMut(LogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut after = query.selection.after.unwrap_or(0);
        if let Some(last) = query.selection.last {
            // A first pass finds where the last events start, so that they need not be held in memory.
            let mut newest = self.search(query, Series::All, after, Order::NewestFirst)?;
            let mut oldest = None;
            for _ in 0..last {
                let Some(entry) = newest.take(is_wanted)? else {
                    break;
                };
                oldest = Some(entry.sequence);
            }
            let Some(oldest) = oldest else { return Ok(()) };
            after = oldest.saturating_sub(1);
        }
        let mut search = self.search(query, Series::All, after, Order::OldestFirst)?;
        while let Some(entry) = search.take(is_wanted)? {
            each(entry)?;
        }
        Ok(())
    }

    /// The newest lines after a sequence number that belong to `only`, up to `most_bytes`, oldest first. They are not parsed.
    /// This is for a snapshot of one series.
    pub(super) fn last_lines(
        &self,
        only: Series,
        after: u64,
        most_bytes: u64,
    ) -> io::Result<VecDeque<Vec<u8>>> {
        let query = Query::default();
        let (mut lines, mut bytes) = (VecDeque::new(), 0);
        for mut cursor in self
            .search(&query, only, after, Order::NewestFirst)?
            .cursors
        {
            while bytes < most_bytes
                && cursor.peek()?.is_some()
                && let Some((_, line)) = cursor.lines.pop_front()
            {
                bytes += line.len() as u64;
                lines.push_front(line);
            }
        }
        Ok(lines)
    }

    fn search<'a>(
        &'a self,
        query: &'a Query,
        only: Series,
        after: u64,
        order: Order,
    ) -> io::Result<Search<'a>> {
        let mut cursors = Vec::new();
        for files in &self.series {
            cursors.push(Cursor {
                directory: &self.directory,
                query,
                only,
                after,
                order,
                wanted: Wanted::of(query, only),
                blocks: blocks_after(files, after)?,
                index: None,
                lines: VecDeque::new(),
            });
        }
        Ok(Search {
            cursors,
            order,
            previous: None,
        })
    }
}

fn last_sequence(files: &[Segment]) -> io::Result<u64> {
    for file in files.iter().rev() {
        for block in (0..file.blocks()).rev() {
            let lines = file.block(block)?.lines;
            if let Some(header) = lines.iter().rev().find_map(|line| Header::of(line)) {
                return Ok(header.sequence);
            }
        }
    }
    Ok(0)
}

/// The blocks that can hold events with a sequence number above `after`, oldest first.
fn blocks_after(files: &[Segment], after: u64) -> io::Result<VecDeque<(&Segment, u64)>> {
    let mut blocks = VecDeque::new();
    for file in files.iter().rev() {
        let start = last_block_from(file, after)?;
        for block in (start.unwrap_or(0)..file.blocks()).rev() {
            blocks.push_front((file, block));
        }
        if start.is_some() {
            break;
        }
    }
    Ok(blocks)
}

/// The last block that starts at or before `sequence`, by bisection. Damaged lines make the result earlier, never later.
fn last_block_from(file: &Segment, sequence: u64) -> io::Result<Option<u64>> {
    let starts_before = |block| -> io::Result<bool> {
        let first = file.first_sequence(block)?;
        Ok(first.is_some_and(|first| first <= sequence))
    };
    if sequence == 0 || !starts_before(0)? {
        return Ok(None);
    }
    let (mut low, mut high) = (0, file.blocks());
    while high - low > 1 {
        let middle = low.midpoint(high);
        match starts_before(middle)? {
            true => low = middle,
            false => high = middle,
        }
    }
    Ok(Some(low))
}

/// Merges the series. An event that is in several of them is found once.
struct Search<'a> {
    cursors: Vec<Cursor<'a>>,
    order: Order,
    /// The rank of the event that was found last.
    previous: Option<u64>,
}

impl Search<'_> {
    fn take(&mut self, is_wanted: &dyn Fn(&LogEntry) -> bool) -> io::Result<Option<LogEntry>> {
        loop {
            let mut first: Option<(u64, usize)> = None;
            for (position, cursor) in self.cursors.iter_mut().enumerate() {
                let Some(sequence) = cursor.peek()? else {
                    continue;
                };
                let rank = match self.order {
                    Order::OldestFirst => sequence,
                    Order::NewestFirst => u64::MAX - sequence,
                };
                if first.is_none_or(|(best, _)| rank < best) {
                    first = Some((rank, position));
                }
            }
            let Some((rank, position)) = first else {
                return Ok(None);
            };
            let cursor = &mut self.cursors[position];
            // Lines that are no event (torn by a crash, or of a newer version) are skipped.
            if let Some((_, line)) = cursor.lines.pop_front()
                && self.previous.is_none_or(|previous| rank > previous)
                && let Ok(entry) = serde_json::from_slice::<LogEntry>(&line)
                && cursor.query.selection.filter.wants(&entry)
                && is_wanted(&entry)
            {
                self.previous = Some(rank);
                return Ok(Some(entry));
            }
        }
    }
}

/// Walks through the lines of one series whose headers match a query.
struct Cursor<'a> {
    directory: &'a Path,
    query: &'a Query,
    only: Series,
    after: u64,
    order: Order,
    wanted: Option<Wanted>,
    /// The blocks that are left, oldest first.
    blocks: VecDeque<(&'a Segment, u64)>,
    /// The inode of the file that is being read, and its index if it has one.
    index: Option<(u64, Option<Index>)>,
    /// The lines that are left of the current block, with their sequence numbers, in the order of the search.
    lines: VecDeque<(u64, Vec<u8>)>,
}

impl Cursor<'_> {
    /// The sequence number of the next line.
    fn peek(&mut self) -> io::Result<Option<u64>> {
        while self.lines.is_empty() {
            let next = match self.order {
                Order::OldestFirst => self.blocks.pop_front(),
                Order::NewestFirst => self.blocks.pop_back(),
            };
            let Some((file, block)) = next else { break };
            if self.is_excluded(file, block) {
                continue;
            }
            for line in file.block(block)?.lines {
                let header = Header::of(&line).filter(|header| self.matches(header));
                let Some(sequence) = header.map(|header| header.sequence) else {
                    continue;
                };
                match self.order {
                    Order::OldestFirst => self.lines.push_back((sequence, line)),
                    Order::NewestFirst => self.lines.push_front((sequence, line)),
                }
            }
        }
        Ok(self.lines.front().map(|(sequence, _)| *sequence))
    }

    fn matches(&self, header: &Header<'_>) -> bool {
        header.sequence > self.after
            && self
                .query
                .since
                .is_none_or(|since| header.time() >= Some(since))
            && self.only.has(&header.kind)
            && self.query.selection.filter.wants_kind(&header.kind)
    }

    fn is_excluded(&mut self, file: &Segment, block: u64) -> bool {
        let Some(wanted) = &self.wanted else {
            return false;
        };
        self.index.take_if(|(inode, _)| *inode != file.inode);
        let open = || (file.inode, Index::open(self.directory, file, wanted));
        let (_, index) = self.index.get_or_insert_with(open);
        index
            .as_ref()
            .is_some_and(|index| index.excludes(file, block, wanted))
    }
}
