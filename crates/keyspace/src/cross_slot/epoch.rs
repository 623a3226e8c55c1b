//! Runs the requests of an epoch in order.
//!
//! Most commands need no reply of an earlier one. Their calls are collected, also across requests, and sent in one
//! round. The other commands wait for that round, and then run alone.

use super::call::{Call, Fault, Options};
use super::caller::{Caller, Unread};
use super::mirror::KEYS_PER_ROUND;
use super::overlay::queries::CHECK_WATCH;
use super::recording::Item;
use super::strategies::{self, Plan};
use super::{Overlay, Participants, Progress, Request, Stop, Terms, check, script};
use crate::command::remote::ReplyUse;
use crate::command::transaction::{self, Part};
use crate::{ArgVec, Args, Called, Command, Error, Flags, Sink, Watched, slot_of};
use std::mem;

/// A round is sent when so many parts of transactions wait for it, even if they have no calls.
const ROUND_STEPS: usize = 4096;

/// Runs requests in order. `home` is an overlay without slots of the coordinator's shard.
pub fn run(
    requests: &mut [Request<'_>],
    home: &Overlay,
    terms: &Terms,
    participants: &mut dyn Participants,
) -> Progress {
    let mut epoch = Epoch {
        caller: Caller::new(&home.workspace.keyspace, terms, participants),
        requests,
        completed: 0,
        calls: Vec::new(),
        steps: Vec::new(),
    };
    let stop = epoch.run_all().err().map(|fault| match fault {
        Fault::Command(error) => Stop::Failed(error),
        Fault::Stop(stop) => stop,
    });
    Progress { completed: epoch.completed, stop }
}

struct Epoch<'e, 'r> {
    caller: Caller<'e>,
    requests: &'e mut [Request<'r>],
    /// The first of the `steps` belongs to the request with this index.
    completed: usize,
    /// The next round.
    calls: Vec<Call>,
    /// What is written to the sinks after that round.
    steps: Vec<Step<'r>>,
}

enum Step<'r> {
    /// A command, which has the next answers.
    Command(&'static Command, ArgVec<'r>, Plan),
    Encoded(&'r [u8]),
    Hello(&'r [u8], bool),
    Message(ArgVec<'r>, bool),
    /// The request is complete. Its sink gets back the protocol that it began with.
    End {
        was_resp3: bool,
    },
}

impl<'r> Epoch<'_, 'r> {
    fn run_all(&mut self) -> Result<(), Fault> {
        for (number, index) in (0..).zip(0..self.requests.len()) {
            if index > 0 && self.caller.participants.is_full() {
                break;
            }
            let request = &mut self.requests[index];
            self.caller.begin(number, request);
            let was_resp3 = request.out.is_resp3();
            let (command, args) = (request.command, request.args);
            if command.transaction {
                self.transaction(index)?;
            } else if let Err(error) = check(command, args) {
                request.out.error(error.text());
            } else {
                self.command(command, args.into(), was_resp3, &[])?;
            }
            // Such a request may have predicted even the answers to its planned calls.
            if self.caller.terms.is_long {
                self.flush()?;
                self.caller.settle()?;
            }
            self.steps.push(Step::End { was_resp3 });
        }
        self.flush().map(drop)
    }

    fn transaction(&mut self, index: usize) -> Result<(), Fault> {
        let request = &mut self.requests[index];
        let args = request.args;
        if let Err(error) = check_transaction(request.command, args) {
            request.out.error(error.text());
            return Ok(());
        }
        let runs = !request.has_void_watch && self.is_unchanged(args[1])?;
        let out = &mut *self.requests[index].out;
        if !runs {
            out.null_array();
            return Ok(());
        }
        let parts = &args[2..];
        out.array(parts.len());
        let mut is_resp3 = out.is_resp3();
        for (position, packed) in parts.iter().enumerate() {
            match transaction::part(packed).map_err(|_| Fault::malformed())? {
                Part::Data(command, _, args) => self.command(command, args, is_resp3, &parts[position..])?,
                Part::Encoded(reply) => self.steps.push(Step::Encoded(reply)),
                Part::Hello(reply, to_resp3) => {
                    is_resp3 = to_resp3;
                    self.steps.push(Step::Hello(reply, to_resp3));
                }
                Part::Message(args, is_sharded) => self.steps.push(Step::Message(args, is_sharded)),
            }
            if self.steps.len() >= ROUND_STEPS {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Checks the packed watched keys. The first of them share the round of the earlier requests.
    fn is_unchanged(&mut self, mut watched: &[u8]) -> Result<bool, Fault> {
        let mut is_unchanged = true;
        while !watched.is_empty() {
            let mut count = 0;
            while !watched.is_empty() && (count == 0 || !self.caller.has_full_round()) {
                let before = watched;
                let key = Watched::unpack(&mut watched).map_err(|_| Fault::malformed())?;
                is_unchanged &= key.db == 0;
                let query = [CHECK_WATCH, &before[..before.len() - watched.len()]];
                self.calls.push(self.caller.call(slot_of(&key.key), Options::UNCOUNTED, &query));
                count += 1;
            }
            let mut unread = self.flush()?;
            for _ in 0..count {
                is_unchanged &= unread.next(&self.caller.misses)?.first()? == Item::Int(1);
            }
        }
        Ok(is_unchanged)
    }

    /// `rest` are the packed parts of its transaction, from this command on.
    fn command(
        &mut self,
        command: &'static Command,
        args: ArgVec<'r>,
        is_resp3: bool,
        rest: Args<'_>,
    ) -> Result<(), Fault> {
        let options = Options::RESP3.when(is_resp3);
        let Some(plan) = strategies::plan(&mut self.caller, command, &args, options, &mut self.calls) else {
            self.flush()?;
            self.expect_keys(command, &args, rest);
            return self.run_alone(command, &args);
        };
        self.steps.push(Step::Command(command, args, plan));
        if self.caller.has_full_round() {
            self.flush()?;
        }
        Ok(())
    }

    /// If the mirror lacks a key of a command that runs alone, tells it the keys that the request declares next.
    fn expect_keys(&mut self, command: &Command, args: Args<'_>, rest: Args<'_>) {
        let Some(mirror) = &mut self.caller.mirror else { return };
        let mut lacks_key = false;
        command.for_each_key(args, &mut |key| lacks_key |= !mirror.knows(key));
        if !lacks_key {
            return;
        }
        mirror.expect(|out| {
            command.for_each_key(args, &mut |key| out.bulk(key));
            for packed in rest.iter().skip(1).take(KEYS_PER_ROUND / 2) {
                if let Ok(Part::Data(command, _, args)) = transaction::part(packed) {
                    command.for_each_key(&args, &mut |key| out.bulk(key));
                }
            }
        });
    }

    fn run_alone(&mut self, command: &'static Command, args: Args<'_>) -> Result<(), Fault> {
        let request = &mut self.requests[self.completed];
        let row = request.command;
        reply(request, command, args, |out| match command.flags.has(Flags::RUNS_SCRIPT) {
            true => {
                let supervisor = self.caller.supervisor(row);
                script::run(&mut self.caller, &supervisor, command, args, out)
            }
            false => strategies::run(&mut self.caller, command, args, Options::NONE, ReplyUse::Value, out),
        })
    }

    /// Sends the round, and writes the replies. Returns the answers that belong to no step.
    fn flush(&mut self) -> Result<Unread, Fault> {
        let mut unread = self.caller.send(mem::take(&mut self.calls))?;
        for step in self.steps.drain(..) {
            let request = &mut self.requests[self.completed];
            match step {
                Step::Command(command, args, plan) => {
                    reply(request, command, &args, |out| plan.reply(&mut unread, &self.caller.misses, out))?;
                }
                Step::Encoded(reply) => request.out.encoded(reply),
                Step::Hello(reply, is_resp3) => {
                    request.out.encoded(reply);
                    request.out.set_resp3(is_resp3);
                }
                Step::Message(args, is_sharded) => {
                    request.out.publish(args[0], args[1], is_sharded);
                    request.out.count(request.out.receivers(args[0], is_sharded));
                }
                Step::End { was_resp3 } => {
                    request.out.set_resp3(was_resp3);
                    self.caller.end(self.completed, request.out);
                    self.completed += 1;
                }
            }
        }
        Ok(unread)
    }
}

/// Returns the whole reply of a transaction that cannot run.
fn check_transaction(row: &Command, args: Args<'_>) -> Result<(), Error> {
    let mut watched = args[1];
    while !watched.is_empty() {
        Watched::unpack(&mut watched).map_err(|_| Error::SYNTAX)?;
    }
    for packed in &args[2..] {
        match transaction::part(packed).map_err(|_| Error::SYNTAX)? {
            Part::Data(command, 0, args) => {
                check(command, &args)
                    .map_err(|error| Error::owned(transaction::refused(row, error.text())))?;
            }
            Part::Data(..) => return Err(Error::SYNTAX),
            _ => {}
        }
    }
    Ok(())
}

/// Writes the reply or the error of one command, and reports a command of a transaction.
fn reply(
    request: &mut Request<'_>,
    command: &'static Command,
    args: Args<'_>,
    write: impl FnOnce(&mut dyn Sink) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let began = request.out.begins_call();
    let error = match write(request.out) {
        Ok(()) => None,
        Err(Fault::Command(error)) => Some(error),
        Err(fault) => return Err(fault),
    };
    if request.command.transaction {
        request.out.called(Called { command, db: 0, args, began, error: error.as_ref(), in_script: false });
    }
    if let Some(error) = error {
        request.out.error(error.text());
    }
    Ok(())
}
