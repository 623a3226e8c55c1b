//! The part of scripting that needs the server: its commands inside scripts, and the debugger.

pub(crate) mod script_calls;
pub(crate) mod script_debug;
