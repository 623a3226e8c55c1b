//! The bytes that a script is charged for each object.
//!
//! They are frozen: a log of level 1 runs its scripts again, and they must exhaust their budget at the same instruction. `size_of` would let
//! a new field, compiler or platform change that.

/// A value in a register, in a list of constants or in the array part of a table.
pub(crate) const VALUE: usize = 16;
/// A string, beside its bytes.
pub(crate) const TEXT: usize = 40;
/// An empty table.
pub(crate) const TABLE: usize = 88;
/// A pair in the hash part of a table.
pub(crate) const TABLE_ENTRY: usize = 40;
/// A closure, or a library function with a state.
pub(crate) const CALLABLE: usize = 48;
/// A captured variable, with the references to it.
pub(crate) const UPVALUE: usize = 32;
/// A coroutine, beside its stack.
pub(crate) const THREAD: usize = 128;
/// A call in a suspended coroutine.
pub(crate) const FRAME: usize = 32;
/// An element of a script's reply.
pub(crate) const REPLY: usize = 32;
/// An entry in the backtracking stack of a pattern.
pub(crate) const PATTERN_CHOICE: usize = 32;
/// The settings of a `cjson.new` instance.
pub(crate) const JSON_SETTINGS: usize = 96;
/// A source line in the debugger.
pub(crate) const DEBUGGED_LINE: usize = 32;

/// A compiled function, beside its parts.
pub(crate) const FUNCTION: usize = 128;
/// An instruction with its line number.
pub(crate) const INSTRUCTION: usize = 12;
/// What `string.dump` also needs for an instruction.
pub(crate) const DUMP_NOTE: usize = 16;
/// The origin and name of a variable that a compiled function captures.
pub(crate) const CAPTURE: usize = 8;
/// The name and scope of a local variable.
pub(crate) const LOCAL: usize = 12;
