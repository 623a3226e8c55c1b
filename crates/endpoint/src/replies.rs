//! The outcome of a batch, and its encoded replies.

use bytes::Bytes;
use kvorum_cluster::{Mandate, ShardId, ShardPosition};
use kvorum_keyspace::Watched;

/// How a batch ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// At least one command ran. Commands without a reply did not run, and must be routed again.
    Replies(Replies),
    /// Definite: the routes have changed, and the commands must be routed again.
    Reroute,
    /// Definite: the blocked command was cancelled before it was served.
    Cancelled,
    /// Definite: the shard lacks a script that the batch names by its digest.
    MissingScript,
    /// Definite: the command with this index has to run on the coordinator.
    NeedsCoordinator(usize),
    /// Definite: no leader was reached within the hold time.
    Unavailable,
    /// Definite: each command gets this error.
    Refused(String),
    /// Indefinite. The batch cannot run after a later batch from the same router to the same shard.
    Unknown,
    /// Indefinite: the replies exceeded their limit or the memory for clients.
    TooLarge,
}

/// The replies to the first commands of a batch, and their effects on the client.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replies {
    /// The replies in RESP. A large buffer counts in the memory budget until it is dropped.
    pub encoded: Bytes,
    /// The number of replies.
    pub count: usize,
    /// For each error: the index of the reply, and its offset in `encoded`.
    pub errors: Vec<(usize, usize)>,
    /// The versions that WATCH has read.
    pub watched: Vec<Watched>,
    /// Messages from transactions and scripts, which the endpoint must publish.
    pub messages: Vec<Message>,
    /// For how many microseconds no multi-slot write had changed a slot that the batch has read, as of its end.
    /// Zero unless the batch [has asked](crate::Scope::reports_quiet), and for recovered replies.
    pub quiet_us: u64,
    /// The position since which the keys of the batch have not changed, if it
    /// [has asked](crate::BatchOptions::reports_last_change).
    pub last_change: Option<Box<ShardPosition>>,
    /// The conditions under which the replies may be used.
    pub provisos: Option<Box<Provisos>>,
}

/// What a leader says about the validity of replies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Provisos {
    /// The batch follows another, and is not in the log. It must run again if that one does.
    pub is_unlogged: bool,
    /// The leader has not confirmed that it leads. The router delivers the replies once witnesses have.
    pub mandate: Option<Mandate>,
    /// For each reply, if the batch has asked: in how many milliseconds something expires that it has read.
    pub lifetimes_ms: Vec<Option<u64>>,
}

/// A position that each of some shards has reached.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Positions(pub Vec<(ShardId, ShardPosition)>);

impl Positions {
    /// Whether these replies of a shard were already current when the positions were taken.
    pub fn confirm(&self, shard: ShardId, replies: &Replies) -> bool {
        let known = self.0.iter().find(|(own, _)| *own == shard);
        known.zip(replies.last_change.as_deref()).is_some_and(|((_, known), change)| known.includes(*change))
    }
}

/// A pub/sub message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The channel.
    pub channel: Bytes,
    /// The payload.
    pub message: Bytes,
    /// Whether it came from SPUBLISH.
    pub sharded: bool,
    /// In the part of a prepared round: a place in [`Replies::encoded`] that belongs to the reply of its command.
    pub reply_offset: usize,
}

impl Replies {
    /// Counts the replies in `encoded` and finds the errors. Returns `None` if one is incomplete.
    pub fn parse(encoded: Bytes) -> Option<Replies> {
        let mut replies = Replies { encoded, ..Replies::default() };
        let mut offset = 0;
        while let Some(&kind) = replies.encoded.get(offset) {
            if kind == b'-' {
                replies.errors.push((replies.count, offset));
            }
            offset += reply_len(&replies.encoded[offset..])?;
            replies.count += 1;
        }
        Some(replies)
    }

    /// Takes the messages, each with the index of its command.
    pub(crate) fn take_messages(&mut self) -> Vec<(usize, Message)> {
        if self.messages.is_empty() {
            return Vec::new();
        }
        let ends: Vec<usize> = kvorum_resp::reply_ends(&self.encoded).collect();
        let index_of = |message: &Message| ends.partition_point(|end| *end <= message.reply_offset);
        self.messages.drain(..).map(|message| (index_of(&message), message)).collect()
    }

    /// The encoded replies, one at a time.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.encoded[..];
        (1..=self.count).map_while(move |number| {
            let len = if number == self.count { rest.len() } else { reply_len(rest)? };
            rest.split_off(..len)
        })
    }
}

/// The length of the first RESP2 or RESP3 value; `None` if it is incomplete.
pub fn reply_len(bytes: &[u8]) -> Option<usize> {
    kvorum_resp::reply_ends(bytes).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_split_at_their_ends() {
        let values = ["+OK\r\n", "-ERR x\r\n", "$2\r\n\r\n\r\n", "*-1\r\n", "%1\r\n_\r\n*2\r\n-E\r\n$-1\r\n"];
        let replies = Replies::parse(values.concat().into()).unwrap();
        assert_eq!(replies.iter().collect::<Vec<_>>(), values.map(str::as_bytes));
        assert_eq!(replies.errors, [(1, 5)]);
        for value in values {
            assert!((0..value.len()).all(|cut| reply_len(&value.as_bytes()[..cut]).is_none()), "{value}");
        }
    }
}
