//! Coroutines. One that waits keeps its part of the stack; when it goes on, the part is put back at the end of the common stack.

use super::{Frame, MAX_DEPTH, Machine, Running, Values};
use crate::machine::meter::Fault;
use crate::machine::op::{Count, Op};
use crate::value::heap::Upvalue;
use crate::value::{ThreadId, Value, sizes};

#[derive(Default)]
pub(crate) struct Thread<'s> {
    state: State<'s>,
    /// The nesting at which it runs. It can only yield there, not inside a library function.
    depth: usize,
    /// The coroutine that resumed it.
    resumer: Option<ThreadId>,
}

#[derive(Default)]
enum State<'s> {
    /// Not started.
    New(Value),
    Waiting(Paused<'s>),
    Running,
    #[default]
    Dead,
}

pub(super) struct Paused<'s> {
    pub(super) values: Vec<Value>,
    /// Their places count from the start of `values`.
    pub(super) frames: Vec<Frame<'s>>,
    /// Captured variables: places in `values` and their numbers.
    pub(super) open: Vec<(u32, u32)>,
}

impl Paused<'_> {
    /// Its values without the stale registers from the call of `yield` on.
    pub(super) fn live_values(&self) -> &[Value] {
        &self.values[..waiting_call(&self.frames).0]
    }

    fn bytes(&self) -> usize {
        self.values.len() * sizes::VALUE + self.frames.len() * sizes::FRAME
    }
}

/// The place and the number of the results of the call in which a coroutine waits.
fn waiting_call(frames: &[Frame]) -> (usize, Count) {
    let Some(frame) = frames.last() else { unreachable!("a coroutine that waits has a frame") };
    let (a, results) = match frame.function.code[frame.pc as usize - 1] {
        Op::Call { a, results, .. } => (a, results),
        Op::TailCall { a, .. } => (a, Count::OPEN),
        _ => unreachable!("a coroutine waits in a call"),
    };
    (frame.base as usize + usize::from(a), results)
}

/// The part of a coroutine that the collector looks at.
pub(super) enum Contents<'t, 's> {
    Function(Value),
    Waiting(&'t Paused<'s>),
    Nothing,
}

impl<'s> Thread<'s> {
    /// The coroutine that resumed it.
    pub(super) fn resumer(&self) -> Option<ThreadId> {
        self.resumer
    }

    /// Memory that it occupies.
    pub(super) fn bytes(&self) -> usize {
        match &self.state {
            State::Waiting(paused) => sizes::THREAD + paused.bytes(),
            _ => sizes::THREAD,
        }
    }

    pub(super) fn contents(&self) -> Contents<'_, 's> {
        match &self.state {
            State::New(function) => Contents::Function(*function),
            State::Waiting(paused) => Contents::Waiting(paused),
            State::Running | State::Dead => Contents::Nothing,
        }
    }
}

impl<'s> Machine<'s, '_> {
    pub(crate) fn new_thread(&mut self, function: Value) -> ThreadId {
        self.heap.meter.take(sizes::THREAD);
        ThreadId(self.threads.add(Thread { state: State::New(function), depth: 0, resumer: None }))
    }

    pub(crate) fn running_thread(&self) -> Option<ThreadId> {
        self.thread
    }

    pub(crate) fn thread_status(&self, id: ThreadId) -> &'static str {
        match self.threads.get(id.0).state {
            State::New(_) | State::Waiting(_) => "suspended",
            State::Running if self.thread == Some(id) => "running",
            State::Running => "normal",
            State::Dead => "dead",
        }
    }

    /// Starts or continues a coroutine. An error in it gives its value.
    pub(crate) fn resume(&mut self, id: ThreadId, arguments: Values) -> Result<Result<Values, Value>, Fault> {
        let status = self.thread_status(id);
        if status != "suspended" {
            let state = if status == "dead" { "dead" } else { "non-suspended" };
            return Ok(Err(self.heap.text(format!("cannot resume {state} coroutine").into_bytes())));
        }
        if self.depth >= MAX_DEPTH {
            return Err(self.fail_operator("C stack overflow"));
        }
        let saved = (self.frames.len(), self.free, self.depth, self.running, self.thread);
        let (frames, at) = (saved.0, saved.1);
        self.depth += 1;
        let depth = self.depth;
        let thread = self.threads.get_mut(id.0);
        thread.depth = depth;
        thread.resumer = self.thread;
        let state = std::mem::replace(&mut thread.state, State::Running);
        self.thread = Some(id);
        let outcome = match state {
            State::New(function) => self.start(at, function, arguments),
            State::Waiting(paused) => self.restore(at, paused, arguments),
            State::Running | State::Dead => unreachable!("the status was checked"),
        };
        let outcome = match outcome {
            Ok(count) => {
                self.threads.get_mut(id.0).state = State::Dead;
                Ok(Values { at, count })
            }
            Err(Fault::Yield) => {
                let yielded = Values { at: self.free, count: self.top };
                let paused = self.pause(at, frames);
                self.threads.get_mut(id.0).state = State::Waiting(paused);
                self.stack.copy_within(yielded.at..yielded.at + yielded.count, at);
                Ok(Values { at, count: yielded.count })
            }
            Err(Fault::Error) => {
                self.threads.get_mut(id.0).state = State::Dead;
                self.frames.truncate(frames);
                self.close_upvalues(at);
                Err(std::mem::take(&mut self.error))
            }
            Err(fault) => return Err(fault),
        };
        (_, self.free, self.depth, self.running, self.thread) = saved;
        Ok(outcome)
    }

    fn start(&mut self, at: usize, function: Value, arguments: Values) -> Result<usize, Fault> {
        self.ensure(at + 1 + arguments.count)?;
        self.stack[at] = function;
        self.stack.copy_within(arguments.at..arguments.at + arguments.count, at + 1);
        match self.begin(at, arguments.count, Count::OPEN, true)? {
            Some(count) => Ok(count),
            None => {
                self.running = Running::Lua;
                self.execute()
            }
        }
    }

    /// Takes the part of the stack and the frames that belong to the coroutine.
    fn pause(&mut self, at: usize, frames: usize) -> Paused<'s> {
        let mut frames = self.frames.split_off(frames);
        let end =
            frames.last().map_or(at, |frame| frame.base as usize + usize::from(frame.function.registers));
        let values = self.stack[at..end].to_vec();
        for frame in &mut frames {
            frame.base -= at as u32;
            frame.to -= at as u32;
        }
        let first = self.open.partition_point(|&(place, _)| (place as usize) < at);
        let mut open = self.open.split_off(first);
        for (place, upvalue) in &mut open {
            // Other functions may use the variable meanwhile.
            *self.heap.upvalues.get_mut(*upvalue) = Upvalue::Closed(self.stack[*place as usize]);
            *place -= at as u32;
        }
        let paused = Paused { values, frames, open };
        self.heap.meter.take(paused.bytes());
        paused
    }

    /// Puts a coroutine back on the stack. The arguments become the results of its `yield`.
    fn restore(&mut self, at: usize, paused: Paused<'s>, arguments: Values) -> Result<usize, Fault> {
        self.heap.meter.release(paused.bytes());
        let Paused { values, frames, open } = paused;
        self.heap.meter.pay(values.len() / 4)?;
        let arguments = self.arguments(arguments).to_vec();
        self.ensure(at + values.len() + arguments.len())?;
        self.stack[at..][..values.len()].copy_from_slice(&values);
        for (place, upvalue) in open {
            let place = place as usize + at;
            let upvalue_state = self.heap.upvalues.get_mut(upvalue);
            if let Upvalue::Closed(value) = *upvalue_state {
                self.stack[place] = value;
            }
            *upvalue_state = Upvalue::Open(place as u32);
            self.open.push((place as u32, upvalue));
        }
        for mut frame in frames {
            frame.base += at as u32;
            frame.to += at as u32;
            self.frames.push(frame);
        }
        let (to, results) = waiting_call(&self.frames);
        self.stack[to..][..arguments.len()].copy_from_slice(&arguments);
        self.deliver(to, arguments.len(), results);
        self.running = Running::Lua;
        self.execute()
    }

    /// Pauses the running coroutine.
    pub(crate) fn yield_values(&mut self, arguments: Values) -> Fault {
        let may_yield = self.running == Running::Library
            && self.thread.is_some_and(|id| self.threads.get(id.0).depth == self.depth);
        if !may_yield {
            return self.fail_without_place("attempt to yield across metamethod/C-call boundary");
        }
        (self.free, self.top) = (arguments.at, arguments.count);
        Fault::Yield
    }

    /// Calls a function that `coroutine.wrap` made. Errors go on, texts with the place of the call before them.
    pub(super) fn resume_wrapped(&mut self, id: ThreadId, arguments: Values) -> Result<usize, Fault> {
        match self.resume(id, arguments)? {
            Ok(results) => self.give_results(arguments, None, results),
            Err(Value::String(text)) => {
                let mut message = Vec::new();
                self.write_place(1, &mut message);
                message.extend_from_slice(self.heap.bytes(text));
                let message = self.heap.text(message);
                Err(self.throw(message))
            }
            Err(error) => Err(self.throw(error)),
        }
    }
}
