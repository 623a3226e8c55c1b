//! The loop over the instructions.

use super::{Frame, Machine, Values, WINDOW};
use crate::machine::meter::Fault;
use crate::machine::op::{Capture, Count, Op, byte_size};
use crate::value::heap::{Callable, Upvalue};
use crate::value::table::identical;
use crate::value::{Value, sizes};

/// The registers of the function whose first one is at `base`.
#[inline]
#[expect(clippy::expect_used, reason = "every frame reserves its window")]
fn window(stack: &mut [Value], base: usize) -> &mut [Value; WINDOW] {
    stack[base..].first_chunk_mut().expect("the stack is longer than the registers")
}

impl<'s> Machine<'s, '_> {
    #[inline]
    fn frame(&mut self) -> &mut Frame<'s> {
        let last = self.frames.len() - 1;
        &mut self.frames[last]
    }

    /// Like [`execute`](Self::execute), where the host wants the rest of a long script to run.
    #[cold]
    fn execute_aside(&mut self) -> Result<usize, Fault> {
        let mut result = Ok(0);
        (self.host.runner())(&mut || result = self.execute());
        result
    }

    /// Runs the last frame until the function that entered last returns. Its results start at the place of the function; returns how many.
    pub(super) fn execute(&mut self) -> Result<usize, Fault> {
        if self.debugger.is_some() { self.interpret::<true>() } else { self.interpret::<false>() }
    }

    // Inlined, both copies would share one stack frame.
    #[inline(never)]
    fn interpret<const IS_DEBUGGED: bool>(&mut self) -> Result<usize, Fault> {
        'frame: loop {
            let Frame { function, closure, base, mut pc, .. } = *self.frame();
            let base = base as usize;
            let free = base + usize::from(function.registers);
            let code = &*function.code;
            let constants = &*function.constants;
            // Instructions since here are not paid yet. Jumps forward move it, so that the difference stays a count.
            let mut paid = pc;
            // For the debugger: the last instruction that this frame has run.
            let mut previous = (pc as usize).checked_sub(1);
            let mut r = window(&mut self.stack, base);

            // Runs a method of the machine. It may call functions, which may move the stack.
            macro_rules! slowly {
                ($call:expr) => {{
                    self.frame().pc = pc;
                    self.free = free;
                    self.heap.meter.spend(pc.wrapping_sub(paid) as usize);
                    paid = pc;
                    let result = $call?;
                    r = window(&mut self.stack, base);
                    result
                }};
            }
            macro_rules! jump {
                ($to:expr) => {{
                    let to = $to;
                    if to <= pc {
                        self.heap.meter.spend(pc.wrapping_sub(paid) as usize);
                        (pc, paid) = (to, to);
                        if self.heap.meter.needs_attention() {
                            slowly!(self.attend());
                            if self.heap.meter.becomes_long() && !IS_DEBUGGED {
                                return self.execute_aside();
                            }
                        }
                    } else {
                        paid = paid.wrapping_add(to - pc);
                        pc = to;
                    }
                }};
            }
            macro_rules! pay {
                () => {
                    self.heap.meter.spend(pc.wrapping_sub(paid) as usize)
                };
            }

            loop {
                let op = code[pc as usize];
                pc += 1;
                if IS_DEBUGGED {
                    let at = pc as usize - 1;
                    let line = function.lines[at];
                    if previous.replace(at).is_none_or(|last| at <= last || function.lines[last] != line) {
                        slowly!(self.enter_line(function.source, line as usize));
                    }
                }
                match op {
                    Op::Move { a, b } => r[usize::from(a)] = r[usize::from(b)],
                    Op::Constant { a, k } => r[usize::from(a)] = constants[k as usize],
                    Op::Nil { a, count } => {
                        r[usize::from(a)..][..usize::from(count)].fill(Value::Nil);
                    }
                    Op::Bool { a, value, skip } => {
                        r[usize::from(a)] = Value::Bool(value);
                        pc += u32::from(skip);
                    }
                    Op::GetUpvalue { a, upvalue } => {
                        let upvalue = match self.heap.functions.get(closure.0) {
                            Callable::Closure { upvalues, .. } => upvalues[usize::from(upvalue)],
                            _ => unreachable!("only closures have frames"),
                        };
                        let value = match *self.heap.upvalues.get(upvalue) {
                            Upvalue::Closed(value) => value,
                            Upvalue::Open(place) => self.stack[place as usize],
                        };
                        r = window(&mut self.stack, base);
                        r[usize::from(a)] = value;
                    }
                    Op::SetUpvalue { a, upvalue } => {
                        let value = r[usize::from(a)];
                        let upvalue = self.upvalue(closure, upvalue);
                        match self.heap.upvalues.get_mut(upvalue) {
                            Upvalue::Closed(closed) => *closed = value,
                            Upvalue::Open(place) => self.stack[*place as usize] = value,
                        }
                        r = window(&mut self.stack, base);
                    }
                    Op::GetGlobal { a, k } => {
                        let Value::String(name) = constants[k as usize] else {
                            unreachable!("the name of a variable is a string")
                        };
                        r[usize::from(a)] = slowly!(self.global(name));
                    }
                    Op::SetGlobal { .. } => slowly!(Err(self.fail_operator(READ_ONLY))),
                    Op::GetIndex { a, b, c } => {
                        let (object, key) = (r[usize::from(b)], r[usize::from(c)]);
                        if let Value::Table(table) = object
                            && let Some(value) = self.heap.get_plain(table, key)
                        {
                            r[usize::from(a)] = value;
                            continue;
                        }
                        r[usize::from(a)] = slowly!(self.index(object, key, base + usize::from(b)));
                    }
                    Op::GetField { a, b, k } => {
                        let (object, key) = (r[usize::from(b)], constants[usize::from(k)]);
                        if let Value::Table(table) = object
                            && let Some(value) = self.heap.get_plain(table, key)
                        {
                            r[usize::from(a)] = value;
                            continue;
                        }
                        r[usize::from(a)] = slowly!(self.index(object, key, base + usize::from(b)));
                    }
                    Op::SetIndex { a, b, c } => {
                        let (object, key, value) = (r[usize::from(a)], r[usize::from(b)], r[usize::from(c)]);
                        if let Value::Table(table) = object
                            && self.heap.set_plain(table, key, value)
                        {
                            continue;
                        }
                        slowly!(self.set_index(object, key, value, base + usize::from(a)));
                    }
                    Op::SetField { a, c, k } => {
                        let (object, value) = (r[usize::from(a)], r[usize::from(c)]);
                        let key = constants[usize::from(k)];
                        if let Value::Table(table) = object
                            && self.heap.set_plain(table, key, value)
                        {
                            continue;
                        }
                        slowly!(self.set_index(object, key, value, base + usize::from(a)));
                    }
                    Op::Method { a, b, k } => {
                        let (object, key) = (r[usize::from(b)], constants[usize::from(k)]);
                        let method = slowly!(self.index(object, key, base + usize::from(b)));
                        r[usize::from(a) + 1] = object;
                        r[usize::from(a)] = method;
                    }
                    Op::NewTable { a, array, hash } => {
                        let table = self.heap.new_table(byte_size(array), byte_size(hash));
                        r[usize::from(a)] = Value::Table(table);
                        if self.heap.meter.needs_attention() {
                            slowly!(self.attend());
                        }
                    }
                    Op::SetList { a, count, offset } => {
                        let from = base + usize::from(a) + 1;
                        let count = count.get().unwrap_or_else(|| self.top - from);
                        slowly!(self.set_list(base + usize::from(a), count, offset as usize));
                    }
                    Op::Arithmetic { op, a, b, c } => {
                        let (left, right) = (&r[usize::from(b)], &r[usize::from(c)]);
                        let result = if let (Value::Number(left), Value::Number(right)) = (left, right) {
                            Value::Number(op.apply(*left, *right, &self.heap.meter.powers))
                        } else {
                            let (left, right) = (*left, *right);
                            let places = (base + usize::from(b), base + usize::from(c));
                            slowly!(self.arithmetic(op, left, right, places))
                        };
                        r[usize::from(a)] = result;
                    }
                    Op::ArithmeticConstant { op, a, b, k } => {
                        let (left, right) = (&r[usize::from(b)], &constants[usize::from(k)]);
                        let result = if let (Value::Number(left), Value::Number(right)) = (left, right) {
                            Value::Number(op.apply(*left, *right, &self.heap.meter.powers))
                        } else {
                            let (left, right) = (*left, *right);
                            slowly!(self.arithmetic(op, left, right, (base + usize::from(b), 0)))
                        };
                        r[usize::from(a)] = result;
                    }
                    Op::Negate { a, b } => {
                        let value = r[usize::from(b)];
                        r[usize::from(a)] = if let Value::Number(number) = value {
                            Value::Number(-number)
                        } else {
                            slowly!(self.negate(value, base + usize::from(b)))
                        };
                    }
                    Op::Not { a, b } => r[usize::from(a)] = Value::Bool(!r[usize::from(b)].is_true()),
                    Op::Length { a, b } => {
                        let value = r[usize::from(b)];
                        r[usize::from(a)] = match value {
                            Value::Table(table) => Value::Number(self.heap.length(table) as f64),
                            Value::String(text) => Value::Number(self.heap.bytes(text).len() as f64),
                            _ => slowly!(self.length(value, base + usize::from(b))),
                        };
                    }
                    Op::Concat { a, b, c } => {
                        let (from, to) = (base + usize::from(b), base + usize::from(c));
                        let value = slowly!(self.concat(from, to));
                        r[usize::from(a)] = value;
                        if self.heap.meter.needs_attention() {
                            slowly!(self.attend());
                        }
                    }
                    Op::Jump { to } => jump!(to),
                    Op::Test { when, a, b, to } => {
                        let value = r[usize::from(b)];
                        if value.is_true() == when {
                            r[usize::from(a)] = value;
                            jump!(to);
                        }
                    }
                    Op::Equal { when, a, b, to } => {
                        let (left, right) = (r[usize::from(a)], r[usize::from(b)]);
                        let is_equal = match (left, right) {
                            (Value::Table(_), Value::Table(_)) => slowly!(self.equal(left, right)),
                            (Value::String(left), Value::String(right)) => self.heap.texts.equal(left, right),
                            _ => identical(left, right),
                        };
                        if is_equal == when {
                            jump!(to);
                        }
                    }
                    Op::EqualConstant { when, a, k, to } => {
                        let is_equal = match (r[usize::from(a)], constants[usize::from(k)]) {
                            (Value::String(left), Value::String(right)) => self.heap.texts.equal(left, right),
                            (left, right) => identical(left, right),
                        };
                        if is_equal == when {
                            jump!(to);
                        }
                    }
                    Op::Less { when, a, b, to } => {
                        let (left, right) = (&r[usize::from(a)], &r[usize::from(b)]);
                        let is_less = if let (Value::Number(left), Value::Number(right)) = (left, right) {
                            left < right
                        } else {
                            let (left, right) = (*left, *right);
                            slowly!(self.less(left, right))
                        };
                        if is_less == when {
                            jump!(to);
                        }
                    }
                    Op::LessEqual { when, a, b, to } => {
                        let (left, right) = (&r[usize::from(a)], &r[usize::from(b)]);
                        let is_less = if let (Value::Number(left), Value::Number(right)) = (left, right) {
                            left <= right
                        } else {
                            let (left, right) = (*left, *right);
                            slowly!(self.less_equal(left, right))
                        };
                        if is_less == when {
                            jump!(to);
                        }
                    }
                    Op::Call { a, arguments, results } => {
                        pay!();
                        let at = base + usize::from(a);
                        let count = arguments.get().unwrap_or_else(|| self.top - at - 1);
                        self.frame().pc = pc;
                        self.free = free;
                        match self.begin(at, count, results, false)? {
                            None => {
                                if self.heap.meter.needs_attention() {
                                    self.attend()?;
                                    if self.heap.meter.becomes_long() {
                                        return self.execute_aside();
                                    }
                                }
                                continue 'frame;
                            }
                            Some(count) => {
                                self.deliver(at, count, results);
                                if self.heap.meter.needs_attention() {
                                    self.free = free.max(at + count);
                                    self.attend()?;
                                }
                                paid = pc;
                                r = window(&mut self.stack, base);
                            }
                        }
                    }
                    Op::TailCall { a, arguments } => {
                        pay!();
                        let at = base + usize::from(a);
                        let count = arguments.get().unwrap_or_else(|| self.top - at - 1);
                        self.frame().pc = pc;
                        self.free = free;
                        match self.begin(at, count, Count::OPEN, false)? {
                            None => {
                                self.replace_caller(at);
                                if self.heap.meter.needs_attention() {
                                    self.attend()?;
                                    if self.heap.meter.becomes_long() {
                                        return self.execute_aside();
                                    }
                                }
                                continue 'frame;
                            }
                            // The next instruction returns the results.
                            Some(count) => {
                                self.top = at + count;
                                paid = pc;
                                r = window(&mut self.stack, base);
                            }
                        }
                    }
                    Op::Return { a, count } => {
                        pay!();
                        let from = base + usize::from(a);
                        let count = count.get().unwrap_or_else(|| self.top - from);
                        if function.is_captured {
                            self.close_upvalues(base);
                        }
                        let Some(frame) = self.frames.pop() else { unreachable!("a function runs") };
                        let to = frame.to as usize;
                        self.stack.copy_within(from..from + count, to);
                        if frame.is_entry {
                            return Ok(count);
                        }
                        self.deliver(to, count, frame.wanted);
                        continue 'frame;
                    }
                    Op::ForPrepare { a, to } => {
                        slowly!(self.prepare_for(base + usize::from(a)));
                        jump!(to);
                    }
                    Op::ForLoop { a, to } => {
                        let a = usize::from(a);
                        let (&Value::Number(index), &Value::Number(limit), &Value::Number(step)) =
                            (&r[a], &r[a + 1], &r[a + 2])
                        else {
                            unreachable!("the loop was prepared")
                        };
                        let index = index + step;
                        if if step > 0.0 { index <= limit } else { limit <= index } {
                            r[a] = Value::Number(index);
                            r[a + 3] = Value::Number(index);
                            jump!(to);
                        }
                    }
                    Op::ForEach { a, count, to } => {
                        let at = usize::from(a);
                        // The iterators of `pairs` and `ipairs` need no call.
                        let next = match (&r[at], &r[at + 1]) {
                            (&Value::Native(native), &Value::Table(table)) => {
                                self.heap.iterate(native, table, &r[at + 2])
                            }
                            _ => None,
                        };
                        let (key, value) = match next {
                            Some(next) => {
                                r[at + 3..][..usize::from(count)].fill(Value::Nil);
                                next
                            }
                            None => slowly!(self.iterate(base + at, usize::from(count))),
                        };
                        if key.is_nil() {
                            continue;
                        }
                        r[at + 2] = key;
                        r[at + 3] = key;
                        if count > 1 {
                            r[at + 4] = value;
                        }
                        paid = paid.wrapping_sub(2);
                        jump!(to);
                    }
                    Op::Closure { a, function: inner } => {
                        let inner = &function.functions[inner as usize];
                        let mut upvalues = Vec::with_capacity(inner.captures.len());
                        for &capture in &inner.captures {
                            upvalues.push(match capture {
                                Capture::Register(register) => self.capture(base + usize::from(register)),
                                Capture::Upvalue(index) => self.upvalue(closure, index),
                            });
                        }
                        let callable = Callable::Closure { function: inner, upvalues: upvalues.into() };
                        let value = self.heap.function(callable);
                        r = window(&mut self.stack, base);
                        r[usize::from(a)] = value;
                        if self.heap.meter.needs_attention() {
                            slowly!(self.attend());
                        }
                    }
                    Op::Close { a } => {
                        self.close_upvalues(base + usize::from(a));
                        r = window(&mut self.stack, base);
                    }
                    Op::Varargs { a, count } => {
                        let to = base + usize::from(a);
                        slowly!(self.copy_varargs(to, count));
                    }
                }
            }
        }
    }

    /// Puts the results of a call, which begin at `at`, into the number that the caller wants.
    #[inline]
    pub(super) fn deliver(&mut self, at: usize, count: usize, wanted: Count) {
        match wanted.get() {
            Some(wanted) => {
                for missing in count..wanted {
                    self.stack[at + missing] = Value::Nil;
                }
            }
            None => self.top = at + count,
        }
    }

    /// Gives the new frame, whose function lies at `at`, the place of its caller.
    fn replace_caller(&mut self, at: usize) {
        let Some(mut frame) = self.frames.pop() else { unreachable!("a function was called") };
        let Some(caller) = self.frames.pop() else { unreachable!("a function has called it") };
        if caller.function.is_captured {
            self.close_upvalues(caller.base as usize);
        }
        // Everything from the function to its last parameter moves down.
        let to = caller.to as usize;
        let length = frame.base as usize - at + usize::from(frame.function.parameters) + 1;
        self.stack.copy_within(at..at + length, to);
        frame.base -= (at - to) as u32;
        self.frames.push(Frame {
            to: caller.to,
            wanted: caller.wanted,
            is_entry: caller.is_entry,
            is_tail: true,
            ..frame
        });
    }

    fn copy_varargs(&mut self, to: usize, count: Count) -> Result<(), Fault> {
        let Frame { base, varargs, .. } = *self.frame();
        let (base, varargs) = (base as usize, varargs as usize);
        let wanted = count.get().unwrap_or(varargs);
        self.ensure(to + wanted)?;
        self.heap.meter.pay(wanted / 4)?;
        let copied = wanted.min(varargs);
        self.stack.copy_within(base - varargs..base - varargs + copied, to);
        self.stack[to + copied..to + wanted].fill(Value::Nil);
        if count == Count::OPEN {
            self.top = to + wanted;
        }
        Ok(())
    }

    fn set_list(&mut self, at: usize, count: usize, offset: usize) -> Result<(), Fault> {
        let Value::Table(id) = self.stack[at] else { unreachable!("a constructor makes a table") };
        self.heap.meter.afford(count * sizes::VALUE)?;
        self.heap.meter.pay(count / 4)?;
        self.heap.set_list(id, offset, &self.stack[at + 1..][..count]);
        Ok(())
    }

    fn prepare_for(&mut self, at: usize) -> Result<(), Fault> {
        for (place, name) in [(at, "initial value"), (at + 1, "limit"), (at + 2, "step")] {
            let Some(number) = self.to_number(self.stack[place]) else {
                return Err(self.fail_operator(format!("'for' {name} must be a number")));
            };
            self.stack[place] = Value::Number(number);
        }
        if let (Value::Number(index), Value::Number(step)) = (self.stack[at], self.stack[at + 2]) {
            self.stack[at] = Value::Number(index - step);
        }
        Ok(())
    }

    /// Calls the iterator of a loop. The third and later variables are stored; the first two are returned.
    fn iterate(&mut self, at: usize, count: usize) -> Result<(Value, Value), Fault> {
        let [function, state, control] = [self.stack[at], self.stack[at + 1], self.stack[at + 2]];
        let is_lua = match function {
            Value::Function(id) => matches!(self.heap.functions.get(id.0), Callable::Closure { .. }),
            Value::Native(_) => false,
            _ => true,
        };
        let results = if is_lua {
            self.call(function, &[state, control])?
        } else {
            // For texts of errors, the loop itself calls a library function. A coroutine cannot yield in it.
            let to = self.free;
            self.ensure(to + 3)?;
            self.stack[to..to + 3].copy_from_slice(&[function, state, control]);
            self.depth += 1;
            let count = self.begin(to, 2, Count::OPEN, false)?.unwrap_or(0);
            self.depth -= 1;
            Values { at: to, count }
        };
        for index in 2..count {
            self.stack[at + 3 + index] = self.argument(results, index);
        }
        Ok((self.argument(results, 0), self.argument(results, 1)))
    }
}

/// The text of the error when a script changes a library or a global variable.
pub(crate) const READ_ONLY: &str = "Attempt to modify a readonly table";
