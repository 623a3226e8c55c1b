//! The library `table`. Its functions see tables as they are, without metamethods.

mod sort;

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
    let vacant = machine.heap.length(table) as i64 + 1;
    match *machine.arguments(arguments) {
        [_, value] => set(machine, table, vacant, value)?,
        [_, _, value] => {
            let index = machine.check_int(arguments, 1)?.into();
            move_gap(machine, table, [vacant.max(index), index], value)?;
        }
        _ => return Err(machine.fail("wrong number of arguments to 'insert'")),
    }
    Ok(0)
}

fn remove(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let last = machine.heap.length(table) as i64;
    match i64::from(machine.optional_integer(arguments, 1, last)? as i32) {
        index @ 1.. if index <= last => {
            let removed = get(machine, table, index);
            move_gap(machine, table, [index, last], Value::Nil)?;
            machine.give(arguments, removed)
        }
        _ => Ok(0),
    }
}

/// Moves a gap to another index, by shifting the elements in between, and then fills it.
fn move_gap(
    machine: &mut Machine,
    table: TableId,
    [mut gap, to]: [i64; 2],
    filling: Value,
) -> Result<(), Fault> {
    let steps = gap.abs_diff(to) as usize;
    machine.heap.meter.prepay(steps)?;
    let direction = (to - gap).signum();
    for steps_left in (1..=steps).rev() {
        machine.heap.meter.count_down(steps_left)?;
        set(machine, table, gap, get(machine, table, gap + direction))?;
        gap += direction;
    }
    set(machine, table, gap, filling)
}

fn sort(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let table = machine.check_table(arguments, 0)?;
    let length = machine.heap.length(table) as i64;
    let order = match machine.argument(arguments, 1) {
        Value::Nil => None,
        _ => Some(check_function(machine, arguments, 1)?),
    };
    sort::sort(machine, table, length, order)?;
    Ok(0)
}
