//! Typed access to JSON documents and probabilistic values.
//!
//! Contract for commands: a slot migration repeats a successful write without a memory budget, and skips a failed one. So a command returns
//! an error only if it has changed nothing, and the [`MemoryAllowance`] rejects whole commands, never single items.

pub(crate) use super::budget::MemoryAllowance;
use crate::keyspace::checksum::{Change, UNANNOUNCED};
use crate::value::{Data, NewValue, module::StoredModule};
use crate::{Error, Outcome, Reader, Writer};
use std::borrow::Cow;

/// Describes a change for the checksum and for keyspace notifications.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ModuleEvent<'a> {
    name: &'static str,
    notification: &'static str,
    /// All arguments that the change depends on, except its key.
    detail: &'a [&'a [u8]],
}

impl<'a> ModuleEvent<'a> {
    pub(crate) fn notified(name: &'static str, detail: &'a [&'a [u8]]) -> ModuleEvent<'a> {
        ModuleEvent { name, notification: name, detail }
    }

    /// A change without a notification. WATCH and client tracking still see it.
    pub(crate) fn silent(name: &'static str, detail: &'a [&'a [u8]]) -> ModuleEvent<'a> {
        ModuleEvent { name, notification: UNANNOUNCED, detail }
    }
}

/// The result of an edit in place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Edit {
    Unchanged,
    Changed,
    /// Deletes the key, without a `del` notification.
    Delete,
}

impl From<bool> for Edit {
    fn from(has_changed: bool) -> Edit {
        if has_changed { Edit::Changed } else { Edit::Unchanged }
    }
}

impl Reader<'_> {
    /// Like [`get`](Self::get), for a value that must be a `T`.
    pub(crate) fn module<T: StoredModule>(&self, key: &[u8]) -> Result<Option<Cow<'_, T>>, Error> {
        self.get(key).map(|record| record.value.module()).transpose()
    }
}

impl Writer<'_> {
    /// Like [`get`](Self::get), for a value that must be a `T`.
    pub(crate) fn module<T: StoredModule>(&mut self, key: &[u8]) -> Result<Option<Cow<'_, T>>, Error> {
        self.get(self.key(key)).map(|record| record.value.module()).transpose()
    }

    pub(crate) fn allowance(&self) -> MemoryAllowance {
        self.keyspace().allowance()
    }

    /// Edits a `T` in place, with one lookup, and keeps its TTL. Returns whether the key exists.
    /// If `edit` returns an error or [`Edit::Unchanged`], it must have left the value as it was.
    pub(crate) fn edit_module<T: StoredModule>(
        &mut self,
        key: &[u8],
        event: ModuleEvent<'_>,
        edit: impl FnOnce(&mut T, MemoryAllowance) -> Result<Edit, Error>,
    ) -> Result<bool, Error> {
        let mut edit = Some(edit);
        self.edit_erased(key, event, &mut |value, allowance| {
            edit.take().expect("it runs once")(value, allowance)
        })
    }

    /// Compiled once per type, and not once per command.
    fn edit_erased<T: StoredModule>(
        &mut self,
        key: &[u8],
        event: ModuleEvent<'_>,
        edit: &mut dyn FnMut(&mut T, MemoryAllowance) -> Result<Edit, Error>,
    ) -> Result<bool, Error> {
        let key = self.key(key);
        let allowance = self.allowance();
        let mut result = None;
        let outcome =
            self.named(event.notification).try_change(key, event.name, event.detail, |form, data, _| {
                match form {
                    None => return Ok(None),
                    Some(form) if form != T::KIND.encoding() => return Err(Error::WRONG_TYPE),
                    Some(_) => result = Some(data.edit_module(|value| edit(value, allowance))?),
                }
                Ok(form.filter(|_| result != Some(Edit::Unchanged)))
            });
        self.event = None;
        outcome?;
        if result == Some(Edit::Delete) {
            self.quietly(true, |writer| _ = writer.remove(key));
        }
        Ok(result.is_some())
    }

    /// Creates a key, or replaces a `T` and keeps its TTL. The caller has checked the [allowance](Self::allowance).
    pub(crate) fn put_module<T: StoredModule>(
        &mut self,
        key: &[u8],
        event: ModuleEvent<'_>,
        value: T,
    ) -> Outcome {
        let key = self.key(key);
        let form = T::KIND.encoding();
        let deadline_ms = match self.get(key) {
            Some(record) if record.form != form => return Err(Error::WRONG_TYPE),
            Some(record) => record.deadline_ms,
            None => {
                self.notify("new", key.bytes);
                None
            }
        };
        let mut data = Data::of_module(value);
        let after = Some((form, data.content().size()));
        let change = Change { detail: event.detail, after, ..Change::of(event.name, key.bytes) };
        self.named(event.notification).note(&change);
        self.store_noted(key, NewValue::of(&mut data), form, deadline_ms);
        self.keyspace.limit_garbage();
        Ok(())
    }
}
