//! Values of Lua. Objects are numbers of places in the [heap](crate::value::heap), so a value is small, can be copied and has no address.

pub(crate) mod heap;
pub(crate) mod number;
pub(crate) mod sizes;
pub(crate) mod table;
pub(crate) mod text;

/// A string in the heap, in the script, or in the image of the libraries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StringId(pub(crate) u32);

/// A table in the heap or in the image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TableId(pub(crate) u32);

/// A closure or another function with a state of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FunctionId(pub(crate) u32);

/// A coroutine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ThreadId(pub(crate) u32);

/// A function of a library: its place in the image's list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NativeId(pub(crate) u16);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Value {
    #[default]
    Nil,
    Bool(bool),
    Number(f64),
    String(StringId),
    Table(TableId),
    Function(FunctionId),
    Native(NativeId),
    Thread(ThreadId),
    /// `cjson.null`, a light userdata with the address zero.
    Null,
}

impl Value {
    #[inline]
    pub(crate) fn is_true(self) -> bool {
        !matches!(self, Value::Nil | Value::Bool(false))
    }

    #[inline]
    pub(crate) fn is_nil(self) -> bool {
        matches!(self, Value::Nil)
    }

    /// The name of its type, as `type` returns it.
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Table(_) => "table",
            Value::Function(_) | Value::Native(_) => "function",
            Value::Thread(_) => "thread",
            Value::Null => "userdata",
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_has_sixteen_bytes() {
        assert_eq!(size_of::<super::Value>(), 16);
    }
}
