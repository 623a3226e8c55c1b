//! Scopes, branches and loops.
//!
//! Every way out of a scope closes its captured variables, or a closure would see the next value in the same register.

use std::mem::take;

use super::code::{Jumps, UNRESOLVED};
use super::{Builder, Result, take_top, top};
use crate::compile::error::SyntaxError;
use crate::compile::event::ForKind;
use crate::machine::op::Op;

/// An open `if` statement or loop.
#[derive(Default)]
pub(super) struct Control {
    is_loop: bool,
    /// The number of variables outside it.
    outer_variables: u8,
    /// The number of variables that a `for` loop names.
    named_variables: u8,
    /// Where an iteration starts.
    head: u32,
    /// Taken if the latest condition is false.
    if_false: Jumps,
    /// From `break`, or from the end of a branch.
    to_end: Jumps,
}

impl Builder<'_> {
    pub(super) fn begin_scope(&mut self) {
        self.scopes.push(self.frame.variables());
    }

    pub(super) fn end_scope(&mut self) {
        let first = take_top(&mut self.scopes);
        let end = self.code.len();
        self.close_captured(first);
        self.frame.end_variables(first, end);
        // A chunk merges no instructions across the end of a scope.
        self.code.label();
    }

    fn close_captured(&mut self, first: u8) {
        if self.frame.shares_from(first) {
            self.code.emit(Op::Close { a: first });
        }
    }

    pub(super) fn begin_control(&mut self, is_loop: bool) {
        self.controls.push(Control {
            is_loop,
            outer_variables: self.frame.variables(),
            ..Control::default()
        });
    }

    pub(super) fn end_control(&mut self) {
        let control = take_top(&mut self.controls);
        self.frame.end_variables(control.outer_variables, self.code.len());
        self.code.land_all(control.if_false);
        self.code.land_all(control.to_end);
    }

    /// Jumps to the end of the statement at this depth.
    fn leave(&mut self, depth: usize) {
        self.close_captured(self.controls[depth].outer_variables);
        self.controls[depth].to_end.add(self.code.emit_jump(), self.unit.meter);
    }

    pub(super) fn leave_loop(&mut self) -> std::result::Result<(), SyntaxError> {
        let depth = self.controls.iter().rposition(|control| control.is_loop);
        self.leave(depth.ok_or(SyntaxError::BreakOutsideLoop)?);
        Ok(())
    }

    pub(super) fn condition(&mut self) -> Result {
        top(&mut self.controls).if_false = self.exits_unless_top()?;
        Ok(())
    }

    /// Ends the code for a true condition, and begins that for a false one.
    pub(super) fn otherwise(&mut self) {
        self.leave(self.controls.len() - 1);
        self.code.land_all(take(&mut top(&mut self.controls).if_false));
    }

    pub(super) fn loop_head(&mut self) {
        top(&mut self.controls).head = self.code.label();
    }

    pub(super) fn again(&mut self) {
        self.code.emit(Op::Jump { to: top(&mut self.controls).head });
    }

    /// The condition of `repeat` lies inside the scope of the body, so both of its outcomes leave that scope.
    pub(super) fn until(&mut self) {
        let Control { outer_variables, head, .. } = *top(&mut self.controls);
        if !self.frame.shares_from(outer_variables) {
            self.code.aim_all(take(&mut top(&mut self.controls).if_false), head);
            self.end_scope();
        } else if self.is_chunk() {
            self.otherwise();
            self.end_scope();
            self.again();
        } else {
            let if_true = self.code.emit_jump();
            self.code.land_all(take(&mut top(&mut self.controls).if_false));
            self.close_captured(outer_variables);
            self.again();
            self.code.land(if_true);
            self.end_scope();
        }
    }

    /// A `for` loop is tested after its body, and is entered by a jump to that test.
    pub(super) fn begin_for_body(&mut self, kind: ForKind) -> Result {
        let control = top(&mut self.controls);
        self.code.emit(match kind {
            ForKind::Numeric => Op::ForPrepare { a: control.outer_variables, to: UNRESOLVED },
            ForKind::Iterator => Op::Jump { to: UNRESOLVED },
        });
        control.named_variables = self.announced.len() as u8;
        self.loop_head();
        self.begin_scope();
        self.allocate_announced()?;
        // A chunk closes the body's variables separately from the loop's.
        if self.is_chunk() {
            self.begin_scope();
        }
        Ok(())
    }

    pub(super) fn end_for_body(&mut self, kind: ForKind, line: u32) {
        if self.is_chunk() {
            self.end_scope();
        }
        self.end_scope();
        let Control { outer_variables: a, named_variables: count, head, .. } = *top(&mut self.controls);
        self.code.land(head - 1);
        let test = self.code.draft(match kind {
            ForKind::Numeric => Op::ForLoop { a, to: head },
            ForKind::Iterator => Op::ForEach { a, count, to: head },
        });
        self.code.commit(test.on_line(Some(line)));
    }
}
