//! The library `coroutine`.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::heap::Callable;
use crate::value::{ThreadId, Value};

pub(crate) const FIELDS: Fields = &[
    ("create", Field::Function(create)),
    ("resume", Field::Function(resume)),
    ("running", Field::Function(running)),
    ("status", Field::Function(status)),
    ("wrap", Field::Function(wrap)),
    ("yield", Field::Function(yield_values)),
];

fn new_thread(machine: &mut Machine, arguments: Values) -> Result<ThreadId, Fault> {
    match machine.argument(arguments, 0) {
        function @ Value::Function(_) => Ok(machine.new_thread(function)),
        _ => Err(machine.fail_argument(1, "Lua function expected")),
    }
}

fn check_thread(machine: &mut Machine, arguments: Values) -> Result<ThreadId, Fault> {
    match machine.argument(arguments, 0) {
        Value::Thread(id) => Ok(id),
        _ => Err(machine.fail_argument(1, "coroutine expected")),
    }
}

fn create(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let thread = new_thread(machine, arguments)?;
    machine.give(arguments, Value::Thread(thread))
}

fn wrap(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let thread = new_thread(machine, arguments)?;
    let function = machine.heap.function(Callable::Resume(thread));
    machine.give(arguments, function)
}

fn resume(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let thread = check_thread(machine, arguments)?;
    let values = Values { at: arguments.at + 1, count: arguments.count - 1 };
    match machine.resume(thread, values)? {
        Ok(results) => machine.give_results(arguments, Some(Value::Bool(true)), results),
        Err(error) => machine.give_all(arguments, &[Value::Bool(false), error]),
    }
}

fn running(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let thread = machine.running_thread().map_or(Value::Nil, Value::Thread);
    machine.give(arguments, thread)
}

fn status(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let thread = check_thread(machine, arguments)?;
    let status = machine.heap.text(machine.thread_status(thread).as_bytes());
    machine.give(arguments, status)
}

fn yield_values(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    Err(machine.yield_values(arguments))
}
