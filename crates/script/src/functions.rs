//! Libraries of functions: FUNCTION LOAD and FCALL.
//!
//! A call begins like the load: the library's source runs again, and registers its functions, before one of them is called. So functions
//! see the library's local variables as they were after the load, on every replica and after every restart.

use crate::compile::Failure;
use crate::header::{self, Flags};
use crate::host::Host;
use crate::machine::meter::Fault;
use crate::machine::op::Function;
use crate::machine::{Machine, Registration};
use crate::script::{Budget, CompileError, End, Outcome, Program, error_message};
use crate::value::Value;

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
    program: Program,
    name: String,
    functions: Vec<FunctionInfo>,
}

impl Library {
    /// Compiles a library and runs its source once, to learn which functions it has. The host only gets lines for the log.
    ///
    /// # Errors
    /// When the first line, the source or a registration is wrong, when there is no function, or when the budget is too small.
    pub fn load(source: &[u8], budget: Budget, host: &mut dyn Host) -> Result<Library, CompileError> {
        let invalid = |prefix: &str, message: &[u8]| {
            CompileError::Invalid([b"ERR ", prefix.as_bytes(), message].concat())
        };
        let (name, body) = header::library(source).map_err(CompileError::Invalid)?;
        let program = match Program::compile(body, "@user_function", None, budget) {
            Ok(program) => program,
            Err(Failure::Syntax(message)) => return Err(invalid("Error compiling function: ", &message)),
            Err(Failure::Stopped(_)) => return Err(CompileError::OutOfBudget),
        };
        let mut functions = Vec::new();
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
            End::Reply(_) => Ok(Library { program, name, functions }),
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
        let place = self.functions.iter().position(|known| known.name == function)?;
        Some(self.program.run(function, budget, host, |machine, source| {
            machine.is_quiet = true;
            let registered = register(machine, source)?;
            machine.is_quiet = false;
            machine.globals = machine.heap.image.functions;
            let callback = registered[place].callback;
            let keys = machine.texts(keys);
            let arguments = machine.texts(arguments);
            machine.call_value(callback, &[keys, arguments])
        }))
    }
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
