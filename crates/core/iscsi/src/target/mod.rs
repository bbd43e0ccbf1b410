//! The target end: one connection, which is one session (MaxConnections=1, ErrorRecoveryLevel=0).
//!
//! [`Connection`] is one state in several files: `connection` is the outside, `receive` takes the stream apart and puts
//! commands in order, `command` begins tasks, `write` gathers Data-Out, `read` ends tasks, `control` is everything
//! that is not SCSI, `text_exchange` the text of the full feature phase, `login` and `security` the login phase.
//! `abandoned` keeps a session that its initiator has given up from delivering commands.

mod abandoned;
mod command;
mod config;
mod connection;
mod control;
mod event;
mod login;
mod read;
mod receive;
mod refusal;
mod rehearsal;
mod response;
mod security;
mod task;
mod text_exchange;
mod write;

pub use abandoned::{SILENCE_LIMIT, is_libiscsi_isid, is_random_isid};
pub use config::{Admission, ChapAccount, ChapConfig, Config, Tenants};
pub use connection::Connection;
pub use event::{
    CloseReason, Command, Event, Fatal, LoginRequest, LogoutReason, SendTargets, TaskManagement,
};
pub use receive::Reception;
pub use refusal::{LoginError, RefusedLogin};
pub use rehearsal::{Obstacle, Presented};
pub use response::{AsyncEvent, DiscoveredTarget, LoginStatus, ScsiResponse, UnknownTask};
pub use task::{ByTag, TagHasher};

pub use crate::parameters::{SessionParameters, SessionType};
