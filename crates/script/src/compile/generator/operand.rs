//! Operands, and how they reach registers.
//!
//! An operand holds back its last instruction as a [`Draft`]. Its consumer completes that, so a result is computed straight into the register
//! that needs it. No other instruction may be committed meanwhile, which is why events such as `Infix` announce the next operand.

use super::code::Draft;
use super::logic::Chain;
use super::{Builder, Result};
use crate::compile::bytecode::{LEFT_CONSTANT, RIGHT_CONSTANT};
use crate::machine::op::{Count, Op};
use crate::value::{StringId, Value};

#[derive(Debug)]
#[must_use]
pub(super) enum Operand {
    Constant(Value),
    /// The index of a constant that an instruction of a chunk can read instead of a register.
    Inline(u8),
    Register(u8),
    Place(Place),
    /// An instruction without a destination.
    Computed(Draft),
    /// A call or `...`, without a number of results.
    Multiple(Draft),
    /// A jump without a target, which is taken if the operand is true.
    Comparison(Draft),
    Chain(Box<Chain>),
}

/// Something that can be read or assigned to.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place {
    Local(u8),
    Upvalue(u8),
    Global(StringId),
    Index { table: u8, key: u8 },
    Field { table: u8, k: u16 },
}

impl Builder<'_> {
    /// Reduces an operand to exactly one value, which cannot be assigned to.
    pub(super) fn evaluate(&mut self, operand: Operand) -> Operand {
        match operand {
            Operand::Place(place) => self.read(place),
            Operand::Multiple(call @ Draft { op: Op::Call { a, .. }, .. }) => {
                self.code.commit(call);
                Operand::Register(a)
            }
            Operand::Multiple(varargs) => Operand::Computed(varargs),
            value => value,
        }
    }

    /// Evaluates an operand for its last use, and frees its register.
    fn consume(&mut self, operand: Operand) -> Operand {
        let value = self.evaluate(operand);
        if let Operand::Register(register) = *value.last_link() {
            self.frame.free_from(register);
        }
        value
    }

    fn read(&mut self, place: Place) -> Operand {
        let op = match place {
            Place::Local(register) => return Operand::Register(register),
            Place::Upvalue(upvalue) => Op::GetUpvalue { a: 0, upvalue },
            Place::Global(name) => Op::GetGlobal { a: 0, k: self.code.constant(Value::String(name)) },
            Place::Field { table, k } => {
                self.frame.free_from(table);
                Op::GetField { a: 0, b: table, k }
            }
            Place::Index { table, key } => {
                self.frame.free_from(table);
                self.frame.free_from(key);
                Op::GetIndex { a: 0, b: table, c: key }
            }
        };
        Operand::Computed(self.code.draft(op))
    }

    /// Assigns a value. Its register is freed, but not those of the place.
    pub(super) fn write(&mut self, place: Place, value: Operand) -> Result {
        let draft = match place {
            Place::Local(register) => {
                let value = self.consume(value);
                self.load(register, value);
                return Ok(());
            }
            Place::Upvalue(upvalue) => self.with_register(value, |a| Op::SetUpvalue { a, upvalue })?,
            Place::Global(name) => {
                // The machine rejects the assignment without the name, and is not charged for it.
                let k = if self.is_chunk() { self.code.constant(Value::String(name)) } else { 0 };
                self.with_register(value, |a| Op::SetGlobal { a, k })?
            }
            Place::Field { table, k } => self.with_input(value, |c| Op::SetField { a: table, c, k })?,
            Place::Index { table, key } => {
                self.with_input(value, |c| Op::SetIndex { a: table, b: key, c })?
            }
        };
        self.code.commit(draft);
        Ok(())
    }

    /// Computes an operand into the register `a`.
    pub(super) fn load(&mut self, a: u8, operand: Operand) {
        let draft = match operand {
            Operand::Place(_) | Operand::Multiple(_) => {
                let value = self.evaluate(operand);
                return self.load(a, value);
            }
            Operand::Comparison(_) | Operand::Chain(_) => return self.load_chain(a, operand.into()),
            Operand::Constant(Value::Nil) => return self.code.emit_nil(a, 1, self.frame.variables()),
            Operand::Constant(Value::Bool(value)) => self.code.draft(Op::Bool { a, value, skip: false }),
            Operand::Constant(value) => {
                let k = self.code.constant(value);
                self.code.draft(Op::Constant { a, k })
            }
            Operand::Inline(k) => self.code.draft(Op::Constant { a, k: k.into() }),
            Operand::Register(b) if b == a => return,
            Operand::Register(b) => self.code.draft(Op::Move { a, b }),
            Operand::Computed(mut draft) => {
                *draft.op.destination().expect("the instruction computes a value") = a;
                draft
            }
        };
        self.code.commit(draft);
    }

    /// Computes an operand into a new register, directly above the earlier values. Returns that register.
    pub(super) fn append(&mut self, operand: Operand) -> Result<u8> {
        let value = self.consume(operand);
        let register = self.frame.allocate(1)?;
        self.load(register, value);
        Ok(register)
    }

    /// Appends the results of an [`Operand::Multiple`]. Only the first register is allocated.
    pub(super) fn append_results(&mut self, mut draft: Draft, count: Count) -> Result {
        match &mut draft.op {
            Op::Call { results, .. } => *results = count,
            varargs => *varargs = Op::Varargs { a: self.frame.allocate(1)?, count },
        }
        self.code.commit(draft);
        Ok(())
    }

    /// A register that has the operand. A variable is not copied.
    pub(super) fn register(&mut self, operand: Operand) -> Result<u8> {
        match self.evaluate(operand) {
            Operand::Register(register) => Ok(register),
            value => self.append(value),
        }
    }

    /// The operand in a register, where it can wait while others are computed.
    pub(super) fn held(&mut self, operand: Operand) -> Result<Operand> {
        self.register(operand).map(Operand::Register)
    }

    /// The operand as instructions can read it: from a register, or inline.
    pub(super) fn input(&mut self, operand: Operand) -> Result<Operand> {
        match operand {
            Operand::Inline(_) => Ok(operand),
            Operand::Constant(value) if let Some(k) = self.inline(value) => Ok(Operand::Inline(k)),
            _ => self.held(operand),
        }
    }

    /// A chunk can inline its first 256 constants. Once it has that many, it still inlines only the strings among them.
    fn inline(&mut self, value: Value) -> Option<u8> {
        let is_eligible =
            self.is_chunk() && (matches!(value, Value::String(_)) || self.code.constants.len() < 256);
        is_eligible.then(|| self.code.constant(value))?.try_into().ok()
    }

    /// Drafts an instruction that consumes an operand from a register.
    pub(super) fn with_register(&mut self, operand: Operand, op: impl FnOnce(u8) -> Op) -> Result<Draft> {
        let register = self.register(operand)?;
        self.frame.free_from(register);
        Ok(self.code.draft(op(register)))
    }

    /// Drafts an instruction that consumes an [input](Self::input).
    pub(super) fn with_input(&mut self, operand: Operand, op: impl FnOnce(u8) -> Op) -> Result<Draft> {
        self.with_inputs(operand, Operand::Inline(0), |input, _| op(input))
    }

    /// Drafts an instruction that consumes two [inputs](Self::input).
    pub(super) fn with_inputs(
        &mut self,
        left: Operand,
        right: Operand,
        op: impl FnOnce(u8, u8) -> Op,
    ) -> Result<Draft> {
        // The right one comes first, because it may be a draft.
        let right = self.input(right)?;
        let left = self.input(left)?;
        let mut fields = [LEFT_CONSTANT, RIGHT_CONSTANT];
        let mut constants = [0; 2];
        for (side, input) in [&left, &right].into_iter().enumerate() {
            match *input {
                Operand::Inline(k) => constants[side] = k,
                Operand::Register(register) => {
                    fields[side] = register;
                    self.frame.free_from(register);
                }
                _ => unreachable!("an input is inline or in a register"),
            }
        }
        let mut draft = self.code.draft(op(fields[0], fields[1]));
        draft.note.constants = constants;
        Ok(draft)
    }
}
