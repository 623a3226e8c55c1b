//! The instructions of compiled functions. Operands named `a`, `b`, `c` are registers; `k` is a constant; `to` is an instruction.

use std::sync::Arc;

use crate::machine::powers::Powers;
use crate::value::{StringId, Value, sizes};

/// An instruction of eight bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    Move {
        a: u8,
        b: u8,
    },
    Constant {
        a: u8,
        k: u32,
    },
    /// Sets `count` registers from `a` on to nil.
    Nil {
        a: u8,
        count: u8,
    },
    /// Sets a boolean, and leaves out the next instruction if `skip`.
    Bool {
        a: u8,
        value: bool,
        skip: bool,
    },
    GetUpvalue {
        a: u8,
        upvalue: u8,
    },
    SetUpvalue {
        a: u8,
        upvalue: u8,
    },
    GetGlobal {
        a: u8,
        k: u32,
    },
    /// Always fails, because global variables cannot be changed. The operands are only for binary chunks.
    SetGlobal {
        a: u8,
        k: u32,
    },
    GetIndex {
        a: u8,
        b: u8,
        c: u8,
    },
    GetField {
        a: u8,
        b: u8,
        k: u16,
    },
    /// `a[b] = c`
    SetIndex {
        a: u8,
        b: u8,
        c: u8,
    },
    /// `a[k] = c`
    SetField {
        a: u8,
        c: u8,
        k: u16,
    },
    /// `a + 1 = b; a = b[k]`
    Method {
        a: u8,
        b: u8,
        k: u16,
    },
    /// The sizes of both parts (see [`size_byte`]).
    NewTable {
        a: u8,
        array: u8,
        hash: u8,
    },
    /// Stores the registers after `a` at the indexes after `offset`: `count` of them, or all up to the top.
    SetList {
        a: u8,
        count: Count,
        offset: u32,
    },
    Arithmetic {
        op: Arithmetic,
        a: u8,
        b: u8,
        c: u8,
    },
    ArithmeticConstant {
        op: Arithmetic,
        a: u8,
        b: u8,
        k: u16,
    },
    Negate {
        a: u8,
        b: u8,
    },
    Not {
        a: u8,
        b: u8,
    },
    Length {
        a: u8,
        b: u8,
    },
    /// Joins the registers from `b` to `c`.
    Concat {
        a: u8,
        b: u8,
        c: u8,
    },
    Jump {
        to: u32,
    },
    /// If `b` is as true as `when`, copies it to `a` and jumps.
    Test {
        when: bool,
        a: u8,
        b: u8,
        to: u32,
    },
    Equal {
        when: bool,
        a: u8,
        b: u8,
        to: u32,
    },
    Less {
        when: bool,
        a: u8,
        b: u8,
        to: u32,
    },
    LessEqual {
        when: bool,
        a: u8,
        b: u8,
        to: u32,
    },
    EqualConstant {
        when: bool,
        a: u8,
        k: u8,
        to: u32,
    },
    /// Calls `a` with the registers after it. The results replace it and its arguments.
    Call {
        a: u8,
        arguments: Count,
        results: Count,
    },
    TailCall {
        a: u8,
        arguments: Count,
    },
    Return {
        a: u8,
        count: Count,
    },
    /// Registers from `a` on: counter, limit, step, and the visible copy of the counter.
    ForPrepare {
        a: u8,
        to: u32,
    },
    ForLoop {
        a: u8,
        to: u32,
    },
    /// Registers from `a` on: iterator, state, control, and `count` variables. Jumps while the first one is not nil.
    ForEach {
        a: u8,
        count: u8,
        to: u32,
    },
    Closure {
        a: u8,
        function: u32,
    },
    /// Gives the captured variables from register `a` on a place of their own.
    Close {
        a: u8,
    },
    Varargs {
        a: u8,
        count: Count,
    },
}

impl Op {
    /// The register of its result, if that can be any register.
    pub(crate) fn destination(&mut self) -> Option<&mut u8> {
        match self {
            Op::Move { a, .. }
            | Op::Constant { a, .. }
            | Op::Bool { a, .. }
            | Op::GetUpvalue { a, .. }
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
            | Op::Test { a, .. }
            | Op::Closure { a, .. }
            | Op::Varargs { a, .. } => Some(a),
            _ => None,
        }
    }

    /// Where it jumps, if it can.
    pub(crate) fn target(&mut self) -> Option<&mut u32> {
        match self {
            Op::Jump { to }
            | Op::Test { to, .. }
            | Op::Equal { to, .. }
            | Op::Less { to, .. }
            | Op::LessEqual { to, .. }
            | Op::EqualConstant { to, .. }
            | Op::ForPrepare { to, .. }
            | Op::ForLoop { to, .. }
            | Op::ForEach { to, .. } => Some(to),
            _ => None,
        }
    }
}

/// A number of values, or as many as there are: up to the top of the stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Count(u8);

impl Count {
    pub(crate) const OPEN: Count = Count(u8::MAX);

    /// `count` is a number of registers, and a function has at most 250.
    pub(crate) fn exactly(count: usize) -> Count {
        debug_assert!(count < 255, "a function has at most 250 registers");
        Count(count as u8)
    }

    #[inline]
    pub(crate) fn get(self) -> Option<usize> {
        if self == Count::OPEN { None } else { Some(usize::from(self.0)) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
    Power,
}

impl Arithmetic {
    #[inline]
    pub(crate) fn apply(self, a: f64, b: f64, powers: &Powers) -> f64 {
        match self {
            Arithmetic::Add => a + b,
            Arithmetic::Subtract => a - b,
            Arithmetic::Multiply => a * b,
            Arithmetic::Divide => a / b,
            Arithmetic::Modulo => a - floor(a / b) * b,
            Arithmetic::Power => powers.raise(a, b),
        }
    }
}

/// The largest integer that is not above a number. The common case is faster than the function of the platform.
#[inline]
fn floor(number: f64) -> f64 {
    const PRECISE: f64 = 4_503_599_627_370_496.0;
    if number == 0.0 || number.is_nan() || number.abs() >= PRECISE {
        return number.floor();
    }
    let whole = number as i64 as f64;
    if whole > number { whole - 1.0 } else { whole }
}

/// Where a closure finds a captured variable when it is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capture {
    /// A register of the enclosing function.
    Register(u8),
    /// A captured variable of the enclosing function.
    Upvalue(u8),
}

/// A local variable, for the texts of errors.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) name: StringId,
    /// The instructions for which it exists.
    pub(crate) from: u32,
    pub(crate) to: u32,
}

/// A compiled function.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) code: Box<[Op]>,
    /// The line of each instruction.
    pub(crate) lines: Box<[u32]>,
    pub(crate) constants: Box<[Value]>,
    pub(crate) functions: Box<[Function]>,
    pub(crate) captures: Box<[Capture]>,
    pub(crate) capture_names: Box<[StringId]>,
    /// In the order in which they begin.
    pub(crate) locals: Box<[Local]>,
    pub(crate) parameters: u8,
    pub(crate) has_varargs: bool,
    /// Whether the register after the parameters gets a table of the other arguments.
    pub(crate) has_arg: bool,
    /// Whether inner functions capture variables of this one.
    pub(crate) is_captured: bool,
    pub(crate) registers: u8,
    /// The name of the source for texts of errors, such as `user_script`.
    pub(crate) source: StringId,
    /// The code of the whole source, for `string.dump`; `None` before Redis 8.6.
    pub(crate) text: Option<Arc<[u8]>>,
    /// How many functions of that source end before this one.
    pub(crate) ordinal: usize,
}

impl Function {
    /// Memory that it occupies, inner functions included.
    pub(crate) fn bytes(&self) -> usize {
        self.own_bytes() + self.functions.iter().map(Function::bytes).sum::<usize>()
    }

    pub(crate) fn own_bytes(&self) -> usize {
        sizes::FUNCTION
            + self.code.len() * sizes::INSTRUCTION
            + self.constants.len() * sizes::VALUE
            + self.captures.len() * sizes::CAPTURE
            + self.locals.len() * sizes::LOCAL
    }
}

/// Rounds a table size up to four significant bits, and numbers these sizes: 0 to 15, then eight for each doubling.
/// Binary chunks contain the number, and `#` of a table with holes depends on the rounding.
pub(crate) fn size_byte(size: usize) -> u8 {
    let doublings = (size / 8).checked_ilog2().unwrap_or(0);
    (8 * doublings as usize + size.div_ceil(1 << doublings)) as u8
}

/// The size with this [number](size_byte).
pub(crate) fn byte_size(byte: u8) -> usize {
    let doublings = (byte / 8).saturating_sub(1);
    usize::from(byte - 8 * doublings) << doublings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instruction_has_eight_bytes() {
        assert_eq!(size_of::<Op>(), 8);
    }

    #[test]
    fn sizes_are_rounded_up_by_at_most_an_eighth() {
        for size in 0..100_000 {
            let rounded = byte_size(size_byte(size));
            assert!(rounded >= size && rounded <= size + size / 8, "{size} {rounded}");
        }
    }
}
