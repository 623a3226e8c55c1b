//! Lists of values in consecutive registers, and their consumers: calls, returns, assignments and table constructors.
//!
//! Only the last expression of a list can yield several values.

use super::code::Draft;
use super::operand::{Operand, Place};
use super::{Builder, Result, is_library, take_top, top};
use crate::compile::bytecode::FLUSH;
use crate::compile::error::{Limited, Rejection, SyntaxError};
use crate::compile::event::Consumer;
use crate::compile::lexer::Token;
use crate::machine::op::{Count, Op, size_byte};

/// The iterator function, its state and the control variable.
const ITERATOR_VALUES: usize = 3;

/// An open table constructor. Items without a key gather in the registers above the table, and are stored in batches.
pub(super) struct Constructor {
    table: u8,
    /// The position of the instruction that creates the table.
    creation: usize,
    stored_items: usize,
    /// The newest item, while it may be the last entry.
    newest_item: Option<Operand>,
    keys: usize,
}

impl Builder<'_> {
    pub(super) fn append_top(&mut self) -> Result {
        let value = self.pop();
        self.append(value).map(drop)
    }

    /// Ends a list of `count` expressions.
    pub(super) fn values(&mut self, consumer: Consumer, count: usize) -> Result {
        let last = (count > 0).then(|| self.pop());
        let before_last = count.saturating_sub(1);
        match consumer {
            Consumer::Call { line } => {
                return self.map_top(|function, callee| function.call(callee, last, line));
            }
            Consumer::Iterator => {
                self.end_with_exactly(ITERATOR_VALUES, before_last, last)?;
                // The loop calls a copy of these values.
                self.frame.used = self.frame.allocate(ITERATOR_VALUES)?;
                return Ok(());
            }
            Consumer::Locals => {
                self.end_with_exactly(self.announced.len(), before_last, last)?;
                self.frame.declare(self.announced.drain(..), self.code.len())?;
            }
            Consumer::Assignment => self.assign(before_last, last)?,
            Consumer::Return => self.return_values(before_last, last)?,
        }
        self.frame.free_temporaries();
        Ok(())
    }

    /// Ends a list that begins at the register `first` with all values of `last`. Returns the length of the list.
    fn end_with_all(&mut self, first: u8, last: Option<Operand>) -> Result<Count> {
        match last {
            Some(Operand::Multiple(draft)) => {
                return self.append_results(draft, Count::OPEN).map(|()| Count::OPEN);
            }
            Some(value) => _ = self.append(value)?,
            None => {}
        }
        Ok(Count::exactly(usize::from(self.frame.used - first)))
    }

    /// Ends a list that has `present` values before `last`, and cuts it or pads it with nil to `wanted` values.
    fn end_with_exactly(&mut self, wanted: usize, present: usize, last: Option<Operand>) -> Result {
        let allocated = present + usize::from(last.is_some());
        let missing = wanted.saturating_sub(allocated);
        let mut padding = missing;
        match last {
            Some(Operand::Multiple(draft)) => {
                self.append_results(draft, Count::exactly(wanted.saturating_sub(present)))?;
                padding = 0;
            }
            Some(value) => _ = self.append(value)?,
            None => {}
        }
        let rest = self.frame.allocate(missing)?;
        if padding > 0 {
            self.code.emit_nil(rest, padding as u8, self.frame.variables());
        }
        self.frame.used -= allocated.saturating_sub(wanted) as u8;
        Ok(())
    }

    fn call(&mut self, callee: Operand, last: Option<Operand>, line: u32) -> Result<Operand> {
        let a = self.register(callee)?;
        let arguments = self.end_with_all(a + 1, last)?;
        // The first result replaces the function.
        self.frame.free_from(a + 1);
        let call = self.code.draft(Op::Call { a, arguments, results: Count::exactly(1) });
        Ok(Operand::Multiple(call.on_line(Some(line))))
    }

    pub(super) fn discard(&mut self) -> Result {
        let call = self.pop();
        self.end_with_exactly(0, 0, Some(call))
    }

    fn return_values(&mut self, before_last: usize, last: Option<Operand>) -> Result {
        let first = self.frame.variables();
        let op = match (before_last, last) {
            (_, None) => Op::Return { a: 0, count: Count::exactly(0) },
            (0, Some(Operand::Multiple(call @ Draft { op: Op::Call { a, arguments, .. }, .. }))) => {
                self.code.commit(Draft { op: Op::TailCall { a, arguments }, ..call });
                Op::Return { a, count: Count::OPEN }
            }
            (1.., last) | (0, last @ Some(Operand::Multiple(_))) => {
                Op::Return { a: first, count: self.end_with_all(first, last)? }
            }
            (0, Some(only)) => Op::Return { a: self.register(only)?, count: Count::exactly(1) },
        };
        self.code.emit(op);
        Ok(())
    }

    pub(super) fn target(&mut self) -> std::result::Result<(), Rejection> {
        let place = match *self.pop().last_link() {
            Operand::Place(place) => place,
            // It would still be a variable if `=` or `,` followed.
            Operand::Constant(value) if is_library(value) => {
                return Err(SyntaxError::Expected(Token::Byte(b'=')).into());
            }
            _ => return Err(SyntaxError::NotAssignable.into()),
        };
        if let Place::Local(variable) = place {
            self.preserve_for_targets(variable)?;
        }
        self.targets.push(place);
        Ok(Limited::Targets.check(self.targets.len(), self.frame.first_line)?)
    }

    /// Targets are written from right to left. So in `t[i], i = …`, the first one needs a copy of the old `i`.
    fn preserve_for_targets(&mut self, variable: u8) -> Result {
        let registers = self.targets.iter_mut().flat_map(|target| match target {
            Place::Index { table, key } => [Some(table), Some(key)],
            Place::Field { table, .. } => [Some(table), None],
            _ => [None, None],
        });
        let mut uses = registers.flatten().filter(|register| **register == variable).peekable();
        if uses.peek().is_some() {
            self.code.emit(Op::Move { a: self.frame.used, b: variable });
            let copy = self.frame.allocate(1)?;
            for register in uses {
                *register = copy;
            }
        }
        Ok(())
    }

    fn assign(&mut self, before_last: usize, last: Option<Operand>) -> Result {
        match last {
            // This value is written first, so it need not wait in a register.
            Some(last) if before_last + 1 == self.targets.len() => {
                let target = take_top(&mut self.targets);
                self.write(target, last)?;
            }
            _ => self.end_with_exactly(self.targets.len(), before_last, last)?,
        }
        while let Some(target) = self.targets.pop() {
            self.write(target, Operand::Register(self.frame.used - 1))?;
        }
        Ok(())
    }

    /// Pops a value and a place, and assigns. A table stays in its register.
    pub(super) fn assign_top(&mut self) -> Result {
        let value = self.pop();
        let Operand::Place(place) = self.pop() else {
            unreachable!("the grammar puts a place before the value")
        };
        self.write(place, value)?;
        if let Place::Index { key, .. } = place {
            self.frame.free_from(key);
        }
        Ok(())
    }

    pub(super) fn define(&mut self, line: u32) -> Result {
        self.assign_top()?;
        *top(&mut self.code.lines) = line;
        self.frame.free_temporaries();
        Ok(())
    }

    pub(super) fn end_local_function(&mut self) {
        let closure = self.pop();
        self.load(self.frame.variables() - 1, closure);
        self.frame.postpone_newest(self.code.len());
    }

    pub(super) fn begin_table(&mut self) -> Result {
        let creation = self.code.emit(Op::NewTable { a: self.frame.used, array: 0, hash: 0 }) as usize;
        let table = self.frame.allocate(1)?;
        self.constructors.push(Constructor { table, creation, stored_items: 0, newest_item: None, keys: 0 });
        Ok(())
    }

    pub(super) fn table_entry(&mut self) -> Result {
        let Some(item) = top(&mut self.constructors).newest_item.take() else { return Ok(()) };
        if usize::from(self.append(item)? - top(&mut self.constructors).table) == FLUSH {
            self.store_items()?;
        }
        Ok(())
    }

    pub(super) fn table_item(&mut self) {
        top(&mut self.constructors).newest_item = Some(self.pop());
    }

    pub(super) fn table_key(&mut self) {
        let constructor = top(&mut self.constructors);
        constructor.keys += 1;
        self.operands.push(Operand::Register(constructor.table));
    }

    pub(super) fn end_table(&mut self) -> Result {
        self.store_items()?;
        let Constructor { table, creation, stored_items, keys, .. } = take_top(&mut self.constructors);
        self.code.ops[creation] =
            Op::NewTable { a: table, array: size_byte(stored_items), hash: size_byte(keys) };
        self.operands.push(Operand::Register(table));
        Ok(())
    }

    fn store_items(&mut self) -> Result {
        let constructor = top(&mut self.constructors);
        let Constructor { table, stored_items, .. } = *constructor;
        let last = constructor.newest_item.take();
        let count = self.end_with_all(table + 1, last)?;
        if count != Count::exactly(0) {
            self.code.emit(Op::SetList { a: table, count, offset: stored_items as u32 });
        }
        // A final call or `...` does not count for the table's initial size.
        top(&mut self.constructors).stored_items +=
            usize::from(self.frame.used - (table + 1)) - usize::from(count == Count::OPEN);
        self.frame.free_from(table + 1);
        Ok(())
    }
}
