//! Replaces the real time in a simulation, so that a seed always has the same history.
//!
//! The product gets its time from a simulated clock. But the mutex of `async-lock` reads the real one: it becomes fair once a
//! task has waited for 0.5 ms. The order of tasks would then depend on the speed of the computer. So a program that links this
//! crate has a `clock_gettime` of its own, which the linker prefers to that of the C library. While a `SimWorld` runs, it shows
//! that world's time. A test program links it with `use repeatable_clock as _;`.
//!
//! A `SimWorld` panics without this crate, and the daemon never links it. Under `block::simulation::block_on` the clock stands
//! still.
//!
//! All other chance comes from the seed of the `SimWorld`: latencies, the order of tasks, what a crash leaves, and new UUIDs.
//! Outside of `SimWorld::run`, UUIDs come from a fixed sequence of the thread that made the world. Each simulation has a test
//! that runs one seed twice. It compares the time, the place and the written data of every disk operation, or every event of a
//! fence domain.

use block::simulation::thread_time;

/// # Safety
/// `time` must be valid for a write, as for the function of the C library.
#[expect(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let Some(now) = thread_time().filter(|_| id == libc::CLOCK_MONOTONIC) else {
        // SAFETY: the system call takes the arguments of this function, and writes only to `time`.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, id, time) } as libc::c_int;
    };
    let (tv_sec, tv_nsec) = (now.as_secs() as libc::time_t, now.subsec_nanos().into());
    // SAFETY: the caller guarantees it.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use block::simulation::{SimWorld, block_on};

    fn measure_a_sleep() -> Duration {
        let start = Instant::now();
        std::thread::sleep(Duration::from_millis(5));
        start.elapsed()
    }

    #[test]
    fn only_simulated_time_passes_while_a_world_runs() {
        let (world, minute) = (SimWorld::default(), Duration::from_secs(60));
        world.run(async {
            let start = Instant::now();
            world.clock().sleep(minute).await;
            let nested = SimWorld::default().run(async { measure_a_sleep() });
            assert_eq!((start.elapsed(), nested), (minute, Duration::ZERO));
        });
        assert_eq!(block_on(async { measure_a_sleep() }), Duration::ZERO);
        assert!(measure_a_sleep() >= Duration::from_millis(5));
    }
}
