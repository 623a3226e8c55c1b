//! Errors: their places and texts, with the names of the variables that are to blame.

use super::{Frame, Machine, Running};
use crate::compile::short_name;
use crate::machine::meter::Fault;
use crate::machine::op::{Function, Op};
use crate::machine::origin::Origin;
use crate::value::Value;

impl<'s> Machine<'s, '_> {
    /// Throws a value.
    pub(crate) fn throw(&mut self, value: Value) -> Fault {
        self.error = value;
        Fault::Error
    }

    /// A library or a global variable was to be changed by a function that does not say where.
    pub(crate) fn fail_read_only(&mut self) -> Fault {
        self.fail_operator(super::execute::READ_ONLY)
    }

    /// A global variable or a field of a strict table does not exist.
    pub(crate) fn fail_missing(&mut self, key: Value) -> Fault {
        if self.heap.image.version.has_8_6() && !matches!(key, Value::String(_) | Value::Number(_)) {
            return self
                .fail_operator("Second argument to luaProtectedTableError must be a string or number");
        }
        let mut message = b"Script attempted to access nonexistent global variable '".to_vec();
        self.write(key, &mut message);
        message.push(b'\'');
        self.fail_operator(message)
    }

    /// Throws a text as it is.
    pub(crate) fn fail_without_place(&mut self, message: &str) -> Fault {
        let text = self.heap.text(message.as_bytes());
        self.throw(text)
    }

    /// Throws a text with the line of the Lua function that called the running library function.
    #[cold]
    pub(crate) fn fail(&mut self, message: impl AsRef<[u8]>) -> Fault {
        self.fail_at(1, message.as_ref())
    }

    /// Throws a text with the line of the running Lua function; without a line if it is a library function that uses the operator.
    #[cold]
    pub(crate) fn fail_operator(&mut self, message: impl AsRef<[u8]>) -> Fault {
        self.fail_at(0, message.as_ref())
    }

    fn fail_at(&mut self, level: usize, message: &[u8]) -> Fault {
        let mut text = Vec::new();
        self.write_place(level, &mut text);
        text.extend_from_slice(message);
        let text = self.heap.text(text);
        self.throw(text)
    }

    /// An operator has an operand of a wrong type; `place` is where it lies on the stack.
    #[cold]
    pub(super) fn fail_operand(&mut self, what: &str, place: usize, value: Value) -> Fault {
        let kind = value.type_name();
        let message = match self.origin_at(place) {
            Some(origin) => {
                format!("attempt to {what} {} '{}' (a {kind} value)", origin.kind(), origin.name(&self.heap))
            }
            None => format!("attempt to {what} a {kind} value"),
        };
        self.fail_operator(message)
    }

    pub(super) fn fail_comparison(&mut self, left: Value, right: Value) -> Fault {
        let (left, right) = (left.type_name(), right.type_name());
        self.fail_operator(&if left == right {
            format!("attempt to compare two {left} values")
        } else {
            format!("attempt to compare {left} with {right}")
        })
    }

    /// A library function got a wrong argument. `index` counts from one.
    #[cold]
    pub(crate) fn fail_argument(&mut self, mut index: usize, message: impl AsRef<[u8]>) -> Fault {
        let caller = self.frames.last().filter(|_| self.running == Running::Library);
        let callee = caller.and_then(|frame| self.callee_of(frame));
        let is_method = matches!(callee, Some(Origin::Method(_)));
        let name = callee.map_or_else(|| "?".to_owned(), |callee| callee.name(&self.heap));
        // The object of a method call does not count.
        index -= usize::from(is_method);
        let mut text = if is_method && index == 0 {
            format!("calling '{name}' on bad self (").into_bytes()
        } else {
            format!("bad argument #{index} to '{name}' (").into_bytes()
        };
        text.extend_from_slice(message.as_ref());
        text.push(b')');
        self.fail(text)
    }

    /// Appends the place of a running function. Level 0 is the innermost one, level 1 its caller.
    pub(crate) fn write_place(&self, level: usize, out: &mut Vec<u8>) {
        if let Some((function, pc)) = self.function_at(level) {
            out.extend_from_slice(&short_name(self.heap.bytes(function.source)));
            out.extend_from_slice(format!(":{}: ", function.lines[pc]).as_bytes());
        }
    }

    /// The Lua function at a level and its current instruction; `None` if the function of that level belongs to a library.
    fn function_at(&self, level: usize) -> Option<(&'s Function, usize)> {
        let mut level = level.checked_sub(match self.running {
            Running::Lua => 0,
            Running::Library => 1,
            Running::Inner => 2,
        })?;
        for frame in self.frames.iter().rev() {
            if level == 0 {
                return Some((frame.function, (frame.pc as usize).saturating_sub(1)));
            }
            // A caller that was replaced and a library function between two Lua functions count, too.
            level = level.checked_sub(1 + usize::from(frame.is_tail) + usize::from(frame.is_entry))?;
        }
        None
    }

    /// The source and the line where an error came from that leaves the script; `None` if no Lua function runs.
    pub(crate) fn error_place(&self) -> Option<Vec<u8>> {
        if self.frames.is_empty() {
            return None;
        }
        let level = usize::from(self.running != Running::Lua);
        let Some((function, pc)) = self.function_at(level) else { return Some(b"=[C]:-1".to_vec()) };
        let mut place = self.heap.bytes(function.source).to_vec();
        place.extend_from_slice(format!(":{}", function.lines[pc]).as_bytes());
        Some(place)
    }

    /// The origin of the value at a place of the stack.
    fn origin_at(&self, place: usize) -> Option<Origin> {
        let frame = self.frames.last().filter(|_| self.running == Running::Lua)?;
        let register = place.checked_sub(frame.base as usize)?;
        if register >= usize::from(frame.function.registers) {
            return None;
        }
        Origin::of(register as u8, frame.function, frame.pc.checked_sub(1)?, &self.heap)
    }

    /// The origin of the function that the current instruction of a frame calls.
    pub(super) fn callee_of(&self, frame: &Frame) -> Option<Origin> {
        let pc = frame.pc.checked_sub(1)?;
        match frame.function.code[pc as usize] {
            Op::Call { a, .. } | Op::TailCall { a, .. } | Op::ForEach { a, .. } => {
                Origin::of(a, frame.function, pc, &self.heap)
            }
            _ => None,
        }
    }
}
