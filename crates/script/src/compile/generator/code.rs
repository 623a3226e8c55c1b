//! The instructions and constants of an unfinished function.

use std::collections::{BTreeMap, VecDeque};

use super::Target;
use crate::compile::bytecode::Note;
use crate::machine::meter::Meter;
use crate::machine::op::Op;
use crate::value::{Value, sizes};

/// The target of a jump that is still among some [`Jumps`].
pub(super) const UNRESOLVED: u32 = u32::MAX;

pub(super) struct Code<'a> {
    target: Target,
    meter: &'a Meter,
    /// The line of new instructions.
    pub(super) line: u32,
    pub(super) ops: Vec<Op>,
    pub(super) lines: Vec<u32>,
    /// Only for [`Target::Chunk`].
    pub(super) notes: Vec<Note>,
    pub(super) constants: Vec<Value>,
    /// The index of each constant, by type and bits.
    indexes: BTreeMap<(u8, u64), u32>,
    /// Whether a jump may arrive at the next instruction.
    is_at_label: bool,
}

/// An instruction that is paid for, but can still change until it is [committed](Code::commit).
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(super) struct Draft {
    pub(super) op: Op,
    pub(super) line: u32,
    pub(super) note: Note,
}

impl Draft {
    pub(super) fn on_line(self, line: Option<u32>) -> Draft {
        Draft { line: line.unwrap_or(self.line), ..self }
    }
}

/// The positions of jumps that will get the same target.
#[derive(Default, Debug)]
#[must_use]
pub(super) struct Jumps(VecDeque<u32>);

impl Jumps {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|&at| at as usize)
    }

    /// Puts a jump in front.
    pub(super) fn add(&mut self, at: u32, meter: &Meter) {
        meter.spend(usize::from(!self.is_empty()));
        self.0.push_front(at);
    }

    /// Puts other jumps in front. Only the fewer ones are copied, or a long condition would take quadratic time.
    pub(super) fn add_all(&mut self, mut front: Jumps, meter: &Meter) {
        meter.spend(if self.is_empty() { 0 } else { front.0.len() });
        if front.0.len() > self.0.len() {
            front.0.append(&mut self.0);
            *self = front;
            return;
        }
        for at in front.0.into_iter().rev() {
            self.0.push_front(at);
        }
    }
}

impl<'a> Code<'a> {
    pub(super) fn new(target: Target, meter: &'a Meter) -> Code<'a> {
        Code {
            target,
            meter,
            line: 0,
            ops: Vec::new(),
            lines: Vec::new(),
            notes: Vec::new(),
            constants: Vec::new(),
            indexes: BTreeMap::new(),
            is_at_label: false,
        }
    }

    pub(super) fn len(&self) -> u32 {
        self.ops.len() as u32
    }

    pub(super) fn draft(&self, op: Op) -> Draft {
        if self.target == Target::Chunk {
            self.meter.take(sizes::DUMP_NOTE);
        }
        Draft { op, line: self.line, note: Note { line: self.line, ..Note::default() } }
    }

    /// Appends an instruction, and returns its position.
    pub(super) fn commit(&mut self, draft: Draft) -> u32 {
        let at = self.len();
        self.ops.push(draft.op);
        self.lines.push(draft.line);
        if self.target == Target::Chunk {
            self.notes.push(draft.note);
        }
        self.is_at_label = false;
        at
    }

    pub(super) fn emit(&mut self, op: Op) -> u32 {
        self.commit(self.draft(op))
    }

    pub(super) fn emit_jump(&mut self) -> u32 {
        self.emit(Op::Jump { to: UNRESOLVED })
    }

    /// Sets registers to nil. Those from `untouched` on are nil when the function starts.
    pub(super) fn emit_nil(&mut self, first: u8, count: u8, untouched: u8) {
        // Only chunks save instructions here, and only if no jump can bypass the code before.
        let straight_code = (self.target == Target::Chunk && !self.is_at_label).then_some(&mut self.ops[..]);
        match straight_code {
            Some([]) if first >= untouched => {}
            Some([.., Op::Nil { a, count: earlier }]) if (*a..=*a + *earlier).contains(&first) => {
                *earlier = (first - *a + count).max(*earlier);
            }
            _ => _ = self.emit(Op::Nil { a: first, count }),
        }
    }

    /// The position of the next instruction, as a target of jumps.
    pub(super) fn label(&mut self) -> u32 {
        self.is_at_label = true;
        self.len()
    }

    pub(super) fn aim(&mut self, jump: usize, to: u32) {
        *self.ops[jump].target().expect("the instruction is a jump") = to;
    }

    pub(super) fn aim_all(&mut self, jumps: Jumps, to: u32) {
        for jump in jumps.iter() {
            self.aim(jump, to);
        }
    }

    /// Lets a jump arrive at the next instruction.
    pub(super) fn land(&mut self, jump: u32) {
        let here = self.label();
        self.aim(jump as usize, here);
    }

    pub(super) fn land_all(&mut self, jumps: Jumps) {
        let here = self.label();
        self.aim_all(jumps, here);
    }

    /// The index of a constant, which is added if it is new.
    pub(super) fn constant(&mut self, value: Value) -> u32 {
        let key = match value {
            Value::Nil => (0, 0),
            Value::Bool(value) => (1, u64::from(value)),
            // As in Redis, zero and minus zero are one constant: the first of them.
            Value::Number(number) => (2, (number + 0.0).to_bits()),
            Value::String(id) => (3, u64::from(id.0)),
            Value::Table(id) => (4, u64::from(id.0)),
            Value::Native(id) => (5, u64::from(id.0)),
            Value::Function(_) | Value::Thread(_) | Value::Null => {
                unreachable!("a source has no such constants")
            }
        };
        *self.indexes.entry(key).or_insert_with(|| {
            self.constants.push(value);
            self.constants.len() as u32 - 1
        })
    }
}
