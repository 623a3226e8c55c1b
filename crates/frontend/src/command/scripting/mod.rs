//! The server commands that scripts call.

pub(crate) mod script_calls;
