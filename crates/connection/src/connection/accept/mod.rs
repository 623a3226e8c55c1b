//! Accepts and admits clients, and starts the task of each connection.

pub mod endpoint_listener;
mod intake;
pub mod listener;
