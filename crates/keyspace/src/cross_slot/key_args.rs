//! Rewrites a command with a list of keys into the same command with some of them.

use crate::command::Find;
use crate::cross_slot::call::{CALL_BYTES, Call, Options};
use crate::cross_slot::caller::Caller;
use crate::{ArgVec, Args, Command, Slot, slot_of};

/// The arguments of a command with a list of keys.
pub(super) struct KeyArgs<'a> {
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

impl<'a> KeyArgs<'a> {
    /// `None` if the list is malformed, so that the command fails whatever the data are.
    pub(super) fn of(command: &Command, args: Args<'a>) -> Option<KeyArgs<'a>> {
        let spec = command.keys.first()?;
        let first = spec.find(args).next()?;
        let count = spec.find(args).count();
        let (step, has_ids, tail_len) = match spec.find {
            Find::Range { last, step, limit } => {
                (step, limit == 2, Some(usize::from(last.unsigned_abs()).checked_sub(1)?))
            }
            Find::Count { step, .. } => (step, false, None),
            Find::Unknown => return None,
        };
        let item_len = usize::from(step);
        let (mut head, rest) = args.split_at(first);
        let (items, rest) = rest.split_at_checked(count * item_len)?;
        let (ids, tail) = rest.split_at_checked(if has_ids { count } else { 0 })?;
        let is_valid = match tail_len {
            Some(len) => tail.len() == len,
            None => *head.split_off_last()? == itoa::Buffer::new().format(count).as_bytes(),
        };
        let args_per_key = item_len + usize::from(has_ids);
        let fits_arity = args.len() - (count - 1) * args_per_key >= usize::from(command.arity.unsigned_abs());
        let keys = KeyArgs { head, has_number: tail_len.is_none(), items, item_len, ids, tail };
        (is_valid && fits_arity).then_some(keys)
    }

    pub(super) fn len(&self) -> usize {
        self.items.len() / self.item_len
    }

    pub(super) fn key(&self, index: usize) -> &'a [u8] {
        self.items[index * self.item_len]
    }

    pub(super) fn slot(&self, index: usize) -> Slot {
        slot_of(self.key(index))
    }

    /// About the bytes of one call for each key.
    pub(super) fn call_bytes(&self) -> usize {
        let bytes = |args: Args<'_>| args.iter().map(|arg| 1 + arg.len()).sum::<usize>();
        let repeated = CALL_BYTES + bytes(self.head) + bytes(self.tail);
        repeated.saturating_mul(self.len()).saturating_add(bytes(self.items) + bytes(self.ids))
    }

    /// The call for the keys with these indexes, which have one slot.
    pub(super) fn call(&self, caller: &mut Caller<'_>, options: Options, indexes: &[usize]) -> Call {
        let mut number = itoa::Buffer::new();
        let mut args = ArgVec::from(self.head);
        if self.has_number {
            args.push(number.format(indexes.len()).as_bytes());
        }
        for index in indexes {
            args.extend(&self.items[index * self.item_len..][..self.item_len]);
        }
        args.extend(indexes.iter().filter_map(|index| self.ids.get(*index).copied()));
        args.extend(self.tail);
        caller.call(self.slot(indexes[0]), options, &args)
    }
}
