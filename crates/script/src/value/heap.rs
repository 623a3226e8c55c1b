//! All objects of a call, in lists. An object is named by its place, so nothing depends on addresses, and everything is dropped at once.

use crate::machine::image::Image;
use crate::machine::image::Native;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::Function;
use crate::machine::{Machine, Values};
use crate::value::table::{Table, UnknownKey};
use crate::value::text::{Text, Texts};
use crate::value::{FunctionId, NativeId, StringId, TableId, ThreadId, Value, sizes};

/// Room for new objects that stays between two calls.
const SPARE_PLACES: usize = 256;

/// A list whose places are used again after a collection.
pub(crate) struct Slots<T> {
    pub(crate) items: Vec<T>,
    pub(crate) free: Vec<u32>,
    /// The items before this place are [kept](Heap::keep) for later calls.
    kept: u32,
    /// Whether one of them may have changed.
    is_changed: bool,
}

impl<T> Slots<T> {
    pub(crate) fn new() -> Slots<T> {
        Slots { items: Vec::new(), free: Vec::new(), kept: 0, is_changed: false }
    }

    fn keep(&mut self) {
        self.kept = self.items.len() as u32;
    }

    /// Drops the items that are not kept.
    fn reset(&mut self) {
        self.items.truncate(self.kept as usize);
        self.items.shrink_to(self.kept as usize + SPARE_PLACES);
    }

    pub(crate) fn add(&mut self, item: T) -> u32 {
        if let Some(place) = self.free.pop() {
            self.items[place as usize] = item;
            return place;
        }
        self.items.push(item);
        (self.items.len() - 1) as u32
    }

    #[inline]
    pub(crate) fn get(&self, place: u32) -> &T {
        &self.items[place as usize]
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, place: u32) -> &mut T {
        self.is_changed |= place < self.kept;
        &mut self.items[place as usize]
    }
}

/// A function with a state.
#[derive(Debug, Default)]
pub(crate) enum Callable<'s> {
    #[default]
    Free,
    Closure {
        function: &'s Function,
        upvalues: Box<[u32]>,
    },
    /// Made by `coroutine.wrap`.
    Resume(ThreadId),
    /// Made by `string.gmatch`: where the next search begins.
    Matches {
        next: fn(&mut Machine<'s, '_>, FunctionId, Values) -> Result<usize, Fault>,
        text: StringId,
        pattern: StringId,
        from: usize,
    },
    /// Made by `cjson.new`: a function of the library, and the place of its settings.
    Json {
        function: Native,
        copy: usize,
    },
}

/// A captured variable.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Upvalue {
    /// Its function still runs: the place on the stack.
    Open(u32),
    Closed(Value),
}

pub(crate) struct Heap<'s> {
    pub(crate) image: &'s Image,
    pub(crate) meter: Meter,
    pub(crate) texts: Texts<'s>,
    pub(crate) tables: Slots<Table>,
    pub(crate) functions: Slots<Callable<'s>>,
    pub(crate) upvalues: Slots<Upvalue>,
    /// Constants of sources that the script has compiled. They are never freed.
    pub(crate) constants: Vec<StringId>,
    /// The number of the first table of the call.
    first_table: u32,
    /// Number of strings that are [kept](Heap::keep).
    kept_texts: usize,
    pub(crate) was_collected: bool,
}

/// The objects that a library's source has made, between two calls of its functions.
pub(crate) struct Objects<'s> {
    texts: Vec<Text>,
    tables: Slots<Table>,
    functions: Slots<Callable<'s>>,
    upvalues: Slots<Upvalue>,
}

impl<'s> Heap<'s> {
    pub(crate) fn new(image: &'s Image, constants: &'s [Text], meter: Meter) -> Heap<'s> {
        Heap {
            image,
            meter,
            texts: Texts::new(image.texts(), constants),
            tables: Slots::new(),
            functions: Slots::new(),
            upvalues: Slots::new(),
            constants: Vec::new(),
            first_table: image.tables().len() as u32,
            kept_texts: 0,
            was_collected: false,
        }
    }

    /// Marks all objects so far as those that later calls begin with.
    pub(crate) fn keep(&mut self) {
        self.kept_texts = self.texts.own.len();
        self.tables.keep();
        self.functions.keep();
        self.upvalues.keep();
    }

    /// The kept objects; `None` if the call may have changed one of them.
    pub(crate) fn into_kept(self) -> Option<Objects<'s>> {
        let Heap { texts, mut tables, mut functions, mut upvalues, kept_texts, was_collected, .. } = self;
        if was_collected || tables.is_changed || functions.is_changed || upvalues.is_changed {
            return None;
        }
        let mut texts = texts.own;
        texts.truncate(kept_texts);
        texts.shrink_to(kept_texts + SPARE_PLACES);
        tables.reset();
        functions.reset();
        upvalues.reset();
        Some(Objects { texts, tables, functions, upvalues })
    }

    /// Gives an empty heap the objects that an earlier call has kept.
    pub(crate) fn resume(&mut self, objects: Objects<'s>) {
        Objects {
            texts: self.texts.own,
            tables: self.tables,
            functions: self.functions,
            upvalues: self.upvalues,
        } = objects;
        self.keep();
    }

    // Strings

    /// Makes a string. Callers with long ones ask [`Meter::afford`] before they make the bytes.
    pub(crate) fn string(&mut self, bytes: impl Into<Box<[u8]>>) -> StringId {
        let text = Text::new(bytes);
        self.meter.take(text.bytes().len() + sizes::TEXT);
        self.texts.add(text)
    }

    pub(crate) fn text(&mut self, bytes: impl Into<Box<[u8]>>) -> Value {
        Value::String(self.string(bytes))
    }

    #[inline]
    pub(crate) fn bytes(&self, id: StringId) -> &[u8] {
        self.texts.bytes(id)
    }

    // Tables

    pub(crate) fn new_table(&mut self, array: usize, hash: usize) -> TableId {
        let table = Table::new(array, hash, &self.meter);
        TableId(self.tables.add(table) + self.first_table)
    }

    #[inline]
    pub(crate) fn table(&self, id: TableId) -> &Table {
        match id.0.checked_sub(self.first_table) {
            Some(own) => self.tables.get(own),
            None => &self.image.tables()[id.0 as usize],
        }
    }

    /// A table of the call; `None` for one of the image, which nobody may change.
    #[inline]
    pub(crate) fn table_mut(&mut self, id: TableId) -> Option<&mut Table> {
        Some(self.tables.get_mut(id.0.checked_sub(self.first_table)?))
    }

    /// The number of the first table of the call.
    pub(crate) fn first_table(&self) -> u32 {
        self.first_table
    }

    pub(crate) fn table_place(&self, id: TableId) -> Option<usize> {
        id.0.checked_sub(self.first_table).map(|place| place as usize)
    }

    /// The value of a key, without metamethods.
    #[inline]
    pub(crate) fn get(&self, table: TableId, key: Value) -> Value {
        self.table(table).get(key, &self.texts, &self.meter)
    }

    #[inline]
    pub(crate) fn get_index(&self, table: TableId, index: usize) -> Value {
        self.table(table).get_number(index as f64, &self.texts, &self.meter)
    }

    /// Stores a value in a table of the call, without metamethods. The key is neither nil nor NaN.
    #[inline]
    pub(crate) fn set(&mut self, table: TableId, key: Value, value: Value) -> Result<(), ReadOnly> {
        let own = table.0.checked_sub(self.first_table).ok_or(ReadOnly)?;
        self.tables.get_mut(own).set(key, value, &self.texts, &self.meter);
        Ok(())
    }

    /// The value of a key, if no metamethod has a say in it.
    #[inline]
    pub(crate) fn get_plain(&self, table: TableId, key: Value) -> Option<Value> {
        let table = self.table(table);
        let value = table.get(key, &self.texts, &self.meter);
        (!value.is_nil() || table.meta.is_none()).then_some(value)
    }

    /// Stores a value, if neither a metamethod nor an error can come of it.
    #[inline]
    pub(crate) fn set_plain(&mut self, table: TableId, key: Value, value: Value) -> bool {
        let Some(own) = table.0.checked_sub(self.first_table) else { return false };
        let table = self.tables.get_mut(own);
        let is_valid = match key {
            Value::Nil => false,
            Value::Number(number) => !number.is_nan(),
            _ => true,
        };
        if table.meta.is_some() || !is_valid {
            return false;
        }
        table.set(key, value, &self.texts, &self.meter);
        true
    }

    /// Stores the items of a constructor after the first `offset` ones.
    pub(crate) fn set_list(&mut self, table: TableId, offset: usize, items: &[Value]) {
        if let Some(own) = table.0.checked_sub(self.first_table) {
            self.tables.get_mut(own).set_list(offset, items, &self.texts, &self.meter);
        }
    }

    /// Stores an item in a table that was just made.
    pub(crate) fn put(&mut self, table: TableId, key: Value, value: Value) {
        let stored = self.set(table, key, value);
        debug_assert!(stored.is_ok(), "a new table can be changed");
    }

    #[inline]
    pub(crate) fn length(&self, table: TableId) -> usize {
        self.table(table).length(&self.texts, &self.meter)
    }

    pub(crate) fn next(&self, table: TableId, key: Value) -> Result<Option<(Value, Value)>, UnknownKey> {
        self.table(table).next(key, &self.texts, &self.meter)
    }

    /// The next pair of a loop whose iterator is `next` or that of `ipairs`; nil at the end. `None` if it is another one, or fails.
    #[inline]
    pub(crate) fn iterate(&self, iterator: NativeId, table: TableId, key: &Value) -> Option<(Value, Value)> {
        let table = self.table(table);
        let names = &self.image.names;
        if iterator == names.next {
            return table.next(*key, &self.texts, &self.meter).ok().map(Option::unwrap_or_default);
        }
        match key {
            Value::Number(index) if iterator == names.next_index => {
                let next = index + 1.0;
                let value = table.get_number(next, &self.texts, &self.meter);
                Some((if value.is_nil() { Value::Nil } else { Value::Number(next) }, value))
            }
            _ => None,
        }
    }

    /// Makes a table of a list.
    pub(crate) fn list(&mut self, items: &[Value]) -> TableId {
        let table = self.new_table(items.len(), 0);
        if let Some(table) = self.table_mut(table) {
            table.array_mut().copy_from_slice(items);
        }
        table
    }

    // Functions

    pub(crate) fn function(&mut self, callable: Callable<'s>) -> Value {
        self.meter.take(sizes::CALLABLE);
        Value::Function(FunctionId(self.functions.add(callable)))
    }

    pub(crate) fn upvalue(&mut self, upvalue: Upvalue) -> u32 {
        self.meter.take(sizes::UPVALUE);
        self.upvalues.add(upvalue)
    }

    pub(crate) fn check(&self) -> Result<(), Fault> {
        self.meter.check()
    }
}

/// The table belongs to the libraries.
#[derive(Debug)]
pub(crate) struct ReadOnly;
