//! The commands that a user can give while the script is paused.

use super::{Debugger, output, render};
use crate::machine::meter::Fault;
use crate::machine::{Frame, Machine};
use crate::value::Value;

const MAX_BREAKPOINTS: usize = 64;
const MIN_MAXLEN: usize = 60;
/// `list` shows this many lines on each side by default.
const LIST_CONTEXT: usize = 5;

const HELP: &str = "\
Debugger commands (the first letter is enough):
step, next             Advance by one line, following calls.
continue               Resume until a breakpoint or the end.
list [line [context]]  Display the source near a line; 0 is the current one.
whole                  Display the entire source.
print [name]           Display all locals, one of them, KEYS or ARGV.
break [line ...]       List or set breakpoints; -line deletes one, 0 deletes all.
trace                  Display the call stack.
eval code              Evaluate Lua code, which cannot see the script's locals.
redis command ...      Send a command to the session's copy of the data.
maxlen [bytes]         Display or set the length of printed values; 0 is the maximum.
abort                  Raise an error in the script.
help                   Display this text.

In a script:
redis.debug(...)       Prints its arguments here.
redis.breakpoint()     Pauses before the following line.";

impl Debugger<'_> {
    /// Runs commands until one resumes the script.
    pub(super) fn run_commands(&self, machine: &mut Machine) -> Result<(), Fault> {
        loop {
            let command = self.prompt(machine)?;
            let Some((name, arguments)) = command.split_first() else { continue };
            match (name.to_ascii_lowercase().as_slice(), arguments) {
                (b"s" | b"step" | b"n" | b"next", _) => {
                    self.is_stepping.set(true);
                    return Ok(());
                }
                (b"c" | b"continue", _) => return Ok(()),
                (b"a" | b"abort", _) => return Err(machine.fail_reply("script aborted for user request")),
                (b"h" | b"help", _) => {
                    for line in HELP.lines() {
                        self.log(line);
                    }
                }
                (b"l" | b"list", _) => {
                    let mut numbers = arguments.iter().map(|text| parse(text).unwrap_or(0));
                    let line = numbers.next().filter(|line| *line > 0).unwrap_or(self.current_line.get());
                    self.list(machine, line, numbers.next().unwrap_or(LIST_CONTEXT))?;
                }
                (b"w" | b"whole", _) => self.list(machine, 1, usize::MAX)?,
                (b"p" | b"print", [name]) => self.print(machine, name)?,
                (b"p" | b"print", _) => self.print_locals(machine)?,
                (b"b" | b"break", []) => self.list_breakpoints(),
                (b"b" | b"break", _) => {
                    for argument in arguments {
                        self.change_breakpoint(machine, argument)?;
                    }
                }
                (b"t" | b"trace", _) => self.trace(machine)?,
                (b"e" | b"eval", _) => self.eval(machine, &arguments.join(&b' '))?,
                (b"r" | b"redis", [_, ..]) => self.call(machine, arguments)?,
                (b"m" | b"maxlen", _) => self.maxlen(arguments),
                _ => self.log("<error> Unknown Redis Lua debugger command or wrong number of arguments."),
            }
            // Frees what `eval` and `redis` have left.
            machine.attend()?;
        }
    }

    fn list(&self, machine: &Machine, around: usize, context: usize) -> Result<(), Fault> {
        for line in
            around.saturating_sub(context).max(1)..=around.saturating_add(context).min(self.lines.len())
        {
            self.log_source_line(line);
            machine.heap.meter.pay(1 + self.lines[line - 1].len())?;
        }
        Ok(())
    }

    fn log_value(&self, machine: &Machine, prefix: &[u8], value: Value) -> Result<(), Fault> {
        let mut line = prefix.to_vec();
        render::value(&machine.heap, value, 0, &mut line)?;
        self.output.borrow_mut().push_trimmed(line);
        Ok(())
    }

    fn print(&self, machine: &Machine, name: &[u8]) -> Result<(), Fault> {
        let globals = [(&b"KEYS"[..], machine.keys), (&b"ARGV"[..], machine.argv)];
        let mut variables =
            machine.frames.iter().rev().flat_map(|frame| locals(machine, frame)).chain(globals);
        match variables.find(|(other, _)| *other == name) {
            Some((_, value)) => self.log_value(machine, b"<value> ", value)?,
            None => self.log("No such variable."),
        }
        Ok(())
    }

    fn print_locals(&self, machine: &Machine) -> Result<(), Fault> {
        let variables = machine.frames.last().map(|frame| locals(machine, frame)).unwrap_or_default();
        if variables.is_empty() {
            self.log("No local variables in the current context.");
        }
        for (name, value) in variables {
            self.log_value(machine, &[b"<value> ", name, b" = "].concat(), value)?;
        }
        Ok(())
    }

    fn list_breakpoints(&self) {
        let breakpoints = self.breakpoints.borrow();
        if breakpoints.is_empty() {
            return self.log("No breakpoints set. Use 'b <line>' to add one.");
        }
        self.log(format!("{} breakpoints set:", breakpoints.len()));
        for &line in breakpoints.iter() {
            self.log_source_line(line);
        }
    }

    fn change_breakpoint(&self, machine: &Machine, argument: &[u8]) -> Result<(), Fault> {
        let removed = argument.strip_prefix(b"-");
        let Some(line) = parse(removed.unwrap_or(argument)) else {
            self.log([b"Invalid argument:'", argument, b"'"].concat());
            return Ok(());
        };
        let mut breakpoints = self.breakpoints.borrow_mut();
        self.log(match breakpoints.iter().position(|other| *other == line) {
            Some(index) if removed.is_some() => {
                breakpoints.remove(index);
                "Breakpoint removed."
            }
            None if removed.is_some() => "No breakpoint in the specified line.",
            _ if line == 0 => {
                breakpoints.clear();
                "All breakpoints removed."
            }
            _ if breakpoints.len() == MAX_BREAKPOINTS => "Too many breakpoints set.",
            None if line <= self.lines.len() => {
                breakpoints.push(line);
                drop(breakpoints);
                return self.list(machine, line, 1);
            }
            _ => "Wrong line number.",
        });
        Ok(())
    }

    fn trace(&self, machine: &Machine) -> Result<(), Fault> {
        let frames = &machine.frames;
        for (index, frame) in
            frames.iter().enumerate().rev().filter(|(_, frame)| frame.function.source == self.source)
        {
            let caller = frames[..index].last().filter(|_| !frame.is_tail && !frame.is_entry);
            let name =
                caller.and_then(|caller| machine.callee_of(caller)).map(|callee| callee.name(&machine.heap));
            let word = if index + 1 == frames.len() { "In" } else { "From" };
            self.log(format!("{word} {}:", name.as_deref().unwrap_or("top level")));
            self.log_source_line(frame.function.lines[frame.pc.saturating_sub(1) as usize] as usize);
            machine.heap.meter.watch()?;
        }
        Ok(())
    }

    /// Runs an expression or, failing that, statements.
    fn eval(&self, machine: &mut Machine, code: &[u8]) -> Result<(), Fault> {
        let mut outcome = load(machine, &[b"return ", code].concat())?;
        if outcome.is_err() {
            outcome = load(machine, code)?;
        }
        if let Ok(function) = outcome {
            outcome = machine.call_protected(function, &[])?.map(|results| machine.argument(results, 0));
        }
        match outcome {
            Ok(value) => self.log_value(machine, b"<retval> ", value)?,
            Err(Value::String(id)) => self.log([b"<error> ", output::clip(machine.heap.bytes(id))].concat()),
            Err(value) => self.log_value(machine, b"<error> ", value)?,
        }
        Ok(())
    }

    fn call(&self, machine: &mut Machine, arguments: &[Vec<u8>]) -> Result<(), Fault> {
        let arguments: Vec<Value> = arguments.iter().map(|text| machine.heap.text(&**text)).collect();
        self.is_stepping.set(true);
        let outcome = machine.call_protected(builtin(machine, &["redis", "pcall"]), &arguments);
        self.is_stepping.set(false);
        outcome.map(drop)
    }

    fn maxlen(&self, arguments: &[Vec<u8>]) {
        let mut output = self.output.borrow_mut();
        if let [length] = arguments {
            output.maxlen =
                parse(length).filter(|length| *length > 0).map_or(0, |length| length.max(MIN_MAXLEN));
            output.knows_maxlen = true;
        }
        match output.maxlen {
            0 => output.push(b"<value> replies are unlimited."),
            length => output.push(format!("<value> replies are truncated at {length} bytes.").as_bytes()),
        }
    }
}

/// The variables that are in scope in a frame.
fn locals<'m>(machine: &'m Machine, frame: &Frame) -> Vec<(&'m [u8], Value)> {
    let pc = frame.pc.saturating_sub(1);
    let visible = frame.function.locals.iter().filter(|local| (local.from..local.to).contains(&pc));
    let registers = machine.stack[frame.base as usize..].iter().copied();
    visible.map(|local| machine.heap.bytes(local.name)).zip(registers).collect()
}

/// Compiles code to a function or an error message.
fn load(machine: &mut Machine, code: &[u8]) -> Result<Result<Value, Value>, Fault> {
    let arguments = [machine.heap.text(code), machine.heap.text(*b"@ldb_eval")];
    let outcome = machine.call_protected(builtin(machine, &["loadstring"]), &arguments)?;
    Ok(outcome.and_then(|results| match machine.argument(results, 0) {
        Value::Nil => Err(machine.argument(results, 1)),
        function => Ok(function),
    }))
}

/// The library function with this path.
fn builtin(machine: &Machine, path: &[&str]) -> Value {
    let image = machine.heap.image;
    path.iter().fold(Value::Table(image.globals), |parent, name| {
        match (parent, image.string(name.as_bytes())) {
            (Value::Table(table), Some(name)) => image.field(table, name),
            _ => Value::Nil,
        }
    })
}

fn parse(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
