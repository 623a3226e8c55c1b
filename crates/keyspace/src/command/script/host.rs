//! The data of one call of a script, and the checks of the commands that it calls.

use super::remote::Remote;
use crate::{
    Args, Context, DATABASES, Error, Feature, FeatureLevel, Halt, Keyspace, Outcome, Reader, ScriptSlots,
    Sink, Slot, Writer,
    command::{self, Command, Flags},
    other_database,
};
use kvorum_script::{Flags as Permissions, Level};

/// The data that a script may use.
pub(in crate::command) enum Data<'d, 'k> {
    Reads(&'d Reader<'k>),
    /// The script may write, but runs as a read until it does.
    Attempts(&'d Reader<'k>),
    Writes(&'d mut Writer<'k>),
    /// The keys are on any shards. The reader has none, but has the scripts and the settings.
    Remote(&'d Reader<'k>, &'d mut dyn Remote),
}

impl<'k> Data<'_, 'k> {
    pub(in crate::command) fn keyspace(&self) -> &Keyspace {
        match self {
            Data::Reads(reader) | Data::Attempts(reader) | Data::Remote(reader, _) => reader.keyspace(),
            Data::Writes(writer) => writer.keyspace(),
        }
    }

    /// Whether the script came with one of the `_RO` commands.
    pub(in crate::command) fn is_read_only(&self) -> bool {
        match self {
            Data::Reads(_) => true,
            Data::Attempts(_) | Data::Writes(_) => false,
            Data::Remote(_, remote) => !remote.may_write(),
        }
    }

    pub(in crate::command) fn is_remote(&self) -> bool {
        matches!(self, Data::Remote(..))
    }

    /// Whether scripts behave as in Redis 8.6.
    pub(in crate::command) fn is_redis_8_6(&self) -> bool {
        self.keyspace().rules.level.supports(Feature::Redis86)
    }

    pub(in crate::command) fn context(&self) -> Context<'k> {
        match self {
            Data::Reads(reader) | Data::Attempts(reader) | Data::Remote(reader, _) => reader.context(),
            Data::Writes(writer) => writer.context(),
        }
    }
}

/// The state of one call of a script, beside the interpreter's.
pub(in crate::command) struct Access<'d, 'k> {
    pub(in crate::command) data: Data<'d, 'k>,
    pub(in crate::command) context: Context<'k>,
    /// The database that the script has selected.
    pub(in crate::command) db: u16,
    may_write: bool,
    /// Whether the memory limit does not concern the script.
    pub(in crate::command) may_grow: bool,
    has_written: bool,
    /// See [`Sink::crosses_slots`].
    pub(in crate::command) crosses_slots: bool,
    pub(in crate::command) script_slots: ScriptSlots,
    /// The slots of its declared keys, if it must stay in them.
    declared_slots: Vec<Slot>,
    /// The slot that all keys must have, once it is known; `None` inside when any slot of the shard will do.
    slot: Option<Option<Slot>>,
    pub(in crate::command) seed: u64,
    /// Lines for the server's log.
    lines: Vec<(Level, Vec<u8>)>,
    /// Messages that the script publishes: channel, message, whether the channel belongs to a shard, and the place among the changes.
    messages: Vec<(Vec<u8>, Vec<u8>, bool, usize)>,
    message_bytes: u64,
}

/// Work of a call, beside what the command does.
pub(in crate::command) const CALL: u64 = 100;
/// Work that ends a script with a budget, and makes any other ask its watchdog.
pub(in crate::command) const TOO_MUCH: u64 = 1 << 60;
/// Bytes that a message takes beside its text.
const MESSAGE: usize = 64;
/// Most lines for the log, and most bytes of each.
const LINES: usize = 100;
const LINE_BYTES: usize = 1024;

pub(in crate::command) const UNKNOWN: Error = Error::new("ERR Unknown Redis command called from script");
pub(in crate::command) const ARITY: Error =
    Error::new("ERR Wrong number of args calling Redis command from script");
pub(in crate::command) const NOT_ALLOWED: Error =
    Error::new("ERR This Redis command is not allowed from script");
const READ_ONLY: Error = Error::new("ERR Write commands are not allowed from read-only scripts.");
const FOREIGN_KEY: Error = Error::new("ERR Script attempted to access a non local key in a cluster node");
const OTHER_SLOT: Error = Error::new("ERR Script attempted to access keys that do not hash to the same slot");

/// Bytes that a message takes.
pub(in crate::command) fn message_bytes(channel: &[u8], message: &[u8]) -> u64 {
    (channel.len() + message.len() + MESSAGE) as u64
}

impl<'d, 'k> Access<'d, 'k> {
    /// `permissions` are the flags in the first line of the script, if it has one.
    pub(in crate::command) fn new(
        data: Data<'d, 'k>,
        permissions: Option<Permissions>,
        keys: &[&[u8]],
    ) -> Access<'d, 'k> {
        let (db, seed) = match &data {
            Data::Reads(reader) | Data::Attempts(reader) | Data::Remote(reader, _) => {
                (reader.db(), reader.draw())
            }
            Data::Writes(writer) => (writer.db(), writer.seed()),
        };
        let flags = permissions.unwrap_or_default();
        let any_slot = permissions.is_none() || flags.allow_cross_slot_keys;
        Access {
            may_write: !data.is_read_only() && !flags.no_writes,
            may_grow: flags.allow_oom,
            slot: if any_slot { Some(None) } else { keys.first().map(|key| Some(crate::slot_of(key))) },
            context: data.context(),
            data,
            db,
            has_written: false,
            crosses_slots: false,
            script_slots: ScriptSlots::Any,
            declared_slots: Vec::new(),
            seed,
            lines: Vec::new(),
            messages: Vec::new(),
            message_bytes: 0,
        }
    }

    /// The top-level command on data with this name, if the shard knows it.
    pub(in crate::command) fn lookup(&self, name: &[u8]) -> Option<&'static Command> {
        command::lookup_at(self.data.keyspace().rules.level, name)
    }

    /// Whether no script may call the command.
    pub(in crate::command) fn forbids(&self, command: &Command) -> bool {
        command.flags.has(Flags::NOSCRIPT)
            || command.flags.has(Flags::WAS_NOSCRIPT) && !self.data.is_redis_8_6()
    }

    /// Checks that the script may call a command with these arguments.
    pub(in crate::command) fn admit(&mut self, command: &Command, args: Args<'_>) -> Outcome {
        command.check_arity(args).map_err(|_| ARITY)?;
        if self.forbids(command) {
            return Err(NOT_ALLOWED);
        }
        if command.is_write() && !self.may_write {
            return Err(READ_ONLY);
        }
        if command.flags.has(Flags::PUBLISHES) && !self.may_write && self.data.is_redis_8_6() {
            return Err(READ_ONLY);
        }
        let grows = command.flags.has(Flags::DENYOOM) && !self.may_grow && !self.has_written;
        if self.context.out_of_memory && grows {
            return Err(Error::OVER_MAX_MEMORY);
        }
        if !self.may_grow && !self.has_written {
            self.context.full_databases.admit(command, self.db, args)?;
        }
        self.check_slots(command, args)?;
        // Such a command may use keys of other slots, so the target of a move cannot repeat it. Logs of level 1 have scripts that ran it.
        if self.context.owns.is_some() && self.data.keyspace().rules.level.supports(Feature::SlotMigration) {
            // The caller may be a client of a data port, which sees one database.
            command.refusal_in_cluster(args, 0, 1).map_or(Ok(()), Err)?;
        }
        if self.context.is_pinned {
            command.refusal_in_cluster(args, self.db, DATABASES).map_or(Ok(()), Err)?;
            if command.flushes_all_databases() {
                return Err(other_database("FLUSHALL in a script"));
            }
        }
        self.has_written |= command.is_write();
        Ok(())
    }

    pub(in crate::command) fn select(&mut self, index: &[u8]) -> Outcome {
        let databases = self.data.keyspace().databases();
        let index = command::integer(index)?;
        if i32::try_from(index).is_err() && self.data.is_redis_8_6() {
            return Err(Error::new(
                "ERR value is out of range, value must between -2147483648 and 2147483647",
            ));
        }
        if (self.context.owns.is_some() || self.data.is_remote()) && index != 0 {
            return Err(Error::new("ERR SELECT is not allowed in cluster mode"));
        }
        let index = u16::try_from(index).ok().filter(|index| *index < databases);
        let index = index.ok_or(Error::DB_OUT_OF_RANGE)?;
        if self.context.is_pinned && index != self.db {
            return Err(other_database("SELECT of another database in a script"));
        }
        self.db = index;
        Ok(())
    }

    /// Keeps the script in the slots of these keys, unless it may use any.
    pub(in crate::command) fn confine(&mut self, script_slots: ScriptSlots, keys: &[&[u8]]) {
        self.script_slots = script_slots;
        if script_slots != ScriptSlots::Any {
            self.declared_slots = keys.iter().map(|key| crate::slot_of(key)).collect();
            self.declared_slots.sort_unstable();
        }
    }

    /// What ends the script when it needs slots that it cannot use here.
    pub(in crate::command) fn cross_slot_halt(&self) -> Halt {
        if self.script_slots == ScriptSlots::DeclaredOrFail { Halt::Strayed } else { Halt::CrossSlot }
    }

    /// In cluster mode, the keys of a command must belong to this shard, and to the slot of the script if it has only one.
    fn check_slots(&mut self, command: &Command, args: Args<'_>) -> Result<(), Error> {
        let Some(owns) = self.context.owns else { return Ok(()) };
        let mut first = None;
        let mut spans_slots = false;
        command.for_each_key(args, &mut |key| {
            let slot = crate::slot_of(key);
            spans_slots |= *first.get_or_insert(slot) != slot;
        });
        if let Some(supervisor) = self.context.supervisor {
            let keyspace = self.data.keyspace();
            let is_locked = |slot| keyspace.is_locked(self.db, slot);
            let sorts_by_pattern =
                || command.flags.has(Flags::SORTS) && crate::cross_slot::needs_coordinator(command, args);
            let is_undeclared = |slot| self.declared_slots.binary_search(&slot).is_err();
            let strays = || {
                self.script_slots != ScriptSlots::Any
                    && (command.is_read() || command.is_write())
                    && command.meets_lock(self.db, args, &is_undeclared)
            };
            if self.crosses_slots
                && (spans_slots || first.is_some_and(|slot| !owns(slot)) || sorts_by_pattern() || strays())
            {
                supervisor.halt(self.cross_slot_halt());
                return Err(FOREIGN_KEY);
            }
            if keyspace.has_lock()
                && !supervisor.surroundings.is_stale()
                && (command.is_read() || command.is_write())
                && command.meets_lock(self.db, args, &is_locked)
            {
                supervisor.halt(Halt::SlotLocked);
                return Err(FOREIGN_KEY);
            }
        }
        if spans_slots && self.data.is_redis_8_6() {
            return Err(Error::owned(format!(
                "ERR Command '{}' in script attempted to access keys that don't hash to the same slot",
                command.name
            )));
        }
        if spans_slots || first.is_some_and(|slot| !owns(slot)) {
            return Err(FOREIGN_KEY);
        }
        match (first, self.slot) {
            (Some(slot), Some(Some(other))) if slot != other && !self.crosses_slots => Err(OTHER_SLOT),
            (Some(slot), None) => {
                self.slot = Some(Some(slot));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Keeps a message, unless all of them would take more than `most_bytes`.
    pub(in crate::command) fn publish(
        &mut self,
        channel: &[u8],
        message: &[u8],
        sharded: bool,
        most_bytes: u64,
    ) -> bool {
        self.message_bytes += message_bytes(channel, message);
        let fits = self.message_bytes <= most_bytes;
        if fits {
            self.messages.push((
                channel.to_vec(),
                message.to_vec(),
                sharded,
                self.data.keyspace().event_place(),
            ));
        }
        fits
    }

    pub(in crate::command) fn log(&mut self, level: Level, text: &[u8]) {
        if self.lines.len() < LINES {
            self.lines.push((level, text[..text.len().min(LINE_BYTES)].to_vec()));
        }
    }

    /// Passes on what the script has for the server: lines for the log and, if the script ended well, messages.
    pub(in crate::command) fn finish(&self, is_done: bool, out: &mut dyn Sink) {
        self.lines.iter().for_each(|(level, text)| out.log(*level, text));
        for (channel, message, sharded, place) in self.messages.iter().filter(|_| is_done) {
            out.publish(channel, message, *sharded);
            if !self.data.is_remote() {
                out.place_messages(*place);
            }
        }
    }
}
