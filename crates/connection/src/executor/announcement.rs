//! Shows commands to client-side caching before they run, and to monitors.
//!
//! A key that is remembered only after its read could change in between, and would then stay in a cache for good.

use crate::client::tracking::TrackingFeed;
use crate::client::{Client, monitor};
use crate::port::Port;
use kvorum_keyspace::command::routed;
use kvorum_keyspace::command::transaction::{self, Part};
use kvorum_keyspace::{Args, Command};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

/// Who has to learn of some commands.
#[derive(Clone, Copy)]
pub struct Announcement<'a> {
    pub(crate) tracker: Option<ReadTracker<'a>>,
    /// The monitors, and the client's address that they see.
    pub monitors: Option<(MonitorAudience, SocketAddr)>,
}

/// What remembers the keys that a client reads.
#[derive(Clone, Copy)]
pub enum ReadTracker<'a> {
    /// The table of the client's own port. `after_caching` says that CLIENT CACHING applies.
    Table { client: &'a Client, after_caching: bool },
    /// The feed of the link to the client's endpoint.
    Feed(&'a Arc<TrackingFeed>),
}

/// Whose monitors see a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MonitorAudience {
    Port,
    PortAndEndpoints,
}

impl MonitorAudience {
    pub(super) fn listens(self, port: &Port) -> bool {
        match self {
            MonitorAudience::Port => !port.monitors.is_empty(),
            MonitorAudience::PortAndEndpoints => port.is_monitored(),
        }
    }
}

/// The lines of some commands that monitors have not seen yet.
pub(super) struct MonitorLines {
    audience: MonitorAudience,
    lines: Vec<u8>,
    /// Where those of each command end.
    ends: Vec<usize>,
}

impl MonitorLines {
    /// Shows the first `commands`.
    pub(super) fn show(mut self, port: &Port, commands: usize) {
        self.ends.truncate(commands);
        match (self.audience, &self.lines[..self.ends.last().copied().unwrap_or(0)]) {
            (_, []) => {}
            (MonitorAudience::Port, lines) => port.notify_own_monitors(lines),
            (MonitorAudience::PortAndEndpoints, lines) => port.notify_monitors(lines),
        }
    }
}

impl Announcement<'_> {
    /// Announces commands, each with its database and arguments. Usually nobody listens, and they are not unpacked.
    #[inline(always)]
    pub(crate) fn make<'a>(
        self,
        port: &Port,
        commands: impl IntoIterator<Item = (&'static Command, u16, impl Deref<Target = [&'a [u8]]>)>,
    ) {
        if let Some(lines) = self.prepare(port, commands) {
            lines.show(port, usize::MAX);
        }
    }

    /// Like [`make`](Self::make), but returns the lines for the monitors.
    #[inline(always)]
    pub(super) fn prepare<'a>(
        self,
        port: &Port,
        commands: impl IntoIterator<Item = (&'static Command, u16, impl Deref<Target = [&'a [u8]]>)>,
    ) -> Option<Box<MonitorLines>> {
        if self.tracker.is_none() && self.monitors.is_none() {
            return None;
        }
        let mut lines = Vec::new();
        let mut ends = Vec::new();
        for (command, db, args) in commands {
            self.add(port, command, db, &args, &mut lines);
            ends.extend(self.monitors.is_some().then_some(lines.len()));
        }
        self.monitors.map(|(audience, _)| Box::new(MonitorLines { audience, lines, ends }))
    }

    fn add(self, port: &Port, command: &Command, db: u16, args: Args<'_>, lines: &mut Vec<u8>) {
        match self.tracker {
            Some(ReadTracker::Table { client, after_caching }) => {
                port.tracking.runs(client, command, args, after_caching, port.max_tracked_keys());
            }
            Some(ReadTracker::Feed(feed)) => port.tracking.feed_runs(feed, command, args),
            None => {}
        }
        let Some((_, address)) = self.monitors else { return };
        let mut show = |db: u16, args: Args<'_>| {
            let command = port.server.commands.acl.lookup(args[0]).and_then(|top| top.resolve(args).ok());
            // More lines would only take memory: these disconnect every monitor already.
            if let Some(command) = command.filter(|_| lines.len() <= monitor::OUTBOX_BYTES) {
                lines.extend(monitor::line(&address, db, command, args).unwrap_or_default());
            }
        };
        if command.transaction {
            show_transaction(db, args, &mut show);
        } else if let Some(args) = routed::shown(command, args) {
            show(db, args);
        }
    }
}

/// Shows a packed transaction as its client sent it.
fn show_transaction(db: u16, args: Args<'_>, show: &mut dyn FnMut(u16, Args<'_>)) {
    let spelled = |name: &'static [u8]| transaction::spelling(args, name);
    show(db, &[spelled(b"MULTI")]);
    for part in args.iter().skip(2).filter_map(|packed| transaction::part(packed).ok()) {
        match part {
            Part::Data(_, db, args) => show(db, &args),
            Part::Message(args, false) => show(db, &[spelled(b"PUBLISH"), args[0], args[1]]),
            Part::Message(args, true) => show(db, &[spelled(b"SPUBLISH"), args[0], args[1]]),
            Part::Encoded(_) | Part::Hello(..) => {}
        }
    }
    show(db, &[spelled(b"EXEC")]);
}
