//! Runs the requests of an epoch in order.
//!
//! Most commands need no reply of an earlier one. Their calls are collected, also across requests, and sent in one
//! round. The other commands wait for that round, and then run alone.

use super::call::{Call, Fault, Options, REPLIES_TOO_LARGE, Reply};
use super::caller::{Caller, ROUND_BYTES, check_sizes, size_of_call};
use super::command::{self, Plan};
use super::queries::CHECK_WATCH;
use super::recording::Item;
use super::{Overlay, Participants, Progress, Request, check, script};
use crate::command::transaction::{self, Part};
use crate::{ArgVec, Args, Called, Command, Error, Flags, Sink, Watched, slot_of};
use std::mem;

/// Runs requests in order. `home` is an overlay without slots of the coordinator's shard, at `now_ms`.
pub fn run(
    requests: &mut [Request<'_>],
    home: &Overlay,
    (now_ms, seed): (u64, u64),
    participants: &mut dyn Participants,
) -> Progress {
    let mut epoch = Epoch {
        caller: Caller::new(&home.keyspace, (now_ms, seed), participants),
        requests,
        completed: 0,
        calls: Vec::new(),
        call_bytes: 0,
        steps: Vec::new(),
    };
    let reason = match epoch.run_all() {
        Err(Fault::Command(error) | Fault::Request(error)) => Some(error),
        // A request fails for the epoch's limit only if it has that to itself.
        Err(Fault::EpochFull) if epoch.completed == 0 => Some(REPLIES_TOO_LARGE),
        Ok(()) | Err(Fault::EpochFull | Fault::Interrupted) => None,
    };
    let completed = epoch.completed;
    let failure = reason.map(|reason| transaction::refused(requests[completed].command, reason.text()));
    Progress { completed, failure: failure.map(Error::owned) }
}

struct Epoch<'e, 'r> {
    caller: Caller<'e>,
    requests: &'e mut [Request<'r>],
    /// The first of the `steps` belongs to the request with this index.
    completed: usize,
    /// The next round.
    calls: Vec<Call>,
    call_bytes: usize,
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
                self.command(command, args.into(), was_resp3)?;
            }
            self.steps.push(Step::End { was_resp3 });
        }
        self.flush().map(drop)
    }

    fn transaction(&mut self, index: usize) -> Result<(), Fault> {
        let request = &mut self.requests[index];
        let (watched, parts) = match unpack(request.command, request.args) {
            Ok(unpacked) => unpacked,
            Err(error) => {
                request.out.error(error.text());
                return Ok(());
            }
        };
        let runs = !request.has_void_watch && (watched.is_empty() || self.is_unchanged(&watched)?);
        let out = &mut *self.requests[index].out;
        if !runs {
            out.null_array();
            return Ok(());
        }
        out.array(parts.len());
        let mut is_resp3 = out.is_resp3();
        for part in parts {
            match part {
                Part::Data(command, _, args) => self.command(command, args, is_resp3)?,
                Part::Encoded(reply) => self.steps.push(Step::Encoded(reply)),
                Part::Hello(reply, to_resp3) => {
                    is_resp3 = to_resp3;
                    self.steps.push(Step::Hello(reply, to_resp3));
                }
                Part::Message(args, is_sharded) => self.steps.push(Step::Message(args, is_sharded)),
            }
        }
        Ok(())
    }

    /// Checks the watched keys, in the same round as the earlier requests.
    fn is_unchanged(&mut self, watched: &[Watched]) -> Result<bool, Fault> {
        let mut packed = Vec::new();
        for key in watched {
            packed.clear();
            key.pack(&mut packed);
            let call = self.caller.call(slot_of(&key.key), Options::UNCOUNTED, &[CHECK_WATCH, &packed]);
            self.calls.push(call);
        }
        let mut is_unchanged = watched.iter().all(|key| key.db == 0);
        for reply in self.flush()? {
            is_unchanged &= reply.first()? == Item::Int(1);
        }
        Ok(is_unchanged)
    }

    fn command(&mut self, command: &'static Command, args: ArgVec<'r>, is_resp3: bool) -> Result<(), Fault> {
        let first = self.calls.len();
        let options = Options::RESP3.when(is_resp3);
        let plan = command::plan(&mut self.caller, command, &args, options, &mut self.calls);
        let Some(plan) = plan.filter(|_| check_sizes(&self.calls[first..]).is_ok()) else {
            self.calls.truncate(first);
            self.flush()?;
            return self.run_alone(command, &args);
        };
        self.call_bytes += self.calls[first..].iter().map(size_of_call).sum::<usize>();
        self.steps.push(Step::Command(command, args, plan));
        if self.call_bytes >= ROUND_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn run_alone(&mut self, command: &'static Command, args: Args<'_>) -> Result<(), Fault> {
        let request = &mut self.requests[self.completed];
        let row = request.command;
        reply(request, command, args, |out| match command.flags.has(Flags::RUNS_SCRIPT) {
            true => {
                let supervisor = self.caller.supervisor(row);
                script::run(&mut self.caller, &supervisor, command, args, out)
            }
            false => command::run(&mut self.caller, command, args, Options::NONE, out),
        })
    }

    /// Sends the round, and writes the replies. Returns those that belong to no step.
    fn flush(&mut self) -> Result<Vec<Reply>, Fault> {
        self.call_bytes = 0;
        let mut answers = self.caller.send(mem::take(&mut self.calls))?;
        let mut replies = Vec::new();
        for step in self.steps.drain(..) {
            let request = &mut self.requests[self.completed];
            match step {
                Step::Command(command, args, plan) => {
                    for answer in answers.by_ref().take(plan.calls()) {
                        replies.push(self.caller.accept(answer)?);
                    }
                    reply(request, command, &args, |out| plan.reply(&replies, out))?;
                    replies.clear();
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
                    self.caller.end(request.out);
                    self.completed += 1;
                }
            }
        }
        answers.map(|answer| self.caller.accept(answer)).collect()
    }
}

/// The watched keys and the parts of a transaction, or its whole reply if it cannot run.
fn unpack<'a>(row: &Command, args: Args<'a>) -> Result<(Vec<Watched>, Vec<Part<'a>>), Error> {
    let mut watched = Vec::new();
    let mut packed = args[1];
    while !packed.is_empty() {
        watched.push(Watched::unpack(&mut packed).map_err(|_| Error::SYNTAX)?);
    }
    let mut parts = Vec::with_capacity(args.len() - 2);
    for packed in &args[2..] {
        let part = transaction::part(packed).map_err(|_| Error::SYNTAX)?;
        match &part {
            Part::Data(command, 0, args) => {
                check(command, args)
                    .map_err(|error| Error::owned(transaction::refused(row, error.text())))?;
            }
            Part::Data(..) => return Err(Error::SYNTAX),
            _ => {}
        }
        parts.push(part);
    }
    Ok((watched, parts))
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
