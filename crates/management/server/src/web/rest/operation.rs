//! The commands that have an address in the HTTP API.

use std::sync::LazyLock;

use api::commands;
use api::protocol::command::{AccessRole, Definition, Route};

/// A command with its address.
#[derive(Debug)]
pub struct Operation {
    /// The command's name in JSON.
    pub op: String,
    /// Who may send it.
    pub role: AccessRole,
    /// Whether it can have an idempotency key.
    pub takes_key: bool,
    /// Its method, path and schemas.
    pub route: Route,
}

/// All of them.
pub static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let operation = |command: &Definition| {
        let (route, role) = (command.route?, command.role);
        let op = command.op();
        Some(Operation {
            op,
            role,
            takes_key: command.takes_key(),
            route,
        })
    };
    commands::ALL.iter().filter_map(operation).collect()
});
