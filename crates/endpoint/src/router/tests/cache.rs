//! A router that fills a cache, and keeps it current.

use super::*;
use bytes::Bytes;
use kvorum_resp::{Protocol, RespSink};

const CAPACITY_BYTES: usize = 8 << 10;

/// A push is the name of a key.
struct Cached {
    fixture: Fixture,
    leader: Leader,
    cache: Arc<NearCache>,
}

impl Cached {
    async fn new() -> Cached {
        Cached::sharing(Arc::new(NearCache::new(vec![b"c".to_vec()], CAPACITY_BYTES)), true).await
    }

    async fn sharing(cache: Arc<NearCache>, may_track: bool) -> Cached {
        let mut fixture = Fixture::new();
        fixture.change_view(|view| view.shards.truncate(1));
        let feed =
            CacheFeed { cache: Arc::clone(&cache), request: Bytes::from("c"), apply: NearCache::invalidate };
        fixture.router.use_cache(feed);
        let mut leader = fixture.open("0-99").await;
        leader.expect(Request::Subscribe(1, Some(b"c"))).await;
        let mut cached = Cached { fixture, leader, cache };
        cached.pass_barrier(may_track).await;
        cached
    }

    async fn pass_barrier(&mut self, has_all: bool) {
        let Request::Barrier(number) = Request::decode(&self.leader.next().await).unwrap() else { panic!() };
        self.leader.send(Response::Settled(number, has_all)).await;
        settle().await;
    }

    /// Runs a command. The leader sends `push` ahead of the reply.
    async fn run(&mut self, line: &str, reply: &str, lifetime_ms: Option<u64>, push: Option<&'static str>) {
        let pending = send(&self.fixture.router, line);
        let tag = self.leader.batch().await;
        if let Some(key) = push {
            self.leader.send(Response::Push(key.into())).await;
        }
        let provisos = Provisos { lifetimes_ms: vec![lifetime_ms], ..Provisos::default() };
        self.leader.send(Response::Reply(tag, replies(reply, provisos))).await;
        pending.await;
    }

    async fn fill(&mut self, line: &str) {
        self.run(line, ":1\r\n", None, None).await;
    }

    fn hit_in(&self, db: u16, protocol: Protocol, line: &str) -> Option<String> {
        let find = |command, args: Args<'_>| {
            self.fixture.router.cached(CachedRead { command, db, protocol, args }, BatchOptions::default)
        };
        let mut out = RespSink::default();
        parsed(line, find)?.write(&mut out);
        Some(String::from_utf8_lossy(out.bytes()).into_owned())
    }

    fn has(&self, line: &str) -> bool {
        self.hit_in(0, Protocol::Resp2, line).is_some()
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_belongs_to_one_reader_and_one_form() {
    let mut one = Cached::new().await;
    let other = Cached::sharing(Arc::clone(&one.cache), true).await;
    one.fill("HGET c f").await;
    one.fill("GET plain").await;
    one.run("GET c1", "-WRONGTYPE\r\n", None, None).await;
    one.run("MGET c2 c3", "*2\r\n$1\r\na\r\n$-1\r\n", None, None).await;
    assert_eq!(one.hit_in(0, Protocol::Resp2, "MGET c3 c3 c2").unwrap(), "*3\r\n$-1\r\n$-1\r\n$1\r\na\r\n");
    assert!(one.has("hget c f") && !other.has("HGET c f"));
    for line in ["HGET c g", "HMGET c f", "GET plain", "GET c1", "MGET c2 c4", "GET c3"] {
        assert!(!one.has(line), "{line}");
    }
    assert_eq!(
        one.hit_in(1, Protocol::Resp2, "HGET c f").or(one.hit_in(0, Protocol::Resp3, "HGET c f")),
        None
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_through_any_router_removes_all_entries_of_its_key() {
    for may_track in [true, false] {
        let mut reader = Cached::new().await;
        let mut writer = Cached::sharing(Arc::clone(&reader.cache), may_track).await;
        let lines = ["HGET c f", "HGETALL c", "GET c1"];
        for line in lines {
            reader.fill(line).await;
        }
        writer.run("HSET c f 2", ":0\r\n", None, may_track.then_some("c")).await;
        assert_eq!(lines.map(|line| reader.has(line)), [false, false, true]);

        writer.run("EVAL anything 0", ":0\r\n", None, None).await;
        assert_eq!(reader.has("GET c1"), may_track, "its changes may still be on their way");
        reader.pass_barrier(true).await;
        assert!(reader.has("GET c1"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_an_invalidation_has_overtaken_is_not_kept() {
    let mut cached = Cached::new().await;
    cached.run("GET c", ":1\r\n", None, Some("c")).await;
    cached.run("GET c1", ":1\r\n", None, Some("c")).await;
    assert_eq!([cached.has("GET c"), cached.has("GET c1")], [false, true]);
}

#[tokio::test(start_paused = true)]
async fn hits_end_with_the_key_the_barriers_and_the_session() {
    let mut cached = Cached::new().await;
    cached.run("GET c1", ":1\r\n", Some(100), None).await;
    cached.fill("GET c2").await;
    assert!(cached.has("GET c1"));
    sleep(Duration::from_millis(100)).await;
    assert_eq!([cached.has("GET c1"), cached.has("GET c2")], [false, true]);

    cached.pass_barrier(false).await;
    cached.pass_barrier(false).await;
    cached.pass_barrier(false).await;
    sleep(Duration::from_millis(50)).await;
    assert!(!cached.has("GET c2"));
    cached.pass_barrier(true).await;
    assert!(cached.has("GET c2"));

    cached.leader.send(Response::Closed(1)).await;
    cached.leader.recover(&[]).await;
    cached.leader.expect(Request::Subscribe(1, Some(b"c"))).await;
    cached.pass_barrier(true).await;
    assert!(!cached.has("GET c2"));
}

#[tokio::test(start_paused = true)]
async fn a_key_with_hits_survives_here_and_is_read_on_its_shard() {
    let mut cached = Cached::new().await;
    cached.fill("GET c").await;
    for n in 0..100 {
        assert!(cached.has("GET c"), "{n}");
        cached.fill(&format!("GET c{n}")).await;
    }
    assert!((CAPACITY_BYTES / 2..=CAPACITY_BYTES).contains(&cached.cache.size_bytes()));
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(5) {
        cached.pass_barrier(true).await;
    }
    assert!(cached.has("GET c") && cached.has("GET c"));
    cached.leader.batch().await;
    cached.pass_barrier(true).await;
}
