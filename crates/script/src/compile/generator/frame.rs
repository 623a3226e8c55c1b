//! The registers and variables of an unfinished function.
//!
//! Registers are a stack: first the visible variables, in the order of their declaration, and then temporary values.

use super::{Result, top};
use crate::compile::error::{LimitError, Limited};
use crate::machine::meter::Meter;
use crate::machine::op::{Capture, Local};
use crate::value::StringId;

const MIN_REGISTERS: u8 = 2;
const MAX_REGISTERS: usize = 249;

#[derive(Default)]
pub(super) struct Frame {
    /// Where the function begins; zero for a whole source.
    pub(super) first_line: u32,
    /// The number of registers in use.
    pub(super) used: u8,
    pub(super) peak: u8,
    /// By register.
    visible: Vec<Variable>,
    /// All variables so far.
    pub(super) locals: Vec<Local>,
    /// Whether any of them is captured.
    pub(super) shares_variables: bool,
    pub(super) captures: Vec<Capture>,
    pub(super) capture_names: Vec<StringId>,
    pub(super) parameters: usize,
    pub(super) has_varargs: bool,
    /// Whether `...` occurs. Otherwise the variable `arg` has the extra arguments as a table.
    pub(super) uses_varargs: bool,
    pub(super) uses_arg: bool,
}

struct Variable {
    name: StringId,
    /// The index in [`Frame::locals`].
    local: usize,
    is_shared: bool,
}

impl Frame {
    pub(super) fn new(first_line: u32) -> Frame {
        Frame { first_line, peak: MIN_REGISTERS, ..Frame::default() }
    }

    /// Takes the next registers, and returns the first of them.
    pub(super) fn allocate(&mut self, count: usize) -> Result<u8> {
        let first = self.used;
        if count > MAX_REGISTERS - usize::from(first) {
            return Err(LimitError::Registers);
        }
        self.used += count as u8;
        self.peak = self.peak.max(self.used);
        Ok(first)
    }

    /// If a register is temporary, frees it and those above it.
    pub(super) fn free_from(&mut self, register: u8) {
        if register >= self.variables() {
            self.used = self.used.min(register);
        }
    }

    pub(super) fn free_temporaries(&mut self) {
        self.used = self.variables();
    }

    /// The number of visible variables, which is also the first temporary register.
    pub(super) fn variables(&self) -> u8 {
        self.visible.len() as u8
    }

    /// Makes variables visible from the instruction `from` on.
    pub(super) fn declare(&mut self, names: impl IntoIterator<Item = StringId>, from: u32) -> Result {
        for name in names {
            Limited::Variables.check(self.visible.len() + 1, self.first_line)?;
            self.visible.push(Variable { name, local: self.locals.len(), is_shared: false });
            self.locals.push(Local { name, from, to: from });
        }
        Ok(())
    }

    /// Hides the newest variable from error messages and the debugger until the instruction `from`.
    pub(super) fn postpone_newest(&mut self, from: u32) {
        top(&mut self.locals).from = from;
    }

    /// Ends all variables from a register on, before the instruction `to`.
    pub(super) fn end_variables(&mut self, first: u8, to: u32) {
        for variable in self.visible.drain(usize::from(first)..) {
            self.locals[variable.local].to = to;
        }
        self.free_temporaries();
    }

    /// The register of the innermost variable with this name.
    pub(super) fn refer_to(&mut self, name: StringId, meter: &Meter) -> Option<u8> {
        meter.spend(self.visible.len() / 8);
        let register = self.visible.iter().rposition(|variable| variable.name == name)?;
        self.uses_arg |= self.has_varargs && register == self.parameters;
        Some(register as u8)
    }

    /// Records that an inner function captures a variable.
    pub(super) fn share(&mut self, register: u8) {
        self.visible[usize::from(register)].is_shared = true;
        self.shares_variables = true;
    }

    /// Whether a variable from this register on has been captured.
    pub(super) fn shares_from(&self, first: u8) -> bool {
        self.shares_variables && self.visible[usize::from(first)..].iter().any(|variable| variable.is_shared)
    }

    /// The upvalue for a variable of the enclosing function. An error blames the function at `blamed_line`.
    pub(super) fn capture(&mut self, origin: Capture, name: StringId, blamed_line: u32) -> Result<u8> {
        let upvalue = self.captures.iter().take_while(|&&known| known != origin).count();
        if upvalue == self.captures.len() {
            Limited::Upvalues.check(upvalue + 1, blamed_line)?;
            self.captures.push(origin);
            self.capture_names.push(name);
        }
        Ok(upvalue as u8)
    }
}
