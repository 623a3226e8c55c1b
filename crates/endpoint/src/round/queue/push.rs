//! Turns a client's command into the parts of the queue.

use super::span::Span;
use super::{LARGE_BYTES, Part, Queue, Request, State};
use crate::round::classify::{self, KEYLESS_SLOT};
use crate::round::job::JobKind;
use crate::round::reply::{CROSS_SLOT, Reply};
use crate::round::split::{self, Merge};
use crate::script_routes::{ScriptCall, ScriptRoute};
use crate::{MAX_BATCH_BYTES, MAX_BATCH_COMMANDS, Routes, Scope};
use kvorum_cluster::{CrossSlot, Mode, ShardId};
use kvorum_keyspace::command::transaction::{self, Transaction};
use kvorum_keyspace::command::{KeySlots, blocking, routed};
use kvorum_keyspace::{Args, Command, Error, Flags, Slot, cross_slot, home_slot, slot_of};
use std::sync::Arc;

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
            KeySlots::One(_) if command.flags.has(Flags::SORTS) && self.coordinates(command, db, args) => {
                return self.push_across_slots(command, args);
            }
            KeySlots::One(slot) => slot,
            KeySlots::Several if self.cross_slot() != CrossSlot::No => {
                cross_slot::check(command, args)?;
                return self.push_across_slots(command, args);
            }
            KeySlots::Several if split::is_splittable(command, args) => {
                return self.push_split(command, args);
            }
            KeySlots::Several => return Err(CROSS_SLOT),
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
        part.needs_wave = classify::needs_wave(command);
        routed::for_each_sha(command, args, &mut |_, _| part.checks_script = true);
        if command.flags.has(Flags::RUNS_SCRIPT) {
            self.route_script(&mut part, command, db, args, slot);
        }
        self.push_part(part, command, db, args, Some(slot));
        Ok(Merge::Whole)
    }

    /// Adds a command whose keys are in several slots of database 0, while `cross-slot` is on.
    #[inline(never)]
    fn push_across_slots(&mut self, command: &'static Command, args: Args<'_>) -> Result<Merge, Error> {
        let is_atomic = self.has_prepared_rounds || self.cross_slot() == CrossSlot::Atomic;
        let is_splittable = split::is_splittable(command, args);
        if command.flags.has(Flags::WATCHES) || is_splittable && command.is_write() && !is_atomic {
            return self.push_split(command, args);
        }
        let mut span = Span::of(command, args, std::iter::empty());
        span.needs_coordinator = cross_slot::needs_coordinator(command, args);
        span.finds_keys = span.needs_coordinator;
        let slot = span.slots[0];
        let needs_wave = classify::needs_wave(command);
        let mut part = Part { is_signal: classify::is_signal(command), needs_wave, ..Part::default() };
        let mut merge = Merge::Whole;
        let target = self.routes.as_deref().and_then(|routes| span.target(routes));
        let is_split = if self.has_prepared_rounds {
            command.is_read() || fits_round(command, args)
        } else {
            !is_atomic
        };
        if is_splittable && is_split && target.is_none_or(|target| target.is_coordinator) {
            merge = self.push_split(command, args)?;
            if !self.has_prepared_rounds {
                merge = merge.validated();
            }
            part.state = State::Unused;
        }
        if command.flags.has(Flags::BLOCKING) && blocking::timeout_index(command, args).is_some() {
            span.needs_coordinator = true;
            part.state = State::NeedsJob(JobKind::Block);
        }
        part.span = Some(span);
        routed::for_each_sha(command, args, &mut |_, _| part.checks_script = true);
        if command.flags.has(Flags::RUNS_SCRIPT) {
            self.route_script(&mut part, command, 0, args, slot);
        }
        self.push_part(part, command, 0, args, Some(slot));
        Ok(merge)
    }

    /// Adds one part for each slot of a command in database 0.
    fn push_split(&mut self, command: &'static Command, args: Args<'_>) -> Result<Merge, Error> {
        let needs_wave = !fits_round(command, args);
        self.has_split |= !command.flags.has(Flags::WATCHES);
        split::by_slot(command, args, |slot, args| {
            self.push_part(Part { needs_wave, ..Part::default() }, command, 0, args, Some(slot));
        })
    }

    /// Lets a part that runs scripts use other slots than its own, if `cross-slot` is on.
    #[inline(never)]
    fn route_script(&mut self, part: &mut Part, command: &Command, db: u16, args: Args<'_>, slot: Slot) {
        if db != 0 {
            return;
        }
        if self.cross_slot() == CrossSlot::No {
            part.needs_wave = true;
            return;
        }
        part.runs_script = true;
        let route = match self.routes.as_deref() {
            // Where there are no rounds, a script gains nothing by staying in its slots.
            Some(routes) if self.has_prepared_rounds && classify::has_one_owner(routes) => None,
            _ => {
                Some(self.script_routes.route(ScriptCall::of(slot, command, args, self.has_prepared_rounds)))
            }
        };
        part.roams = !matches!(route, Some(ScriptRoute::Trusted | ScriptRoute::InOrder));
        part.needs_wave |= route != Some(ScriptRoute::Trusted);
        let is_confined = self.has_prepared_rounds && !part.roams;
        self.commands.options.scope =
            if is_confined { Scope::Declared } else { Scope::Shard { reports_quiet: false } };
        if route.is_some_and(|route| route != ScriptRoute::Trusted) {
            part.widen(slot).needs_coordinator |= route == Some(ScriptRoute::Coordinator);
        }
    }

    /// Whether a command finds keys that it does not name, and the coordinator runs it for this client.
    fn coordinates(&self, command: &Command, db: u16, args: Args<'_>) -> bool {
        db == 0 && self.cross_slot() != CrossSlot::No && cross_slot::needs_coordinator(command, args)
    }

    /// The setting, as it applies to this client.
    pub(super) fn cross_slot(&self) -> CrossSlot {
        let routes = self.routes.as_deref().filter(|_| self.options.may_cross_slots);
        routes.map_or(CrossSlot::No, |routes| routes.cross_slot)
    }

    pub(in crate::round) fn push_transaction(
        &mut self,
        transaction: &Transaction,
        db: u16,
        watched_on: &[(Slot, ShardId)],
    ) {
        let (command, args) = transaction.redacted_command();
        // The versions of a pinned database migrate with it.
        let watched_on = if db == 0 { watched_on } else { &[] };
        let merge = match self.route_transaction(transaction, command, db, &args) {
            Err(error) => self.push_reply(command, Reply::error(error.text())),
            // The slot has migrated between two WATCH commands.
            Ok((Part { span: None, .. }, _)) if watched_on.windows(2).any(|pair| pair[0].1 != pair[1].1) => {
                self.push_reply(command, Reply::null_array(self.options.batch.protocol))
            }
            Ok((mut part, slot)) => {
                match &mut part.span {
                    Some(span) => span.watched_on = watched_on.to_vec(),
                    None => part.watched_on = watched_on.first().map(|(_, shard)| *shard),
                }
                if let Some(slot) = slot.filter(|_| std::mem::take(&mut part.runs_script)) {
                    self.route_script(&mut part, command, db, &args, slot);
                }
                self.push_part(part, command, db, &args, slot);
                let kept: Vec<_> =
                    transaction.replies().map(|(index, reply)| (index, reply.to_vec())).collect();
                if kept.is_empty() { Merge::Whole } else { Merge::Splice(kept) }
            }
        };
        self.push_request(command, merge);
    }

    /// Pushes the unanswered commands again, after a conversion. In standalone mode, each of them is one part, and
    /// none is in flight between two rounds.
    #[cold]
    pub(super) fn plan_for_cluster_mode(&mut self) {
        let new = Queue::new(self.routes.clone(), Arc::clone(&self.script_routes), self.options.clone());
        let old = std::mem::replace(self, new);
        for (index, (request, part)) in old.requests.into_iter().zip(old.parts).enumerate().skip(old.answered)
        {
            let db = old.commands.get(index).db;
            let args = old.commands.get(index).args();
            if let State::Done(reply) = part.state {
                self.push_reply(request.command, reply);
                self.push_request(request.command, request.merge);
            } else if let Some(transaction) =
                Transaction::from_command(&args).filter(|_| request.command.transaction)
            {
                let owner = |key: Vec<u8>| Some((slot_of(&key), part.watched_on?));
                self.push_transaction(
                    &transaction,
                    db,
                    &Vec::from_iter(transaction.watched_keys().filter_map(owner)),
                );
                // Its command is redacted, so only the old request has the replies that are to be spliced in.
                if let Some(Request { merge: merge @ Merge::Splice(_), .. }) = self.requests.last_mut() {
                    self.request_bytes += request.merge.size_bytes();
                    *merge = request.merge;
                }
            } else {
                self.push(request.command, db, &args);
            }
        }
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
        let mut part = Part { is_signal: transaction.publishes(), ..Part::default() };
        let slot = match home_slot(db).map_or_else(of_keys, KeySlots::One) {
            KeySlots::None => self.keyless_slot(routes),
            KeySlots::One(slot) => slot,
            KeySlots::Several if self.cross_slot() == CrossSlot::No => return Err(CROSS_SLOT),
            KeySlots::Several => {
                cross_slot::check(command, args)
                    .map_err(|error| Error::owned(transaction::refused(command, error.text())))?;
                part.span.insert(Span::of(command, args, transaction.watched_keys())).slots[0]
            }
        };
        transaction::for_each_command(args, &mut |command, args| {
            part.is_signal |= classify::is_signal(command);
            part.needs_wave |= command.flags.has(Flags::SEARCHES);
            part.runs_script |= command.flags.has(Flags::RUNS_SCRIPT);
            let needs_all_slots =
                classify::needs_all_slots(command, db) && self.options.keyless_shard.is_none();
            if !self.coordinates(command, db, args) {
                part.needs_all_slots |= needs_all_slots;
            } else if needs_all_slots || command.flags.has(Flags::SORTS) {
                let span = part.widen(slot);
                span.finds_keys = true;
                span.covers_all_keys |= needs_all_slots;
                span.needs_coordinator |= !needs_all_slots;
            }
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
        if let Some(span) = &part.span {
            self.has_spans = true;
            self.request_bytes += span.size_bytes();
        }
        let is_plain = matches!(part.state, State::Waiting)
            && part.span.is_none()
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

/// Whether the parts of a split command may run in a prepared round. Those of a write must all succeed there.
fn fits_round(command: &Command, args: Args<'_>) -> bool {
    (!command.is_write() || command.flags.has(Flags::SPLIT_WRITE))
        && args.iter().map(|arg| arg.len()).sum::<usize>() <= LARGE_BYTES
}

/// Whether a blocking read may have a position that depends on when it runs.
fn has_relative_ids(command: &Command, args: Args<'_>) -> bool {
    command.flags.has(Flags::BLOCKING)
        && args.iter().any(|arg| {
            matches!((command.name, arg.first()), ("xread", Some(b'$')) | ("ts.read", Some(b'$' | b'+')))
        })
}
