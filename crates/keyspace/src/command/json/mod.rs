//! The `JSON.` commands, with Redis's replies and error texts. Documents and paths are in the crate `kvorum-json`.
//!
//! With a JSONPath, a command replies with one result per match. With a legacy path, a read replies for the first match, and a write
//! changes all matches and replies for the last.

mod access;
mod errors;
mod estimate;
mod get;
mod inspect;
mod set;
mod update;

use super::{Begin, Command, KeySpec, ReadFn, WriteFn, key, keys, modules::JSON};
use crate::command::{Across, Merge};

pub(super) static COMMANDS: &[Command] = &[
    writes("json.set", -4, set::set, "Sets the JSON value at a path")
        .flags("denyoom")
        .usage("key path value [NX | XX]"),
    writes("json.mset", -4, set::set_all, "Sets JSON values in several keys")
        .flags("denyoom")
        .across(Across::AllOrNone)
        .keys(&[keys(1, -1, 3, "RW update")])
        .work(estimate::SET_ALL)
        .usage("key path value [key path value ...]"),
    writes("json.merge", -4, set::merge, "Applies a merge patch to JSON values")
        .flags("denyoom")
        .usage("key path value"),
    writes("json.del", -2, set::delete, "Deletes JSON values").work(estimate::MATCHES).usage("key [path]"),
    writes("json.forget", -2, set::delete, "Deletes JSON values").work(estimate::MATCHES).usage("key [path]"),
    writes("json.clear", -2, update::clear, "Empties JSON arrays and objects, and sets numbers to zero")
        .work(estimate::MATCHES)
        .usage("key [path]"),
    writes("json.toggle", 3, update::toggle, "Negates JSON booleans").keys(RETURNS_DATA).usage("key path"),
    writes("json.numincrby", 4, update::add, "Increments JSON numbers")
        .keys(RETURNS_DATA)
        .usage("key path value:double"),
    writes("json.nummultby", 4, update::multiply, "Multiplies JSON numbers")
        .keys(RETURNS_DATA)
        .usage("key path value:double"),
    writes("json.numpowby", 4, update::raise, "Raises JSON numbers to a power")
        .keys(RETURNS_DATA)
        .usage("key path value:double"),
    writes("json.strappend", -3, update::append_string, "Appends to JSON strings")
        .flags("denyoom")
        .usage("key [path] value"),
    writes("json.arrappend", -3, update::append, "Appends elements to JSON arrays")
        .flags("denyoom")
        .usage("key path value [value ...]"),
    writes("json.arrinsert", -5, update::insert, "Inserts elements into JSON arrays")
        .flags("denyoom")
        .usage("key path index:integer value [value ...]"),
    writes("json.arrpop", -2, update::pop, "Removes and returns an element of JSON arrays")
        .keys(RETURNS_DATA)
        .work(estimate::ELEMENT)
        .usage("key [path [index:integer]]"),
    writes("json.arrtrim", 5, update::trim, "Trims JSON arrays to a range")
        .work(estimate::MATCHES)
        .usage("key path start:integer stop:integer"),
    reads("json.get", -2, get::get, "Returns JSON values as text")
        .work(estimate::GET)
        .usage("key [INDENT indent] [NEWLINE newline] [SPACE space] [path [path ...]]"),
    // Redis declares only the first key. ACLs and routing need all.
    reads("json.mget", -3, get::get_all, "Returns the JSON values at a path in several keys")
        .across(Across::EachKey(Merge::Array))
        .keys(&[keys(1, -2, 1, "RO access")])
        .work(estimate::GET_ALL)
        .usage("key [key ...] path"),
    reads("json.resp", -2, inspect::resp, "Returns JSON values as RESP")
        .work(estimate::MATCHES)
        .usage("key [path]"),
    reads("json.type", -2, inspect::type_name, "Returns the types of JSON values").usage("key [path]"),
    reads("json.strlen", -2, inspect::string_length, "Returns the lengths of JSON strings")
        .usage("key [path]"),
    reads("json.arrlen", -2, inspect::array_length, "Returns the lengths of JSON arrays").usage("key [path]"),
    reads("json.objlen", -2, inspect::object_length, "Returns the member counts of JSON objects")
        .usage("key [path]"),
    reads("json.objkeys", -2, inspect::names, "Returns the member names of JSON objects")
        .work(estimate::MATCHES)
        .usage("key [path]"),
    reads("json.arrindex", -4, inspect::position, "Finds a value in JSON arrays")
        .work(estimate::MATCHES)
        .usage("key path value [start:integer [stop:integer]]"),
    reads("json.debug", -2, inspect::debug, "Returns the memory usage of JSON values")
        .flags("movablekeys")
        .keys(&[KeySpec { begin: Begin::Keyword { word: "MEMORY", from: 1 }, ..key(2, "RO access") }])
        .tips("dont_cache")
        .work(estimate::DEBUG)
        .usage("<MEMORY key [path] | HELP>"),
];

/// The key of a write whose reply reveals stored data.
const RETURNS_DATA: &[KeySpec] = &[key(1, "RW access update")];

const fn reads(name: &'static str, arity: i8, run: ReadFn, summary: &'static str) -> Command {
    JSON.read(name, arity, run, summary).flags("terse_keys").work(estimate::PATH)
}

const fn writes(name: &'static str, arity: i8, run: WriteFn, summary: &'static str) -> Command {
    JSON.write(name, arity, run, summary).flags("terse_keys").work(estimate::PATH)
}
