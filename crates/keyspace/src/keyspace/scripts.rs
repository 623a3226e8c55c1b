//! The scripts and the libraries of functions that a shard knows.
//!
//! Contract: what clients have sent with EVAL, SCRIPT LOAD and FUNCTION LOAD is part of the replicated state, so a new leader knows it, and so does
//! a server after a restart. The compiled form of a script is not: each server compiles when it needs to, and keeps the result as long as there is
//! room.
//!
//! Scripts that came with EVAL are forgotten when there are too many of them, because some programs send a new one each time. SCRIPT LOAD is a
//! promise, so its scripts stay until SCRIPT FLUSH.

use crate::{
    Context, Error, Feature, FeatureLevel, RestoreError,
    access::budget::reserve,
    keyspace::{
        function_name::FunctionName,
        libraries::{self, StoredLibrary},
        script_cache::{Compiled, ScriptCache},
    },
    read_number,
    snapshot::chunks::{Chunks, read_text},
};
use kvorum_script::{Budget, CompileError, FunctionInfo, Library, RedisVersion, Script};
use sha1::{Digest, Sha1};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::BufRead,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The SHA-1 of a script's source, which is its name.
pub(crate) type Sha = [u8; 20];

/// Most scripts that are known only because of EVAL. Persisted behaviour, as in Redis 7.4.
const MAX_EVALUATED: usize = 500;
/// The limits of compiling a script, and of loading a library. Whether a source is accepted must be the same on every replica.
pub(super) const COMPILE: Budget = Budget { work: 100_000_000, memory: 64 << 20 };

/// Scripts and libraries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scripts {
    known: Arc<Known>,
    compiled: Arc<Mutex<ScriptCache>>,
    /// The feature level of the shard.
    pub(crate) level: u16,
    /// During a trial: the scripts and libraries that were replaced.
    undo: Option<Vec<Replaced>>,
}

#[derive(Clone, Debug)]
enum Replaced {
    Script(Sha, Option<KnownScript>),
    Library(String, Option<Arc<StoredLibrary>>),
}

/// A state of the scripts that a trial can return to.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Mark {
    steps: usize,
    uses: u64,
}

/// The replicated part.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    scripts: BTreeMap<Sha, KnownScript>,
    /// Those that came only with EVAL, by their last use in the log.
    evaluated: BTreeSet<(u64, Sha)>,
    /// Number of uses of scripts so far, for the order in which they are forgotten.
    uses: u64,
    /// Bytes of all sources.
    bytes: u64,
    libraries: BTreeMap<String, Arc<StoredLibrary>>,
    /// The library of each function, and its place there.
    functions: BTreeMap<FunctionName, (Arc<StoredLibrary>, usize)>,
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

/// The name of a script.
pub(crate) fn sha_of(source: &[u8]) -> Sha {
    Sha1::digest(source).into()
}

/// The name that a client wrote, in 40 hexadecimal digits.
pub(crate) fn parse_sha(text: &[u8]) -> Option<Sha> {
    hex::FromHex::from_hex(text).ok()
}

/// The most memory that compiling a source takes.
pub(super) fn compile_bytes(source: &[u8]) -> usize {
    const PER_SOURCE_BYTE: usize = 32;
    (PER_SOURCE_BYTE * source.len()).min(2 * COMPILE.memory as usize)
}

/// Compiles a script without caching it.
pub(crate) fn compile(version: RedisVersion, source: &[u8]) -> Result<Script, Error> {
    reserve(compile_bytes(source))?;
    guarded(|| Script::compile_for(version, source, COMPILE)).map_err(|error| match error {
        CompileError::Invalid(text) => Error::owned(text),
        CompileError::OutOfBudget => Error::new("ERR Error compiling script: it is too large"),
    })
}

/// A fault of the interpreter refuses the source on every replica, instead of stopping all of them.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, CompileError>) -> Result<T, CompileError> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    result.unwrap_or(Err(CompileError::OutOfBudget))
}

impl Scripts {
    /// The version of Redis that scripts see. Those in logs of level 1 must see what they saw when they were written.
    pub(crate) fn version(&self) -> RedisVersion {
        if self.level.supports(Feature::CurrentInterpreter) { RedisVersion::V8_6 } else { RedisVersion::V7_0 }
    }

    /// The compiled script with this name, if the shard knows it.
    pub(crate) fn find(&self, sha: &Sha) -> Option<Result<Arc<Script>, Error>> {
        let known = self.known.scripts.get(sha)?;
        Some(self.compiled(sha, &known.source))
    }

    /// Like [`find`](Self::find), outside of the log: also finds what only this server knows, because a read has sent it.
    pub(crate) fn find_here(&self, sha: &Sha) -> Option<Result<Arc<Script>, Error>> {
        self.find(sha).or_else(|| self.cached(sha).map(Ok))
    }

    /// Whether a read finds the script.
    pub(crate) fn contains(&self, sha: &Sha) -> bool {
        self.known.scripts.contains_key(sha) || self.cached(sha).is_some()
    }

    fn cache(&self) -> MutexGuard<'_, ScriptCache> {
        self.compiled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cached(&self, sha: &Sha) -> Option<Arc<Script>> {
        match self.cache().get(sha)? {
            Compiled::Script(script, _) | Compiled::Copy(script, _) if script.version() == self.version() => {
                Some(Arc::clone(script))
            }
            _ => None,
        }
    }

    /// The compiled form of a source.
    pub(crate) fn compiled(&self, sha: &Sha, source: &[u8]) -> Result<Arc<Script>, Error> {
        if let Some(script) = self.cached(sha) {
            return Ok(script);
        }
        let script = Arc::new(compile(self.version(), source)?);
        let source = self.source(sha).unwrap_or_else(|| source.into());
        self.cache().add(*sha, Compiled::Script(Arc::clone(&script), source));
        Ok(script)
    }

    /// The compiled form of a library. Its source may run for a second, so other tasks run meanwhile.
    pub(crate) fn compiled_library(
        &self,
        stored: &StoredLibrary,
        context: Context<'_>,
    ) -> Result<Arc<Library>, Error> {
        if let Some(Compiled::Library(library, version)) = self.cache().get(&stored.sha)
            && *version == self.version()
        {
            return Ok(Arc::clone(library));
        }
        let library = Arc::new(context.run(true, || libraries::compile(self.version(), &stored.source))?);
        self.cache().add(stored.sha, Compiled::Library(Arc::clone(&library), self.version()));
        Ok(library)
    }

    /// The source of a script that a client has sent to this shard.
    pub(crate) fn source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        let known = self.known.scripts.get(sha).map(|known| Arc::clone(&known.source));
        known.or_else(|| self.cache().source(sha))
    }

    /// The source of a script that only this server has cached.
    pub(crate) fn local_source(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        if self.known.scripts.contains_key(sha) { None } else { self.cache().any_source(sha) }
    }

    /// Caches another shard's script on this server, unless the copies were dropped after `missed_at`.
    pub(crate) fn add_copy(&self, sha: &Sha, source: &[u8], missed_at: u64) -> Result<(), Error> {
        let script = Arc::new(compile(self.version(), source)?);
        self.cache().add_copy(*sha, script, source, missed_at);
        Ok(())
    }

    /// Forgets the copies of other shards' scripts, at this change sequence.
    pub(crate) fn drop_copies(&self, sequence: u64) {
        self.cache().drop_copies(sequence);
    }

    /// Whether [`add`](Self::add) would change anything.
    pub(crate) fn is_new(&self, sha: &Sha, is_loaded: bool) -> bool {
        self.known.scripts.get(sha).is_none_or(|known| is_loaded && !known.is_loaded)
    }

    /// The script to forget before another one of EVAL is added: the one that this server has not run for the longest time.
    pub(crate) fn least_used(&self) -> Option<Sha> {
        let evaluated = Some(&self.known.evaluated).filter(|evaluated| evaluated.len() >= MAX_EVALUATED)?;
        let cache = self.cache();
        evaluated.iter().map(|(_, sha)| *sha).min_by_key(|sha| cache.last_use(sha))
    }

    /// Adds a script that has compiled. `is_loaded` says whether it came with SCRIPT LOAD.
    pub(crate) fn add(&mut self, sha: &Sha, source: &[u8], is_loaded: bool) {
        let known = Arc::make_mut(&mut self.known);
        known.uses += 1;
        let script = match known.scripts.get(sha) {
            Some(old) => {
                KnownScript { is_loaded: is_loaded || old.is_loaded, used: known.uses, ..old.clone() }
            }
            None => KnownScript { source: source.into(), is_loaded, used: known.uses },
        };
        self.put_script(*sha, Some(script));
        if let Some(&(_, oldest)) =
            self.known.evaluated.first().filter(|_| self.known.evaluated.len() > MAX_EVALUATED)
        {
            self.forget(oldest);
        }
    }

    /// Forgets a script.
    pub(crate) fn forget(&mut self, sha: Sha) {
        self.put_script(sha, None);
    }

    /// Notes that a script of a log of level 1 runs.
    pub(crate) fn touch(&mut self, sha: &Sha) {
        if self.known.scripts.get(sha).is_some_and(|script| !script.is_loaded) {
            self.add(sha, &[], false);
        }
    }

    /// Forgets all scripts.
    pub(crate) fn flush(&mut self) {
        let shas: Vec<Sha> = self.known.scripts.keys().copied().collect();
        shas.into_iter().for_each(|sha| self.forget(sha));
        self.cache().drop_scripts();
    }

    /// The libraries by their names.
    pub(crate) fn libraries(&self) -> &BTreeMap<String, Arc<StoredLibrary>> {
        &self.known.libraries
    }

    /// A function, and the library that has it. From level 2 on, the case of its name matters only among functions that differ in nothing else.
    pub(crate) fn function(&self, name: &[u8]) -> Option<(&Arc<StoredLibrary>, &FunctionInfo)> {
        let (name, functions) = (std::str::from_utf8(name).ok()?, &self.known.functions);
        let in_any_case = || {
            functions
                .range(FunctionName::spellings(name))
                .next()
                .filter(|_| self.level.supports(Feature::CaseInsensitiveFunctions))
        };
        let (library, place) =
            functions.get(&FunctionName(name.to_owned())).or_else(|| Some(in_any_case()?.1))?;
        Some((library, &library.functions[*place]))
    }

    /// Checks that no other library has a function whose name differs only in case from one of this library.
    pub(crate) fn admit_names(&self, library: &StoredLibrary) -> Result<(), Error> {
        let is_taken = |function: &&FunctionInfo| {
            let mut spellings = self.known.functions.range(FunctionName::spellings(&function.name));
            spellings.any(|(_, (owner, _))| owner.name != library.name)
        };
        match library.functions.iter().find(is_taken) {
            Some(function) => Err(Error::owned(format!("ERR Function {} already exists", function.name))),
            None => Ok(()),
        }
    }

    /// Checks that a library may be added, or may replace the one with its name. Its functions must not exist elsewhere.
    pub(crate) fn admit_library(&self, library: &StoredLibrary, replaces: bool) -> Result<(), Error> {
        let name = &library.name;
        if !replaces && self.known.libraries.contains_key(name) {
            return Err(Error::owned(format!("ERR Library '{name}' already exists")));
        }
        for function in &library.functions {
            if self
                .known
                .functions
                .get(&FunctionName(function.name.clone()))
                .is_some_and(|(owner, _)| owner.name != *name)
            {
                return Err(Error::owned(format!("ERR Function {} already exists", function.name)));
            }
        }
        Ok(())
    }

    /// Adds an [admitted](Self::admit_library) library.
    pub(crate) fn add_library(&mut self, library: Arc<StoredLibrary>) {
        self.put_library(library.name.clone(), Some(library));
    }

    /// Removes a library.
    pub(crate) fn remove_library(&mut self, name: &str) {
        self.put_library(name.to_owned(), None);
    }

    /// Removes all libraries.
    pub(crate) fn flush_libraries(&mut self) {
        let names: Vec<String> = self.known.libraries.keys().cloned().collect();
        names.into_iter().for_each(|name| self.put_library(name, None));
    }

    fn put_script(&mut self, sha: Sha, script: Option<KnownScript>) {
        let before = Arc::make_mut(&mut self.known).put_script(sha, script);
        if let Some(undo) = &mut self.undo {
            undo.push(Replaced::Script(sha, before));
        }
    }

    fn put_library(&mut self, name: String, library: Option<Arc<StoredLibrary>>) {
        let before = Arc::make_mut(&mut self.known).put_library(&name, library);
        if let Some(undo) = &mut self.undo {
            undo.push(Replaced::Library(name, before));
        }
    }

    pub(crate) fn begin_trial(&mut self) {
        self.undo = Some(Vec::new());
    }

    pub(crate) fn end_trial(&mut self) {
        self.undo = None;
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { steps: self.undo.as_ref().map_or(0, Vec::len), uses: self.known.uses }
    }

    /// Takes back the changes of a trial since a mark.
    pub(crate) fn return_to(&mut self, mark: Mark) {
        for replaced in self.undo.iter_mut().flat_map(|undo| undo.drain(mark.steps..).rev()) {
            let known = Arc::make_mut(&mut self.known);
            known.uses = mark.uses;
            match replaced {
                Replaced::Script(sha, script) => _ = known.put_script(sha, script),
                Replaced::Library(name, library) => _ = known.put_library(&name, library),
            }
        }
    }

    /// Adds the libraries of another shard, and its scripts that came with SCRIPT LOAD.
    pub(crate) fn absorb(&mut self, other: &Scripts) -> Result<(), Error> {
        for (name, library) in other.libraries() {
            if self.libraries().get(name).is_none_or(|own| own.source != library.source) {
                self.admit_library(library, false)?;
                self.put_library(name.clone(), Some(Arc::clone(library)));
            }
        }
        self.absorb_loaded(other);
        Ok(())
    }

    /// Adds the scripts of another shard that came with SCRIPT LOAD.
    pub(crate) fn absorb_loaded(&mut self, other: &Scripts) {
        for (sha, script) in other.known.scripts.iter().filter(|(_, script)| script.is_loaded) {
            self.put_script(*sha, Some(KnownScript { used: 0, ..script.clone() }));
        }
    }

    /// Adds the scripts of another shard that came only with EVAL. Beyond the limit, which a snapshot must keep, both shards lose their
    /// oldest ones. Their use counters are unrelated, so a script's age is its position in its own shard.
    pub(crate) fn absorb_evaluated(&mut self, other: &Scripts) {
        let mut merged = Vec::new();
        for known in [&self.known, &other.known] {
            for (age, (_, sha)) in known.evaluated.iter().rev().enumerate() {
                merged.push((age, *sha, Arc::clone(&known.scripts[sha].source)));
            }
        }
        merged.sort_by_key(|(age, sha, _)| (*age, *sha));
        for (_, sha, source) in merged.iter().rev() {
            self.add(sha, source, false);
        }
    }

    /// The numbers of scripts, libraries and functions.
    pub(crate) fn counts(&self) -> [usize; 3] {
        [self.known.scripts.len(), self.known.libraries.len(), self.known.functions.len()]
    }

    /// Accounted bytes.
    pub(crate) fn used_memory(&self) -> u64 {
        self.known.bytes
    }

    /// About the allocated bytes beside the sources.
    pub(crate) fn overhead(&self) -> u64 {
        const ITEM_BYTES: u64 = 160;
        self.counts().iter().sum::<usize>() as u64 * ITEM_BYTES
    }

    /// The replicated part, for a snapshot.
    pub(crate) fn known(&self) -> Arc<Known> {
        Arc::clone(&self.known)
    }

    /// Reads what [`Known::write`] wrote.
    pub(crate) fn restore<R: BufRead>(level: u16, from: &mut R) -> Result<Scripts, RestoreError> {
        let mut scripts = Scripts { level, ..Scripts::default() };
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
            known.put_script(
                sha,
                Some(KnownScript { source: source.into(), is_loaded: is_loaded == 1, used }),
            );
        }
        let mut last = String::new();
        for _ in 0..read_number(from)? {
            let source = read_text(from)?;
            let library = if level.supports(Feature::ScriptEffects) {
                StoredLibrary::described(&source, &read_text(from)?)
            } else {
                StoredLibrary::load(scripts.version(), &source).ok()
            };
            let library = library.filter(|library| scripts.admit_library(library, false).is_ok());
            let library = library.ok_or(RestoreError::Malformed("a library that cannot be loaded"))?;
            if library.name <= last {
                return Err(RestoreError::Malformed("a library that is not in order"));
            }
            last.clone_from(&library.name);
            scripts.add_library(Arc::new(library));
        }
        Ok(scripts)
    }
}

impl Known {
    /// Stores or removes a script, and returns the one before.
    fn put_script(&mut self, sha: Sha, script: Option<KnownScript>) -> Option<KnownScript> {
        let before = self.scripts.remove(&sha);
        if let Some(before) = &before {
            self.bytes -= before.source.len() as u64;
            self.evaluated.remove(&(before.used, sha));
        }
        if let Some(script) = script {
            self.bytes += script.source.len() as u64;
            self.evaluated.extend((!script.is_loaded).then_some((script.used, sha)));
            self.scripts.insert(sha, script);
        }
        before
    }

    /// Stores or removes a library, and returns the one before.
    fn put_library(&mut self, name: &str, library: Option<Arc<StoredLibrary>>) -> Option<Arc<StoredLibrary>> {
        let before = self.libraries.remove(name);
        if let Some(before) = &before {
            self.bytes -= before.source.len() as u64;
            for function in &before.functions {
                self.functions.remove(&FunctionName(function.name.clone()));
            }
        }
        if let Some(library) = library {
            self.bytes += library.source.len() as u64;
            for (place, function) in library.functions.iter().enumerate() {
                self.functions.insert(FunctionName(function.name.clone()), (Arc::clone(&library), place));
            }
            self.libraries.insert(name.to_owned(), library);
        }
        before
    }

    /// Writes the replicated part.
    pub(crate) fn write(&self, level: u16, out: &mut Chunks<'_>) {
        out.number(self.uses);
        out.number(self.scripts.len() as u64);
        for script in self.scripts.values() {
            out.number(u64::from(script.is_loaded));
            out.number(script.used);
            out.text(&script.source);
        }
        out.number(self.libraries.len() as u64);
        for library in self.libraries.values() {
            out.text(&library.source);
            if level.supports(Feature::ScriptEffects) {
                out.text(&library.description());
            }
        }
    }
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
        let mut shas = Vec::new();
        for number in 0..40 {
            let source = format!("return '{}'", format!("{number:02}").repeat(1 << 20)).into_bytes();
            scripts.compiled(&sha_of(&source), &source).unwrap();
            shas.push(sha_of(&source));
        }
        // A script takes 4 MiB with its source.
        assert!((1..=8).contains(&shas.iter().filter(|sha| scripts.contains(sha)).count()));
    }
}
