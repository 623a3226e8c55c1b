//! Module values and their builders without their static types.

use super::StoredModule;
use crate::value::{Data, prefetch};
use kvorum_value::allocation::{block, charge};
use kvorum_value::{ChunkBuilder, DecodeError, DefragStep, Defragment, ModuleType};
use std::{any::Any, fmt::Debug, ops::ControlFlow};

/// A boxed value of any module type.
#[derive(Debug)]
pub(crate) struct ModuleValue(pub(super) Box<dyn AnyModule>);

impl ModuleValue {
    /// Accounted bytes, including the box.
    pub(crate) fn allocated(&self) -> usize {
        self.0.boxed_bytes()
    }

    /// The length of a collection that takes about as long to read. It decides what is freed lazily, and which commands are long.
    pub(crate) fn equivalent_len(&self) -> usize {
        const ELEMENT_BYTES: usize = 32;
        self.allocated().div_ceil(ELEMENT_BYTES)
    }

    /// Prefetches the memory that is `hops` pointers below the box.
    pub(crate) fn prefetch(&self, hops: usize) {
        self.0.prefetch(hops);
    }

    pub(super) fn downcast<T: StoredModule>(&self) -> &T {
        <dyn Any>::downcast_ref(&*self.0).expect("the encoding names the type")
    }

    pub(super) fn downcast_mut<T: StoredModule>(&mut self) -> &mut T {
        <dyn Any>::downcast_mut(&mut *self.0).expect("the encoding names the type")
    }
}

impl Clone for ModuleValue {
    fn clone(&self) -> ModuleValue {
        ModuleValue(self.0.boxed_clone())
    }
}

impl Defragment for ModuleValue {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if step.should_move(&*self.0, size_of_val(&*self.0)) {
            self.0 = self.0.boxed_clone();
        }
        self.0.defragment(step)
    }
}

/// The dyn-compatible part of [`ModuleType`].
pub(super) trait AnyModule: Any + Debug + Defragment + Send + Sync {
    fn boxed_clone(&self) -> Box<dyn AnyModule>;
    fn boxed_bytes(&self) -> usize;
    fn prefetch(&self, hops: usize);
    fn rdb_bytes(&self) -> usize;
    fn chunk_count(&self) -> usize;
    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8]));
}

impl<T: StoredModule> AnyModule for T {
    fn boxed_clone(&self) -> Box<dyn AnyModule> {
        Box::new(self.clone())
    }

    fn boxed_bytes(&self) -> usize {
        self.allocated() + const { block(charge::<T>(T::INLINE_BYTES)) }
    }

    fn prefetch(&self, hops: usize) {
        if hops == 0 { prefetch(self) } else { self.prefetch_heap(hops - 1) }
    }

    fn rdb_bytes(&self) -> usize {
        ModuleType::rdb_bytes(self)
    }

    fn chunk_count(&self) -> usize {
        ModuleType::chunk_count(self)
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        ModuleType::visit_chunks(self, visit);
    }
}

/// The dyn-compatible form of [`ChunkBuilder`].
pub(crate) trait ModuleBuilder: Debug + Send + Sync {
    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError>;
    fn finish(self: Box<Self>) -> Result<Data, DecodeError>;
}

impl<B: ChunkBuilder<Value: StoredModule>> ModuleBuilder for B {
    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        ChunkBuilder::push(self, chunk)
    }

    fn finish(self: Box<Self>) -> Result<Data, DecodeError> {
        ChunkBuilder::finish(*self).map(Data::of_module)
    }
}
