//! The conditions under which a command runs.

use crate::{Decoded, Key, KeyMisses, Slot, Supervisor, glob, interruption};
use std::{fmt, rc::Rc};

/// The conditions under which a command runs. Most of them concern only scripts, because nobody has checked the keys and the flags of the commands
/// that a script calls.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// In database 0 of cluster mode: whether the shard owns a slot.
    pub owns: Option<&'a dyn Fn(Slot) -> bool>,
    /// Whether the database is [pinned](crate::home_slot): the shard has all its keys, but maybe no other database.
    pub is_pinned: bool,
    /// Whether commands fail that may need more memory.
    pub out_of_memory: bool,
    /// The databases that were above their quota when the command began.
    pub full_databases: crate::FullDatabases,
    /// Whether a command may wait for a key. In transactions and scripts it gets null instead.
    pub may_wait: bool,
    /// Set for a command that runs Lua on this server only. It selects the `ScriptReplication`.
    pub supervisor: Option<&'a Rc<Supervisor>>,
    /// A key of the command, if it was hashed before.
    pub key: Option<Key<'a>>,
    /// The payload of the command, if it was decoded before.
    pub decoded: Option<&'a Decoded>,
    /// Collects the keys that reads do not find.
    pub misses: Option<&'a KeyMisses>,
    /// Runs work that takes long, so that other tasks can run beside it. It calls its argument exactly once.
    pub runner: fn(&mut dyn FnMut()),
}

/// How the writes of a script reach the replicas.
#[derive(Clone, Copy)]
pub(crate) enum ScriptReplication<'a> {
    /// The log holds the script, and every replica runs it. Only logs of level 1 do this.
    Verbatim,
    /// One server runs the script, and the log holds its writes: [`crate::Feature::ScriptEffects`].
    Effects(&'a Rc<Supervisor>),
}

impl<'a> Context<'a> {
    /// How a script in this command is replicated.
    pub(crate) fn script_replication(&self) -> ScriptReplication<'a> {
        self.supervisor.map_or(ScriptReplication::Verbatim, ScriptReplication::Effects)
    }

    /// Whether the log holds the writes of this command instead of the command itself.
    pub(crate) fn logs_effects(&self) -> bool {
        matches!(self.script_replication(), ScriptReplication::Effects(_))
    }

    /// Runs work, through the runner if it is long.
    #[inline]
    pub fn run<T>(&self, is_long: bool, work: impl FnOnce() -> T) -> T {
        if !is_long {
            return work();
        }
        let (mut work, mut result) = (Some(work), None);
        (self.runner)(&mut || result = work.take().map(|work| work()));
        result.expect("a runner calls its argument once")
    }

    /// Whether the command has to run again in another way, so that the rest of it is in vain.
    pub(crate) fn is_halted(&self) -> bool {
        self.supervisor.is_some_and(|supervisor| supervisor.halted().is_some())
    }

    /// Whether a text matches a glob pattern. False when the supervisor ends the script meanwhile.
    pub(crate) fn matches(&self, pattern: &[u8], text: &[u8]) -> bool {
        /// A match of at most this many steps is not interrupted.
        const SHORT_STEPS: usize = 1 << 16;
        if pattern.len().saturating_mul(text.len()) <= SHORT_STEPS {
            return glob::matches(pattern, text, false);
        }
        let mut steps = 0;
        let goes_on = || {
            steps += pattern.len();
            if steps < SHORT_STEPS {
                return true;
            }
            interruption::check();
            let work = std::mem::take(&mut steps) as u64;
            self.supervisor.is_none_or(|supervisor| supervisor.allows(work))
        };
        glob::matches_while(pattern, text, false, goes_on)
    }
}

impl Default for Context<'_> {
    fn default() -> Self {
        Context {
            owns: None,
            is_pinned: false,
            out_of_memory: false,
            full_databases: crate::FullDatabases::NONE,
            may_wait: false,
            supervisor: None,
            key: None,
            decoded: None,
            misses: None,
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
