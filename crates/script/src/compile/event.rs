//! What the parser tells the code generator: the program in postfix order.
//!
//! `local x = a + 1` is `LocalName(x)`, `Variable(a)`, `Infix(+)`, `Literal(1)`, `Binary(+)` and `Values { Locals, 1 }`. Expressions work on
//! a stack of operands, which is empty between statements.

use crate::machine::op::Arithmetic;
use crate::value::{StringId, Value};

/// A `line` is the one that run-time errors report. Without one, they report that of the last consumed token.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// Pushes a constant.
    Literal(Value),
    /// Pushes `...`.
    Varargs,
    /// Pushes a variable. Unless `is_read`, it may turn out to be the target of an assignment.
    Variable {
        name: StringId,
        is_read: bool,
    },
    /// The top operand stood in parentheses.
    Parenthesized,
    Unary {
        operator: Unary,
        line: Option<u32>,
    },
    /// The top operand is the left one of this operator.
    Infix(Binary),
    /// The right operand is complete, too.
    Binary {
        operator: Binary,
        line: Option<u32>,
    },

    /// A `Field` of the top operand follows.
    Dot,
    Field {
        name: StringId,
        is_read: bool,
    },
    /// A key for the top operand follows in brackets.
    OpenBracket,
    CloseBracket,
    /// Combines a table and a key.
    Index,
    /// The top operand is called with the `Values` that follow.
    Callee,
    /// This method of the top operand is called.
    Method(StringId),
    /// The top operand is one value of a list, and is popped.
    ListValue,
    /// Ends a list of `count` expressions. The last one is still on the stack.
    Values {
        consumer: Consumer,
        count: u32,
    },

    BeginTable,
    /// Another entry of the table constructor follows.
    TableEntry,
    /// The top operand is an entry without a key.
    TableItem,
    /// Pushes the table, so that `Index` can combine it with the entry's key.
    TableKey,
    /// The top operand is the value for that key.
    TableValue,
    EndTable,

    /// Errors name the function by `line`, and binary chunks by `chunk_line`.
    BeginFunction {
        line: u32,
        chunk_line: u32,
    },
    /// Declares the announced names. With varargs, the last one is `arg`.
    Parameters {
        has_varargs: bool,
    },
    EndFunction,
    /// Pushes the function that has just ended.
    Closure,

    /// Announces a parameter or a loop variable, which is not visible yet.
    Name(StringId),
    /// Announces a variable of a `local` statement.
    LocalName(StringId),
    BeginLocalFunction(StringId),
    EndLocalFunction,
    /// `function name() end`: assigns the top operand to the one below it.
    Define {
        line: u32,
    },
    /// The top operand stands on the left side of an assignment.
    Target,
    /// The top operand is a call that is a statement.
    Discard,

    BeginScope,
    EndScope,
    /// The top operand is the condition of the innermost `if`, `while` or `repeat`.
    Condition,
    BeginIf,
    /// `elseif` or `else`.
    Otherwise,
    EndIf,
    BeginLoop,
    /// Each iteration of a `while` or `repeat` loop starts here.
    LoopHead,
    /// Ends the body of a `while` loop.
    Again,
    /// Ends the condition of a `repeat` loop, and the scope of its body.
    Until,
    /// Names the three values that control a `for` loop.
    ForState([StringId; 3]),
    BeginForBody(ForKind),
    EndForBody {
        kind: ForKind,
        line: u32,
    },
    Break,
    EndLoop,
}

/// What takes a list of values.
#[derive(Clone, Copy, Debug)]
pub(super) enum Consumer {
    Call {
        line: u32,
    },
    Locals,
    Assignment,
    Return,
    /// `for … in`
    Iterator,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ForKind {
    Numeric,
    Iterator,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Unary {
    Negate,
    Not,
    Length,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Binary {
    /// `or` if a true left operand decides the result, and `and` if a false one does.
    Logical {
        decided_by: bool,
    },
    Equal {
        is_negated: bool,
    },
    /// `<` or `<=`; mirrored, `>` or `>=`.
    Less {
        or_equal: bool,
        is_mirrored: bool,
    },
    Concat,
    Arithmetic(Arithmetic),
}
