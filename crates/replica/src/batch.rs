//! The commands from one client read that travel together to one shard, and the sink for their replies.

use crate::shard::batch_buffer::BatchBuffer;
use crate::shard::blocked::Waiter;
use crate::shard::sessions::{Closure, SinkContents};
use kvorum_cluster::{BASE_LEVEL, BatchTag, Footprint, RunOrder, level_of};
use kvorum_keyspace::argv::{self, Malformed};
use kvorum_keyspace::{ArgVec, Args, Command, Flags, NullSink, ScriptSlots, Sink, Slot, lookup};
use kvorum_raft::{EntryContent, copying};
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

/// Reserved for the length prefix of an argument.
const LENGTH_BYTES: usize = 3;

/// The largest key and value, together, of a SET that counts as fast.
const FAST_SET_BYTES: usize = 4 << 10;

/// A read that takes long, as the port of its client knows it.
pub trait LongRead: Send + Sync {
    /// Whether its client has left. Called every few microseconds.
    fn is_abandoned(&self) -> bool;
}

/// Receives the replies of a [`Batch`], one per command and in order.
pub trait ReplySink: Sink + Any + Send {
    /// The shard no longer owns the slot of this command. The sink answers it with a redirect.
    fn not_served(&mut self, slot: Slot);
    /// The position at which the next reply starts.
    fn mark(&self) -> usize;
    /// Removes every reply since `mark`, because the batch has to be served in another way.
    fn rewind(&mut self, mark: usize);
    /// Removes the reply that begins at `mark`, or its beginning. The effects of earlier commands stay.
    fn retract(&mut self, mark: usize) {
        self.rewind(mark);
    }
    /// An empty sink for a reply of the same form, which comes later.
    fn another(&self) -> Box<dyn ReplySink> {
        Box::new(NullSink)
    }
    /// An empty sink like this one, for the reply of a command that may have to run again or may not count.
    fn draft(&self) -> Box<dyn ReplySink>;
    /// Takes over the reply in a [draft](ReplySink::draft), and everything else that its command has passed to it.
    fn append_draft(&mut self, draft: Box<dyn ReplySink>);
    /// For the draft of a trial, while its entry is applied: the messages and misses up to this change sequence follow this many effects.
    fn resolve_places(&mut self, _sequence: u64, _effects: usize) {}
    /// Everything that the sink holds, for the reply cache of sessions. `None` if a reply is missing.
    fn contents(&self) -> Option<SinkContents<'_>> {
        None
    }
    /// The commands have run: sends the messages that they have published. Before each, `notify` gets the number of its entry's changes that
    /// come first.
    fn send_messages(&mut self, _notify: &mut dyn FnMut(usize)) {}
    /// A command gets BUSY when a script has kept the shard's writes waiting for this long.
    fn busy_after(&self) -> Duration {
        Duration::MAX
    }
    /// A read is about to wait for its turn, and to keep this thread for long. It ends when the result is dropped.
    fn begins_long_read(&self, _command: &'static Command) -> Option<Arc<dyn LongRead>> {
        None
    }
    /// The command waits for a key. Its reply comes through this channel; without the channel, it is lost.
    fn waits(&mut self, _: Waiter) {}
    /// Whether the sink accepts no more replies for now. A batch of reads then ends early, after at least one command,
    /// and so do the reads behind the last write of a session's batch.
    /// The number of replies tells the caller how many commands ran.
    fn is_full(&self) -> bool {
        false
    }
    /// Whether a part of a reply is missing, because the client's buffers may not take it.
    fn is_cut(&self) -> bool {
        false
    }
    /// Whether the client has given up. Its batch is then returned instead of waiting for a cross-slot request.
    fn is_abandoned(&self) -> bool {
        false
    }
    /// Commands that run for at least this long are reported to [`slow`](ReplySink::slow). `None` turns the reports off.
    fn slow_after(&self) -> Option<Duration> {
        None
    }
    /// Reports a slow command. `took` is its running time alone, without the log and the majority.
    fn slow(&mut self, _command: &'static Command, _args: Args<'_>, _took: Duration) {}
    /// Whether every command is timed separately and reported to [`record_cost`](ReplySink::record_cost).
    fn measures_costs(&self) -> bool {
        false
    }
    /// Reports the running time of the command that has written the last reply.
    fn record_cost(&mut self, _db: u16, _command: &'static Command, _args: Args<'_>, _took: Duration) {}
}

/// Discards replies.
impl ReplySink for NullSink {
    fn not_served(&mut self, _: Slot) {}

    fn mark(&self) -> usize {
        0
    }

    fn rewind(&mut self, _: usize) {}

    fn draft(&self) -> Box<dyn ReplySink> {
        Box::new(NullSink)
    }

    fn append_draft(&mut self, _: Box<dyn ReplySink>) {}
}

/// Commands of one connection for one shard, in order. Only the last command can be a write so large that it goes
/// through the log in chunks (see [`NodeConfig::chunk_bytes`](crate::NodeConfig::chunk_bytes)).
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
pub(crate) struct BatchItem<'a> {
    pub(crate) command: &'static Command,
    pub(crate) db: u16,
    /// The command and its arguments in the format of the log.
    pub(crate) packed: &'a [u8],
    /// The disk has no room for the command: its reply is an error.
    pub(crate) refused: bool,
    /// See [`Command::runs_lua`].
    pub(crate) runs_lua: bool,
}

impl<'a> BatchItem<'a> {
    pub(crate) fn argv(&self) -> Result<ArgVec<'a>, Malformed> {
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
    pub(crate) fn may_be_idle(&self) -> bool {
        self.is_next && self.needing_keys == self.items.len()
    }

    /// Whether the batch may be answered without an entry in the log, if none of its scripts writes.
    pub(crate) fn may_only_read(&self) -> bool {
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
    pub(crate) fn set_tried(&mut self, is_tried: bool) {
        self.is_tried = is_tried;
    }

    pub(crate) fn is_tried(&self) -> bool {
        self.is_tried
    }

    /// Whether a command may wait for a key.
    pub(crate) fn may_wait(&self) -> bool {
        self.items.iter().any(|item| item.command.flags.has(Flags::BLOCKING))
    }

    /// Whether the batch is a SCRIPT KILL or FUNCTION KILL, which must not wait for the log.
    pub(crate) fn kills_scripts(&self) -> bool {
        matches!(&self.items[..], [only] if only.command.kills_scripts())
    }

    pub(crate) fn touches(&self) -> bool {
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
    pub(crate) fn shorten(&mut self, len: usize) {
        if len < self.len() {
            assert!(self.run.is_none(), "a decided part would not run whole");
            let Batch { untouching, is_next, is_tried, refuses_growth, user, .. } = *self;
            let session = self.session.take();
            let mut prefix =
                Batch { untouching, is_next, is_tried, refuses_growth, session, user, ..Batch::new() };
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
    pub(crate) fn try_absolute_expiries(&mut self) {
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

    pub(crate) fn set_session(&mut self, tag: BatchTag, user: u32, closure: Arc<Closure>) {
        self.session = Some((tag, closure));
        self.user = user;
    }

    pub(crate) fn user(&self) -> u32 {
        self.user
    }

    /// Its place in a session, if it has one.
    pub(crate) fn tag(&self) -> Option<BatchTag> {
        self.session.as_ref().map(|(tag, _)| *tag)
    }

    /// Whether the batch belongs to a session that is closed.
    pub(crate) fn is_fenced(&self) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ClosedSessionRuns) && self.writes > 0 {
            return false;
        }
        self.run.is_none() && self.session.as_ref().is_some_and(|(_, closure)| closure.is_set())
    }

    /// Makes it the `Run` of a prepared part.
    pub(crate) fn set_run(&mut self, order: RunOrder) {
        self.run = Some(Box::new(order));
    }

    #[inline]
    pub(crate) fn run(&self) -> Option<RunOrder> {
        self.run.as_deref().copied()
    }

    /// What its commands use when they run with this sink.
    pub(crate) fn footprint(&self, out: &dyn ReplySink) -> Footprint {
        Footprint::of(self.commands(), !out.crosses_slots() || out.script_slots() == ScriptSlots::Any)
    }

    /// A batch with only command `n`.
    pub(crate) fn single(&self, n: usize) -> Batch {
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
    pub(crate) fn packed(&self) -> &[u8] {
        &self.packed
    }

    /// Whether the batch is one large write whose buffer can be [shared](Self::share_as_entry) with the log.
    pub(crate) fn can_become_entry(&self) -> bool {
        self.packed.can_become_entry() && self.len() == 1 && self.logs(0)
    }

    /// Returns an entry that consists of `prefix` and the command. The batch keeps its content.
    pub(crate) fn share_as_entry(&mut self, prefix: &[u8]) -> EntryContent {
        self.packed.share_as_entry(prefix)
    }

    /// Rebuilds a batch from [`Batch::packed`]. All its commands are for one database.
    pub(crate) fn unpack(packed: &[u8], db: u16) -> Result<Batch, Malformed> {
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
    pub(crate) fn logs(&self, n: usize) -> bool {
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
    pub(crate) fn refuse_growth(&mut self, refuse: bool) {
        self.refuses_growth = refuse;
    }

    /// Whether any command has to go through the log.
    pub(crate) fn is_logged(&self) -> bool {
        self.run.is_some() || self.writes > if self.refuses_growth { self.growing } else { 0 }
    }

    /// Size of all commands together, in bytes.
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.packed.len()
    }

    /// The lowest feature level of an entry that can hold the writes of the batch.
    pub(crate) fn level(&self) -> u16 {
        self.level.max(BASE_LEVEL)
    }

    /// Whether the last command may grow the data.
    pub(crate) fn ends_in_growth(&self) -> bool {
        self.items.last().is_some_and(|item| may_grow(item.command))
    }

    /// The last command, if it is a write of more than `chunk_bytes`.
    pub(crate) fn large(&self, chunk_bytes: usize) -> Option<BatchItem<'_>> {
        let last = self.item(self.len().checked_sub(1)?);
        (last.command.is_write() && last.packed.len() > chunk_bytes).then_some(last)
    }

    pub(crate) fn command(&self, n: usize) -> &'static Command {
        self.items[n].command
    }

    /// Whether a command is too short to be worth timing on its own.
    pub(crate) fn is_fast(&self, n: usize) -> bool {
        self.items[n].is_fast
    }

    #[inline]
    pub(crate) fn item(&self, n: usize) -> BatchItem<'_> {
        let start = if n == 0 { 0 } else { self.items[n - 1].end };
        let Item { command, db, runs_lua, end, .. } = self.items[n];
        let refused = self.refuses(command);
        BatchItem { command, db, packed: &self.packed[start..end], refused, runs_lua }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = BatchItem<'_>> {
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
