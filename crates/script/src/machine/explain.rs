//! Errors: their places and texts, with the names of the variables that are to blame.

use super::{Frame, Machine, Running};
use crate::compile::short_name;
use crate::machine::meter::Fault;
use crate::machine::op::{Function, Op};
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
        let message = match self.name_of(place) {
            Some((sort, name)) => format!("attempt to {what} {sort} '{name}' (a {kind} value)"),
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
        let call = caller.and_then(|frame| self.name_called_by(frame));
        let (is_method, name) = match &call {
            Some((sort, name)) => (*sort == "method", name.as_str()),
            None => (false, "?"),
        };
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

    /// The sort and the name of the variable whose value lies at a place of the stack.
    fn name_of(&self, place: usize) -> Option<(&'static str, String)> {
        if self.running != Running::Lua {
            return None;
        }
        let frame = self.frames.last()?;
        let register = place.checked_sub(frame.base as usize)?;
        if register >= usize::from(frame.function.registers) {
            return None;
        }
        self.register_name(frame.function, (frame.pc as usize).checked_sub(1)?, register)
    }

    /// The name by which the current instruction of a frame calls a function.
    pub(super) fn name_called_by(&self, frame: &Frame) -> Option<(&'static str, String)> {
        let pc = (frame.pc as usize).checked_sub(1)?;
        match frame.function.code[pc] {
            Op::Call { a, .. } | Op::TailCall { a, .. } | Op::ForEach { a, .. } => {
                self.register_name(frame.function, pc, usize::from(a))
            }
            _ => None,
        }
    }

    fn register_name(
        &self,
        function: &Function,
        pc: usize,
        register: usize,
    ) -> Option<(&'static str, String)> {
        let name = |id| String::from_utf8_lossy(self.heap.bytes(id)).into_owned();
        self.heap.meter.spend(pc / 4 + function.locals.len() / 4);
        let visible =
            |local: &&crate::machine::op::Local| (local.from as usize..local.to as usize).contains(&pc);
        if let Some(local) = function.locals.iter().filter(visible).nth(register) {
            return Some(("local", name(local.name)));
        }
        let text = |k: usize| match function.constants[k] {
            Value::String(id) => name(id),
            _ => "?".to_owned(),
        };
        match function.code[setter(function, pc, register)?] {
            Op::Move { a, b } if b < a => self.register_name(function, pc, usize::from(b)),
            Op::GetGlobal { k, .. } => Some(("global", text(k as usize))),
            Op::GetIndex { .. } => Some(("field", "?".to_owned())),
            Op::GetField { k, .. } => Some(("field", text(usize::from(k)))),
            Op::Method { k, .. } => Some(("method", text(usize::from(k)))),
            Op::GetUpvalue { upvalue, .. } => {
                Some(("upvalue", name(function.capture_names[usize::from(upvalue)])))
            }
            // The compiler has looked up a library or one of its functions.
            Op::Constant { k, .. } => {
                let (sort, id) = self.heap.image.name_of(function.constants[k as usize])?;
                Some((sort, name(id)))
            }
            _ => None,
        }
    }
}

/// The instruction that has set a register before another instruction. Jumps forward are followed, as Lua does it.
fn setter(function: &Function, until: usize, register: usize) -> Option<usize> {
    let (mut last, mut pc) = (None, 0);
    while pc < until {
        let op = function.code[pc];
        let sets = match op {
            Op::Nil { a, count } => (usize::from(a)..usize::from(a) + usize::from(count)).contains(&register),
            Op::Method { a, .. } => register == usize::from(a) || register == usize::from(a) + 1,
            Op::Call { a, .. } | Op::TailCall { a, .. } => register >= usize::from(a),
            Op::Varargs { a, .. } => register >= usize::from(a),
            Op::ForEach { a, .. } => register >= usize::from(a) + 2,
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
            | Op::Closure { a, .. } => register == usize::from(a),
            _ => false,
        };
        if sets {
            last = Some(pc);
        }
        pc = match op {
            Op::Jump { to }
            | Op::Test { to, .. }
            | Op::Equal { to, .. }
            | Op::EqualConstant { to, .. }
            | Op::Less { to, .. }
            | Op::LessEqual { to, .. }
                if to as usize > pc && to as usize <= until =>
            {
                to as usize
            }
            _ => pc + 1,
        };
    }
    last
}
