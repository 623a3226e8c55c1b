//! Keeps a client that has ignored a rejected SELECT from flushing the database that it is still in.

use super::Role;
use crate::command::session::Session;
use crate::port::Port;
use crate::stats::notices::Notice;
use kvorum_keyspace::command::integer;
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome};

const WRONG_DATABASE: Error = Error::new(
    "ERR the last SELECT of this connection was rejected, so this command would use another database; select a \
     database that exists (cluster mode has only database 0)",
);

impl Session {
    /// A SELECT has failed. A data port ignores that, as Redis does.
    #[cold]
    pub(crate) fn reject_select(&mut self, args: Args<'_>, port: &Port) {
        if matches!(self.role, Role::DataPort(_))
            || args.get(1).and_then(|db| integer(db).ok()) == Some(self.client.db().into())
        {
            return;
        }
        self.has_rejected_select = true;
        if !self.lacks_password(port) {
            self.report(Notice::RejectedSelect, port);
        }
    }

    /// Rejects a command that must not run in the wrong database.
    #[inline]
    pub(crate) fn check_database(&self, command: &Command, port: &Port) -> Outcome {
        let is_strict =
            || port.settings.endpoint_strict_select.get() && (command.is_read() || command.is_write());
        if self.has_rejected_select && (command.flags.has(Flags::FLUSHES_DATABASE) || is_strict()) {
            Err(WRONG_DATABASE)
        } else {
            Ok(())
        }
    }
}
