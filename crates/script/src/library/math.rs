//! The library `math`. Functions whose last bit depends on the platform come from `libm`, which calculates the same everywhere.

use super::random::Random;
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::Value;

pub(crate) const FIELDS: Fields = &[
    ("abs", Field::Function(|m, a| calculate(m, a, f64::abs))),
    ("acos", Field::Function(|m, a| calculate_in_domain(m, a, libm::acos))),
    ("asin", Field::Function(|m, a| calculate_in_domain(m, a, libm::asin))),
    ("atan", Field::Function(|m, a| calculate(m, a, libm::atan))),
    ("atan2", Field::Function(|m, a| combine(m, a, libm::atan2))),
    ("ceil", Field::Function(|m, a| calculate(m, a, f64::ceil))),
    ("cos", Field::Function(|m, a| calculate(m, a, libm::cos))),
    ("cosh", Field::Function(|m, a| calculate(m, a, libm::cosh))),
    ("deg", Field::Function(|m, a| calculate(m, a, |x| x / RADIANS_A_DEGREE))),
    ("exp", Field::Function(|m, a| calculate(m, a, libm::exp))),
    ("floor", Field::Function(|m, a| calculate(m, a, f64::floor))),
    ("fmod", Field::Function(|m, a| combine(m, a, libm::fmod))),
    ("frexp", Field::Function(frexp)),
    ("huge", Field::Number(f64::INFINITY)),
    ("ldexp", Field::Function(ldexp)),
    ("log", Field::Function(|m, a| calculate_in_domain(m, a, libm::log))),
    ("log10", Field::Function(|m, a| calculate_in_domain(m, a, libm::log10))),
    ("max", Field::Function(|m, a| choose(m, a, |x, best| x > best))),
    ("min", Field::Function(|m, a| choose(m, a, |x, best| x < best))),
    ("mod", Field::Function(|m, a| combine(m, a, libm::fmod))),
    ("modf", Field::Function(modf)),
    ("pi", Field::Number(std::f64::consts::PI)),
    ("pow", Field::Function(pow)),
    ("rad", Field::Function(|m, a| calculate(m, a, |x| x * RADIANS_A_DEGREE))),
    ("random", Field::Function(random)),
    ("randomseed", Field::Function(randomseed)),
    ("sin", Field::Function(|m, a| calculate(m, a, libm::sin))),
    ("sinh", Field::Function(|m, a| calculate(m, a, libm::sinh))),
    ("sqrt", Field::Function(|m, a| calculate(m, a, f64::sqrt))),
    ("tan", Field::Function(|m, a| calculate(m, a, libm::tan))),
    ("tanh", Field::Function(|m, a| calculate(m, a, libm::tanh))),
];

const RADIANS_A_DEGREE: f64 = std::f64::consts::PI / 180.0;

fn calculate(machine: &mut Machine, arguments: Values, function: fn(f64) -> f64) -> Result<usize, Fault> {
    let number = machine.check_number(arguments, 0)?;
    machine.give(arguments, Value::Number(function(number)))
}

/// For functions that return a NaN without a minus outside their domain in Redis.
fn calculate_in_domain(
    machine: &mut Machine,
    arguments: Values,
    function: fn(f64) -> f64,
) -> Result<usize, Fault> {
    let number = machine.check_number(arguments, 0)?;
    let result = function(number);
    let is_outside = result.is_nan() && !number.is_nan() && machine.heap.image.version.has_8_6();
    machine.give(arguments, Value::Number(if is_outside { result.abs() } else { result }))
}

fn combine(machine: &mut Machine, arguments: Values, function: fn(f64, f64) -> f64) -> Result<usize, Fault> {
    // Redis checks the second argument first.
    let b = machine.check_number(arguments, 1)?;
    let a = machine.check_number(arguments, 0)?;
    machine.give(arguments, Value::Number(function(a, b)))
}

fn pow(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let exponent = machine.check_number(arguments, 1)?;
    let base = machine.check_number(arguments, 0)?;
    machine.give(arguments, Value::Number(machine.heap.meter.powers.raise(base, exponent)))
}

/// `max` and `min`: the first argument, unless a later one is better.
fn choose(machine: &mut Machine, arguments: Values, is_better: fn(f64, f64) -> bool) -> Result<usize, Fault> {
    machine.heap.meter.pay(arguments.count)?;
    let mut best = machine.check_number(arguments, 0)?;
    for index in 1..arguments.count {
        let number = machine.check_number(arguments, index)?;
        if is_better(number, best) {
            best = number;
        }
    }
    machine.give(arguments, Value::Number(best))
}

fn frexp(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let (mantissa, exponent) = libm::frexp(machine.check_number(arguments, 0)?);
    machine.give_all(arguments, &[Value::Number(mantissa), Value::Number(f64::from(exponent))])
}

fn ldexp(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let exponent = machine.check_int(arguments, 1)?;
    let number = machine.check_number(arguments, 0)?;
    machine.give(arguments, Value::Number(libm::ldexp(number, exponent)))
}

fn modf(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let number = machine.check_number(arguments, 0)?;
    let whole = number.trunc();
    let fraction = if number.is_infinite() { 0.0 } else { number - whole };
    let fraction = fraction.copysign(number);
    machine.give_all(arguments, &[Value::Number(whole), Value::Number(fraction)])
}

/// The generator of the call. Until the script gives it a seed, it has the host's.
fn generator<'m>(machine: &'m mut Machine) -> &'m mut Random {
    let host = &mut machine.host;
    machine.random.get_or_insert_with(|| Random::from_state(host.seed()))
}

fn random(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let part = f64::from(generator(machine).next() % Random::MAX) / f64::from(Random::MAX);
    let number = match arguments.count {
        0 => part,
        1 => {
            let last = f64::from(machine.check_int(arguments, 0)?);
            if last < 1.0 {
                return Err(machine.fail_argument(1, "interval is empty"));
            }
            (part * last).floor() + 1.0
        }
        2 => {
            let first = f64::from(machine.check_int(arguments, 0)?);
            let last = f64::from(machine.check_int(arguments, 1)?);
            if first > last {
                return Err(machine.fail_argument(2, "interval is empty"));
            }
            (part * (last - first + 1.0)).floor() + first
        }
        _ => return Err(machine.fail("wrong number of arguments")),
    };
    machine.give(arguments, Value::Number(number))
}

fn randomseed(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    machine.random = Some(Random::new(machine.check_int(arguments, 0)?));
    Ok(0)
}
