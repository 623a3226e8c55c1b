//! The image: global variables, libraries and their strings. It is built once, shared by all scripts, and never changes, so a call starts
//! with everything in place.

use std::collections::BTreeMap;

use crate::machine::meter::{Fault, Meter};
use crate::machine::origin::Origin;
use crate::machine::{Machine, Values};
use crate::value::table::Table;
use crate::value::text::{Text, Texts};
use crate::value::{NativeId, StringId, TableId, Value};
use crate::version::RedisVersion;

/// A function of a library. It gets its arguments on the stack, leaves its results there, and returns how many.
pub(crate) type Native = for<'s, 'h> fn(&mut Machine<'s, 'h>, Values) -> Result<usize, Fault>;

/// A field of a library.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    Function(Native),
    Number(f64),
    Text(&'static str),
    /// `cjson.null`
    Null,
}

pub(crate) type Fields = &'static [(&'static str, Field)];

macro_rules! names {
    ($($name:ident $text:literal,)*) => {
        /// Strings that the machine itself looks for.
        pub(crate) struct Names {
            $(pub(crate) $name: StringId,)*
            /// The metamethods of the operators, in the order of [`crate::machine::op::Arithmetic`].
            pub(crate) arithmetic: [StringId; 6],
            /// The function `next`, which loops call without a call.
            pub(crate) next: NativeId,
            /// The function that `ipairs` returns.
            pub(crate) next_index: NativeId,
        }

        impl Names {
            /// `next` and `next_index` are the functions of those fields.
            fn new(builder: &mut Builder, next: Native, next_index: Native) -> Names {
                let events = ["__add", "__sub", "__mul", "__div", "__mod", "__pow"];
                Names {
                    $($name: builder.string($text),)*
                    arithmetic: events.map(|event| builder.string(event)),
                    next: builder.native(next),
                    next_index: builder.native(next_index),
                }
            }
        }
    };
}

names! {
    index "__index", newindex "__newindex", call "__call", unm "__unm", concat "__concat", eq "__eq", lt "__lt", le "__le",
    tostring "__tostring", metatable "__metatable", n "n", err "err", ok "ok", double "double", map "map", set "set",
    big_number "big_number", verbatim_string "verbatim_string", format "format", string "string",
    ignore_error_stats_update "ignore_error_stats_update", ok_status "OK",
}

/// The content of an image.
pub(crate) struct Libraries {
    pub(crate) version: RedisVersion,
    /// The functions that are global variables, without `next`.
    pub(crate) base: Fields,
    pub(crate) next: Native,
    /// The function that `ipairs` returns.
    pub(crate) next_index: Native,
    /// Called when a script reads a global variable that does not exist.
    pub(crate) missing: Native,
    /// All libraries but `redis`.
    pub(crate) common: &'static [(&'static str, Fields)],
    /// The fields that Redis 8 adds to `cjson`.
    pub(crate) json_arrays: Fields,
    /// The parts of `redis`. It has `logging` everywhere, `calling` in scripts and functions, `scripting` in scripts, and
    /// `registering` while a library of functions is loaded.
    pub(crate) logging: Fields,
    pub(crate) calling: Fields,
    pub(crate) scripting: Fields,
    pub(crate) registering: Fields,
}

pub(crate) struct Image {
    texts: Vec<Text>,
    strings: BTreeMap<&'static str, StringId>,
    tables: Vec<Table>,
    natives: Vec<Native>,
    pub(crate) names: Names,
    /// The global variables of scripts.
    pub(crate) globals: TableId,
    /// The global variables while a library of functions is loaded.
    pub(crate) loading: TableId,
    /// The global variables of functions of such a library.
    pub(crate) functions: TableId,
    /// `redis` while a library is loaded.
    loading_api: TableId,
    pub(crate) string_meta: TableId,
    pub(crate) version: RedisVersion,
    pub(crate) json_array: Option<JsonArrayMarker>,
    /// `__mode`, if this version has weak tables.
    pub(crate) mode: Option<StringId>,
}

/// Marks the tables that `cjson` encodes as arrays, even if they are empty.
#[derive(Clone, Copy)]
pub(crate) struct JsonArrayMarker {
    /// The field that is true in their metatables.
    pub(crate) field: StringId,
    /// The metatable of decoded arrays.
    pub(crate) metatable: TableId,
}

impl Image {
    pub(crate) fn build(libraries: &Libraries) -> Image {
        let mut builder = Builder {
            texts: Vec::new(),
            strings: BTreeMap::new(),
            tables: Vec::new(),
            natives: Vec::new(),
            meter: Meter::new(u64::MAX, u64::MAX),
        };
        // The first table is the one of global variables, which refers to itself.
        let globals = TableId(0);
        builder.tables.push(Table::default());
        let names = Names::new(&mut builder, libraries.next, libraries.next_index);
        let mut common = builder.fields(libraries.base);
        common.push(("next", Value::Native(names.next)));
        let mut string = globals;
        for &(name, fields) in libraries.common {
            let mut fields = builder.fields(fields);
            if name == "cjson" {
                fields.extend(builder.fields(libraries.json_arrays));
            }
            let table = builder.table(fields);
            if name == "string" {
                string = table;
            }
            common.push((name, Value::Table(table)));
        }
        let string_meta = builder.table(vec![("__index", Value::Table(string))]);

        // The metatable of tables in which missing fields are errors.
        let missing = Value::Native(builder.native(libraries.missing));
        let strict_meta = builder.table(vec![("__index", missing)]);

        let logging = builder.fields(libraries.logging);
        let calling = builder.fields(libraries.calling);
        let scripting = builder.fields(libraries.scripting);
        let registering = builder.fields(libraries.registering);
        let loading_api = builder.table([logging.clone(), registering].concat());
        let functions_api = builder.table([logging.clone(), calling.clone()].concat());
        let scripts_api = builder.table([logging, calling, scripting].concat());

        let loading = builder.table(vec![("redis", Value::Table(loading_api))]);
        let functions = TableId(builder.tables.len() as u32);
        let with =
            |id, api| [common.clone(), vec![("redis", Value::Table(api)), ("_G", Value::Table(id))]].concat();
        builder.table(with(functions, functions_api));
        builder.table(with(globals, scripts_api));
        builder.tables[0] = builder.tables.pop().unwrap_or_default();
        for table in [globals, loading, functions, loading_api] {
            builder.tables[table.0 as usize].meta = Some(strict_meta);
        }
        // Scripts can see the numbers of objects, so older images must not gain any.
        let json_array = libraries.version.has_8_6().then(|| {
            const FIELD: &str = "__is_cjson_array";
            let metatable = builder.table(vec![(FIELD, Value::Bool(true))]);
            JsonArrayMarker { field: builder.string(FIELD), metatable }
        });
        let mode = libraries.version.has_8_6().then(|| builder.string("__mode"));
        Image {
            texts: builder.texts,
            strings: builder.strings,
            tables: builder.tables,
            natives: builder.natives,
            names,
            globals,
            loading,
            functions,
            loading_api,
            string_meta,
            version: libraries.version,
            json_array,
            mode,
        }
    }

    pub(crate) fn texts(&self) -> &[Text] {
        &self.texts
    }

    pub(crate) fn tables(&self) -> &[Table] {
        &self.tables
    }

    #[inline]
    pub(crate) fn native(&self, id: NativeId) -> Native {
        self.natives[usize::from(id.0)]
    }

    /// The number of a string, if the image has it.
    pub(crate) fn string(&self, bytes: &[u8]) -> Option<StringId> {
        self.strings.get(std::str::from_utf8(bytes).ok()?).copied()
    }

    /// A field of a table of the image.
    pub(crate) fn field(&self, table: TableId, name: StringId) -> Value {
        if name.0 as usize >= self.texts.len() {
            return Value::Nil;
        }
        let texts = Texts::new(&self.texts, &[]);
        self.tables[table.0 as usize].get(Value::String(name), &texts, &Meter::new(0, 0))
    }

    /// Whether reading a field that such a table does not have is an error.
    pub(crate) fn is_strict(&self, table: TableId) -> bool {
        [self.globals, self.loading, self.functions, self.loading_api].contains(&table)
    }

    /// Where a library or one of its functions is found, for the texts of errors.
    pub(crate) fn origin_of(&self, value: Value) -> Option<Origin> {
        if !matches!(value, Value::Table(_) | Value::Native(_)) {
            return None;
        }
        self.tables.iter().enumerate().find_map(|(place, table)| {
            let origin = if place as u32 == self.globals.0 { Origin::Global } else { Origin::Field };
            let mut fields = table.pairs().filter(|&(_, other)| crate::value::table::identical(value, other));
            match fields.next()? {
                (Value::String(name), _) => Some(origin(name)),
                _ => None,
            }
        })
    }
}

struct Builder {
    texts: Vec<Text>,
    strings: BTreeMap<&'static str, StringId>,
    tables: Vec<Table>,
    natives: Vec<Native>,
    meter: Meter,
}

impl Builder {
    fn string(&mut self, text: &'static str) -> StringId {
        *self.strings.entry(text).or_insert_with(|| {
            self.texts.push(Text::new(text.as_bytes()));
            StringId((self.texts.len() - 1) as u32)
        })
    }

    fn native(&mut self, native: Native) -> NativeId {
        self.natives.push(native);
        NativeId((self.natives.len() - 1) as u16)
    }

    fn table(&mut self, fields: Vec<(&'static str, Value)>) -> TableId {
        let mut table = Table::new(0, fields.len(), &self.meter);
        for (name, value) in fields {
            let key = Value::String(self.string(name));
            table.set(key, value, &Texts::new(&self.texts, &[]), &self.meter);
        }
        self.tables.push(table);
        TableId((self.tables.len() - 1) as u32)
    }

    fn fields(&mut self, fields: Fields) -> Vec<(&'static str, Value)> {
        fields
            .iter()
            .map(|&(name, field)| {
                let value = match field {
                    Field::Function(native) => Value::Native(self.native(native)),
                    Field::Number(number) => Value::Number(number),
                    Field::Text(text) => Value::String(self.string(text)),
                    Field::Null => Value::Null,
                };
                (name, value)
            })
            .collect()
    }
}
