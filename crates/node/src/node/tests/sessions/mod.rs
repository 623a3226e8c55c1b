//! An endpoint learns what became of its batches, from the same leader or from its successor.

mod cross_slot;
mod large_replies;

use super::*;
use crate::shard::sessions::{Recorder, forward_replies};
use crate::{BatchVerdict, Reshard, ShardSession, SubmitError};
use kvorum_cluster::{BatchTag, SessionKey, ShardMachine};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Args, Keyspace, Readable, Sink, Slot, Watched, lookup};
use kvorum_memory::MemoryUse;
use kvorum_replica::{Batch, CHUNK_BYTES, ReadError, ReplySink, Served, SinkContents, Waiter};
use kvorum_resp::Protocol;
use std::any::Any;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};

const TOKEN: u128 = 7;
const INCR_SCRIPT: &str = "EVAL return(redis.call('INCR','n')) 0";

/// The RESP3 sink of a user who may find no series by its labels.
struct Client {
    sink: Recorder<'static>,
    waiter: Option<Waiter>,
    has_left: Arc<AtomicBool>,
}

fn client() -> Box<Client> {
    let mut sink = Recorder::default();
    sink.begin(BatchTag { session: 0, lane: 0, number: 1, is_resp3: true }, 64 << 20);
    Box::new(Client { sink, waiter: None, has_left: Arc::default() })
}

impl Sink for Client {
    forward_replies!();
    forward_replies! {
        watched(watched: Watched);
        publish(channel: &[u8], message: &[u8], sharded: bool);
    }

    fn readable(&self, _: u16, _: Args<'_>) -> Option<Readable> {
        Some(Rc::new(|_| false))
    }
}

impl ReplySink for Client {
    fn not_served(&mut self, _: Slot) {}
    fn mark(&self) -> usize {
        0
    }
    fn rewind(&mut self, _: usize) {
        *self = Client { has_left: Arc::clone(&self.has_left), ..*client() };
    }
    fn another(&self) -> Box<dyn ReplySink> {
        client()
    }
    fn draft(&self) -> Box<dyn ReplySink> {
        Box::new(Client { has_left: Arc::clone(&self.has_left), ..*client() })
    }
    fn is_abandoned(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }
    fn append_draft(&mut self, draft: Box<dyn ReplySink>) {
        let contents = draft.contents().unwrap();
        for publication in contents.publications {
            self.publish(&publication.channel, &publication.message, publication.sharded);
        }
        self.encoded(contents.encoded);
    }
    fn contents(&self) -> Option<SinkContents<'_>> {
        self.sink.contents()
    }
    fn waits(&mut self, waiter: Waiter) {
        self.waiter = Some(waiter);
    }
}

/// A line with commands separated by ` & ` is a transaction. In it, `+text` is a reply of the server.
fn batch_of(lines: &[&str]) -> Batch {
    let mut all = Batch::new();
    for line in lines {
        let mut transaction = Transaction::default();
        for part in line.split(" & ") {
            let args: Vec<&[u8]> = part.split(' ').map(str::as_bytes).collect();
            match lookup(args[0]) {
                Some(command) if part == *line => all.push(command, 0, &args),
                Some(command) => transaction.push(command, 0, &args),
                None if args[0] == b"PUBLISH" => transaction.publish(args[1], args[2], false),
                None => transaction.push_reply(format!("{part}\r\n").as_bytes()),
            }
        }
        if line.contains(" & ") {
            let (command, args) = transaction.command();
            all.push(command, 0, &args);
        }
    }
    all.comes_next();
    all
}

fn text(encoded: &[u8]) -> String {
    String::from_utf8_lossy(encoded).trim_end().replace("\r\n", " ")
}

fn texts(verdicts: &[BatchVerdict]) -> Vec<String> {
    let describe = |verdict: &BatchVerdict| match verdict {
        BatchVerdict::Replies(replies) => text(&replies.encoded),
        other => format!("{other:?}"),
    };
    verdicts.iter().map(describe).collect()
}

/// A session that sends one batch in each lane.
struct Link {
    shard: Shard,
    session: ShardSession,
    sent: Vec<(u32, u64)>,
}

impl Link {
    async fn open(town: &Town) -> Link {
        let shard = town.leading().await;
        let (session, _) = shard.open_session(TOKEN, None, &[]).await.unwrap();
        Link { shard, session, sent: Vec::new() }
    }

    fn key(&self) -> SessionKey {
        SessionKey { id: self.session.id(), token: TOKEN }
    }

    fn batch(&mut self, lines: &[&str]) -> Batch {
        let mut batch = batch_of(lines);
        let lane = self.sent.len() as u32;
        self.sent.push((lane, 1));
        self.session.tag(&mut batch, (lane, 1), Protocol::Resp3, b"app");
        batch
    }

    async fn run(&mut self, lines: &[&str]) -> Box<Client> {
        let batch = self.batch(lines);
        (self.shard.submit(batch, client()).await.unwrap() as Box<dyn Any>).downcast().unwrap()
    }

    async fn ask(&self, town: &Town) -> Vec<BatchVerdict> {
        town.leading().await.open_session(TOKEN + 1, Some(self.key()), &self.sent).await.unwrap().1
    }

    /// Asks the leader, and then its successor.
    async fn ask_twice(&self, town: &mut Town) -> [Vec<BatchVerdict>; 2] {
        let first = self.ask(town).await;
        town.kill(town.leader(&[1, 2, 3]).await);
        [first, self.ask(town).await]
    }
}

impl Town {
    async fn leading(&self) -> Shard {
        self.shard(self.leader(&[1, 2, 3]).await).unwrap()
    }

    async fn restart_all(&mut self) {
        for server in 1..=3 {
            self.kill(server);
        }
        for server in 1..=3 {
            self.start(server).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_replica_has_the_replies_until_it_loads_a_snapshot() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    let large = format!("APPEND large {}", "x".repeat(CHUNK_BYTES + 1));
    let publishing = "EVAL redis.call('PUBLISH','b','2')return(redis.call('INCR','n')) 0";
    let cases: [(&[&str], &str); 7] = [
        (&["WATCH n", "GET n", "INCR n", "HGETALL h", "INCR n", "GET n"], "+OK _ :1 %0 :2"),
        (
            &["INCR n & +PONG & PUBLISH a 1", "GET n", publishing, "EVAL_RO return(1) 0"],
            "*3 :3 +PONG :0 $1 3 :4",
        ),
        (
            &["EVAL_RO return(9) 0", "LPUSH n x"],
            ":9 -WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
        (&["STRLEN large", &large], &format!(":0 :{}", CHUNK_BYTES + 1)),
        (&["DEL absent"], "NotRun"),
        (&["EVAL return(1) 0"], "NotRun"),
        (&["GET n"], "NotRun"),
    ];
    // Adding a script to the script cache is a write.
    town.run(&["EVAL return(1) 0"]).await;
    for (lines, _) in cases {
        link.run(lines).await;
    }
    let [verdicts, of_successor] = link.ask_twice(&mut town).await;
    assert_eq!(texts(&verdicts), cases.map(|(_, replies)| replies));
    let [BatchVerdict::Replies(first), BatchVerdict::Replies(second), ..] = &verdicts[..] else { panic!() };
    assert_eq!([first.watched.len(), second.publications.len()], [1, 2]);
    assert_eq!(&second.encoded[second.publications[1].reply_offset..], b":4\r\n");
    assert_eq!(of_successor, verdicts);

    town.restart_all().await;
    assert_eq!(link.ask(&town).await, verdicts, "the log was replayed");
    sleep(Duration::from_secs(1)).await;
    for server in 1..=3 {
        town.shard(server).unwrap().snapshot().await.unwrap();
    }
    town.restart_all().await;
    assert_eq!(texts(&link.ask(&town).await)[3..5], ["Unknown", "NotRun"]);
    sleep(Duration::from_secs(70)).await;
    assert_eq!(texts(&link.ask(&town).await), ["Unknown"; 7], "the session has expired");
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_in_a_closed_session() {
    let town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    link.run(&["INCR n"]).await;
    link.ask(&town).await;
    assert!(link.session.closed().now_or_never().is_some());
    let shard = link.shard.clone();
    let large = format!("SET n {}", "x".repeat(CHUNK_BYTES + 1));
    let batches: [&[&str]; 6] = [
        &["GET n", "INCR n"],
        &["INCR n", INCR_SCRIPT],
        &["DEL absent"],
        &["GET n"],
        &["BLPOP l 0"],
        &[&large],
    ];
    for (n, lines) in (2..).zip(batches) {
        let neighbour = batch_of(&[if lines.contains(&INCR_SCRIPT) { INCR_SCRIPT } else { "INCR n" }]);
        let (fenced, other) =
            tokio::join!(shard.submit(link.batch(lines), client()), shard.submit(neighbour, client()));
        assert!(matches!(fenced, Err(SubmitError::SessionClosed)));
        assert_eq!(text(other.unwrap().contents().unwrap().encoded), format!(":{n}"));
    }
    assert_eq!(shard.read(&link.batch(&["GET n"]), &mut *client()).await, Err(ReadError::SessionClosed));
    assert!(!shard.try_read(&link.batch(&["GET n"]), &mut *client()));
    assert_eq!(texts(&link.ask(&town).await)[1..], ["NotRun"; 8]);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_command_has_run_only_once_it_is_served() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    let mut waiters = Vec::new();
    for _ in 0..3 {
        waiters.push(link.run(&["BLPOP l 0"]).await.waiter.unwrap());
    }
    assert!(link.shard.stop_waiting(waiters[0].id).await);
    link.run(&["EVAL return(redis.call('RPUSH','l','x')) 0"]).await;
    for verdicts in link.ask_twice(&mut town).await {
        assert_eq!(texts(&verdicts), ["NotRun", "*2 $1 l $1 x", "NotRun", ":1"]);
    }
    assert!(matches!(waiters[2].served.try_recv(), Ok(Served::Not)));
}

#[tokio::test(start_paused = true)]
async fn abandoned_sessions_are_closed_and_their_memory_is_freed() {
    let town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    link.run(&["INCR n"]).await;
    let _blocked = link.run(&["BLPOP l 0"]).await;
    assert!(link.shard.open_session(TOKEN, None, &[]).now_or_never().is_none());
    drop(link.session);
    eventually("no waiter", || link.shard.with_keyspace(Keyspace::waiters) == 0).await;
    let used = || [1, 2, 3].map(|server| town.node(server).memory_pool().used(MemoryUse::Sessions));
    assert!(!used().contains(&0));
    sleep(Duration::from_secs(70)).await;
    assert_eq!(used(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn private_replies_stay_out_of_the_log() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    town.run(&["TS.CREATE hidden LABELS a b"]).await;
    link.run(&["INCR n", "GET n & +hunter2", "INCR n"]).await;
    link.run(&["INCR n", "EVAL_RO return(1) 0 & +hunter2", "INCR n"]).await;
    link.run(&["INCR n", "TS.QUERYINDEX a=b", "INCR n"]).await;
    link.run(&["INCR n & TS.QUERYINDEX a=b", "INCR n"]).await;
    link.run(&["INCR n", "INCR n & TS.QUERYINDEX a=b"]).await;
    let [of_leader, of_successor] = link.ask_twice(&mut town).await;
    assert!(of_leader.iter().all(|verdict| matches!(verdict, BatchVerdict::Replies(_))));
    assert_eq!(texts(&of_successor), [":1", ":2", ":3", "Unknown", ":5"]);
    let disk = &town.machines[&town.leader(&[1, 2, 3]).await].disk;
    for path in disk.paths() {
        disk.update(&path, |bytes| assert!(!bytes.windows(7).any(|window| window == b"hunter2")));
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_work_on_a_full_disk() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.run(&["SET n 1"]).await;
    town.resize_disks(&[1, 2, 3], 0);
    town.until_growth_is(false).await;
    let mut link = Link::open(&town).await;
    let replies = link.run(&["SET a 1", "SET a 1 & GET a", "DEL n"]).await;
    let replies = text(replies.contents().unwrap().encoded);
    assert!(replies.starts_with("-MISCONF") && replies.contains("-EXECABORT") && replies.ends_with(":1"));
    for verdicts in link.ask_twice(&mut town).await {
        assert_eq!(texts(&verdicts), [&*replies]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_drained_shard_stays_until_its_sessions_are_forgotten_or_expire() {
    for forgets in [true, false] {
        let town = Town::of(Durability::QuorumFsync, 2).await;
        sleep(Duration::from_secs(8)).await;
        let mut link = Link::open(&town).await;
        link.run(&["INCR b"]).await;
        town.node(1).reshard(Reshard::RemoveShard(SHARD).into()).await.unwrap();
        eventually("no slots", || link.shard.replica_state().with(ShardMachine::slots).is_empty()).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(texts(&link.ask(&town).await), [":1"]);
        if forgets {
            town.leading().await.forget_session(link.key());
        }
        sleep(Duration::from_secs(if forgets { 1 } else { 55 })).await;
        assert!(town.topology().has_removed(SHARD));
    }
}
