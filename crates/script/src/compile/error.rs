//! The reasons why the parser or the code generator rejects a source. Scripts see their texts through `loadstring`, so these are frozen.

use std::fmt;

use super::lexer::Token;
use crate::machine::meter::Fault;

/// The limit of nested blocks and operands, and of the targets of one assignment.
pub(super) const MAX_DEPTH: usize = 197;

/// An error that has no position yet.
#[derive(Debug)]
pub(super) enum Rejection {
    /// Reported with the token that comes next.
    Syntax(SyntaxError),
    Limit(LimitError),
    Stopped(Fault),
}

impl From<SyntaxError> for Rejection {
    fn from(error: SyntaxError) -> Rejection {
        Rejection::Syntax(error)
    }
}

impl From<LimitError> for Rejection {
    fn from(error: LimitError) -> Rejection {
        Rejection::Limit(error)
    }
}

#[derive(Debug)]
pub(super) enum SyntaxError {
    Expected(Token),
    ExpectedName,
    ExpectedOperand,
    ExpectedArguments,
    ExpectedParameter,
    ExpectedLoopRange,
    Unclosed { opener: Token, line: u32 },
    CallOnNewLine,
    NotAssignable,
    BreakOutsideLoop,
    NoVarargs,
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            SyntaxError::Expected(token) => return write!(out, "'{token}' expected"),
            SyntaxError::Unclosed { opener, line } => {
                return write!(out, "'{}' expected (to close '{opener}' at line {line})", opener.closer());
            }
            SyntaxError::ExpectedName => "'<name>' expected",
            SyntaxError::ExpectedOperand => "unexpected symbol",
            SyntaxError::ExpectedArguments => "function arguments expected",
            SyntaxError::ExpectedParameter => "<name> or '...' expected",
            SyntaxError::ExpectedLoopRange => "'=' or 'in' expected",
            SyntaxError::CallOnNewLine => "ambiguous syntax (function call x new statement)",
            SyntaxError::NotAssignable => "syntax error",
            SyntaxError::BreakOutsideLoop => "no loop to break",
            SyntaxError::NoVarargs => "cannot use '...' outside a vararg function",
        })
    }
}

#[derive(Debug)]
pub(super) enum LimitError {
    Depth,
    Registers,
    /// `line` is where the function begins; zero for a whole source.
    Function {
        line: u32,
        of: Limited,
    },
}

/// What a function has a limited number of.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limited {
    Variables,
    Upvalues,
    Targets,
}

impl Limited {
    /// Fails if the function that begins at `line` cannot have this many.
    pub(super) fn check(self, count: usize, line: u32) -> Result<(), LimitError> {
        if count > self.limit().0 { Err(LimitError::Function { line, of: self }) } else { Ok(()) }
    }

    fn limit(self) -> (usize, &'static str) {
        match self {
            Limited::Variables => (200, "local variables"),
            Limited::Upvalues => (60, "upvalues"),
            Limited::Targets => (MAX_DEPTH, "variables in assignment"),
        }
    }
}

impl fmt::Display for LimitError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            LimitError::Depth => out.write_str("chunk has too many syntax levels"),
            LimitError::Registers => out.write_str("function or expression too complex"),
            LimitError::Function { line, of } => {
                let (limit, unit) = of.limit();
                match line {
                    0 => write!(out, "main function has more than {limit} {unit}"),
                    _ => write!(out, "function at line {line} has more than {limit} {unit}"),
                }
            }
        }
    }
}
