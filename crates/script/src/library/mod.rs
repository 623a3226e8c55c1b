//! The libraries of scripts, and how their functions read arguments. Texts of errors are those of Lua 5.1 and Redis.

mod base;
mod bit;
pub(crate) mod chunks;
mod cjson;
mod cmsgpack;
mod coroutine;
mod format;
pub(crate) mod json_settings;
mod math;
mod os;
mod pattern;
pub(crate) mod random;
pub(crate) mod redis;
mod register;
mod string;
mod structure;
mod table;

use std::sync::LazyLock;

use crate::machine::image::{Image, Libraries};
use crate::machine::meter::Fault;
use crate::machine::{Machine, Values};
use crate::value::number::truncate;
use crate::value::{StringId, TableId, Value};
use crate::version::RedisVersion;

/// The image of all libraries.
pub(crate) fn image(version: RedisVersion) -> &'static Image {
    const V7_0: Libraries = Libraries {
        version: RedisVersion::V7_0,
        logging: &redis::logging("7.0.15", 0x0007_000f),
        json_arrays: &[],
        ..LIBRARIES
    };
    static IMAGES: [LazyLock<Image>; RedisVersion::COUNT] =
        [LazyLock::new(|| Image::build(&V7_0)), LazyLock::new(|| Image::build(&LIBRARIES))];
    &IMAGES[version as usize]
}

const LIBRARIES: Libraries = Libraries {
    version: RedisVersion::V8_6,
    base: base::FIELDS,
    next: base::next,
    next_index: base::next_index,
    missing: base::missing,
    common: &[
        ("string", string::FIELDS),
        ("table", table::FIELDS),
        ("math", math::FIELDS),
        ("coroutine", coroutine::FIELDS),
        ("cjson", cjson::FIELDS),
        ("cmsgpack", cmsgpack::FIELDS),
        ("struct", structure::FIELDS),
        ("bit", bit::FIELDS),
        ("os", os::FIELDS),
    ],
    json_arrays: cjson::ARRAY_FIELDS,
    logging: &redis::logging("8.6.0", 0x0008_0600),
    calling: redis::CALLING,
    scripting: redis::SCRIPTING,
    registering: register::FIELDS,
};

/// The most values that a function may return, as in Lua 5.1.
const MAX_RESULTS: usize = 8000;

/// Arguments of library functions. Indexes start with zero; texts of errors count from one.
impl Machine<'_, '_> {
    fn fail_type(&mut self, arguments: Values, index: usize, expected: &str) -> Fault {
        let given =
            if index < arguments.count { self.argument(arguments, index).type_name() } else { "no value" };
        self.fail_argument(index + 1, format!("{expected} expected, got {given}"))
    }

    fn check_any(&mut self, arguments: Values, index: usize) -> Result<Value, Fault> {
        if index < arguments.count {
            return Ok(self.argument(arguments, index));
        }
        Err(self.fail_argument(index + 1, "value expected"))
    }

    fn check_number(&mut self, arguments: Values, index: usize) -> Result<f64, Fault> {
        match self.argument(arguments, index) {
            Value::Number(number) => Ok(number),
            value => match self.to_number(value) {
                Some(number) => Ok(number),
                None => Err(self.fail_type(arguments, index, "number")),
            },
        }
    }

    fn check_integer(&mut self, arguments: Values, index: usize) -> Result<i64, Fault> {
        Ok(truncate(self.check_number(arguments, index)?))
    }

    /// An integer of 32 bits: the others are cut off.
    fn check_int(&mut self, arguments: Values, index: usize) -> Result<i32, Fault> {
        Ok(self.check_integer(arguments, index)? as i32)
    }

    fn optional_integer(&mut self, arguments: Values, index: usize, default: i64) -> Result<i64, Fault> {
        match self.argument(arguments, index) {
            Value::Nil => Ok(default),
            _ => self.check_integer(arguments, index),
        }
    }

    /// A string, or a number as text.
    fn check_string(&mut self, arguments: Values, index: usize) -> Result<StringId, Fault> {
        match self.argument(arguments, index) {
            Value::String(text) => Ok(text),
            value @ Value::Number(_) => {
                let mut text = Vec::new();
                self.write(value, &mut text);
                Ok(self.heap.string(text))
            }
            _ => Err(self.fail_type(arguments, index, "string")),
        }
    }

    fn check_table(&mut self, arguments: Values, index: usize) -> Result<TableId, Fault> {
        match self.argument(arguments, index) {
            Value::Table(table) => Ok(table),
            _ => Err(self.fail_type(arguments, index, "table")),
        }
    }

    /// Returns a text.
    fn give_text(&mut self, arguments: Values, text: Vec<u8>) -> Result<usize, Fault> {
        let value = self.heap.text(text);
        self.give(arguments, value)
    }
}
