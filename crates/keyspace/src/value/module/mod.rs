//! JSON documents and the probabilistic types: values whose data structures live in other crates, behind [`ModuleType`].
//!
//! A value is boxed, unless its [packed](ModuleType::packed) bytes fit into the record of its key. Its content alone decides that, so all
//! replicas account the same size. Only [`ModuleKind`] lists the types.

mod erased;
pub(crate) mod filter_settings;
mod kind;

use super::{Content, Data, Large, MAX_PACKED, ValueRef};
use crate::Error;
pub(crate) use erased::{ModuleBuilder, ModuleValue};
pub use kind::ModuleKind;
pub(crate) use kind::StoredModule;
use kvorum_value::{ModuleSink, ModuleType};
use std::borrow::Cow;

/// A value of a module type, as a reader sees it.
#[derive(Clone, Copy, Debug)]
pub struct ModuleRef<'a> {
    kind: ModuleKind,
    content: Content<'a>,
}

impl<'a> ModuleRef<'a> {
    pub(super) fn new(kind: ModuleKind, content: Content<'a>) -> ModuleRef<'a> {
        ModuleRef { kind, content }
    }

    /// The type of the value.
    pub fn kind(self) -> ModuleKind {
        self.kind
    }

    pub(crate) fn chunk_count(self) -> usize {
        self.boxed().map_or(1, |value| value.0.chunk_count())
    }

    pub(crate) fn visit_chunks(self, visit: &mut dyn FnMut(&[u8])) {
        match self.boxed() {
            Some(value) => value.0.visit_chunks(visit),
            None => visit(self.content.flat()),
        }
    }

    pub(crate) fn rdb_bytes(self) -> usize {
        self.boxed().map_or(MAX_PACKED, |value| value.0.rdb_bytes())
    }

    pub(crate) fn write_rdb(self, sink: &mut dyn ModuleSink) {
        (self.kind.row().write_rdb)(self, sink);
    }

    fn boxed(self) -> Option<&'a ModuleValue> {
        if let Content::Large(Large::Module(value)) = self.content { Some(value) } else { None }
    }

    /// The value, which must be a `T`.
    fn get<T: StoredModule>(self) -> Cow<'a, T> {
        match self.boxed() {
            Some(value) => Cow::Borrowed(value.downcast()),
            None => Cow::Owned(unpack(self.content.flat())),
        }
    }
}

impl<'a> ValueRef<'a> {
    /// A value of this module type; an error for other types.
    pub(crate) fn module<T: StoredModule>(&self) -> Result<Cow<'a, T>, Error> {
        match self {
            ValueRef::Module(value) if value.kind == T::KIND => Ok(value.get()),
            _ => Err(Error::WRONG_TYPE),
        }
    }
}

impl Data {
    pub(crate) fn of_module<T: StoredModule>(value: T) -> Data {
        match pack(&value) {
            Some(bytes) => Data::Flat(bytes.to_vec().into()),
            None => Data::Large(Large::Module(ModuleValue(Box::new(value)))),
        }
    }

    /// Changes the value, which must be a `T`.
    pub(crate) fn edit_module<T: StoredModule, R>(&mut self, edit: impl FnOnce(&mut T) -> R) -> R {
        if let Data::Large(Large::Module(boxed)) = self {
            let value = boxed.downcast_mut();
            let result = edit(value);
            if let Some(bytes) = pack(value) {
                *self = Data::Flat(bytes.to_vec().into());
            }
            return result;
        }
        let mut value = unpack(self.flat());
        let result = edit(&mut value);
        match pack(&value) {
            Some(bytes) => bytes.clone_into(self.flat_mut()),
            None => *self = Data::of_module(value),
        }
        result
    }
}

fn pack(value: &impl ModuleType) -> Option<&[u8]> {
    value.packed().filter(|bytes| bytes.len() <= MAX_PACKED)
}

fn unpack<T: ModuleType>(bytes: &[u8]) -> T {
    T::from_packed(bytes).expect("this type has packed the bytes")
}
