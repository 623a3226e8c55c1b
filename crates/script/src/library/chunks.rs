//! Functions that a script compiles while it runs, with `loadstring`.

use std::cell::OnceCell;

use crate::machine::op::Function;

/// A list that only grows, so that its functions can be borrowed while others are added.
#[derive(Default)]
pub(crate) struct Chunks {
    first: OnceCell<Box<Chunk>>,
}

struct Chunk {
    function: Function,
    next: OnceCell<Box<Chunk>>,
}

impl Chunks {
    pub(crate) fn is_empty(&self) -> bool {
        self.first.get().is_none()
    }

    pub(crate) fn end(&self) -> End<'_> {
        End(&self.first)
    }
}

/// The end of the list, where the next function goes.
pub(crate) struct End<'s>(&'s OnceCell<Box<Chunk>>);

impl<'s> End<'s> {
    pub(crate) fn add(&mut self, function: Function) -> &'s Function {
        let chunk = self.0.get_or_init(|| Box::new(Chunk { function, next: OnceCell::new() }));
        self.0 = &chunk.next;
        &chunk.function
    }
}

impl Drop for Chunks {
    /// One after the other, because a long list would nest too deep.
    fn drop(&mut self) {
        let mut next = self.first.take();
        while let Some(mut chunk) = next {
            next = chunk.next.take();
        }
    }
}
