//! Opening the volumes of a pool while it is served.
//!
//! [`Pool::open_lazily`] only lists the volumes. [`open_volumes`] then opens them, first those that [somebody asks
//! for](volume::opening). A volume is served when it is read, its missing copies are detached, and all that it needs is open: its
//! stores, its slabs, and the volume that it is cloned from.
//!
//! **Until all volumes are open, only guests, grants and fences are served.** The keeper does what guests wait for, on the
//! volumes that are open. Other work judges the pool as a whole, and would take an unopened volume for a failed one. So it waits
//! for [`ended`], and so do returning devices and most commands.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use block::BlockDevice;
use event_listener::{Event, listener};
use futures_lite::future::or;
use job_engine::Tasks;
use pool_config::VolumeKey;
use volume::Volume;
use volume::opening::Wanted;

use super::keeper::{self, DeviceView};
use super::open::read_volume;
use super::{Pool, thin};

/// How many volumes are read at once that nobody waits for. A guest's request queues behind theirs on a hard disk.
const UNASKED_AT_ONCE: usize = 2;
/// The most volumes that are read at once.
const MOST_AT_ONCE: usize = 64;
/// If no volume has been read for this long, a disk hangs or is far away. More volumes are then read at once.
const STALLED: Duration = Duration::from_millis(500);

/// The state of this module.
#[derive(Default)]
pub(super) struct Opening {
    pub(super) wanted: Arc<Wanted>,
    is_under_way: AtomicBool,
    ended: Event,
}

impl Opening {
    /// Notes that the pool lists unopened volumes.
    pub(super) fn begin(&self) {
        self.is_under_way.store(true, SeqCst);
    }
}

/// Whether some volumes are not open yet.
pub fn is_under_way<D: BlockDevice>(pool: &Pool<D>) -> bool {
    pool.opening.is_under_way.load(SeqCst)
}

/// Waits until all volumes are open or have a fault.
pub async fn ended<D: BlockDevice>(pool: &Pool<D>) {
    while is_under_way(pool) {
        listener!(pool.opening.ended => ended);
        if is_under_way(pool) {
            ended.await;
        }
    }
}

/// What must be open before a volume is served.
fn needs<D: BlockDevice>(pool: &Pool<D>, volume: &Volume<D>) -> Vec<Arc<Volume<D>>> {
    if volume.is_store() {
        return Vec::new();
    }
    let record = volume.record();
    let source = record
        .origin
        .as_ref()
        .and_then(|it| pool.volume_with(it.source?.volume));
    let mut all = pool.stores_of(volume);
    all.extend(thin::slabs_read_by(pool, &record));
    all.extend(source.filter(|it| it.key() != volume.key()));
    all.retain(|it| it.is_unopened());
    all
}

/// What the tasks of [`open_volumes`] share.
struct Opener<'a, D> {
    pool: &'a Pool<D>,
    /// No device returns before the opening has ended, so the handles stay valid.
    view: DeviceView<D>,
    /// How many volumes are being read.
    reading: Cell<usize>,
    was_read: Event,
}

impl<D: BlockDevice> Opener<'_, D> {
    async fn open(&self, volume: Arc<Volume<D>>, needs: Vec<Arc<Volume<D>>>) {
        let pool = self.pool;
        read_volume(pool, &self.view.devices, &volume, pool.restart()).await;
        self.reading.set(self.reading.get() - 1);
        self.was_read.notify(1);
        keeper::detach_missing_of(pool, &volume, &self.view, pool.life.was_left()).await;
        for needed in needs {
            needed.opening_ended().await;
        }
        volume.end_opening();
        if volume.key().is_slab() {
            thin::slab_has_changed(pool, volume.lun());
        }
        pool.keeper.wake();
    }
}

/// Opens the unopened volumes. It is a part of the keeper. The pool must not be closed before it has returned.
pub async fn open_volumes<D: BlockDevice>(pool: &Pool<D>) {
    if !is_under_way(pool) {
        return;
    }
    let opener = Opener {
        pool,
        view: pool.device_view().await,
        reading: Cell::new(0),
        was_read: Event::new(),
    };
    let mut unasked = pool.volumes_and_stores();
    // They are taken from the end. Slabs come first, because their tables have to be read too.
    unasked.sort_by_key(|it| {
        (
            it.key().is_slab(),
            std::cmp::Reverse(it.lun()),
            !it.is_store(),
        )
    });
    let (mut tasks, mut started) = (Tasks::<VolumeKey>::default(), BTreeSet::new());
    let (mut needed, mut unasked_at_once) = (Vec::new(), UNASKED_AT_ONCE);
    while !unasked.is_empty() || !needed.is_empty() || tasks.count(|_| true) > 0 {
        let news = or(pool.opening.wanted.listen(), opener.was_read.listen());
        while opener.reading.get() < MOST_AT_ONCE {
            let asked = || {
                std::iter::from_fn(|| pool.opening.wanted.take())
                    .find_map(|it| pool.volume_by_key(it))
            };
            let next = needed.pop().or_else(asked);
            let Some(volume) =
                next.or_else(|| unasked.pop_if(|_| opener.reading.get() < unasked_at_once))
            else {
                break;
            };
            if started.insert(volume.key()) {
                let needs = needs(pool, &volume);
                needed.extend(
                    needs
                        .iter()
                        .filter(|it| !started.contains(&it.key()))
                        .cloned(),
                );
                opener.reading.set(opener.reading.get() + 1);
                tasks.start(volume.key(), opener.open(volume, needs));
            }
        }
        if pool.clock.at_most(STALLED, tasks.run(news)).await.is_none() {
            unasked_at_once = MOST_AT_ONCE.min(2 * unasked_at_once);
        }
    }
    let inner = pool.inner.lock().await;
    // What was derived from the table until now has not seen all volumes.
    pool.update_volumes(|_| {});
    pool.keeper.change_marks().add(started);
    pool.opening.is_under_way.store(false, SeqCst);
    drop(inner);
    pool.opening.ended.notify(usize::MAX);
    pool.keeper.wake();
    thin::ask_for_survey(pool);
}
