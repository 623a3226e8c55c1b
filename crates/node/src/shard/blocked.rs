//! Replies to commands that wait for a key (BLPOP, XREAD with BLOCK).
//!
//! Such a command is answered long after its entry was applied. When it begins to wait, the client's connection gets a [`Waiter`], and the leader
//! keeps the other end here. A later entry then serves the command, and its reply goes through that channel. If another leader begins instead, the
//! command was certainly not served, because every entry of the old leader that is in the log was applied before.

use crate::shard::sessions::{CachedPart, Recorder, ReplyCache};
use kvorum_cluster::BatchTag;
use kvorum_keyspace::{Clients, NullSink, Sink};
use kvorum_replica::{ReplySink, Revoker, Served};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// The leader's end of a wait.
struct BlockedClient {
    out: Box<dyn ReplySink>,
    served: oneshot::Sender<Served>,
}

/// The waits of the clients of this leader.
#[derive(Default)]
pub(crate) struct BlockedClients {
    /// By number.
    letters: Mutex<BTreeMap<u64, BlockedClient>>,
    /// Number of replies sent so far.
    sent: AtomicU64,
    /// The waits that the proposer has to end before any other batch.
    revoked: Arc<Mutex<Vec<u64>>>,
}

impl BlockedClients {
    /// A command begins to wait. `out` has the form of its reply.
    pub(crate) fn open(&self, id: u64, out: Box<dyn ReplySink>) -> oneshot::Receiver<Served> {
        let (served, outcome) = oneshot::channel();
        self.letters.lock().insert(id, BlockedClient { out, served });
        outcome
    }

    pub(crate) fn revoker(&self, id: u64) -> Revoker {
        Revoker::new(id, Arc::clone(&self.revoked))
    }

    pub(crate) fn take_revoked(&self) -> Vec<u64> {
        std::mem::take(&mut self.revoked.lock())
    }

    /// Number of commands that waited and were served so far.
    pub(crate) fn served(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// The waits whose clients have gone without ending them.
    pub(crate) fn abandoned(&self) -> Vec<u64> {
        let letters = self.letters.lock();
        letters.iter().filter(|(_, letter)| letter.served.is_closed()).map(|(id, _)| *id).collect()
    }

    /// Forgets a wait that its client has ended. Returns false if the command was served before.
    pub(crate) fn close(&self, id: u64) -> bool {
        self.letters.lock().remove(&id).is_some()
    }

    /// Another leader begins: nobody who waits is served any more.
    pub(crate) fn return_all(&self) {
        let letters = std::mem::take(&mut *self.letters.lock());
        for letter in letters.into_values() {
            let _ = letter.served.send(Served::Not);
        }
    }

    /// The state comes from another server, so nobody knows who was served.
    pub(crate) fn lose_all(&self) {
        self.letters.lock().clear();
    }
}

/// Collects the replies of one entry.
pub(crate) struct Wakeups<'a> {
    blocked_clients: &'a BlockedClients,
    /// The wait whose reply may be written now.
    open: Option<(u64, BlockedClient)>,
    done: Vec<BlockedClient>,
    null: NullSink,
    pub(crate) cache: &'a ReplyCache,
    /// The batch of the command whose reply may be written now, if it has a session.
    tag: Option<BatchTag>,
    /// Takes that reply if the client is not on this replica.
    recorder: Option<Recorder<'static>>,
}

impl<'a> Wakeups<'a> {
    pub(crate) fn new(blocked_clients: &'a BlockedClients, cache: &'a ReplyCache) -> Wakeups<'a> {
        Wakeups {
            blocked_clients,
            open: None,
            done: Vec::new(),
            null: NullSink,
            cache,
            tag: None,
            recorder: None,
        }
    }

    pub(crate) fn blocked_clients(&self) -> &'a BlockedClients {
        self.blocked_clients
    }

    /// The sink for the reply to a waiting command.
    pub(crate) fn sink(&mut self, waiter: u64, tag: Option<BatchTag>) -> &mut dyn Sink {
        self.put_back();
        self.open = self.blocked_clients.letters.lock().remove(&waiter).map(|letter| (waiter, letter));
        self.tag = tag;
        match (&mut self.open, tag) {
            (Some((_, letter)), _) => &mut *letter.out,
            (None, Some(tag)) => {
                let recorder = self.recorder.get_or_insert_default();
                recorder.begin(tag, self.cache.reply_limit());
                recorder
            }
            (None, None) => &mut self.null,
        }
    }

    /// The command whose reply could have been written goes on waiting.
    fn put_back(&mut self) {
        if let Some((id, letter)) = self.open.take() {
            self.blocked_clients.letters.lock().insert(id, letter);
        }
    }

    /// Sends the replies. The clients may have disconnected; that is no error.
    pub(crate) fn send(mut self) {
        self.put_back();
        self.blocked_clients.sent.fetch_add(self.done.len() as u64, Ordering::Relaxed);
        for letter in self.done {
            let _ = letter.served.send(Served::Reply(letter.out));
        }
    }
}

impl Clients for Wakeups<'_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.sink(waiter, None)
    }

    fn served(&mut self, _: u64) {
        if let Some(tag) = self.tag.take() {
            let contents = match &self.open {
                Some((_, letter)) => letter.out.contents(),
                None => self.recorder.as_ref().and_then(Recorder::contents),
            };
            self.cache.store(tag, None, contents, CachedPart::whole());
        }
        self.done.extend(self.open.take().map(|(_, letter)| letter));
    }

    fn displaced(&mut self, waiter: u64) {
        self.put_back();
        let letter = self.blocked_clients.letters.lock().remove(&waiter);
        if let Some(letter) = letter {
            let _ = letter.served.send(Served::Not);
        }
    }
}
