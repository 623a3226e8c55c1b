//! Operators whose operands are not the usual ones: conversions, metamethods and errors.

use super::Machine;
use super::execute::READ_ONLY;
use crate::machine::meter::Fault;
use crate::machine::op::Arithmetic;
use crate::value::number;
use crate::value::table::identical;
use crate::value::{StringId, TableId, Value};

/// Longest chain of `__index` or `__newindex`, as in Lua 5.1.
const MAX_CHAIN: usize = 100;

impl Machine<'_, '_> {
    /// The value of a global variable that the compiler did not know.
    pub(super) fn global(&mut self, name: StringId) -> Result<Value, Fault> {
        self.strict_field(self.globals, Value::String(name))
    }

    /// A field of a table in which missing fields are errors.
    fn strict_field(&mut self, table: TableId, key: Value) -> Result<Value, Fault> {
        let value = self.global_field(table, key);
        if !value.is_nil() {
            return Ok(value);
        }
        Err(self.fail_missing(key))
    }

    /// A field of the table of global variables. `KEYS` and `ARGV` belong to the call, the others to the image.
    fn global_field(&self, globals: TableId, key: Value) -> Value {
        let value = self.heap.get(globals, key);
        match key {
            Value::String(name) if value.is_nil() => match self.heap.bytes(name) {
                b"KEYS" => self.keys,
                b"ARGV" => self.argv,
                _ => Value::Nil,
            },
            _ => value,
        }
    }

    /// The metatable of a value.
    pub(crate) fn metatable(&self, value: Value) -> Option<TableId> {
        match value {
            Value::Table(table) => self.heap.table(table).meta,
            Value::String(_) => Some(self.heap.image.string_meta),
            _ => None,
        }
    }

    pub(crate) fn metamethod(&self, value: Value, event: StringId) -> Option<Value> {
        let method = self.heap.get(self.metatable(value)?, Value::String(event));
        (!method.is_nil()).then_some(method)
    }

    /// `object[key]`. `place` is where the object lies on the stack, for the text of an error.
    pub(crate) fn index(&mut self, mut object: Value, key: Value, place: usize) -> Result<Value, Fault> {
        for step in 0..MAX_CHAIN {
            let method = if let Value::Table(table) = object {
                let value = self.heap.get(table, key);
                if !value.is_nil() {
                    return Ok(value);
                }
                if self.heap.image.is_strict(table) {
                    return self.strict_field(table, key);
                }
                match self.metamethod(object, self.heap.image.names.index) {
                    Some(method) => method,
                    None => return Ok(Value::Nil),
                }
            } else {
                match self.metamethod(object, self.heap.image.names.index) {
                    Some(method) => method,
                    None => {
                        return Err(self.fail_operand("index", if step == 0 { place } else { 0 }, object));
                    }
                }
            };
            if let Value::Function(_) | Value::Native(_) = method {
                return self.call_value(method, &[object, key]);
            }
            object = method;
        }
        Err(self.fail_operator("loop in gettable"))
    }

    /// `object[key] = value`
    pub(crate) fn set_index(
        &mut self,
        mut object: Value,
        key: Value,
        value: Value,
        place: usize,
    ) -> Result<(), Fault> {
        for step in 0..MAX_CHAIN {
            let method = if let Value::Table(table) = object {
                let method = self.metamethod(object, self.heap.image.names.newindex);
                match method {
                    Some(method) if self.heap.get(table, key).is_nil() => method,
                    _ => return self.set_raw(table, key, value),
                }
            } else {
                match self.metamethod(object, self.heap.image.names.newindex) {
                    Some(method) => method,
                    None => {
                        return Err(self.fail_operand("index", if step == 0 { place } else { 0 }, object));
                    }
                }
            };
            if let Value::Function(_) | Value::Native(_) = method {
                return self.call(method, &[object, key, value]).map(drop);
            }
            object = method;
        }
        Err(self.fail_operator("loop in settable"))
    }

    /// Stores a value without metamethods.
    pub(crate) fn set_raw(&mut self, table: TableId, key: Value, value: Value) -> Result<(), Fault> {
        let message = match key {
            _ if self.heap.table_mut(table).is_none() => READ_ONLY,
            Value::Nil => "table index is nil",
            Value::Number(number) if number.is_nan() => "table index is NaN",
            _ => {
                self.heap.put(table, key, value);
                return self.heap.check();
            }
        };
        Err(self.fail_operator(message))
    }

    /// A number, or a string that contains one.
    #[inline]
    pub(crate) fn to_number(&self, value: Value) -> Option<f64> {
        match value {
            Value::Number(number) => Some(number),
            Value::String(text) => {
                let text = self.heap.bytes(text);
                self.heap.meter.spend(text.len() / 2);
                number::parse(text)
            }
            _ => None,
        }
    }

    pub(super) fn arithmetic(
        &mut self,
        op: Arithmetic,
        left: Value,
        right: Value,
        (left_place, right_place): (usize, usize),
    ) -> Result<Value, Fault> {
        if let (Some(left), Some(right)) = (self.to_number(left), self.to_number(right)) {
            return Ok(Value::Number(op.apply(left, right, &self.heap.meter.powers)));
        }
        let event = self.heap.image.names.arithmetic[op as usize];
        if let Some(method) = self.metamethod(left, event).or_else(|| self.metamethod(right, event)) {
            return self.call_value(method, &[left, right]);
        }
        let (place, value) =
            if self.to_number(left).is_none() { (left_place, left) } else { (right_place, right) };
        Err(self.fail_operand("perform arithmetic on", place, value))
    }

    pub(super) fn negate(&mut self, value: Value, place: usize) -> Result<Value, Fault> {
        if let Some(number) = self.to_number(value) {
            return Ok(Value::Number(-number));
        }
        match self.metamethod(value, self.heap.image.names.unm) {
            Some(method) => self.call_value(method, &[value, value]),
            None => Err(self.fail_operand("perform arithmetic on", place, value)),
        }
    }

    /// The length of something that is neither a table nor a string.
    pub(super) fn length(&mut self, value: Value, place: usize) -> Result<Value, Fault> {
        Err(self.fail_operand("get length of", place, value))
    }

    /// Joins the values from one place to another, from right to left.
    pub(super) fn concat(&mut self, from: usize, to: usize) -> Result<Value, Fault> {
        let mut last = to;
        let mut result = self.stack[last];
        while last > from {
            let is_text = |value| matches!(value, Value::String(_) | Value::Number(_));
            let left = self.stack[last - 1];
            if !is_text(left) || !is_text(result) {
                let event = self.heap.image.names.concat;
                let method = self.metamethod(left, event).or_else(|| self.metamethod(result, event));
                let Some(method) = method else {
                    let (place, value) = if is_text(left) { (last, result) } else { (last - 1, left) };
                    return Err(self.fail_operand("concatenate", place, value));
                };
                result = self.call_value(method, &[left, result])?;
                last -= 1;
                self.stack[last] = result;
                continue;
            }
            // All texts before it are joined at once.
            let mut first = last - 1;
            while first > from && is_text(self.stack[first - 1]) {
                first -= 1;
            }
            let mut length = 0;
            for place in first..=last {
                length += match self.stack[place] {
                    Value::String(text) => self.heap.bytes(text).len(),
                    _ => 20,
                };
            }
            self.heap.meter.afford(length)?;
            let mut joined = Vec::with_capacity(length);
            for place in first..=last {
                self.write(self.stack[place], &mut joined);
            }
            result = self.heap.text(joined);
            last = first;
            self.stack[last] = result;
        }
        Ok(result)
    }

    /// Appends a string or a number as text.
    pub(crate) fn write(&self, value: Value, out: &mut Vec<u8>) {
        match value {
            Value::String(text) => out.extend_from_slice(self.heap.bytes(text)),
            Value::Number(number) => {
                self.heap.meter.spend(number::write_work(number));
                number::write(out, number::shown(number, self.heap.image.version));
            }
            _ => {}
        }
    }

    pub(crate) fn raw_equal(&self, left: Value, right: Value) -> bool {
        match (left, right) {
            (Value::String(left), Value::String(right)) => self.heap.texts.equal(left, right),
            _ => identical(left, right),
        }
    }

    pub(crate) fn equal(&mut self, left: Value, right: Value) -> Result<bool, Fault> {
        if self.raw_equal(left, right) {
            return Ok(true);
        }
        let (Value::Table(_), Value::Table(_)) = (left, right) else { return Ok(false) };
        match self.common_metamethod(left, right, self.heap.image.names.eq) {
            Some(method) => Ok(self.call_value(method, &[left, right])?.is_true()),
            None => Ok(false),
        }
    }

    /// A metamethod for comparisons counts only if both operands have the same.
    fn common_metamethod(&self, left: Value, right: Value, event: StringId) -> Option<Value> {
        let method = self.metamethod(left, event)?;
        self.metamethod(right, event).filter(|&other| self.raw_equal(method, other))
    }

    pub(crate) fn less(&mut self, left: Value, right: Value) -> Result<bool, Fault> {
        match (left, right) {
            (Value::Number(left), Value::Number(right)) => return Ok(left < right),
            (Value::String(left), Value::String(right)) => {
                return Ok(self.compare_texts(left, right).is_lt());
            }
            _ => {}
        }
        match self.common_metamethod(left, right, self.heap.image.names.lt) {
            Some(method) => Ok(self.call_value(method, &[left, right])?.is_true()),
            None => Err(self.fail_comparison(left, right)),
        }
    }

    pub(crate) fn less_equal(&mut self, left: Value, right: Value) -> Result<bool, Fault> {
        match (left, right) {
            (Value::Number(left), Value::Number(right)) => return Ok(left <= right),
            (Value::String(left), Value::String(right)) => {
                return Ok(self.compare_texts(left, right).is_le());
            }
            _ => {}
        }
        if let Some(method) = self.common_metamethod(left, right, self.heap.image.names.le) {
            return Ok(self.call_value(method, &[left, right])?.is_true());
        }
        match self.common_metamethod(right, left, self.heap.image.names.lt) {
            Some(method) => Ok(!self.call_value(method, &[right, left])?.is_true()),
            None => Err(self.fail_comparison(left, right)),
        }
    }

    /// By bytes. Redis compares by the rules of its locale, which are those of C unless an operator changes them.
    fn compare_texts(&self, left: StringId, right: StringId) -> std::cmp::Ordering {
        let (left, right) = (self.heap.bytes(left), self.heap.bytes(right));
        self.heap.meter.spend(left.len().min(right.len()) / 16);
        left.cmp(right)
    }

    /// The text that `tostring` returns.
    pub(crate) fn describe(&mut self, value: Value) -> Result<Value, Fault> {
        if let Some(method) = self.metamethod(value, self.heap.image.names.tostring) {
            return self.call_value(method, &[value]);
        }
        let text = match value {
            Value::String(_) => return Ok(value),
            Value::Number(_) => {
                let mut text = Vec::new();
                self.write(value, &mut text);
                return Ok(self.heap.text(text));
            }
            Value::Nil => "nil".to_owned(),
            Value::Bool(value) => value.to_string(),
            // Objects have numbers instead of addresses.
            Value::Table(id) => format!("table: {:#010x}", id.0),
            Value::Function(id) => format!("function: {:#010x}", id.0),
            Value::Native(id) => format!("function: builtin: {:#06x}", id.0),
            Value::Thread(id) => format!("thread: {:#010x}", id.0),
            Value::Null => "userdata: (nil)".to_owned(),
        };
        Ok(self.heap.text(text.into_bytes()))
    }
}
