//! The garbage collector: marks everything that the script can still reach, and frees the rest.
//!
//! It runs between two instructions, when the counted memory says so, and therefore at the same place on every replica. A library function
//! that calls others may not hold a value that is not on the stack ([`Machine::hold`]). There are no finalizers, and before
//! Redis 8.6 no weak tables.
//!
//! It is not incremental: it runs when memory has doubled and grown by 32 MiB, near the limit, or on
//! `collectgarbage`, whose steps only count toward a full collection.

use std::collections::BTreeMap;

use super::coroutine::{Contents, Thread};
use super::{Machine, Running};
use crate::machine::meter::Fault;
use crate::value::heap::{Callable, Slots, Upvalue};
use crate::value::table::Table;
use crate::value::text::{Text, until_nul};
use crate::value::{TableId, Value, sizes};
use crate::version::RedisVersion;

/// About the memory of an idle interpreter in Redis, which a cycle of steps also has to pass.
const LIBRARY_BYTES: u64 = 32 << 10;
/// Memory that the smallest step passes.
const STEP_BYTES: u64 = 3 << 10;

/// What a call has told `collectgarbage`.
pub(crate) struct CollectorSettings {
    /// While it is stopped, weak tables keep their contents. Other garbage is still freed.
    pub(crate) is_stopped: bool,
    /// These two are only reported back.
    pub(crate) pause: i32,
    pub(crate) step_multiplier: i32,
    /// Memory that the steps of this cycle have passed.
    stepped_bytes: u64,
}

impl Default for CollectorSettings {
    fn default() -> CollectorSettings {
        CollectorSettings { is_stopped: false, pause: 200, step_multiplier: 200, stepped_bytes: 0 }
    }
}

/// The references of a table that do not keep an object alive.
#[derive(Clone, Copy, Default)]
struct Weakness {
    keys: bool,
    values: bool,
}

/// For each place whether its object is in use. A free place counts as used, so that it is not freed again.
struct Marks {
    strings: Vec<bool>,
    tables: Vec<bool>,
    functions: Vec<bool>,
    upvalues: Vec<bool>,
    threads: Vec<bool>,
    /// Objects that are marked, and whose contents are not.
    pending: Vec<Value>,
    weak_tables: Vec<TableId>,
    /// By metatable and by `__mode` string, so that neither is searched once for each table.
    metatables: BTreeMap<u32, Weakness>,
    modes: BTreeMap<u32, Weakness>,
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
            debug_assert!(
                self.running == Running::Lua,
                "a running library function holds values that are not marked"
            );
            self.collect();
        }
        self.heap.check()
    }

    /// Collects at once, for `collectgarbage`. The caller's registers after the arguments are stale, and keep nothing alive.
    pub(crate) fn collect_on_request(&mut self) {
        let end = self.registers_end();
        self.stack[self.free..end].fill(Value::Nil);
        self.collector.is_stopped = false;
        self.collect();
    }

    /// Counts a step of `collectgarbage`. Returns whether it completes a cycle; only that one collects.
    pub(crate) fn collect_step(&mut self, size: u32) -> bool {
        self.collector.is_stopped = false;
        self.collector.stepped_bytes += (u64::from(size) + 1) * STEP_BYTES;
        let completes = self.collector.stepped_bytes >= LIBRARY_BYTES + self.heap.meter.memory_used();
        if completes {
            self.collect_on_request();
        }
        completes
    }

    /// Whether registered functions and converted arguments are roots. The frozen costs of level 1 do not include them.
    pub(crate) fn marks_all_roots(&self) -> bool {
        self.heap.image.version > RedisVersion::V7_0
    }

    fn registers_end(&self) -> usize {
        let frame = self.frames.last().map_or(0, |f| f.base as usize + usize::from(f.function.registers));
        self.free.max(frame).min(self.stack.len())
    }

    fn collect(&mut self) {
        self.heap.was_collected = true;
        self.collector.stepped_bytes = 0;
        let mut marks = Marks {
            strings: marks(self.heap.texts.own.len(), &self.heap.texts.free),
            tables: marks(self.heap.tables.items.len(), &self.heap.tables.free),
            functions: marks(self.heap.functions.items.len(), &self.heap.functions.free),
            upvalues: marks(self.heap.upvalues.items.len(), &self.heap.upvalues.free),
            threads: marks(self.threads.items.len(), &self.threads.free),
            pending: Vec::new(),
            weak_tables: Vec::new(),
            metatables: BTreeMap::new(),
            modes: BTreeMap::new(),
            work: 0,
        };
        let end = self.registers_end();
        let held = [self.keys, self.argv, self.error];
        for &value in self.stack[..end].iter().chain(&held) {
            self.mark(value, &mut marks);
        }
        if self.marks_all_roots() {
            for function in self.registered.iter().flatten() {
                self.mark(function.callback, &mut marks);
            }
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
                let weak = table.meta.map(|meta| self.weakness(meta, marks)).unwrap_or_default();
                if weak.keys || weak.values {
                    self.mark_weak_contents(id, weak, marks);
                } else {
                    for value in table.contents() {
                        self.mark(value, marks);
                    }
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
                    let values =
                        if self.heap.image.version.has_8_6() { paused.live_values() } else { &paused.values };
                    for &value in values {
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

    fn weakness(&self, meta: TableId, marks: &mut Marks) -> Weakness {
        let Some(field) = self.heap.image.mode.filter(|_| !self.collector.is_stopped) else {
            return Weakness::default();
        };
        *marks.metatables.entry(meta.0).or_insert_with(|| {
            let Value::String(mode) = self.heap.get(meta, Value::String(field)) else {
                return Weakness::default();
            };
            *marks.modes.entry(mode.0).or_insert_with(|| {
                let mode = until_nul(self.heap.bytes(mode));
                marks.work += mode.len() / 8;
                Weakness { keys: mode.contains(&b'k'), values: mode.contains(&b'v') }
            })
        })
    }

    /// As in Lua 5.1, strings are never weak, and the value of a weak key is marked even if the key is not.
    fn mark_weak_contents(&self, id: TableId, weak: Weakness, marks: &mut Marks) {
        let table = self.heap.table(id);
        marks.weak_tables.push(id);
        marks.work += table.bytes() / 32;
        for (key, value) in table.pairs() {
            for (value, is_weak) in [(key, weak.keys), (value, weak.values)] {
                if !is_weak || matches!(value, Value::String(_)) {
                    self.mark(value, marks);
                }
            }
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
        let has_8_6 = heap.image.version.has_8_6();
        let is_dead = |value| match value {
            Value::String(id) => id.0.checked_sub(first_string).is_some_and(|at| !marks.strings[at as usize]),
            Value::Table(id) => id.0.checked_sub(first_table).is_some_and(|at| !marks.tables[at as usize]),
            Value::Function(id) => !marks.functions[id.0 as usize],
            Value::Thread(id) => has_8_6 && !marks.threads[id.0 as usize],
            _ => false,
        };
        for &id in &marks.weak_tables {
            if let Some(table) = heap.table_mut(id) {
                table.remove_dead(is_dead);
            }
        }
        for (place, &is_used) in marks.strings.iter().enumerate() {
            if !is_used {
                let text = std::mem::replace(&mut heap.texts.own[place], Text::new([]));
                heap.meter.release(text.bytes().len() + sizes::TEXT);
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
                heap.meter.release(sizes::CALLABLE);
            }
        }
        for (place, &is_used) in marks.upvalues.iter().enumerate() {
            if !is_used {
                free(&mut heap.upvalues, place, Upvalue::Closed(Value::Nil));
                heap.meter.release(sizes::UPVALUE);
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
