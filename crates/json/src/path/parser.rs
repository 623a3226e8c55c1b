//! A recursive descent parser for paths. Whitespace may separate tokens.
//!
//! ```text
//! steps    = { ("." | "..") (name | "*" | bracket) | bracket }
//! bracket  = "[" ("*" | string {"," string} | integer {"," integer} | slice | "?" filter) "]"
//! slice    = [integer] ":" [integer] [":" [integer]]
//! filter   = all {"||" all}
//! all      = test {"&&" test}
//! test     = "(" filter ")" | operand [comparison operand]
//! operand  = ("@" | "$") steps | string | number | "true" | "false" | "null"
//! ```

use super::{Comparison, Filter, Operand, Path, Step, Steps};
use crate::{error::Error, limits::MAX_FILTER_DEPTH, number::Number, value::Value};
use std::borrow::Cow;

const COMPARISONS: [(&str, Comparison); 7] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::NotEqual),
    ("<=", Comparison::LessOrEqual),
    (">=", Comparison::GreaterOrEqual),
    ("=~", Comparison::Regex),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];

/// Fills in the steps of `path`. `text` is UTF-8.
pub(super) fn parse<'a>(text: &'a [u8], path: &mut Path<'a>) -> Result<(), Error> {
    let mut parser = Parser { text, position: 0, depth: 0 };
    match text {
        b"." => return Ok(()),
        [b'.', ..] => {}
        _ if path.is_legacy => path.steps.push(parser.after_dot()?),
        _ => parser.position = 1,
    }
    parser.steps(&mut path.steps)?;
    if parser.peek().is_none() { Ok(()) } else { Err(parser.expected("'.', '[' or the end of the path")) }
}

struct Parser<'a> {
    text: &'a [u8],
    position: usize,
    /// Open filters and parentheses.
    depth: usize,
}

impl<'a> Parser<'a> {
    fn steps(&mut self, steps: &mut Steps<'a>) -> Result<(), Error> {
        while let Some(first @ (b'.' | b'[')) = self.peek() {
            if self.eat("..") {
                steps.push(Step::Descendants);
            } else if first == b'.' {
                self.position += 1;
            }
            steps.push(self.after_dot()?);
        }
        Ok(())
    }

    #[inline(always)]
    fn after_dot(&mut self) -> Result<Step<'a>, Error> {
        self.peek();
        let name = self.take_while(|byte| byte.is_ascii_alphanumeric() || is_name_symbol(byte));
        if !name.is_empty() {
            Ok(Step::Name(name.into()))
        } else if self.eat("*") {
            Ok(Step::Wildcard)
        } else if self.eat("[") {
            let step = self.in_brackets()?;
            if self.eat("]") { Ok(step) } else { Err(self.expected("']'")) }
        } else {
            Err(self.expected("a name, '*' or '['"))
        }
    }

    #[inline(never)]
    fn in_brackets(&mut self) -> Result<Step<'a>, Error> {
        if self.eat("*") {
            return Ok(Step::Wildcard);
        }
        if self.eat("?") {
            return Ok(Step::Filter(Box::new(self.filter()?)));
        }
        if let Some(b'"' | b'\'') = self.peek() {
            return self.list(",", |parser| parser.string().map(Step::Name), Step::Union);
        }
        let before = self.position;
        let start = self.integer();
        match (start, self.peek()) {
            (Some(index), Some(b']')) => return Ok(Step::Index(index)),
            _ if self.eat(":") => return self.slice(start.unwrap_or(0)),
            _ => {}
        }
        self.position = before;
        let index =
            |parser: &mut Self| parser.integer().map(Step::Index).ok_or_else(|| parser.expected("an index"));
        self.list(",", index, Step::Union)
    }

    fn slice(&mut self, start: i64) -> Result<Step<'a>, Error> {
        let end = self.integer().unwrap_or(i64::MAX);
        let stride = if self.eat(":") { self.integer().unwrap_or(1) } else { 1 };
        match usize::try_from(stride) {
            Ok(stride @ 1..) => Ok(Step::Slice { start, end, stride }),
            _ => Err(self.expected("a positive step")),
        }
    }

    fn filter(&mut self) -> Result<Filter<'a>, Error> {
        if self.depth == MAX_FILTER_DEPTH {
            return Err(Error::PathTooDeep);
        }
        self.depth += 1;
        let filter = self.list("||", |parser| parser.list("&&", Self::test, Filter::All), Filter::Any);
        self.depth -= 1;
        filter
    }

    fn test(&mut self) -> Result<Filter<'a>, Error> {
        if self.eat("(") {
            let filter = self.filter()?;
            return if self.eat(")") { Ok(filter) } else { Err(self.expected("an operator or ')'")) };
        }
        let left = self.operand()?;
        match COMPARISONS.iter().find(|(token, _)| self.eat(token)) {
            Some((_, comparison)) => Ok(Filter::Compare(left, *comparison, self.operand()?)),
            None => Ok(Filter::Exists(left)),
        }
    }

    fn operand(&mut self) -> Result<Operand<'a>, Error> {
        let literal = match self.peek() {
            Some(origin @ (b'@' | b'$')) => {
                self.position += 1;
                let mut steps = Steps::new();
                self.steps(&mut steps)?;
                let query = if origin == b'@' { Operand::Current } else { Operand::Root };
                return Ok(query(steps.into_vec()));
            }
            Some(b'"' | b'\'') => Value::string(&self.string()?),
            _ if self.eat("true") => Value::boolean(true),
            _ if self.eat("false") => Value::boolean(false),
            _ if self.eat("null") => Value::null(),
            _ => Value::number(self.number().ok_or_else(|| self.expected("'@', '$' or a literal"))?),
        };
        Ok(Operand::Literal(literal))
    }

    /// One entry by itself, or several joined.
    fn list<T>(
        &mut self,
        separator: &str,
        entry: fn(&mut Self) -> Result<T, Error>,
        join: fn(Vec<T>) -> T,
    ) -> Result<T, Error> {
        let first = entry(self)?;
        if !self.eat(separator) {
            return Ok(first);
        }
        let mut entries = vec![first, entry(self)?];
        while self.eat(separator) {
            entries.push(entry(self)?);
        }
        Ok(join(entries))
    }

    /// Only backslashes and quotes can be escaped.
    fn string(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        let Some(quote @ (b'"' | b'\'')) = self.peek() else { return Err(self.expected("a quoted name")) };
        self.position += 1;
        let is_plain = |byte| byte != quote && byte != b'\\';
        let mut string = Cow::Borrowed(self.take_while(is_plain));
        while let [b'\\', escaped @ (b'\\' | b'"' | b'\''), ..] = self.text[self.position..] {
            self.position += 2;
            string.to_mut().push(escaped);
            string.to_mut().extend_from_slice(self.take_while(is_plain));
        }
        if self.text.get(self.position) != Some(&quote) {
            return Err(self.expected("a closing quote, or an escaped quote or backslash"));
        }
        self.position += 1;
        Ok(string)
    }

    /// An integer without leading zeros. It saturates, because no array is that long.
    fn integer(&mut self) -> Option<i64> {
        let is_negative = self.peek()? == b'-';
        let start = self.position;
        self.position += usize::from(is_negative);
        let digits = self.take_while(|byte| byte.is_ascii_digit());
        if let [] | [b'0', _, ..] = digits {
            self.position = start;
            return None;
        }
        let push_digit =
            |sum: i64, digit: &u8| sum.saturating_mul(10).saturating_add(i64::from(digit - b'0'));
        let magnitude = digits.iter().fold(0, push_digit);
        Some(if is_negative { -magnitude } else { magnitude })
    }

    /// A number without an exponent.
    fn number(&mut self) -> Option<Number> {
        let start = self.position;
        self.integer()?;
        if let [b'.', b'0'..=b'9', ..] = self.text[self.position..] {
            self.position += 1;
            self.take_while(|byte| byte.is_ascii_digit());
        }
        let text = str::from_utf8(&self.text[start..self.position]).ok()?;
        let integer = text.parse().map(Number::Signed).or_else(|_| text.parse().map(Number::Unsigned));
        integer.ok().or_else(|| Number::finite(text.parse().ok()?))
    }

    /// Skips whitespace, and returns the next byte.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        self.take_while(|byte| byte.is_ascii_whitespace());
        self.text.get(self.position).copied()
    }

    #[inline]
    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.peek().is_some() && self.text[self.position..].starts_with(token.as_bytes());
        if is_next {
            self.position += token.len();
        }
        is_next
    }

    fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        let start = self.position;
        while self.text.get(self.position).is_some_and(|byte| accepts(*byte)) {
            self.position += 1;
        }
        &self.text[start..self.position]
    }

    fn expected(&self, expected: &'static str) -> Error {
        Error::PathSyntax { position: self.position, expected }
    }
}

fn is_name_symbol(byte: u8) -> bool {
    matches!(byte, b'_' | b'-' | b'$' | b':' | b'+' | b'/' | b'#' | b'%' | b'^' | b'`' | b';')
}
