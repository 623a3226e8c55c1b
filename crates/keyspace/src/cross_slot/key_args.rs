//! Rewrites a command with a list of keys into the same command with some of them.
//!
//! The coordinator makes its calls this way, and an endpoint the parts of a split command.

use crate::command::Find;
use crate::cross_slot::call::{CALL_BYTES, Call, Options};
use crate::cross_slot::caller::Caller;
use crate::{ArgVec, Args, Command, Slot, slot_of};

/// The arguments of a command with a list of keys.
#[derive(Debug)]
pub struct KeyArgs<'a> {
    /// The arguments before the keys, without their number.
    head: Args<'a>,
    has_number: bool,
    /// The keys, each followed by its values.
    items: Args<'a>,
    item_len: usize,
    /// The IDs of XREAD and XREADGROUP.
    ids: Args<'a>,
    tail: Args<'a>,
}

/// A key of a [`KeyArgs`]. Keys sort by slot, and those of one slot keep the order of the arguments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct KeyPosition {
    /// The key's slot.
    pub slot: Slot,
    /// The number of keys before it.
    pub index: usize,
}

impl<'a> KeyArgs<'a> {
    /// `None` if the list is malformed, so that the command fails whatever the data are.
    pub fn of(command: &Command, args: Args<'a>) -> Option<KeyArgs<'a>> {
        let spec = command.keys.first()?;
        let (range, step) = spec.range(args).filter(|(range, _)| !range.is_empty())?;
        let tail_len = match spec.find {
            Find::Range { last, .. } => Some(usize::from(last.unsigned_abs()).checked_sub(1)?),
            Find::Count { .. } => None,
            Find::Unknown => return None,
        };
        let has_ids = matches!(spec.find, Find::Range { limit: 2, .. });
        let item_len = usize::from(step);
        let count = range.len().div_ceil(item_len);
        let (mut head, rest) = args.split_at(range.start);
        let (items, rest) = rest.split_at_checked(count * item_len)?;
        let (ids, tail) = rest.split_at_checked(if has_ids { count } else { 0 })?;
        let is_valid = match tail_len {
            Some(len) => tail.len() == len,
            None => *head.split_off_last()? == itoa::Buffer::new().format(count).as_bytes(),
        };
        let args_per_key = item_len + usize::from(has_ids);
        let fits_arity = args.len() - (count - 1) * args_per_key >= usize::from(command.arity.unsigned_abs());
        if !is_valid || !fits_arity {
            return None;
        }
        Some(KeyArgs { head, has_number: tail_len.is_none(), items, item_len, ids, tail })
    }

    /// The arguments after the list, such as options or a JSON path. Every subset repeats them.
    pub fn tail(&self) -> Args<'a> {
        self.tail
    }

    /// All keys, duplicates included, sorted by slot.
    pub fn by_slot(&self) -> Vec<KeyPosition> {
        let mut keys: Vec<_> = (0..self.len()).map(|index| self.position(index)).collect();
        keys.sort_unstable();
        keys
    }

    /// Calls `f` with the command for only these keys.
    pub fn with_subset<T>(&self, keys: &[KeyPosition], f: impl FnOnce(Args<'_>) -> T) -> T {
        let mut number = itoa::Buffer::new();
        let mut args = ArgVec::from(self.head);
        if self.has_number {
            args.push(number.format(keys.len()).as_bytes());
        }
        for key in keys {
            args.extend(&self.items[key.index * self.item_len..][..self.item_len]);
        }
        if !self.ids.is_empty() {
            args.extend(keys.iter().map(|key| self.ids[key.index]));
        }
        args.extend(self.tail);
        f(&args)
    }

    pub(super) fn len(&self) -> usize {
        self.items.len() / self.item_len
    }

    pub(super) fn key(&self, index: usize) -> &'a [u8] {
        self.items[index * self.item_len]
    }

    pub(super) fn position(&self, index: usize) -> KeyPosition {
        KeyPosition { slot: slot_of(self.key(index)), index }
    }

    /// About the bytes of one call for each key.
    pub(super) fn call_bytes(&self) -> usize {
        let bytes = |args: Args<'_>| args.iter().map(|arg| 1 + arg.len()).sum::<usize>();
        let repeated = CALL_BYTES + bytes(self.head) + bytes(self.tail);
        repeated.saturating_mul(self.len()).saturating_add(bytes(self.items) + bytes(self.ids))
    }

    /// The call for these keys, which have one slot.
    pub(super) fn call(&self, caller: &mut Caller<'_>, options: Options, keys: &[KeyPosition]) -> Call {
        self.with_subset(keys, |args| caller.call(keys[0].slot, options, args))
    }
}
