//! A simulated process: its descriptors, its output and its end.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

use async_task::Task;

use crate::computer::Computer;
use crate::descriptor::Descriptor;
use crate::executor::{Notify, new_id, note};

/// How a process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// It has exited with this code.
    Code(i32),
    /// By SIGKILL, by a power cut, or by a SIGTERM that it did not handle.
    Killed,
    /// By this signal, which it has caused itself.
    Crashed(i32),
}

/// A thread that waits for a futex.
#[derive(Default)]
pub struct FutexWaiter {
    pub is_woken: Cell<bool>,
    pub woken: Notify,
}

/// The state that changes while a process runs.
#[derive(Default)]
pub struct Resources {
    pub threads: RefCell<Vec<Task<()>>>,
    pub descriptors: RefCell<BTreeMap<i32, Rc<Descriptor>>>,
    pub futex_waiters: RefCell<Vec<(u64, Weak<FutexWaiter>)>>,
    pub restarts: Cell<u32>,
    pub is_paused: Cell<bool>,
    pub has_signal: Cell<bool>,
    pub changed: Notify,
    pub stdout: RefCell<Vec<u8>>,
    stderr: RefCell<Vec<u8>>,
    logged_bytes: Cell<usize>,
    exit: Cell<Option<Exit>>,
}

/// A process on a simulated host. It stays the same when the program replaces itself.
#[derive(Clone)]
pub struct Process {
    pub(crate) id: u64,
    pub(crate) program: PathBuf,
    pub(crate) computer: Rc<Computer>,
    pub(crate) has: Rc<Resources>,
}

impl Process {
    pub(crate) fn new(computer: &Rc<Computer>, program: &Path) -> Self {
        Self {
            id: 100 + new_id() % 4_000_000,
            program: program.into(),
            computer: Rc::clone(computer),
            has: Rc::default(),
        }
    }

    /// Ends all threads, and closes all descriptors.
    pub(crate) fn release(&self) {
        self.has.threads.take();
        self.has.descriptors.take();
    }

    pub(crate) fn end(&self, exit: Exit) {
        self.has.exit.update(|first| first.or(Some(exit)));
        self.release();
        self.has.changed.notify();
    }

    pub(crate) fn descriptor(&self, number: u64) -> Result<Rc<Descriptor>, i32> {
        self.has
            .descriptors
            .borrow()
            .get(&(number as i32))
            .cloned()
            .ok_or(libc::EBADF)
    }

    /// Gives a descriptor the lowest free number.
    pub(crate) fn install(&self, descriptor: Rc<Descriptor>) -> u64 {
        let mut all = self.has.descriptors.borrow_mut();
        let number = all
            .keys()
            .zip(0..)
            .take_while(|(used, number)| *used == number)
            .count();
        all.insert(number as i32, descriptor);
        number as u64
    }

    pub(crate) fn wake_futex(&self, address: u64, most: u64) -> u64 {
        let mut count = 0;
        self.has
            .futex_waiters
            .borrow_mut()
            .retain(|(at, waiter)| match waiter.upgrade() {
                Some(waiter) if *at == address && count < most => {
                    waiter.is_woken.set(true);
                    waiter.woken.notify();
                    count += 1;
                    false
                }
                waiter => waiter.is_some(),
            });
        count
    }

    pub(crate) fn write_stderr(&self, data: &[u8]) {
        let mut stderr = self.has.stderr.borrow_mut();
        stderr.extend(data);
        let lines = stderr[self.has.logged_bytes.get()..].split_inclusive(|byte| *byte == b'\n');
        for line in lines.filter_map(|line| line.strip_suffix(b"\n")) {
            note(format_args!(
                "[{}] {}",
                self.computer.name,
                String::from_utf8_lossy(line)
            ));
            self.has.logged_bytes.update(|bytes| bytes + line.len() + 1);
        }
    }

    /// Waits for its end.
    pub async fn wait(&self) -> Exit {
        self.has.changed.until(|| self.exit()).await
    }

    /// `None` while it runs.
    pub fn exit(&self) -> Option<Exit> {
        self.has.exit.get()
    }

    /// Its standard output so far.
    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&self.has.stdout.borrow()).into_owned()
    }

    /// Its standard error so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.has.stderr.borrow()).into_owned()
    }

    /// How often the program has replaced itself.
    pub fn restarts(&self) -> u32 {
        self.has.restarts.get()
    }

    /// Sends SIGTERM. The next thread that runs gets it.
    pub fn terminate(&self) {
        self.has.has_signal.set(true);
        // A futex may wake a thread without a cause.
        let waiters = self.has.futex_waiters.borrow().clone();
        if let Some((address, _)) = waiters.iter().find(|it| it.1.strong_count() > 0) {
            self.wake_futex(*address, 1);
        }
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        self.end(Exit::Killed);
    }

    /// Sends SIGSTOP. The host's kernel goes on.
    pub fn pause(&self) {
        self.has.is_paused.set(true);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.has.is_paused.set(false);
        self.has.changed.notify();
    }
}
