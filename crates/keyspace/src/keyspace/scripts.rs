//! The scripts and the libraries of functions that a shard knows.
//!
//! Contract: what clients have sent with EVAL, SCRIPT LOAD and FUNCTION LOAD is part of the replicated state, so a new leader knows it, and so does
//! a server after a restart. The compiled form of a script is not: each server compiles when it needs to, and keeps the result as long as there is
//! room.
//!
//! Scripts that came with EVAL are forgotten when there are too many of them, because some programs send a new one each time. SCRIPT LOAD is a
//! promise, so its scripts stay until SCRIPT FLUSH.

use crate::{
    Error, RestoreError, read_number,
    snapshot::chunks::{Chunks, read_text},
};
use kvorum_script::{Answer, Budget, CompileError, Host, Level, Library, Protocol, Reply, Script};
use sha1::{Digest, Sha1};
use std::{
    collections::BTreeMap,
    io::BufRead,
    sync::{Arc, Mutex, PoisonError},
};

/// The SHA-1 of a script's source, which is its name.
pub(crate) type Sha = [u8; 20];

/// Most scripts that are known only because of EVAL. Persisted behaviour, as in Redis 7.4.
const MAX_EVALUATED: usize = 500;
/// Bytes of compiled scripts that are kept.
const MAX_COMPILED_BYTES: usize = 32 << 20;
/// The limits of compiling a script, and of loading a library. Whether a source is accepted must be the same on every replica.
const COMPILE: Budget = Budget { work: 100_000_000, memory: 64 << 20 };

/// Scripts and libraries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scripts {
    known: Arc<Known>,
    compiled: Arc<Mutex<Compiled>>,
}

/// The replicated part.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    scripts: BTreeMap<Sha, KnownScript>,
    /// Number of uses of scripts so far, for the order in which they are forgotten.
    uses: u64,
    /// Bytes of all sources.
    bytes: u64,
    libraries: BTreeMap<String, StoredLibrary>,
    /// The library of each function.
    functions: BTreeMap<String, Arc<Library>>,
}

/// A source that the shard knows.
#[derive(Clone, Debug)]
struct KnownScript {
    source: Arc<[u8]>,
    /// Whether it came with SCRIPT LOAD.
    is_loaded: bool,
    /// The number of its last use.
    used: u64,
}

/// A library with its source.
#[derive(Clone, Debug)]
pub(crate) struct StoredLibrary {
    pub(crate) source: Arc<[u8]>,
    pub(crate) library: Arc<Library>,
}

/// Compiled scripts.
#[derive(Debug, Default)]
struct Compiled {
    scripts: BTreeMap<Sha, (Arc<Script>, u64)>,
    uses: u64,
    bytes: usize,
}

/// The name of a script.
pub(crate) fn sha_of(source: &[u8]) -> Sha {
    Sha1::digest(source).into()
}

/// The name that a client wrote, in 40 hexadecimal digits.
pub(crate) fn parse_sha(text: &[u8]) -> Option<Sha> {
    let digits: &[u8; 40] = text.try_into().ok()?;
    let mut sha = [0; 20];
    for (byte, pair) in sha.iter_mut().zip(digits.chunks_exact(2)) {
        // The lower half of a digit is its value, and that of a letter is nine less.
        let digit = |digit: u8| digit.is_ascii_hexdigit().then_some((digit & 15) + 9 * (digit >> 6));
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(sha)
}

fn compile(source: &[u8]) -> Result<Script, Error> {
    guarded(|| Script::compile(source, COMPILE)).map_err(|error| match error {
        CompileError::Invalid(text) => Error::owned(text),
        CompileError::OutOfBudget => Error::new("ERR Error compiling script: it is too large"),
    })
}

fn load(source: &[u8]) -> Result<Library, Error> {
    guarded(|| Library::load(source, COMPILE, &mut NoCommands)).map_err(|error| match error {
        CompileError::Invalid(text) => Error::owned(text),
        CompileError::OutOfBudget => Error::new("ERR FUNCTION LOAD timeout"),
    })
}

/// A fault of the interpreter refuses the source on every replica, instead of stopping all of them.
fn guarded<T>(work: impl FnOnce() -> Result<T, CompileError>) -> Result<T, CompileError> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    result.unwrap_or(Err(CompileError::OutOfBudget))
}

impl Scripts {
    /// The compiled script with this name, if the shard knows it.
    pub(crate) fn find(&self, sha: &Sha) -> Option<Result<Arc<Script>, Error>> {
        let known = self.known.scripts.get(sha)?;
        Some(self.compiled(sha, &known.source))
    }

    /// Like [`find`](Self::find), for reads: they also find what only this server knows, because another read has sent it.
    pub(crate) fn find_for_read(&self, sha: &Sha) -> Option<Result<Arc<Script>, Error>> {
        self.find(sha).or_else(|| self.cached(sha).map(Ok))
    }

    /// Whether a read finds the script.
    pub(crate) fn contains(&self, sha: &Sha) -> bool {
        self.known.scripts.contains_key(sha) || self.cached(sha).is_some()
    }

    fn cached(&self, sha: &Sha) -> Option<Arc<Script>> {
        let mut compiled = self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        compiled.uses += 1;
        let uses = compiled.uses;
        let (script, used) = compiled.scripts.get_mut(sha)?;
        *used = uses;
        Some(Arc::clone(script))
    }

    /// The compiled form of a source.
    pub(crate) fn compiled(&self, sha: &Sha, source: &[u8]) -> Result<Arc<Script>, Error> {
        if let Some(script) = self.cached(sha) {
            return Ok(script);
        }
        let script = Arc::new(compile(source)?);
        let mut compiled = self.compiled.lock().unwrap_or_else(PoisonError::into_inner);
        compiled.add(*sha, Arc::clone(&script));
        Ok(script)
    }

    /// Whether [`add`](Self::add) would change anything.
    pub(crate) fn is_new(&self, sha: &Sha, is_loaded: bool) -> bool {
        self.known.scripts.get(sha).is_none_or(|known| is_loaded && !known.is_loaded)
    }

    /// Adds a script that has compiled. `is_loaded` says whether it came with SCRIPT LOAD.
    pub(crate) fn add(&mut self, sha: &Sha, source: &[u8], is_loaded: bool) {
        let known = Arc::make_mut(&mut self.known);
        known.uses += 1;
        let used = known.uses;
        if let Some(script) = known.scripts.get_mut(sha) {
            script.is_loaded |= is_loaded;
            script.used = used;
            return;
        }
        known.bytes += source.len() as u64;
        known.scripts.insert(*sha, KnownScript { source: source.into(), is_loaded, used });
        let evaluated = || known.scripts.iter().filter(|(_, script)| !script.is_loaded);
        if evaluated().count() > MAX_EVALUATED {
            let oldest = evaluated().min_by_key(|(_, script)| script.used).map(|(sha, _)| *sha);
            if let Some(script) = oldest.and_then(|sha| known.scripts.remove(&sha)) {
                known.bytes -= script.source.len() as u64;
            }
        }
    }

    /// Notes that a script runs.
    pub(crate) fn touch(&mut self, sha: &Sha) {
        if self.known.scripts.get(sha).is_some_and(|script| !script.is_loaded) {
            let known = Arc::make_mut(&mut self.known);
            known.uses += 1;
            if let Some(script) = known.scripts.get_mut(sha) {
                script.used = known.uses;
            }
        }
    }

    /// Forgets all scripts.
    pub(crate) fn flush(&mut self) {
        let known = Arc::make_mut(&mut self.known);
        let removed = std::mem::take(&mut known.scripts);
        known.bytes -= removed.values().map(|script| script.source.len() as u64).sum::<u64>();
        *self.compiled.lock().unwrap_or_else(PoisonError::into_inner) = Compiled::default();
    }

    /// The libraries by their names.
    pub(crate) fn libraries(&self) -> &BTreeMap<String, StoredLibrary> {
        &self.known.libraries
    }

    /// The library that has a function.
    pub(crate) fn library_of(&self, function: &[u8]) -> Option<&Arc<Library>> {
        self.known.functions.get(std::str::from_utf8(function).ok()?)
    }

    /// Compiles a library that is to be added, or to replace the one with its name. Its functions must not exist elsewhere.
    pub(crate) fn prepare(&self, source: &[u8], replaces: bool) -> Result<StoredLibrary, Error> {
        let library = load(source)?;
        let name = library.name();
        if !replaces && self.known.libraries.contains_key(name) {
            return Err(Error::owned(format!("ERR Library '{name}' already exists")));
        }
        for function in library.functions() {
            let owner = self.known.functions.get(&function.name);
            if owner.is_some_and(|owner| owner.name() != name) {
                return Err(Error::owned(format!("ERR Function {} already exists", function.name)));
            }
        }
        Ok(StoredLibrary { source: source.into(), library: Arc::new(library) })
    }

    /// Adds a [prepared](Self::prepare) library.
    pub(crate) fn add_library(&mut self, stored: StoredLibrary) {
        let library = Arc::clone(&stored.library);
        self.remove_library(library.name());
        let known = Arc::make_mut(&mut self.known);
        known.bytes += stored.source.len() as u64;
        for function in library.functions() {
            known.functions.insert(function.name.clone(), Arc::clone(&library));
        }
        known.libraries.insert(library.name().to_owned(), stored);
    }

    /// Removes a library; returns false when there is none with this name.
    pub(crate) fn remove_library(&mut self, name: &str) -> bool {
        if !self.known.libraries.contains_key(name) {
            return false;
        }
        let known = Arc::make_mut(&mut self.known);
        known.functions.retain(|_, library| library.name() != name);
        let removed = known.libraries.remove(name);
        known.bytes -= removed.map_or(0, |stored| stored.source.len() as u64);
        true
    }

    /// Removes all libraries.
    pub(crate) fn flush_libraries(&mut self) {
        let names: Vec<String> = self.known.libraries.keys().cloned().collect();
        names.iter().for_each(|name| _ = self.remove_library(name));
    }

    /// Accounted bytes.
    pub(crate) fn used_memory(&self) -> u64 {
        self.known.bytes
    }

    /// The replicated part, for a snapshot.
    pub(crate) fn known(&self) -> Arc<Known> {
        Arc::clone(&self.known)
    }

    /// Reads what [`Known::write`] wrote.
    pub(crate) fn restore<R: BufRead>(from: &mut R) -> Result<Scripts, RestoreError> {
        let mut scripts = Scripts::default();
        let known = Arc::make_mut(&mut scripts.known);
        known.uses = read_number(from)?;
        let (mut last, mut evaluated) = (None, 0);
        for _ in 0..read_number(from)? {
            let (is_loaded, used) = (read_number(from)?, read_number(from)?);
            let source = read_text(from)?;
            let sha = sha_of(&source);
            evaluated += usize::from(is_loaded == 0);
            if is_loaded > 1 || used > known.uses || last >= Some(sha) || evaluated > MAX_EVALUATED {
                return Err(RestoreError::Malformed("a script that is not in order"));
            }
            last = Some(sha);
            known.bytes += source.len() as u64;
            known.scripts.insert(sha, KnownScript { source: source.into(), is_loaded: is_loaded == 1, used });
        }
        let mut last = String::new();
        for _ in 0..read_number(from)? {
            let stored = scripts.prepare(&read_text(from)?, false);
            let stored = stored.map_err(|_| RestoreError::Malformed("a library that cannot be loaded"))?;
            if stored.library.name() <= last.as_str() {
                return Err(RestoreError::Malformed("a library that is not in order"));
            }
            stored.library.name().clone_into(&mut last);
            scripts.add_library(stored);
        }
        Ok(scripts)
    }
}

impl Known {
    /// Writes the replicated part.
    pub(crate) fn write(&self, out: &mut Chunks<'_>) {
        out.number(self.uses);
        out.number(self.scripts.len() as u64);
        for script in self.scripts.values() {
            out.number(u64::from(script.is_loaded));
            out.number(script.used);
            out.text(&script.source);
        }
        out.number(self.libraries.len() as u64);
        self.libraries.values().for_each(|stored| _ = out.text(&stored.source));
    }
}

impl Compiled {
    fn add(&mut self, sha: Sha, script: Arc<Script>) {
        self.uses += 1;
        self.bytes += script.bytes();
        if let Some((other, _)) = self.scripts.insert(sha, (script, self.uses)) {
            self.bytes -= other.bytes();
        }
        while self.bytes > MAX_COMPILED_BYTES && self.scripts.len() > 1 {
            let oldest = self.scripts.iter().min_by_key(|(_, (_, used))| *used).map(|(sha, _)| *sha);
            if let Some((script, _)) = oldest.and_then(|sha| self.scripts.remove(&sha)) {
                self.bytes -= script.bytes();
            }
        }
    }
}

/// The surroundings of a library that is loaded: it cannot call commands yet.
struct NoCommands;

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
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(number: usize) -> (Sha, Vec<u8>) {
        let source = format!("return {number}").into_bytes();
        (sha_of(&source), source)
    }

    #[test]
    fn scripts_of_eval_are_forgotten_in_the_order_of_their_last_use() {
        let mut scripts = Scripts::default();
        let (loaded, source) = script(0);
        scripts.add(&loaded, &source, true);
        for number in 1..=MAX_EVALUATED {
            let (sha, source) = script(number);
            scripts.add(&sha, &source, false);
        }
        let shas: Vec<Sha> = (1..=3).map(|number| script(number).0).collect();
        scripts.touch(&shas[0]);
        let (sha, source) = script(MAX_EVALUATED + 1);
        scripts.add(&sha, &source, false);
        let is_known = |sha: &Sha| scripts.find(sha).is_some();
        assert_eq!([is_known(&loaded), is_known(&shas[0]), is_known(&shas[1])], [true, true, false]);
        let sum: usize = scripts.known.scripts.values().map(|script| script.source.len()).sum();
        assert_eq!(scripts.used_memory(), sum as u64);
    }

    #[test]
    fn names_of_scripts_are_forty_digits() {
        let sha = sha_of(b"return 1");
        assert_eq!(parse_sha(b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"), Some(sha));
        assert_eq!(parse_sha(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB"), Some(sha));
        assert_eq!(parse_sha(b"e0e1f9fabfc9d4800c877a703b823ac0578ff8d"), None);
        assert_eq!(parse_sha(b"+0e1f9fabfc9d4800c877a703b823ac0578ff8db"), None);
    }

    #[test]
    fn compiled_scripts_are_bounded() {
        let scripts = Scripts::default();
        for number in 0..40 {
            let source = format!("return '{}'", format!("{number:02}").repeat(1 << 20)).into_bytes();
            scripts.compiled(&sha_of(&source), &source).unwrap();
        }
        let compiled = scripts.compiled.lock().unwrap();
        assert!((1..20).contains(&compiled.scripts.len()) && compiled.bytes <= MAX_COMPILED_BYTES);
    }
}
