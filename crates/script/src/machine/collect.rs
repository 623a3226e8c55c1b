//! The garbage collector: marks everything that the script can still reach, and frees the rest.
//!
//! It runs between two instructions, when the counted memory says so, and therefore at the same place on every replica. A library function
//! that calls others may not hold a value that is not on the stack ([`Machine::hold`]). Weak tables are like all others, and there are no
//! finalizers.

use super::coroutine::{Contents, Thread};
use super::{Machine, Running};
use crate::machine::meter::Fault;
use crate::value::Value;
use crate::value::heap::{CALLABLE_BYTES, Callable, FREED_UPVALUE_BYTES, Slots, Upvalue};
use crate::value::table::Table;
use crate::value::text::{TEXT_BYTES, Text};

/// For each place whether its object is in use. A free place counts as used, so that it is not freed again.
struct Marks {
    strings: Vec<bool>,
    tables: Vec<bool>,
    functions: Vec<bool>,
    upvalues: Vec<bool>,
    threads: Vec<bool>,
    /// Objects that are marked, and whose contents are not.
    pending: Vec<Value>,
    work: usize,
}

fn marks(length: usize, free: &[u32]) -> Vec<bool> {
    let mut marks = vec![false; length];
    for &place in free {
        marks[place as usize] = true;
    }
    marks
}

impl Machine<'_, '_> {
    /// Stops the script if its budget is used up or the host demands it, and frees memory if that may help.
    #[cold]
    pub(super) fn attend(&mut self) -> Result<(), Fault> {
        if self.heap.meter.wants_collection() {
            self.collect();
        }
        self.heap.check()
    }

    pub(super) fn collect(&mut self) {
        self.heap.was_collected = true;
        debug_assert!(
            self.running == Running::Lua,
            "a running library function holds values that are not marked"
        );
        let mut marks = Marks {
            strings: marks(self.heap.texts.own.len(), &self.heap.texts.free),
            tables: marks(self.heap.tables.items.len(), &self.heap.tables.free),
            functions: marks(self.heap.functions.items.len(), &self.heap.functions.free),
            upvalues: marks(self.heap.upvalues.items.len(), &self.heap.upvalues.free),
            threads: marks(self.threads.items.len(), &self.threads.free),
            pending: Vec::new(),
            work: 0,
        };
        let frame = self.frames.last().map_or(0, |f| f.base as usize + usize::from(f.function.registers));
        let end = self.free.max(frame).min(self.stack.len());
        let held = [self.keys, self.argv, self.error];
        for &value in self.stack[..end].iter().chain(&held) {
            self.mark(value, &mut marks);
        }
        for &id in &self.heap.constants {
            self.mark(Value::String(id), &mut marks);
        }
        for frame in &self.frames {
            self.mark(Value::Function(frame.closure), &mut marks);
        }
        for &(_, upvalue) in &self.open {
            marks.upvalues[upvalue as usize] = true;
        }
        let mut thread = self.thread;
        while let Some(id) = thread {
            self.mark(Value::Thread(id), &mut marks);
            thread = self.threads.get(id.0).resumer();
        }
        while let Some(value) = marks.pending.pop() {
            self.mark_contents(value, &mut marks);
        }
        self.sweep(&marks);
        let objects = marks.strings.len() + marks.tables.len() + marks.functions.len() + marks.upvalues.len();
        self.heap.meter.spend(end + marks.work + objects);
        self.heap.meter.collected();
    }

    fn mark(&self, value: Value, marks: &mut Marks) {
        let mark = match value {
            Value::String(id) => {
                if let Some(place) = self.heap.texts.place(id) {
                    marks.strings[place] = true;
                }
                return;
            }
            Value::Table(id) => match self.heap.table_place(id) {
                Some(place) => &mut marks.tables[place],
                None => return,
            },
            Value::Function(id) => &mut marks.functions[id.0 as usize],
            Value::Thread(id) => &mut marks.threads[id.0 as usize],
            Value::Nil | Value::Bool(_) | Value::Number(_) | Value::Native(_) | Value::Null => return,
        };
        if !std::mem::replace(mark, true) {
            marks.pending.push(value);
        }
    }

    fn mark_contents(&self, value: Value, marks: &mut Marks) {
        match value {
            Value::Table(id) => {
                let table = self.heap.table(id);
                marks.work += table.bytes() / 32;
                if let Some(meta) = table.meta {
                    self.mark(Value::Table(meta), marks);
                }
                for value in table.contents() {
                    self.mark(value, marks);
                }
            }
            Value::Function(id) => match self.heap.functions.get(id.0) {
                Callable::Closure { upvalues, .. } => {
                    marks.work += upvalues.len();
                    for &upvalue in upvalues {
                        self.mark_upvalue(upvalue, marks);
                    }
                }
                Callable::Resume(thread) => self.mark(Value::Thread(*thread), marks),
                Callable::Matches { text, pattern, .. } => {
                    self.mark(Value::String(*text), marks);
                    self.mark(Value::String(*pattern), marks);
                }
                Callable::Free | Callable::Json { .. } => {}
            },
            Value::Thread(id) => match self.threads.get(id.0).contents() {
                Contents::Function(function) => self.mark(function, marks),
                Contents::Waiting(paused) => {
                    marks.work += paused.values.len();
                    for &value in &paused.values {
                        self.mark(value, marks);
                    }
                    for frame in &paused.frames {
                        self.mark(Value::Function(frame.closure), marks);
                    }
                    for &(_, upvalue) in &paused.open {
                        self.mark_upvalue(upvalue, marks);
                    }
                }
                Contents::Nothing => {}
            },
            _ => {}
        }
    }

    fn mark_upvalue(&self, upvalue: u32, marks: &mut Marks) {
        // An open one is on the stack.
        if !std::mem::replace(&mut marks.upvalues[upvalue as usize], true)
            && let Upvalue::Closed(value) = *self.heap.upvalues.get(upvalue)
        {
            self.mark(value, marks);
        }
    }

    fn sweep(&mut self, marks: &Marks) {
        let heap = &mut self.heap;
        let (first_string, first_table) = (heap.texts.first(), heap.first_table());
        let is_dead = |value| match value {
            Value::String(id) => id.0.checked_sub(first_string).is_some_and(|at| !marks.strings[at as usize]),
            Value::Table(id) => id.0.checked_sub(first_table).is_some_and(|at| !marks.tables[at as usize]),
            Value::Function(id) => !marks.functions[id.0 as usize],
            _ => false,
        };
        for (place, &is_used) in marks.strings.iter().enumerate() {
            if !is_used {
                let text = std::mem::replace(&mut heap.texts.own[place], Text::new([]));
                heap.meter.release(text.bytes().len() + TEXT_BYTES);
                heap.texts.free.push(place as u32);
            }
        }
        for (place, &is_used) in marks.tables.iter().enumerate() {
            if is_used {
                heap.tables.items[place].forget_removed(is_dead);
            } else {
                let table = free(&mut heap.tables, place, Table::default());
                heap.meter.release(table.bytes());
            }
        }
        for (place, &is_used) in marks.functions.iter().enumerate() {
            if !is_used {
                free(&mut heap.functions, place, Callable::Free);
                heap.meter.release(CALLABLE_BYTES);
            }
        }
        for (place, &is_used) in marks.upvalues.iter().enumerate() {
            if !is_used {
                free(&mut heap.upvalues, place, Upvalue::Closed(Value::Nil));
                heap.meter.release(FREED_UPVALUE_BYTES);
            }
        }
        for (place, &is_used) in marks.threads.iter().enumerate() {
            if !is_used {
                let thread = free(&mut self.threads, place, Thread::default());
                self.heap.meter.release(thread.bytes());
            }
        }
    }
}

fn free<T>(slots: &mut Slots<T>, place: usize, empty: T) -> T {
    slots.free.push(place as u32);
    std::mem::replace(&mut slots.items[place], empty)
}

#[cfg(test)]
mod tests {
    use crate::host::{Answer, Host, Level, Protocol, Reply};
    use crate::programs::Programs;
    use crate::script::{Budget, End, Program};

    struct Echo;

    impl Host for Echo {
        fn call(&mut self, arguments: &[&[u8]], _: Protocol) -> Answer {
            let texts = arguments.iter().map(|text| Reply::Bulk(text.to_vec())).collect();
            Answer { reply: Reply::Array(texts), work: 1 }
        }

        fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
            Some(true)
        }

        fn seed(&mut self) -> u64 {
            1
        }

        fn log(&mut self, _: Level, _: &[u8]) {}
    }

    fn run(source: &str, always_collects: bool) -> Option<End> {
        let budget = Budget { work: 3_000_000_000, memory: 64 << 20 };
        let program = Program::compile(source.as_bytes(), "@user_script", Default::default(), budget).ok()?;
        let outcome = program.run("f", budget, &mut Echo, |machine, function| {
            machine.keys = machine.texts(&[b"k1", b"k2"]);
            machine.argv = machine.texts(&[b"a1", b"a2"]);
            machine.heap.meter.always_collects.set(always_collects);
            machine.heap.meter.demand_collection();
            let function = machine.load(function);
            machine.call_value(function, &[])
        });
        Some(outcome.end)
    }

    #[test]
    fn the_collector_keeps_objects_in_use() {
        let show = include_str!("../../tests/data/show.lua");
        let scripts = include_str!("../../tests/data/scripts.txt").lines().map(str::to_owned);
        let random = (1..=300).map(|seed| show.replace("CODE", &Programs::new(seed).program()));
        for source in scripts.chain(random) {
            let (rarely, always) = (run(&source, false), run(&source, true));
            assert_eq!(format!("{rarely:?}"), format!("{always:?}"), "{source}");
        }
    }
}
