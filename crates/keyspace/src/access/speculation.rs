//! The memory of writes in a trial. The journal keeps their old values, so even a removal may need memory.

use crate::command::{WriteFn, transaction};
use crate::copies::ELEMENT_BYTES;
use crate::value::{Content, Encoding};
use crate::{Args, Command, Outcome, Sink, Writer, scratch};

impl Writer<'_> {
    /// Like [`run_recorded`](Self::run_recorded). `None` if this server lacks the memory; the caller must then roll back.
    pub(crate) fn try_recorded(
        &mut self,
        (command, run): (&Command, WriteFn),
        args: Args<'_>,
        out: &mut dyn Sink,
    ) -> Option<Outcome> {
        let mut has_succeeded = false;
        let outcome = scratch::attempt(self.rollback_bytes(command, args), || {
            self.run_recorded(run, args, out).inspect(|()| has_succeeded = true)
        });
        // A command succeeds without memory that would only have made it faster.
        outcome.or(has_succeeded.then_some(Ok(())))
    }

    /// The most that a write in a trial copies of the values that it edits.
    pub fn rollback_bytes(&self, command: &Command, args: Args<'_>) -> usize {
        if command.transaction {
            let mut bytes = 0;
            transaction::for_each_command(args, &mut |command, args| {
                bytes += self.rollback_bytes(command, args)
            });
            return bytes;
        }
        let elements = command.estimate(args, || self.reader()).max(args.len());
        let has_renamed = self.keyspace.journal.as_ref().is_some_and(|journal| journal.has_renamed());
        if elements <= scratch::UNRESERVED_BYTES / ELEMENT_BYTES as usize && !has_renamed {
            return 0;
        }
        // Commands for all types, such as EXPIRE and RENAME, change no element.
        if command.acl_categories().any(|category| category == "keyspace") {
            return 0;
        }
        let changed = |key| match self.reader().peek(key).map(|record| record.form) {
            // These change adjacent elements, or reserve their own copies, as LREM and JSON paths do.
            Some(Encoding::List | Encoding::Stream | Encoding::Series | Encoding::Json) => args.len(),
            _ => elements,
        };
        let edited = command.accesses(args).filter(|(_, access)| access.starts_with("RW"));
        let bytes = edited.map(|(index, _)| self.duplicated_bytes(args[index], changed(args[index])));
        if has_renamed {
            bytes.sum()
        } else {
            bytes.sum::<usize>().min(elements.saturating_mul(ELEMENT_BYTES as usize))
        }
    }

    /// In a trial: the most that is copied when this many scattered elements of a value change.
    pub(crate) fn duplicated_bytes(&self, key: &[u8], elements: usize) -> usize {
        let Some(journal) = &self.keyspace.journal else { return 0 };
        let key = self.key(key);
        let shared_bytes = journal.shared_bytes(self.db(), key).map(|bytes| bytes as usize);
        match self.keyspace.tables(self.db()).get(key.bytes, key.at).map(|record| record.content) {
            Some(content @ Content::Large(_)) => shared_bytes
                .unwrap_or_else(|| content.allocated())
                .min(elements.saturating_mul(ELEMENT_BYTES as usize)),
            // A string is patched in place, unless the journal already holds it.
            _ => shared_bytes.unwrap_or(0),
        }
    }
}
