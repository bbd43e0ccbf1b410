//! The requests, answers, events and errors that ringfence shares with its clients. It opens no socket and no file.

pub mod access;
pub mod advertised;
pub mod alert;
mod compiled_once;
pub mod credentials;
pub mod data;
pub mod defaults;
pub mod events;
pub mod failure;
pub mod fence_method;
pub mod health;
pub mod labels;
pub mod limits;
pub mod line;
pub mod model;
pub mod names;
pub mod page;
pub mod pasted;
pub mod peer_line;
pub mod plain;
pub mod protocol;
pub mod schemas;
pub mod serve;
pub mod server_path;
pub mod size;
pub mod time;
pub mod typed;
pub mod version;
pub mod web_address;

pub use protocol::commands;
