//! A pushdown parser: it works off a stack of [`Step`]s and yields [`Event`]s. The [grammar](super::grammar) supplies the steps.
//!
//! Contract: it reads no token before the events ahead of that token have been taken. A failed `loadstring` is charged for the tokens
//! that were read, and an error of the code generator comes before any later syntax error.

use super::Failure;
use super::error::{LimitError, MAX_DEPTH, SyntaxError};
use super::event::{Consumer, Event};
use super::grammar::Rule;
use super::lexer::Token;
use super::tokens::Tokens;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Replaces itself with the steps that the next token selects.
    Parse(Rule),
    Emit(Event),
    /// Consumes a token that a rule has already seen.
    Consume,
    Expect(Token),
    /// Expects the counterpart of a token on this line.
    Close(Token, u32),
    /// Before Redis 8.6, a closure has the line at which its function began.
    RestoreLine(u32),
}

pub(super) struct Parser<'a, 'p> {
    pub(super) tokens: Tokens<'a, 'p>,
    /// The next step is the last.
    steps: Vec<Step>,
    /// The open blocks and operands. Their limit also bounds `steps`.
    depth: usize,
    /// Whether the last event completed a call.
    pub(super) is_after_call: bool,
}

impl<'a, 'p> Parser<'a, 'p> {
    pub(super) fn new(tokens: Tokens<'a, 'p>) -> Self {
        let mut steps = Vec::with_capacity(32);
        steps.push(Step::Parse(Rule::Block));
        Parser { tokens, steps, depth: 0, is_after_call: false }
    }

    /// The next event; `None` at the end of a valid source.
    pub(super) fn next_event(&mut self) -> Result<Option<Event>, Failure> {
        while let Some(step) = self.steps.pop() {
            match step {
                Step::Parse(rule) => self.expand(rule)?,
                Step::Emit(event) => {
                    self.is_after_call =
                        matches!(event, Event::Values { consumer: Consumer::Call { .. }, .. });
                    return Ok(Some(event));
                }
                Step::Expect(token) if self.tokens.next != token => {
                    return self.reject(SyntaxError::Expected(token));
                }
                Step::Close(opener, line) if self.tokens.next != opener.closer() => {
                    return self.reject(if line == self.tokens.next_line {
                        SyntaxError::Expected(opener.closer())
                    } else {
                        SyntaxError::Unclosed { opener, line }
                    });
                }
                Step::Consume | Step::Expect(_) | Step::Close(..) => self.tokens.consume()?,
                Step::RestoreLine(_) if self.tokens.has_exact_lines => {}
                Step::RestoreLine(line) => self.tokens.consumed_line = line,
            }
        }
        match self.tokens.next {
            Token::End => Ok(None),
            _ => self.reject(SyntaxError::Expected(Token::End)),
        }
    }

    /// Runs these steps in order, before those that were planned earlier.
    #[inline]
    pub(super) fn plan<const N: usize>(&mut self, mut steps: [Step; N]) {
        steps.reverse();
        self.steps.extend_from_slice(&steps);
    }

    pub(super) fn reject<T>(&self, error: SyntaxError) -> Result<T, Failure> {
        Err(self.tokens.failure(error))
    }

    pub(super) fn nest(&mut self) -> Result<(), Failure> {
        if self.depth == MAX_DEPTH {
            return Err(self.tokens.failure(LimitError::Depth));
        }
        self.depth += 1;
        Ok(())
    }

    pub(super) fn unnest(&mut self) {
        self.depth -= 1;
    }
}
