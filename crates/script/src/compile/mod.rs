//! The compiler: source → tokens → events → instructions. It builds no syntax tree and does not recurse, so no source can overflow the stack.
//!
//! - `lexer`, `tokens`: tokens, and the position among them;
//! - `grammar`, `parser`: the rules of the language, and the loop that applies them;
//! - `event`: what the parser yields;
//! - `generator`: instructions for events;
//! - `bytecode`: the binary chunks of `string.dump`.
//!
//! Globals are immutable and resolved at compile time, except while a library loads.

mod bytecode;
mod error;
mod event;
mod generator;
mod grammar;
mod lexer;
mod parser;
mod tokens;

use std::collections::BTreeMap;

use self::bytecode::Listing;
use self::generator::{Generator, Target, Unit};
use self::lexer::Lexer;
use self::parser::Parser;
use self::tokens::Tokens;
use crate::machine::image::Image;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::Function;
use crate::value::text::{Text, Texts, until_nul};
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
    translate(source, name, Target::Machine, &mut pool, meter).map(|(function, _)| function)
}

fn translate(
    source: &[u8],
    name: &[u8],
    target: Target,
    pool: &mut Pool,
    meter: &Meter,
) -> Result<(Function, Vec<Listing>), Failure> {
    let Pool { image, globals, .. } = *pool;
    let text = (image.version.has_8_6() && target == Target::Machine).then(|| source.into());
    let unit = Unit { target, image, globals, meter, name: pool.intern(name), text };
    let mut parser = Parser::new(Tokens::new(Lexer::new(source, short_name(name)), pool, meter)?);
    let mut generator = Generator::new(&unit);
    while let Some(event) = parser.next_event()? {
        generator.accept(event, parser.tokens.consumed_line).map_err(|error| parser.tokens.failure(error))?;
    }
    Ok(generator.finish(parser.tokens.consumed_line)?)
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
    let chunk = match translate(source, name, Target::Chunk, &mut pool, meter) {
        Ok((main, listings)) => {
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

/// How errors show the name of a source. `=label` keeps its beginning, `@path` its end, and anything else is code, of which a line is quoted.
pub(crate) fn short_name(name: &[u8]) -> Vec<u8> {
    const LABEL_BYTES: usize = 79;
    const PATH_BYTES: usize = 72;
    const CODE_BYTES: usize = 63;
    let ellipsis =
        |shown: &[u8], whole: &[u8]| if shown.len() < whole.len() { b"...".as_slice() } else { b"" };
    match until_nul(name) {
        [b'=', label @ ..] => label.iter().copied().take(LABEL_BYTES).collect(),
        [b'@', path @ ..] => {
            let end = path.rchunks(PATH_BYTES).next().unwrap_or_default();
            [ellipsis(end, path), end].concat()
        }
        code => {
            let line = code.iter().copied().take_while(|byte| !b"\r\n".contains(byte));
            let excerpt: Vec<u8> = line.take(CODE_BYTES).collect();
            [b"[string \"", &excerpt[..], ellipsis(&excerpt, code), b"\"]"].concat()
        }
    }
}
