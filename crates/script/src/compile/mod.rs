//! The compiler: one pass from source to instructions, without a syntax tree, so that no source can nest deeper than a fixed limit.
//!
//! - `lexer`: tokens;
//! - `parser`: the grammar;
//! - `code`: expressions, registers and jumps of one function;
//! - `bytecode`: the binary chunks of `string.dump`.

mod bytecode;
mod code;
mod lexer;
mod parser;

use std::collections::BTreeMap;

use crate::machine::image::Image;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::Function;
use crate::value::text::{Text, Texts};
use crate::value::{StringId, TableId, sizes};

/// The reason why a source was not compiled.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The text that `loadstring` returns, such as `user_script:1: '=' expected near 'x'`.
    Syntax(Vec<u8>),
    /// The budget is used up.
    Stopped(Fault),
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure::Stopped(fault)
    }
}

/// Where the constant strings of a compiled source are kept.
pub(crate) trait Store {
    fn add(&mut self, text: Text) -> StringId;
}

/// Constant strings whose numbers follow those of an image.
pub(crate) struct Constants {
    first: usize,
    pub(crate) texts: Vec<Text>,
}

impl Constants {
    pub(crate) fn after(image: &Image) -> Constants {
        Constants { first: image.texts().len(), texts: Vec::new() }
    }
}

impl Store for Constants {
    fn add(&mut self, text: Text) -> StringId {
        self.texts.push(text);
        StringId((self.first + self.texts.len() - 1) as u32)
    }
}

/// The strings of a source, each once.
pub(crate) struct Pool<'a> {
    image: &'a Image,
    /// The global variables if they are known, so that libraries can be looked up.
    globals: Option<TableId>,
    store: &'a mut dyn Store,
    known: BTreeMap<Box<[u8]>, StringId>,
}

impl Pool<'_> {
    fn intern(&mut self, bytes: &[u8]) -> StringId {
        if let Some(id) = self.image.string(bytes) {
            return id;
        }
        if let Some(&id) = self.known.get(bytes) {
            return id;
        }
        let id = self.store.add(Text::new(bytes));
        self.known.insert(bytes.into(), id);
        id
    }
}

/// Compiles a source. `name` is the source itself, or a name after `@` or `=`. `globals` are the global variables if they are known and never change.
pub(crate) fn compile(
    source: &[u8],
    name: &[u8],
    image: &Image,
    globals: Option<TableId>,
    store: &mut dyn Store,
    meter: &Meter,
) -> Result<Function, Failure> {
    let mut pool = Pool { image, globals, store, known: BTreeMap::new() };
    parser::parse(source, name, &mut pool, meter, None)
}

/// A function as a binary chunk of Lua 5.1; `None` if the format cannot hold it. `name` is that of its source.
///
/// The machine's instructions use other registers and constants than Lua's, so the source is compiled again by Lua's rules.
pub(crate) fn dump(
    function: &Function,
    name: &[u8],
    image: &Image,
    meter: &Meter,
) -> Result<Option<Vec<u8>>, Fault> {
    let Some(source) = &function.text else { return Ok(None) };
    meter.pay((source.len() + name.len()) / 4)?;
    let used_before = meter.memory_used();
    let mut constants = Constants::after(image);
    let mut pool = Pool { image, globals: None, store: &mut constants, known: BTreeMap::new() };
    let mut listings = Vec::new();
    let chunk = match parser::parse(source, name, &mut pool, meter, Some(&mut listings)) {
        Ok(main) => {
            meter.take(constants.texts.iter().map(|text| text.bytes().len() + sizes::TEXT).sum());
            let mut wanted = &main;
            while let Some(inner) = wanted.functions.iter().find(|inner| inner.ordinal >= function.ordinal) {
                wanted = inner;
            }
            bytecode::encode(wanted, &listings, &Texts::new(image.texts(), &constants.texts), meter)?
        }
        Err(Failure::Syntax(_)) => None,
        Err(Failure::Stopped(fault)) => return Err(fault),
    };
    meter.release(meter.memory_used().saturating_sub(used_before) as usize);
    Ok(chunk)
}

/// The name of a source in texts of errors, at most 79 bytes long: `=name` and `@name` are names, others are the source itself.
pub(crate) fn short_name(name: &[u8]) -> Vec<u8> {
    const MAX: usize = 79;
    let name = name.split(|&b| b == 0).next().unwrap_or_default();
    match name {
        [b'=', rest @ ..] => rest[..rest.len().min(MAX)].to_vec(),
        [b'@', rest @ ..] => {
            let limit = MAX + 1 - b" '...' ".len() - 1;
            if rest.len() <= limit { rest.to_vec() } else { [b"...", &rest[rest.len() - limit..]].concat() }
        }
        source => {
            let line = source.iter().position(|b| matches!(b, b'\n' | b'\r')).unwrap_or(source.len());
            let limit = MAX + 1 - b" [string \"...\"] ".len() - 1;
            let shown = line.min(limit);
            let dots: &[u8] = if shown < source.len() { b"..." } else { b"" };
            [b"[string \"", &source[..shown], dots, b"\"]"].concat()
        }
    }
}
