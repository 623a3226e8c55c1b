//! Moves the heap blocks of the data to new addresses, so that the allocator can release sparse pages.
//!
//! Each structure lists its blocks by implementing [`Defragment`]. The caller decides which blocks move. A step ends
//! after a given amount of work, also inside a value, and the next one resumes there.
//!
//! Contract: only addresses change. Whatever a frozen copy shares is skipped, because moving it would duplicate it.
//! Writes between steps may make a pass miss some blocks or visit them twice.

mod containers;

use std::ops::{AddAssign, ControlFlow};

/// Moving a block costs this much work, and one more unit for each [`BYTES_PER_WORK`].
const MOVE_WORK: usize = 2;
const BYTES_PER_WORK: usize = 128;

/// The position of a pass.
#[derive(Clone, Default, Debug)]
pub struct DefragCursor {
    /// An index for each level of nesting, innermost first.
    path: Vec<usize>,
    /// Whether a block of the current key has moved.
    has_key_moved: bool,
}

impl DefragCursor {
    /// True before the first step of a pass, and after the last.
    #[inline]
    pub fn is_at_start(&self) -> bool {
        self.path.is_empty()
    }
}

/// What some steps have done.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct DefragCounts {
    /// Blocks that moved.
    pub hits: u64,
    /// Blocks that stayed.
    pub misses: u64,
    /// Keys with blocks of their own, of which some moved.
    pub key_hits: u64,
    /// Keys with blocks of their own, of which none moved.
    pub key_misses: u64,
    /// Parts that were skipped because they are shared.
    pub shared: u64,
}

impl AddAssign for DefragCounts {
    fn add_assign(&mut self, other: DefragCounts) {
        self.hits += other.hits;
        self.misses += other.misses;
        self.key_hits += other.key_hits;
        self.key_misses += other.key_misses;
        self.shared += other.shared;
    }
}

/// A structure that owns heap blocks.
pub trait Defragment {
    /// Visits the blocks, and breaks when the step's work is spent. An implementation makes at most one call that can
    /// break; [`DefragStep::fields`] combines several.
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()>;
}

/// Implements [`Defragment`] for a struct by the fields that own blocks.
#[macro_export]
macro_rules! defragment_fields {
    ($type:ty: $($field:tt),+) => {
        impl $crate::Defragment for $type {
            fn defragment(&mut self, step: &mut $crate::DefragStep<'_>) -> std::ops::ControlFlow<()> {
                step.fields(&mut [$(&mut self.$field),+])
            }
        }
    };
}

/// One step of a pass.
pub struct DefragStep<'a> {
    cursor: &'a mut DefragCursor,
    work_left: usize,
    is_sparse: &'a dyn Fn(&dyn Sync) -> bool,
    counts: DefragCounts,
    /// Whether the keyspace has a copy. Persistent maps do not tell whether they are shared, and are skipped then.
    pub has_copies: bool,
}

impl<'a> DefragStep<'a> {
    /// A step that visits about `work` blocks, or fewer if it moves them. `is_sparse` gets a value inside each
    /// block, and returns whether that block should move.
    pub fn new(cursor: &'a mut DefragCursor, work: usize, is_sparse: &'a dyn Fn(&dyn Sync) -> bool) -> Self {
        DefragStep { cursor, work_left: work, is_sparse, counts: DefragCounts::default(), has_copies: false }
    }

    /// Runs the step and advances the cursor.
    pub fn run(mut self, data: &mut dyn Defragment) -> DefragCounts {
        let _ = self.fields(&mut [data]);
        self.counts
    }

    /// Visits the fields of a structure.
    pub fn fields(&mut self, fields: &mut [&mut dyn Defragment]) -> ControlFlow<()> {
        self.each(fields.len(), |n, step| fields[n].defragment(step))
    }

    /// Visits `len` parts by their index, from where the last step stopped.
    pub fn each(
        &mut self,
        len: usize,
        mut visit: impl FnMut(usize, &mut Self) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for n in self.cursor.path.pop().unwrap_or(0)..len {
            if visit(n, self).is_break() {
                return self.stop_at(n);
            }
            // A write may have removed the part in which the last step stopped.
            self.cursor.path.clear();
            self.spend(1);
            if self.work_left == 0 && n + 1 < len {
                return self.stop_at(n + 1);
            }
        }
        ControlFlow::Continue(())
    }

    /// Visits the blocks that belong to one key, and counts the key.
    pub fn key(&mut self, parts: &mut impl Defragment) -> ControlFlow<()> {
        self.cursor.has_key_moved &= self.is_resuming();
        parts.defragment(self)?;
        self.counts.key_hits += u64::from(self.cursor.has_key_moved);
        self.counts.key_misses += u64::from(!self.cursor.has_key_moved);
        ControlFlow::Continue(())
    }

    /// Whether the caller must now move the block of `bytes` that holds `value`.
    #[inline]
    pub fn should_move(&mut self, value: &dyn Sync, bytes: usize) -> bool {
        // The blocks above the cursor were visited by an earlier step.
        if self.is_resuming() {
            return false;
        }
        let is_sparse = (self.is_sparse)(value);
        if is_sparse {
            self.counts.hits += 1;
            self.cursor.has_key_moved = true;
            self.spend(MOVE_WORK + bytes / BYTES_PER_WORK);
        } else {
            self.counts.misses += 1;
            self.spend(1);
        }
        is_sparse
    }

    /// The same for the block that holds these items.
    pub fn should_move_slice<T: Sync>(&mut self, items: &[T]) -> bool {
        items.first().is_some_and(|first| self.should_move(first, size_of_val(items)))
    }

    /// Skips a part that is shared.
    pub fn skip_shared(&mut self) -> ControlFlow<()> {
        self.counts.shared += 1;
        ControlFlow::Continue(())
    }

    /// Whether the step is still on its way to the place where the last one stopped.
    #[inline]
    pub fn is_resuming(&self) -> bool {
        !self.cursor.is_at_start()
    }

    #[inline]
    fn spend(&mut self, work: usize) {
        self.work_left = self.work_left.saturating_sub(work);
    }

    fn stop_at(&mut self, index: usize) -> ControlFlow<()> {
        self.cursor.path.push(index);
        ControlFlow::Break(())
    }
}
