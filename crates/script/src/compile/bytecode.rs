//! The binary chunks of Lua 5.1 on a 64-bit little-endian CPU, which `string.dump` returns. As in Redis, nothing loads them.
//!
//! From level 3, `string.dump` returns the same chunk as Redis. It recompiles the function's whole source
//! with Lua's register and constant allocation, and is charged for that.

use crate::machine::meter::{Fault, Meter};
use crate::machine::op::{Capture, Count, Function, Op};
use crate::value::Value;
use crate::value::text::{Texts, until_nul};

/// Signature, version, format, byte order, the sizes of integers, lengths, instructions and numbers, and "not integral".
const HEADER: &[u8] = b"\x1bLua\x51\x00\x01\x04\x08\x04\x08\x00";

/// Operands that stand for the two [`Note::constants`]. No function uses these registers.
pub(super) const LEFT_CONSTANT: u8 = 253;
pub(super) const RIGHT_CONSTANT: u8 = 254;
/// The destination of a test whose operand is not the value of the expression. No function uses this register.
pub(super) const NO_REGISTER: u8 = 255;
/// Values that a table constructor collects before it stores them.
pub(super) const FLUSH: usize = 50;

/// Marks an operand B or C as a constant.
const CONSTANT: u32 = 1 << 8;
const MAX_C: u32 = (1 << 9) - 1;
const MAX_BX: u32 = (1 << 18) - 1;

/// What a binary chunk needs beyond a [`Function`].
pub(super) struct Listing {
    /// Zero for a whole source.
    pub(super) first_line: u32,
    pub(super) last_line: u32,
    pub(super) uses_varargs: bool,
    /// One for each instruction.
    pub(super) notes: Vec<Note>,
}

/// What a binary chunk needs beyond an [`Op`].
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Note {
    /// The line at which it was emitted, before any correction.
    pub(super) line: u32,
    pub(super) constants: [u8; 2],
    /// Whether it jumps to the end of an expression. Other jumps bypass a jump at their target.
    pub(super) ends_expression: bool,
}

/// The operations in the order of their numbers. Five more arithmetic operations follow `Add`.
#[derive(Clone, Copy)]
enum Opcode {
    Move,
    LoadK,
    LoadBool,
    LoadNil,
    GetUpval,
    GetGlobal,
    GetTable,
    SetGlobal,
    SetUpval,
    SetTable,
    NewTable,
    Method,
    Add,
    Unm = 18,
    Not,
    Len,
    Concat,
    Jmp,
    Eq,
    Lt,
    Le,
    Test,
    TestSet,
    Call,
    TailCall,
    Return,
    ForLoop,
    ForPrep,
    TForLoop,
    SetList,
    Close,
    Closure,
    Vararg,
}

impl Opcode {
    fn abc(self, a: impl Into<u32>, b: impl Into<u32>, c: impl Into<u32>) -> u32 {
        self.abx(a, b.into() << 9 | c.into())
    }

    fn ab(self, a: u8, b: impl Into<u32>) -> u32 {
        self.abc(a, b, 0_u8)
    }

    fn abx(self, a: impl Into<u32>, bx: u32) -> u32 {
        self as u32 | a.into() << 6 | bx << 14
    }
}

/// Encodes a function that was compiled with `listings`; `None` if an operand does not fit.
pub(super) fn encode(
    function: &Function,
    listings: &[Listing],
    texts: &Texts,
    meter: &Meter,
) -> Result<Option<Vec<u8>>, Fault> {
    let mut encoder = Encoder { listings, texts, meter, out: HEADER.to_vec(), fits: true };
    encoder.string(until_nul(texts.bytes(function.source)))?;
    encoder.function(function)?;
    Ok(encoder.fits.then_some(encoder.out))
}

struct Encoder<'a> {
    listings: &'a [Listing],
    texts: &'a Texts<'a>,
    meter: &'a Meter,
    out: Vec<u8>,
    fits: bool,
}

/// The code of one function.
#[derive(Default)]
struct Assembly {
    words: Vec<u32>,
    /// The line of each word.
    lines: Vec<u32>,
    /// The first word of each [`Op`].
    starts: Vec<u32>,
}

impl Encoder<'_> {
    /// Writes all that follows the name of a function's source.
    fn function(&mut self, function: &Function) -> Result<(), Fault> {
        const HAS_ARG: u8 = 1;
        const IS_VARARG: u8 = 2;
        const NEEDS_ARG: u8 = 4;
        self.meter.pay(8 * function.code.len())?;
        let listing = &self.listings[function.ordinal];
        let Assembly { words, lines, starts } = self.assemble(function, &listing.notes);
        let varargs = match function.has_varargs {
            false => 0,
            true if listing.first_line == 0 => IS_VARARG,
            true if listing.uses_varargs => IS_VARARG | HAS_ARG,
            true => IS_VARARG | HAS_ARG | NEEDS_ARG,
        };
        self.integer(listing.first_line);
        self.integer(listing.last_line);
        self.out.extend([function.captures.len() as u8, function.parameters, varargs, function.registers]);
        self.integers(&words)?;
        self.integer(function.constants.len() as u32);
        for &constant in &function.constants {
            self.constant(constant)?;
        }
        self.integer(function.functions.len() as u32);
        for inner in &function.functions {
            // An inner function inherits the name of the source.
            self.out.extend(0_u64.to_le_bytes());
            self.function(inner)?;
        }
        self.integers(&lines)?;
        self.integer(function.locals.len() as u32);
        for local in &function.locals {
            self.string(self.texts.bytes(local.name))?;
            self.integer(starts[local.from as usize]);
            // Variables end before the final return.
            self.integer(starts[(local.to as usize).min(starts.len() - 1)]);
        }
        self.integer(function.capture_names.len() as u32);
        for &name in &function.capture_names {
            self.string(self.texts.bytes(name))?;
        }
        Ok(())
    }

    fn assemble(&mut self, function: &Function, notes: &[Note]) -> Assembly {
        let mut code = Assembly::default();
        let mut targets = Vec::with_capacity(notes.len());
        for ((&op, note), &line) in function.code.iter().zip(notes).zip(&function.lines) {
            let start = code.words.len();
            code.starts.push(start as u32);
            translate(op, note, function, &mut code.words);
            code.lines.resize(code.words.len(), note.line);
            let corrected = if matches!(op, Op::ForEach { .. }) { start } else { code.words.len() - 1 };
            code.lines[corrected] = line;
            let mut op = op;
            targets.push(op.target().map(|to| *to as usize));
        }
        for at in (0..targets.len()).rev() {
            let Some(mut to) = targets[at] else { continue };
            if to > at && !notes[at].ends_expression && matches!(function.code[to], Op::Jump { .. }) {
                to = targets[to].unwrap_or(to);
                targets[at] = Some(to);
            }
            let next = code.starts[at + 1];
            self.fits &= code.starts[to].abs_diff(next) <= MAX_BX / 2;
            code.words[next as usize - 1] |= (code.starts[to] + MAX_BX / 2).wrapping_sub(next) << 14;
        }
        self.fits &= function.constants.len().max(function.functions.len()) <= MAX_BX as usize;
        code
    }

    fn constant(&mut self, constant: Value) -> Result<(), Fault> {
        match constant {
            Value::Nil => self.out.push(0),
            Value::Bool(value) => self.out.extend([1, u8::from(value)]),
            Value::Number(number) => {
                self.out.push(3);
                self.out.extend(number.to_le_bytes());
            }
            Value::String(id) => {
                self.out.push(4);
                self.string(self.texts.bytes(id))?;
            }
            _ => unreachable!("libraries are not looked up for a binary chunk"),
        }
        Ok(())
    }

    fn integer(&mut self, integer: u32) {
        self.out.extend(integer.to_le_bytes());
    }

    fn integers(&mut self, integers: &[u32]) -> Result<(), Fault> {
        self.charge(size_of_val(integers))?;
        self.integer(integers.len() as u32);
        for &integer in integers {
            self.integer(integer);
        }
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.charge(bytes.len())?;
        self.out.extend((bytes.len() as u64 + 1).to_le_bytes());
        self.out.extend_from_slice(bytes);
        self.out.push(0);
        Ok(())
    }

    fn charge(&self, bytes: usize) -> Result<(), Fault> {
        self.meter.afford(bytes)?;
        self.meter.take(bytes);
        self.meter.check()
    }
}

/// Appends the words of an instruction. If it jumps, the last word lacks the distance.
fn translate(op: Op, note: &Note, function: &Function, words: &mut Vec<u32>) {
    let operand = |operand| match operand {
        LEFT_CONSTANT => CONSTANT | u32::from(note.constants[0]),
        RIGHT_CONSTANT => CONSTANT | u32::from(note.constants[1]),
        register => u32::from(register),
    };
    let constant = |k: u16| CONSTANT | u32::from(k);
    let plus_one = |count: Count| count.get().map_or(0, |count| count as u32 + 1);
    let jump = Opcode::Jmp as u32;
    match op {
        Op::Move { a, b } => words.push(Opcode::Move.ab(a, b)),
        Op::Constant { a, k } => words.push(Opcode::LoadK.abx(a, k)),
        Op::Nil { a, count } => words.push(Opcode::LoadNil.ab(a, a + count - 1)),
        Op::Bool { a, value, skip } => words.push(Opcode::LoadBool.abc(a, value, skip)),
        Op::GetUpvalue { a, upvalue } => words.push(Opcode::GetUpval.ab(a, upvalue)),
        Op::SetUpvalue { a, upvalue } => words.push(Opcode::SetUpval.ab(a, upvalue)),
        Op::GetGlobal { a, k } => words.push(Opcode::GetGlobal.abx(a, k)),
        Op::SetGlobal { a, k } => words.push(Opcode::SetGlobal.abx(a, k)),
        Op::GetIndex { a, b, c } => words.push(Opcode::GetTable.abc(a, b, c)),
        Op::GetField { a, b, k } => words.push(Opcode::GetTable.abc(a, b, constant(k))),
        Op::SetIndex { a, b, c } => words.push(Opcode::SetTable.abc(a, b, operand(c))),
        Op::SetField { a, c, k } => words.push(Opcode::SetTable.abc(a, constant(k), operand(c))),
        Op::Method { a, b, k } => words.push(Opcode::Method.abc(a, b, operand(k as u8))),
        Op::NewTable { a, array, hash } => words.push(Opcode::NewTable.abc(a, array, hash)),
        Op::SetList { a, count, offset } => {
            let count = count.get().unwrap_or(0) as u32;
            let batch = offset / FLUSH as u32 + 1;
            if batch <= MAX_C {
                words.push(Opcode::SetList.abc(a, count, batch));
            } else {
                words.extend([Opcode::SetList.ab(a, count), batch]);
            }
        }
        Op::Arithmetic { op, a, b, c } => words.push(Opcode::Add.abc(a, operand(b), operand(c)) + op as u32),
        Op::Negate { a, b } => words.push(Opcode::Unm.ab(a, b)),
        Op::Not { a, b } => words.push(Opcode::Not.ab(a, b)),
        Op::Length { a, b } => words.push(Opcode::Len.ab(a, b)),
        Op::Concat { a, b, c } => words.push(Opcode::Concat.abc(a, b, c)),
        Op::Jump { .. } => words.push(jump),
        Op::Test { when, a, b, .. } if a == b || a == NO_REGISTER => {
            words.extend([Opcode::Test.abc(b, 0_u8, when), jump]);
        }
        Op::Test { when, a, b, .. } => words.extend([Opcode::TestSet.abc(a, b, when), jump]),
        Op::Equal { when, a, b, .. } => words.extend([Opcode::Eq.abc(when, operand(a), operand(b)), jump]),
        Op::Less { when, a, b, .. } => words.extend([Opcode::Lt.abc(when, operand(a), operand(b)), jump]),
        Op::LessEqual { when, a, b, .. } => {
            words.extend([Opcode::Le.abc(when, operand(a), operand(b)), jump]);
        }
        Op::Call { a, arguments, results } => {
            words.push(Opcode::Call.abc(a, plus_one(arguments), plus_one(results)));
        }
        Op::TailCall { a, arguments } => words.push(Opcode::TailCall.ab(a, plus_one(arguments))),
        Op::Return { a, count } => words.push(Opcode::Return.ab(a, plus_one(count))),
        Op::ForPrepare { a, .. } => words.push(Opcode::ForPrep.abx(a, 0)),
        Op::ForLoop { a, .. } => words.push(Opcode::ForLoop.abx(a, 0)),
        Op::ForEach { a, count, .. } => words.extend([Opcode::TForLoop.abc(a, 0_u8, count), jump]),
        Op::Closure { a, function: inner } => {
            words.push(Opcode::Closure.abx(a, inner));
            words.extend(function.functions[inner as usize].captures.iter().map(|&capture| match capture {
                Capture::Register(register) => Opcode::Move.ab(0, register),
                Capture::Upvalue(upvalue) => Opcode::GetUpval.ab(0, upvalue),
            }));
        }
        Op::Close { a } => words.push(Opcode::Close.abx(a, 0)),
        Op::Varargs { a, count } => words.push(Opcode::Vararg.ab(a, plus_one(count))),
        Op::ArithmeticConstant { .. } | Op::EqualConstant { .. } => unreachable!("notes hold such constants"),
    }
}
