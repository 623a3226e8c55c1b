//! Single exchanges between a router and its leaders.

use super::*;
use crate::wire::ShardClock;
use tokio::time::timeout;

impl Fixture {
    pub(super) async fn accept(&mut self) -> Leader {
        timeout(2 * HOLD, self.links.recv()).await.unwrap().unwrap()
    }

    /// Accepts a link, and opens session 1 on it.
    pub(super) async fn open(&mut self, slots: &str) -> Leader {
        let mut leader = self.accept().await;
        leader.expect(Request::Open { previous: None, unanswered: Vec::new() }).await;
        leader.send(Response::Opened(key(1), slots.parse().unwrap())).await;
        leader
    }

    /// Lets the hold of the write that was sent end, while the new leader does not answer. Returns both leaders.
    async fn time_out_write(&mut self) -> (Leader, Leader) {
        let mut old = self.open("0-99").await;
        old.batch().await;
        self.elect();
        let mut new = self.accept().await;
        new.next().await;
        assert!(timeout(2 * HOLD, new.receive()).await.is_err());
        (old, new)
    }
}

impl Leader {
    pub(super) async fn next(&mut self) -> Frame {
        timeout(HOLD, self.receive()).await.unwrap().unwrap()
    }

    pub(super) async fn expect(&mut self, request: Request<'_>) {
        assert_eq!(Request::decode(&self.next().await).unwrap(), request);
    }

    pub(super) async fn batch(&mut self) -> Tag {
        match Request::decode(&self.next().await).unwrap() {
            Request::Batch(batch) => batch.tag,
            other => panic!("unexpected {other:?}"),
        }
    }

    pub(super) async fn answer(&mut self, outcome: Outcome) {
        let tag = self.batch().await;
        self.send(Response::Reply(tag, Status::Done(outcome))).await;
    }

    /// Replaces session 1, and expects to be asked about exactly these batches.
    pub(super) async fn recover(&mut self, verdicts: &[(Tag, Status)]) {
        let unanswered = verdicts.iter().map(|(tag, _)| *tag).collect();
        self.expect(Request::Open { previous: Some(key(1)), unanswered }).await;
        for (tag, status) in verdicts {
            self.send(Response::Reply(*tag, status.clone())).await;
        }
        self.send(Response::Opened(key(2), "0-99".parse().unwrap())).await;
        self.expect(Request::Forget(key(1))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_is_asked_at_once_and_only_about_writes() {
    let mut fixture = Fixture::new();
    let [ran, lost, read] = ["INCR a", "INCR b", "GET c"].map(|line| send(&fixture.router, line));
    let repeated = fixture.router.call(ShardId(0), BatchOptions::default(), 0, &[b"SAVE"], Retry::Always);
    let mut old = fixture.open("0-99").await;
    let verdicts = [(old.batch().await, Status::Done(integer(1))), (old.batch().await, Status::NotRun)];
    let start = Instant::now();
    fixture.elect();
    let mut new = fixture.accept().await;
    new.recover(&verdicts).await;
    assert_eq!(ran.await.1, integer(1));
    for (value, pending) in [lost, read, repeated].into_iter().enumerate() {
        new.answer(integer(value)).await;
        assert_eq!(pending.await.1, integer(value));
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_returned_batch_is_resent_when_a_late_view_ends_its_backoff() {
    let mut fixture = Fixture::new();
    let write = send(&fixture.router, "INCR a");
    let mut leader = fixture.open("0-99").await;
    let tag = leader.batch().await;
    leader.send(Response::Reply(tag, Status::NotRun)).await;
    sleep(Duration::from_millis(1)).await;
    fixture.change_view(|view| view.shards[0].term += 1);
    leader.answer(integer(1)).await;
    assert_eq!(write.await.1, integer(1));
}

#[tokio::test(start_paused = true)]
async fn a_blocked_command_is_not_silence_and_its_cancellation_survives_a_lost_link() {
    let mut fixture = Fixture::new();
    let blocked = send(&fixture.router, "BLPOP queue 0");
    let mut old = fixture.open("0-99").await;
    let tag = old.batch().await;
    assert!(timeout(10 * HOLD, old.receive()).await.is_err());
    blocked.cancel();
    let mut new = fixture.accept().await;
    new.recover(&[(tag, Status::NotRun)]).await;
    let tag = new.batch().await;
    new.expect(Request::Cancel(tag)).await;
    new.send(Response::Reply(tag, Status::Done(Outcome::Cancelled))).await;
    let (batch, outcome) = blocked.await;
    assert_eq!(outcome, Outcome::Cancelled);
    assert_eq!(batch.get(0).args()[1], b"queue");
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_pop_is_not_sent_to_take_an_element() {
    let mut fixture = Fixture::new();
    let held = send(&fixture.router, "BLPOP queue 0");
    held.cancel();
    held.withdraw();
    assert_eq!(held.await.1, Outcome::Cancelled);

    let returned = send(&fixture.router, "BLPOP queue 0");
    let mut leader = fixture.open("0-99").await;
    let tag = leader.batch().await;
    returned.withdraw();
    leader.expect(Request::Abandon(tag)).await;
    leader.send(Response::Reply(tag, Status::NotRun)).await;
    assert_eq!(returned.await.1, Outcome::Cancelled);
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_pop_that_its_leader_keeps_returning() {
    let mut fixture = Fixture::new();
    let wait = Duration::from_millis(500);
    let pop = send_until(&fixture.router, "BLPOP queue 1", Some(Instant::now() + 4 * wait));
    let mut leader = fixture.open("0-99").await;
    for _ in 0..3 {
        let tag = leader.batch().await;
        sleep(wait).await;
        leader.send(Response::Reply(tag, Status::NotRun)).await;
    }
    assert_eq!(timeout(wait, pop).await.unwrap().1, Outcome::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_dead_shard_fails_fast_after_one_hold_and_recovers_by_itself() {
    let mut fixture = Fixture::new();
    let [write, read] = ["INCR a", "GET a"].map(|line| send(&fixture.router, line));
    fixture.open("0-99").await.batch().await;
    let start = Instant::now();
    let mut leader = fixture.accept().await;
    leader.next().await;
    assert!(timeout(HOLD, leader.receive()).await.is_err());
    assert_eq!(write.await.1, Outcome::Unknown);
    assert_eq!(read.await.1, Outcome::Unavailable);
    assert_eq!(send(&fixture.router, "INCR a").await.1, Outcome::Unavailable);
    assert!(start.elapsed() < HOLD + HOLD / 10);
    leader.send(Response::NotOpened(None)).await;
    leader.recover(&[]).await;
    let later = send(&fixture.router, "INCR a");
    leader.answer(integer(1)).await;
    assert_eq!(later.await.1, integer(1));
}

const SHORT_HOLD: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_the_hold_of_its_own_batch_and_the_write_is_fenced() {
    let mut fixture = Fixture::new();
    let deadline = Instant::now() + SHORT_HOLD;
    let [write, read] = ["INCR a", "GET a"].map(|line| send_until(&fixture.router, line, Some(deadline)));
    let patient = send(&fixture.router, "INCR b");
    let mut old = fixture.open("0-99").await;
    let tags = [old.batch().await, old.batch().await, old.batch().await];
    sleep(SHORT_HOLD / 2).await;
    fixture.elect();
    let unsent = send_until(&fixture.router, "INCR c", Some(deadline));
    let mut new = fixture.accept().await;
    new.expect(Request::Open { previous: Some(key(1)), unanswered: vec![tags[0], tags[2]] }).await;
    assert_eq!(write.await.1, Outcome::Unknown);
    assert_eq!([read.await.1, unsent.await.1], [Outcome::Unavailable, Outcome::Unavailable]);
    assert_eq!(Instant::now(), deadline);

    for tag in [tags[0], tags[2]] {
        new.send(Response::Reply(tag, Status::NotRun)).await;
    }
    new.send(Response::Opened(key(2), "0-99".parse().unwrap())).await;
    new.expect(Request::Forget(key(1))).await;
    new.answer(integer(1)).await;
    assert_eq!(patient.await.1, integer(1));
    assert!(timeout(HOLD, new.receive()).await.is_err(), "a failed batch was sent");
}

#[tokio::test(start_paused = true)]
async fn no_batch_overtakes_a_write_of_its_client_that_has_timed_out_on_another_link() {
    for write_is_coordinated in [false, true] {
        let mut fixture = Fixture::new();
        let router = fixture.router.clone();
        // Outside the coordinator's batches, the slot of the key names the shard.
        let send = |shard, client, is_coordinated: bool, key: &str| {
            let scope =
                if is_coordinated { Scope::Cluster { watched_on: Arc::default() } } else { Scope::Slot };
            let caller = Arc::new(Caller { id: client, ..Caller::default() });
            let mut batch = ShardBatch::new(BatchOptions { caller, scope, ..BatchOptions::default() });
            let slot = if is_coordinated {
                Slot::new(100 * shard)
            } else {
                Some(kvorum_keyspace::slot_of(key.as_bytes()))
            };
            batch.push(kvorum_keyspace::lookup(b"incr").unwrap(), 0, &[b"incr", key.as_bytes()], slot);
            router.send(ShardId(shard), batch)
        };
        let is_on_shard =
            |key: &String| (kvorum_keyspace::slot_of(key.as_bytes()).index() < 100) != write_is_coordinated;
        let mut keys = (0..).map(|n| n.to_string()).filter(is_on_shard);
        let [key, unrelated] = [(); 2].map(|()| keys.next().unwrap());
        let write = send(0, 1, write_is_coordinated, &key);
        let (_old, mut new) = fixture.time_out_write().await;
        assert_eq!(write.await.1, Outcome::Unknown);

        let is_rejected = |client, key| {
            let outcome = send(1, client, !write_is_coordinated, key).now_or_never();
            outcome.is_some_and(|(_, outcome)| outcome == Outcome::Unavailable)
        };
        assert!(is_rejected(1, &key));
        assert!(!is_rejected(2, &key) && !is_rejected(1, &unrelated));
        new.send(Response::Opened(super::key(2), "0-99".parse().unwrap())).await;
        new.expect(Request::Forget(super::key(1))).await;
        assert!(!is_rejected(1, &key));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_timed_out_stops_only_the_local_reads_that_could_overtake_it() {
    let mut fixture = Fixture::new();
    let router = fixture.router.clone();
    let send = |shard, client, scope, command: &[u8], slot| {
        let caller = Arc::new(Caller { id: client, ..Caller::default() });
        let mut batch = ShardBatch::new(BatchOptions { caller, scope, ..BatchOptions::default() });
        batch.push(kvorum_keyspace::lookup(command).unwrap(), 0, &[command, b"key"], slot);
        router.send(ShardId(shard), batch)
    };
    let write = send(0, 1, Scope::Cluster { watched_on: Arc::default() }, b"incr", Slot::new(0));
    let _links = fixture.time_out_write().await;
    assert_eq!(write.await.1, Outcome::Unknown);

    let read = |client| send(1, client, Scope::Slot, b"get", Some(kvorum_keyspace::slot_of(b"key")));
    let _first = read(2);
    let mut other = fixture.open("100-16383").await;
    other.batch().await;
    *fixture.network.local_read.lock() = Some(7);
    assert_eq!(read(2).now_or_never().unwrap().1, integer(7));
    assert_eq!(read(1).now_or_never().unwrap().1, Outcome::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_deadline_spares_a_script_on_a_healthy_leader_and_then_lapses() {
    let mut fixture = Fixture::new();
    let script = send_until(&fixture.router, "EVAL slow 0", Some(Instant::now() + SHORT_HOLD));
    let mut old = fixture.open("0-99").await;
    let tag = old.batch().await;
    assert!(timeout(2 * SHORT_HOLD, old.receive()).await.is_err());
    fixture.elect();
    let mut new = fixture.accept().await;
    sleep(PING_INTERVAL).await;
    new.recover(&[(tag, Status::Done(integer(1)))]).await;
    assert_eq!(script.await.1, integer(1));
}

#[tokio::test(start_paused = true)]
async fn a_deadline_spares_a_batch_whose_session_waits_behind_a_script() {
    let mut fixture = Fixture::new();
    let deadline = Instant::now() + SHORT_HOLD;
    let script = send_until(&fixture.router, "EVAL next 0", Some(deadline));
    let mut leader = fixture.accept().await;
    leader.next().await;
    while Instant::now() <= deadline {
        leader.send(Response::Busy(None)).await;
        sleep(PING_INTERVAL).await;
    }
    leader.send(Response::Opened(key(1), "0-99".parse().unwrap())).await;
    leader.answer(integer(1)).await;
    assert_eq!(script.await.1, integer(1));
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_the_wait_for_the_owner_of_a_slot() {
    let mut fixture = Fixture::new();
    let deadline = Instant::now() + SHORT_HOLD;
    let write = send_until(&fixture.router, "INCR a", Some(deadline));
    let mut leader = fixture.open("1-99").await;
    tokio::spawn(async move { leader.receive().await });
    assert_eq!(write.await.1, Outcome::Unavailable);
    assert_eq!(Instant::now(), deadline);
}

#[tokio::test(start_paused = true)]
async fn a_released_slot_waits_for_its_new_owner() {
    for is_activated in [true, false] {
        let mut fixture = Fixture::new();
        let mut write = send(&fixture.router, "INCR a");
        let mut source = fixture.open("1-99").await;
        tokio::spawn(async move { source.receive().await });
        let mut target = fixture.open("100-16383").await;
        assert!(timeout(HOLD / 2, &mut write).await.is_err());
        if is_activated {
            target.send(Response::Closed(1)).await;
            target.next().await;
            target.send(Response::Opened(key(2), "0 100-16383".parse().unwrap())).await;
        }
        assert_eq!(write.await.1, Outcome::Reroute);
        let owner = fixture.router.routes().unwrap().shard_of(Slot::new(0).unwrap());
        assert_eq!(owner, is_activated.then_some(ShardId(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_shard_returns_only_its_reads() {
    let mut fixture = Fixture::new();
    let [write, read] = ["INCR a", "GET a"].map(|line| send(&fixture.router, line));
    let mut leader = fixture.open("0-99").await;
    leader.batch().await;
    fixture.change_view(|view| view.shards = vec![shard(1, "0-16383", 1)]);
    assert_eq!(write.await.1, Outcome::Unknown);
    assert_eq!(read.await.1, Outcome::Reroute);
    assert_eq!(send(&fixture.router, "GET a").await.1, Outcome::Reroute);
}

#[tokio::test(start_paused = true)]
async fn abandoned_batches_still_publish_and_a_dropped_router_releases_its_session() {
    let mut fixture = Fixture::new();
    // From level 5, an idle link has heartbeats.
    fixture.change_view(|view| view.level = 4);
    let [unsent, sent] = ["INCR a", "EVAL script 0"].map(|line| send(&fixture.router, line));
    drop(unsent);
    let mut leader = fixture.open("0-99").await;
    let tag = leader.batch().await;
    drop(sent);
    leader.expect(Request::Abandon(tag)).await;
    let messages =
        vec![Message { channel: "news".into(), message: "hello".into(), sharded: false, reply_offset: 0 }];
    let replies = Replies { count: 1, messages: messages.clone(), ..Replies::default() };
    leader.send(Response::Reply(tag, Status::Done(Outcome::Replies(replies)))).await;
    sleep(HOLD).await;
    assert_eq!(*fixture.network.published.lock(), messages);
    assert!(poll_fn(|cx| leader.0.poll_read(cx)).now_or_never().is_none(), "an idle link has no pings");
    drop(fixture.router);
    leader.expect(Request::Forget(key(1))).await;
    assert_eq!(leader.receive().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_script_that_delays_the_session_gives_busy_and_can_be_killed() {
    let mut fixture = Fixture::new();
    let write = send(&fixture.router, "INCR a");
    let mut leader = fixture.accept().await;
    leader.next().await;
    for _ in 0..20 {
        sleep(HOLD / 10).await;
        leader.send(Response::Busy(None)).await;
    }
    leader.send(Response::Busy(Some("BUSY".into()))).await;
    assert_eq!(write.await.1, Outcome::Refused("BUSY".into()));
    let kill = send(&fixture.router, "SCRIPT KILL");
    leader.answer(integer(1)).await;
    assert_eq!(kill.await.1, integer(1));
}

#[tokio::test(start_paused = true)]
async fn refusals_reach_the_client_and_are_not_retried() {
    let fixture = Fixture::new();
    *fixture.network.refusal.lock() = Some("WRONGPASS".into());
    assert_eq!(send(&fixture.router, "GET a").await.1, Outcome::Refused("WRONGPASS".into()));
    *fixture.network.refusal.lock() = None;
    sleep(HOLD).await;
    assert!(fixture.links.is_empty());
}

#[derive(Default)]
struct Pushes(Mutex<Vec<u8>>);

impl PushListener for Pushes {
    fn push(&self, payload: &[u8]) {
        self.0.lock().extend(payload);
    }

    fn lost(&self) {
        self.push(b" lost");
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscription_follows_leaders_and_new_shards() {
    let mut fixture = Fixture::new();
    fixture.change_view(|view| view.shards.truncate(1));
    let pushes = Arc::new(Pushes::default());
    let mut subscribed = fixture.router.subscribe(Some(("prefix".into(), pushes.clone())));
    let acknowledge = async |leader: &mut Leader| {
        leader.expect(Request::Subscribe(1, Some(b"prefix"))).await;
        leader.send(Response::Subscribed(1)).await;
        leader.send(Response::Push(" key".into())).await;
    };
    let mut silent = fixture.open("0-99").await;
    assert!(timeout(HOLD / 10, &mut subscribed).await.is_err());
    acknowledge(&mut silent).await;
    subscribed.await;
    let mut next = fixture.accept().await;
    assert_eq!(*pushes.0.lock(), b" key lost");
    next.recover(&[]).await;
    acknowledge(&mut next).await;
    fixture.change_view(|known| *known = view());
    let mut added = fixture.open("100-16383").await;
    acknowledge(&mut added).await;
    sleep(HOLD / 10).await;
    assert_eq!(*pushes.0.lock(), b" key lost lost key lost key");
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_may_still_answer_the_call_that_deposed_it() {
    let mut fixture = Fixture::new();
    let failover = fixture.router.call(ShardId(0), BatchOptions::default(), 0, &[b"FAILOVER"], Retry::Never);
    let mut old = fixture.open("0-99").await;
    let tag = old.batch().await;
    fixture.elect();
    sleep(Duration::from_millis(50)).await;
    old.send(Response::Reply(tag, Status::Done(integer(1)))).await;
    assert_eq!(failover.await.1, integer(1));

    let save = fixture.router.call(ShardId(0), BatchOptions::default(), 0, &[b"SAVE"], Retry::Never);
    let mut new = fixture.accept().await;
    new.recover(&[]).await;
    new.batch().await;
    fixture.elect();
    assert_eq!(timeout(HOLD, new.receive()).await, Ok(None));
    assert_eq!(save.await.1, Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn links_start_on_demand_unless_the_router_keeps_connected() {
    let fixture = Fixture::new();
    fixture.change_view(|view| view.shards.truncate(1));
    sleep(HOLD).await;
    assert!(fixture.links.is_empty());
    fixture.router.keep_connected();
    fixture.change_view(|known| *known = view());
    sleep(HOLD / 10).await;
    assert_eq!(fixture.links.len(), 2);
}

#[test]
fn merged_views_have_the_newest_topology_and_the_highest_terms() {
    let shards = |terms: [u64; 2]| vec![shard(0, "0", terms[0]), shard(1, "1-16383", terms[1])];
    let merged = view().merged(&ClusterView { version: 2, shards: shards([0, 5]), ..view() });
    assert_eq!(merged.shards, shards([1, 5]));
    assert_eq!(merged.merged(&view()), merged);
}

#[test]
fn merged_views_keep_a_leader_that_one_server_does_not_hear() {
    let mut partitioned = view();
    partitioned.shards[0].term += 1;
    partitioned.shards[0].leader = None;
    assert_eq!(view().merged(&partitioned), view());
    assert_eq!(partitioned.merged(&view()), view());
}

#[tokio::test(start_paused = true)]
async fn an_opening_that_reveals_a_freeze_ends_the_old_batches_and_the_link() {
    let mut fixture = Fixture::new();
    let of_current_client = |fixture: &Fixture| {
        let caller = Arc::new(Caller { generation: Some(fixture.stalls.generation()), ..Caller::default() });
        let mut batch = ShardBatch::new(BatchOptions { caller, ..BatchOptions::default() });
        batch.push(kvorum_keyspace::lookup(b"INCR").unwrap(), 0, &[b"INCR", b"n"], Slot::new(0));
        fixture.router.send(ShardId(0), batch)
    };
    fixture.stalls.beat(Some(HOLD));
    fixture.stalls.record_shard_clock(ShardId(0), ShardClock { term: 1, time_ms: 0 });
    let sent = of_current_client(&fixture);
    let mut old = fixture.open("0-99").await;
    let tag = old.batch().await;
    fixture.elect();
    let mut new = fixture.accept().await;
    let queued = of_current_client(&fixture);
    new.expect(Request::Open { previous: Some(key(1)), unanswered: vec![tag] }).await;
    new.send(Response::OpenedAt(ShardClock { term: 2, time_ms: 30_000 })).await;
    new.send(Response::Reply(tag, Status::NotRun)).await;
    new.send(Response::Opened(key(2), "0-99".parse().unwrap())).await;
    assert_eq!([sent.await.1, queued.await.1], [Outcome::Cancelled, Outcome::Cancelled]);
    assert!(new.receive().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn heartbeats_begin_before_the_opening_and_need_level_5() {
    for (level, first) in
        [(4, Request::Open { previous: None, unanswered: Vec::new() }), (5, Request::Heartbeat)]
    {
        let mut fixture = Fixture::new();
        fixture.change_view(|view| view.level = level);
        let _pending = send(&fixture.router, "GET n");
        let Leader(mut socket) = fixture.accept().await;
        poll_fn(|cx| socket.poll_read(cx)).await.unwrap();
        let frame = socket.reader.next(usize::MAX).unwrap().unwrap();
        assert_eq!(Request::decode(&frame).unwrap(), first);
    }
}
