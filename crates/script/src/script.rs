//! Scripts of EVAL and EVALSHA, and how a call begins and ends.

use crate::compile::{self, Constants, Failure};
use crate::header::{self, Flags};
use crate::host::{DebugConsole, Host, Reply};
use crate::library;
use crate::library::chunks::Chunks;
use crate::library::redis::{one_line, sha1_hex, to_reply, trim_line_end};
use crate::machine::Machine;
use crate::machine::debugger::Debugger;
use crate::machine::meter::{Fault, Meter};
use crate::machine::op::Function;
use crate::value::text::{Text, until_nul};
use crate::value::{TableId, Value, sizes};
use crate::version::RedisVersion;

const KILLED: &[u8] = b"Script killed by user with SCRIPT KILL...";

/// The limits of a call. Both are counted, not measured, so they end a script at the same place on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    /// Units of work. A simple instruction is one; 100 million take between a third of a second and some seconds.
    pub work: u64,
    /// Bytes of memory.
    pub memory: u64,
}

/// The end of a call.
#[derive(Clone, PartialEq, Debug)]
pub enum End {
    /// The script has returned a value. It may be an error reply.
    Reply(Reply),
    /// The script has failed, with this text for the client. The script's writes stay, as in Redis.
    Error(Vec<u8>),
    /// The script has used up its work. The caller undoes what it has written.
    OutOfWork,
    /// The script has used up its memory. The caller undoes what it has written.
    OutOfMemory,
    /// The host has [stopped](crate::Demand::Stop) the script.
    Stopped,
}

/// The end of a call, and what it cost.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// How it ended.
    pub end: End,
    /// The work that it has used, commands included.
    pub work: u64,
}

/// The reason why a source is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompileError {
    /// The text for the client, such as `ERR Error compiling script (new function): user_script:1: …`.
    Invalid(Vec<u8>),
    /// The budget was too small.
    OutOfBudget,
}

/// A compiled source with its constant strings. Calls share it.
#[derive(Debug)]
pub(crate) struct Program {
    function: Function,
    /// The same with native [powers](crate::machine::powers), if the compiler has computed any.
    native: Option<Function>,
    pub(crate) texts: Vec<Text>,
    version: RedisVersion,
    /// The work of compiling.
    pub(crate) work: u64,
}

impl Program {
    /// Compiles a source. `globals` are the global variables if they are known and never change.
    pub(crate) fn compile(
        source: &[u8],
        name: &str,
        (version, globals): (RedisVersion, Option<TableId>),
        budget: Budget,
    ) -> Result<Program, Failure> {
        let image = library::image(version);
        let meter = Meter::new(budget.work, budget.memory);
        let mut constants = Constants::after(image);
        let function = compile::compile(source, name.as_bytes(), image, globals, &mut constants, &meter)?;
        let native = meter.powers.were_used.get().then(|| {
            let mut meter = Meter::new(budget.work, budget.memory);
            meter.powers.are_native = true;
            // The same strings come in the same order.
            let mut again = Constants::after(image);
            compile::compile(source, name.as_bytes(), image, globals, &mut again, &meter).ok()
        });
        let native = native.flatten();
        Ok(Program { function, native, texts: constants.texts, version, work: meter.work_used() })
    }

    /// The code for this machine.
    pub(crate) fn function(&self, machine: &Machine) -> &Function {
        self.native.as_ref().filter(|_| machine.heap.meter.powers.are_native).unwrap_or(&self.function)
    }

    /// Memory that it occupies.
    pub(crate) fn bytes(&self) -> usize {
        let source = self.function.text.as_ref().map_or(0, |text| text.len());
        self.function.bytes()
            + source
            + self.texts.iter().map(|text| text.bytes().len() + sizes::TEXT).sum::<usize>()
    }

    /// Starts a call with everything new, and ends it. `run` returns the value that becomes the reply. `name` stands in texts of errors.
    pub(crate) fn run(
        &self,
        name: &str,
        budget: Budget,
        host: &mut dyn Host,
        run: impl for<'s> FnOnce(&mut Machine<'s, '_>, &'s Function) -> Result<Value, Fault>,
    ) -> Outcome {
        let chunks = Chunks::default();
        let mut machine = self.machine(&chunks, budget, host);
        let function = self.function(&machine);
        let result = run(&mut machine, function);
        end(&mut machine, result, name)
    }

    /// A machine with an empty heap.
    pub(crate) fn machine<'s, 'h>(
        &'s self,
        chunks: &'s Chunks,
        budget: Budget,
        host: &'h mut dyn Host,
    ) -> Machine<'s, 'h> {
        let meter = Meter::new(budget.work, budget.memory).watched(host.watchdog());
        Machine::new(library::image(self.version), &self.texts, chunks, meter, host)
    }
}

/// Ends a call that has returned a value or has failed.
pub(crate) fn end(machine: &mut Machine, result: Result<Value, Fault>, name: &str) -> Outcome {
    let end = match result.and_then(|value| to_reply(machine, value, 0)) {
        Ok(reply) => End::Reply(reply),
        Err(Fault::Work) => End::OutOfWork,
        Err(Fault::Memory) => End::OutOfMemory,
        Err(Fault::Stopped) => End::Stopped,
        Err(Fault::Killed) => {
            machine.error = machine.heap.text(KILLED);
            End::Error(error_text(machine, name))
        }
        Err(Fault::Error | Fault::Yield) => End::Error(error_text(machine, name)),
    };
    Outcome { end, work: machine.heap.meter.work_used() }
}

/// The text for the client: the error, the name of the script, and the place.
fn error_text(machine: &mut Machine, name: &str) -> Vec<u8> {
    let place = machine.error_place();
    let mut text = error_message(machine);
    if machine.heap.image.version.has_8_6() {
        text.truncate(until_nul(&text).len());
    }
    if let Some(place) = place {
        text.extend_from_slice(format!(" script: {name}, on ").as_bytes());
        text.extend_from_slice(&place);
        text.push(b'.');
    }
    one_line(text)
}

/// The text of the error that ended a script.
pub(crate) fn error_message(machine: &mut Machine) -> Vec<u8> {
    let mut text = Vec::new();
    let error = std::mem::take(&mut machine.error);
    if let Value::Table(table) = error {
        let message = machine.heap.get(table, Value::String(machine.heap.image.names.err));
        machine.write(message, &mut text);
        if text.is_empty() {
            text.extend_from_slice(b"ERR unknown error");
        }
        return text;
    }
    text.extend_from_slice(b"ERR ");
    if let Ok(message) = machine.describe(error) {
        machine.write(message, &mut text);
    }
    text
}

/// A compiled script. It never changes and can be called by many threads.
#[derive(Debug)]
pub struct Script {
    program: Program,
    sha: String,
    flags: Option<Flags>,
}

impl Script {
    /// Compiles a script.
    ///
    /// # Errors
    /// When the first line or the source is wrong, or when the budget is too small.
    pub fn compile(source: &[u8], budget: Budget) -> Result<Script, CompileError> {
        Script::compile_for(RedisVersion::default(), source, budget)
    }

    /// Compiles a script that sees this version.
    ///
    /// # Errors
    /// Like [`Script::compile`].
    pub fn compile_for(version: RedisVersion, source: &[u8], budget: Budget) -> Result<Script, CompileError> {
        let (flags, body) = header::script(source, version).map_err(CompileError::Invalid)?;
        let globals = Some(library::image(version).globals);
        match Program::compile(body, "@user_script", (version, globals), budget) {
            Ok(program) => Ok(Script { program, sha: sha1_hex(source), flags }),
            Err(Failure::Syntax(message)) => {
                let text = [b"ERR Error compiling script (new function): ", message.as_slice()].concat();
                Err(CompileError::Invalid(one_line(text)))
            }
            Err(Failure::Stopped(_)) => Err(CompileError::OutOfBudget),
        }
    }

    /// The [flags](Self::flags) of a source, without compiling it. `None` also if its first line is invalid.
    pub fn declared_flags(version: RedisVersion, source: &[u8]) -> Option<Flags> {
        header::script(source, version).ok()?.0
    }

    /// The version that it sees.
    pub fn version(&self) -> RedisVersion {
        self.program.version
    }

    /// The SHA-1 of the source as 40 digits.
    pub fn sha(&self) -> &str {
        &self.sha
    }

    /// The flags in the first line; `None` if the script has no such line, and may do what scripts could do before Redis 7.
    pub fn flags(&self) -> Option<Flags> {
        self.flags
    }

    /// Memory that the compiled script occupies, for a bounded cache.
    pub fn bytes(&self) -> usize {
        size_of::<Script>() + self.program.bytes()
    }

    /// The work that compiling took.
    ///
    /// A replica may have the script in its cache when another one has not. A host that limits the work of a call must therefore count this for
    /// every call, or for none.
    pub fn compile_work(&self) -> u64 {
        self.program.work
    }

    /// Runs the script. `keys` and `arguments` are its `KEYS` and `ARGV`.
    pub fn run(&self, keys: &[&[u8]], arguments: &[&[u8]], budget: Budget, host: &mut dyn Host) -> Outcome {
        self.program
            .run(&self.sha, budget, host, |machine, function| call(machine, function, keys, arguments))
    }

    /// Like [`run`](Self::run), but pauses at the first line and then obeys the console. `source` is the script's text.
    pub fn debug(
        &self,
        (source, console): (&[u8], &dyn DebugConsole),
        keys: &[&[u8]],
        arguments: &[&[u8]],
        budget: Budget,
        host: &mut dyn Host,
    ) -> Outcome {
        let chunks = Chunks::default();
        let mut machine = self.program.machine(&chunks, budget, host);
        let function = self.program.function(&machine);
        let lines = trim_line_end(source).split(|&byte| byte == b'\n');
        let bytes = source.len() + sizes::DEBUGGED_LINE * lines.clone().count();
        if let Err(fault) = machine.heap.meter.afford(bytes) {
            return end(&mut machine, Err(fault), &self.sha);
        }
        machine.heap.meter.hold(bytes);
        let debugger = Debugger::new(console, function.source, lines.collect());
        machine.debugger = Some(&debugger);
        let result = call(&mut machine, function, keys, arguments);
        let outcome = end(&mut machine, result, &self.sha);
        debugger.finish();
        outcome
    }
}

fn call<'s>(
    machine: &mut Machine<'s, '_>,
    function: &'s Function,
    keys: &[&[u8]],
    arguments: &[&[u8]],
) -> Result<Value, Fault> {
    machine.keys = machine.texts(keys);
    machine.argv = machine.texts(arguments);
    let function = machine.load(function);
    machine.call_value(function, &[])
}
