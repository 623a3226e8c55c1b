//! The conditions under which a command runs.

use crate::{Decoded, Key, Slot};
pub use kvorum_script::Demand;
use std::fmt;

/// The conditions under which a command runs. Most of them concern only scripts, because nobody has checked the keys and the flags of the commands
/// that a script calls.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// In cluster mode: whether the shard owns a slot.
    pub owns: Option<&'a dyn Fn(Slot) -> bool>,
    /// Whether commands fail that may need more memory.
    pub out_of_memory: bool,
    /// Whether a command may wait for a key. In transactions and scripts it gets null instead.
    pub may_wait: bool,
    /// Decides how a script goes on that has worked for some milliseconds, and again after each few more. `None` on replicas that apply the log,
    /// because a script has to end alike on all of them.
    pub demand: Option<&'a dyn Fn() -> Demand>,
    /// A key of the command, if it was hashed before.
    pub key: Option<Key<'a>>,
    /// The payload of the command, if it was decoded before.
    pub decoded: Option<&'a Decoded>,
    /// Runs work that takes long, so that other tasks can run beside it. It calls its argument exactly once.
    pub runner: fn(&mut dyn FnMut()),
}

impl Default for Context<'_> {
    fn default() -> Self {
        Context {
            owns: None,
            out_of_memory: false,
            may_wait: false,
            demand: None,
            key: None,
            decoded: None,
            runner: |work| work(),
        }
    }
}

impl fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("in_cluster", &self.owns.is_some())
            .field("out_of_memory", &self.out_of_memory)
            .finish_non_exhaustive()
    }
}
