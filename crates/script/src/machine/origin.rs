//! The variable or field that a register's value came from, for messages such as `attempt to call field 'x' (a nil value)`.
//!
//! Scripts can store these messages, so the answers are frozen, including the imprecise ones. They are those of Lua 5.1.

use std::iter::successors;

use crate::machine::op::{Function, Op};
use crate::value::heap::Heap;
use crate::value::{StringId, Value};

/// How a script has named a value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Local(StringId),
    Upvalue(StringId),
    Global(StringId),
    Field(StringId),
    /// A field whose key is not a constant string.
    Element,
    Method(StringId),
}

impl Origin {
    /// The origin of a register's value when the instruction at `pc` runs.
    pub(super) fn of(mut register: u8, function: &Function, pc: u32, heap: &Heap) -> Option<Origin> {
        loop {
            heap.meter.spend(pc as usize / 4 + function.locals.len() / 4);
            let mut variables = function.locals.iter().filter(|local| (local.from..local.to).contains(&pc));
            if let Some(variable) = variables.nth(register.into()) {
                return Some(Origin::Local(variable.name));
            }
            match assumed_path(&function.code, pc).filter(|&op| writes(op, register)).last()? {
                // Only copies from lower registers are traced, so this ends.
                Op::Move { b: source, .. } if source < register => register = source,
                load => return Origin::loaded_by(load, function, heap),
            }
        }
    }

    fn loaded_by(op: Op, function: &Function, heap: &Heap) -> Option<Origin> {
        let name = |k: u32| match function.constants[k as usize] {
            Value::String(name) => Some(name),
            _ => None,
        };
        match op {
            Op::GetUpvalue { upvalue, .. } => {
                Some(Origin::Upvalue(function.capture_names[usize::from(upvalue)]))
            }
            Op::GetGlobal { k, .. } => name(k).map(Origin::Global),
            Op::GetField { k, .. } => name(k.into()).map(Origin::Field),
            Op::GetIndex { .. } => Some(Origin::Element),
            Op::Method { k, .. } => name(k.into()).map(Origin::Method),
            // The compiler turns libraries and their functions into constants.
            Op::Constant { k, .. } => heap.image.origin_of(function.constants[k as usize]),
            _ => None,
        }
    }

    pub(super) fn kind(self) -> &'static str {
        match self {
            Origin::Local(_) => "local",
            Origin::Upvalue(_) => "upvalue",
            Origin::Global(_) => "global",
            Origin::Field(_) | Origin::Element => "field",
            Origin::Method(_) => "method",
        }
    }

    pub(super) fn name(self, heap: &Heap) -> String {
        match self {
            Origin::Element => "?".to_owned(),
            Origin::Local(name)
            | Origin::Upvalue(name)
            | Origin::Global(name)
            | Origin::Field(name)
            | Origin::Method(name) => String::from_utf8_lossy(heap.bytes(name)).into_owned(),
        }
    }
}

/// The instructions before `end`, if every branch that leads towards it was taken. The real path is not recorded.
fn assumed_path(code: &[Op], end: u32) -> impl Iterator<Item = Op> {
    let after = move |&at: &u32| {
        let branch = match code[at as usize] {
            Op::ForPrepare { .. } => None,
            mut op => op.target().copied(),
        };
        Some(branch.filter(|to| (at + 1..=end).contains(to)).unwrap_or(at + 1))
    };
    successors(Some(0), after).take_while(move |&at| at < end).map(|at| code[at as usize])
}

fn writes(mut op: Op, register: u8) -> bool {
    let written = match op {
        Op::Call { a, .. } | Op::TailCall { a, .. } | Op::Varargs { a, .. } => a..u8::MAX,
        Op::ForEach { a, .. } => a + 2..u8::MAX,
        Op::Method { a, .. } => a..a + 2,
        Op::Nil { a, count } => a..a + count,
        _ => return op.destination().copied() == Some(register),
    };
    written.contains(&register)
}
