//! The daemon as a Unix process: its state directory, log, signals, timer, restarts and systemd.

pub mod last_run;
mod log_writer;
pub mod logging;
pub mod notify;
pub mod patience;
pub mod recent_log;
pub mod restart;
pub mod signals;
pub mod state_dir;
pub mod timer;
