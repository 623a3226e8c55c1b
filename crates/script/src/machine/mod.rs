//! The machine that runs compiled functions.
//!
//! - `execute`: the loop over the instructions;
//! - `operate`: what operators do when their operands are not the usual ones, metamethods included;
//! - `explain`, `origin`: texts of errors, with places and names of variables;
//! - `collect`: the garbage collector;
//! - `debugger`: breakpoints and stepping;
//! - `coroutine`: functions that pause.
//!
//! All values of a call lie on one stack. A Lua function sees a window of 256 registers of it, so that an instruction's operands need no
//! check. Functions of the libraries get their arguments and leave their results on the same stack.
//!
//! An instruction takes 8 bytes, and a value 16. A suspended coroutine keeps its part of the stack.

mod collect;
pub(crate) mod coroutine;
pub(crate) mod debugger;
mod execute;
mod explain;
pub(crate) mod image;
pub(crate) mod meter;
pub(crate) mod op;
mod operate;
mod origin;
pub(crate) mod powers;

use crate::header::Flags;
use crate::host::{Host, Protocol};
use crate::library::chunks::{Chunks, End};
use crate::library::json_settings::JsonSettings;
use crate::library::random::Random;
use crate::machine::image::Image;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::{Count, Function};
use crate::value::heap::{Callable, Heap, Slots, Upvalue};
use crate::value::number;
use crate::value::text::Text;
use crate::value::{FunctionId, TableId, ThreadId, Value, sizes};

/// Registers that a function can name.
const WINDOW: usize = 256;
/// Values for which the stack of a call has room at first: enough for the registers of most scripts and the functions that they call.
const FIRST_STACK: usize = WINDOW + 64;
/// Nested calls of Lua functions, as in Lua 5.1.
const MAX_FRAMES: usize = 20_000;
/// Calls that nest on the processor's stack: library functions that call Lua functions, metamethods, coroutines. As in Lua 5.1.
const MAX_DEPTH: usize = 200;

/// A running Lua function.
#[derive(Clone, Copy)]
struct Frame<'s> {
    function: &'s Function,
    closure: FunctionId,
    /// The first register.
    base: u32,
    /// Where the results go: the place of the function.
    to: u32,
    /// The next instruction.
    pc: u32,
    /// Arguments beyond the parameters. They lie before the registers.
    varargs: u32,
    wanted: Count,
    /// Whether a library function or a metamethod called it, so that [`Machine::execute`] returns when it does.
    is_entry: bool,
    /// Whether it replaced its caller.
    is_tail: bool,
}

/// The place of a value that [`Machine::hold`] keeps.
#[must_use]
pub(crate) struct Held(usize);

/// The kind of the innermost function, on which the places in texts of errors depend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Running {
    Lua,
    /// A function of a library that a Lua function called.
    Library,
    /// A function of a library that another one called, or an operator.
    Inner,
}

/// A function that a library registers.
pub(crate) struct Registration {
    pub(crate) name: Vec<u8>,
    pub(crate) callback: Value,
    pub(crate) flags: Flags,
    pub(crate) description: Option<Vec<u8>>,
}

/// Some values on the stack: the arguments or the results of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Values {
    pub(crate) at: usize,
    pub(crate) count: usize,
}

pub(crate) struct Machine<'s, 'h> {
    pub(crate) heap: Heap<'s>,
    pub(crate) host: &'h mut dyn Host,
    /// Functions that the script has compiled itself.
    pub(crate) chunks: End<'s>,
    stack: Vec<Value>,
    frames: Vec<Frame<'s>>,
    /// Captured variables that are still on the stack, in the order of their places.
    open: Vec<(u32, u32)>,
    /// The first place on the stack that nobody uses.
    free: usize,
    /// Where open results end.
    top: usize,
    depth: usize,
    running: Running,
    /// Whether the caller of the running library function takes none of its results.
    pub(crate) drops_results: bool,
    /// The value of the error that is being thrown.
    pub(crate) error: Value,
    threads: Slots<coroutine::Thread<'s>>,
    /// The coroutine that runs, if it is not the script itself.
    thread: Option<ThreadId>,
    /// The globals `KEYS` and `ARGV` of scripts.
    pub(crate) keys: Value,
    pub(crate) argv: Value,
    /// The global variables that functions see.
    pub(crate) globals: TableId,
    /// The functions of a library while it is loaded.
    pub(crate) registered: Option<Vec<Registration>>,
    /// Whether lines for the log are dropped, because they were written when the library was loaded.
    pub(crate) is_quiet: bool,
    pub(crate) protocol: Protocol,
    pub(crate) random: Option<Random>,
    pub(crate) json: JsonSettings,
    /// The settings of the copies that `cjson.new` has made.
    pub(crate) json_copies: Vec<JsonSettings>,
    pub(crate) debugger: Option<&'s debugger::Debugger<'s>>,
    pub(crate) collector: collect::CollectorSettings,
}

impl<'s, 'h> Machine<'s, 'h> {
    pub(crate) fn new(
        image: &'s Image,
        constants: &'s [Text],
        chunks: &'s Chunks,
        meter: Meter,
        host: &'h mut dyn Host,
    ) -> Machine<'s, 'h> {
        meter.take(FIRST_STACK * sizes::VALUE);
        Machine {
            heap: Heap::new(image, constants, meter),
            host,
            chunks: chunks.end(),
            stack: vec![Value::Nil; FIRST_STACK],
            frames: Vec::with_capacity(8),
            open: Vec::new(),
            free: 0,
            top: 0,
            depth: 0,
            running: Running::Lua,
            drops_results: false,
            error: Value::Nil,
            threads: Slots::new(),
            thread: None,
            keys: Value::Nil,
            argv: Value::Nil,
            globals: image.globals,
            registered: None,
            is_quiet: false,
            protocol: Protocol::Resp2,
            random: None,
            json: JsonSettings::default(),
            json_copies: Vec::new(),
            debugger: None,
            collector: collect::CollectorSettings::default(),
        }
    }

    /// Whether the heap holds all that the call has left so far: it has no coroutine and has drawn no random number.
    pub(crate) fn is_only_heap(&self) -> bool {
        self.threads.items.is_empty() && self.random.is_none()
    }

    // Calls

    /// Makes a table of strings.
    pub(crate) fn texts(&mut self, texts: &[&[u8]]) -> Value {
        let list = self.heap.new_table(texts.len(), 0);
        for (index, &text) in texts.iter().enumerate() {
            let text = self.heap.text(text);
            if let Some(list) = self.heap.table_mut(list) {
                list.array_mut()[index] = text;
            }
        }
        Value::Table(list)
    }

    /// Asks the host about a command. `None` if an argument is neither a string nor a number.
    pub(crate) fn with_texts<T>(
        &mut self,
        arguments: Values,
        ask: impl FnOnce(&mut dyn Host, Protocol, &[&[u8]]) -> T,
    ) -> Option<T> {
        let values = &self.stack[arguments.at..][..arguments.count];
        // Numbers as text, one after the other.
        let (mut numbers, mut ends) = (Vec::new(), Vec::new());
        for value in values {
            match *value {
                Value::String(_) => {}
                Value::Number(number) => {
                    number::write_exact(&mut numbers, number, self.heap.image.version, self.host);
                    ends.push(numbers.len());
                }
                _ => return None,
            }
        }
        // Most commands have few arguments, whose places need no allocation.
        let (mut few, mut many) = ([&[][..]; 8], Vec::new());
        let texts = if values.len() <= few.len() {
            &mut few[..values.len()]
        } else {
            many.resize(values.len(), &[][..]);
            &mut many[..]
        };
        let (mut start, mut ends) = (0, ends.into_iter());
        for (text, value) in texts.iter_mut().zip(values) {
            *text = if let Value::String(id) = *value {
                self.heap.bytes(id)
            } else {
                let end = ends.next().unwrap_or(start);
                &numbers[std::mem::replace(&mut start, end)..end]
            };
        }
        Some(ask(self.host, self.protocol, texts))
    }

    /// Calls a value. The results stay on the stack until the next call.
    pub(crate) fn call(&mut self, function: Value, arguments: &[Value]) -> Result<Values, Fault> {
        let at = self.free;
        self.ensure(at + arguments.len() + 1)?;
        self.stack[at] = function;
        self.stack[at + 1..][..arguments.len()].copy_from_slice(arguments);
        self.call_on_stack(at, arguments.len())
    }

    /// Calls a value and returns the first result.
    pub(crate) fn call_value(&mut self, function: Value, arguments: &[Value]) -> Result<Value, Fault> {
        let results = self.call(function, arguments)?;
        Ok(self.argument(results, 0))
    }

    /// Calls the value at a place of the stack with the arguments after it.
    fn call_on_stack(&mut self, at: usize, count: usize) -> Result<Values, Fault> {
        if self.depth >= MAX_DEPTH {
            return Err(self.fail_operator("C stack overflow"));
        }
        let (free, running) = (self.free, self.running);
        self.depth += 1;
        let count = match self.begin(at, count, Count::OPEN, true)? {
            Some(results) => results,
            None => {
                self.running = Running::Lua;
                self.execute()?
            }
        };
        self.depth -= 1;
        (self.free, self.running) = (free, running);
        Ok(Values { at, count })
    }

    /// Starts a call. Returns the number of results if the function belongs to a library and has already returned.
    fn begin(
        &mut self,
        at: usize,
        mut count: usize,
        wanted: Count,
        is_entry: bool,
    ) -> Result<Option<usize>, Fault> {
        let id = match self.stack[at] {
            Value::Native(native) => {
                let function = self.heap.image.native(native);
                self.drops_results = wanted == Count::exactly(0);
                return self.call_native(at, count, is_entry, function).map(Some);
            }
            Value::Function(id) => id,
            other => {
                let Some(method) = self.metamethod(other, self.heap.image.names.call) else {
                    return Err(self.fail_operand("call", at, other));
                };
                // The called value becomes the first argument.
                self.ensure(at + count + 2)?;
                self.stack.copy_within(at..=at + count, at + 1);
                self.stack[at] = method;
                count += 1;
                if !matches!(method, Value::Function(_) | Value::Native(_)) {
                    return Err(self.fail_operand("call", at, method));
                }
                return self.begin(at, count, wanted, is_entry);
            }
        };
        let function = match *self.heap.functions.get(id.0) {
            Callable::Closure { function, .. } => function,
            Callable::Resume(thread) => {
                return self
                    .call_native(at, count, is_entry, |machine, arguments| {
                        machine.resume_wrapped(thread, arguments)
                    })
                    .map(Some);
            }
            Callable::Matches { next, .. } => {
                return self
                    .call_native(at, count, is_entry, |machine, arguments| next(machine, id, arguments))
                    .map(Some);
            }
            Callable::Json { function, copy } => {
                return self
                    .call_native(at, count, is_entry, |machine, arguments| {
                        std::mem::swap(&mut machine.json, &mut machine.json_copies[copy]);
                        let result = function(machine, arguments);
                        std::mem::swap(&mut machine.json, &mut machine.json_copies[copy]);
                        result
                    })
                    .map(Some);
            }
            Callable::Free if !self.marks_all_roots() => {
                return Err(self.fail("the function was garbage-collected; upgrade the feature level"));
            }
            Callable::Free => unreachable!("the collector keeps functions that are in use"),
        };
        self.push_frame(at, count, function, id, wanted, is_entry)?;
        Ok(None)
    }

    #[inline]
    fn push_frame(
        &mut self,
        at: usize,
        count: usize,
        function: &'s Function,
        closure: FunctionId,
        wanted: Count,
        is_entry: bool,
    ) -> Result<(), Fault> {
        if self.frames.len() >= MAX_FRAMES {
            return Err(self.fail_operator("stack overflow"));
        }
        let parameters = usize::from(function.parameters);
        let mut base = at + 1;
        let mut varargs = 0;
        self.ensure(at + 2 + count.max(parameters))?;
        for missing in count..parameters {
            self.stack[at + 1 + missing] = Value::Nil;
        }
        if function.has_varargs {
            varargs = count.saturating_sub(parameters);
            base += count.max(parameters);
            self.stack.copy_within(at + 1..at + 1 + parameters, base);
            // The other arguments come to lie directly before the registers.
            if function.has_arg {
                let others = self.stack[base - varargs..base].to_vec();
                let table = self.heap.list(&others);
                let count = Value::Number(varargs as f64);
                self.heap.put(table, Value::String(self.heap.image.names.n), count);
                self.stack[base + parameters] = Value::Table(table);
            } else {
                self.stack[base + parameters] = Value::Nil;
            }
        }
        self.heap.meter.spend(1 + (parameters + varargs) / 4);
        self.frames.push(Frame {
            function,
            closure,
            base: base as u32,
            to: at as u32,
            pc: 0,
            varargs: varargs as u32,
            wanted,
            is_entry,
            is_tail: false,
        });
        Ok(())
    }

    /// Runs a function of a library, which leaves its results from the place of the function on.
    #[inline]
    fn call_native(
        &mut self,
        at: usize,
        count: usize,
        is_inner: bool,
        function: impl FnOnce(&mut Self, Values) -> Result<usize, Fault>,
    ) -> Result<usize, Fault> {
        let running =
            std::mem::replace(&mut self.running, if is_inner { Running::Inner } else { Running::Library });
        self.free = at + 1 + count;
        self.heap.meter.pay(4 + count / 4)?;
        let results = function(self, Values { at: at + 1, count })?;
        self.running = running;
        Ok(results)
    }

    /// Calls a value and catches its errors. An error gives its value.
    pub(crate) fn call_protected(
        &mut self,
        function: Value,
        arguments: &[Value],
    ) -> Result<Result<Values, Value>, Fault> {
        let state = (self.frames.len(), self.free, self.depth, self.running, self.thread);
        match self.call(function, arguments) {
            Ok(results) => Ok(Ok(results)),
            Err(Fault::Error) => {
                let (frames, free, depth, running, thread) = state;
                self.frames.truncate(frames);
                self.close_upvalues(free);
                (self.free, self.depth, self.running, self.thread) = (free, depth, running, thread);
                Ok(Err(std::mem::take(&mut self.error)))
            }
            Err(fault) => Err(fault),
        }
    }

    // Arguments and results

    /// An argument, or nil.
    #[inline]
    pub(crate) fn argument(&self, arguments: Values, index: usize) -> Value {
        if index < arguments.count { self.stack[arguments.at + index] } else { Value::Nil }
    }

    pub(crate) fn replace_argument(&mut self, arguments: Values, index: usize, value: Value) {
        self.stack[arguments.at + index] = value;
    }

    pub(crate) fn arguments(&self, arguments: Values) -> &[Value] {
        &self.stack[arguments.at..][..arguments.count]
    }

    /// Returns one value from a function of a library.
    #[inline]
    pub(crate) fn give(&mut self, arguments: Values, value: Value) -> Result<usize, Fault> {
        self.stack[arguments.at - 1] = value;
        Ok(1)
    }

    /// Returns some values from a function of a library.
    pub(crate) fn give_all(&mut self, arguments: Values, values: &[Value]) -> Result<usize, Fault> {
        let to = arguments.at - 1;
        self.ensure(to + values.len())?;
        self.stack[to..][..values.len()].copy_from_slice(values);
        Ok(values.len())
    }

    /// Returns values that lie further up on the stack, after `first`.
    pub(crate) fn give_results(
        &mut self,
        arguments: Values,
        first: Option<Value>,
        results: Values,
    ) -> Result<usize, Fault> {
        let to = arguments.at - 1;
        let before = usize::from(first.is_some());
        self.ensure(to + before + results.count)?;
        self.stack.copy_within(results.at..results.at + results.count, to + before);
        if let Some(first) = first {
            self.stack[to] = first;
        }
        Ok(before + results.count)
    }

    // The stack

    /// Makes the stack long enough for this many values and the registers after them.
    #[inline]
    fn ensure(&mut self, length: usize) -> Result<(), Fault> {
        if length + WINDOW <= self.stack.len() { Ok(()) } else { self.grow_stack(length + WINDOW) }
    }

    #[cold]
    fn grow_stack(&mut self, needed: usize) -> Result<(), Fault> {
        let length = needed.max(self.stack.len() * 2);
        let bytes = (length - self.stack.len()) * sizes::VALUE;
        self.heap.meter.afford(bytes)?;
        self.heap.meter.take(bytes);
        self.stack.resize(length, Value::Nil);
        Ok(())
    }

    // Captured variables

    fn capture(&mut self, place: usize) -> u32 {
        let place = place as u32;
        let after = self.open.partition_point(|&(other, _)| other < place);
        if let Some(&(other, upvalue)) = self.open.get(after)
            && other == place
        {
            return upvalue;
        }
        let upvalue = self.heap.upvalue(Upvalue::Open(place));
        self.open.insert(after, (place, upvalue));
        self.heap.meter.spend((self.open.len() - after) / 8);
        upvalue
    }

    /// Gives captured variables from a place on a place of their own.
    fn close_upvalues(&mut self, from: usize) {
        while let Some(&(place, upvalue)) = self.open.last()
            && place as usize >= from
        {
            self.open.pop();
            *self.heap.upvalues.get_mut(upvalue) = Upvalue::Closed(self.stack[place as usize]);
        }
    }

    fn upvalue(&self, closure: FunctionId, index: u8) -> u32 {
        match self.heap.functions.get(closure.0) {
            Callable::Closure { upvalues, .. } => upvalues[usize::from(index)],
            _ => unreachable!("only closures have frames"),
        }
    }

    /// Keeps a value that a library function needs while it calls other functions. Returns what ends this.
    pub(crate) fn hold(&mut self, value: Value) -> Result<Held, Fault> {
        self.ensure(self.free + 1)?;
        self.stack[self.free] = value;
        self.free += 1;
        Ok(Held(self.free - 1))
    }

    pub(crate) fn release(&mut self, Held(place): Held) {
        self.free = place;
    }

    /// Makes a function of a compiled source, which captures nothing.
    pub(crate) fn load(&mut self, function: &'s Function) -> Value {
        self.heap.function(Callable::Closure { function, upvalues: Box::default() })
    }
}
