//! Stands between openraft and its log store. Every decision of openraft passes here before it has an effect, so this is where the
//! replica's [state](crate::replica::State), its lease and its promise learn of it.
//!
//! A vote for a candidate waits until the promise to a leader is over. A change that can never be right stops the replica.
//!
//! Rare waits are boxed, because openraft moves the largest of these futures for every command.

use std::{io, sync::Arc, sync::atomic::Ordering};

use openraft::{
    EntryPayload, LogState,
    alias::{EntryOf, LogIdOf, VoteOf},
    storage::{IOFlushed, RaftLogStorage},
};

use super::{
    log_reader::LogReader,
    log_store::LogStore,
    types::{NOBODY, Types, from_engine, position, record},
};
use crate::{
    replica::{Event, ReplicaContext},
    wal::Record,
};

/// The log of a replica.
pub(super) struct GuardedLog {
    store: LogStore,
    shared: Arc<ReplicaContext>,
    /// A truncation waits for the next append or purge. openraft truncates before it installs a snapshot, and may then drop acknowledged
    /// entries that only the snapshot replaces. They have to stay until the snapshot is on the disk.
    truncation: Option<Truncation>,
}

struct Truncation {
    after: Option<LogIdOf<Types>>,
}

impl GuardedLog {
    pub(super) fn new(shared: Arc<ReplicaContext>) -> GuardedLog {
        GuardedLog { store: LogStore(shared.log.clone()), shared, truncation: None }
    }

    fn take_ticket(&self, mut entry: EntryOf<Types>) -> EntryOf<Types> {
        if let EntryPayload::Normal(data) = &mut entry.payload
            && let Some(ticket) = data.ticket.take()
        {
            self.shared.tickets.push(position(entry.log_id), ticket);
        }
        entry
    }

    async fn truncate(&mut self) -> io::Result<()> {
        match self.truncation.take() {
            Some(Truncation { after }) => self.store.truncate_after(after).await,
            None => Ok(()),
        }
    }
}

impl RaftLogStorage<Types> for GuardedLog {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.store.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.store.clone())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        self.store.read_committed().await
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let (shared, own) = (&self.shared, from_engine(vote));
        let _saving = shared.ballots.save();
        shared.lease.vote_saved(own);
        shared.machine.voted(own.term);
        let promised = shared.follower_lease.change(&own);
        shared.checked(|state| state.vote(own))?;
        let follows = own.committed && own.replica != shared.me;
        if follows {
            // The request that brought this vote is about to be acknowledged.
            shared.follower_lease.accept(&own);
        } else if !own.committed {
            // An elected leader need not wait: it has the votes of a majority, whose promises were over.
            if !promised.is_zero() {
                Box::pin(shared.until_stopped(shared.follower_lease.is_over())).await?;
            }
            if own.replica != NOBODY {
                tracing::info!(group = shared.group.0, term = own.term, candidate = own.replica, "voted");
            }
        }
        Box::pin(shared.until_stopped(self.store.save_vote(vote))).await??;
        if follows {
            shared.follower_lease.follow(&own);
        }
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.shared.checked(|state| state.commit(committed.map_or(0, |last| last.index + 1)))?;
        self.store.save_committed(committed).await?;
        self.shared.commit_changed.notify_one();
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        let records: Vec<Record> =
            entries.into_iter().map(|entry| self.take_ticket(entry)).map(record).collect();
        let leads = self.shared.checked(|state| state.append(&records))?;
        if !self.shared.log.has_room() {
            Box::pin(self.shared.until_stopped(self.shared.room())).await?;
        }
        self.truncate().await?;
        let (shared, last) = (self.shared.clone(), records.last().map(Record::position));
        shared.writing.fetch_add(1, Ordering::Relaxed);
        let written = move |result: io::Result<()>| {
            shared.writing.fetch_sub(1, Ordering::Relaxed);
            match (&result, last) {
                (Err(error), _) => shared.mailbox.notify(Event::Failed(error.to_string())),
                (Ok(()), Some(last)) if leads => {
                    shared.update(|state| state.matched(last.term, shared.me, last.index))
                }
                (Ok(()), _) => {}
            }
            flushed.io_completed(result);
        };
        self.shared.log.append(records, Box::new(written));
        if leads {
            self.shared.appended.notify_waiters();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, after: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.shared.checked(|state| state.truncate(after.map(position)))?;
        self.shared.tickets.truncate(after.map_or(0, |last| last.index + 1));
        self.truncation = Some(Truncation { after });
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        self.shared.checked(|state| state.purge(position(upto)))?;
        self.truncate().await?;
        self.store.purge(upto).await
    }
}
