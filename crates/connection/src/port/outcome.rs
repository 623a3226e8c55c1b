//! The outcome of a batch of commands: the encoded replies, and the effects that the connection has to carry out.

use crate::acl::{self, Context, Denied, User};
use crate::client::monitor;
use crate::client::pubsub::counts::CountScope;
use crate::client::tracking::ChangeCount;
use crate::limits::memory::rejections::OomCause;
use crate::limits::throttle;
use crate::port::backend::own;
use crate::port::in_flight::Abandonment;
use crate::port::long_reads::ReadClient;
use crate::port::server::ScriptCaller;
use crate::port::{OpenPort, Port};
use crate::stats::costs::CommandCost;
use crate::stats::errors::ErrorCounts;
use crate::stats::slowlog::SlowCommand;
use crate::stats::standalone_uses::UsedFeatures;
use crate::stats::{Tally, clock};
use bytes::Bytes;
use kvorum_keyspace::{
    Args, Called, Command, Error, KeyMiss, Outcome, ScriptSlots, Severity, Sink, Slot, Watched,
};
use kvorum_replica::{ForwardedReplies, LongRead, Publication, ReplySink, SinkContents, Waiter};
use kvorum_resp::{Protocol, RespSink};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

/// Room for the usual reply to a client that waits for a key.
const WAITING_BYTES: usize = 64;

/// At least so many of the last slow commands of a batch are kept.
const SLOW_COMMANDS: usize = 1024;
/// Most denials of one batch that reach ACL LOG.
const DENIALS: usize = 128;
/// Marks the misses of a script that have no resolved place. They follow its changes.
const UNPLACED: usize = usize::MAX;

/// The outcome of a batch. It dereferences to the sink of its replies.
#[derive(Debug, Default)]
pub struct BatchOutcome {
    sink: RespSink,
    /// Commands that run for at least this long are noted in `slow`.
    slow_after: Option<Duration>,
    /// Slow commands.
    slow: Vec<SlowCommand>,
    /// While the port measures the cost of commands: where the reply of the next one begins.
    measured_until: Option<usize>,
    /// Keys that the client watches.
    watched: Vec<Watched>,
    /// Messages that are not sent yet.
    publications: Vec<Publication>,
    /// For the first of them: how many changes of their entry come before each.
    places: Vec<usize>,
    /// Whether `keymiss` notifications were enabled when the batch was dispatched.
    wants_misses: bool,
    /// Misses that are not announced yet.
    misses: Vec<KeyMiss>,
    /// In a draft: how many places of messages and of misses are [resolved](ReplySink::resolve_places).
    resolved_places: usize,
    resolved_misses: usize,
    /// The changes that the port had seen when the batch was dispatched.
    changes_before: ChangeCount,
    /// Whether messages were sent.
    has_published: bool,
    /// The commands that transactions and scripts have run.
    calls: Tally,
    /// What the commands of scripts and transactions need standalone mode for.
    pub features: UsedFeatures,
    /// The `OOM` errors that scripts have caught.
    caught_oom: u64,
    /// The errors inside replies, and those that scripts have caught.
    inner_errors: ErrorCounts,
    /// The lines for monitors about the commands of scripts.
    monitored: Vec<u8>,
    /// The port of the replica that runs the batch.
    port: Option<Arc<dyn OpenPort>>,
    /// The number of the client.
    author: u64,
    /// Its user, unless that may do everything.
    pub user: Option<Arc<User>>,
    /// The commands of scripts that this user may not run, each with the number of its reply.
    denials: Vec<(usize, Denied)>,
    /// Set when the command waits for a key.
    waiter: Option<Waiter>,
    /// The batch came over a link, so its endpoint publishes its messages.
    pub is_for_endpoint: bool,
    /// Stops the long reads of such a batch.
    pub cancellation: Option<CancellationToken>,
    /// Set if such a batch writes.
    pub abandonment: Option<Abandonment>,
    /// See [`Sink::crosses_slots`].
    pub crosses_slots: bool,
    pub script_slots: ScriptSlots,
}

impl BatchOutcome {
    /// An empty outcome.
    pub fn new(protocol: Protocol) -> BatchOutcome {
        BatchOutcome { sink: RespSink::new(protocol), ..BatchOutcome::default() }
    }

    /// From now on notes commands that run for at least this long; `None` for none.
    pub fn watch_for_slow(&mut self, slow_after: Option<Duration>) {
        self.slow_after = slow_after;
    }

    /// Takes the slow commands noted so far.
    pub(crate) fn take_slow(&mut self) -> Vec<SlowCommand> {
        std::mem::take(&mut self.slow)
    }

    /// Takes the denials of scripts and the numbers of their replies, for a caller that knows their client.
    pub(crate) fn take_denials(&mut self) -> Vec<(usize, Denied)> {
        std::mem::take(&mut self.denials)
    }

    /// Takes the keys that WATCH has named.
    pub fn take_watched(&mut self) -> Vec<Watched> {
        std::mem::take(&mut self.watched)
    }

    /// Sets the client, and the port that transactions and scripts see.
    pub fn belongs_to(&mut self, client: u64, port: impl FnOnce() -> Arc<dyn OpenPort>) {
        self.author = client;
        let port = self.port.get_or_insert_with(port).port();
        self.wants_misses = port.announces_misses();
        self.changes_before = port.tracking.changes();
        let is_measured = port.costs.are_measured(port.settings.cluster_slot_stats_enabled.get());
        self.measured_until = is_measured.then(|| self.sink.mark());
    }

    /// Its scripts read keys whose changes this port does not see.
    pub fn reads_other_shards(&mut self) {
        self.changes_before = ChangeCount::UNKNOWN;
    }

    /// The size of the replies since the last call, while the port measures the cost of commands.
    fn take_reply_bytes(&mut self) -> Option<usize> {
        let end = self.sink.mark();
        self.measured_until.as_mut().map(|start| end.saturating_sub(std::mem::replace(start, end)))
    }

    fn note_if_slow(&mut self, command: &'static Command, args: Args<'_>, took: Duration) {
        if self.slow_after.is_none_or(|after| took < after) {
            return;
        }
        // With a low threshold, a script could otherwise fill the memory with its commands.
        if self.slow.len() >= 2 * SLOW_COMMANDS {
            self.slow.drain(..SLOW_COMMANDS);
        }
        self.slow.push(SlowCommand::new(command, args, took));
    }

    fn port(&self) -> Option<&Port> {
        self.port.as_deref().map(|open| &**open.port())
    }

    /// The time since the port was opened.
    fn uptime(&self) -> Duration {
        self.port().map_or(Duration::ZERO, |port| clock::since(port.started))
    }

    /// Counts the commands of transactions and scripts, and shows the latter to the monitors of the port.
    /// Announces the remaining misses there, too.
    pub(crate) fn report_calls(&mut self, tally: &mut Tally) {
        tally.take_from(&mut self.calls);
        let Some(port) = self.port.as_deref().map(OpenPort::port) else { return };
        for (code, count) in std::mem::take(&mut self.inner_errors).iter() {
            port.stats.add_errors(code.as_bytes(), count);
        }
        if self.caught_oom > 0 {
            port.stats.oom.record(OomCause::Data, std::mem::take(&mut self.caught_oom));
        }
        for miss in std::mem::take(&mut self.misses) {
            port.announce_miss(miss);
        }
        if !self.monitored.is_empty() {
            port.notify_monitors(&std::mem::take(&mut self.monitored));
        }
    }

    /// Whether messages were sent since the last call.
    pub(crate) fn take_has_published(&mut self) -> bool {
        std::mem::take(&mut self.has_published)
    }

    /// Takes the messages that are not sent yet.
    pub fn take_publications(&mut self) -> Vec<Publication> {
        self.places.clear();
        std::mem::take(&mut self.publications)
    }

    /// Whether the command waits for a key.
    pub fn is_blocked(&self) -> bool {
        self.waiter.is_some()
    }

    /// Takes the wait of the command, if it waits for a key. Then there is no reply yet.
    pub fn take_waiter(&mut self) -> Option<Waiter> {
        self.waiter.take()
    }

    /// The replies alone.
    pub fn into_sink(self) -> RespSink {
        self.sink
    }

    /// Empties it for another batch.
    pub fn clear(&mut self) {
        self.sink.clear();
        self.clear_effects();
    }

    fn clear_effects(&mut self) {
        self.take_reply_bytes();
        self.slow.clear();
        self.watched.clear();
        self.publications.clear();
        self.places.clear();
        self.misses.clear();
        self.calls = Tally::default();
        self.caught_oom = 0;
        self.inner_errors.clear();
        self.monitored.clear();
        self.denials.clear();
    }

    /// Takes replies and effects, for the server that has forwarded the batch.
    pub fn take_forwarded(&mut self) -> ForwardedReplies {
        let (encoded, count, errors) = self.sink.take_counted();
        let (publications, watched) = (self.take_publications(), self.take_watched());
        ForwardedReplies { encoded: encoded.into(), count, errors, publications, watched }
    }

    /// Appends the replies and effects of a batch that another server has run.
    pub fn append_forwarded(&mut self, other: &ForwardedReplies) {
        self.sink.append_counted(&other.encoded, other.count, &other.errors);
        self.publications.extend(other.publications.iter().cloned());
        self.watched.extend(other.watched.iter().cloned());
    }
}

impl Deref for BatchOutcome {
    type Target = RespSink;

    #[inline]
    fn deref(&self) -> &RespSink {
        &self.sink
    }
}

impl DerefMut for BatchOutcome {
    #[inline]
    fn deref_mut(&mut self) -> &mut RespSink {
        &mut self.sink
    }
}

impl Sink for BatchOutcome {
    fn simple(&mut self, text: &str) {
        self.sink.simple(text);
    }

    fn error(&mut self, text: &[u8]) {
        // The connection counts whole replies, which leaves out the commands of a transaction.
        if let Some(port) = self.port().filter(|_| self.sink.is_inside_reply()) {
            port.stats.oom.record_reply(text);
            self.inner_errors.add(text, 1);
        }
        self.sink.error(text);
    }

    #[inline]
    fn int(&mut self, value: i64) {
        self.sink.int(value);
    }

    #[inline]
    fn bulk(&mut self, bytes: &[u8]) {
        self.sink.bulk(bytes);
    }

    fn null(&mut self) {
        self.sink.null();
    }

    fn null_array(&mut self) {
        self.sink.null_array();
    }

    fn array(&mut self, len: usize) {
        self.sink.array(len);
    }

    fn map(&mut self, len: usize) {
        self.sink.map(len);
    }

    fn set(&mut self, len: usize) {
        self.sink.set(len);
    }

    fn pairs(&mut self, len: usize) {
        self.sink.pairs(len);
    }

    fn pair(&mut self) {
        self.sink.pair();
    }

    fn entries(&mut self, len: usize) {
        self.sink.entries(len);
    }

    fn entry(&mut self) {
        self.sink.entry();
    }

    fn big_number(&mut self, digits: &[u8]) {
        self.sink.big_number(digits);
    }

    fn double(&mut self, value: f64) {
        self.sink.double(value);
    }

    fn decimal(&mut self, text: &str) {
        self.sink.decimal(text);
    }

    fn boolean(&mut self, value: bool) {
        self.sink.boolean(value);
    }

    fn verbatim(&mut self, format: &str, text: &[u8]) {
        self.sink.verbatim(format, text);
    }

    #[inline]
    fn ok(&mut self) {
        self.sink.ok();
    }

    fn encoded(&mut self, reply: &[u8]) {
        self.sink.encoded(reply);
    }

    fn publish(&mut self, channel: &[u8], message: &[u8], sharded: bool) {
        let bytes = Bytes::copy_from_slice;
        self.publications.push(Publication {
            channel: bytes(channel),
            message: bytes(message),
            sharded,
            id: None,
            reply_offset: self.sink.bytes().len(),
        });
    }

    fn place_messages(&mut self, effects: usize) {
        self.places.resize(self.publications.len(), effects);
        for miss in self.misses.iter_mut().rev().take_while(|miss| miss.effects == UNPLACED) {
            miss.effects = effects;
        }
    }

    fn script_runs(&mut self, command: &Command, args: Args<'_>) {
        if let Some(port) = self.port().filter(|port| !port.tracking.is_empty()) {
            port.tracking.script_runs(
                self.author,
                command,
                args,
                self.changes_before,
                port.max_tracked_keys(),
            );
        }
    }

    fn caught(&mut self, code: &[u8], count: u64) {
        self.inner_errors.add(code, count);
        if code == b"OOM" {
            self.caught_oom += count;
        }
    }

    fn rejected(&mut self, command: &'static Command) {
        self.calls.reject(command);
    }

    fn wants_misses(&self) -> bool {
        self.wants_misses
    }

    fn missed(&mut self, misses: Vec<KeyMiss>) {
        self.misses.extend(misses);
    }

    fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        let Some(port) = self.port() else { return 0 };
        let scope = if self.is_for_endpoint { CountScope::Endpoint } else { port.count_scope() };
        port.server.channels.receivers(channel, sharded, scope)
    }

    fn permits(&mut self, db: u16, args: Args<'_>, is_attempt: bool) -> Outcome {
        let Some(user) = &self.user else { return Ok(()) };
        let command = acl::named(user.catalog().lookup(args[0]).ok_or(Error::SYNTAX)?, args);
        let Err(denial) = user.check(command, db, args) else { return Ok(()) };
        match denial.object(command, args) {
            None if !is_attempt => return Ok(()),
            Some((reason, object)) if is_attempt && self.denials.len() < DENIALS => {
                self.denials
                    .push((self.sink.replies(), Denied::new(reason, Context::Script, object, &user.name)));
            }
            _ => {}
        }
        Err(denial.error(command, Context::Script, &user.name))
    }

    fn readable(&self, db: u16, args: Args<'_>) -> Option<kvorum_keyspace::Readable> {
        Some(self.user.clone()?.readable_keys(db, args))
    }

    fn expects_all_shards(&self) -> bool {
        self.is_for_endpoint
    }

    fn crosses_slots(&self) -> bool {
        self.crosses_slots
    }

    fn script_slots(&self) -> ScriptSlots {
        self.script_slots
    }

    fn is_resp3(&self) -> bool {
        self.sink.is_resp3()
    }

    fn set_resp3(&mut self, is_resp3: bool) {
        self.sink.set_resp3(is_resp3);
    }

    fn server_command(&self, args: Args<'_>) -> Option<&'static Command> {
        let command = self.port()?.server.commands.acl.lookup(args[0])?;
        command.resolve(args).ok().or(command.opaque.then_some(command))
    }

    fn serve(
        &mut self,
        command: &'static Command,
        call: (u16, Args<'_>),
        resp3: bool,
        script: &mut dyn Sink,
    ) -> Outcome {
        let port = self.port.as_deref().ok_or(Error::new("ERR The port of this shard is not open"))?;
        let protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let run =
            port.port().server.run_for_script.get().ok_or(Error::new("ERR This process runs no scripts"))?;
        let caller = ScriptCaller { is_for_endpoint: self.is_for_endpoint, user: self.user.clone() };
        run(port, caller, command, call, protocol, script)
    }

    fn begins_call(&self) -> u64 {
        self.uptime().as_nanos() as u64
    }

    fn called(&mut self, Called { command, db, args, began, error, in_script }: Called<'_>) {
        let took = self.uptime().saturating_sub(Duration::from_nanos(began));
        self.calls.call(command, 1, took);
        self.features.add_nested(command, db, args);
        if let Some(error) = error {
            self.calls.fail(command, error.text());
        }
        self.note_if_slow(command, args, took);
        // Monitors have seen the commands of a transaction when they were queued. More lines than an outbox holds disconnect them anyway.
        let is_monitored = in_script && self.port().is_some_and(|port| port.is_monitored());
        if is_monitored && self.monitored.len() <= monitor::OUTBOX_BYTES {
            self.monitored.extend(monitor::line(&"lua", db, command, args).unwrap_or_default());
        }
    }

    fn author(&self) -> u64 {
        self.author
    }

    fn log(&mut self, severity: Severity, text: &[u8]) {
        let text = String::from_utf8_lossy(text);
        match severity {
            Severity::Debug | Severity::Verbose => debug!(%text, "script log message"),
            Severity::Notice => info!(%text, "script log message"),
            Severity::Warning => warn!(%text, "script log message"),
        }
    }

    fn watched(&mut self, watched: Watched) {
        self.watched.push(watched);
    }
}

impl ReplySink for BatchOutcome {
    fn not_served(&mut self, slot: Slot) {
        self.sink.not_served(slot);
    }

    #[inline]
    fn mark(&self) -> usize {
        self.sink.mark()
    }

    fn rewind(&mut self, mark: usize) {
        self.sink.rewind(mark);
        // The commands will run again.
        self.clear_effects();
    }

    fn retract(&mut self, mark: usize) {
        self.sink.rewind(mark);
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.sink.is_full()
    }

    fn is_cut(&self) -> bool {
        self.sink.is_cut()
    }

    fn is_abandoned(&self) -> bool {
        self.abandonment.as_ref().is_some_and(Abandonment::has_happened)
    }

    fn contents(&self) -> Option<SinkContents<'_>> {
        let BatchOutcome { sink, watched, publications, .. } = self;
        let is_complete = !sink.is_cut() && !sink.has_unserved();
        is_complete.then(|| SinkContents { encoded: sink.bytes(), watched, publications })
    }

    fn another(&self) -> Box<dyn ReplySink> {
        // While the client waits there is time to reserve memory for its reply.
        let sink = RespSink::with_capacity(self.sink.protocol(), WAITING_BYTES);
        Box::new(BatchOutcome { sink, author: self.author, ..BatchOutcome::default() })
    }

    fn draft(&self) -> Box<dyn ReplySink> {
        let sink = self.sink.draft(self.port().map(|port| port.server.allowance.meter()));
        let (slow_after, port, author) = (self.slow_after, self.port.clone(), self.author);
        Box::new(BatchOutcome {
            measured_until: self.measured_until.map(|_| sink.mark()),
            sink,
            slow_after,
            port,
            author,
            user: self.user.clone(),
            is_for_endpoint: self.is_for_endpoint,
            abandonment: self.abandonment.clone(),
            crosses_slots: self.crosses_slots,
            script_slots: self.script_slots,
            wants_misses: self.wants_misses,
            changes_before: self.changes_before,
            ..BatchOutcome::default()
        })
    }

    fn append_draft(&mut self, draft: Box<dyn ReplySink>) {
        let mut draft = own(draft);
        let replies = self.sink.replies();
        self.denials.extend(draft.denials.drain(..).map(|(index, denied)| (replies + index, denied)));
        for publication in &mut draft.publications {
            publication.reply_offset += self.sink.bytes().len();
        }
        self.sink.take_draft(std::mem::take(&mut draft.sink));
        self.take_reply_bytes();
        self.slow.append(&mut draft.slow);
        if let places @ [first, ..] = &draft.places[..draft.resolved_places] {
            self.places.resize(self.publications.len(), *first);
            self.places.extend(places);
        }
        self.misses.extend(draft.misses.drain(..draft.resolved_misses));
        self.publications.append(&mut draft.publications);
        self.misses.extend(draft.misses.drain(..).map(|miss| KeyMiss { effects: UNPLACED, ..miss }));
        self.calls.take_from(&mut draft.calls);
        self.features.extend(draft.features);
        self.caught_oom += draft.caught_oom;
        for (code, count) in draft.inner_errors.iter() {
            self.inner_errors.add(code.as_bytes(), count);
        }
        self.monitored.append(&mut draft.monitored);
    }

    fn resolve_places(&mut self, sequence: u64, effects: usize) {
        while let Some(place) = self.places.get_mut(self.resolved_places)
            && *place as u64 <= sequence
        {
            *place = effects;
            self.resolved_places += 1;
        }
        while let Some(miss) = self.misses.get_mut(self.resolved_misses)
            && miss.effects as u64 <= sequence
        {
            miss.effects = effects;
            self.resolved_misses += 1;
        }
    }

    fn send_messages(&mut self, notify: &mut dyn FnMut(usize)) {
        let has_messages = !self.publications.is_empty() || !self.misses.is_empty();
        let Some(open) = self.port.as_deref().filter(|_| has_messages) else { return };
        let replica = open.backend();
        let context = open.context(replica.as_deref());
        let sent = if self.is_for_endpoint { 0 } else { self.publications.len() };
        let mut places = self.places.drain(..).take(sent);
        let mut publications = self.publications.drain(..sent);
        let mut misses = self.misses.drain(..).peekable();
        loop {
            let effects = places.next().unwrap_or(usize::MAX);
            while let Some(miss) = misses.next_if(|miss| miss.effects <= effects) {
                notify(miss.effects);
                context.port.announce_miss(miss);
            }
            let Some(publication) = publications.next() else { return };
            notify(effects);
            context.publish(publication);
            self.has_published = true;
        }
    }

    fn busy_after(&self) -> Duration {
        self.port().map_or(Duration::MAX, |port| port.settings.busy_after())
    }

    fn begins_long_read(&self, command: &'static Command) -> Option<Arc<dyn LongRead>> {
        throttle::give_way();
        let port = self.port()?;
        let client = match &self.cancellation {
            Some(cancellation) => ReadClient::Link(cancellation.clone()),
            None if self.is_for_endpoint => ReadClient::Server,
            None => port.clients.get(self.author).map_or(ReadClient::Server, ReadClient::Connection),
        };
        Some(port.long_reads.begin(command, client))
    }

    fn waits(&mut self, waiter: Waiter) {
        self.waiter = Some(waiter);
    }

    #[inline]
    fn slow_after(&self) -> Option<Duration> {
        self.slow_after
    }

    fn slow(&mut self, command: &'static Command, args: Args<'_>, took: Duration) {
        self.note_if_slow(command, args, took);
    }

    fn measures_costs(&self) -> bool {
        self.measured_until.is_some()
    }

    fn record_cost(&mut self, db: u16, command: &'static Command, args: Args<'_>, took: Duration) {
        if let Some(reply_bytes) = self.take_reply_bytes()
            && let Some(port) = self.port().filter(|_| command.is_read() || command.is_write())
        {
            let metrics = port.settings.cluster_slot_stats_enabled.get();
            port.costs.record(metrics, db, command, args, CommandCost::of(args, took, reply_bytes));
        }
    }
}
