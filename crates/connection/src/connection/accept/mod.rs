//! Accepts and admits clients, and starts the task of each connection.

pub(crate) mod endpoint_listener;
pub(crate) mod in_process;
mod intake;
pub(crate) mod listener;
