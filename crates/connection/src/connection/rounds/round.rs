//! The commands that a connection sends over links, and the session's replies between them.

use crate::client::watches::Watches;
use crate::command::DeferredReply;
use crate::connection::batch::{BATCH_BYTES, BatchOptions, Observer};
use kvorum_endpoint::round::Rounds;
use kvorum_keyspace::{Command, Flags};
use kvorum_resp::RespSink;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::time::Instant;
use tokio::time::Sleep;

/// Commands that were read together. Once started, it takes no more.
pub(in crate::connection) struct Round {
    pub(in crate::connection) commands: Rounds,
    pub(in crate::connection) order: ReplyOrder,
    pub(in crate::connection) options: BatchOptions,
    pub(in crate::connection) state: RoundState,
    /// When the first command arrived.
    pub(in crate::connection) arrived: Instant,
    /// Runs while the client may have left.
    pub(in crate::connection) departure: Option<Pin<Box<Sleep>>>,
    /// Runs once it has closed its connection.
    pub(in crate::connection) patience: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::connection) enum RoundState {
    Open,
    /// It has not started, but the client's user, name or tracking has changed since it was opened.
    Outdated,
    Running,
    /// Its blocking command is being cancelled, because the connection is closing.
    Cancelling,
}

/// Where the session's replies belong among those of the commands.
#[derive(Default)]
pub(in crate::connection) struct ReplyOrder {
    pushed: usize,
    answered: usize,
    /// The numbers of the commands whose replies the client does not want.
    muted: VecDeque<usize>,
    /// The numbers of the commands that read the [tie-breaker](crate::port::tie_breaker), and their arrivals.
    tie_breakers: VecDeque<(usize, Instant)>,
    /// Each entry with the number of commands before it.
    between: VecDeque<(usize, Between)>,
    replies: Vec<u8>,
    observer_bytes: usize,
    /// The number of WATCH commands, and of those that no other command follows.
    watches: usize,
    trailing_watches: usize,
    pub(in crate::connection) awaited: VecDeque<AwaitedReply>,
}

/// The reply of an observer that has started, and the finished replies that wait behind it.
pub(in crate::connection) struct AwaitedReply {
    pub(in crate::connection) reply: DeferredReply,
    pub(in crate::connection) muted: bool,
    pub(in crate::connection) following: RespSink,
}

/// What the session answers between two commands.
pub(in crate::connection) enum Between {
    /// See [`ReplyOrder::replies`].
    Replies(Range<usize>),
    Observer(Observer),
}

impl Round {
    pub(in crate::connection) fn has_started(&self) -> bool {
        matches!(self.state, RoundState::Running | RoundState::Cancelling)
    }

    /// Whether a command with these settings can join.
    #[inline]
    pub(in crate::connection) fn takes(&self, command: &Command, options: BatchOptions) -> bool {
        // The messages of a batch are published before its replies, so they would overtake a waiting PUBLISH.
        let may_publish = || {
            command.transaction
                || command.flags.has(Flags::RUNS_SCRIPT)
                || command.flags.has(Flags::RUNS_TRANSACTION)
        };
        self.state == RoundState::Open
            && !(self.order.observer_bytes > 0 && may_publish())
            && (self.order.between.is_empty() || !command.flags.has(Flags::BLOCKING))
            && self.options.protocol == options.protocol
            && self.options.no_touch == options.no_touch
            && self.commands.accepts(command)
    }

    /// Answers the WATCH commands without running them, if no other command follows one. Returns their number.
    pub(in crate::connection) fn withdraw_watches(&mut self, watches: &mut Watches) -> Option<usize> {
        let count = self.order.watches;
        if count != self.order.trailing_watches
            || !self.order.muted.is_empty()
            || !self.commands.withdraw(count, &mut |db, args| watches.withdraw(db, &args[1..]))
        {
            return None;
        }
        self.order.replace_watches();
        Some(count)
    }

    /// Size of the requests, and of the session's replies.
    pub(in crate::connection) fn size_bytes(&self) -> usize {
        self.commands.request_bytes() + self.order.size_bytes()
    }
}

impl ReplyOrder {
    #[inline]
    pub(in crate::connection) fn push_command(&mut self, command: &Command, muted: bool) {
        if muted {
            self.muted.push_back(self.pushed);
        }
        let is_watch = command.flags.has(Flags::WATCHES);
        self.watches += usize::from(is_watch);
        self.trailing_watches = if is_watch { self.trailing_watches + 1 } else { 0 };
        self.pushed += 1;
    }

    pub(in crate::connection) fn push_replies(&mut self, replies: &[u8]) {
        let start = self.replies.len();
        self.replies.extend_from_slice(replies);
        match self.between.back_mut() {
            Some((before, Between::Replies(last))) if *before == self.pushed && last.end == start => {
                last.end = self.replies.len()
            }
            _ => self.between.push_back((self.pushed, Between::Replies(start..self.replies.len()))),
        }
    }

    pub(in crate::connection) fn push_observer(&mut self, observer: Observer) {
        self.observer_bytes += observer.args.iter().map(Vec::len).sum::<usize>();
        self.between.push_back((self.pushed, Between::Observer(observer)));
    }

    /// Notes that the last command reads the tie-breaker.
    pub(in crate::connection) fn mark_tie_breaker(&mut self, arrived: Instant) {
        self.tie_breakers.push_back((self.pushed - 1, arrived));
    }

    /// When the next command to be answered arrived, if it has that mark. Removes the mark.
    #[inline]
    pub(in crate::connection) fn take_tie_breaker(&mut self) -> Option<Instant> {
        Some(self.tie_breakers.pop_front_if(|(marked, _)| *marked == self.answered)?.1)
    }

    /// Records the reply to the next command. Returns whether the client wants it.
    #[inline]
    pub(in crate::connection) fn answer(&mut self) -> bool {
        let is_wanted = self.muted.pop_front_if(|muted| *muted == self.answered).is_none();
        self.answered += 1;
        is_wanted
    }

    /// The next entry that precedes all unanswered commands.
    #[inline]
    pub(in crate::connection) fn pop_ready(&mut self) -> Option<Between> {
        self.between.pop_front_if(|(before, _)| *before <= self.answered).map(|(_, entry)| entry)
    }

    pub(in crate::connection) fn replies(&self, range: Range<usize>) -> &[u8] {
        &self.replies[range]
    }

    pub(in crate::connection) fn has_watch(&self) -> bool {
        self.watches > 0
    }

    /// Puts `OK` in the place of each trailing WATCH.
    fn replace_watches(&mut self) {
        let all = self.pushed;
        self.pushed -= std::mem::take(&mut self.trailing_watches);
        self.watches = 0;
        let first_later = self.between.partition_point(|(before, _)| *before <= self.pushed);
        let mut later = self.between.split_off(first_later);
        for commands in self.pushed + 1..=all {
            self.push_replies(b"+OK\r\n");
            while let Some((_, entry)) = later.pop_front_if(|(before, _)| *before == commands) {
                self.between.push_back((self.pushed, entry));
            }
        }
    }

    pub(in crate::connection) fn is_full(&self) -> bool {
        self.size_bytes() >= BATCH_BYTES
    }

    fn size_bytes(&self) -> usize {
        let waiting: usize = self.awaited.iter().map(|awaited| awaited.following.bytes().len()).sum();
        self.replies.len() + self.observer_bytes + waiting
    }
}
