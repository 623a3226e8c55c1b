//! Runs a script or a function on the coordinator. Each of its commands becomes calls.

use super::call::{Fault, Options};
use super::caller::Caller;
use super::refusals::TOO_SLOW;
use super::{Stop, check, strategies};
use crate::command::remote::{self, Remote, ReplyUse};
use crate::keyspace::scripts::Sha;
use crate::{Args, Command, Context, Error, Flags, Halt, Outcome, Sink, Slot, SplitMix64, Supervisor};
use std::rc::Rc;

pub(super) fn run(
    caller: &mut Caller<'_>,
    supervisor: &Rc<Supervisor>,
    command: &Command,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    let context = Context { supervisor: Some(supervisor), ..Context::default() };
    let random = SplitMix64::new(caller.random.draw());
    let now_ms = caller.terms.now_ms;
    caller.scan_count = 0;
    let home = caller.home.reader(0, now_ms, now_ms).within(context).in_entry(random);
    let mut script = Script {
        caller,
        supervisor,
        may_write: command.is_write(),
        began_shrinking: None,
        fault: None,
        is_stopped: false,
    };
    let outcome = remote::run(&home, &mut script, command, args, out);
    script.fault.map_or(Ok(()), Err)?;
    match outcome {
        Err(error) if script.is_stopped => Err(Fault::fatal(error)),
        // A script may raise any error itself, even `OOM`, and keeps its writes then.
        outcome => caller.settle().and(outcome.map_err(Fault::Command)),
    }
}

struct Script<'s, 'c> {
    caller: &'s mut Caller<'c>,
    supervisor: &'s Supervisor,
    may_write: bool,
    /// Whether its first write is one that runs when memory is full.
    began_shrinking: Option<bool>,
    /// Why the request cannot go on.
    fault: Option<Fault>,
    is_stopped: bool,
}

impl Script<'_, '_> {
    /// The outcome that the script sees. Any other fault than a command's ends it, and `pcall` cannot catch that.
    fn outcome(&mut self, result: Result<(), Fault>) -> Outcome {
        match result {
            Ok(()) => Ok(()),
            Err(Fault::Command(error)) => Err(error),
            Err(fault) => {
                self.fault.get_or_insert(fault);
                self.supervisor.halt(Halt::Effects);
                Err(Error::SYNTAX)
            }
        }
    }
}

impl Remote for Script<'_, '_> {
    fn may_write(&self) -> bool {
        self.may_write
    }

    fn call(
        &mut self,
        command: &Command,
        args: Args<'_>,
        allows_oom: bool,
        reply_use: ReplyUse,
        reply: &mut dyn Sink,
    ) -> Outcome {
        check(command, args)?;
        // As in Redis, the first write decides whether a script runs when memory is full.
        let options = Options::MAY_GROW.when(allows_oom || self.began_shrinking == Some(true));
        if command.is_write() {
            self.began_shrinking.get_or_insert(!command.flags.has(Flags::DENYOOM));
        }
        let result = strategies::run(self.caller, command, args, options, reply_use, reply);
        self.outcome(result)
    }

    fn add_script(&mut self, sha: &Sha, record: Args<'_>) -> Outcome {
        if !self.caller.added_scripts.insert(*sha) {
            return Ok(());
        }
        let call = self.caller.call(Slot::FIRST, Options::NONE, record);
        let result = self.caller.exchange_all([call]).map(drop);
        self.outcome(result)
    }

    fn stopped(&mut self, halt: Option<Halt>) {
        self.is_stopped = true;
        let fault = match halt {
            Some(Halt::Time) if self.caller.terms.is_long => Some(Fault::fatal(TOO_SLOW)),
            Some(Halt::Time) => Some(Fault::Stop(Stop::Outgrown)),
            Some(halt) if halt.runs_again() => Some(Fault::Stop(Stop::Interrupted)),
            _ => None,
        };
        self.fault = self.fault.take().or(fault);
    }
}
