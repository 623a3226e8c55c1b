//! Lua 5.1 for scripts (EVAL, EVALSHA) and functions (FCALL) of a replicated database.
//!
//! A log of level 1 holds scripts, and every replica runs them. So a script without a [`Watchdog`] gives the same replies, calls the same commands and uses the same amount of
//! work on every replica, in every process and after every restore:
//!
//! - a call begins with nothing but the libraries, which never change;
//! - tables keep the order in which keys were inserted, and objects have numbers instead of addresses;
//! - work and memory are counted, and a script that uses too much ends at the same instruction everywhere;
//! - there is no clock, no entropy and no function of the platform's mathematics.
//!
//! The crate knows nothing of keys or commands: a [`Host`] runs them. Error messages follow the [`RedisVersion`].
//!
//! ```
//! use kvorum_script::{Answer, Budget, End, Host, Level, Protocol, Reply, Script};
//!
//! /// A database that only knows PING.
//! struct Example;
//!
//! impl Host for Example {
//!     fn call(&mut self, arguments: &[&[u8]], _: Protocol) -> Answer {
//!         let reply = match arguments {
//!             [b"ping"] => Reply::Status(b"PONG".into()),
//!             _ => Reply::Error(b"ERR Unknown Redis command called from script".to_vec()),
//!         };
//!         Answer { reply, work: 10 }
//!     }
//!
//!     fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
//!         Some(true)
//!     }
//!
//!     fn seed(&mut self) -> u64 {
//!         1
//!     }
//!
//!     fn log(&mut self, _: Level, _: &[u8]) {}
//! }
//!
//! let budget = Budget { work: 1_000_000, memory: 1 << 20 };
//! let script = Script::compile(b"return {KEYS[1], redis.call('ping').ok}", budget)?;
//! let outcome = script.run(&[b"k"], &[], budget, &mut Example);
//! let expected = vec![Reply::Bulk(b"k".to_vec()), Reply::Bulk(b"PONG".to_vec())];
//! assert_eq!(outcome.end, End::Reply(Reply::Array(expected)));
//! # Ok::<(), kvorum_script::CompileError>(())
//! ```
//!
//! A source becomes instructions once ([`Script`], [`Library`]), and can then be called any number of times, also by several threads.

#![forbid(unsafe_code)]
#![allow(
    clippy::cast_possible_wrap,
    reason = "lengths are bounded by the memory of a call, and Lua's conversions between integers wrap on purpose"
)]

mod compile;
mod functions;
mod header;
mod host;
mod library;
mod machine;
#[cfg(test)]
#[path = "../tests/support/programs.rs"]
mod programs;
mod script;
mod value;
mod version;

pub use functions::{FunctionInfo, Library};
pub use header::Flags;
pub use host::{Answer, DebugConsole, Demand, Host, Level, Protocol, Reply, ReplyUse, Watchdog};
pub use machine::debugger::quote;
pub use script::{Budget, CompileError, End, Outcome, Script};
pub use version::RedisVersion;
