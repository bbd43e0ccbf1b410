//! The kind of damage as a parameter of single tests.
//!
//! A test's helpers damage a sector with [`kind`], which is rot. [`also_unreadable!`](crate::also_unreadable) repeats the test
//! with sectors that cannot be read.

use std::cell::Cell;

pub use block::simulation::Damage;
use block::simulation::SimWorld;

thread_local! {
    static KIND: Cell<Damage> = const { Cell::new(Damage::Rot) };
    static WAS_ASKED: Cell<bool> = const { Cell::new(false) };
}

/// The kind of damage of the test on this thread.
pub fn kind() -> Damage {
    WAS_ASKED.set(true);
    KIND.get()
}

/// Whether the damage of the test on this thread is silent.
pub fn is_rot() -> bool {
    KIND.get() == Damage::Rot
}

/// Replaces a part of a disk by `noise`. If the test has unreadable sectors, each 4 KiB of that part also get one.
pub fn destroy(world: &SimWorld, disk: usize, offset_bytes: u64, noise: &[u8]) {
    world.overwrite(disk, offset_bytes, noise);
    if let unreadable @ Damage::Unreadable(_) = kind() {
        for at in (offset_bytes..offset_bytes + noise.len() as u64).step_by(4096) {
            world.damage(disk, at, unreadable);
        }
    }
}

/// Runs a test with another [`kind`].
///
/// # Panics
/// If the test never asks for the kind, and so has only run again.
pub fn run_with(kind: Damage, test: fn()) {
    let before = KIND.replace(kind);
    WAS_ASKED.set(false);
    test();
    assert!(WAS_ASKED.get(), "the test has damaged nothing");
    KIND.set(before);
}

/// Repeats tests of this module with sectors that are unreadable at once, and after 7 s.
///
/// A prefix chooses one delay: `at_once:`, `late:`, or `very_late:` for a minute.
#[macro_export]
macro_rules! also_unreadable {
    (@$module:ident, $kind:ident: $($(#[$attribute:meta])* $test:ident),+ $(,)?) => {
        mod $module {
            $(
                #[test]
                $(#[$attribute])*
                fn $test() {
                    $crate::run_with($crate::Damage::$kind, super::$test);
                }
            )+
        }
    };
    (at_once: $($tests:tt)+) => {
        $crate::also_unreadable!(@unreadable_at_once, PROMPT: $($tests)+);
    };
    (late: $($tests:tt)+) => {
        $crate::also_unreadable!(@unreadable_late, LATE: $($tests)+);
    };
    (very_late: $($tests:tt)+) => {
        $crate::also_unreadable!(@unreadable_very_late, VERY_LATE: $($tests)+);
    };
    ($($tests:tt)+) => {
        $crate::also_unreadable!(at_once: $($tests)+);
        $crate::also_unreadable!(late: $($tests)+);
    };
}
