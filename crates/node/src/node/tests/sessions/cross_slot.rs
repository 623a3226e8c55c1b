//! The coordinator on three shards, whose keys are `b`, `c` and `a`, in that order.

use super::*;
use crate::shard::testing::Text;
use futures::future::join_all;

const TRANSFER: &str = "INCR a & INCR b & INCR c";

async fn cluster() -> (Town, Link) {
    let town = Town::of(Durability::QuorumFsync, 3).await;
    let leads = |server: u64| {
        town.node(server).shard(ShardId(server as u16 - 1)).is_some_and(|it| it.serves_for_sure())
    };
    eventually("the preferred leaders", || (1..=3).all(leads).then_some(())).await;
    let link = Link::open(&town).await;
    (town, link)
}

impl Link {
    fn coordinate(&mut self, lines: &[&str]) -> BoxFuture<'static, Result<String, SubmitError>> {
        let (shard, batch) = (self.shard.clone(), self.batch(lines));
        async move {
            Ok(text(shard.coordinate(batch, Vec::new(), false, client()).await?.contents().unwrap().encoded))
        }
        .boxed()
    }
}

impl Town {
    async fn owner_of(&self, key: &str) -> Shard {
        let slot = kvorum_keyspace::slot_of(key.as_bytes());
        eventually("an owner", || {
            self.replicas().into_iter().find(|it| it.serves_for_sure() && it.owns(slot))
        })
        .await
    }

    fn replicas(&self) -> Vec<Shard> {
        let nodes = self.nodes.lock();
        nodes.values().flat_map(|(node, _)| (0..4).filter_map(|id| node.shard(ShardId(id)))).collect()
    }

    async fn values(&self) -> Vec<String> {
        let mut values = Vec::new();
        for key in ["a", "b", "c"] {
            let read = async || {
                let mut out = Text::default();
                self.owner_of(key)
                    .await
                    .read(&batch(&format!("GET {key}")), &mut out)
                    .await
                    .ok()
                    .map(|()| out.0)
            };
            values.push(wait::until("a read", read).await.unwrap());
        }
        values
    }

    async fn settles(&self) {
        let is_clean =
            |replica: &Shard| replica.with_loaded(|machine| machine.epochs().is_empty()) == Some(true);
        eventually("no lock and no outbox", || self.replicas().iter().all(is_clean).then_some(())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_transactions_share_an_epoch() {
    let (town, mut link) = cluster().await;
    let replies = join_all((0..20).map(|_| link.coordinate(&[TRANSFER]))).await;
    for (n, reply) in (1..).zip(replies) {
        assert_eq!(reply.unwrap(), format!("*3 :{n} :{n} :{n}"));
    }
    assert_eq!(town.values().await, ["20", "20", "20"]);
    town.settles().await;
    let stats = link.shard.cross_slot_stats();
    assert_eq!((stats.epochs, stats.requests["exec"]), (1, 20));
}

#[tokio::test(start_paused = true)]
async fn a_request_runs_once_with_its_true_reply_whenever_a_leader_dies() {
    let mut outcomes = BTreeSet::new();
    for (victim, delay_ms) in
        [1, 2].into_iter().flat_map(|victim| (0..7).map(move |step| (victim, 1 + 5 * step)))
    {
        let (mut town, mut link) = cluster().await;
        town.delay_messages(3);
        let running = tokio::spawn(link.coordinate(&[TRANSFER]));
        sleep(Duration::from_millis(delay_ms)).await;
        town.kill(victim);
        let _ = timeout(Duration::from_secs(3), running).await;
        let verdict = texts(&link.ask(&town).await).remove(0);
        let value = if verdict == "NotRun" { "" } else { "1" };
        assert!(["NotRun", "*3 :1 :1 :1"].contains(&&*verdict), "{verdict}");
        assert_eq!(town.values().await, [value; 3], "server {victim} after {delay_ms} ms");
        town.settles().await;
        outcomes.insert((victim, value));
    }
    assert!(outcomes.contains(&(1, "")) && outcomes.contains(&(1, "1")), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn only_commands_on_locked_slots_wait_and_none_starves() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let owner = town.owner_of("a").await;
    owner.read(&batch("GET a"), &mut Text::default()).await.unwrap();
    let transfers = async {
        for _ in 0..30 {
            link.coordinate(&["INCRBY a 100 & INCR b"]).await.unwrap();
        }
    };
    let others = async {
        let reads = |line| owner.try_read(&batch(line), &mut Text::default());
        eventually("a read of another slot", || owner.cross_slot_stats().lock.filter(|_| reads("GET d")))
            .await;
        assert!(!reads("GET a"));
        let written = migration::run(&owner, &["INCR", "a"]).await.parse::<u64>().unwrap();
        let scripted = migration::run(&owner, &["EVAL", "return redis.call('INCR', 'a')", "0"]).await;
        (written, scripted.parse::<u64>().unwrap())
    };
    let ((), (written, scripted)) = tokio::join!(transfers, others);
    assert!(
        written % 100 == 1 && written > 100 && scripted % 100 == 2 && scripted < 2000,
        "{written} {scripted}"
    );
    assert_eq!(town.values().await[0], "3002");
    assert_eq!(owner.cross_slot_stats().lock_waits["incr"].count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_long_script_on_the_coordinators_shard_waits_for_one_epoch() {
    let (_town, link) = cluster().await;
    let claim = link.shard.claim_proposer().unwrap();
    let long = ["EVAL", "for i = 1, 3000000 do end return redis.call('INCR', KEYS[1])", "1", "b"];
    let mut script = migration::run(&link.shard, &long).boxed_local();
    assert!(timeout(Duration::from_millis(200), &mut script).await.is_err());
    assert!(link.shard.claim_proposer().is_none(), "the next epoch queues behind the script");
    drop(claim);
    assert_eq!(script.await, "1");
}

async fn lock_for_ever(owner: &Shard, key: &str) {
    let unreachable = ShardId(9);
    let epoch = kvorum_cluster::EpochId {
        shard: unreachable,
        group: owner.group_id(),
        term: 1,
        number: 1,
        version: u64::MAX,
    };
    let slots = kvorum_cluster::SlotSet::from_iter([kvorum_keyspace::slot_of(key.as_bytes())]);
    let mut part = Vec::new();
    kvorum_cluster::EpochPart::Lock { epoch, extends: 0, slots: slots.clone(), is_open: false }
        .put(&mut part);
    owner.lock_slots(part.into(), (epoch, 0, slots)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_returns_a_write_on_a_locked_slot_in_time() {
    let (_town, mut link) = cluster().await;
    lock_for_ever(&link.shard, "b").await;
    for _ in 0..5 {
        let batch = link.batch(&["INCR b"]);
        let outcome = timeout(Duration::from_millis(600), link.shard.submit(batch, client())).await;
        assert!(matches!(outcome, Ok(Err(SubmitError::TimedOut))));
    }
}

#[tokio::test(start_paused = true)]
async fn long_scripts_run_beside_a_lock_whose_coordinator_is_down() {
    let (town, _link) = cluster().await;
    let owner = town.owner_of("a").await;
    lock_for_ever(&owner, "a").await;
    sleep(Duration::from_millis(200)).await;
    let long = |key| ["EVAL", "for i = 1, 3000000 do end return redis.call('INCR', ARGV[1])", "0", key];
    assert_eq!(migration::run(&owner, &long("d")).await, "1");
    assert!(timeout(Duration::from_millis(200), migration::run(&owner, &long("a"))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_undecided_epoch_keeps_its_locks_only_during_its_term() {
    let (town, link) = cluster().await;
    let (owner, coordinator) = (town.owner_of("a").await, &link.shard);
    let current = coordinator.status().term;
    for (term, is_kept) in [(current - 1, false), (current, true)] {
        let group = coordinator.group_id();
        let epoch = kvorum_cluster::EpochId { shard: coordinator.id(), group, term, number: 1, version: 1 };
        *coordinator.epochs().undecided.lock() = Some(epoch);
        let slots: kvorum_cluster::SlotSet = "15495".parse().unwrap();
        let mut part = Vec::new();
        kvorum_cluster::EpochPart::Lock { epoch, extends: 0, slots: slots.clone(), is_open: false }
            .put(&mut part);
        owner.lock_slots(part.into(), (epoch, 0, slots)).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(owner.epochs().has_lock(), is_kept, "term {term}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_has_been_slow_gets_more_time() {
    let (town, mut link) = cluster().await;
    town.delay_messages(80);
    for reply in ["*3 :1 :1 :1", "*3 :2 :2 :2"] {
        assert_eq!(link.coordinate(&[TRANSFER]).await.unwrap(), reply);
        town.settles().await;
        assert_eq!(link.shard.cross_slot_stats().aborted_epochs, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_whose_replies_exceed_one_round_take_turns() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    link.coordinate(&["SETRANGE a 4000000 x & SET b x"]).await.unwrap();
    let reads = join_all((0..6).map(|_| link.coordinate(&["GET a & GET b"])));
    for reply in timeout(Duration::from_secs(1), reads).await.unwrap() {
        assert!(reply.unwrap().len() > 4_000_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_coordinator_answers_no_read() {
    let (town, mut link) = cluster().await;
    let read = "EVAL return(1) 0";
    assert_eq!(link.coordinate(&[read]).await.unwrap(), ":1");
    town.settles().await;
    sleep(Duration::from_millis(200)).await;
    town.network.isolate(1);
    sleep(Duration::from_secs(2)).await;
    let outcome = timeout(Duration::from_secs(5), link.coordinate(&[read])).await;
    assert!(!matches!(outcome, Ok(Ok(_))), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_is_down_fails_only_the_requests_that_need_it() {
    let (town, mut link) = cluster().await;
    let down = town.owner_of("a").await;
    let pause = down.pause_epochs().await;
    let (needing, other) = tokio::join!(link.coordinate(&[TRANSFER]), link.coordinate(&["INCR b & INCR c"]));
    assert!(matches!(needing, Err(SubmitError::TimedOut)));
    assert_eq!(other.unwrap(), "*2 :1 :1");
    drop(pause);
    assert_eq!(link.coordinate(&[TRANSFER]).await.unwrap(), "*3 :1 :2 :2");
}

#[tokio::test(start_paused = true)]
async fn a_script_with_thousands_of_undeclared_keys_fits_despite_latency() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let script = "EVAL for\ti=1,1000\tdo\tredis.call('SET','job:'..i,i)redis.call('RPUSH','a',i)end\treturn(redis.call('LLEN','a')) 0";
    assert_eq!(link.coordinate(&[script]).await.unwrap(), ":1000");
    town.settles().await;
    let leaders = town.replicas().into_iter().filter(Shard::serves);
    assert_eq!(leaders.map(|leader| leader.with_keyspace(|keyspace| keyspace.len(0))).sum::<usize>(), 1001);
}

#[tokio::test(start_paused = true)]
async fn a_script_is_rolled_back_at_its_time_limit() {
    let (town, mut link) = cluster().await;
    town.configure(kvorum_cluster::CROSS_SLOT_SCRIPT_LIMIT, 300).await;
    let endless =
        "EVAL redis.call('INCR','a')redis.call('INCR','c')while\ttrue\tdo\tstring.rep('x',99999)end 0";
    let (stopped, next) = tokio::join!(link.coordinate(&[endless]), link.coordinate(&[TRANSFER]));
    assert!(stopped.unwrap().contains("cross-slot-script-limit-ms"));
    assert_eq!(next.unwrap(), "*3 :1 :1 :1");
    town.settles().await;
}

#[tokio::test(start_paused = true)]
async fn slots_migrate_between_epochs_that_never_rest() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let moving = [("15495".parse().unwrap(), ShardId(1)), ("0".parse().unwrap(), ShardId(2))];
    town.node(1).reshard(Reshard::MoveSlots(moving.into()).into()).await.unwrap();
    let mut committed = 0;
    while town.topology().moves.end_of(2).is_none() {
        committed += u32::from(link.coordinate(&[TRANSFER]).await.is_ok());
        sleep(Duration::from_millis(1)).await;
    }
    assert!(committed > 0);
    assert_eq!(town.values().await, [(); 3].map(|()| committed.to_string()));
    assert_eq!(town.owner_of("a").await.id(), ShardId(1));
    town.settles().await;
}

#[tokio::test(start_paused = true)]
async fn a_staged_request_runs_once_whenever_a_leader_dies() {
    let request = format!("INCR a & INCR b & INCR c & APPEND {{a}}job {}", "x".repeat(CHUNK_BYTES + 1));
    let mut outcomes = BTreeSet::new();
    for (victim, delay_ms) in
        [1, 3].into_iter().flat_map(|victim| (0..7).map(move |step| (victim, 1 + 11 * step)))
    {
        let (mut town, mut link) = cluster().await;
        town.delay_messages(3);
        let running = tokio::spawn(link.coordinate(&[&request]));
        sleep(Duration::from_millis(delay_ms)).await;
        town.kill(victim);
        let _ = timeout(Duration::from_secs(5), running).await;
        let verdict = texts(&link.ask(&town).await).remove(0);
        let value = if verdict == "NotRun" { "" } else { "1" };
        assert!(verdict == "NotRun" || verdict == format!("*4 :1 :1 :1 :{}", CHUNK_BYTES + 1), "{verdict}");
        assert_eq!(town.values().await, [value; 3], "server {victim} after {delay_ms} ms");
        town.settles().await;
        outcomes.insert((victim, value));
    }
    assert!(outcomes.contains(&(1, "")) && outcomes.contains(&(1, "1")), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_small_request_waits_for_at_most_one_long_one() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let long = format!("INCR b & SET a {}", "x".repeat(CHUNK_BYTES + 1));
    let mut requests = Vec::from_iter((0..3).map(|_| tokio::spawn(link.coordinate(&[&long]))));
    sleep(Duration::from_millis(1)).await;
    requests.push(tokio::spawn(link.coordinate(&["INCR b & INCR c"])));
    let replies = Vec::from_iter(join_all(requests).await.into_iter().map(|reply| reply.unwrap().unwrap()));
    assert_eq!(replies, ["*2 :1 +OK", "*2 :3 +OK", "*2 :4 +OK", "*2 :2 :1"]);
    assert_eq!(link.shard.cross_slot_stats().long_epochs, 3);
}

#[tokio::test(start_paused = true)]
async fn a_running_request_is_cancelled_with_its_client_only_if_it_has_waited() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let long = format!("INCR b & SET a {}", "x".repeat(CHUNK_BYTES + 1));
    let mut requests = Vec::new();
    for _ in 0..2 {
        let (shard, batch, out) = (link.shard.clone(), link.batch(&[&long]), client());
        let has_left = Arc::clone(&out.has_left);
        let running = async move { shard.coordinate(batch, Vec::new(), false, out).await.map(drop) };
        requests.push((tokio::spawn(running), has_left));
    }
    let mut outcomes = Vec::new();
    for (request, has_left) in requests {
        sleep(Duration::from_millis(5)).await;
        has_left.store(true, Ordering::Relaxed);
        outcomes.push(request.await.unwrap());
    }
    assert!(matches!(outcomes[..], [Ok(()), Err(SubmitError::TimedOut)]), "{outcomes:?}");
    assert_eq!(link.shard.cross_slot_stats().long_epochs, 2);
    town.settles().await;
    assert_eq!(town.values().await[1], "1");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_becomes_long_keeps_its_turn() {
    let (town, mut link) = cluster().await;
    town.delay_messages(3);
    let long = format!("INCR b & SET a {}", "x".repeat(CHUNK_BYTES + 1));
    let growing =
        format!("EVAL redis.call('SET','a',string.rep('x',{CHUNK_BYTES}))return(redis.call('INCR','b')) 0");
    let mut requests = Vec::new();
    for request in [&long, &long, &growing, &long] {
        requests.push(tokio::spawn(link.coordinate(&[request])));
        sleep(Duration::from_millis(1)).await;
    }
    let replies = Vec::from_iter(join_all(requests).await.into_iter().map(|reply| reply.unwrap().unwrap()));
    assert_eq!(replies, ["*2 :1 +OK", "*2 :2 +OK", ":3", "*2 :4 +OK"]);
    assert_eq!(link.shard.cross_slot_stats().long_epochs, 4);
}

#[tokio::test(start_paused = true)]
async fn a_request_has_one_time_on_all_shards() {
    let (town, mut link) = cluster().await;
    link.coordinate(&["TS.CREATE a & TS.CREATE b & TS.CREATE c"]).await.unwrap();
    for delay_ms in [3, 20, 1] {
        town.delay_messages(delay_ms);
        sleep(Duration::from_millis(500)).await;
        let reply = link.coordinate(&["TS.MADD a * 1 b * 1 c * 1"]).await.unwrap();
        let times = BTreeSet::from_iter(reply.split(' ').skip(1));
        assert!(reply.starts_with("*3 :") && times.len() == 1, "{reply}");
    }
}
