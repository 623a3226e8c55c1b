//! The parser's position among the tokens, and the errors at that position.

use super::error::{Rejection, SyntaxError};
use super::lexer::{Lexer, Token};
use super::{Failure, Pool};
use crate::machine::meter::Meter;
use crate::value::StringId;

pub(super) struct Tokens<'a, 'p> {
    lexer: Lexer<'a>,
    pub(super) pool: &'a mut Pool<'p>,
    meter: &'a Meter,
    /// The first token that is not consumed.
    pub(super) next: Token,
    pub(super) next_line: u32,
    /// The token after it, if the parser has asked for that.
    second: Option<Token>,
    /// The line that new instructions get.
    pub(super) consumed_line: u32,
    /// Whether lines are those that Redis reports. Frozen versions differ in expressions that span lines.
    pub(super) has_exact_lines: bool,
}

impl<'a, 'p> Tokens<'a, 'p> {
    pub(super) fn new(
        mut lexer: Lexer<'a>,
        pool: &'a mut Pool<'p>,
        meter: &'a Meter,
    ) -> Result<Self, Failure> {
        Ok(Tokens {
            next: lexer.next(pool, meter)?,
            next_line: lexer.line,
            second: None,
            consumed_line: 1,
            has_exact_lines: pool.image.version.has_8_6(),
            lexer,
            pool,
            meter,
        })
    }

    pub(super) fn second(&mut self) -> Result<Token, Failure> {
        match self.second {
            Some(token) => Ok(token),
            None => Ok(*self.second.insert(self.lexer.next(self.pool, self.meter)?)),
        }
    }

    pub(super) fn consume(&mut self) -> Result<(), Failure> {
        self.consumed_line = if self.has_exact_lines { self.lexer.line } else { self.next_line };
        self.next = self.second()?;
        self.next_line = self.lexer.line;
        self.second = None;
        Ok(())
    }

    pub(super) fn consume_name(&mut self) -> Result<StringId, Failure> {
        match self.next {
            Token::Name(name) => self.consume().map(|()| name),
            _ => Err(self.failure(SyntaxError::ExpectedName)),
        }
    }

    /// Adds the position to an error.
    #[cold]
    pub(super) fn failure(&self, rejection: impl Into<Rejection>) -> Failure {
        match rejection.into() {
            Rejection::Syntax(error) => {
                // Redis names no token at a zero byte.
                let near = (self.next != Token::Byte(0)).then(|| self.lexer.show(self.next));
                self.lexer.error(&error.to_string(), near.as_deref())
            }
            Rejection::Limit(error) => self.lexer.error(&error.to_string(), None),
            Rejection::Stopped(fault) => Failure::Stopped(fault),
        }
    }
}
