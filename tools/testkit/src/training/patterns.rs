//! The requests of typical applications. Each pattern adds one unit of work to a batch.

use super::batch::Batch;
use super::batch::Expected::{self, AnyText, Integer, Items, Null, Number, SomeItems, Text, TextOrNull};
use crate::random::Random;
use crate::workload::session_store::WebSession;

pub(super) type Pattern = fn(&mut Tenant, &mut Batch);

/// A pattern that is listed twice runs twice as often.
pub(super) const MIX: &[Pattern] = &[
    entity_cache,
    web_session,
    counters,
    user_profile,
    job_queue,
    bulk_load,
    leaderboard,
    rate_limit,
    event_stream,
    entity_cache,
    web_session,
    transaction,
    tags,
    telemetry,
    bulk_load,
    json_document,
    lock,
];

/// A token bucket.
pub(super) const RATE_LIMITER: &str = "
    local now, limit = tonumber(ARGV[1]), cjson.decode(ARGV[2])
    local state = redis.call('HMGET', KEYS[1], 'tokens', 'at')
    local refill = (now - (tonumber(state[2]) or 0)) * limit.rate
    local tokens = math.min(limit.burst, (tonumber(state[1]) or 0) + refill)
    if tokens < 1 then return 0 end
    redis.call('HSET', KEYS[1], 'tokens', string.format('%.3f', tokens - 1), 'at', now)
    redis.call('PEXPIRE', KEYS[1], 2000)
    return math.floor(tokens)";

/// The state of one client. Clients share no keys, so that replies are predictable.
pub(super) struct Tenant {
    pub(super) prefix: String,
    pub(super) session: WebSession,
    pub(super) rate_limiter_sha: String,
    pub(super) random: Random,
    /// A logical clock for timestamps and unique IDs.
    pub(super) clock_ms: i64,
}

impl Tenant {
    pub(super) fn key(&self, name: &str) -> String {
        format!("{}:{name}", self.prefix)
    }

    /// One of `count` keys. Low numbers are popular, so some collections outgrow their compact encodings.
    fn pick(&mut self, name: &str, count: u64) -> String {
        let bound = self.random.below(count) + 1;
        format!("{}:{name}:{}", self.prefix, self.random.below(bound))
    }

    fn tick(&mut self) -> i64 {
        self.clock_ms += 1000 + i64::from(self.random.below(20) as u8);
        self.clock_ms
    }

    /// A value of up to 128 KiB; most are small.
    fn value(&mut self) -> String {
        let limit = match self.random.below(1000) {
            0..500 => 32,
            500..850 => 256,
            850..998 => 4096,
            _ => 128 << 10,
        };
        self.text(limit)
    }

    fn text(&mut self, max_length: u64) -> String {
        let length = self.random.below(max_length) as usize + 1;
        let mut text = format!("{:016x}", self.random.next()).repeat(length.div_ceil(16));
        text.truncate(length);
        text
    }
}

fn ok() -> Expected {
    Expected::text("OK")
}

fn entity_cache(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("entity", 500);
    let absent = tenant.pick("absent", 500);
    let value = tenant.value();
    batch.add(format!("GET {absent}"), Null);
    if tenant.random.chance(50) {
        batch.add(format!("SET {key} {value} EX 3600"), ok());
    } else {
        batch.add(format!("setex {key} 3600 {value}"), ok());
    }
    for _ in 0..4 {
        batch.add(format!("get {key}"), Expected::text(&value));
    }
    batch.add(format!("MGET {key} {absent} {}", tenant.pick("entity", 500)), Items(3));
    match tenant.random.below(4) {
        0 => batch.add(format!("UNLINK {key}"), Integer(1)),
        1 => batch.add(format!("PEXPIRE {key} 50"), Integer(1)),
        2 => batch.add(format!("EXISTS {key}"), Integer(1)),
        _ => batch.add(format!("TTL {key}"), Number),
    }
}

pub(super) fn evicting_cache(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("page", 2000);
    let value = key.repeat(200);
    batch.add(format!("GET {key}"), TextOrNull(value.clone()));
    batch.add(format!("SET {key} {value} EX 3600"), ok());
}

/// Runs of only writes and only reads, as when a cache is warmed.
fn bulk_load(tenant: &mut Tenant, batch: &mut Batch) {
    let page = tenant.pick("catalog", 100);
    let values: Vec<String> = (0..=tenant.random.below(40)).map(|_| tenant.value()).collect();
    batch.add(format!("MSET {page}:count {} {page}:loaded {}", values.len(), tenant.tick()), ok());
    for (index, value) in values.iter().enumerate() {
        batch.add(format!("SET {page}:{index} {value}"), ok());
    }
    for (index, value) in values.into_iter().enumerate() {
        batch.add(format!("GET {page}:{index}"), Text(value));
    }
}

fn web_session(tenant: &mut Tenant, batch: &mut Batch) {
    let owner = tenant.tick().to_string();
    let max_length = if tenant.random.chance(5) { 32 << 10 } else { 2048 };
    let data = tenant.text(max_length);
    batch.add_request(tenant.session.lock(&owner), Items(4));
    batch.add_request(tenant.session.save(&owner, &data), Null);
    batch.add(format!("GETEX {} EX 1200", tenant.session.data_key()), Text(data));
}

fn lock(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("lock", 100);
    batch.add(format!("SET {key} first NX PX 600000"), ok());
    batch.add(format!("SET {key} second NX PX 600000"), Null);
    batch.add(format!("DEL {key}"), Integer(1));
    batch.add("PING", Expected::text("PONG"));
}

fn rate_limit(tenant: &mut Tenant, batch: &mut Batch) {
    for _ in 0..3 {
        let key = tenant.pick("bucket", 50);
        let now = tenant.tick();
        let sha = &tenant.rate_limiter_sha;
        batch.add(format!(r#"EVALSHA {sha} 1 {key} {now} {{"rate":0.01,"burst":20}}"#), Number);
    }
}

fn counters(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("usage", 20);
    let user = tenant.random.below(50_000);
    for _ in 0..4 {
        batch.add(format!("INCR {}", tenant.pick("views", 1000)), Number);
        batch.add(format!("HINCRBY {} {} 1", tenant.key("calls"), tenant.random.below(5000)), Number);
    }
    batch.add(format!("INCRBY {key}:bytes {user}"), Number);
    batch.add(format!("EXPIRE {key}:bytes 86400"), Integer(1));
    batch.add(format!("PFADD {key}:visitors {user}"), Number);
    batch.add(format!("SETBIT {key}:active {user} 1"), Number);
    batch.add(format!("BF.ADD {key}:seen {user}"), Number);
    if tenant.random.chance(5) {
        batch.add(format!("INCRBYFLOAT {key}:cost 0.25"), Number);
        batch.add(format!("PFCOUNT {key}:visitors"), Number);
        batch.add(format!("BITCOUNT {key}:active"), Number);
    }
}

fn user_profile(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("user", 300);
    let name = tenant.text(24);
    let about = tenant.text(80);
    batch.add(format!("HSET {key} name {name} about {about} plan free token {}", tenant.tick()), Number);
    batch.add(format!("HGET {key} name"), Text(name));
    batch.add(format!("HMGET {key} plan about absent"), Items(3));
    batch.add(format!("HGETALL {key}"), Items(8));
    if tenant.random.chance(20) {
        batch.add(format!("HEXPIRE {key} 600 FIELDS 1 token"), Items(1));
    } else {
        batch.add(format!("HDEL {key} token"), Integer(1));
    }
    for _ in 0..5 {
        batch.add(format!("HSET {} d{} {key}", tenant.key("devices"), tenant.random.below(3000)), Number);
    }
}

fn job_queue(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("jobs", 3);
    let jobs = [tenant.value(), tenant.value(), tenant.text(100)];
    for (length, job) in (1..).zip(&jobs) {
        batch.add(format!("RPUSH {key} {job}"), Integer(length));
    }
    let [first, second, third] = jobs;
    batch.add(format!("LLEN {key}"), Integer(3));
    batch.add(format!("LPOP {key}"), Text(first));
    batch.add(format!("LMOVE {key} {key}:active LEFT RIGHT"), Expected::text(&second));
    batch.add(format!("LREM {key}:active 1 {second}"), Integer(1));
    batch.add(format!("RPOP {key}"), Expected::text(&third));
    batch.add(format!("LPUSH {key}:done {third}"), Number);
    batch.add(format!("LTRIM {key}:done 0 199"), ok());
    batch.add(format!("LRANGE {key}:done 0 24"), SomeItems);
}

fn event_stream(tenant: &mut Tenant, batch: &mut Batch) {
    let log = tenant.key("audit");
    for _ in 0..5 {
        let trim = if tenant.random.chance(40) { " MAXLEN ~ 500" } else { "" };
        batch.add(format!("XADD {log}{trim} * action login detail {}", tenant.text(60)), AnyText);
    }
    batch.add(format!("XREVRANGE {log} + - COUNT 5"), Items(5));
    if tenant.random.chance(20) {
        let key = tenant.key("orders");
        batch.add(format!("XGROUP CREATE {key} billing $ MKSTREAM"), ok());
        for _ in 0..8 {
            let id = format!("{}-0", tenant.tick());
            batch.add(format!("XADD {key} {id} order {}", tenant.value()), Expected::text(&id));
            batch.add(format!("XREADGROUP GROUP billing worker COUNT 10 STREAMS {key} >"), SomeItems);
            batch.add(format!("XACK {key} billing {id}"), Integer(1));
        }
        batch.add(format!("XGROUP DESTROY {key} billing"), Integer(1));
    }
}

fn leaderboard(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("scores", 2);
    for _ in 0..8 {
        let score = tenant.random.below(100_000);
        batch.add(format!("ZADD {key} {score} player{}", tenant.random.below(3000)), Number);
    }
    let player = format!("player{}", tenant.random.below(3000));
    batch.add(format!("ZINCRBY {key} 2.5 {player}"), Number);
    batch.add(format!("ZSCORE {key} {player}"), Number);
    batch.add(format!("ZREVRANK {key} {player}"), Number);
    batch.add(format!("ZREVRANGE {key} 0 9 WITHSCORES"), SomeItems);
    batch.add(format!("ZRANGE {key} 0 39"), SomeItems);
    batch.add(format!("ZRANGEBYSCORE {key} 0 +inf LIMIT 0 5"), SomeItems);
    batch.add(format!("ZREM {key} {player}"), Integer(1));
}

/// A sliding window.
fn transaction(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("window", 5);
    let now = tenant.tick();
    if tenant.random.chance(30) {
        batch.add(format!("WATCH {key}"), ok());
    }
    batch.add("MULTI", ok());
    for command in [
        format!("ZREMRANGEBYSCORE {key} -inf {}", now - 600_000),
        format!("ZADD {key} {now} {now}"),
        format!("ZCARD {key}"),
        format!("EXPIRE {key} 3600"),
    ] {
        batch.add(command, Expected::text("QUEUED"));
    }
    batch.add("EXEC", Items(4));
}

fn tags(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("tag", 100);
    let online = tenant.key("online");
    let id = tenant.random.below(5000);
    batch.add(format!("SADD {key} {id}"), Number);
    batch.add(format!("SMEMBERS {key}"), SomeItems);
    batch.add(format!("SADD {online} u{id} u{}", tenant.random.below(5000)), Number);
    batch.add(format!("SISMEMBER {online} u{id}"), Integer(1));
    batch.add(format!("SREM {online} u{id}"), Integer(1));
    if tenant.random.chance(10) {
        batch.add(format!("SINTER {key} {key}"), SomeItems);
        batch.add("SCAN 0 MATCH *:tag:* COUNT 20", Items(2));
    }
}

fn telemetry(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("sensor", 8);
    for _ in 0..4 {
        let now = tenant.tick();
        batch.add(format!("TS.ADD {key} {now} {}.5", tenant.random.below(40)), Integer(now));
    }
    batch.add(format!("TS.GET {key}"), Items(2));
    if tenant.random.chance(20) {
        let from = (tenant.clock_ms - 600_000).max(0);
        batch.add(format!("TS.RANGE {key} {from} + AGGREGATION avg 60000"), SomeItems);
    }
}

fn json_document(tenant: &mut Tenant, batch: &mut Batch) {
    let key = tenant.pick("cart", 100);
    let owner = tenant.text(30);
    let cart = format!(r#"{{"owner":"{owner}","paid":false,"items":[{{"sku":17,"price":9.5}}]}}"#);
    batch.add(format!("JSON.SET {key} $ {cart}"), ok());
    batch.add(format!("JSON.GET {key}"), Text(cart));
    batch.add(format!(r#"JSON.ARRAPPEND {key} $.items {{"sku":4,"price":20}}"#), Items(1));
    batch.add(format!("JSON.SET {key} $.paid true"), ok());
    batch.add(format!("JSON.GET {key} $.items[*].sku"), Expected::text("[17,4]"));
}
