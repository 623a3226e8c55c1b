//! The payload of a RESTORE, decoded before the command runs.
//!
//! Decoding is nearly all of the command's work, and it needs no data. So a leader does it while the shard serves others.
//!
//! Contract: a command has the same reply and the same effect with its decoded payload as without it.

use crate::{
    Args, Command, Keyspace,
    value::{
        Data, Form, Rules,
        rdb::{self, DumpError},
    },
};
use std::{cell::Cell, fmt};

type Value = Result<(Form, Data), DumpError>;

/// Decodes a payload by the settings that a keyspace had.
#[derive(Debug)]
pub struct Decoder(Rules);

/// A decoded payload, for the [`Context`](crate::Context) of the command that it belongs to.
pub struct Decoded {
    rules: Rules,
    value: Cell<Option<Value>>,
}

impl Command {
    /// Whether the command has a payload for a [`Decoder`].
    pub fn has_payload(&self) -> bool {
        matches!(self.name, "restore" | "restore-asking")
    }
}

impl Keyspace {
    /// A decoder with the current settings.
    pub fn decoder(&self) -> Decoder {
        Decoder(self.rules.clone())
    }
}

impl Decoder {
    /// Decodes the payload of a command that [has one](Command::has_payload). This takes as long as the command would.
    pub fn decode(self, args: Args<'_>) -> Decoded {
        let value = args.get(3).map(|payload| rdb::restore(payload, &self.0));
        Decoded { rules: self.0, value: Cell::new(value) }
    }
}

impl Decoded {
    /// The value, unless the settings have changed since it was decoded.
    pub(crate) fn take(&self, rules: &Rules) -> Option<Value> {
        self.value.take().filter(|_| self.rules == *rules)
    }
}

impl fmt::Debug for Decoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoded").finish_non_exhaustive()
    }
}
