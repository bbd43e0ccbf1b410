//! Files, programs and limits of the computer that ringfence runs on.

pub mod chap_file;
pub mod connection_limit;
pub mod health_address;
pub mod listen;
pub mod mounts;
pub mod output;
pub mod program;
pub mod random_bytes;
pub mod restart_mark;
pub mod saved_text;
pub mod secret;
pub mod state_file;
pub mod system;
pub mod token;
