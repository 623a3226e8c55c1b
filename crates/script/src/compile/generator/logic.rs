//! `and`, `or` and `not`, which compile to jumps.

use std::mem::take;

use super::code::{Draft, Jumps, UNRESOLVED};
use super::operand::Operand;
use super::{Builder, Result, take_top};
use crate::compile::bytecode::NO_REGISTER;
use crate::machine::op::Op;
use crate::value::Value;

/// Operands joined by `and` and `or`. All but the last have become jumps, which leave the chain as soon as its result is known.
#[derive(Debug)]
pub(super) struct Chain {
    /// The jumps with a false result, and those with a true one.
    exits: [Jumps; 2],
    /// The result if no jump is taken. It is [evaluated](Builder::evaluate), and is not itself a chain.
    last: Operand,
}

impl From<Operand> for Chain {
    fn from(operand: Operand) -> Chain {
        match operand {
            Operand::Chain(chain) => *chain,
            last => Chain { exits: Default::default(), last },
        }
    }
}

impl From<Chain> for Operand {
    fn from(chain: Chain) -> Operand {
        if chain.exits.iter().all(Jumps::is_empty) { chain.last } else { Operand::Chain(Box::new(chain)) }
    }
}

impl Operand {
    /// The last operand of a chain, or else the operand itself.
    pub(super) fn last_link(&self) -> &Operand {
        if let Operand::Chain(chain) = self { &chain.last } else { self }
    }
}

impl Builder<'_> {
    /// Pops a condition. Returns the jumps that are taken if it is false.
    pub(super) fn exits_unless_top(&mut self) -> Result<Jumps> {
        let mut condition = self.pop_chain();
        // A chunk tests false instead of nil.
        if self.is_chunk()
            && let Operand::Constant(nil @ Value::Nil) = &mut condition.last
        {
            *nil = Value::Bool(false);
        }
        self.exits_if(false, condition)
    }

    /// Pops the left operand of `and` or `or`.
    pub(super) fn begin_logical(&mut self, decided_by: bool) -> Result {
        let left = self.pop_chain();
        let shortcuts = self.exits_if(decided_by, left)?;
        self.shortcuts.push(shortcuts);
        Ok(())
    }

    pub(super) fn end_logical(&mut self, decided_by: bool, right: Operand) -> Operand {
        let mut chain = Chain::from(self.evaluate(right));
        chain.exits[usize::from(decided_by)].add_all(take_top(&mut self.shortcuts), self.unit.meter);
        chain.into()
    }

    fn pop_chain(&mut self) -> Chain {
        let top = self.pop();
        self.evaluate(top).into()
    }

    /// Ends a chain. Returns the jumps that are taken if its result is `truth`; otherwise, execution continues with the next instruction.
    fn exits_if(&mut self, truth: bool, mut chain: Chain) -> Result<Jumps> {
        let mut exits = take(&mut chain.exits[usize::from(truth)]);
        if let Some(jump) = self.jump_if(truth, chain.last)? {
            exits.add(self.code.commit(jump), self.unit.meter);
        }
        self.code.land_all(take(&mut chain.exits[usize::from(!truth)]));
        Ok(exits)
    }

    /// A jump that is taken if a value is `truth`; `None` if it never is.
    fn jump_if(&mut self, truth: bool, value: Operand) -> Result<Option<Draft>> {
        Ok(Some(match value {
            Operand::Constant(constant) if constant.is_true() != truth => return Ok(None),
            Operand::Comparison(jump) if truth => jump,
            Operand::Comparison(jump) => opposite(jump),
            // The result of `not` need not be computed.
            Operand::Computed(mut draft @ Draft { op: Op::Not { b, .. }, .. }) => {
                draft.op = Op::Test { when: !truth, a: NO_REGISTER, b, to: UNRESOLVED };
                draft.note.line = self.code.line;
                draft.on_line(self.is_chunk().then_some(self.code.line))
            }
            _ => self.with_register(value, |b| Op::Test { when: truth, a: b, b, to: UNRESOLVED })?,
        }))
    }

    pub(super) fn not(&mut self, operand: Operand) -> Result<Operand> {
        let Chain { exits: [if_false, if_true], last } = self.evaluate(operand).into();
        // The result is a boolean now, and no longer the value that an exit has tested.
        for exit in if_false.iter().chain(if_true.iter()) {
            if let Some(register) = result_register(&mut self.code.ops[exit]) {
                *register = NO_REGISTER;
            }
        }
        let last = match last {
            Operand::Constant(value) => Operand::Constant(Value::Bool(!value.is_true())),
            Operand::Comparison(jump) => Operand::Comparison(opposite(jump)),
            _ => Operand::Computed(self.with_register(last, |b| Op::Not { a: 0, b })?),
        };
        Ok(Chain { exits: [if_true, if_false], last }.into())
    }

    /// Computes the result of a chain into the register `a`. An exit either copies the value that it has tested, or goes to one of two
    /// instructions at the end, which load false and true.
    pub(super) fn load_chain(&mut self, a: u8, Chain { mut exits, last }: Chain) {
        let booleans = [Op::Bool { a, value: false, skip: true }, Op::Bool { a, value: true, skip: false }];
        let mut loaders = [UNRESOLVED; 2];
        if let Operand::Comparison(jump) = last {
            exits[1].add(self.code.commit(jump), self.unit.meter);
            loaders = booleans.map(|op| self.code.emit(op));
        } else {
            self.load(a, last);
            if exits
                .iter()
                .flat_map(Jumps::iter)
                .any(|exit| result_register(&mut self.code.ops[exit]).is_none())
            {
                let bypass = self.code.emit_jump();
                loaders = booleans.map(|op| self.code.emit(op));
                self.code.land(bypass);
            }
        }
        let end = self.code.label();
        for (exits, loader) in exits.iter().zip(loaders) {
            for exit in exits.iter() {
                if let Some(register) = result_register(&mut self.code.ops[exit]) {
                    *register = a;
                    self.code.aim(exit, end);
                } else {
                    self.code.aim(exit, loader);
                }
                if let Some(note) = self.code.notes.get_mut(exit) {
                    note.ends_expression = true;
                }
            }
        }
    }

    /// Reproduces a fault of level 1: `(t or string).len` is taken for `string.len`. Each exit leads to the next one, and the last one nowhere.
    pub(super) fn abandon_exits(&mut self, operand: Operand) {
        let Operand::Chain(chain) = operand else { return };
        for exits in &chain.exits {
            for (exit, next) in exits.iter().zip(exits.iter().skip(1)) {
                self.code.aim(exit, next as u32);
            }
        }
    }
}

/// Where an exit copies the chain's result to, if it has that result.
fn result_register(exit: &mut Op) -> Option<&mut u8> {
    exit.destination().filter(|register| **register != NO_REGISTER)
}

/// The jump for the other outcome of a comparison.
fn opposite(mut jump: Draft) -> Draft {
    let (Op::Equal { when, .. }
    | Op::EqualConstant { when, .. }
    | Op::Less { when, .. }
    | Op::LessEqual { when, .. }) = &mut jump.op
    else {
        unreachable!("the instruction compares")
    };
    *when = !*when;
    jump
}
