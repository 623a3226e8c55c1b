//! The debugger that `redis-cli --ldb` talks to. Its output has the format of Redis.
//!
//! The instruction loop exists twice, and only the copy for debugged scripts reports lines.

mod commands;
mod output;
mod render;

pub use render::quote;

use self::output::Output;
use super::meter::Fault;
use super::{Machine, Values};
use crate::host::{DebugConsole, Reply};
use crate::value::{StringId, Value};
use std::cell::{Cell, RefCell};

/// A logged command shows this many arguments.
const SHOWN_ARGUMENTS: usize = 10;

/// The state of a session. It is shared, because a debugger command may run Lua code that logs.
pub(crate) struct Debugger<'s> {
    console: &'s dyn DebugConsole,
    /// The name of the script's source. Code from `loadstring` has another one.
    source: StringId,
    lines: Vec<&'s [u8]>,
    current_line: Cell<usize>,
    breakpoints: RefCell<Vec<usize>>,
    /// Commands are logged, and the script stops at the next line.
    is_stepping: Cell<bool>,
    /// The script has called `redis.breakpoint`.
    wants_break: Cell<bool>,
    /// Functions of the script that `eval` calls do not stop.
    is_paused: Cell<bool>,
    output: RefCell<Output>,
}

impl<'s> Debugger<'s> {
    pub(crate) fn new(console: &'s dyn DebugConsole, source: StringId, lines: Vec<&'s [u8]>) -> Self {
        Debugger {
            console,
            source,
            lines,
            current_line: Cell::new(0),
            breakpoints: RefCell::default(),
            is_stepping: Cell::new(true),
            wants_break: Cell::new(false),
            is_paused: Cell::new(false),
            output: RefCell::default(),
        }
    }

    pub(crate) fn finish(&self) {
        self.console.finish(self.output.borrow_mut().take());
    }

    /// `redis.breakpoint`.
    pub(crate) fn request_break(&self) {
        self.wants_break.set(true);
    }

    /// `redis.debug`.
    pub(crate) fn log_values(&self, machine: &Machine, values: &[Value]) -> Result<(), Fault> {
        let mut line = format!("<debug> line {}: ", self.current_line.get()).into_bytes();
        for (index, &value) in values.iter().enumerate() {
            if index > 0 {
                line.extend(b", ");
            }
            render::value(&machine.heap, value, 0, &mut line)?;
        }
        self.log(&line);
        machine.heap.meter.pay(line.len())
    }

    /// Shows a command and its reply while the user steps.
    #[cold]
    pub(crate) fn log_call(&self, machine: &mut Machine, arguments: Values, reply: &Reply) {
        if !self.is_stepping.get() {
            return;
        }
        let mut line = b"<redis>".to_vec();
        machine.with_texts(arguments, |_, _, texts| {
            for text in texts.iter().take(SHOWN_ARGUMENTS) {
                line.push(b' ');
                line.extend(output::clip(text));
            }
        });
        // Redis counts one too few.
        if let Some(more) = arguments.count.checked_sub(SHOWN_ARGUMENTS + 1) {
            line.extend(format!(" ... ({more} more)").bytes());
        }
        self.log(line);
        if let Reply::Error(text) = reply {
            // A command that was rejected has no reply. Those errors all mention the script.
            let mentions_script =
                |text: &&[u8]| text.windows(6).any(|word| word.eq_ignore_ascii_case(b"script"));
            if let Some(rejection) = text.strip_prefix(b"ERR ").filter(mentions_script) {
                return self.log_error(&[rejection]);
            }
            self.log_error(&[b"-", text]);
        }
        let mut line = b"<reply> ".to_vec();
        render::reply(machine, reply, &mut line);
        self.output.borrow_mut().push_trimmed(line);
    }

    /// Shows an error of the `redis` library while the user steps.
    pub(crate) fn log_error(&self, parts: &[&[u8]]) {
        if self.is_stepping.get() {
            let text = parts.iter().flat_map(|part| output::clip(part));
            self.log(b"<error> ".iter().chain(text).copied().collect::<Vec<u8>>());
        }
    }

    fn log(&self, line: impl AsRef<[u8]>) {
        self.output.borrow_mut().push(line.as_ref());
    }

    fn log_source_line(&self, number: usize) {
        let arrow = if number == self.current_line.get() { "->" } else { "  " };
        let mark = if self.breakpoints.borrow().contains(&number) { '#' } else { ' ' };
        let text = self.lines.get(number.wrapping_sub(1)).copied();
        let text = output::clip(text.unwrap_or(b"<out of range source code line>"));
        self.log([format!("{arrow}{mark}{number:<3} ").as_bytes(), text].concat());
    }

    /// Why the script stops at the current line, if it does.
    fn take_stop_reason(&self) -> Option<&'static str> {
        let was_stepping = self.is_stepping.take();
        if self.wants_break.take() {
            Some("redis.breakpoint() called")
        } else if self.breakpoints.borrow().contains(&self.current_line.get()) {
            Some("break point")
        } else if was_stepping {
            Some("step over")
        } else {
            self.console.is_overdue().then_some("timeout reached, infinite loop?")
        }
    }

    /// Sends the output, and waits for a command. The watchdog can end the script meanwhile.
    fn prompt(&self, machine: &Machine) -> Result<Vec<Vec<u8>>, Fault> {
        self.console.send(self.output.borrow_mut().take());
        loop {
            machine.heap.meter.watch()?;
            if let Some(command) = self.console.receive() {
                return Ok(command);
            }
        }
    }
}

impl Machine<'_, '_> {
    /// The running function begins a line, or repeats one in a loop.
    pub(super) fn enter_line(&mut self, source: StringId, line: usize) -> Result<(), Fault> {
        let Some(debugger) =
            self.debugger.filter(|debugger| debugger.source == source && !debugger.is_paused.get())
        else {
            return Ok(());
        };
        debugger.current_line.set(line);
        let Some(reason) = debugger.take_stop_reason() else { return Ok(()) };
        debugger.log(format!("* Stopped at {line}, stop reason = {reason}"));
        debugger.log_source_line(line);
        // The results of the previous call may still lie above the registers.
        let top = self.top;
        self.free = self.free.max(top);
        debugger.is_paused.set(true);
        let outcome = debugger.run_commands(self);
        debugger.is_paused.set(false);
        self.top = top;
        outcome
    }
}
