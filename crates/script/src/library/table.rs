//! The library `table`. Its functions see tables as they are, without metamethods.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::{TableId, Value};

pub(crate) const FIELDS: Fields = &[
    ("concat", Field::Function(concat)),
    ("foreach", Field::Function(foreach)),
    ("foreachi", Field::Function(foreachi)),
    ("getn", Field::Function(getn)),
    ("insert", Field::Function(insert)),
    ("maxn", Field::Function(maxn)),
    ("remove", Field::Function(remove)),
    ("setn", Field::Function(setn)),
    ("sort", Field::Function(sort)),
];

fn get(machine: &Machine, table: TableId, index: i64) -> Value {
    machine.heap.get(table, Value::Number(index as f64))
}

fn set(machine: &mut Machine, table: TableId, index: i64, value: Value) -> Result<(), Fault> {
    machine.set_raw(table, Value::Number(index as f64), value)
}

fn concat(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    // Redis checks the second argument first.
    let separator = match machine.argument(arguments, 1) {
        Value::Nil => None,
        _ => Some(machine.check_string(arguments, 1)?),
    };
    let table = machine.check_table(arguments, 0)?;
    let first = i64::from(machine.optional_integer(arguments, 2, 1)? as i32);
    let last = match machine.argument(arguments, 3) {
        Value::Nil => machine.heap.length(table) as i64,
        _ => i64::from(machine.check_int(arguments, 3)?),
    };
    let mut text = Vec::new();
    for index in first..=last {
        machine.heap.meter.pay(2)?;
        let value = get(machine, table, index);
        let length = match value {
            Value::String(item) => machine.heap.bytes(item).len(),
            Value::Number(_) => 20,
            _ => {
                let kind = value.type_name();
                let message = format!("invalid value ({kind}) at index {index} in table for 'concat'");
                return Err(machine.fail(message));
            }
        };
        if text.len() + length > text.capacity() {
            machine.heap.meter.afford(2 * (text.len() + length))?;
        }
        machine.write(value, &mut text);
        if index != last
            && let Some(separator) = separator
        {
            machine.write(Value::String(separator), &mut text);
        }
    }
    machine.heap.meter.afford(text.len())?;
    machine.give_text(arguments, text)
}

fn check_function(machine: &mut Machine, arguments: Values, index: usize) -> Result<Value, Fault> {
    match machine.argument(arguments, index) {
        function @ (Value::Function(_) | Value::Native(_)) => Ok(function),
        _ => Err(machine.fail_type(arguments, index, "function")),
    }
}

fn foreach(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let function = check_function(machine, arguments, 1)?;
    let mut key = Value::Nil;
    loop {
        let (next, value) = match machine.heap.next(table, key) {
            Ok(Some(pair)) => pair,
            Ok(None) => return Ok(0),
            Err(_) => return Err(machine.fail_without_place("invalid key to 'next'")),
        };
        let result = machine.call_value(function, &[next, value])?;
        if !result.is_nil() {
            return machine.give(arguments, result);
        }
        key = next;
    }
}

fn foreachi(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let function = check_function(machine, arguments, 1)?;
    for index in 1..=machine.heap.length(table) as i64 {
        let value = get(machine, table, index);
        let result = machine.call_value(function, &[Value::Number(index as f64), value])?;
        if !result.is_nil() {
            return machine.give(arguments, result);
        }
    }
    Ok(0)
}

fn getn(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let length = machine.heap.length(table);
    machine.give(arguments, Value::Number(length as f64))
}

fn setn(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    machine.check_table(arguments, 0)?;
    Err(machine.fail("'setn' is obsolete"))
}

fn maxn(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let table = machine.heap.table(table);
    machine.heap.meter.pay(table.bytes() / 32)?;
    let mut largest = 0.0;
    for (key, _) in table.pairs() {
        if let Value::Number(key) = key
            && key > largest
        {
            largest = key;
        }
    }
    machine.give(arguments, Value::Number(largest))
}

fn insert(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let mut end = machine.heap.length(table) as i64 + 1;
    let place = match arguments.count {
        2 => end,
        3 => {
            let place = i64::from(machine.check_int(arguments, 1)?);
            end = end.max(place);
            machine.heap.meter.pay((end - place) as usize)?;
            for index in (place + 1..=end).rev() {
                let moved = get(machine, table, index - 1);
                set(machine, table, index, moved)?;
            }
            place
        }
        _ => return Err(machine.fail("wrong number of arguments to 'insert'")),
    };
    let value = machine.argument(arguments, arguments.count - 1);
    set(machine, table, place, value)?;
    Ok(0)
}

fn remove(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let end = machine.heap.length(table) as i64;
    let place = i64::from(machine.optional_integer(arguments, 1, end)? as i32);
    if place < 1 || place > end {
        return Ok(0);
    }
    let removed = get(machine, table, place);
    machine.heap.meter.pay((end - place) as usize)?;
    for index in place..end {
        let moved = get(machine, table, index + 1);
        set(machine, table, index, moved)?;
    }
    set(machine, table, end, Value::Nil)?;
    machine.give(arguments, removed)
}

fn sort(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let length = machine.heap.length(table) as i64;
    let order = match machine.argument(arguments, 1) {
        Value::Nil => None,
        _ => Some(check_function(machine, arguments, 1)?),
    };
    Sort { table, order }.run(machine, 1, length)?;
    Ok(0)
}

/// Quicksort with the middle of three elements as pivot. Its comparisons come in the order of Lua's, because a script can see them, and
/// an order function that contradicts itself decides what comes out.
struct Sort {
    table: TableId,
    order: Option<Value>,
}

impl Sort {
    fn is_less(&self, machine: &mut Machine, left: Value, right: Value) -> Result<bool, Fault> {
        machine.heap.meter.pay(2)?;
        match self.order {
            Some(order) => Ok(machine.call_value(order, &[left, right])?.is_true()),
            None => machine.less(left, right),
        }
    }

    /// Exchanges two elements if the second is less than the first.
    fn exchange(&self, machine: &mut Machine, first: i64, second: i64) -> Result<bool, Fault> {
        let (a, b) = (get(machine, self.table, first), get(machine, self.table, second));
        let is_wrong = self.is_less(machine, b, a)?;
        if is_wrong {
            set(machine, self.table, first, b)?;
            set(machine, self.table, second, a)?;
        }
        Ok(is_wrong)
    }

    fn run(&self, machine: &mut Machine, mut low: i64, mut high: i64) -> Result<(), Fault> {
        while low < high {
            self.exchange(machine, low, high)?;
            if high - low == 1 {
                break;
            }
            let middle = (low + high) / 2;
            if !self.exchange(machine, low, middle)? {
                self.exchange(machine, middle, high)?;
            }
            if high - low == 2 {
                break;
            }
            let pivot = get(machine, self.table, middle);
            let free = machine.hold(pivot)?;
            let other = get(machine, self.table, high - 1);
            set(machine, self.table, middle, other)?;
            set(machine, self.table, high - 1, pivot)?;
            let (mut i, mut j) = (low, high - 1);
            loop {
                i += 1;
                while {
                    let value = get(machine, self.table, i);
                    self.is_less(machine, value, pivot)?
                } {
                    if i > high {
                        return Err(machine.fail("invalid order function for sorting"));
                    }
                    i += 1;
                }
                j -= 1;
                while {
                    let value = get(machine, self.table, j);
                    self.is_less(machine, pivot, value)?
                } {
                    if j < low {
                        return Err(machine.fail("invalid order function for sorting"));
                    }
                    j -= 1;
                }
                if j < i {
                    break;
                }
                let (a, b) = (get(machine, self.table, i), get(machine, self.table, j));
                set(machine, self.table, i, b)?;
                set(machine, self.table, j, a)?;
            }
            machine.release(free);
            let (a, b) = (get(machine, self.table, high - 1), get(machine, self.table, i));
            set(machine, self.table, high - 1, b)?;
            set(machine, self.table, i, a)?;
            // The smaller part nests, so that the depth stays small.
            if i - low < high - i {
                self.run(machine, low, i - 1)?;
                low = i + 1;
            } else {
                self.run(machine, i + 1, high)?;
                high = i - 1;
            }
        }
        Ok(())
    }
}
