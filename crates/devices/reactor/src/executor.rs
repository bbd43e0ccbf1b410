//! The executor of one reactor: its tasks, its ready queue, and the loop that drives them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use futures_lite::future::CatchUnwind;
use pin_project_lite::pin_project;
use slab::Slab;

use crate::backend::{Backend, WakeFd};
use crate::config::BackendKind;
use crate::join::{self, JoinError, JoinHandle};
use crate::pool::{self, Pool};
use crate::spin::{Look, Spin};
use crate::this_thread;
use crate::timers::Timers;

/// Tasks polled between two looks at the kernel.
const POLLS_PER_TURN: usize = 128;
/// A turn also ends after this time. Otherwise operations would time out although the kernel has completed them.
const LONGEST_TURN: Duration = Duration::from_millis(10);

/// The only operation at a device is looked for so many times as long as other work: flash takes longer than a client, and
/// nothing goes on until it has answered. With more of them the devices have work while the reactor wakes up.
const DEVICE_SPIN_TIMES: u32 = 3;

/// For so long at a time it is looked for without a system call, during which its answer would not be noticed.
const DEVICE_WATCH: Duration = Duration::from_micros(8);

type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Makes a task on the reactor that it is sent to.
pub(crate) type Seed = Box<dyn FnOnce() -> (LocalFuture, Arc<Task>) + Send>;

/// What other threads send to a reactor.
enum Message {
    Wake(Arc<Task>),
    Spawn(Seed),
}

/// The part of a reactor that other threads see.
pub(crate) struct Shared {
    pub(crate) id: usize,
    pub(crate) backend: BackendKind,
    inbox: Mutex<Vec<Message>>,
    /// Set while the inbox has something, so that looking is one load.
    has_mail: AtomicBool,
    /// The reactor sleeps in the kernel, or is about to: mail must be announced through the eventfd.
    sleeping: AtomicBool,
    stopping: AtomicBool,
    closed: AtomicBool,
    /// TCP streams that live here: what connections are spread by.
    pub(crate) streams: AtomicUsize,
    wake_fd: WakeFd,
}

impl Shared {
    fn send(&self, message: Message) {
        {
            let mut inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner);
            if self.closed.load(Ordering::SeqCst) {
                drop(inbox);
                // The message is dropped here, outside the lock; a seed tells its handle.
                drop(message);
                return;
            }
            inbox.push(message);
            self.has_mail.store(true, Ordering::SeqCst);
        }
        self.rouse();
    }

    fn rouse(&self) {
        if self.sleeping.swap(false, Ordering::SeqCst) {
            self.wake_fd.signal();
        }
    }

    pub(crate) fn spawn(&self, seed: Seed) {
        self.send(Message::Spawn(seed));
    }

    /// Asks the reactor to drop its tasks and return.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.rouse();
    }
}

/// A task's identity; its waker.
pub(crate) struct Task {
    reactor: Arc<Shared>,
    key: AtomicUsize,
    queued: AtomicBool,
    aborted: AtomicBool,
}

impl Task {
    fn new(reactor: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            reactor,
            key: AtomicUsize::new(usize::MAX),
            queued: AtomicBool::new(false),
            aborted: AtomicBool::new(false),
        })
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        match Core::current() {
            Some(core) if Arc::ptr_eq(&core.shared, &self.reactor) => {
                core.ready.borrow_mut().push_back(self);
            }
            _ => self.reactor.clone().send(Message::Wake(self)),
        }
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.load(Ordering::Acquire) {
            self.clone().wake();
        }
    }
}

struct Entry {
    task: Arc<Task>,
    /// `None` while it is being polled. The waker is made once, so that polling costs no reference count.
    future: Option<(LocalFuture, Waker)>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// A reactor, as its own thread sees it.
pub(crate) struct Core {
    pub(crate) shared: Arc<Shared>,
    tasks: RefCell<Slab<Entry>>,
    ready: RefCell<VecDeque<Arc<Task>>>,
    /// Empty: room for what is taken out of the inbox.
    mail: RefCell<Vec<Message>>,
    timers: Timers,
    backend: Backend,
    pool: Pool,
    closing: Cell<bool>,
    spin: Spin,
    /// Apart, since such waits take turns with those for the client, and neither tells how long the other takes.
    device_spin: Spin,
}

/// Takes the thread out of reactor mode, also on unwinding.
struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        let core = CURRENT.with(|current| current.borrow_mut().take());
        this_thread::set_reactor(false);
        drop(core);
    }
}

impl Core {
    pub(crate) fn new(id: usize, backend: Backend, pool: Pool, spin: Duration) -> Rc<Self> {
        let shared = Arc::new(Shared {
            id,
            backend: backend.kind(),
            inbox: Mutex::new(Vec::new()),
            has_mail: AtomicBool::new(false),
            sleeping: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            streams: AtomicUsize::new(0),
            wake_fd: backend.wake_fd(),
        });
        Rc::new(Self {
            shared,
            tasks: RefCell::new(Slab::new()),
            ready: RefCell::new(VecDeque::new()),
            mail: RefCell::default(),
            timers: Timers::default(),
            backend,
            pool,
            closing: Cell::new(false),
            spin: Spin::new(spin),
            device_spin: Spin::new(spin * DEVICE_SPIN_TIMES),
        })
    }

    /// The reactor of this thread.
    #[inline]
    pub(crate) fn current() -> Option<Rc<Self>> {
        CURRENT.try_with(|current| current.borrow().clone()).ok()?
    }

    #[inline]
    pub(crate) fn expect() -> Rc<Self> {
        match Self::current() {
            Some(core) => core,
            None => panic!("called outside a reactor: use Handle::spawn or block_on"),
        }
    }

    pub(crate) fn timers(&self) -> &Timers {
        &self.timers
    }

    pub(crate) fn backend(&self) -> &Backend {
        &self.backend
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    fn insert(&self, future: LocalFuture, task: Arc<Task>) {
        if let Some(task) = self.place(future, task) {
            task.wake();
        }
    }

    /// Gives the task its place; `None` when the reactor is closing.
    fn place(&self, future: LocalFuture, task: Arc<Task>) -> Option<Arc<Task>> {
        if self.closing.get() {
            return None;
        }
        let waker = Waker::from(task.clone());
        let key = self.tasks.borrow_mut().insert(Entry {
            task: task.clone(),
            future: Some((future, waker)),
        });
        task.key.store(key, Ordering::Relaxed);
        Some(task)
    }

    /// Runs until `done` says so or the reactor is told to stop; then drops all tasks and waits for the kernel to
    /// give back every buffer.
    pub(crate) fn run(self: &Rc<Self>, mut done: impl FnMut() -> bool) {
        CURRENT.with(|current| {
            let mut current = current.borrow_mut();
            assert!(current.is_none(), "a reactor already runs on this thread");
            *current = Some(self.clone());
        });
        this_thread::set_reactor(true);
        let _entered = Entered;
        while !done() && !self.shared.stopping.load(Ordering::SeqCst) {
            self.run_ready();
            self.sleep_unless(&mut done);
        }
        self.close();
    }

    /// Mail, ready tasks, timers.
    fn run_ready(&self) {
        self.read_mail();
        let mut first_poll = None;
        for _ in 0..POLLS_PER_TURN {
            let next = self.ready.borrow_mut().pop_front();
            let Some(task) = next else { break };
            let begun = *first_poll.get_or_insert_with(Instant::now);
            self.poll_task(&task);
            if self.ready.borrow().is_empty() || begun.elapsed() >= LONGEST_TURN {
                break;
            }
        }
        self.timers.fire();
    }

    /// Gives the kernel its work, and waits for it to have some for us.
    fn sleep_unless(&self, done: &mut impl FnMut() -> bool) {
        let parked = if done() || self.has_work() {
            self.backend.park(Some(Duration::ZERO))
        } else {
            self.look_then_sleep()
        };
        if let Err(error) = parked {
            // Every error that has a remedy is handled in the backend.
            tracing::error!(%error, reactor = self.shared.id, "the kernel refuses to wait");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Looks for work for a moment before it sleeps. Other threads need not rouse it meanwhile.
    fn look_then_sleep(&self) -> io::Result<()> {
        let start = Instant::now();
        let mut parked;
        let spin = match self.backend.ring() {
            Some(ring) if ring.at_devices() == 1 => &self.device_spin,
            _ => &self.spin,
        };
        if let Some(moment) = spin.moment() {
            let wait = self.timers.until_next();
            let limit = wait.map_or(moment, |wait| wait.min(moment));
            let look = spin.begin_look();
            parked = self.backend.park(Some(Duration::ZERO));
            while parked.is_ok() && !self.has_work() {
                let looked = start.elapsed();
                if looked >= limit {
                    parked = self.sleep();
                    // Else a timer has ended the look.
                    if limit == moment {
                        spin.slept_after_look(start.elapsed() - looked);
                    }
                    break;
                }
                if self.device_answers_soon() || self.backend.has_events() {
                    parked = self.backend.park(Some(Duration::ZERO));
                } else if look == Look::Yielding {
                    std::thread::yield_now();
                }
            }
        } else {
            parked = self.sleep();
        }
        spin.waited(start.elapsed());
        parked
    }

    /// Watches the ring for a short while, if one operation is at a device. True when there is something in it.
    fn device_answers_soon(&self) -> bool {
        let Some(ring) = self.backend.ring().filter(|ring| ring.at_devices() == 1) else {
            return false;
        };
        let start = Instant::now();
        while !ring.has_completions() {
            if start.elapsed() >= DEVICE_WATCH {
                return false;
            }
            std::hint::spin_loop();
        }
        true
    }

    /// Sleeps in the kernel, unless there is mail; announces it to other threads before it looks.
    fn sleep(&self) -> io::Result<()> {
        self.shared.sleeping.store(true, Ordering::SeqCst);
        let called = self.shared.has_mail.load(Ordering::SeqCst)
            || self.shared.stopping.load(Ordering::SeqCst);
        let wait = if called {
            Some(Duration::ZERO)
        } else {
            self.timers.until_next()
        };
        let parked = self.backend.park(wait);
        self.shared.sleeping.store(false, Ordering::SeqCst);
        parked
    }

    fn has_work(&self) -> bool {
        !self.ready.borrow().is_empty()
            || self.shared.has_mail.load(Ordering::SeqCst)
            || self.shared.stopping.load(Ordering::SeqCst)
    }

    fn read_mail(&self) {
        if !self.shared.has_mail.load(Ordering::SeqCst) {
            return;
        }
        // Taken out, so that a task may come back here; both lists keep their room.
        let mut mail = self.mail.take();
        {
            let mut inbox = self
                .shared
                .inbox
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            self.shared.has_mail.store(false, Ordering::SeqCst);
            std::mem::swap(&mut *inbox, &mut mail);
        }
        for message in mail.drain(..) {
            match message {
                Message::Wake(task) => self.ready.borrow_mut().push_back(task),
                Message::Spawn(seed) => {
                    let (future, task) = seed();
                    self.insert(future, task);
                }
            }
        }
        self.mail.replace(mail);
    }

    fn poll_task(&self, task: &Arc<Task>) {
        task.queued.store(false, Ordering::Release);
        let key = task.key.load(Ordering::Relaxed);
        let (mut future, waker) = {
            let mut tasks = self.tasks.borrow_mut();
            let Some(entry) = tasks
                .get_mut(key)
                .filter(|entry| Arc::ptr_eq(&entry.task, task))
            else {
                return; // finished before this wake came
            };
            let Some(taken) = entry.future.take() else {
                return; // cannot be: a task does not poll itself
            };
            taken
        };
        let aborted = task.aborted.load(Ordering::Acquire);
        if !aborted
            && future
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_pending()
        {
            let mut tasks = self.tasks.borrow_mut();
            if let Some(entry) = tasks
                .get_mut(key)
                .filter(|entry| Arc::ptr_eq(&entry.task, task))
            {
                entry.future = Some((future, waker));
            }
            return;
        }
        let entry = self.tasks.borrow_mut().try_remove(key);
        drop(entry);
        drop(future);
    }

    fn close(&self) {
        self.closing.set(true);
        {
            let inbox = self
                .shared
                .inbox
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            self.shared.closed.store(true, Ordering::SeqCst);
            drop(inbox);
        }
        let mail = std::mem::take(
            &mut *self
                .shared
                .inbox
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
        drop(mail);
        loop {
            // One at a time and outside the borrow: a destructor may wake or spawn.
            let entry = {
                let mut tasks = self.tasks.borrow_mut();
                let Some(key) = tasks.iter().next().map(|(key, _)| key) else {
                    break;
                };
                tasks.remove(key)
            };
            drop(entry);
        }
        self.ready.borrow_mut().clear();
        self.backend.drain();
    }
}

/// The future that reports to a join handle, and the handle.
fn joined<F>(future: F, task: &Arc<Task>) -> (LocalFuture, JoinHandle<F::Output>)
where
    F: Future + 'static,
{
    let (completer, handle) = join::pair();
    let handle = handle.with_abort(aborter(task));
    (report(future, |result| completer.finish(result)), handle)
}

/// The future of a task, which tells `end` how it ended.
fn report<F: Future + 'static>(
    future: F,
    end: impl FnOnce(Result<F::Output, JoinError>) + 'static,
) -> LocalFuture {
    Box::pin(Reported {
        future: AssertUnwindSafe(future).catch_unwind(),
        end: Some(end),
    })
}

pin_project! {
    /// See [`report`]. (Not an async block, which would have room for the future twice.)
    struct Reported<F, E> {
        #[pin]
        future: CatchUnwind<AssertUnwindSafe<F>>,
        end: Option<E>,
    }
}

impl<F: Future, E: FnOnce(Result<F::Output, JoinError>)> Future for Reported<F, E> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        let result = ready!(this.future.poll(context)).map_err(failed);
        if let Some(end) = this.end.take() {
            end(result);
        }
        Poll::Ready(())
    }
}

/// Logs the panic of a task. This is not a part of [`Reported`], which is compiled for each kind of task.
#[cold]
fn failed(panic: Box<dyn std::any::Any + Send>) -> JoinError {
    let error = pool::panicked(&*panic);
    tracing::error!(%error, "a task failed");
    error
}

fn aborter(task: &Arc<Task>) -> join::Abort {
    let task = task.clone();
    Arc::new(move || {
        task.aborted.store(true, Ordering::Release);
        task.wake_by_ref();
    })
}

/// A seed that makes a task of `make()` on `reactor`, and its handle.
pub(crate) fn seed<M, F>(reactor: &Arc<Shared>, make: M) -> (Seed, JoinHandle<F::Output>)
where
    M: FnOnce() -> F + Send + 'static,
    F: Future + 'static,
    F::Output: Send + 'static,
{
    let task = Task::new(reactor.clone());
    let (completer, handle) = join::pair();
    let handle = handle.with_abort(aborter(&task));
    let seed: Seed = Box::new(move || {
        let future = async move { make().await };
        (report(future, |result| completer.finish(result)), task)
    });
    (seed, handle)
}

/// Starts a task on the reactor of this thread.
///
/// # Panics
/// When called outside a reactor.
pub fn spawn_local<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + 'static,
{
    let core = Core::expect();
    let task = Task::new(core.shared.clone());
    let (future, handle) = joined(future, &task);
    core.insert(future, task);
    handle
}

/// Starts a task on the reactor of this thread whose end nobody waits for.
///
/// # Panics
/// When called outside a reactor.
pub fn spawn_detached(future: impl Future<Output = ()> + 'static) {
    let core = Core::expect();
    core.insert(report(future, drop), Task::new(core.shared.clone()));
}

/// As [`spawn_detached`], but the task begins at once: when this returns it has ended or waits for something.
///
/// # Panics
/// When called outside a reactor.
pub fn begin_detached(future: impl Future<Output = ()> + 'static) {
    let core = Core::expect();
    if let Some(task) = core.place(report(future, drop), Task::new(core.shared.clone())) {
        core.poll_task(&task);
    }
}

/// Runs `work`, which may block, on a thread of the runtime's pool, and gives its result. Dropping the handle
/// does not stop it.
///
/// # Panics
/// When called outside a reactor.
pub fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Core::expect().pool().run(work)
}

/// Lets the other ready tasks of this reactor run first.
pub async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
