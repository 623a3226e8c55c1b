//! The library `bit`: operations on integers of 32 bits. Results are signed.

use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::Value;

pub(crate) const FIELDS: Fields = &[
    ("arshift", Field::Function(|m, a| shift(m, a, |x, n| ((x as i32) >> n) as u32))),
    ("band", Field::Function(|m, a| fold(m, a, |x, y| x & y))),
    ("bnot", Field::Function(|m, a| apply(m, a, |x| !x))),
    ("bor", Field::Function(|m, a| fold(m, a, |x, y| x | y))),
    ("bswap", Field::Function(|m, a| apply(m, a, u32::swap_bytes))),
    ("bxor", Field::Function(|m, a| fold(m, a, |x, y| x ^ y))),
    ("lshift", Field::Function(|m, a| shift(m, a, |x, n| x << n))),
    ("rol", Field::Function(|m, a| shift(m, a, u32::rotate_left))),
    ("ror", Field::Function(|m, a| shift(m, a, u32::rotate_right))),
    ("rshift", Field::Function(|m, a| shift(m, a, |x, n| x >> n))),
    ("tobit", Field::Function(|m, a| apply(m, a, |x| x))),
    ("tohex", Field::Function(tohex)),
];

fn check(machine: &mut Machine, arguments: Values, index: usize) -> Result<u32, Fault> {
    // The sum has the integer in its low bits, rounded to the nearest one. 2^52 + 2^51.
    const SHIFT: f64 = 6_755_399_441_055_744.0;
    Ok((machine.check_number(arguments, index)? + SHIFT).to_bits() as u32)
}

fn give(machine: &mut Machine, arguments: Values, bits: u32) -> Result<usize, Fault> {
    machine.give(arguments, Value::Number(f64::from(bits as i32)))
}

fn apply(machine: &mut Machine, arguments: Values, function: fn(u32) -> u32) -> Result<usize, Fault> {
    let bits = check(machine, arguments, 0)?;
    give(machine, arguments, function(bits))
}

fn fold(machine: &mut Machine, arguments: Values, function: fn(u32, u32) -> u32) -> Result<usize, Fault> {
    machine.heap.meter.pay(arguments.count)?;
    let mut bits = check(machine, arguments, 0)?;
    // Redis checks the last argument first.
    for index in (1..arguments.count).rev() {
        bits = function(bits, check(machine, arguments, index)?);
    }
    give(machine, arguments, bits)
}

fn shift(machine: &mut Machine, arguments: Values, function: fn(u32, u32) -> u32) -> Result<usize, Fault> {
    let (bits, count) = (check(machine, arguments, 0)?, check(machine, arguments, 1)?);
    give(machine, arguments, function(bits, count & 31))
}

fn tohex(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let bits = check(machine, arguments, 0)?;
    let digits = if arguments.count < 2 { 8 } else { check(machine, arguments, 1)? as i32 };
    let count = digits.unsigned_abs().min(8) as usize;
    let text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
    machine.give_text(arguments, text.as_bytes()[8 - count..].to_vec())
}
