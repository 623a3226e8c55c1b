//! Scripts that run on one server, under a [`Supervisor`]: in a trial on the leader, or as a read on any replica.
//!
//! Commands have no prices here, and their replies may depend on the server, because only the writes reach the log.

use super::caught::CommandErrors;
use super::host::{ARITY, Access, CALL, Data, NOT_ALLOWED, TOO_MUCH, UNKNOWN};
use super::reply::Collector;
use super::sources::SourceCall;
use super::{Call, answer};
use crate::access::supervisor::ScriptMemory;
use crate::{
    Args, Called, Error, FullDatabases, Halt, Outcome, Reader, Run, SLOTS, Sink, Slot, Supervisor,
    command::{Command, Flags, routed, work},
    scratch,
};
use kvorum_script::{Answer, Budget, End, Host, Level, Protocol, Reply, ReplyUse, Watchdog};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// Most bytes of the records of one trial.
const EFFECT_BYTES: u64 = 512 << 20;

const TOO_MANY_WRITES: Error = Error::new(
    "ERR The script was stopped and has changed nothing: its writes take more than 512 MiB, or more than server-memory leaves for them",
);
const NO_MEMORY_LEFT: Error = Error::new(
    "OOM The script was stopped and has changed nothing: it needs more memory than server-memory leaves",
);
const COPY_TOO_LARGE: Error = Error::new(
    "OOM The script was stopped and has changed nothing: the old versions of changed keys need more memory than server-memory leaves",
);
const NOT_ON_COPY: Error = Error::new(
    "ERR This command is not allowed from a debugged script, because it would run on the real server",
);
const FAULT: Error =
    Error::new("ERR The script was stopped and has changed nothing: it met a fault of the server");

/// Runs a script, and sends its reply. In a trial, a script that is halted is taken back to the savepoint.
pub(super) fn run(
    data: Data<'_, '_>,
    supervisor: &Rc<Supervisor>,
    call: Call<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    // The reservation for compiling would otherwise last as long as the script.
    scratch::release();
    let level = data.keyspace().rules.level;
    let (setting, free) = (data.keyspace().limits().supervised_memory, data.keyspace().scratch_bytes());
    let mut access = Access::new(data, call.permissions, call.keys);
    access.crosses_slots = out.crosses_slots();
    access.confine(out.script_slots(), call.keys);
    // The reply of a command exists beside the script's memory. Writes exist as data, records, chunks and an entry.
    let (memory, effect_bytes) = (setting.min(free / 2), EFFECT_BYTES.min(free / 4));
    let mut host = Supervised {
        access,
        supervisor,
        out,
        memory,
        effect_bytes,
        work: 0,
        errors: CommandErrors::default(),
        frozen_us: None,
        reply_use: ReplyUse::Value,
    };
    let script = || (call.script)(Budget { work: u64::MAX, memory }, &mut host).end;
    let (end, halt) = supervisor.oversee(|| catch_unwind(AssertUnwindSafe(script)));
    let is_done = halt.is_none() && matches!(end, Ok(End::Reply(_) | End::Error(_)));
    let Supervised { mut access, out, errors, .. } = host;
    if is_done && let Ok(end) = &end {
        errors.report_caught(end, out);
    }
    access.finish(is_done, out);
    if let (Data::Writes(writer), false) = (&mut access.data, is_done) {
        writer.roll_back();
        // No replica will see the state that they were read from.
        supervisor.sources.take();
    }
    if let (Data::Remote(_, remote), false) = (&mut access.data, is_done) {
        remote.stopped(halt);
    }
    match (halt, end) {
        (_, Err(_)) => Err(FAULT),
        (Some(Halt::Strayed), _) => Err(crate::cross_slot::refusals::UNDECLARED_KEY),
        (Some(Halt::Quota), _) => Err(Error::OVER_QUOTA),
        (Some(Halt::Copies), _) => Err(COPY_TOO_LARGE),
        (Some(Halt::Effects), _) => Err(TOO_MANY_WRITES),
        (Some(Halt::Memory), _) | (None, Ok(End::OutOfMemory))
            if memory < setting || supervisor.lacks_memory() =>
        {
            Err(NO_MEMORY_LEFT)
        }
        (Some(Halt::Memory), _) => answer(End::OutOfMemory, level, out),
        (Some(Halt::Killed), Ok(end @ End::Error(_))) | (None, Ok(end)) => answer(end, level, out),
        // After the other halts no client gets this reply.
        (Some(_), _) => answer(End::OutOfWork, level, out),
    }
}

/// Runs the commands of one call of a script.
struct Supervised<'d, 'k, 'o> {
    access: Access<'d, 'k>,
    supervisor: &'o Rc<Supervisor>,
    /// The sink of the client. It gets no reply before the script has ended.
    out: &'o mut dyn Sink,
    /// Most bytes of one reply, of all messages, and of the steps that take the trial back.
    memory: u64,
    effect_bytes: u64,
    /// The estimates of the commands since the last long one.
    work: usize,
    errors: CommandErrors,
    /// The result of TIME in a script across slots, whose keys do not expire while it runs.
    frozen_us: Option<u64>,
    /// That of the current call.
    reply_use: ReplyUse,
}

impl Supervised<'_, '_, '_> {
    fn run(&mut self, args: Args<'_>, reply: &mut Collector) -> Outcome {
        let on_data = self.access.lookup(args[0]).and_then(|command| command.resolve(args).ok());
        let command = on_data.or_else(|| self.out.server_command(args));
        if let Some(command) = command {
            // As in Redis, errors of the call itself come before the user's rights, and those before all others.
            if command.check_arity(args).is_ok() && !self.access.forbids(command) {
                self.out.permits(self.access.db, args, true).inspect_err(|_| self.out.rejected(command))?;
            }
            self.access.admit(command, args).inspect_err(|_| self.out.rejected(command))?;
            if let Some(owns) = self.access.context.owns
                && self.out.expects_all_shards()
                && routed::covers_all_keys(command)
                && !(0..SLOTS).filter_map(Slot::new).all(owns)
            {
                if self.access.crosses_slots && crate::cross_slot::needs_coordinator(command, args) {
                    self.supervisor.halt(self.access.cross_slot_halt());
                }
                return Err(crate::cross_slot::rejection(
                    command,
                    routed::SPANS_SHARDS,
                    self.access.crosses_slots,
                ));
            }
        }
        let (db, began) = (self.access.db, self.out.begins_call());
        let outcome = match on_data {
            Some(command) => self.run_on_data(command, args, reply),
            None => self.run_other(command, args, reply),
        };
        if let Some(command) = command {
            self.out.called(Called {
                command,
                db,
                args,
                began,
                error: outcome.as_ref().err(),
                in_script: true,
            });
        }
        outcome
    }

    fn run_on_data(&mut self, command: &Command, args: Args<'_>, reply: &mut Collector) -> Outcome {
        self.out.script_runs(command, args);
        if command.flags.has(Flags::SEARCHES) {
            reply.readable = self.out.readable(self.access.db, args);
        }
        let Access { data, context, db, may_grow, .. } = &mut self.access;
        let mut is_long = |reader: &Reader<'_>| {
            self.work = self.work.saturating_add(command.estimate_on(reader, args));
            self.work > work::SHORT && std::mem::take(&mut self.work) > 0
        };
        match (command.run, data) {
            (_, Data::Remote(_, remote)) => {
                if command.is_write() {
                    self.supervisor.record_write();
                }
                remote.call(command, args, *may_grow, self.reply_use, reply)
            }
            (Run::Read(run), Data::Reads(reader) | Data::Attempts(reader)) => {
                reader.with_db(*db, |reader| context.run(is_long(reader), || run(reader, args, reply)))
            }
            (Run::Read(run), Data::Writes(writer)) => writer.with_db(*db, |writer| {
                writer.begin_command();
                let reader = writer.reader();
                context.run(is_long(&reader), || run(&reader, args, reply))
            }),
            (Run::Write(run), Data::Writes(writer)) => writer.with_db(*db, |writer| {
                self.supervisor.record_write();
                // An error would leave its earlier writes in place. Going on would let a script that trims a little
                // before it adds, as rate limiters do, fill the server.
                let is_full = |databases: FullDatabases| databases.admit(command, *db, args).is_err();
                if !*may_grow
                    && is_full(context.full_databases)
                    && is_full(writer.keyspace().full_databases())
                {
                    self.supervisor.halt(Halt::Quota);
                    return Ok(());
                }
                writer.admit_part(command, args)?;
                writer.admit_expiry(command, args)?;
                let is_long = is_long(&writer.reader());
                let outcome = context.run(is_long, || writer.try_recorded((command, run), args, reply));
                scratch::release();
                let Some(outcome) = outcome else {
                    self.supervisor.run_out_of_memory();
                    return Ok(());
                };
                match writer.keyspace().journal.as_deref() {
                    Some(journal) if journal.recorded_bytes() > self.effect_bytes => {
                        self.supervisor.halt(Halt::Effects)
                    }
                    Some(journal) if !writer.keyspace().trial_fits() => {
                        let is_retention = journal.retained_bytes() > journal.recorded_bytes();
                        self.supervisor.halt(if is_retention { Halt::Copies } else { Halt::Effects })
                    }
                    Some(journal)
                        if journal.saved_bytes() > self.memory
                            || !self.supervisor.hold_trial(writer.keyspace()) =>
                    {
                        self.supervisor.halt(Halt::Memory)
                    }
                    _ => {}
                }
                outcome
            }),
            (Run::Write(_), _) => {
                self.supervisor.halt(Halt::Writes);
                Ok(())
            }
            _ => Err(NOT_ALLOWED),
        }
    }

    /// Returns the reply of a call that began at this change sequence, and offers it as a source.
    fn finish_call(&self, args: Args<'_>, sequence: u64, reply: Collector) -> Reply {
        let (bytes, is_resp3) = (reply.bytes(), reply.is_resp3());
        let reply = reply.finish();
        let mut sources = self.supervisor.sources.borrow_mut();
        if sources.wants(bytes)
            && let Some(command) = self.access.lookup(args[0]).and_then(|command| command.resolve(args).ok())
        {
            let has_written = self.access.data.keyspace().sequence() != sequence;
            let call = SourceCall { command, args, db: self.access.db, sequence, is_resp3, has_written };
            sources.add(&call, &reply, bytes);
        }
        reply
    }

    /// Runs a command that is not about data. `command` is its row, if the sink belongs to a server.
    fn run_other(
        &mut self,
        command: Option<&'static Command>,
        args: Args<'_>,
        reply: &mut Collector,
    ) -> Outcome {
        let name = args[0].to_ascii_lowercase();
        match (name.as_slice(), &args[1..]) {
            (b"ping", []) => reply.simple("PONG"),
            (b"ping" | b"echo", [text]) => reply.bulk(text),
            (b"ping", _) if self.access.data.is_redis_8_6() => return Err(Error::wrong_arity("ping")),
            (b"select", [index]) => {
                self.access.select(index)?;
                reply.ok();
            }
            (b"time", []) => {
                let offset_us = 1000 * self.access.data.keyspace().clock_offset().0;
                let now = || self.supervisor.surroundings.now_us().saturating_sub(offset_us);
                let now_us = self.frozen_us.unwrap_or_else(now);
                self.frozen_us = self.access.data.is_remote().then_some(now_us);
                reply.array(2);
                for number in [now_us / 1_000_000, now_us % 1_000_000] {
                    reply.bulk(itoa::Buffer::new().format(number).as_bytes());
                }
            }
            (b"publish" | b"spublish", [channel, message]) => {
                let sharded = name == b"spublish";
                if !self.access.publish(channel, message, sharded, self.memory) {
                    self.supervisor.halt(Halt::Memory);
                }
                reply.count(self.out.receivers(channel, sharded));
            }
            (b"ping" | b"echo" | b"select" | b"time" | b"publish" | b"spublish", _) => return Err(ARITY),
            _ => {
                let command = command.ok_or(UNKNOWN)?;
                let may_change_server = command.flags.has(Flags::ADMIN) || command.flags.has(Flags::WRITE);
                if may_change_server && self.supervisor.surroundings.console().is_some() {
                    return Err(NOT_ON_COPY);
                }
                // The server takes the shard's lock for INFO and similar commands.
                if self.supervisor.surroundings.holds_lock() && !command.flags.has(Flags::PUBSUB) {
                    self.supervisor.halt(self.supervisor.surroundings.lock_conflict());
                    return Ok(());
                }
                return self.out.serve(command, (self.access.db, args), reply.is_resp3(), reply);
            }
        }
        Ok(())
    }
}

impl Host for Supervised<'_, '_, '_> {
    fn call(&mut self, arguments: &[&[u8]], protocol: Protocol) -> Answer {
        let mut reply = Collector::limited(protocol, self.memory);
        reply.supervisor = Some(Rc::clone(self.supervisor));
        let sequence = self.access.data.keyspace().sequence();
        let outcome = self.run(arguments, &mut reply);
        scratch::release();
        self.supervisor.release(ScriptMemory::Reply);
        if reply.is_cut() {
            self.supervisor.halt(Halt::Memory);
        }
        match outcome {
            _ if !self.supervisor.allows(CALL) => Answer { reply: Reply::Null, work: TOO_MUCH },
            Ok(()) => Answer { reply: self.finish_call(arguments, sequence, reply), work: CALL },
            Err(error) => {
                self.errors.add(&error);
                Answer { reply: Reply::Error(error.text().to_vec()), work: CALL }
            }
        }
    }

    fn announce_call(&mut self, reply_use: ReplyUse) {
        self.reply_use = reply_use;
    }

    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool> {
        let on_data = self.access.lookup(arguments[0]).and_then(|command| command.resolve(arguments).ok());
        on_data
            .or_else(|| self.out.server_command(arguments))
            .map(|_| self.out.permits(self.access.db, arguments, false).is_ok())
    }

    fn format_number(&mut self, number: f64) -> String {
        crate::format_double(number)
    }

    fn seed(&mut self) -> u64 {
        self.access.seed
    }

    fn log(&mut self, level: Level, text: &[u8]) {
        self.access.log(level, text);
    }

    fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
        Some(Rc::clone(self.supervisor) as Rc<dyn Watchdog>)
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        self.access.context.runner
    }
}
