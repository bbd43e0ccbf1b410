//! What runs the background work of a pool: its tasks, and how fast they go.
#![forbid(unsafe_code)]

mod pace;
mod tasks;

pub use pace::{ClientLoad, Limit, Pace, Pacer, Permit};
pub use tasks::Tasks;
