//! A library of functions, as a shard stores it: its source, and a description that needs no interpreter to be read.
//!
//! `crates/cluster/FORMATS.md`, "Description of a library", has the bytes; they are persisted and frozen.

use super::scripts::{COMPILE, Sha, compile_bytes, guarded, sha_of};
use crate::access::budget::reserve;
use crate::{Error, argv, scratch};
use kvorum_script::{
    Answer, CompileError, Demand, Flags, FunctionInfo, Host, Level, Library, Protocol, RedisVersion, Reply,
    Watchdog,
};
use std::{cell::Cell, rc::Rc};

/// A library with its source.
#[derive(Debug)]
pub(crate) struct StoredLibrary {
    pub(crate) source: Box<[u8]>,
    pub(crate) name: String,
    pub(crate) functions: Vec<FunctionInfo>,
    /// The name of its compiled form in the cache.
    pub(super) sha: Sha,
}

impl StoredLibrary {
    /// Compiles a source and runs it, to learn its functions.
    pub(crate) fn load(version: RedisVersion, source: &[u8]) -> Result<StoredLibrary, Error> {
        let library = compile(version, source)?;
        let (name, functions) = (library.name().to_owned(), library.functions().to_vec());
        Ok(StoredLibrary { source: source.into(), name, functions, sha: sha_of(source) })
    }

    /// The library that another server has [described](Self::description). `None` if the bytes are no description.
    pub(crate) fn described(source: &[u8], mut description: &[u8]) -> Option<StoredLibrary> {
        let texts = argv::unpack(&mut description).ok().filter(|_| description.is_empty())?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        let (pairs, []) = texts[1..].as_chunks::<2>() else { return None };
        let function = |&[name, about]: &[&[u8]; 2]| {
            let (&bits, rest) = about.split_first()?;
            let [no_writes, allow_oom, allow_stale, no_cluster, allow_cross_slot_keys, is_described] =
                std::array::from_fn(|bit| bits >> bit & 1 == 1);
            let flags = Flags { no_writes, allow_oom, allow_stale, no_cluster, allow_cross_slot_keys };
            let description = is_described.then(|| rest.to_vec());
            let is_canonical = bits >> 6 == 0 && (is_described || rest.is_empty());
            is_canonical.then_some(FunctionInfo { name: text(name)?, flags, description })
        };
        let functions = pairs.iter().map(function).collect::<Option<_>>()?;
        Some(StoredLibrary { source: source.into(), name: text(texts[0])?, functions, sha: sha_of(source) })
    }

    /// The name and the functions, as bytes.
    pub(crate) fn description(&self) -> Vec<u8> {
        let mut texts = vec![self.name.as_bytes().to_vec()];
        for FunctionInfo { name, flags, description } in &self.functions {
            let Flags { no_writes, allow_oom, allow_stale, no_cluster, allow_cross_slot_keys } = *flags;
            let bits =
                [no_writes, allow_oom, allow_stale, no_cluster, allow_cross_slot_keys, description.is_some()];
            let bits = bits.into_iter().rfold(0, |bits, bit| bits << 1 | u8::from(bit));
            texts.extend([
                name.as_bytes().to_vec(),
                [&[bits], description.as_deref().unwrap_or_default()].concat(),
            ]);
        }
        let mut packed = Vec::new();
        argv::pack(&mut packed, texts.iter().map(Vec::as_slice));
        packed
    }
}

pub(super) fn compile(version: RedisVersion, source: &[u8]) -> Result<Library, Error> {
    let memory = Rc::new(LoadMemory { compile_bytes: compile_bytes(source), is_rejected: Cell::new(false) });
    reserve(memory.compile_bytes)?;
    let mut host = NoCommands(Rc::clone(&memory));
    guarded(|| Library::load(version, source, COMPILE, &mut host)).map_err(|error| match error {
        CompileError::Invalid(text) => Error::owned(text),
        CompileError::OutOfBudget if memory.is_rejected.get() => Error::OVER_SERVER_MEMORY,
        CompileError::OutOfBudget => Error::new("ERR FUNCTION LOAD timeout"),
    })
}

/// Reserves the Lua values that a library creates while it is loaded.
struct LoadMemory {
    compile_bytes: usize,
    is_rejected: Cell<bool>,
}

impl Watchdog for LoadMemory {
    fn demand(&self, _: u64) -> Demand {
        Demand::Continue
    }

    fn grants_memory(&self, bytes: u64) -> bool {
        self.is_rejected.set(!scratch::reserve(self.compile_bytes + 2 * bytes as usize));
        !self.is_rejected.get()
    }
}

/// The surroundings of a library that is loaded: it cannot call commands yet.
struct NoCommands(Rc<LoadMemory>);

impl Host for NoCommands {
    fn call(&mut self, _: &[&[u8]], _: Protocol) -> Answer {
        Answer { reply: Reply::Error(b"ERR redis.call can only be called inside a script".to_vec()), work: 1 }
    }

    fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn seed(&mut self) -> u64 {
        0
    }

    fn log(&mut self, _: Level, _: &[u8]) {}

    fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
        // A watchdog changes when garbage is collected, which a log of level 1 must not notice.
        scratch::is_optional().then(|| Rc::clone(&self.0) as Rc<dyn Watchdog>)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_gives_the_functions_without_compiling() {
        let source = b"#!lua name=l\nredis.register_function('a', function() end)\n\
            redis.register_function{function_name='b', callback=function() end, flags={'no-writes', 'no-cluster'}, description=''}";
        let loaded = StoredLibrary::load(RedisVersion::V8_6, source).unwrap();
        assert_eq!(loaded.description(), b"\x05\x01l\x01a\x01\x00\x01b\x01\x29");
        let described = StoredLibrary::described(source, &loaded.description()).unwrap();
        assert_eq!((&described.name, &described.functions), (&loaded.name, &loaded.functions));
        assert_eq!(compile(RedisVersion::V8_6, &described.source).unwrap().functions(), loaded.functions);
        assert!(StoredLibrary::described(source, b"\x02\x01l\x01a").is_none());
    }
}
