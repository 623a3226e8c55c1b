//! Turns a client's command into the parts of the queue.

use super::{LARGE_BYTES, Part, Queue, Request, State};
use crate::round::classify::{self, KEYLESS_SLOT, KeySlots};
use crate::round::job::JobKind;
use crate::round::reply::{CROSS_SLOT, Reply};
use crate::round::split::{Layout, Merge};
use crate::{MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, Routes};
use kvorum_cluster::{Mode, ShardId};
use kvorum_keyspace::command::routed;
use kvorum_keyspace::command::transaction::{self, Transaction};
use kvorum_keyspace::{Args, Command, Error, Flags, Slot, home_slot};

/// Room for this many more parts, of at most this size, is reserved with the second one.
const RESERVED_PARTS: usize = 15;
const SMALL_BYTES: usize = 256;

impl Queue {
    pub(in crate::round) fn push(&mut self, command: &'static Command, db: u16, args: Args<'_>) {
        let merge = self.push_parts(command, db, args);
        let merge = merge.unwrap_or_else(|error| self.push_reply(command, Reply::error(error.text())));
        self.push_request(command, merge);
    }

    fn push_parts(&mut self, command: &'static Command, db: u16, args: Args<'_>) -> Result<Merge, Error> {
        let mut part = Part::default();
        if has_relative_ids(command, args) {
            part.state = State::NeedsJob(JobKind::ResolveIds);
        }
        let Some(routes) = self.cluster_routes()? else {
            self.push_part(part, command, db, args, None);
            return Ok(Merge::Whole);
        };
        let slots = match home_slot(db) {
            None => KeySlots::of(command, args),
            Some(home) if JobKind::in_database(command, db).is_none() => KeySlots::One(home),
            Some(_) => KeySlots::None,
        };
        let slot = match slots {
            KeySlots::One(slot) => slot,
            KeySlots::Several => {
                let layout = Layout::of(command, args).ok_or(CROSS_SLOT)?;
                let push =
                    |slot, args: Args<'_>| self.push_part(Part::default(), command, db, args, Some(slot));
                return layout.split(command, args, push);
            }
            KeySlots::None => match (self.options.keyless_shard, JobKind::of(command)) {
                (shard, Some(kind)) => {
                    part.state = State::NeedsJob(shard.map_or(kind, JobKind::OnShard));
                    KEYLESS_SLOT
                }
                (_, None) => self.keyless_slot(routes),
            },
        };
        classify::check_cluster_mode(routes, command, db, args)?;
        part.is_signal = classify::is_signal(command);
        routed::for_each_sha(command, args, &mut |_, _| part.checks_script = true);
        self.push_part(part, command, db, args, Some(slot));
        Ok(Merge::Whole)
    }

    pub(in crate::round) fn push_transaction(
        &mut self,
        transaction: &Transaction,
        db: u16,
        watched_on: &[ShardId],
    ) {
        let (command, args) = transaction.redacted_command();
        // The versions of a pinned database migrate with it.
        let watched_on = if db == 0 { watched_on } else { &[] };
        let merge = match self.route_transaction(transaction, command, db, &args) {
            Err(error) => self.push_reply(command, Reply::error(error.text())),
            // The slot has migrated between two WATCH commands.
            Ok(_) if watched_on.windows(2).any(|pair| pair[0] != pair[1]) => {
                self.push_reply(command, Reply::null_array(self.options.batch.protocol))
            }
            Ok((part, slot)) => {
                self.push_part(
                    Part { watched_on: watched_on.first().copied(), ..part },
                    command,
                    db,
                    &args,
                    slot,
                );
                let kept: Vec<_> =
                    transaction.replies().map(|(index, reply)| (index, reply.to_vec())).collect();
                if kept.is_empty() { Merge::Whole } else { Merge::Splice(kept) }
            }
        };
        self.push_request(command, merge);
    }

    pub(in crate::round) fn withdraw(&mut self, count: usize, each: &mut dyn FnMut(u16, Args<'_>)) -> bool {
        if self.sole_shard.is_none() || self.parts.len() != self.requests.len() {
            return false;
        }
        let kept = self.parts.len() - count;
        for command in (kept..self.parts.len()).map(|index| self.commands.get(index)) {
            self.request_bytes -= command.packed.len() + size_of::<Part>();
            each(command.db, &command.args());
        }
        self.commands.truncate(kept);
        self.parts.truncate(kept);
        self.requests.truncate(kept);
        true
    }

    fn route_transaction(
        &self,
        transaction: &Transaction,
        command: &Command,
        db: u16,
        args: Args<'_>,
    ) -> Result<(Part, Option<Slot>), Error> {
        let Some(routes) = self.cluster_routes()? else { return Ok((Part::default(), None)) };
        let of_keys =
            || transaction.watched_keys().fold(KeySlots::of(command, args), |slots, key| slots.with(&key));
        let slot = match home_slot(db).map_or_else(of_keys, KeySlots::One) {
            KeySlots::None => self.keyless_slot(routes),
            KeySlots::One(slot) => slot,
            KeySlots::Several => return Err(CROSS_SLOT),
        };
        let mut part = Part { is_signal: transaction.publishes(), ..Part::default() };
        transaction::for_each_command(args, &mut |command, args| {
            part.is_signal |= classify::is_signal(command);
            part.needs_all_slots |=
                classify::needs_all_slots(command, db) && self.options.keyless_shard.is_none();
            routed::for_each_sha(command, args, &mut |_, _| part.checks_script = true);
        });
        Ok((part, Some(slot)))
    }

    /// The routes; `None` in standalone mode.
    fn cluster_routes(&self) -> Result<Option<&Routes>, Error> {
        let routes = self.routes.as_deref().ok_or(Error::new(crate::round::NOT_SERVED))?;
        Ok((routes.mode == Mode::Cluster).then_some(routes))
    }

    fn keyless_slot(&self, routes: &Routes) -> Slot {
        let chosen = routes.shards().iter().find(|(shard, _)| Some(*shard) == self.options.keyless_shard);
        chosen.and_then(|(_, slots)| slots.iter().next()).unwrap_or(KEYLESS_SLOT)
    }

    fn push_reply(&mut self, command: &'static Command, reply: Reply) -> Merge {
        self.reply_bytes += reply.encoded.len();
        self.push_part(Part { state: State::Done(reply), ..Part::default() }, command, 0, &[b""], None);
        Merge::Whole
    }

    #[inline]
    fn push_part(
        &mut self,
        part: Part,
        command: &'static Command,
        db: u16,
        args: Args<'_>,
        slot: Option<Slot>,
    ) {
        let bytes_before = self.commands.size_bytes();
        if self.parts.len() == 1 {
            // A pipeline: skips the first steps of growing the buffers.
            self.parts.reserve(RESERVED_PARTS);
            self.requests.reserve(RESERVED_PARTS);
            self.commands.reserve(RESERVED_PARTS * bytes_before.min(SMALL_BYTES));
        }
        let owner = self.routes.as_deref().and_then(|routes| classify::owner(routes, slot));
        let fits =
            !self.ends_in_large && bytes_before <= MAX_BATCH_BYTES && self.parts.len() < MAX_BATCH_COMMANDS;
        let is_plain = matches!(part.state, State::Waiting)
            && !part.needs_all_slots
            && (part.watched_on.is_none() || part.watched_on == owner);
        self.sole_shard =
            owner.filter(|_| is_plain && (self.parts.is_empty() || fits && self.sole_shard == owner));
        self.commands.push(command, db, args, slot);
        let bytes = self.commands.size_bytes() - bytes_before;
        self.ends_in_large = bytes > LARGE_BYTES;
        self.request_bytes += bytes + size_of::<Part>();
        self.parts.push(Part { request: self.requests.len(), ..part });
    }

    /// Adds the request of the parts since the last one.
    fn push_request(&mut self, command: &'static Command, merge: Merge) {
        let start = self.requests.last().map_or(0, |last| last.parts.end);
        self.request_bytes += merge.size_bytes();
        self.requests.push(Request { command, parts: start..self.parts.len(), merge });
    }
}

/// Whether a blocking read may have a position that depends on when it runs.
fn has_relative_ids(command: &Command, args: Args<'_>) -> bool {
    command.flags.has(Flags::BLOCKING)
        && args.iter().any(|arg| {
            matches!((command.name, arg.first()), ("xread", Some(b'$')) | ("ts.read", Some(b'$' | b'+')))
        })
}
