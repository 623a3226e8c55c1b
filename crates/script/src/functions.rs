//! Libraries of functions: FUNCTION LOAD and FCALL.
//!
//! A function sees the library's local variables as they were after the load, whatever earlier calls did. Without a watchdog, each call runs the
//! library's source again, and pays for that. With one, the objects of that run are kept until a call changes one of them.

use crate::compile::Failure;
use crate::header::{self, Flags};
use crate::host::Host;
use crate::library::chunks::Chunks;
use crate::library::json_settings::JsonSettings;
use crate::machine::meter::Fault;
use crate::machine::op::Function;
use crate::machine::{Machine, Registration};
use crate::script::{Budget, CompileError, End, Outcome, Program, end, error_message};
use crate::value::Value;
use crate::value::heap::Objects;
use crate::version::RedisVersion;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

/// The objects of a library are kept only if they take at most this much.
const KEPT_BYTES: u64 = 4 << 20;

/// What the kept objects of all libraries in the process may still take. It affects the speed of calls, and not their results.
static FREE_BYTES: AtomicU64 = AtomicU64::new(2 * KEPT_BYTES);

/// A part of [`FREE_BYTES`], until it is dropped.
struct KeptShare(u64);

impl KeptShare {
    fn take(bytes: u64) -> Option<KeptShare> {
        FREE_BYTES.try_update(Relaxed, Relaxed, |free| free.checked_sub(bytes)).ok()?;
        Some(KeptShare(bytes))
    }
}

impl Drop for KeptShare {
    fn drop(&mut self) {
        FREE_BYTES.fetch_add(self.0, Relaxed);
    }
}

/// A function of a [`Library`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FunctionInfo {
    /// Its name, which is unique in the database.
    pub name: String,
    /// Its flags.
    pub flags: Flags,
    /// Its description.
    pub description: Option<Vec<u8>>,
}

/// A compiled library. It never changes and can be called by many threads.
#[derive(Debug)]
pub struct Library {
    program: Arc<Program>,
    name: String,
    functions: Vec<FunctionInfo>,
    /// The place of each function among them.
    places: BTreeMap<String, usize>,
    /// Taken by a call, and put back after it.
    instance: Mutex<Option<Instance>>,
}

/// The result of running a library's source.
struct Loaded<'s> {
    objects: Objects<'s>,
    setup: Setup,
    _share: KeptShare,
}

/// The part of that result beside the objects.
struct Setup {
    callbacks: Vec<Value>,
    json: JsonSettings,
    json_copies: Vec<JsonSettings>,
    bytes: u64,
}

type MaybeLoaded<'s> = Option<Loaded<'s>>;

self_cell::self_cell!(
    /// Objects, with the functions that they refer to.
    struct Instance {
        owner: (Arc<Program>, Chunks),
        #[not_covariant]
        dependent: MaybeLoaded,
    }
);

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Instance")
    }
}

impl Library {
    /// Compiles a library and runs its source once, to learn which functions it has. The host only gets lines for the log.
    ///
    /// # Errors
    /// When the first line, the source or a registration is wrong, when there is no function, or when the budget is too small.
    pub fn load(
        version: RedisVersion,
        source: &[u8],
        budget: Budget,
        host: &mut dyn Host,
    ) -> Result<Library, CompileError> {
        let invalid = |prefix: &str, message: &[u8]| {
            CompileError::Invalid([b"ERR ", prefix.as_bytes(), message].concat())
        };
        let (name, body) = header::library(source, version).map_err(CompileError::Invalid)?;
        let program = match Program::compile(body, "@user_function", (version, None), budget) {
            Ok(program) => program,
            Err(Failure::Syntax(message)) => return Err(invalid("Error compiling function: ", &message)),
            Err(Failure::Stopped(_)) => return Err(CompileError::OutOfBudget),
        };
        let mut functions: Vec<FunctionInfo> = Vec::new();
        let mut error = Vec::new();
        let outcome = program.run(&name, budget, host, |machine, function| {
            let registered = register(machine, function).inspect_err(|fault| {
                if *fault == Fault::Error {
                    error = error_message(machine);
                }
            })?;
            functions = registered.into_iter().map(FunctionInfo::from).collect();
            Ok(Value::Nil)
        });
        match outcome.end {
            End::Reply(_) if functions.is_empty() => Err(invalid("No functions registered", b"")),
            End::Reply(_) => {
                let places = functions.iter().map(|function| function.name.clone()).zip(0..).collect();
                Ok(Library {
                    program: Arc::new(program),
                    name,
                    functions,
                    places,
                    instance: Mutex::default(),
                })
            }
            End::Error(_) => Err(invalid("Error registering functions: ", &error)),
            End::OutOfWork | End::OutOfMemory | End::Stopped => Err(CompileError::OutOfBudget),
        }
    }

    /// The name in the first line.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its functions, in the order in which they were registered.
    pub fn functions(&self) -> &[FunctionInfo] {
        &self.functions
    }

    /// Whether it has a function with this name.
    pub fn has(&self, function: &str) -> bool {
        self.places.contains_key(function)
    }

    /// Memory that the compiled library occupies.
    pub fn bytes(&self) -> usize {
        size_of::<Library>() + self.program.bytes() + self.functions.len() * size_of::<FunctionInfo>()
    }

    /// Calls a function with the tables of keys and arguments; `None` if the library has no such function.
    pub fn call(
        &self,
        function: &str,
        keys: &[&[u8]],
        arguments: &[&[u8]],
        budget: Budget,
        host: &mut dyn Host,
    ) -> Option<Outcome> {
        let place = *self.places.get(function)?;
        let shelf = || self.instance.lock().unwrap_or_else(PoisonError::into_inner);
        let keeps = host.watchdog().is_some();
        let kept = keeps.then(|| shelf().take()).flatten();
        let mut instance =
            kept.unwrap_or_else(|| Instance::new((Arc::clone(&self.program), Chunks::default()), |_| None));
        let (outcome, is_kept) = instance.with_dependent_mut(|(program, chunks), loaded| {
            let mut machine = program.machine(chunks, budget, host);
            let setup = match loaded.take() {
                Some(loaded) => Ok(resume(&mut machine, loaded)),
                None => {
                    let source = program.function(&machine);
                    set_up(&mut machine, source)
                }
            };
            let may_keep = keeps && machine.is_only_heap();
            let result = setup.as_ref().map_err(|fault| *fault).and_then(|setup| {
                machine.globals = machine.heap.image.functions;
                let tables = [machine.texts(keys), machine.texts(arguments)];
                machine.call_value(setup.callbacks[place], &tables)
            });
            let outcome = end(&mut machine, result, function);
            let setup = setup.ok().filter(|setup| may_keep && chunks.is_empty() && setup.bytes <= KEPT_BYTES);
            *loaded = setup.and_then(|setup| {
                Some(Loaded {
                    _share: KeptShare::take(setup.bytes)?,
                    objects: machine.heap.into_kept()?,
                    setup,
                })
            });
            (outcome, loaded.is_some())
        });
        if is_kept {
            *shelf() = Some(instance);
        }
        Some(outcome)
    }
}

/// Runs the source of a library before a call.
fn set_up<'s>(machine: &mut Machine<'s, '_>, source: &'s Function) -> Result<Setup, Fault> {
    let before = machine.heap.meter.memory_used();
    machine.is_quiet = true;
    let callbacks = register(machine, source)?.iter().map(|function| function.callback).collect();
    machine.is_quiet = false;
    machine.heap.keep();
    let bytes = machine.heap.meter.memory_used().saturating_sub(before);
    Ok(Setup { callbacks, json: machine.json.clone(), json_copies: machine.json_copies.clone(), bytes })
}

/// Puts a machine into the state after [`set_up`].
fn resume<'s>(machine: &mut Machine<'s, '_>, Loaded { objects, setup, _share }: Loaded<'s>) -> Setup {
    machine.heap.resume(objects);
    machine.heap.meter.hold(setup.bytes as usize);
    machine.json = setup.json.clone();
    machine.json_copies.clone_from(&setup.json_copies);
    setup
}

/// Runs the source of a library, and returns the functions that it registers.
fn register<'s>(machine: &mut Machine<'s, '_>, source: &'s Function) -> Result<Vec<Registration>, Fault> {
    machine.globals = machine.heap.image.loading;
    machine.registered = Some(Vec::new());
    let source = machine.load(source);
    machine.call(source, &[])?;
    Ok(machine.registered.take().unwrap_or_default())
}

impl From<Registration> for FunctionInfo {
    fn from(registration: Registration) -> FunctionInfo {
        let Registration { name, flags, description, .. } = registration;
        // The name was checked: it has only letters, digits and underscores.
        FunctionInfo { name: String::from_utf8_lossy(&name).into_owned(), flags, description }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Answer, Demand, Level, Protocol, Watchdog};
    use std::rc::Rc;

    struct Supervised;

    impl Watchdog for Supervised {
        fn demand(&self, _: u64) -> Demand {
            Demand::Continue
        }
    }

    impl Host for Supervised {
        fn call(&mut self, _: &[&[u8]], _: Protocol) -> Answer {
            unreachable!("the function calls no command")
        }

        fn may_call(&mut self, _: &[&[u8]]) -> Option<bool> {
            None
        }

        fn seed(&mut self) -> u64 {
            0
        }

        fn log(&mut self, _: Level, _: &[u8]) {}

        fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
            Some(Rc::new(Supervised))
        }
    }

    #[test]
    fn all_libraries_share_one_limit_for_kept_objects() {
        let source = b"#!lua name=l\nlocal t = {} for i = 1, 30000 do t[i] = i end \
            redis.register_function('f', function() return #t end)";
        let budget = Budget { work: 1 << 30, memory: 1 << 30 };
        let called = || {
            let library = Library::load(RedisVersion::default(), source, budget, &mut Supervised).unwrap();
            let outcome = library.call("f", &[], &[], budget, &mut Supervised).unwrap();
            assert!(matches!(outcome.end, End::Reply(_)));
            library
        };
        let is_kept = |library: &Library| library.instance.lock().unwrap().is_some();
        let libraries: Vec<Library> = (0..50).map(|_| called()).collect();
        assert!(is_kept(&libraries[0]) && !is_kept(&libraries[49]));
        drop(libraries);
        assert!(is_kept(&called()));
    }
}
