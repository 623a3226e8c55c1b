//! Splits a script into tokens. Texts of errors show the source of a token as Lua 5.1 does.

use std::fmt;

use super::{Failure, Pool};
use crate::machine::meter::Meter;
use crate::value::StringId;
use crate::value::number;
use crate::value::text::until_nul;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Token {
    End,
    Name(StringId),
    Text(StringId),
    Number(f64),
    /// A word such as `while`, or a symbol of several characters such as `==`.
    Word(Word),
    /// Any other byte.
    Byte(u8),
}

impl Token {
    /// The token that ends what this one begins.
    pub(super) fn closer(self) -> Token {
        match self {
            Token::Byte(b'(') => Token::Byte(b')'),
            Token::Byte(b'{') => Token::Byte(b'}'),
            Token::Word(Word::Repeat) => Token::Word(Word::Until),
            _ => Token::Word(Word::End),
        }
    }
}

/// How an error names a token that it expected.
impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match *self {
            Token::Byte(byte) => return write!(out, "{}", char::from(byte)),
            Token::Word(word) => word.text(),
            Token::End => "<eof>",
            Token::Name(_) => "<name>",
            Token::Text(_) => "<string>",
            Token::Number(_) => "<number>",
        })
    }
}

macro_rules! words {
    ($($word:ident $text:literal,)*) => {
        /// Reserved words and symbols of several characters.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(super) enum Word { $($word),* }

        impl Word {
            pub(super) fn text(self) -> &'static str {
                match self { $(Word::$word => $text),* }
            }

            fn reserved(name: &[u8]) -> Option<Word> {
                $(if name == $text.as_bytes() { return Some(Word::$word); })*
                None
            }
        }
    };
}

words! {
    And "and", Break "break", Do "do", Else "else", Elseif "elseif", End "end", False "false", For "for", Function "function", If "if",
    In "in", Local "local", Nil "nil", Not "not", Or "or", Repeat "repeat", Return "return", Then "then", True "true", Until "until",
    While "while", Concat "..", Dots "...", Equal "==", GreaterEqual ">=", LessEqual "<=", NotEqual "~=",
}

pub(super) struct Lexer<'a> {
    source: &'a [u8],
    at: usize,
    /// Where the last token begins.
    start: usize,
    /// The last quoted string, as errors show it: with its quotes, and with the characters that its escapes stand for.
    quoted: Vec<u8>,
    /// The line that is being read.
    pub(super) line: u32,
    /// The name of the source, such as `user_script`.
    name: Vec<u8>,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(source: &'a [u8], name: Vec<u8>) -> Lexer<'a> {
        Lexer { source, at: 0, start: 0, quoted: Vec::new(), line: 1, name }
    }

    fn peek(&self) -> Option<u8> {
        self.source.get(self.at).copied()
    }

    fn accept(&mut self, byte: u8) -> bool {
        let found = self.peek() == Some(byte);
        self.at += usize::from(found);
        found
    }

    /// Passes the end of a line, which may have two characters.
    fn end_line(&mut self) {
        let first = self.source[self.at];
        self.at += 1;
        if matches!(self.peek(), Some(next @ (b'\n' | b'\r')) if next != first) {
            self.at += 1;
        }
        self.line += 1;
    }

    pub(super) fn next(&mut self, pool: &mut Pool, meter: &Meter) -> Result<Token, Failure> {
        let before = self.at;
        let token = self.read(pool)?;
        meter.pay(10 + (self.at - before) / 4)?;
        Ok(token)
    }

    fn read(&mut self, pool: &mut Pool) -> Result<Token, Failure> {
        loop {
            self.start = self.at;
            let Some(byte) = self.peek() else { return Ok(Token::End) };
            let word = match byte {
                b'\n' | b'\r' => {
                    self.end_line();
                    continue;
                }
                b' ' | b'\t' | 0x0b | 0x0c => {
                    self.at += 1;
                    continue;
                }
                b'-' if self.source.get(self.at + 1) == Some(&b'-') => {
                    self.skip_comment()?;
                    continue;
                }
                b'[' => match self.long_bracket() {
                    Ok(level) => {
                        let text = self.long_text(level, "string")?;
                        return Ok(Token::Text(pool.intern(&text)));
                    }
                    Err(0) => {
                        self.at += 1;
                        return Ok(Token::Byte(b'['));
                    }
                    Err(level) => {
                        let near = &self.source[self.at..=self.at + level];
                        return Err(self.error("invalid long string delimiter", Some(near)));
                    }
                },
                b'=' | b'<' | b'>' | b'~' => {
                    self.at += 1;
                    if !self.accept(b'=') {
                        return Ok(Token::Byte(byte));
                    }
                    match byte {
                        b'=' => Word::Equal,
                        b'<' => Word::LessEqual,
                        b'>' => Word::GreaterEqual,
                        _ => Word::NotEqual,
                    }
                }
                b'"' | b'\'' => {
                    let text = self.quoted(byte)?;
                    return Ok(Token::Text(pool.intern(&text)));
                }
                b'.' if self.source.get(self.at + 1).is_some_and(u8::is_ascii_digit) => return self.number(),
                b'.' => {
                    self.at += 1;
                    if !self.accept(b'.') {
                        return Ok(Token::Byte(b'.'));
                    }
                    if self.accept(b'.') { Word::Dots } else { Word::Concat }
                }
                b'0'..=b'9' => return self.number(),
                b'a'..=b'z' | b'A'..=b'Z' | b'_' => {
                    let rest = &self.source[self.at..];
                    let length = rest.iter().position(|&b| !is_name(b)).unwrap_or(rest.len());
                    self.at += length;
                    match Word::reserved(&rest[..length]) {
                        Some(word) => word,
                        None => return Ok(Token::Name(pool.intern(&rest[..length]))),
                    }
                }
                _ => {
                    self.at += 1;
                    return Ok(Token::Byte(byte));
                }
            };
            return Ok(Token::Word(word));
        }
    }

    fn skip_comment(&mut self) -> Result<(), Failure> {
        self.at += 2;
        if self.peek() == Some(b'[')
            && let Ok(level) = self.long_bracket()
        {
            self.long_text(level, "comment")?;
            return Ok(());
        }
        while !matches!(self.peek(), None | Some(b'\n' | b'\r')) {
            self.at += 1;
        }
        Ok(())
    }

    /// The number of `=` in `[==[`. Otherwise it fails with the number of `=` that follow the bracket.
    fn long_bracket(&self) -> Result<usize, usize> {
        let rest = &self.source[self.at + 1..];
        let level = rest.iter().take_while(|&&b| b == b'=').count();
        if rest.get(level) == Some(&b'[') { Ok(level) } else { Err(level) }
    }

    fn long_text(&mut self, level: usize, what: &str) -> Result<Vec<u8>, Failure> {
        self.at += level + 2;
        if matches!(self.peek(), Some(b'\n' | b'\r')) {
            self.end_line();
        }
        let mut text = Vec::new();
        loop {
            match self.peek() {
                None => return Err(self.error(&format!("unfinished long {what}"), Some(b"<eof>"))),
                Some(b'\n' | b'\r') => {
                    text.push(b'\n');
                    self.end_line();
                }
                Some(b']') => {
                    let rest = &self.source[self.at + 1..];
                    if rest.len() > level && rest[level] == b']' && rest[..level].iter().all(|&b| b == b'=') {
                        self.at += level + 2;
                        return Ok(text);
                    }
                    text.push(b']');
                    self.at += 1;
                }
                Some(byte) => {
                    text.push(byte);
                    self.at += 1;
                }
            }
        }
    }

    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, Failure> {
        self.at += 1;
        // With the first quote, because errors show what was read.
        let mut text = vec![quote];
        loop {
            let Some(byte) = self.peek() else {
                return Err(self.error("unfinished string", Some(b"<eof>")));
            };
            match byte {
                b'\n' | b'\r' => return Err(self.error("unfinished string", Some(&text))),
                b'\\' => {
                    self.at += 1;
                    self.escape(&mut text)?;
                }
                _ => {
                    self.at += 1;
                    text.push(byte);
                    if byte == quote {
                        let inner = text[1..text.len() - 1].to_vec();
                        self.quoted = text;
                        return Ok(inner);
                    }
                }
            }
        }
    }

    fn escape(&mut self, text: &mut Vec<u8>) -> Result<(), Failure> {
        let Some(byte) = self.peek() else { return Ok(()) };
        let escaped = match byte {
            b'a' => 7,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 11,
            b'\n' | b'\r' => {
                text.push(b'\n');
                self.end_line();
                return Ok(());
            }
            b'0'..=b'9' => {
                let rest = &self.source[self.at..];
                let digits = rest.iter().take(3).take_while(|b| b.is_ascii_digit()).count();
                let code = rest[..digits].iter().fold(0, |code, b| code * 10 + u32::from(b - b'0'));
                self.at += digits;
                let Ok(code) = u8::try_from(code) else {
                    return Err(self.error("escape sequence too large", Some(text)));
                };
                text.push(code);
                return Ok(());
            }
            other => other,
        };
        self.at += 1;
        text.push(escaped);
        Ok(())
    }

    fn number(&mut self) -> Result<Token, Failure> {
        while matches!(self.peek(), Some(b'0'..=b'9' | b'.')) {
            self.at += 1;
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            self.at += 1;
            if matches!(self.peek(), Some(b'+' | b'-')) {
                self.at += 1;
            }
        }
        while self.peek().is_some_and(is_name) {
            self.at += 1;
        }
        let text = &self.source[self.start..self.at];
        match number::parse(text) {
            Some(number) => Ok(Token::Number(number)),
            None => Err(self.error("malformed number", Some(text))),
        }
    }

    /// An error at the line that is being read.
    pub(super) fn error(&self, message: &str, near: Option<&[u8]>) -> Failure {
        let mut text = self.name.clone();
        text.extend_from_slice(format!(":{}: {message}", self.line).as_bytes());
        if let Some(near) = near {
            // The texts of errors are C strings.
            let near = until_nul(near);
            text.extend_from_slice(b" near '");
            text.extend_from_slice(near);
            text.push(b'\'');
        }
        Failure::Syntax(text)
    }

    /// The source of a token: the last one that was read, if it is a name, a string or a number.
    pub(super) fn show(&self, token: Token) -> Vec<u8> {
        match token {
            Token::End => b"<eof>".to_vec(),
            Token::Word(word) => word.text().as_bytes().to_vec(),
            Token::Byte(byte) if byte.is_ascii_control() => format!("char({byte})").into_bytes(),
            Token::Byte(byte) => vec![byte],
            Token::Text(_) if self.source[self.start] != b'[' => self.quoted.clone(),
            Token::Name(_) | Token::Text(_) | Token::Number(_) => self.source[self.start..self.at].to_vec(),
        }
    }
}

fn is_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}
