//! Checks the commands of a link like those of a client. A malformed entry would stop every replica.
//!
//! A batch that no endpoint would send is refused as a whole. A command that a client could have sent, but
//! that may not run, gets its own error.

use super::origin::Origin;
use kvorum_cluster::SlotSet;
use kvorum_connection::acl::{self, Context, Denied};
use kvorum_connection::command::session::check_offset;
use kvorum_connection::command::{self, DEBUG_NOT_ALLOWED, NOT_INSIDE_MULTI};
use kvorum_connection::executor::CommandRuns;
use kvorum_connection::route;
use kvorum_connection::stats::standalone_uses::UsedFeatures;
use kvorum_endpoint::{MAX_BATCH_BYTES, Scope, reply_len};
use kvorum_keyspace::command::transaction::{self, Part};
use kvorum_keyspace::command::{blocking, routed};
use kvorum_keyspace::{
    ArgVec, Args, Command, Error, Flags, Slot, Watched, argv, cross_slot, home_slot, slot_of, unknown_command,
};
use kvorum_replica::Batch;

const MALFORMED: Error = Error::new("ERR Protocol error: malformed command in a link batch");
const BAD_TRANSACTION: Error = Error::new("ERR Protocol error: malformed transaction in a link batch");
const NOT_DATA: Error = Error::new("ERR Protocol error: a link batch may hold only data commands");
const NOT_ALONE: Error =
    Error::new("ERR Protocol error: a blocking or KILL command must be alone in its batch");
const NOT_COORDINATED: Error = Error::new("ERR Protocol error: the coordinator does not run this command");
const OVERSIZED: Error = Error::new("ERR Protocol error: a link batch exceeds 1 MiB before its last command");
const TOO_MANY_ARGUMENTS: Error = Error::new("ERR Protocol error: invalid multibulk length");
const LONG_ARGUMENT: Error = Error::new("ERR Protocol error: invalid bulk length");
pub(super) const BAD_DATABASE: Error = Error::new("ERR DB index is out of range");

/// The memory of an unpacked argument, which may take only one byte in a batch.
const ARGUMENT_BYTES: usize = size_of::<&[u8]>();

/// Checks the batch of a client.
pub(crate) struct Validator<'a> {
    pub(crate) origin: &'a Origin<'a>,
    pub(crate) databases: u16,
    /// The slots of the session, in cluster mode.
    pub(crate) slots: Option<&'a SlotSet>,
    pub(crate) scope: &'a Scope,
}

/// The first commands of a batch: either all of them may run, or none. The router sends the rest again.
#[derive(Default)]
pub(crate) struct Checked {
    pub(crate) batch: Batch,
    pub(super) commands: CommandRuns,
    pub(super) rejections: Vec<(&'static Command, Rejection)>,
    /// Its index in `batch`, unless that is for the coordinator.
    pub(super) first_multi_slot_write: Option<usize>,
    /// What its commands need standalone mode for.
    pub(super) features: UsedFeatures,
}

/// Why a well-formed command may not run.
pub(super) struct Rejection {
    pub(super) error: Error,
    /// The entry for ACL LOG.
    pub(super) denied: Option<Denied>,
}

enum Fault {
    Malformed(Error),
    Rejected(Box<Rejection>),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        Fault::Malformed(error)
    }
}

fn rejected(error: Error) -> Fault {
    Fault::Rejected(Box::new(Rejection { error, denied: None }))
}

impl Validator<'_> {
    /// Has no side effects. Fails if the batch is malformed.
    pub(crate) fn check(&self) -> Result<Checked, Error> {
        let request = self.origin.request;
        let limit = request_limit(self.origin.port);
        let mut checked = Checked::default();
        checked.batch.leave_untouched(request.no_touch);
        checked.batch.reserve(request.packed.len());
        let mut rest = &request.packed[..];
        for (index, &db) in request.databases.iter().enumerate() {
            if request.packed.len() - rest.len() > MAX_BATCH_BYTES {
                return Err(OVERSIZED);
            }
            let start = rest;
            let args = unpack(&mut rest, limit)?;
            let (command, verdict) = self.check_request(db, &args)?;
            let may_block = || command.flags.has(Flags::BLOCKING) && !self.scope.is_cluster();
            if request.databases.len() > 1 && (may_block() || command.kills_scripts()) {
                return Err(NOT_ALONE);
            }
            // All commands of a pinned database have the same slot.
            let is_owned =
                db != 0 && index > 0 && checked.batch.len() == index && request.databases[index - 1] == db;
            match verdict
                .and_then(|()| if is_owned { Ok(false) } else { self.check_slots(command, db, &args) })
            {
                Err(Fault::Malformed(error)) => return Err(error),
                Ok(has_several_slots) if checked.batch.len() == index => {
                    if has_several_slots && command.is_write() {
                        checked.first_multi_slot_write.get_or_insert(index);
                    }
                    if self.slots.is_none() {
                        checked.features.add_request(command, db, &args, request.tag.number);
                    }
                    checked.batch.push_packed(command, db, &start[..start.len() - rest.len()]);
                    checked.commands.push(command);
                }
                Err(Fault::Rejected(why)) if checked.rejections.len() == index => {
                    checked.rejections.push((command, *why));
                }
                _ => {}
            }
        }
        if rest.is_empty() && !request.databases.is_empty() { Ok(checked) } else { Err(MALFORMED) }
    }

    /// Of the commands that clients cannot name, only transactions and routed commands are accepted.
    fn check_request(&self, db: u16, args: Args<'_>) -> Result<(&'static Command, Result<(), Fault>), Error> {
        if db >= self.databases {
            return Err(BAD_DATABASE);
        }
        if let Some(top) = command::lookup(args[0]) {
            let command = data_command(top, args)?;
            return Ok((command, self.check_command(top, command, db, args, Context::Request)));
        }
        match kvorum_keyspace::lookup(args[0]) {
            Some(row) if row.transaction => Ok((row, self.check_transaction(row, db, args))),
            Some(row) if row.flags.has(Flags::ROUTED) => {
                Ok((row, self.check_nested(db, routed::inner(row, args).ok_or(MALFORMED)?, Context::Request)))
            }
            _ => Err(unknown_command(args)),
        }
    }

    fn check_transaction(&self, row: &Command, db: u16, args: Args<'_>) -> Result<(), Fault> {
        let [_, watched, parts @ ..] = args else { return Err(BAD_TRANSACTION.into()) };
        // In cluster mode, the shard may not own another database.
        let is_elsewhere = |other: u16| other != db && self.slots.is_some();
        let mut watched = *watched;
        while !watched.is_empty() {
            let Watched { db: key_db, key, .. } =
                Watched::unpack(&mut watched).map_err(|_| BAD_TRANSACTION)?;
            if is_elsewhere(key_db) {
                return Err(BAD_TRANSACTION.into());
            }
            // Otherwise the outcome of EXEC would tell whether any key exists.
            self.check_nested(key_db, &[b"watch", &key], Context::Queue)?;
        }
        let limit = request_limit(self.origin.port);
        let mut writes = false;
        let mut grows = false;
        for part in parts {
            if part_arguments(part) > (limit / ARGUMENT_BYTES) as u64 {
                return Err(TOO_MANY_ARGUMENTS.into());
            }
            match transaction::part(part).map_err(|_| BAD_TRANSACTION)? {
                Part::Data(_, db, _) if db >= self.databases => return Err(BAD_DATABASE.into()),
                Part::Data(_, db, _) if is_elsewhere(db) => return Err(BAD_TRANSACTION.into()),
                Part::Data(command, ..)
                    if command.flags.has(Flags::NO_MULTI) || command.flags.has(Flags::WATCHES) =>
                {
                    return Err(NOT_INSIDE_MULTI.into());
                }
                Part::Data(command, db, args) => {
                    self.check_nested(db, &args, Context::Queue)?;
                    writes |= command.is_write();
                    grows |= command.is_write() && command.flags.has(Flags::DENYOOM);
                }
                Part::Encoded(reply) | Part::Hello(reply, _) if is_one_reply(reply) => {}
                Part::Encoded(_) | Part::Hello(..) => return Err(BAD_TRANSACTION.into()),
                Part::Message(message, sharded) => {
                    let name: &[u8] = if sharded { b"spublish" } else { b"publish" };
                    let top = command::lookup(name).ok_or(BAD_TRANSACTION)?;
                    self.check_command(top, top, db, &[name, message[0], message[1]], Context::Queue)?;
                }
            }
        }
        // The name decides whether the transaction is logged, and whether memory limits apply to it.
        let fits_name = writes == row.is_write() && grows == row.flags.has(Flags::DENYOOM);
        if fits_name { Ok(()) } else { Err(BAD_TRANSACTION.into()) }
    }

    fn check_nested(&self, db: u16, args: Args<'_>, context: Context) -> Result<(), Fault> {
        let top = command::lookup(args[0]).ok_or_else(|| unknown_command(args))?;
        self.check_command(top, data_command(top, args)?, db, args, context)
    }

    fn check_command(
        &self,
        top: &'static Command,
        command: &Command,
        db: u16,
        args: Args<'_>,
        context: Context,
    ) -> Result<(), Fault> {
        let settings = &self.origin.port.settings;
        let bulk_limit = settings.proto_max_bulk_len.get().0;
        if args.iter().any(|arg| arg.len() as u64 > bulk_limit) {
            return Err(rejected(LONG_ARGUMENT));
        }
        if top.flags.has(Flags::PROTECTED)
            && !settings.start.enable_debug_command.allows(self.origin.is_local())
        {
            return Err(rejected(DEBUG_NOT_ALLOWED));
        }
        if let Some(user) = self.origin.restricted_user() {
            let named = acl::named(top, args);
            if let Err(denial) = user.check(named, db, args) {
                let denied = denial
                    .object(named, args)
                    .map(|(reason, object)| Denied::new(reason, context, object, &user.name));
                return Err(Fault::Rejected(Box::new(Rejection {
                    error: denial.error(named, context, &user.name),
                    denied,
                })));
            }
        }
        let is_coordinated = self.scope.is_cluster() && cross_slot::needs_coordinator(command, args);
        if self.slots.is_some()
            && !is_coordinated
            && let Some(error) = command.refusal_in_cluster(args, db, self.databases)
        {
            return Err(rejected(error));
        }
        check_offset(command, args, bulk_limit).map_err(rejected)
    }

    /// Returns whether the command uses several slots of this shard.
    fn check_slots(&self, command: &Command, db: u16, args: Args<'_>) -> Result<bool, Fault> {
        let Some(owned) = self.slots else { return Ok(false) };
        if self.scope.is_cluster() {
            return check_coordinated(owned, command, db, args).map(|()| false);
        }
        let mut first = home_slot(db);
        let mut is_cross_slot = false;
        if db == 0 {
            command.for_each_key(args, &mut |key| {
                let slot = slot_of(key);
                is_cross_slot |= *first.get_or_insert(slot) != slot;
            });
        }
        match first {
            _ if is_cross_slot && matches!(self.scope, Scope::Slot) => {
                Err(rejected(Error::new(route::CROSS_SLOT)))
            }
            _ if is_cross_slot => check_multi_slot(owned, command, args).map(|()| true),
            Some(slot) if !owned.contains(slot) => Err(rejected(Error::new(route::NOT_SERVED))),
            _ => Ok(false),
        }
    }
}

/// Checks a command that is to run on several slots of one shard.
fn check_multi_slot(owned: &SlotSet, command: &Command, args: Args<'_>) -> Result<(), Fault> {
    let waits = command.flags.has(Flags::BLOCKING) && blocking::timeout_index(command, args).is_some();
    if waits || command.flags.has(Flags::ROUTED) {
        return Err(rejected(Error::new(route::CROSS_SLOT)));
    }
    cross_slot::check(command, args).map_err(rejected)?;
    let mut owns_all = true;
    command.for_each_key(args, &mut |key| owns_all &= owned.contains(slot_of(key)));
    if owns_all { Ok(()) } else { Err(rejected(Error::new(route::NOT_SERVED))) }
}

fn check_coordinated(owned: &SlotSet, command: &Command, db: u16, args: Args<'_>) -> Result<(), Fault> {
    let mut has_keys = command.transaction || command.flags.has(Flags::RUNS_SCRIPT);
    command.for_each_key(args, &mut |_| has_keys = true);
    if db != 0 || !has_keys || command.flags.has(Flags::ROUTED) || command.flags.has(Flags::WATCHES) {
        return Err(NOT_COORDINATED.into());
    }
    if !owned.contains(Slot::FIRST) {
        return Err(rejected(Error::new(route::NOT_SERVED)));
    }
    cross_slot::check(command, args).map_err(rejected)
}

/// An upper bound of a part's argument count, which is its third number.
fn part_arguments(part: &[u8]) -> u64 {
    let mut rest = part;
    std::iter::from_fn(|| argv::take_varint(&mut rest).ok()).nth(2).unwrap_or(0).min(part.len() as u64)
}

/// CLIENT REPLY inside a transaction leaves an empty reply.
fn is_one_reply(encoded: &[u8]) -> bool {
    encoded.is_empty() || reply_len(encoded) == Some(encoded.len())
}

fn data_command(top: &'static Command, args: Args<'_>) -> Result<&'static Command, Error> {
    let command = top.resolve(args)?;
    command.check_arity(args)?;
    if command.is_read() || command.is_write() { Ok(command) } else { Err(NOT_DATA) }
}

/// The maximum size of a batch, and of the list of one command's arguments.
pub(super) fn request_limit(port: &kvorum_connection::port::Port) -> usize {
    let limit = port.settings.client_query_buffer_limit.get().0.min(port.server.allowance.request_bytes());
    usize::try_from(limit).unwrap_or(usize::MAX).saturating_add(MAX_BATCH_BYTES)
}

/// Takes a command off the front, unless the list of its arguments would exceed `limit` bytes.
pub(super) fn unpack<'a>(packed: &mut &'a [u8], limit: usize) -> Result<ArgVec<'a>, Error> {
    if argv::take_varint(&mut { *packed }).is_ok_and(|count| count > (limit / ARGUMENT_BYTES) as u64) {
        return Err(TOO_MANY_ARGUMENTS);
    }
    argv::unpack(packed).map_err(|_| MALFORMED)
}
