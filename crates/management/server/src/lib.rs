//! The listeners of a daemon: the control socket, HTTP with the web UI, the agent port and the health socket.

pub mod agent_port;
pub mod checked;
pub mod control;
pub mod health_socket;
pub mod web;
