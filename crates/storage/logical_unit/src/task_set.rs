//! The tasks of one session, in a fixed table of atomic slots.
//!
//! Each nexus has its own task set (TST=001b), and a session has one connection, so a task set lives on one reactor. One table
//! serves all of the session's logical units. A task has a slot from its arrival to its end, and other threads abort it by
//! setting a bit there. The table needs no lock. It allocates only at login, and once more when the first task is set aside.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use event_listener::Event;
use scsi::sam::TaskAttribute;

use crate::ends::Ends;
use crate::space_waits::SpaceWaits;

/// The maximum number of a session's tasks. The next one gets TASK SET FULL.
pub const TASKS_MAX: usize = 256;

/// How many more it may have that are [set aside](TaskSet::set_aside).
pub const ASIDE_MAX: usize = 1024;

const IN_USE: u64 = 1 << 63;
const ABORTED: u64 = 1 << 62;
const ABORTED_BY_OTHER: u64 = 1 << 61;
const ORDERED: u64 = 1 << 60;
const HEAD_OF_QUEUE: u64 = 1 << 59;
const HELD: u64 = 1 << 58;
const LUN_SHIFT: u32 = 32;

/// Who aborted a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortedBy {
    /// Its own nexus: it ends without a response.
    Own,
    /// Another nexus: it ends as the TAS bit says.
    Other,
}

struct Slot {
    word: AtomicU64,
    sequence: AtomicU64,
    /// When the task had all its data: whole seconds after `TaskSet::origin`, plus one. 0 until then.
    begun: AtomicU64,
}

struct Table {
    slots: Box<[Slot]>,
    free: Box<[AtomicU64]>,
}

impl Table {
    fn new(size: usize) -> Self {
        let slot = |_| Slot {
            word: AtomicU64::new(0),
            sequence: AtomicU64::new(0),
            begun: AtomicU64::new(0),
        };
        Self {
            slots: (0..size).map(slot).collect(),
            free: (0..size / 64).map(|_| AtomicU64::new(u64::MAX)).collect(),
        }
    }

    fn claim(&self) -> Option<usize> {
        for (word_index, word) in self.free.iter().enumerate() {
            let mut free = word.load(SeqCst);
            while free != 0 {
                let bit = free.trailing_zeros();
                match word.compare_exchange(free, free & !(1 << bit), SeqCst, SeqCst) {
                    Ok(_) => return Some(word_index * 64 + bit as usize),
                    Err(actual) => free = actual,
                }
            }
        }
        None
    }

    fn is_idle(&self) -> bool {
        self.free.iter().all(|free| free.load(SeqCst) == u64::MAX)
    }
}

/// The tasks of one session.
pub struct TaskSet {
    first: Table,
    /// The slots after those of `first`. They exist once a task has been set aside.
    more: OnceLock<Table>,
    /// How many tasks are set aside.
    aside: AtomicUsize,
    /// The write data that they hold.
    aside_bytes: AtomicUsize,
    /// The tasks that wait in a full pool.
    pub(crate) space_waits: SpaceWaits,
    next_sequence: AtomicU64,
    /// How often the session has lost the right to write, on any logical unit.
    pub(crate) write_losses: AtomicU64,
    /// When the first task had all its data.
    origin: OnceLock<Instant>,
    /// ORDERED and HEAD OF QUEUE tasks present, for the fast path.
    barriers: AtomicU32,
    /// Notified when a task ends or is aborted.
    ended: Ends,
    /// Notified when a task was aborted from outside.
    aborted: Event,
}

/// A task's place in its set, by value; [`TaskSet::end`] gives it back.
#[derive(Debug, PartialEq, Eq)]
pub struct TaskSlot(u16);

impl Default for TaskSet {
    fn default() -> Self {
        Self {
            first: Table::new(TASKS_MAX),
            more: OnceLock::new(),
            aside: AtomicUsize::new(0),
            aside_bytes: AtomicUsize::new(0),
            space_waits: SpaceWaits::default(),
            next_sequence: AtomicU64::new(1),
            write_losses: AtomicU64::new(0),
            origin: OnceLock::new(),
            barriers: AtomicU32::new(0),
            ended: Ends::default(),
            aborted: Event::new(),
        }
    }
}

impl TaskSet {
    /// Adds a task; `None` when the set is full.
    pub fn add(&self, lun: u16, tag: u32, attribute: TaskAttribute) -> Option<TaskSlot> {
        let task = TaskSlot(self.claim()?);
        let attribute = match attribute {
            TaskAttribute::Ordered => ORDERED,
            TaskAttribute::HeadOfQueue => HEAD_OF_QUEUE,
            // ACA is refused before it comes here.
            TaskAttribute::Untagged | TaskAttribute::Simple | TaskAttribute::Aca => 0,
        };
        if attribute != 0 {
            self.barriers.fetch_add(1, SeqCst);
        }
        let slot = self.slot(&task);
        slot.sequence
            .store(self.next_sequence.fetch_add(1, SeqCst), SeqCst);
        let word = IN_USE | attribute | u64::from(lun) << LUN_SHIFT | u64::from(tag);
        slot.word.store(word, SeqCst);
        Some(task)
    }

    #[inline]
    fn claim(&self) -> Option<u16> {
        let more = || Some(TASKS_MAX + self.more.get()?.claim()?);
        // Both tables together fit u16.
        self.first.claim().or_else(more).map(|index| index as u16)
    }

    /// The table of a slot, and its position there.
    #[inline]
    fn place(&self, task: &TaskSlot) -> (&Table, usize) {
        let index = usize::from(task.0);
        match index.checked_sub(TASKS_MAX) {
            None => (&self.first, index),
            Some(index) => (self.more(), index),
        }
    }

    fn more(&self) -> &Table {
        self.more.get_or_init(|| Table::new(ASIDE_MAX))
    }

    #[inline]
    fn slot(&self, task: &TaskSlot) -> &Slot {
        let (table, index) = self.place(task);
        &table.slots[index]
    }

    fn tables(&self) -> impl Iterator<Item = &Table> {
        std::iter::once(&self.first).chain(self.more.get())
    }

    fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.tables().flat_map(|table| &table.slots)
    }

    /// Makes room for one more task, until [`TaskSet::end_aside`]. Returns the bytes of all that are set aside, or `None` if
    /// there are [`ASIDE_MAX`] already.
    pub fn set_aside(&self, bytes: usize) -> Option<usize> {
        self.more();
        let one_more = |count| (count < ASIDE_MAX).then_some(count + 1);
        self.aside.fetch_update(Relaxed, Relaxed, one_more).ok()?;
        Some(self.aside_bytes.fetch_add(bytes, Relaxed) + bytes)
    }

    /// A task that was set aside ends.
    pub fn end_aside(&self, bytes: usize) {
        self.aside.fetch_sub(1, Relaxed);
        self.aside_bytes.fetch_sub(bytes, Relaxed);
    }

    /// Notes that the task has had all its data from the time `since`.
    pub fn begin(&self, task: &TaskSlot, since: Instant) {
        let origin = *self.origin.get_or_init(|| since);
        let seconds = since.saturating_duration_since(origin).as_secs();
        self.slot(task).begun.store(seconds + 1, Relaxed);
    }

    /// Takes [`TaskSet::begin`] back.
    pub fn postpone(&self, task: &TaskSlot) {
        self.slot(task).begun.store(0, SeqCst);
        self.ended.notify();
    }

    /// Notes whether a rate limit holds the task back. Such a task has no age, and its age begins again afterwards.
    pub fn set_held(&self, task: &TaskSlot, is_held: bool, now: Instant) {
        let slot = self.slot(task);
        if is_held {
            slot.word.fetch_or(HELD, SeqCst);
            return self.ended.notify();
        }
        if slot.begun.load(Relaxed) != 0 {
            self.begin(task, now);
        }
        slot.word.fetch_and(!HELD, SeqCst);
    }

    /// The LUN and the age of each task that has [begun](TaskSet::begin). An age may be up to one second too high.
    pub fn ages(&self, now: Instant) -> impl Iterator<Item = (u16, Duration)> {
        let used = self.tables().filter(|table| !table.is_idle());
        used.flat_map(|table| &table.slots).filter_map(move |slot| {
            let word = slot.word.load(SeqCst);
            let seconds = slot.begun.load(Relaxed).checked_sub(1)?;
            let since = *self.origin.get()? + Duration::from_secs(seconds);
            let age = now.saturating_duration_since(since);
            (word & (IN_USE | HELD) == IN_USE).then_some(((word >> LUN_SHIFT) as u16, age))
        })
    }

    /// Whether a task has [begun](TaskSet::begin) and not ended: on the logical unit `lun`, or on any.
    pub fn has_begun(&self, lun: Option<u16>) -> bool {
        self.has_begun_without(0, lun)
    }

    fn has_begun_without(&self, flags: u64, lun: Option<u16>) -> bool {
        self.slots().any(|slot| {
            let word = slot.word.load(SeqCst);
            word & (IN_USE | flags) == IN_USE
                && slot.begun.load(SeqCst) != 0
                && lun.is_none_or(|lun| (word >> LUN_SHIFT) as u16 == lun)
        })
    }

    /// Waits until no task that has begun is left on a logical unit. Those that a rate limit holds back count only `with_held`.
    pub async fn none_begun(&self, lun: u16, with_held: bool) {
        let flags = if with_held { 0 } else { HELD };
        self.ended
            .until(|| !self.has_begun_without(flags, Some(lun)))
            .await;
    }

    /// Ends a task.
    #[inline]
    pub fn end(&self, task: &mut TaskSlot) {
        let (table, index) = self.place(task);
        table.slots[index].begun.store(0, Relaxed);
        let word = table.slots[index].word.swap(0, SeqCst);
        if word & (ORDERED | HEAD_OF_QUEUE) != 0 {
            self.barriers.fetch_sub(1, SeqCst);
        }
        table.free[index / 64].fetch_or(1 << (index % 64), SeqCst);
        self.ended.notify();
    }

    /// Was the task aborted, and by whom?
    #[inline]
    pub fn aborted(&self, task: &TaskSlot) -> Option<AbortedBy> {
        let word = self.slot(task).word.load(SeqCst);
        if word & ABORTED != 0 {
            Some(AbortedBy::Own)
        } else if word & ABORTED_BY_OTHER != 0 {
            Some(AbortedBy::Other)
        } else {
            None
        }
    }

    /// Marks as aborted every task that `which` (lun, tag) selects; returns how many were newly marked.
    pub fn abort(&self, by: AbortedBy, which: impl Fn(u16, u32) -> bool) -> usize {
        let bit = match by {
            AbortedBy::Own => ABORTED,
            AbortedBy::Other => ABORTED_BY_OTHER,
        };
        let mut count = 0;
        for slot in self.slots() {
            let mut word = slot.word.load(SeqCst);
            while word & IN_USE != 0
                && word & (ABORTED | ABORTED_BY_OTHER) == 0
                && which((word >> LUN_SHIFT) as u16, word as u32)
            {
                match slot.word.compare_exchange(word, word | bit, SeqCst, SeqCst) {
                    Ok(_) => {
                        count += 1;
                        break;
                    }
                    Err(actual) => word = actual,
                }
            }
        }
        if count > 0 {
            self.ended.notify();
            self.aborted.notify(usize::MAX);
        }
        count
    }

    /// Is there a task with this tag on this logical unit?
    pub fn contains(&self, lun: u16, tag: u32) -> bool {
        let wanted = u64::from(lun) << LUN_SHIFT | u64::from(tag);
        const IDENTITY: u64 = 0xffff_ffff_ffff;
        self.slots().any(|slot| {
            let word = slot.word.load(SeqCst);
            word & IN_USE != 0 && word & IDENTITY == wanted
        })
    }

    /// Number of tasks present.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.slots()
            .filter(|slot| slot.word.load(SeqCst) & IN_USE != 0)
            .count()
    }

    /// Waits until no task that `which` (lun, tag) selects, and that was present at the call, is left.
    pub async fn gone(&self, which: impl Fn(u16, u32) -> bool) {
        let limit = self.next_sequence.load(SeqCst);
        self.ended
            .until(|| {
                !self.slots().any(|slot| {
                    let word = slot.word.load(SeqCst);
                    word & IN_USE != 0
                        && slot.sequence.load(SeqCst) < limit
                        && which((word >> LUN_SHIFT) as u16, word as u32)
                })
            })
            .await;
    }

    /// True when no task has to wait for another one's end.
    #[inline]
    pub fn is_free_of_barriers(&self) -> bool {
        self.barriers.load(SeqCst) == 0
    }

    /// Waits for the turn of a task as its attribute says (SAM-5 8.6), or until it is aborted.
    pub async fn turn(&self, task: &TaskSlot) {
        if self.is_free_of_barriers() {
            return;
        }
        let own = self.slot(task);
        let word = own.word.load(SeqCst);
        if word & HEAD_OF_QUEUE != 0 {
            return;
        }
        let before = own.sequence.load(SeqCst);
        let lun = (word >> LUN_SHIFT) as u16;
        let blockers = if word & ORDERED != 0 {
            IN_USE
        } else {
            ORDERED | HEAD_OF_QUEUE
        };
        self.ended
            .until(|| {
                self.aborted(task).is_some()
                    || !self.slots().any(|slot| {
                        let other = slot.word.load(SeqCst);
                        other & IN_USE != 0
                            && other & blockers != 0
                            && (other >> LUN_SHIFT) as u16 == lun
                            && slot.sequence.load(SeqCst) < before
                    })
            })
            .await;
    }

    /// Waits until the task is aborted.
    pub async fn until_aborted(&self, task: &TaskSlot) {
        // Not on `ended`, or the end of each task would wake all that wait for a rate limit.
        loop {
            let told = self.aborted.listen();
            if self.aborted(task).is_some() {
                return;
            }
            told.await;
        }
    }

    /// Notified whenever tasks of this session were aborted.
    pub fn abort_event(&self) -> &Event {
        &self.aborted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};
    use std::pin::pin;

    fn add(set: &TaskSet, lun: u16, tag: u32) -> TaskSlot {
        set.add(lun, tag, TaskAttribute::Simple).unwrap()
    }

    #[test]
    fn a_full_task_set_takes_a_task_again_when_one_ends() {
        let set = TaskSet::default();
        let mut tasks: Vec<_> = (0..TASKS_MAX as u32).map(|tag| add(&set, 0, tag)).collect();
        assert_eq!(set.len(), TASKS_MAX);
        assert!(set.add(0, 9999, TaskAttribute::Simple).is_none());
        set.end(&mut tasks[77]);
        assert!(!set.contains(0, 77) && set.contains(0, 78));
        assert_eq!(add(&set, 0, 9999), TaskSlot(77));
    }

    #[test]
    fn tasks_that_are_set_aside_make_room_and_are_aborted_like_others() {
        let set = TaskSet::default();
        assert_eq!(
            (0..5000).filter_map(|_| set.set_aside(1)).count(),
            ASIDE_MAX
        );
        let add = |tag| set.add(0, tag, TaskAttribute::Simple);
        let mut tasks: Vec<_> = (0..5000).filter_map(add).collect();
        assert_eq!(tasks.len(), TASKS_MAX + ASIDE_MAX);
        assert_eq!(set.abort(AbortedBy::Other, |_, tag| tag >= 1000), 280);
        assert_eq!(set.aborted(&tasks[1000]), Some(AbortedBy::Other));
        set.end(&mut tasks[1000]);
        set.end_aside(1);
        assert!(
            !set.contains(0, 1000)
                && set.contains(0, 1001)
                && set.set_aside(2) == Some(ASIDE_MAX + 1)
        );
        assert_eq!(add(9999), Some(TaskSlot(1000)));
    }

    #[test]
    fn a_task_that_is_held_back_can_be_passed() {
        block_on(async {
            let (set, now) = (TaskSet::default(), Instant::now());
            let task = add(&set, 0, 1);
            set.begin(&task, now);
            let mut passing = pin!(set.none_begun(0, false));
            assert!(poll_once(&mut passing).await.is_none());
            set.set_held(&task, true, now);
            assert!(poll_once(&mut passing).await.is_some());
            assert!(poll_once(set.none_begun(0, true)).await.is_none());
        });
    }

    #[test]
    fn abort_marks_only_what_is_selected_and_the_first_wins() {
        let set = TaskSet::default();
        let (one, two) = (add(&set, 1, 7), add(&set, 2, 7));
        assert_eq!(set.abort(AbortedBy::Other, |lun, _| lun == 1), 1);
        assert_eq!(set.abort(AbortedBy::Own, |lun, _| lun == 1), 0);
        assert_eq!(set.aborted(&one), Some(AbortedBy::Other));
        assert_eq!(set.aborted(&two), None);
    }

    #[test]
    fn a_task_ages_from_when_its_data_has_arrived_until_it_ends() {
        let (set, start) = (TaskSet::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let ages = |seconds| {
            let ages = set.ages(at(seconds));
            ages.map(|(lun, age)| (lun, age.as_secs()))
                .collect::<Vec<_>>()
        };
        let (mut first, second) = (add(&set, 3, 1), add(&set, 4, 2));
        assert_eq!(ages(100), []);
        set.begin(&first, at(100));
        set.begin(&second, at(110));
        assert_eq!(ages(130), [(3, 30), (4, 20)]);
        set.end(&mut first);
        let _waits_for_its_data = add(&set, 5, 3);
        assert_eq!(ages(140), [(4, 30)]);
    }

    #[test]
    fn a_reused_slot_is_not_aborted() {
        let set = TaskSet::default();
        let mut task = add(&set, 1, 7);
        set.abort(AbortedBy::Own, |_, _| true);
        set.end(&mut task);
        assert_eq!(set.aborted(&add(&set, 1, 8)), None);
    }

    #[test]
    fn ordered_waits_for_older_and_holds_younger() {
        block_on(async {
            let set = TaskSet::default();
            let mut old = add(&set, 0, 1);
            let mut ordered = set.add(0, 2, TaskAttribute::Ordered).unwrap();
            let young = add(&set, 0, 3);
            let head = set.add(0, 4, TaskAttribute::HeadOfQueue).unwrap();
            let elsewhere = add(&set, 5, 5);
            set.turn(&old).await;
            set.turn(&head).await;
            set.turn(&elsewhere).await;
            assert!(poll_once(set.turn(&young)).await.is_none());
            assert!(poll_once(set.turn(&ordered)).await.is_none());
            set.end(&mut old);
            set.turn(&ordered).await;
            assert!(poll_once(set.turn(&young)).await.is_none());
            set.end(&mut ordered);
            set.turn(&young).await;
        });
    }

    #[test]
    fn an_aborted_task_stops_waiting_for_its_turn() {
        block_on(async {
            let set = TaskSet::default();
            let _old = add(&set, 0, 1);
            let ordered = set.add(0, 2, TaskAttribute::Ordered).unwrap();
            let mut turn = pin!(set.turn(&ordered));
            assert!(poll_once(&mut turn).await.is_none());
            set.abort(AbortedBy::Own, |_, tag| tag == 2);
            assert!(poll_once(&mut turn).await.is_some());
        });
    }

    #[test]
    fn gone_waits_for_those_present_at_the_call() {
        block_on(async {
            let set = TaskSet::default();
            let mut present = add(&set, 0, 1);
            let mut gone = pin!(set.gone(|lun, _| lun == 0));
            assert!(poll_once(&mut gone).await.is_none());
            let _later = add(&set, 0, 2);
            set.end(&mut present);
            assert!(poll_once(&mut gone).await.is_some());
        });
    }
}
