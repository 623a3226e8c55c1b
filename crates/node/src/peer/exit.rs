//! Whether a server that was told to stop can exit without costing a Raft group its majority.

use kvorum_cluster::ServerId;
use kvorum_proto::admin::ExitFacts;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// An older answer may be from before a restart.
const VALID_FOR: Duration = Duration::from_secs(1);

/// What the servers tell each other while one of them waits for its exit.
#[derive(Default)]
pub(crate) struct ExitPoll {
    is_open: AtomicBool,
    answers: Mutex<BTreeMap<ServerId, (Duration, ExitFacts)>>,
}

impl ExitPoll {
    pub(crate) fn open(&self) {
        self.is_open.store(true, Relaxed);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Relaxed)
    }

    pub(crate) fn learn(&self, server: ServerId, facts: ExitFacts, now: Duration) {
        self.answers.lock().insert(server, (now, facts));
    }

    /// Amends a server's answer before it gets this one's, so that both cannot take themselves for the first.
    pub(crate) fn learn_waiting(&self, server: ServerId) {
        self.answers.lock().entry(server).and_modify(|(_, facts)| facts.awaits_exit = true);
    }

    /// Whether a group with this many voters needs `me`. `present` are its other voters that run.
    pub(crate) fn is_needed(&self, me: ServerId, voters: usize, present: &[ServerId], now: Duration) -> bool {
        let answers = self.answers.lock();
        let facts = |server: &ServerId| {
            answers.get(server).filter(|(at, _)| now < *at + VALID_FOR).map(|(_, facts)| *facts)
        };
        // Of two servers that wait, the lower ID goes first. Otherwise each would rely on the other.
        let stays = |server: &&ServerId| {
            facts(server).is_some_and(|it| !it.is_unready && (!it.awaits_exit || **server > me))
        };
        let all_stop = present.iter().all(|server| facts(server).is_some_and(|it| it.awaits_exit));
        let majority = voters / 2 + 1;
        let can_waiting_help = majority < voters && present.len() + 1 >= majority && !all_stop;
        can_waiting_help && present.iter().filter(stays).count() < majority
    }
}
