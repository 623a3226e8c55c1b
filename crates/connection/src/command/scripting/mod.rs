//! The part of scripting that needs the server: its commands inside scripts, and the debugger.

pub mod script_debug;
