//! Seeded runs against a model of a shard that delays, drops and reorders whatever the protocol allows.

use super::*;
use bytes::Bytes;
use kvorum_cluster::SplitMix64;
use kvorum_keyspace::argv;
use std::collections::BTreeMap;

const CLIENTS: usize = 4;
const WRITES: usize = 25;

/// The reply to a write is its position in `executed`.
struct Shard {
    random: SplitMix64,
    sessions: Vec<Session>,
    executed: Vec<Bytes>,
    /// Whether replies are evicted, and entries take longer than the hold time.
    is_lossy: bool,
}

#[derive(Default)]
struct Session {
    is_closed: bool,
    is_forgotten: bool,
    replies: BTreeMap<u32, (u64, usize)>,
}

impl Shard {
    fn one_in(&mut self, chances: u64) -> bool {
        self.random.draw().is_multiple_of(chances)
    }

    fn delay(&mut self) -> Duration {
        if self.is_lossy && self.one_in(15) {
            2 * HOLD
        } else {
            Duration::from_millis(self.random.draw() % 30)
        }
    }

    fn apply(&mut self, request: Request<'_>) -> Vec<Response> {
        match request {
            Request::Batch(batch) => {
                let is_returned = self.one_in(20);
                let migrates = self.one_in(20);
                let session = &mut self.sessions[batch.session as usize];
                session.is_closed |= migrates;
                let not_run = Response::Reply(batch.tag, Status::NotRun);
                if session.is_closed {
                    return vec![Response::Closed(batch.session), not_run];
                }
                if is_returned {
                    return vec![not_run];
                }
                session.replies.insert(batch.tag.lane, (batch.tag.number, self.executed.len()));
                let reply = Status::Done(integer(self.executed.len()));
                self.executed.push(batch.packed.slice_ref(argv::argument(&batch.packed, 1).unwrap()));
                vec![Response::Reply(batch.tag, reply)]
            }
            Request::Open { previous, unanswered } => {
                if let Some(previous) = previous {
                    self.sessions[previous.id as usize].is_closed = true;
                }
                let opened = Response::Opened(key(self.sessions.len() as u64), SlotSet::all());
                self.sessions.push(Session::default());
                let verdict = |tag| Response::Reply(tag, self.verdict(previous.unwrap(), tag));
                unanswered.into_iter().map(verdict).chain([opened]).collect()
            }
            Request::Forget(key) => {
                self.sessions[key.id as usize] =
                    Session { is_closed: true, is_forgotten: true, ..Session::default() };
                Vec::new()
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    fn verdict(&mut self, key: SessionKey, tag: Tag) -> Status {
        let is_evicted = self.is_lossy && self.one_in(5);
        let session = &self.sessions[key.id as usize];
        match session.replies.get(&tag.lane) {
            _ if is_evicted || session.is_forgotten => Status::Done(Outcome::Unknown),
            Some(&(number, reply)) if number == tag.number => Status::Done(integer(reply)),
            _ => Status::NotRun,
        }
    }
}

/// Applies a request after a delay, even if its link has ended by then.
async fn commit(shard: Arc<Mutex<Shard>>, frame: Frame, link: mpsc::UnboundedSender<Response>) {
    let request = Request::decode(&frame).unwrap();
    let times_out = shard.lock().one_in(20);
    if let (Request::Batch(batch), true) = (&request, times_out) {
        let _ = link.send(Response::Reply(batch.tag, Status::InDoubt));
    }
    let delay = shard.lock().delay();
    sleep(delay).await;
    let mut responses = shard.lock().apply(request);
    if shard.lock().one_in(2) {
        responses.reverse();
    }
    for response in responses {
        let _ = link.send(response);
        sleep(Duration::from_millis(2)).await;
    }
}

async fn serve(shard: Arc<Mutex<Shard>>, mut leader: Leader) {
    let (sender, mut responses) = mpsc::unbounded_channel();
    while !shard.lock().one_in(30) {
        tokio::select! {
            biased;
            Some(response) = responses.recv() => leader.send(response).await,
            frame = leader.receive() => {
                let Some(frame) = frame else { return };
                tokio::spawn(commit(Arc::clone(&shard), frame, sender.clone()));
            }
        }
    }
    let hangs = shard.lock().one_in(20);
    if hangs {
        sleep(HOLD).await;
    }
}

async fn client(router: Router, id: usize) -> Vec<(String, Outcome)> {
    let mut history = Vec::new();
    for number in 0..WRITES {
        let name = format!("{id}:{number}");
        let (_, outcome) = send(&router, &format!("INCR {name}")).await;
        if outcome == Outcome::Unavailable {
            sleep(Duration::from_secs(1)).await;
        }
        history.push((name, outcome));
    }
    history
}

/// Checks single execution, true replies and order. Returns the number of writes without a reply.
async fn run(seed: u64, is_lossy: bool) -> usize {
    let shard = Shard { random: SplitMix64::new(seed), sessions: Vec::new(), executed: Vec::new(), is_lossy };
    let shard = Arc::new(Mutex::new(shard));
    let mut fixture = Fixture::new();
    let mut clients = futures::future::join_all((0..CLIENTS).map(|id| client(fixture.router.clone(), id)));
    let histories = loop {
        tokio::select! {
            biased;
            histories = &mut clients => break histories,
            Some(leader) = fixture.links.recv() => drop(tokio::spawn(serve(Arc::clone(&shard), leader))),
            () = sleep(Duration::from_millis(200)), if seed.is_multiple_of(2) => fixture.elect(),
        }
    };
    drop(fixture);
    sleep(3 * HOLD).await;
    let executed = &shard.lock().executed;
    let mut failures = 0;
    for history in histories {
        let mut order = Vec::new();
        for (name, outcome) in history {
            let runs: Vec<_> = (0..executed.len()).filter(|&index| executed[index] == name).collect();
            match (&outcome, &runs[..]) {
                (Outcome::Unknown, [] | [_]) | (Outcome::Unavailable, []) => failures += 1,
                (_, &[index]) if outcome == integer(index) => {}
                _ => panic!("seed {seed}: {name} ran at {runs:?}, and got {outcome:?}"),
            }
            order.extend(runs);
        }
        assert!(order.is_sorted(), "seed {seed}: a write overtook an earlier one");
    }
    failures
}

#[tokio::test(start_paused = true)]
async fn every_write_runs_once_and_gets_its_reply() {
    for seed in 0..25 {
        assert_eq!(run(seed, false).await, 0, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn writes_with_unknown_outcomes_are_neither_repeated_nor_overtaken() {
    let mut failures = 0;
    for seed in 0..25 {
        failures += run(seed, true).await;
    }
    assert!(failures > 60, "only {failures} writes failed");
}
