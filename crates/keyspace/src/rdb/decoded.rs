//! The payload of a RESTORE, decoded before the command runs.
//!
//! Decoding is nearly all of the command's work, and it needs no data. So a leader does it while the shard serves others.
//!
//! Contract: a command has the same reply and the same effect with its decoded payload as without it.

use crate::{
    Args, Command, Flags, Keyspace,
    rdb::{self, DumpError},
    value::{Data, Encoding, Rules},
};
use std::{cell::Cell, fmt};

type Value = Result<(Encoding, Data), DumpError>;

/// Decodes a payload by the settings that a keyspace had.
#[derive(Debug)]
pub struct Decoder {
    rules: Rules,
    most_bytes: u64,
}

/// A decoded payload, for the [`Context`](crate::Context) of the command that it belongs to.
pub struct Decoded {
    by: Decoder,
    value: Cell<Option<Value>>,
}

impl Command {
    /// Whether the command has a payload for a [`Decoder`].
    pub fn has_payload(&self) -> bool {
        self.flags.has(Flags::PAYLOAD)
    }
}

impl Keyspace {
    /// A decoder with the current settings.
    pub fn decoder(&self) -> Decoder {
        // With half of the memory, so that the result still counts when the data have grown meanwhile.
        Decoder { rules: self.rules.clone(), most_bytes: self.scratch_bytes() / 2 }
    }
}

impl Decoder {
    /// Decodes the payload of a command that [has one](Command::has_payload). This takes as long as the command would.
    pub fn decode(self, args: Args<'_>) -> Decoded {
        let value = args.get(3).map(|payload| rdb::restore(payload, &self.rules, self.most_bytes));
        Decoded { by: self, value: Cell::new(value) }
    }
}

impl Decoded {
    /// The value, if decoding it with the keyspace's present settings and memory would give the same.
    pub(crate) fn take(&self, keyspace: &Keyspace) -> Option<Value> {
        let is_same = self.by.rules == keyspace.rules && self.by.most_bytes <= keyspace.scratch_bytes();
        self.value.take().filter(|value| is_same && !matches!(value, Err(DumpError::TooLarge)))
    }
}

impl fmt::Debug for Decoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoded").finish_non_exhaustive()
    }
}
