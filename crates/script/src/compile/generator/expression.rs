//! Literals, fields and operators.

use super::code::{Draft, UNRESOLVED};
use super::operand::{Operand, Place};
use super::{Builder, Result, is_library};
use crate::compile::event::{Binary, Unary};
use crate::machine::op::{Arithmetic, Count, Op};
use crate::value::{StringId, TableId, Value};
use crate::version::RedisVersion;

impl Builder<'_> {
    pub(super) fn literal(&mut self, value: Value) {
        if let Value::String(text) = value {
            self.number_string(text);
        }
        self.operands.push(Operand::Constant(value));
    }

    /// A chunk numbers its strings in the order of the source, even those that no instruction uses.
    fn number_string(&mut self, text: StringId) {
        if self.is_chunk() {
            self.code.constant(Value::String(text));
        }
    }

    pub(super) fn varargs(&mut self) {
        self.frame.uses_varargs = true;
        let draft = self.code.draft(Op::Varargs { a: 0, count: Count::exactly(1) });
        self.operands.push(Operand::Multiple(draft));
    }

    pub(super) fn closure(&mut self) {
        let draft = self.code.draft(Op::Closure { a: 0, function: self.functions.len() as u32 - 1 });
        self.operands.push(Operand::Computed(draft));
    }

    pub(super) fn global(&mut self, name: StringId, is_read: bool) {
        self.number_string(name);
        let known = self.library_field(self.unit.globals.filter(|_| is_read), name);
        self.operands.push(known.unwrap_or(Operand::Place(Place::Global(name))));
    }

    fn library_field(&self, library: Option<TableId>, name: StringId) -> Option<Operand> {
        let value = self.unit.image.field(library?, name);
        is_library(value).then_some(Operand::Constant(value))
    }

    /// The library that an operand is known to be.
    fn library(&self, operand: &Operand) -> Option<TableId> {
        // Logs of level 1 are replayed with the fault that `abandon_exits` describes.
        let is_frozen = self.unit.image.version == RedisVersion::V7_0;
        let operand = if is_frozen { operand.last_link() } else { operand };
        match *operand {
            Operand::Constant(Value::Table(library)) => Some(library),
            _ => None,
        }
    }

    pub(super) fn dot(&mut self, table: Operand) -> Result<Operand> {
        if self.library(&table).is_some() { Ok(table) } else { self.held(table) }
    }

    pub(super) fn field(&mut self, table: Operand, name: StringId, is_read: bool) -> Result<Operand> {
        match self.library_field(self.library(&table).filter(|_| is_read), name) {
            Some(known) => {
                self.abandon_exits(table);
                Ok(known)
            }
            None => self.index(table, Operand::Constant(Value::String(name))),
        }
    }

    /// Computes as much of a key as belongs to the line before its closing bracket.
    pub(super) fn key(&mut self, key: Operand) -> Result<Operand> {
        match key {
            Operand::Chain(_) if self.is_chunk() => self.held(key),
            _ => Ok(self.evaluate(key)),
        }
    }

    pub(super) fn index(&mut self, table: Operand, key: Operand) -> Result<Operand> {
        let table = self.register(table)?;
        if let Operand::Constant(name @ Value::String(_)) = key
            && let Some(k) = self.machine_constant(name)
        {
            return Ok(Operand::Place(Place::Field { table, k }));
        }
        Ok(Operand::Place(match self.input(key)? {
            Operand::Inline(k) => Place::Field { table, k: k.into() },
            key => Place::Index { table, key: self.register(key)? },
        }))
    }

    /// The index of a constant, if an instruction of the machine can hold it in a field of type `K`.
    fn machine_constant<K: TryFrom<u32>>(&mut self, value: Value) -> Option<K> {
        if self.is_chunk() { None } else { self.code.constant(value).try_into().ok() }
    }

    /// Appends a method and its object, as the function and the first argument of a call.
    pub(super) fn method(&mut self, object: Operand, name: StringId) -> Result<Operand> {
        self.number_string(name);
        let name = Value::String(name);
        let b = self.register(object)?;
        self.frame.free_from(b);
        let a = self.frame.allocate(2)?;
        let lookup = match self.machine_constant(name) {
            Some(k) => self.code.draft(Op::Method { a, b, k }),
            None if self.is_chunk() => {
                self.with_input(Operand::Constant(name), |input| Op::Method { a, b, k: input.into() })?
            }
            None => {
                self.code.emit(Op::Move { a: a + 1, b });
                self.load(a, Operand::Constant(name));
                self.code.draft(Op::GetIndex { a, b: a + 1, c: a })
            }
        };
        self.code.commit(lookup);
        Ok(Operand::Register(a))
    }

    pub(super) fn unary(&mut self, operator: Unary, operand: Operand, line: Option<u32>) -> Result<Operand> {
        let draft = match (operator, operand) {
            (Unary::Not, operand) => return self.not(operand),
            (Unary::Negate, Operand::Constant(Value::Number(number))) => {
                return Ok(Operand::Constant(Value::Number(-number)));
            }
            (Unary::Negate, operand) => self.with_register(operand, |b| Op::Negate { a: 0, b })?,
            (Unary::Length, operand) => self.with_register(operand, |b| Op::Length { a: 0, b })?,
        };
        Ok(Operand::Computed(draft.on_line(line)))
    }

    /// Lets a left operand wait for the right one. A constant stays one while it may still be folded, or become part of the instruction.
    pub(super) fn infix(&mut self, operator: Binary) -> Result {
        match (operator, self.operands.last()) {
            (Binary::Logical { decided_by }, _) => self.begin_logical(decided_by),
            (Binary::Concat, _) => {
                self.map_top(|function, left| function.append(left).map(Operand::Register))
            }
            (Binary::Arithmetic(_), Some(Operand::Constant(Value::Number(_)))) => Ok(()),
            (_, Some(Operand::Constant(_))) if !self.is_chunk() => Ok(()),
            _ => self.map_top(Builder::input),
        }
    }

    /// Applies an operator. Its left operand is on the stack, unless it has become jumps.
    pub(super) fn binary(&mut self, operator: Binary, right: Operand, line: Option<u32>) -> Result<Operand> {
        Ok(match operator {
            Binary::Logical { decided_by } => self.end_logical(decided_by, right),
            Binary::Arithmetic(op) => self.arithmetic(op, right, line)?,
            Binary::Concat => Operand::Computed(self.concat(right, line)?),
            Binary::Equal { is_negated } => {
                Operand::Comparison(self.equal(!is_negated, right)?.on_line(line))
            }
            Binary::Less { or_equal, is_mirrored } => {
                let left = self.pop();
                let jump = self.with_inputs(left, right, |left, right| {
                    let [a, b] = if is_mirrored { [right, left] } else { [left, right] };
                    let to = UNRESOLVED;
                    if or_equal {
                        Op::LessEqual { when: true, a, b, to }
                    } else {
                        Op::Less { when: true, a, b, to }
                    }
                })?;
                Operand::Comparison(jump.on_line(line))
            }
        })
    }

    fn arithmetic(&mut self, op: Arithmetic, right: Operand, line: Option<u32>) -> Result<Operand> {
        let draft = match (self.pop(), right) {
            (Operand::Constant(Value::Number(left)), Operand::Constant(Value::Number(right)))
                if let Some(result) = self.fold(op, left, right) =>
            {
                return Ok(Operand::Constant(Value::Number(result)));
            }
            (left, Operand::Constant(number @ Value::Number(_)))
                if let Some(k) = self.machine_constant(number) =>
            {
                self.with_register(left, |b| Op::ArithmeticConstant { op, a: 0, b, k })?
            }
            (left, right) => self.with_inputs(left, right, |b, c| Op::Arithmetic { op, a: 0, b, c })?,
        };
        Ok(Operand::Computed(draft.on_line(line)))
    }

    /// The result of an operation on constants. NaN and divisions by zero are left to run time.
    fn fold(&self, op: Arithmetic, left: f64, right: f64) -> Option<f64> {
        match op {
            Arithmetic::Divide | Arithmetic::Modulo if right == 0.0 => None,
            _ => Some(op.apply(left, right, &self.unit.meter.powers)).filter(|result| !result.is_nan()),
        }
    }

    fn concat(&mut self, right: Operand, line: Option<u32>) -> Result<Draft> {
        let left = self.pop();
        let b = self.register(left)?;
        let draft = match right {
            // Its registers directly follow the left operand, so one instruction joins them all.
            Operand::Computed(rest @ Draft { op: Op::Concat { c, .. }, .. }) => {
                Draft { op: Op::Concat { a: 0, b, c }, ..rest }
            }
            _ => {
                let c = self.append(right)?;
                self.code.draft(Op::Concat { a: 0, b, c }).on_line(line)
            }
        };
        self.frame.free_from(b);
        Ok(draft)
    }

    fn equal(&mut self, when: bool, right: Operand) -> Result<Draft> {
        // The machine has an instruction for a constant on the right.
        let (left, right) = match (self.pop(), right) {
            both @ (_, Operand::Constant(_)) => both,
            (constant @ Operand::Constant(_), other) => (self.held(other)?, constant),
            both => both,
        };
        match right {
            Operand::Constant(value) if let Some(k) = self.machine_constant(value) => {
                self.with_register(left, |a| Op::EqualConstant { when, a, k, to: UNRESOLVED })
            }
            _ => self.with_inputs(left, right, |a, b| Op::Equal { when, a, b, to: UNRESOLVED }),
        }
    }
}
