//! `redis.register_function`, which exists while a library is loaded.

use crate::header::{self, Flags};
use crate::machine::image::{Field, Fields};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Registration, Values};
use crate::value::{TableId, Value};

pub(crate) const FIELDS: Fields = &[("register_function", Field::Function(register_function))];

/// What a call has said about the function so far.
#[derive(Default)]
struct Declaration {
    name: Option<Vec<u8>>,
    callback: Option<Value>,
    description: Option<Vec<u8>>,
    flags: Flags,
}

#[derive(Clone, Copy)]
enum Property {
    Name,
    Callback,
    Description,
    Flags,
}

/// What an argument sets, and the error if it has the wrong type.
type Parameter = (Property, &'static str);

const POSITIONAL: [Parameter; 2] = [
    (Property::Name, "first argument to redis.register_function must be a string"),
    (Property::Callback, "second argument to redis.register_function must be a function"),
];

const NAMED: [(&str, Parameter); 4] = [
    (
        "callback",
        (Property::Callback, "callback argument given to redis.register_function must be a function"),
    ),
    (
        "description",
        (Property::Description, "description argument given to redis.register_function must be a string"),
    ),
    (
        "flags",
        (
            Property::Flags,
            "flags argument to redis.register_function must be a table representing function flags",
        ),
    ),
    (
        "function_name",
        (Property::Name, "function_name argument given to redis.register_function must be a string"),
    ),
];

fn register_function(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    if machine.registered.is_none() {
        return Err(machine.fail_reply("redis.register_function can only be called on FUNCTION LOAD command"));
    }
    let Declaration { name, callback, description, flags } = Declaration::read(machine, arguments)?;
    let registered = machine.registered.get_or_insert_default();
    let error = match (name, callback) {
        (None, _) => "redis.register_function must get a function name argument",
        (_, None) => "redis.register_function must get a callback argument",
        (Some(name), _) if !header::is_name(&name) => header::INVALID_NAME,
        (Some(name), _) if registered.iter().any(|other| other.name == name) => {
            "Function already exists in the library"
        }
        (Some(name), Some(callback)) => {
            machine.heap.meter.pay(registered.len())?;
            registered.push(Registration { name, callback, flags, description });
            return Ok(0);
        }
    };
    Err(machine.fail_reply(error))
}

impl Declaration {
    fn read(machine: &mut Machine, arguments: Values) -> Result<Declaration, Fault> {
        let mut declaration = Declaration::default();
        match *machine.arguments(arguments) {
            [name, callback] => {
                declaration.with(machine, POSITIONAL[0], name)?.with(machine, POSITIONAL[1], callback)
            }
            [Value::Table(named)] => {
                let mut place = 0;
                while let Some((next, key, value)) =
                    machine.heap.table(named).from(place, &machine.heap.meter)
                {
                    let parameter = named_parameter(machine, key)?;
                    declaration = declaration.with(machine, parameter, value)?;
                    place = next;
                }
                Ok(declaration)
            }
            [_] => Err(machine.fail_reply(
                "calling redis.register_function with a single argument is only applicable to Lua table \
                 (representing named arguments).",
            )),
            _ => Err(machine.fail_reply("wrong number of arguments to redis.register_function")),
        }
    }

    fn with(
        self,
        machine: &mut Machine,
        (property, wrong_type): Parameter,
        value: Value,
    ) -> Result<Self, Fault> {
        Ok(match (property, value) {
            (Property::Name, Value::String(_) | Value::Number(_)) => {
                Self { name: text_of(machine, value), ..self }
            }
            (Property::Description, Value::String(_) | Value::Number(_)) => {
                Self { description: text_of(machine, value), ..self }
            }
            (Property::Callback, Value::Function(_) | Value::Native(_)) => {
                Self { callback: Some(value), ..self }
            }
            (Property::Flags, Value::Table(list)) => Self { flags: flags_in(machine, list)?, ..self },
            _ => return Err(machine.fail_reply(wrong_type)),
        })
    }
}

fn named_parameter(machine: &mut Machine, key: Value) -> Result<Parameter, Fault> {
    let lookup = |key: Vec<u8>| NAMED.into_iter().find(|(name, _)| key.eq_ignore_ascii_case(name.as_bytes()));
    match text_of(machine, key).map(lookup) {
        Some(Some((_, parameter))) => Ok(parameter),
        Some(None) => Err(machine.fail_reply("unknown argument given to redis.register_function")),
        None => {
            Err(machine.fail_reply("named argument key given to redis.register_function is not a string"))
        }
    }
}

fn text_of(machine: &Machine, value: Value) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    machine.write(value, &mut text);
    matches!(value, Value::String(_) | Value::Number(_)).then_some(text)
}

fn flags_in(machine: &mut Machine, list: TableId) -> Result<Flags, Fault> {
    let heap = &machine.heap;
    let spelling = if heap.image.version.has_8_6() { <[u8]>::to_ascii_lowercase } else { <[u8]>::to_vec };
    let mut flags = Flags::default();
    for item in (1..).map(|index| heap.get_index(list, index)).take_while(|item| !item.is_nil()) {
        match item {
            Value::String(name) if flags.set(&spelling(heap.bytes(name))) => heap.meter.pay(1)?,
            _ => return Err(machine.fail_reply("unknown flag given")),
        }
    }
    Ok(flags)
}
