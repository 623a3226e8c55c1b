//! Transactions: several commands that run as one.
//!
//! A transaction is itself one command, made by [`Transaction`], whose arguments are packed commands. So routing, the log, large writes and
//! replies treat it like any other: it runs as a whole at one place of the log, or not at all. Clients cannot name this command; the server
//! makes it from what they send between MULTI and EXEC.
//!
//! WATCH notes the change sequence of the keyspace for each key ([`Watched`]). The transaction runs only if none of the keys has changed since.
//! Sequences are the same on every replica, so this holds across a change of leader, too. For a key that was absent, the database's tombstones
//! tell whether it existed in between.
//!
//! Left out: which commands a client may queue, and commands that are not about data. The server has encoded their replies before.

use super::WriteFn;
use super::{Command, Flags, Run, message};
use crate::access::budget::reserve;
use crate::scratch::{self, Demand};
use crate::{
    ArgVec, Args, BASE_LEVEL, Called, Error, Feature, FeatureLevel, Outcome, Reader, Seen, Sink, Watched,
    Writer,
    argv::{self, Malformed},
};

/// WATCH. Its effect reaches the client's session through [`Sink::watched`].
pub(super) static COMMANDS: &[Command] = &[Command::new("watch", -2, Run::Read(watch))
    .flags("noscript loading stale fast allow_busy watches")
    .keys(&[super::keys(1, -1, 1, "RO")])
    .usage("key [key ...]")
    .about("transactions", "2.2.0", "Aborts the next EXEC if a key changes")];

/// The rows of a transaction: without writes, with writes, and with writes that may need more memory. The name in the log tells which.
static ROWS: [(&[u8], Command); 3] = [
    (
        b"exec-reads",
        Command::new("exec", -2, Run::Read(run_reads)).flags("runs_in_multi runs_transaction").transaction(),
    ),
    (
        b"exec-writes",
        Command::new("exec", -2, Run::Write(run)).flags("write").attempt(run_reads).transaction(),
    ),
    (b"exec-grows", Command::new("exec", -2, Run::Write(run)).flags("write denyoom").transaction()),
];

/// The row of a transaction with this name in the log.
pub(super) fn row(name: &[u8]) -> Option<&'static Command> {
    row_index(name).map(|index| &ROWS[index].1)
}

fn row_index(name: &[u8]) -> Option<usize> {
    let first_word = words(name).next()?;
    ROWS.iter().position(|(own, _)| *own == first_word)
}

/// The name of a transaction is that of its row, followed by any [spellings](Transaction::keep_spellings).
fn words(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    name.split(|byte| *byte == b' ')
}

/// A command's name as the client of a transaction has spelled it.
pub fn spelling<'a>(args: Args<'a>, capitals: &'a [u8]) -> &'a [u8] {
    words(args[0]).find(|word| word.eq_ignore_ascii_case(capitals)).unwrap_or(capitals)
}

/// Builds the command that runs a transaction.
#[derive(Debug, Default)]
pub struct Transaction {
    watched: Vec<u8>,
    parts: Vec<Vec<u8>>,
    /// Index in [`ROWS`].
    row: usize,
    /// Its name with spellings; empty if it has none.
    spelled_name: Vec<u8>,
}

/// The kinds of parts, each in the first byte of an argument.
const DATA: u8 = 0;
const ENCODED: u8 = 1;
const MESSAGE: u8 = 2;
const TO_RESP2: u8 = 3;
const TO_RESP3: u8 = 4;

impl Transaction {
    /// The inverse of [`command`](Self::command); `None` for any other command.
    pub fn from_command(args: Args<'_>) -> Option<Transaction> {
        let [name, watched, parts @ ..] = args else { return None };
        Some(Transaction {
            row: row_index(name)?,
            spelled_name: if name.contains(&b' ') { name.to_vec() } else { Vec::new() },
            watched: watched.to_vec(),
            parts: parts.iter().map(|part| part.to_vec()).collect(),
        })
    }

    /// Lets the transaction fail if this key has changed.
    pub fn watch(&mut self, watched: &Watched) {
        watched.pack(&mut self.watched);
    }

    /// Adds a command on data, with its name. The caller has checked its arity.
    pub fn push(&mut self, command: &Command, db: u16, args: Args<'_>) {
        let needs = match command.run {
            Run::Write(_) if command.flags.has(Flags::DENYOOM) => 2,
            Run::Write(_) => 1,
            _ => 0,
        };
        self.row = self.row.max(needs);
        let mut part = vec![DATA];
        argv::put_varint(&mut part, u64::from(db));
        argv::pack(&mut part, args.iter().copied());
        self.parts.push(part);
    }

    /// Adds a reply that is encoded already; see [`Sink::encoded`].
    pub fn push_reply(&mut self, encoded: &[u8]) {
        self.parts.push([&[ENCODED], encoded].concat());
    }

    /// Adds the encoded reply of a HELLO, which sets the protocol of the following replies. Needs [`Feature::Redis86`].
    pub fn push_hello(&mut self, encoded: &[u8], is_resp3: bool) {
        self.parts.push([&[if is_resp3 { TO_RESP3 } else { TO_RESP2 }], encoded].concat());
    }

    /// Adds a message that is published if the transaction runs; `sharded` as for SPUBLISH.
    pub fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        let mut part = vec![MESSAGE, sharded.into()];
        argv::pack(&mut part, [channel, message].into_iter());
        self.parts.push(part);
    }

    /// Keeps the client's spellings of MULTI, EXEC and PUBLISH, which have no part of their own. Must follow the last
    /// [`push`](Self::push). Needs [`Feature::SpelledTransactions`].
    pub fn keep_spellings(&mut self, spellings: &[Vec<u8>]) {
        if !spellings.is_empty() {
            self.spelled_name = [ROWS[self.row].0, b" ", &spellings.join(&b' ')].concat();
        }
    }

    /// The [encoded replies](Self::push_reply), each with its index in the reply of EXEC.
    pub fn replies(&self) -> impl Iterator<Item = (usize, &[u8])> {
        self.parts.iter().enumerate().filter_map(|(n, part)| Some((n, part.strip_prefix(&[ENCODED])?)))
    }

    /// Like [`command`](Self::command), with `+OK` in place of each encoded reply, which may hold a secret.
    pub fn redacted_command(&self) -> (&'static Command, ArgVec<'_>) {
        let (row, mut args) = self.command();
        for (n, _) in self.replies() {
            args[2 + n] = &[ENCODED, b'+', b'O', b'K', b'\r', b'\n'];
        }
        (row, args)
    }

    /// The watched keys.
    pub fn watched_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut packed = self.watched.as_slice();
        std::iter::from_fn(move || Watched::unpack(&mut packed).ok().map(|watched| watched.key))
    }

    /// Whether it publishes a message.
    pub fn publishes(&self) -> bool {
        self.parts.iter().any(|part| part[0] == MESSAGE)
    }

    /// The row of the command, and its arguments with the name.
    pub fn command(&self) -> (&'static Command, ArgVec<'_>) {
        let (name, row) = &ROWS[self.row];
        let name = if self.spelled_name.is_empty() { name } else { self.spelled_name.as_slice() };
        (row, [name, &self.watched].into_iter().chain(self.parts.iter().map(Vec::as_slice)).collect())
    }
}

/// A part of a transaction, unpacked.
pub enum Part<'a> {
    /// A command on data, with its database and arguments.
    Data(&'static Command, u16, ArgVec<'a>),
    /// The reply of a command that the server has run.
    Encoded(&'a [u8]),
    /// The reply of HELLO, and whether the following replies use RESP3.
    Hello(&'a [u8], bool),
    /// Channel and message, and whether the channel belongs to a shard.
    Message(ArgVec<'a>, bool),
}

/// Unpacks one of the arguments that follow the name and the watched keys.
pub fn part(packed: &[u8]) -> Result<Part<'_>, Malformed> {
    let (&kind, mut rest) = packed.split_first().ok_or(Malformed)?;
    match kind {
        ENCODED => Ok(Part::Encoded(rest)),
        TO_RESP2 | TO_RESP3 => Ok(Part::Hello(rest, kind == TO_RESP3)),
        MESSAGE => {
            let (&sharded, mut rest) = rest.split_first().ok_or(Malformed)?;
            let argv = argv::unpack(&mut rest)?;
            let is_fine = rest.is_empty() && argv.len() == 2 && sharded <= 1;
            if is_fine { Ok(Part::Message(argv, sharded == 1)) } else { Err(Malformed) }
        }
        DATA => {
            let db = u16::try_from(argv::take_varint(&mut rest)?).map_err(|_| Malformed)?;
            let argv = argv::unpack(&mut rest)?;
            let command = argv.first().and_then(|name| super::DATA.lookup(name)?.resolve(&argv).ok());
            let command = command.filter(|row| row.check_arity(&argv).is_ok()).ok_or(Malformed)?;
            if rest.is_empty() { Ok(Part::Data(command, db, argv)) } else { Err(Malformed) }
        }
        _ => Err(Malformed),
    }
}

/// The parts, if all are valid.
fn parts<'a>(args: Args<'a>, reader: &Reader<'_>) -> Result<impl Iterator<Item = Part<'a>> + use<'a>, Error> {
    /// Later parts are unpacked twice, because an unpacked part takes several times its bytes.
    const KEPT: usize = 1024;
    // In cluster mode, only the ownership of the transaction's own database was checked.
    let context = reader.context();
    let only = (context.owns.is_some() || context.is_pinned).then(|| reader.db());
    let databases = reader.keyspace().databases();
    let may_use = move |db: u16| only.map_or(db < databases, |only| db == only);
    let valid = move |part: &Part<'_>| !matches!(part, Part::Data(_, db, _) if !may_use(*db));
    let part = move |packed: &&'a [u8]| part(packed).ok().filter(valid);
    let (first, later) = args[2..].split_at(KEPT.min(args.len() - 2));
    let first: Vec<_> = first.iter().map(part).collect::<Option<_>>().ok_or(Error::SYNTAX)?;
    if later.iter().any(|packed| part(packed).is_none()) {
        return Err(Error::SYNTAX);
    }
    Ok(first.into_iter().chain(later.iter().filter_map(part)))
}

/// The highest feature level of a transaction's commands, or the name of one that this version does not know.
pub fn level(args: Args<'_>) -> Result<u16, Vec<u8>> {
    let level_of = |packed: &&[u8]| {
        let Some((&DATA, mut rest)) = packed.split_first() else {
            return match part(packed) {
                Ok(Part::Hello(..)) => Ok(Feature::Redis86.level()),
                Ok(_) => Ok(BASE_LEVEL),
                Err(Malformed) => Err(args[0].to_vec()),
            };
        };
        let argv = argv::take_varint(&mut rest).and_then(|_| argv::unpack(&mut rest));
        let argv = argv.map_err(|_| args[0].to_vec())?;
        let command = super::DATA.lookup(argv[0]).and_then(|command| command.resolve(&argv).ok());
        command.map(|command| command.level).ok_or_else(|| argv[0].to_vec())
    };
    let of_name = if args[0].contains(&b' ') { Feature::SpelledTransactions.level() } else { BASE_LEVEL };
    args[2..].iter().map(level_of).try_fold(of_name, |highest, level| Ok(level?.max(highest)))
}

/// The database of each watched key and of each command on data.
pub fn databases(args: Args<'_>) -> impl Iterator<Item = u16> {
    let mut watched = args[1];
    let of_command =
        |packed: &&[u8]| argv::take_varint(&mut packed.strip_prefix(&[DATA])?).ok()?.try_into().ok();
    std::iter::from_fn(move || Some(Watched::unpack(&mut watched).ok()?.db))
        .chain(args[2..].iter().filter_map(of_command))
}

/// Calls `f` with each command on data, and its arguments.
pub fn for_each_command(args: Args<'_>, f: &mut dyn FnMut(&Command, Args<'_>)) {
    for packed in args.iter().skip(2) {
        if let Ok(Part::Data(command, _, argv)) = part(packed) {
            f(command, &argv);
        }
    }
}

/// Whether a transaction contains [replies](Transaction::push_reply) of the server.
pub fn has_replies(args: Args<'_>) -> bool {
    args.iter().skip(2).any(|packed| packed.first() == Some(&ENCODED))
}

/// See [`Command::only_replies`].
pub(super) fn only_replies(args: Args<'_>) -> bool {
    let publishes = args.iter().skip(2).any(|packed| packed.first() == Some(&MESSAGE));
    !publishes && commands(args).all(|command| command.only_replies(&[]))
}

/// The rows of the commands on data.
pub(super) fn commands<'a>(args: Args<'a>) -> impl Iterator<Item = &'static Command> + 'a {
    args.iter().skip(2).filter_map(|packed| match part(packed) {
        Ok(Part::Data(command, ..)) => Some(command),
        _ => None,
    })
}

/// The work of all commands, on the data before the first one.
pub(super) fn work(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let work = |packed: &&[u8]| match part(packed) {
        Ok(Part::Data(command, db, argv)) if db < reader.keyspace().databases() => {
            reader.with_db(db, |reader| command.estimate_on(reader, &argv)).max(argv.len() / 4)
        }
        _ => 0,
    };
    args[2..].iter().map(work).fold(0, usize::saturating_add)
}

/// Added to the number of the database for [`Seen::Absent`].
const ABSENT: u64 = 1 << 16;

impl Watched {
    /// Appends the form that the key has in a transaction.
    pub fn pack(&self, out: &mut Vec<u8>) {
        let (kind, sequence) = match self.seen {
            Seen::Present(sequence) => (0, sequence + 1),
            Seen::Absent(sequence) => (ABSENT, sequence + 1),
            Seen::AbsentAtLevel1 => (0, 0),
        };
        for number in [kind + u64::from(self.db), sequence, self.key.len() as u64] {
            argv::put_varint(out, number);
        }
        out.extend_from_slice(&self.key);
    }

    /// Takes a [packed](Self::pack) key off the front.
    pub fn unpack(packed: &mut &[u8]) -> Result<Watched, Malformed> {
        let (db, sequence) = (argv::take_varint(packed)?, argv::take_varint(packed)?.checked_sub(1));
        let seen = match (db & ABSENT, sequence) {
            (0, None) => Seen::AbsentAtLevel1,
            (0, Some(sequence)) => Seen::Present(sequence),
            (_, sequence) => Seen::Absent(sequence.ok_or(Malformed)?),
        };
        let db = u16::try_from(db & !ABSENT).map_err(|_| Malformed)?;
        let len = usize::try_from(argv::take_varint(packed)?).map_err(|_| Malformed)?;
        let (key, rest) = packed.split_at_checked(len).ok_or(Malformed)?;
        *packed = rest;
        Ok(Watched { db, key: key.to_vec(), seen })
    }
}

/// Whether no watched key has changed.
fn is_unchanged(reader: &Reader<'_>, mut watched: &[u8]) -> Result<bool, Error> {
    while !watched.is_empty() {
        let Watched { db, key, seen } = Watched::unpack(&mut watched).map_err(|_| Error::SYNTAX)?;
        let is_same = match db < reader.keyspace().databases() {
            true => reader.with_db(db, |reader| reader.is_unchanged(&key, seen)),
            false => !matches!(seen, Seen::Present(_)),
        };
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn watch(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    for key in &args[1..] {
        out.watched(Watched { db: reader.db(), key: key.to_vec(), seen: reader.watch(key) });
    }
    out.ok();
    Ok(())
}

fn run_reads(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let parts = parts(args, reader)?;
    if !is_unchanged(reader, args[1])? {
        out.null_array();
        return Ok(());
    }
    let was_resp3 = out.is_resp3();
    out.array(args.len() - 2);
    for part in parts {
        match part {
            Part::Encoded(reply) => out.encoded(reply),
            Part::Hello(reply, is_resp3) => hello(reply, is_resp3, out),
            Part::Message(argv, sharded) => message::send(reader.keyspace(), &argv, sharded, out),
            Part::Data(command, db, argv) => {
                call(command, db, &argv, out, |out| {
                    reader.with_db(db, |reader| read(reader, command, &argv, out))
                });
            }
        }
        if reader.context().is_halted() {
            break;
        }
    }
    out.set_resp3(was_resp3);
    Ok(())
}

fn run(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let parts = parts(args, &writer.reader())?;
    if !is_unchanged(&writer.reader(), args[1])? {
        out.null_array();
        return Ok(());
    }
    let was_resp3 = out.is_resp3();
    out.array(args.len() - 2);
    for part in parts {
        match part {
            Part::Encoded(reply) => out.encoded(reply),
            Part::Hello(reply, is_resp3) => hello(reply, is_resp3, out),
            Part::Message(argv, sharded) => message::send(writer.keyspace(), &argv, sharded, out),
            Part::Data(command, db, argv) => {
                call(command, db, &argv, out, |out| {
                    writer.with_db(db, |writer| write(writer, command, &argv, out))
                });
            }
        }
        if writer.context().is_halted() {
            break;
        }
    }
    out.set_resp3(was_resp3);
    Ok(())
}

fn hello(reply: &[u8], is_resp3: bool, out: &mut dyn Sink) {
    out.encoded(reply);
    out.set_resp3(is_resp3);
}

/// Runs one command of a transaction, and reports it to the sink.
fn call(
    command: &'static Command,
    db: u16,
    args: Args<'_>,
    out: &mut dyn Sink,
    run: impl FnOnce(&mut dyn Sink) -> Outcome,
) {
    let began = out.begins_call();
    let outcome = run(out);
    out.called(Called { command, db, args, began, error: outcome.as_ref().err(), in_script: false });
    if let Err(error) = outcome {
        out.error(error.text());
    }
}

fn write(writer: &mut Writer<'_>, command: &Command, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let Run::Write(run) = command.run else {
        if writer.rules().level.supports(Feature::IndependentDraws) {
            writer.begin_command();
        }
        return read(&writer.reader(), command, args, out);
    };
    writer.begin_command();
    writer.admit_part(command, args)?;
    if writer.context().logs_effects() && !command.runs_lua(args) {
        if !writer.keyspace().trial_fits() {
            return Err(Error::OVER_SERVER_MEMORY);
        }
        speculate(writer, (command, run), args, out)
    } else {
        writer.run((command, run), args, out)
    }
}

/// Runs a plain write in a trial, and records it unless this server lacks the memory.
pub(super) fn speculate(
    writer: &mut Writer<'_>,
    (command, run): (&Command, WriteFn),
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    writer.admit_expiry(command, args)?;
    // After a savepoint, the journal saves every key again. That would cost more than a short command can allocate.
    let outcome =
        if command.estimate(args, || writer.reader()) <= super::work::SHORT && !command.has_payload() {
            reserve(writer.rollback_bytes(command, args))?;
            scratch::with_demand(Demand::Required, || writer.run_recorded(run, args, out))
        } else {
            writer.savepoint();
            writer.try_recorded((command, run), args, out).unwrap_or_else(|| {
                writer.roll_back();
                Err(Error::OVER_SERVER_MEMORY)
            })
        };
    scratch::release();
    // The reply is written, so the write counts even if the pool has no room for it. `trial_fits` limits the sum.
    writer.context().supervisor.inspect(|supervisor| _ = supervisor.hold_trial(writer.keyspace()));
    outcome
}

fn read(reader: &Reader<'_>, command: &Command, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    match (command.run, command.attempt) {
        (Run::Read(run), _) => run(reader, args, out),
        (_, Some(attempt)) if reader.context().supervisor.is_some() => attempt(reader, args, out),
        _ => Err(Error::SYNTAX),
    }
}

/// The error reply of a command whose batch did not reach the log. As in Redis, the state of the server aborts a
/// transaction. Routing errors keep their codes, because clients retry on them.
pub fn rejected(command: &Command, reason: &[u8]) -> Vec<u8> {
    let aborts = ["BUSY ", "MISCONF "].iter().any(|code| reason.starts_with(code.as_bytes()));
    if aborts { refused(command, reason) } else { reason.to_vec() }
}

/// The error reply of a command that is refused for this reason. A refused transaction is discarded as a whole.
pub fn refused(command: &Command, reason: &[u8]) -> Vec<u8> {
    let begin: &[u8] =
        if command.transaction { b"EXECABORT Transaction discarded because of: " } else { b"" };
    [begin, reason].concat()
}
