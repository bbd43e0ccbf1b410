//! The public interface, on epoll and on io_uring.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

/// Makes two tests of each function, one for each backend.
macro_rules! test_each_backend {
    ($($name:ident,)*) => {
        mod epoll {
            $(
                #[test]
                fn $name() {
                    super::$name(&[reactor::BackendChoice::Epoll]);
                }
            )*
        }

        mod io_uring {
            $(
                #[test]
                #[ignore = "needs io_uring"]
                fn $name() {
                    super::$name(&[reactor::BackendChoice::IoUring]);
                }
            )*
        }
    };
}

mod file;
mod loop_device;
mod lost_writes;
mod net;
mod page_cache;
mod support;
mod tasks;
