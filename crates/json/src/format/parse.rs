//! Parses JSON text with serde_json, as Redis does, so the error texts and the nesting limit are the same. There is no intermediate tree.

use crate::value::{ContainerBuilder, Kind, Value};
use crate::{budget::check_size, error::Error, number::Number};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use std::{cell::Cell, fmt};

/// Stops as soon as the value exceeds `max_bytes` or the document size limit.
pub(crate) fn parse(text: &[u8], max_bytes: usize) -> Result<Value, Error> {
    let text = str::from_utf8(text).map_err(|_| Error::NotUtf8)?;
    let mut parser = serde_json::Deserializer::from_str(text);
    let exceeded = Cell::new(None);
    let seed = ValueSeed { used_bytes: 0, max_bytes, exceeded: &exceeded };
    match seed.deserialize(&mut parser).and_then(|value| parser.end().map(|()| value)) {
        Ok(value) => check_size(value.allocated(), max_bytes).map(|()| value),
        Err(error) => Err(exceeded.take().unwrap_or_else(|| Error::Syntax(error.to_string().into()))),
    }
}

#[derive(Clone, Copy)]
struct ValueSeed<'a> {
    /// The memory of all values before this one.
    used_bytes: usize,
    max_bytes: usize,
    /// Carries our error past serde, whose errors are text.
    exceeded: &'a Cell<Option<Error>>,
}

impl ValueSeed<'_> {
    fn after<E: de::Error>(mut self, bytes: usize) -> Result<Self, E> {
        self.used_bytes += bytes;
        check_size(self.used_bytes, self.max_bytes).map(|()| self).map_err(|error| {
            self.exceeded.set(Some(error));
            E::custom("too large")
        })
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::null())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::number(Number::Signed(value)))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::number(Number::Float(value)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.after(text.len()).map(|_| Value::string(text.as_bytes()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Value, A::Error> {
        let mut array = ContainerBuilder::new(Kind::Array);
        while let Some(element) = elements.next_element_seed(self.after(array.memory_usage())?)? {
            array.push(element.as_ref());
        }
        Ok(array.finish())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut object = ContainerBuilder::new(Kind::Object);
        while let Some(name) = members.next_key_seed(self.after(object.memory_usage())?)? {
            object.push(name.as_ref());
            let value = members.next_value_seed(self.after(object.memory_usage())?)?;
            object.push(value.as_ref());
        }
        Ok(object.finish())
    }
}
