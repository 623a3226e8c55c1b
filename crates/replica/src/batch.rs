//! The commands from one client read that travel together to one shard.

use crate::batch_buffer::BatchBuffer;
use crate::closure::Closure;
use crate::sink::ReplySink;
use crate::turn::{Stage, Turn};
use bytes::Bytes;
use kvorum_cluster::{BASE_LEVEL, BatchTag, Footprint, Predecessor, RunOrder, level_of};
use kvorum_keyspace::argv::{self, Malformed};
use kvorum_keyspace::{ArgVec, Args, Command, Flags, ScriptSlots, lookup};
use kvorum_memory::copying;
use std::sync::Arc;

/// Size of the chunks in which large writes go through the log, except in tests.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Reserved for the length prefix of an argument.
const LENGTH_BYTES: usize = 3;

/// The largest key and value, together, of a SET that counts as fast.
const FAST_SET_BYTES: usize = 4 << 10;

/// Commands of one connection for one shard, in order. Only the last command can be a write so large that it goes
/// through the log in chunks (see [`CHUNK_BYTES`]).
///
/// The arguments of all commands are packed in one buffer, in the format of the log.
#[derive(Default, Debug)]
pub struct Batch {
    packed: BatchBuffer,
    items: Vec<Item>,
    writes: usize,
    /// Writes that may grow the data.
    growing: usize,
    /// The highest feature level that a write needs.
    level: u16,
    refuses_growth: bool,
    untouching: bool,
    /// Whether all earlier batches of the client have been answered.
    is_next: bool,
    /// Writes that change nothing without their keys.
    needing_keys: usize,
    /// Writes that are none unless a script writes.
    attempts: usize,
    runs_lua: bool,
    /// Whether the commands that run Lua have done so in a trial.
    is_tried: bool,
    session: Option<(BatchTag, Arc<Closure>)>,
    /// See [`BatchOptions::user`](kvorum_cluster::BatchOptions::user).
    user: u32,
    /// Set if the batch is a decided part of a round.
    run: Option<Box<RunOrder>>,
    /// Set if other batches of its session may follow it.
    turn: Option<Turn>,
    is_witnessed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Item {
    command: &'static Command,
    db: u16,
    runs_lua: bool,
    is_fast: bool,
    end: usize,
}

/// One command of a [`Batch`].
#[derive(Clone, Copy, Debug)]
pub struct BatchItem<'a> {
    /// Its row in the command table.
    pub command: &'static Command,
    /// The database that it runs in.
    pub db: u16,
    /// The command and its arguments in the format of the log.
    pub packed: &'a [u8],
    /// The disk has no room for the command: its reply is an error.
    pub refused: bool,
    /// See [`Command::runs_lua`].
    pub runs_lua: bool,
}

impl<'a> BatchItem<'a> {
    /// The arguments, the name included.
    ///
    /// # Errors
    /// When they are not packed properly.
    #[inline]
    pub fn argv(&self) -> Result<ArgVec<'a>, Malformed> {
        argv::unpack(&mut { self.packed })
    }
}

/// Whether Redis refuses the command when memory is full (flag `DENYOOM`).
#[inline]
fn may_grow(command: &Command) -> bool {
    command.is_write() && command.flags.has(Flags::DENYOOM)
}

/// Redis does not flag SET as fast. It is if the new value is small, and no option reads the old one.
#[inline]
fn is_fast_set(command: &Command, argv: Args<'_>) -> bool {
    let ("set", [_, key, value, options @ ..]) = (command.name, argv) else { return false };
    // GET, IFEQ, IFNE, IFDEQ and IFDNE.
    let reads_old_value = |option: &&[u8]| matches!(option, [b'g' | b'G' | b'i' | b'I', ..]);
    key.len() + value.len() <= FAST_SET_BYTES && !options.iter().any(reads_old_value)
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Sets CLIENT NO-TOUCH: the reads of this batch do not count as uses of their keys.
    pub fn leave_untouched(&mut self, untouching: bool) {
        self.untouching = untouching;
    }

    /// Notes that all earlier batches of the same client have been answered. Then writes that have nothing to change need no place in the log.
    pub fn comes_next(&mut self) {
        self.is_next = true;
    }

    /// Makes room for commands that take so many bytes in a request.
    #[inline]
    pub fn reserve(&mut self, bytes: usize) {
        const SHORT: usize = 24;
        self.packed.reserve(bytes);
        self.items.reserve((1 + bytes / SHORT).min(128));
    }

    /// Whether the batch may be answered without an entry in the log, if none of its keys exists.
    pub fn may_be_idle(&self) -> bool {
        self.is_next && self.needing_keys == self.items.len()
    }

    /// Whether the batch may be answered without an entry in the log, if none of its scripts writes.
    pub fn may_only_read(&self) -> bool {
        self.is_next && self.runs_lua && self.attempts == self.writes
    }

    /// Sends its scripts to the proposer, without an attempt to run them as reads.
    pub fn skip_attempt(&mut self) {
        self.attempts = 0;
    }

    /// Whether a command runs or compiles Lua.
    pub fn runs_lua(&self) -> bool {
        self.runs_lua
    }

    /// Sets whether the commands that run Lua stand in the log as their effects, the reads among them, too.
    pub fn set_tried(&mut self, is_tried: bool) {
        self.is_tried = is_tried;
    }

    /// Whether its scripts have been tried as reads.
    pub fn is_tried(&self) -> bool {
        self.is_tried
    }

    /// Whether a command may wait for a key.
    pub fn may_wait(&self) -> bool {
        self.items.iter().any(|item| item.command.flags.has(Flags::BLOCKING))
    }

    /// Whether the batch is a SCRIPT KILL or FUNCTION KILL, which must not wait for the log.
    pub fn kills_scripts(&self) -> bool {
        matches!(&self.items[..], [only] if only.command.kills_scripts())
    }

    /// Whether its commands count as uses of their keys.
    pub fn touches(&self) -> bool {
        !self.untouching
    }

    /// Appends a command; `argv[0]` is its name. The command must be a read or a write of the keyspace.
    #[inline]
    pub fn push(&mut self, command: &'static Command, db: u16, argv: Args<'_>) {
        let bytes = argv.iter().map(|arg| arg.len() + LENGTH_BYTES).sum();
        copying(bytes, || argv::pack(self.packed.reserve(bytes), argv.iter().copied()));
        self.add_item(command, db, argv);
    }

    /// Like [`push`](Batch::push), for exactly one valid command in the format of the log.
    #[inline]
    pub fn push_packed(&mut self, command: &'static Command, db: u16, packed: &[u8]) {
        copying(packed.len(), || self.packed.reserve(packed.len()).extend_from_slice(packed));
        if command.transaction {
            self.add_item(command, db, &argv::unpack(&mut { packed }).expect("the caller has validated it"));
        } else {
            self.add_item(command, db, &[]);
        }
    }

    /// Registers the command that was packed last. A transaction needs its arguments; without them, a SET is timed on its own.
    #[inline(always)]
    fn add_item(&mut self, command: &'static Command, db: u16, argv: Args<'_>) {
        let runs_lua = command.runs_lua(argv);
        self.runs_lua |= runs_lua;
        if command.is_write() {
            self.writes += 1;
            self.attempts += usize::from(runs_lua && command.may_only_read(argv));
            self.level = self.level.max(level_of(command, argv).unwrap_or(u16::MAX));
            self.needing_keys += usize::from(command.needs_keys());
        }
        self.growing += usize::from(may_grow(command));
        let end = self.packed.len();
        let is_fast = command.flags.has(Flags::FAST) || is_fast_set(command, argv);
        self.items.push(Item { command, db, runs_lua, is_fast, end });
    }

    /// Keeps the first `len` commands of a batch that is not in the log.
    pub fn shorten(&mut self, len: usize) {
        if len < self.len() {
            assert!(self.run.is_none(), "a decided part would not run whole");
            let Batch { untouching, is_next, is_tried, refuses_growth, user, .. } = *self;
            let session = self.session.take();
            let turn = self.turn.take();
            let mut prefix =
                Batch { untouching, is_next, is_tried, refuses_growth, session, user, turn, ..Batch::new() };
            for (n, item) in self.iter().take(len).enumerate() {
                prefix.push_packed(item.command, item.db, item.packed);
                // A precaution may have set it.
                prefix.items[n].runs_lua = item.runs_lua;
                prefix.runs_lua |= item.runs_lua;
            }
            *self = prefix;
        }
    }

    /// Makes each write that sets an absolute TTL count as one that runs Lua, so that it goes through a trial.
    pub fn try_absolute_expiries(&mut self) {
        for n in 0..self.len() {
            let item = self.item(n);
            if item.command.is_write()
                && item.argv().is_ok_and(|args| item.command.sets_absolute_expiry(&args))
            {
                self.items[n].runs_lua = true;
                self.runs_lua = true;
            }
        }
    }

    /// Makes it a batch of a link session, which runs at most once.
    pub fn set_session(&mut self, tag: BatchTag, user: u32, closure: Arc<Closure>) {
        self.session = Some((tag, closure));
        self.user = user;
    }

    /// The number that [`set_session`](Self::set_session) gave for its user.
    pub fn user(&self) -> u32 {
        self.user
    }

    /// Its place in a session, if it has one.
    pub fn tag(&self) -> Option<BatchTag> {
        self.session.as_ref().map(|(tag, _)| *tag)
    }

    /// Whether the batch belongs to a session that is closed.
    pub fn is_fenced(&self) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ClosedSessionRuns) && self.writes > 0 {
            return false;
        }
        self.run.is_none() && self.session.as_ref().is_some_and(|(_, closure)| closure.is_set())
    }

    /// Gives it a place among the batches that its connection has in flight.
    pub fn set_turn(&mut self, turn: Turn) {
        self.turn = Some(turn);
    }

    /// That place.
    pub fn turn(&self) -> Option<&Turn> {
        self.turn.as_ref()
    }

    /// The batch that must have run before this one.
    pub fn predecessor(&self) -> Option<Predecessor> {
        Some(self.turn.as_ref()?.previous.as_ref()?.name)
    }

    /// Whether no earlier batch of its connection is still running, so that it may bypass the log.
    #[inline]
    pub fn is_due(&self) -> bool {
        self.turn.as_ref().is_none_or(|turn| matches!(turn.previous_stage(), Stage::Read | Stage::Written))
    }

    /// Tells its successor how far it has come.
    pub fn record(&self, stage: Stage) {
        if let Some(turn) = &self.turn {
            turn.own.set(stage);
        }
    }

    /// Notes that its endpoint asks the followers who leads, so that the leader need not.
    pub fn set_witnessed(&mut self) {
        self.is_witnessed = true;
    }

    /// See [`set_witnessed`](Self::set_witnessed).
    pub fn is_witnessed(&self) -> bool {
        self.is_witnessed
    }

    /// Makes it the `Run` of a prepared part.
    pub fn set_run(&mut self, order: RunOrder) {
        self.run = Some(Box::new(order));
    }

    /// Its place in a run of writes that span shards.
    #[inline]
    pub fn run(&self) -> Option<RunOrder> {
        self.run.as_deref().copied()
    }

    /// What its commands use when they run with this sink.
    pub fn footprint(&self, out: &dyn ReplySink) -> Footprint {
        Footprint::of(self.commands(), !out.crosses_slots() || out.script_slots() == ScriptSlots::Any)
    }

    /// A batch with only command `n`.
    pub fn single(&self, n: usize) -> Batch {
        let item = self.item(n);
        let mut single = Batch { untouching: self.untouching, ..Batch::new() };
        single.push_packed(item.command, item.db, item.packed);
        single
    }

    /// Whether a command gets an error because a disk is full. The disk's reserve covers a decided split write.
    #[inline]
    fn refuses(&self, command: &Command) -> bool {
        self.refuses_growth
            && may_grow(command)
            && !(self.run.is_some() && command.flags.has(Flags::SPLIT_WRITE))
    }

    /// All commands in the format of the log, one after the other.
    pub fn packed(&self) -> &[u8] {
        &self.packed
    }

    /// Whether the batch is one large write whose buffer can be [shared](Self::share_as_entry) with the log.
    pub fn can_become_entry(&self) -> bool {
        self.packed.can_become_entry() && self.len() == 1 && self.logs(0)
    }

    /// Returns an entry that consists of `prefix` and the command. The batch keeps its content.
    /// `wrap` gets a buffer and the start of the entry in it, and returns the entry and its bytes.
    pub fn share_as_entry<E>(&mut self, prefix: &[u8], wrap: impl FnOnce(Vec<u8>, usize) -> (E, Bytes)) -> E {
        self.packed.share_as_entry(prefix, wrap)
    }

    /// Rebuilds a batch from [`Batch::packed`]. All its commands are for one database.
    pub fn unpack(packed: &[u8], db: u16) -> Result<Batch, Malformed> {
        let mut batch = Batch::new();
        let mut rest = packed;
        while !rest.is_empty() {
            let argv = argv::unpack(&mut rest)?;
            let command = argv.first().and_then(|name| lookup(name)?.resolve(&argv).ok()).ok_or(Malformed)?;
            if !command.is_read() && !command.is_write() || command.check_arity(&argv).is_err() {
                return Err(Malformed);
            }
            batch.push(command, db, &argv);
        }
        Ok(batch)
    }

    /// Whether a command goes through the log.
    #[inline]
    pub fn logs(&self, n: usize) -> bool {
        let Item { command, runs_lua, .. } = self.items[n];
        (command.is_write() || self.is_tried && runs_lua) && !self.refuses(command)
    }

    /// Number of commands.
    #[inline]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether the batch has no commands.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Number of commands that may change the keyspace.
    pub fn writes(&self) -> usize {
        self.writes
    }

    /// Sets whether the writes that may grow the data are refused. The other commands run in any case.
    pub fn refuse_growth(&mut self, refuse: bool) {
        self.refuses_growth = refuse;
    }

    /// Whether any command has to go through the log.
    pub fn is_logged(&self) -> bool {
        self.run.is_some() || self.writes > if self.refuses_growth { self.growing } else { 0 }
    }

    /// Size of all commands together, in bytes.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.packed.len()
    }

    /// The lowest feature level of an entry that can hold the writes of the batch.
    pub fn level(&self) -> u16 {
        self.level.max(BASE_LEVEL)
    }

    /// Whether the last command may grow the data.
    pub fn ends_in_growth(&self) -> bool {
        self.items.last().is_some_and(|item| may_grow(item.command))
    }

    /// The last command, if it is a write of more than `chunk_bytes`.
    pub fn large(&self, chunk_bytes: usize) -> Option<BatchItem<'_>> {
        let last = self.item(self.len().checked_sub(1)?);
        (last.command.is_write() && last.packed.len() > chunk_bytes).then_some(last)
    }

    /// The row of the command at this position.
    pub fn command(&self, n: usize) -> &'static Command {
        self.items[n].command
    }

    /// Whether a command is too short to be worth timing on its own.
    pub fn is_fast(&self, n: usize) -> bool {
        self.items[n].is_fast
    }

    /// The command at this position.
    #[inline]
    pub fn item(&self, n: usize) -> BatchItem<'_> {
        let start = if n == 0 { 0 } else { self.items[n - 1].end };
        let Item { command, db, runs_lua, end, .. } = self.items[n];
        let refused = self.refuses(command);
        BatchItem { command, db, packed: &self.packed[start..end], refused, runs_lua }
    }

    /// Its commands, in order.
    pub fn iter(&self) -> impl Iterator<Item = BatchItem<'_>> {
        (0..self.len()).map(|n| self.item(n))
    }

    /// The commands in the order of [`push`](Batch::push). The server routes them again when a shard returns the batch.
    pub fn commands(&self) -> impl Iterator<Item = (&'static Command, u16, ArgVec<'_>)> {
        self.commands_from(0)
    }

    /// The same without the first `n` commands. Each comes with its database.
    pub fn commands_from(&self, n: usize) -> impl Iterator<Item = (&'static Command, u16, ArgVec<'_>)> {
        let items = (n..self.len()).map(|n| self.item(n));
        items.map(|item| (item.command, item.db, item.argv().expect("a batch holds what it packed itself")))
    }

    /// Keeps the first `n` commands. The others must be reads without scripts.
    pub fn truncate(&mut self, n: usize) {
        debug_assert!(self.items[n..].iter().all(|item| item.command.is_read() && !item.runs_lua));
        self.items.truncate(n);
        self.packed.truncate(self.items.last().map_or(0, |item| item.end));
    }
}
