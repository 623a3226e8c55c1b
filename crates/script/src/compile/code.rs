//! Instructions of one function while it is compiled: registers, constants, expressions and jumps.
//!
//! An expression stays a description as long as possible, so that its value goes into the right register at once. A jump whose target is not
//! known yet is part of a list: its target field holds the next jump of the list.
//!
//! With a [`Listing`], registers and constants are allocated exactly as in Lua 5.1. Such code is only encoded, and never runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::bytecode::{LEFT_CONSTANT, Listing, NO_REGISTER, Note, RIGHT_CONSTANT};
use crate::machine::meter::Meter;
use crate::machine::op::{Arithmetic, Capture, Count, Function, Local, Op};
use crate::value::{StringId, Value, sizes};

/// The end of a list of jumps.
pub(super) const NONE: u32 = u32::MAX;
const MAX_REGISTERS: usize = 250;

/// An expression whose value is not yet in a register.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expression {
    pub(super) kind: Kind,
    /// Jumps taken when the value is already known to be true.
    when_true: u32,
    /// Jumps taken when the value is already known to be false.
    when_false: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Constant(Value),
    /// A constant operand, by its place in the list. Only with a [`Listing`].
    Listed(u8),
    /// A local variable.
    Local(u8),
    /// A temporary value in a register.
    Register(u8),
    Upvalue(u8),
    Global(StringId),
    Index {
        table: u8,
        key: u8,
    },
    Field {
        table: u8,
        k: u16,
    },
    /// A comparison: the jump at this instruction is taken when it is true.
    Comparison(u32),
    /// An instruction whose destination is not yet chosen.
    Pending(u32),
    Call(u32),
    Varargs(u32),
}

impl Expression {
    pub(super) fn new(kind: Kind) -> Expression {
        Expression { kind, when_true: NONE, when_false: NONE }
    }

    pub(super) fn constant(value: Value) -> Expression {
        Expression::new(Kind::Constant(value))
    }

    fn has_jumps(&self) -> bool {
        self.when_true != self.when_false
    }

    /// Whether it can give any number of values.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.kind, Kind::Call(_) | Kind::Varargs(_))
    }

    fn number(&self) -> Option<f64> {
        match self.kind {
            Kind::Constant(Value::Number(number)) if !self.has_jumps() => Some(number),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binary {
    Arithmetic(Arithmetic),
    Concat,
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    And,
    Or,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unary {
    Negate,
    Not,
    Length,
}

/// A block: the scope of its local variables.
#[derive(Debug)]
pub(super) struct Block {
    /// Number of variables outside.
    pub(super) variables: usize,
    /// Jumps out of the loop, if the block is one.
    pub(super) breaks: Option<u32>,
    /// Whether an inner function captures one of its variables.
    pub(super) is_captured: bool,
}

/// A function while it is compiled.
pub(super) struct Code<'m> {
    meter: &'m Meter,
    /// Where its definition begins; zero for a whole source.
    pub(super) first_line: u32,
    /// The line of the last token that was passed.
    pub(super) line: u32,
    ops: Vec<Op>,
    lines: Vec<u32>,
    constants: Vec<Value>,
    /// Places of constants by type and bits.
    known: BTreeMap<(u8, u64), u32>,
    pub(super) functions: Vec<Function>,
    pub(super) captures: Vec<Capture>,
    pub(super) capture_names: Vec<StringId>,
    locals: Vec<Local>,
    /// The visible local variables: their places in `locals`. A variable's register is its place here.
    pub(super) variables: Vec<usize>,
    pub(super) blocks: Vec<Block>,
    /// The first free register.
    pub(super) free: usize,
    registers: usize,
    pub(super) parameters: usize,
    pub(super) has_varargs: bool,
    /// Whether `...` occurs. Then there is no table `arg`.
    pub(super) uses_varargs: bool,
    /// Whether the variable `arg` after the parameters occurs.
    uses_arg: bool,
    pub(super) is_captured: bool,
    /// The last instruction that may be the target of a jump.
    label: u32,
    /// Present if the code becomes a binary chunk.
    pub(super) listing: Option<Listing>,
}

impl<'m> Code<'m> {
    pub(super) fn new(meter: &'m Meter, first_line: u32, is_listed: bool) -> Code<'m> {
        Code {
            meter,
            first_line,
            line: first_line,
            ops: Vec::new(),
            lines: Vec::new(),
            constants: Vec::new(),
            known: BTreeMap::new(),
            functions: Vec::new(),
            captures: Vec::new(),
            capture_names: Vec::new(),
            locals: Vec::new(),
            variables: Vec::new(),
            blocks: Vec::new(),
            free: 0,
            registers: 2,
            parameters: 0,
            has_varargs: false,
            uses_varargs: false,
            uses_arg: false,
            is_captured: false,
            label: NONE,
            listing: is_listed.then(Listing::default),
        }
    }

    pub(super) fn finish(self, source: StringId, text: Option<Arc<[u8]>>, ordinal: usize) -> Function {
        let function = Function {
            code: self.ops.into(),
            lines: self.lines.into(),
            constants: self.constants.into(),
            functions: self.functions.into(),
            captures: self.captures.into(),
            capture_names: self.capture_names.into(),
            locals: self.locals.into(),
            parameters: self.parameters as u8,
            has_varargs: self.has_varargs,
            has_arg: self.uses_arg && !self.uses_varargs,
            is_captured: self.is_captured,
            registers: self.registers as u8,
            source,
            text,
            ordinal,
        };
        self.meter.take(function.bytes() - function.functions.iter().map(Function::bytes).sum::<usize>());
        function
    }

    // Instructions

    /// The place of the next instruction.
    pub(super) fn here(&self) -> u32 {
        self.ops.len() as u32
    }

    /// The place of the next instruction, as a target of jumps.
    pub(super) fn label(&mut self) -> u32 {
        self.label = self.here();
        self.label
    }

    pub(super) fn emit(&mut self, op: Op) -> u32 {
        if let Some(listing) = &mut self.listing {
            self.meter.take(sizes::DUMP_NOTE);
            listing.notes.push(Note { line: self.line, ..std::mem::take(&mut listing.next) });
        }
        self.ops.push(op);
        self.lines.push(self.line);
        self.here() - 1
    }

    /// Sets registers to nil. Lua omits that at the start of a function, and merges adjacent ranges.
    pub(super) fn emit_nil(&mut self, first: u8, count: u8) {
        if self.listing.is_some() && self.label != self.here() {
            match self.ops.last_mut() {
                None if usize::from(first) >= self.variables.len() => return,
                Some(Op::Nil { a, count: merged }) if (*a..=*a + *merged).contains(&first) => {
                    *merged = (*merged).max(first + count - *a);
                    return;
                }
                _ => {}
            }
        }
        self.emit(Op::Nil { a: first, count });
    }

    pub(super) fn op(&mut self, at: u32) -> &mut Op {
        &mut self.ops[at as usize]
    }

    /// Says that the last instruction belongs to another line.
    pub(super) fn set_line(&mut self, line: u32) {
        if let Some(last) = self.lines.last_mut() {
            *last = line;
        }
    }

    /// The place of a constant in the function's list.
    pub(super) fn constant(&mut self, value: Value) -> u32 {
        let key = match value {
            Value::Nil => (0, 0),
            Value::Bool(value) => (1, u64::from(value)),
            // As in Lua 5.1, zero and minus zero are one constant: the first of them.
            Value::Number(number) => (2, (number + 0.0).to_bits()),
            Value::String(id) => (3, u64::from(id.0)),
            Value::Table(id) => (4, u64::from(id.0)),
            Value::Native(id) => (5, u64::from(id.0)),
            Value::Function(_) | Value::Thread(_) | Value::Null => {
                unreachable!("a source has no such constants")
            }
        };
        let next = self.constants.len() as u32;
        let place = *self.known.entry(key).or_insert(next);
        if place == next {
            self.constants.push(value);
        }
        place
    }

    /// The parser has read a string or a name that becomes a constant. Lua lists it at once.
    pub(super) fn mention(&mut self, text: StringId) {
        if self.listing.is_some() {
            self.constant(Value::String(text));
        }
    }

    // Registers

    pub(super) fn reserve(&mut self, count: usize) -> Result<(), &'static str> {
        let needed = self.free + count;
        if needed >= MAX_REGISTERS {
            return Err("function or expression too complex");
        }
        self.registers = self.registers.max(needed);
        self.free = needed;
        Ok(())
    }

    fn release(&mut self, register: u8) {
        if usize::from(register) >= self.variables.len() && usize::from(register) + 1 == self.free {
            self.free -= 1;
        }
    }

    /// Releases the registers of two operands, the higher one first.
    fn release_both(&mut self, a: u8, b: u8) {
        self.release(a.max(b));
        self.release(a.min(b));
    }

    fn release_expression(&mut self, expression: &Expression) {
        if let Kind::Register(register) = expression.kind {
            self.release(register);
        }
    }

    // Local variables

    pub(super) fn begin_variable(&mut self, name: StringId) {
        let from = self.here();
        self.variables.push(self.locals.len());
        self.locals.push(Local { name, from, to: from });
    }

    /// Lets the last variable exist only from the next instruction on.
    pub(super) fn restart_variable(&mut self) {
        let here = self.here();
        if let Some(local) = self.locals.last_mut() {
            local.from = here;
        }
    }

    pub(super) fn end_variables(&mut self, from: usize) {
        let here = self.here();
        for place in self.variables.drain(from..) {
            self.locals[place].to = here;
        }
    }

    pub(super) fn find_variable(&self, name: StringId) -> Option<u8> {
        self.meter.spend(self.variables.len() / 8);
        let place = self.variables.iter().rposition(|&place| self.locals[place].name == name)?;
        Some(place as u8)
    }

    pub(super) fn use_variable(&mut self, register: u8) {
        if self.has_varargs && usize::from(register) == self.parameters {
            self.uses_arg = true;
        }
    }

    // Jumps

    fn jump_target(&mut self, at: u32) -> &mut u32 {
        self.op(at).target().unwrap_or_else(|| unreachable!("the instruction jumps"))
    }

    pub(super) fn jump(&mut self) -> u32 {
        self.emit(Op::Jump { to: NONE })
    }

    pub(super) fn jump_to(&mut self, to: u32) {
        self.emit(Op::Jump { to });
    }

    /// Joins two lists of jumps.
    pub(super) fn join(&mut self, list: &mut u32, other: u32) {
        if other == NONE {
            return;
        }
        if *list == NONE {
            *list = other;
            return;
        }
        // The shorter way is usually through the newer list, which is `other`.
        let mut last = other;
        loop {
            self.meter.spend(1);
            match *self.jump_target(last) {
                NONE => break,
                next => last = next,
            }
        }
        *self.jump_target(last) = *list;
        *list = other;
    }

    pub(super) fn patch(&mut self, mut list: u32, to: u32) {
        while list != NONE {
            list = std::mem::replace(self.jump_target(list), to);
        }
    }

    pub(super) fn patch_here(&mut self, list: u32) {
        let here = self.label();
        self.patch(list, here);
    }

    /// Patches jumps that bring a value along into `register`, and the others to code that makes the value.
    fn patch_values(&mut self, mut list: u32, register: u8, with_value: u32, without: u32) {
        while list != NONE {
            if let Some(listing) = &mut self.listing {
                listing.notes[list as usize].ends_expression = true;
            }
            let to = match self.op(list) {
                Op::Test { a, .. } if *a != NO_REGISTER => {
                    *a = register;
                    with_value
                }
                _ => without,
            };
            list = std::mem::replace(self.jump_target(list), to);
        }
    }

    fn lacks_value(&mut self, mut list: u32) -> bool {
        while list != NONE {
            match self.op(list) {
                Op::Test { a, .. } if *a != NO_REGISTER => {}
                _ => return true,
            }
            list = *self.jump_target(list);
        }
        false
    }

    // Expressions

    /// Turns a variable into its value.
    pub(super) fn discharge(&mut self, expression: &mut Expression) {
        let pending = match expression.kind {
            Kind::Local(register) => {
                expression.kind = Kind::Register(register);
                return;
            }
            Kind::Upvalue(upvalue) => Op::GetUpvalue { a: 0, upvalue },
            Kind::Global(name) => {
                let k = self.constant(Value::String(name));
                Op::GetGlobal { a: 0, k }
            }
            Kind::Index { table, key } => {
                self.release_both(table, key);
                Op::GetIndex { a: 0, b: table, c: key }
            }
            Kind::Field { table, k } => {
                self.release(table);
                Op::GetField { a: 0, b: table, k }
            }
            Kind::Call(at) => {
                // One result; it replaces the function.
                let Op::Call { a, results, .. } = self.op(at) else { unreachable!("the place of a call") };
                *results = Count::exactly(1);
                expression.kind = Kind::Register(*a);
                return;
            }
            Kind::Varargs(at) => {
                if let Op::Varargs { count, .. } = self.op(at) {
                    *count = Count::exactly(1);
                }
                expression.kind = Kind::Pending(at);
                return;
            }
            Kind::Constant(_)
            | Kind::Listed(_)
            | Kind::Register(_)
            | Kind::Comparison(_)
            | Kind::Pending(_) => return,
        };
        expression.kind = Kind::Pending(self.emit(pending));
    }

    /// Says how many results a call or `...` has to give.
    pub(super) fn set_results(&mut self, expression: &Expression, wanted: Count) -> Result<(), &'static str> {
        match expression.kind {
            Kind::Call(at) => {
                if let Op::Call { results, .. } = self.op(at) {
                    *results = wanted;
                }
            }
            Kind::Varargs(at) => {
                let register = self.free as u8;
                if let Op::Varargs { a, count } = self.op(at) {
                    *a = register;
                    *count = wanted;
                }
                self.reserve(1)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Puts the value into a register, without regard to jumps.
    fn load_value(&mut self, expression: &mut Expression, register: u8) {
        self.discharge(expression);
        match expression.kind {
            Kind::Constant(Value::Nil) => self.emit_nil(register, 1),
            Kind::Constant(Value::Bool(value)) => {
                self.emit(Op::Bool { a: register, value, skip: false });
            }
            Kind::Constant(value) => {
                let k = self.constant(value);
                self.emit(Op::Constant { a: register, k });
            }
            Kind::Register(from) => {
                if from != register {
                    self.emit(Op::Move { a: register, b: from });
                }
            }
            Kind::Pending(at) => set_destination(self.op(at), register),
            _ => return,
        }
        expression.kind = Kind::Register(register);
    }

    /// Puts the value into a register, also when it comes from one of several places.
    pub(super) fn load_into(&mut self, expression: &mut Expression, register: u8) {
        self.load_value(expression, register);
        if let Kind::Comparison(at) = expression.kind {
            self.join(&mut expression.when_true, at);
        }
        if expression.has_jumps() {
            let (mut make_false, mut make_true) = (NONE, NONE);
            if self.lacks_value(expression.when_true) || self.lacks_value(expression.when_false) {
                let over = if matches!(expression.kind, Kind::Comparison(_)) { NONE } else { self.jump() };
                make_false = self.emit(Op::Bool { a: register, value: false, skip: true });
                make_true = self.emit(Op::Bool { a: register, value: true, skip: false });
                self.patch_here(over);
            }
            let here = self.label();
            self.patch_values(expression.when_false, register, here, make_false);
            self.patch_values(expression.when_true, register, here, make_true);
        }
        *expression = Expression::new(Kind::Register(register));
    }

    pub(super) fn load_next(&mut self, expression: &mut Expression) -> Result<u8, &'static str> {
        self.discharge(expression);
        self.release_expression(expression);
        self.reserve(1)?;
        let register = (self.free - 1) as u8;
        self.load_into(expression, register);
        Ok(register)
    }

    pub(super) fn load_any(&mut self, expression: &mut Expression) -> Result<u8, &'static str> {
        self.discharge(expression);
        if let Kind::Register(register) = expression.kind {
            if !expression.has_jumps() {
                return Ok(register);
            }
            if usize::from(register) >= self.variables.len() {
                self.load_into(expression, register);
                return Ok(register);
            }
        }
        self.load_next(expression)
    }

    /// Leaves constants as they are, so that an instruction can contain them.
    fn load_operand(&mut self, expression: &mut Expression) -> Result<(), &'static str> {
        match expression.kind {
            Kind::Listed(_) => return Ok(()),
            Kind::Constant(value) if !expression.has_jumps() => {
                if self.listing.is_none() {
                    return Ok(());
                }
                // Lua does not search a list that is too long for an operand, except for strings.
                if (matches!(value, Value::String(_)) || u8::try_from(self.constants.len()).is_ok())
                    && let Ok(k) = u8::try_from(self.constant(value))
                {
                    expression.kind = Kind::Listed(k);
                    return Ok(());
                }
            }
            _ => {}
        }
        self.load_any(expression).map(drop)
    }

    /// The operands of the next instruction, the left one first. They are registers, unless a [`Listing`] notes constants.
    fn operands<const N: usize>(
        &mut self,
        expressions: [&mut Expression; N],
    ) -> Result<[u8; N], &'static str> {
        let mut operands = [0; N];
        let mut constants = [0; 2];
        for (side, expression) in expressions.into_iter().enumerate().rev() {
            if self.listing.is_some() {
                self.load_operand(expression)?;
            }
            operands[side] = if let Kind::Listed(k) = expression.kind {
                constants[side] = k;
                [LEFT_CONSTANT, RIGHT_CONSTANT][side]
            } else {
                self.load_any(expression)?
            };
        }
        if let Some(listing) = &mut self.listing {
            listing.next.constants = constants;
        }
        Ok(operands)
    }

    /// Stores a value in a variable.
    pub(super) fn store(
        &mut self,
        variable: &Expression,
        value: &mut Expression,
    ) -> Result<(), &'static str> {
        let op = match variable.kind {
            Kind::Local(register) => {
                self.release_expression(value);
                self.load_into(value, register);
                return Ok(());
            }
            Kind::Upvalue(upvalue) => Op::SetUpvalue { a: self.load_any(value)?, upvalue },
            Kind::Global(name) => {
                let register = self.load_any(value)?;
                let k = self.listing.is_some().then(|| self.constant(Value::String(name)));
                if let (Some(listing), Some(k)) = (&mut self.listing, k) {
                    listing.next.global = (register, k);
                }
                Op::SetGlobal
            }
            Kind::Index { table, key } => Op::SetIndex { a: table, b: key, c: self.operands([value])?[0] },
            Kind::Field { table, k } => Op::SetField { a: table, c: self.operands([value])?[0], k },
            _ => unreachable!("the parser checks that it is a variable"),
        };
        self.emit(op);
        self.release_expression(value);
        Ok(())
    }

    /// `table[key]`
    pub(super) fn index(&mut self, table: &mut Expression, mut key: Expression) -> Result<(), &'static str> {
        let Kind::Register(register) = table.kind else { unreachable!("the table is in a register") };
        if self.listing.is_some() {
            self.load_operand(&mut key)?;
            if let Kind::Listed(k) = key.kind {
                table.kind = Kind::Field { table: register, k: k.into() };
                return Ok(());
            }
        } else if let Kind::Constant(value @ Value::String(_)) = key.kind
            && !key.has_jumps()
            && let Ok(k) = u16::try_from(self.constant(value))
        {
            table.kind = Kind::Field { table: register, k };
            return Ok(());
        }
        let key = self.load_any(&mut key)?;
        table.kind = Kind::Index { table: register, key };
        Ok(())
    }

    /// `object:name`: the function and the object come into the next two registers.
    pub(super) fn method(&mut self, object: &mut Expression, name: StringId) -> Result<(), &'static str> {
        self.mention(name);
        let from = self.load_any(object)?;
        self.release(from);
        let a = self.free as u8;
        let k = self.constant(Value::String(name));
        self.reserve(2)?;
        match u16::try_from(k) {
            _ if self.listing.is_some() => {
                // Here `k` is an operand.
                let [key] = self.operands([&mut Expression::constant(Value::String(name))])?;
                self.emit(Op::Method { a, b: from, k: key.into() });
                self.release(key);
            }
            Ok(k) => {
                self.emit(Op::Method { a, b: from, k });
            }
            Err(_) => {
                self.emit(Op::Move { a: a + 1, b: from });
                self.emit(Op::Constant { a, k });
                self.emit(Op::GetIndex { a, b: a + 1, c: a });
            }
        }
        *object = Expression::new(Kind::Register(a));
        Ok(())
    }

    /// Goes on if the value is as true as `wanted`, and jumps otherwise.
    fn branch(&mut self, expression: &mut Expression, wanted: bool) -> Result<(), &'static str> {
        self.discharge(expression);
        let at = match expression.kind {
            Kind::Comparison(at) => {
                if wanted {
                    self.invert(at);
                }
                at
            }
            Kind::Constant(value) if value.is_true() == wanted => NONE,
            Kind::Pending(at) if at + 1 == self.here() && matches!(self.op(at), Op::Not { .. }) => {
                let Op::Not { b, .. } = *self.op(at) else { unreachable!("the guard checks it") };
                *self.op(at) = Op::Test { when: wanted, a: NO_REGISTER, b, to: NONE };
                if let Some(listing) = &mut self.listing {
                    listing.notes[at as usize].line = self.line;
                    self.set_line(self.line);
                }
                at
            }
            _ => {
                let b = self.load_bare(expression)?;
                self.release_expression(expression);
                self.emit(Op::Test { when: !wanted, a: b, b, to: NONE })
            }
        };
        let (leave, stay) = if wanted {
            (&mut expression.when_false, &mut expression.when_true)
        } else {
            (&mut expression.when_true, &mut expression.when_false)
        };
        self.join(leave, at);
        self.patch_here(std::mem::replace(stay, NONE));
        Ok(())
    }

    /// Puts the value into a register and leaves its jumps open.
    fn load_bare(&mut self, expression: &mut Expression) -> Result<u8, &'static str> {
        if let Kind::Register(register) = expression.kind {
            return Ok(register);
        }
        self.reserve(1)?;
        let register = (self.free - 1) as u8;
        self.load_value(expression, register);
        Ok(register)
    }

    fn invert(&mut self, at: u32) {
        match self.op(at) {
            Op::Equal { when, .. }
            | Op::Less { when, .. }
            | Op::LessEqual { when, .. }
            | Op::EqualConstant { when, .. } => *when = !*when,
            other => unreachable!("{other:?} is no comparison"),
        }
    }

    /// Goes on if the condition is true. Returns the jumps for the other case.
    pub(super) fn condition(&mut self, mut expression: Expression) -> Result<u32, &'static str> {
        if self.listing.is_some() && matches!(expression.kind, Kind::Constant(Value::Nil)) {
            expression.kind = Kind::Constant(Value::Bool(false));
        }
        self.branch(&mut expression, true)?;
        Ok(expression.when_false)
    }

    pub(super) fn unary(
        &mut self,
        operator: Unary,
        operand: &mut Expression,
        line: u32,
    ) -> Result<(), &'static str> {
        match operator {
            Unary::Not => return self.not(operand),
            Unary::Negate => {
                if let Some(number) = operand.number() {
                    operand.kind = Kind::Constant(Value::Number(-number));
                    return Ok(());
                }
            }
            Unary::Length => {}
        }
        let b = self.load_any(operand)?;
        self.release_expression(operand);
        let op = if operator == Unary::Negate { Op::Negate { a: 0, b } } else { Op::Length { a: 0, b } };
        *operand = Expression::new(Kind::Pending(self.emit(op)));
        self.set_line(line);
        Ok(())
    }

    fn not(&mut self, operand: &mut Expression) -> Result<(), &'static str> {
        self.discharge(operand);
        match operand.kind {
            Kind::Constant(value) => operand.kind = Kind::Constant(Value::Bool(!value.is_true())),
            Kind::Comparison(at) => self.invert(at),
            _ => {
                let b = self.load_bare(operand)?;
                self.release_expression(operand);
                operand.kind = Kind::Pending(self.emit(Op::Not { a: 0, b }));
            }
        }
        std::mem::swap(&mut operand.when_true, &mut operand.when_false);
        // The jumps would bring the operand along, which is not the value any more.
        for mut list in [operand.when_true, operand.when_false] {
            while list != NONE {
                if let Op::Test { a, .. } = self.op(list) {
                    *a = NO_REGISTER;
                }
                list = *self.jump_target(list);
            }
        }
        Ok(())
    }

    /// Prepares the left operand, before the right one is read.
    pub(super) fn left(&mut self, operator: Binary, left: &mut Expression) -> Result<(), &'static str> {
        match operator {
            Binary::And => self.branch(left, true),
            Binary::Or => self.branch(left, false),
            Binary::Concat => self.load_next(left).map(drop),
            Binary::Arithmetic(_) if left.number().is_some() => Ok(()),
            _ => self.load_operand(left),
        }
    }

    pub(super) fn binary(
        &mut self,
        operator: Binary,
        left: &mut Expression,
        mut right: Expression,
        line: u32,
    ) -> Result<(), &'static str> {
        match operator {
            Binary::And => {
                self.discharge(&mut right);
                self.join(&mut right.when_false, left.when_false);
                *left = right;
            }
            Binary::Or => {
                self.discharge(&mut right);
                self.join(&mut right.when_true, left.when_true);
                *left = right;
            }
            Binary::Concat => self.concat(left, right, line)?,
            Binary::Arithmetic(op) => self.arithmetic(op, left, right, line)?,
            Binary::Equal => self.compare_equal(left, right, true, line)?,
            Binary::NotEqual => self.compare_equal(left, right, false, line)?,
            Binary::Less => self.compare(left, right, false, line)?,
            Binary::LessEqual => self.compare(left, right, true, line)?,
            Binary::Greater => {
                self.compare_swapped(left, right, false, line)?;
            }
            Binary::GreaterEqual => {
                self.compare_swapped(left, right, true, line)?;
            }
        }
        Ok(())
    }

    fn concat(
        &mut self,
        left: &mut Expression,
        mut right: Expression,
        line: u32,
    ) -> Result<(), &'static str> {
        let Kind::Register(first) = left.kind else { unreachable!("the left operand is in a register") };
        self.load_or_leave_pending(&mut right)?;
        if let Kind::Pending(at) = right.kind
            && let Op::Concat { b, .. } = self.op(at)
            && *b == first + 1
        {
            // `a .. (b .. c)` joins three registers at once.
            *b = first;
            self.release(first);
            *left = right;
            return Ok(());
        }
        let last = self.load_next(&mut right)?;
        self.release(last);
        self.release(first);
        *left = Expression::new(Kind::Pending(self.emit(Op::Concat { a: 0, b: first, c: last })));
        self.set_line(line);
        Ok(())
    }

    /// Resolves jumps, and leaves a pending instruction pending.
    pub(super) fn load_or_leave_pending(&mut self, expression: &mut Expression) -> Result<(), &'static str> {
        if expression.has_jumps() {
            self.load_any(expression)?;
        } else {
            self.discharge(expression);
        }
        Ok(())
    }

    fn arithmetic(
        &mut self,
        op: Arithmetic,
        left: &mut Expression,
        mut right: Expression,
        line: u32,
    ) -> Result<(), &'static str> {
        if let (Some(a), Some(b)) = (left.number(), right.number()) {
            let divides = matches!(op, Arithmetic::Divide | Arithmetic::Modulo);
            let result = op.apply(a, b, &self.meter.powers);
            if !(result.is_nan() || divides && b == 0.0) {
                left.kind = Kind::Constant(Value::Number(result));
                return Ok(());
            }
        }
        let constant = match right.number() {
            Some(number) if self.listing.is_none() => {
                u16::try_from(self.constant(Value::Number(number))).ok()
            }
            _ => None,
        };
        let emitted = if let Some(k) = constant {
            let b = self.load_any(left)?;
            self.release_expression(left);
            self.emit(Op::ArithmeticConstant { op, a: 0, b, k })
        } else {
            let [b, c] = self.operands([left, &mut right])?;
            self.release_both(b, c);
            self.emit(Op::Arithmetic { op, a: 0, b, c })
        };
        *left = Expression::new(Kind::Pending(emitted));
        self.set_line(line);
        Ok(())
    }

    fn compare_equal(
        &mut self,
        left: &mut Expression,
        mut right: Expression,
        when: bool,
        line: u32,
    ) -> Result<(), &'static str> {
        self.load_operand(&mut right)?;
        if matches!(left.kind, Kind::Constant(_)) && !matches!(right.kind, Kind::Constant(_)) {
            std::mem::swap(left, &mut right);
        }
        let constant = match right.kind {
            Kind::Constant(value) => u8::try_from(self.constant(value)).ok(),
            _ => None,
        };
        let emitted = if let Some(k) = constant {
            let a = self.load_any(left)?;
            self.release_expression(left);
            self.emit(Op::EqualConstant { when, a, k, to: NONE })
        } else {
            let [a, b] = self.operands([left, &mut right])?;
            self.release_both(a, b);
            self.emit(Op::Equal { when, a, b, to: NONE })
        };
        *left = Expression::new(Kind::Comparison(emitted));
        self.set_line(line);
        Ok(())
    }

    fn compare(
        &mut self,
        left: &mut Expression,
        mut right: Expression,
        or_equal: bool,
        line: u32,
    ) -> Result<(), &'static str> {
        let [a, b] = self.operands([left, &mut right])?;
        self.emit_comparison(left, a, b, or_equal, line);
        Ok(())
    }

    /// `a > b` is `b < a`.
    fn compare_swapped(
        &mut self,
        left: &mut Expression,
        mut right: Expression,
        or_equal: bool,
        line: u32,
    ) -> Result<(), &'static str> {
        let [a, b] = self.operands([left, &mut right])?;
        self.emit_comparison(left, b, a, or_equal, line);
        Ok(())
    }

    fn emit_comparison(&mut self, result: &mut Expression, a: u8, b: u8, or_equal: bool, line: u32) {
        self.release_both(a, b);
        let emitted = if or_equal {
            self.emit(Op::LessEqual { when: true, a, b, to: NONE })
        } else {
            self.emit(Op::Less { when: true, a, b, to: NONE })
        };
        *result = Expression::new(Kind::Comparison(emitted));
        self.set_line(line);
    }
}

fn set_destination(op: &mut Op, register: u8) {
    match op {
        Op::GetUpvalue { a, .. }
        | Op::GetGlobal { a, .. }
        | Op::GetIndex { a, .. }
        | Op::GetField { a, .. }
        | Op::NewTable { a, .. }
        | Op::Arithmetic { a, .. }
        | Op::ArithmeticConstant { a, .. }
        | Op::Negate { a, .. }
        | Op::Not { a, .. }
        | Op::Length { a, .. }
        | Op::Concat { a, .. }
        | Op::Closure { a, .. }
        | Op::Varargs { a, .. } => *a = register,
        other => unreachable!("{other:?} gives no value"),
    }
}
