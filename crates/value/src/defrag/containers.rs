//! Moves the blocks of vectors, boxes and reference counts. A move keeps the capacity, and copies no nested block.

use super::{DefragStep, Defragment};
use rpds::RedBlackTreeMapSync;
use smallvec::SmallVec;
use std::mem::{replace, take};
use std::ops::ControlFlow;
use triomphe::Arc;

impl DefragStep<'_> {
    /// Visits the buffer of a vector, but not the blocks of its items.
    pub fn buffer<T: Sync>(&mut self, items: &mut Vec<T>) {
        let bytes = size_of_val(items.as_slice());
        let should_move = match items.first() {
            Some(first) => self.should_move(first, bytes),
            None => items.spare_capacity_mut().first().is_some_and(|first| self.should_move(first, bytes)),
        };
        if should_move {
            let mut old = replace(items, Vec::with_capacity(items.capacity()));
            items.append(&mut old);
        }
    }
}

impl Defragment for Vec<u8> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.buffer(self);
        ControlFlow::Continue(())
    }
}

impl<T: Defragment> Defragment for [T] {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.each(self.len(), |n, step| self[n].defragment(step))
    }
}

impl<T: Defragment, const N: usize> Defragment for [T; N] {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self[..].defragment(step)
    }
}

impl<T: Defragment + Sync> Defragment for Vec<T> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.buffer(self);
        self[..].defragment(step)
    }
}

impl<T: Defragment + Sync, const N: usize> Defragment for SmallVec<T, N> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if self.spilled() {
            let mut items = take(self).into_vec();
            step.buffer(&mut items);
            *self = SmallVec::from_vec(items);
        }
        self[..].defragment(step)
    }
}

impl<T> Defragment for Box<[T]>
where
    Vec<T>: Defragment,
{
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        let mut items = take(self).into_vec();
        let flow = items.defragment(step);
        *self = items.into_boxed_slice();
        flow
    }
}

impl<T: Defragment + Default + Sync> Defragment for Box<T> {
    #[expect(clippy::replace_box, reason = "the new allocation is the purpose")]
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if step.should_move(&**self, size_of::<T>()) {
            *self = Box::new(take(&mut **self));
        }
        T::defragment(self, step)
    }
}

impl<T: Defragment + Default + Sync> Defragment for Arc<T> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        let Some(value) = Arc::get_mut(self) else { return step.skip_shared() };
        let should_move = step.should_move(value, size_of::<T>());
        let flow = value.defragment(step);
        if should_move {
            *self = Arc::new(take(value));
        }
        flow
    }
}

impl Defragment for Arc<[u8]> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if !self.is_unique() {
            return step.skip_shared();
        }
        if step.should_move_slice(self) {
            *self = Arc::from(&self[..]);
        }
        ControlFlow::Continue(())
    }
}

impl<T: Defragment + Default + Sync> Defragment for std::sync::Arc<[T]> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        let Some(items) = Self::get_mut(self) else {
            // All empty slices may share one allocation.
            return if self.is_empty() { ControlFlow::Continue(()) } else { step.skip_shared() };
        };
        let should_move = step.should_move_slice(items);
        let flow = items.defragment(step);
        if should_move {
            *self = items.iter_mut().map(take).collect();
        }
        flow
    }
}

impl<T: Defragment> Defragment for Option<T> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self.as_mut().map_or(ControlFlow::Continue(()), |value| value.defragment(step))
    }
}

impl<A: Defragment, B: Defragment> Defragment for (A, B) {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.fields(&mut [&mut self.0, &mut self.1])
    }
}

impl<T: Defragment + Clone + Default + Send + Sync> Defragment for RedBlackTreeMapSync<Arc<[u8]>, Arc<T>> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if step.has_copies && !self.is_empty() {
            return step.skip_shared();
        }
        let mut previous: Option<Arc<[u8]>> = None;
        step.each(self.size(), |n, step| {
            let next = match previous.take() {
                Some(previous) => self.range(previous..).nth(1),
                None => self.iter().nth(n),
            };
            let (name, value) = next.expect("the map keeps its size");
            let current = previous.insert(Arc::clone(name));
            if step.should_move(value, 0) || step.should_move_slice(name) {
                // A persistent insertion allocates the entry and the nodes above it anew.
                *self = self.insert(Arc::from(&name[..]), Arc::clone(value));
            }
            self.get_mut(&current[..]).expect("it was just found").defragment(step)
        })
    }
}
