//! The task of a thread. It runs the thread from one system call to the next, and starts and ends threads and programs.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::calls::Caller;
use crate::descriptor::{Descriptor, Kind};
use crate::executor::{new_id, random, random_micros, record_call, sleep, spawn};
use crate::process::{Exit, Process};
use crate::tracee::Tracee;

pub const DEFAULT_DELAY: Duration = Duration::from_millis(2);

thread_local! {
    static LONGEST_DELAY: Cell<Duration> = const { Cell::new(DEFAULT_DELAY) };
}

/// Now and then a thread is held up after a call, as on a busy computer. This sets the longest such delay.
pub fn set_thread_delays(longest: Duration) {
    LONGEST_DELAY.set(longest);
}

/// Starts the program of `process`, in place of what ran there before.
pub fn execute(process: &Process, arguments: &[String], environment: &[(String, String)]) {
    process.release();
    for kind in [Kind::Null, Kind::Stdout, Kind::Stderr] {
        process.install(Descriptor::new(kind, libc::O_RDWR));
    }
    let tracee = Rc::new(Tracee::start(&process.program, arguments, environment));
    let real_id = tracee.main_thread;
    start(
        Caller {
            process: process.clone(),
            tracee,
            thread: process.id,
        },
        real_id,
        0,
    );
}

/// `joined` is the futex on which other threads wait for the end of this one.
fn start(caller: Caller, real_id: i32, joined: u64) {
    let resources = Rc::clone(&caller.process.has);
    let mut threads = resources.threads.borrow_mut();
    threads.retain(|it| !it.is_finished());
    threads.push(spawn(run(caller, real_id, joined)));
}

async fn run(caller: Caller, real_id: i32, joined: u64) {
    let Caller {
        process, tracee, ..
    } = &caller;
    sleep(random_micros(10..200)).await;
    loop {
        take_turn().await;
        process
            .has
            .changed
            .until(|| (!process.has.is_paused.get()).then_some(()))
            .await;
        if process.has.has_signal.take() {
            tracee.terminate(real_id);
        }
        tracee.set_clocks([process.computer.uptime(), process.computer.wall_clock()]);
        let call = match tracee.resume(real_id) {
            Ok(call) => call,
            Err(libc::SIGTERM) => return process.kill(),
            Err(signal) => return process.end(Exit::Crashed(signal)),
        };
        let [first, second, third, fourth, ..] = call.arguments;
        match call.number {
            libc::SYS_clone if first as i32 & libc::CLONE_THREAD != 0 => {
                let new = Caller {
                    thread: new_id(),
                    ..caller.clone()
                };
                start(new, tracee.start_thread(call), fourth);
            }
            libc::SYS_exit => {
                tracee.end_thread(call);
                process.wake_futex(joined, u64::MAX);
                return;
            }
            // The real kernel gets the name, so that a profile shows it.
            libc::SYS_prctl if first as i32 == libc::PR_SET_NAME => {}
            libc::SYS_exit_group => return process.end(Exit::Code(first as i32)),
            libc::SYS_tgkill => return process.end(Exit::Crashed(third as i32)),
            libc::SYS_execve => {
                let environment = texts(tracee, third);
                let pairs = environment.iter().filter_map(|it| it.split_once('='));
                let environment: Vec<_> = pairs
                    .map(|(name, value)| (name.into(), value.into()))
                    .collect();
                process.has.restarts.update(|count| count + 1);
                return execute(process, &texts(tracee, second)[1..], &environment);
            }
            number => {
                let result = caller.answer(number, call.arguments).await;
                let result = result.map_or_else(|error| -i64::from(error), |value| value as i64);
                record_call(caller.thread, number, result);
                call.answer(result);
            }
        }
    }
}

/// Lets other threads run first at times. The short waits also let time pass for a thread that never blocks.
async fn take_turn() {
    match random(|it| it.below(256)) {
        0 => sleep(random_micros(0..LONGEST_DELAY.get().as_micros() as u64 + 1)).await,
        1..8 => sleep(random_micros(1..100)).await,
        8..64 => futures_lite::future::yield_now().await,
        _ => {}
    }
}

/// Reads a list of C strings.
fn texts(tracee: &Tracee, list: u64) -> Vec<String> {
    let addresses = (list..).step_by(8).map(|at| tracee.get::<u64>(at));
    addresses
        .take_while(|it| *it != 0)
        .map(|it| tracee.text(it))
        .collect()
}
