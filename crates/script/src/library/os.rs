//! The library `os`, which only has `clock`. Redis has it since version 7.4.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::Value;

pub(crate) const FIELDS: Fields = &[("clock", Field::Function(clock))];

/// Work of a second: about what a processor does.
const WORK_A_SECOND: f64 = 100_000_000.0;

/// The time that the script has used. It follows from the work, so it is equal on every replica, and a loop that waits for it ends.
fn clock(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let seconds = machine.heap.meter.work_used() as f64 / WORK_A_SECOND;
    machine.give(arguments, Value::Number(seconds))
}
