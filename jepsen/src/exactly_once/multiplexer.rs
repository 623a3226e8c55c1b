//! A whole web application on one connection, as with StackExchange.Redis: sessions, counters, a cache and pub/sub.
//!
//! Its requests are unrelated, but form one pipeline whose replies add up to several megabytes. None of them may
//! lose its reply because of its neighbours. It is the only writer of its keys, so it can predict every reply.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvorum_testkit::Value;
use kvorum_testkit::client::Request;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::random::Random;
use tokio::sync::Mutex;

use super::client::{Clients, StrictClient};

const SESSION_KB: [usize; 12] = [1, 2, 2, 5, 10, 20, 50, 100, 200, 200, 500, 500];
/// The fields of a session that hold its data.
const ITEMS: usize = 10;
const CACHE_KB: [usize; 4] = [1, 100, 1500, 5000];
/// The increments that end a burst. After large replies, an endpoint forms short batches, which would hide the
/// limits of a batch. This many small replies make it form long ones again.
const HITS: i64 = 100;
/// The pause between two bursts, which leaves CPU time for the other clients.
const PAUSE: Duration = Duration::from_millis(200);

/// One gets its messages from PUBLISH, and the other from a script.
const CHANNELS: [&str; 2] = ["mux:published", "mux:scripted"];

/// Takes the lock, renews the session, and returns it. Only the owner is returned if the session is locked.
const LOCK: &str = "
    if not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'EX', 3600) then
        return {redis.call('GET', KEYS[1])}
    end
    local fields = redis.call('HGETALL', KEYS[2])
    redis.call('EXPIRE', KEYS[2], 86400)
    return {ARGV[1], fields}";

/// Saves a field, if there is one, and releases the lock. Returns 0 if the caller does not have the lock.
const UNLOCK: &str = "
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
    if ARGV[2] then redis.call('HSET', KEYS[2], ARGV[2], ARGV[3]) end
    return redis.call('DEL', KEYS[1])";

const ANNOUNCE: &str = "
    local number = redis.call('INCR', KEYS[1])
    redis.call('PUBLISH', ARGV[1], number)
    return number";

type Fields = BTreeMap<Bytes, Bytes>;

/// The only correct reply to a request.
enum Expected {
    Reply(Value),
    /// The lock for this owner, and the session's fields in any order.
    Session(String, Fields),
    /// The number of receivers, which is not checked.
    Receivers,
}

/// The application's connection, and what it has stored.
pub(super) struct Multiplexer {
    client: StrictClient,
    random: Random,
    sessions: Vec<Fields>,
    cache: Vec<Bytes>,
    /// The number of bursts so far. Each publishes its number on both channels.
    bursts: i64,
    /// The number of the last message on each channel.
    received: [i64; 2],
}

impl Multiplexer {
    /// Connects, subscribes, and stores the sessions and the cache.
    pub(super) async fn start(clients: &Clients, mut random: Random) -> Result<Multiplexer> {
        let mut client = clients.connect("multiplexer").await?;
        client.subscribe(&CHANNELS).await?;
        let mut sessions = Vec::new();
        for (index, kb) in SESSION_KB.into_iter().enumerate() {
            let mut fields = Fields::from([("seen".into(), "0".into())]);
            fields.extend((0..ITEMS).map(|item| (item_name(item), filler(&mut random, kb * 1000 / ITEMS))));
            let mut request = words(&format!("HSET {}", data_key(index)));
            request.extend(fields.clone().into_iter().flat_map(<[Bytes; 2]>::from));
            client.request(request).await?;
            sessions.push(fields);
        }
        let cache = Vec::from(CACHE_KB.map(|kb| filler(&mut random, kb * 1000)));
        for (index, value) in cache.iter().enumerate() {
            client.request(vec!["SET".into(), cache_key(index).into(), value.clone()]).await?;
        }
        Ok(Multiplexer { client, random, sessions, cache, bursts: 0, received: [0; 2] })
    }

    /// Sends bursts until the test stops. In between, the fault injector can borrow the multiplexer.
    pub(super) async fn run(shared: Arc<Mutex<Multiplexer>>) -> Result<String> {
        loop {
            tokio::time::sleep(PAUSE).await;
            let mut multiplexer = shared.lock().await;
            if multiplexer.client.is_stopped() {
                return multiplexer.finish().await;
            }
            multiplexer.burst(None).await?;
        }
    }

    /// Views one page of every session at once. With a `marker`, the burst first increments that new key, and
    /// reads the whole cache instead of one entry.
    pub(super) async fn burst(&mut self, marker: Option<&str>) -> Result<()> {
        self.bursts += 1;
        let number = self.bursts;
        let owner = format!("view-{number}");
        let mut locks = Vec::from_iter(marker.map(|key| integer(&format!("INCR {key}"), 1)));
        let mut unlocks = Vec::new();
        let chosen_entry = self.random.below(CACHE_KB.len() as u64) as usize;
        for index in 0..SESSION_KB.len() {
            let session = Expected::Session(owner.clone(), self.sessions[index].clone());
            locks.push((session_script(LOCK, index, &owner), session));
            // A recovered reply must not show this later write.
            if self.random.chance(25) {
                locks.push(integer(&format!("HSET {} seen {number}", data_key(index)), 0));
                self.sessions[index].insert("seen".into(), number.to_string().into());
            }
            locks.push(integer(&format!("INCR mux:started:{index}"), number));
            if let Some(value) = self.cache.get(index).filter(|_| marker.is_some() || index == chosen_entry) {
                let request = words(&format!("GET {}", cache_key(index)));
                locks.push((request, Expected::Reply(Value::Bulk(value.clone()))));
            }
            unlocks.push((self.unlock(index, &owner), Expected::Reply(Value::Integer(1))));
        }
        // A script waits for an earlier PUBLISH, which divides the pipeline into smaller batches.
        let end = locks.len();
        let position = if marker.is_some() { end } else { self.random.below(end as u64) as usize };
        locks.splice(position..position, self.messages());
        self.exchange(locks).await?;
        self.exchange(unlocks).await?;
        let before = (number - 1) * HITS;
        self.exchange((1..=HITS).map(|hit| integer("INCR mux:hits", before + hit))).await
    }

    /// The request that ends a page view. Some of them save an item.
    fn unlock(&mut self, index: usize, owner: &str) -> Request {
        let mut request = session_script(UNLOCK, index, owner);
        if self.random.chance(25) {
            let name = item_name(self.random.below(ITEMS as u64) as usize);
            let value = filler(&mut self.random, SESSION_KB[index] * 1000 / ITEMS);
            self.sessions[index].insert(name.clone(), value.clone());
            request.extend([name, value]);
        }
        request
    }

    fn messages(&self) -> [(Request, Expected); 2] {
        let [published, scripted] = CHANNELS;
        let announce = ["EVAL", ANNOUNCE, "1", "mux:announced", scripted].map(Bytes::from);
        [
            (words(&format!("PUBLISH {published} {}", self.bursts)), Expected::Receivers),
            (announce.into(), Expected::Reply(Value::Integer(self.bursts))),
        ]
    }

    /// Sends one pipeline, and checks its replies and the messages that arrive meanwhile.
    async fn exchange(&mut self, exchanges: impl IntoIterator<Item = (Request, Expected)>) -> Result<()> {
        let (requests, expected): (Vec<_>, Vec<_>) = exchanges.into_iter().unzip();
        let replies = self.client.pipeline(&requests).await?;
        for (position, (expected, reply)) in expected.iter().zip(&replies).enumerate() {
            ensure!(
                expected.matches(reply),
                "multiplexer: request {position} of burst {} ({:?}) got a wrong reply: {:.200}",
                self.bursts,
                requests[position][0],
                reply.to_string()
            );
        }
        self.check_messages()
    }

    fn check_messages(&mut self) -> Result<()> {
        for message in self.client.take_messages() {
            let Some([_, channel, text]) = message.items() else { bail!("malformed message {message}") };
            let index = CHANNELS.iter().position(|name| *channel == Value::bulk(name));
            let last = &mut self.received[index.with_context(|| format!("foreign message {message}"))?];
            *last += 1;
            ensure!(*text == Value::bulk(last.to_string()), "multiplexer: got {message}, expected {last}");
        }
        Ok(())
    }

    /// A last burst checks the stored sessions and counters, and its messages come after any repeated one.
    async fn finish(&mut self) -> Result<String> {
        self.burst(None).await?;
        self.exchange((0..SESSION_KB.len()).map(|index| integer(&format!("EXISTS {}", lock_key(index)), 0)))
            .await?;
        while self.received != [self.bursts; 2] {
            let arrived = self.client.await_message().await;
            arrived.with_context(|| format!("{:?} of {} messages arrived", self.received, self.bursts))?;
            self.check_messages()?;
        }
        Ok(format!(
            "multiplexer: {} bursts of {} page views, no lock left, each message delivered once",
            self.bursts,
            SESSION_KB.len()
        ))
    }
}

impl Expected {
    fn matches(&self, reply: &Value) -> bool {
        match (self, reply.items()) {
            (Expected::Reply(expected), _) => reply == expected,
            (Expected::Receivers, _) => reply.integer().is_some(),
            (Expected::Session(owner, fields), Some([holder, Value::Array(found)])) => {
                let has = |(name, value): (&Bytes, &Bytes)| {
                    let pair = [name, value].map(|bytes| Value::Bulk(bytes.clone()));
                    found.chunks(2).any(|found| found == pair)
                };
                *holder == Value::bulk(owner) && found.len() == 2 * fields.len() && fields.iter().all(has)
            }
            (Expected::Session(..), _) => false,
        }
    }
}

fn integer(command: &str, reply: i64) -> (Request, Expected) {
    (words(command), Expected::Reply(Value::Integer(reply)))
}

fn session_script(script: &'static str, index: usize, owner: &str) -> Request {
    let mut request = vec!["EVAL".into(), script.into()];
    request.extend(words(&format!("2 {} {} {owner}", lock_key(index), data_key(index))));
    request
}

fn lock_key(index: usize) -> String {
    format!("{{mux:session:{index}}}:lock")
}

fn data_key(index: usize) -> String {
    format!("{{mux:session:{index}}}:data")
}

fn cache_key(index: usize) -> String {
    format!("mux:cache:{index}")
}

fn item_name(item: usize) -> Bytes {
    format!("item:{item}").into()
}

/// A value that differs from all others. `bytes` is a multiple of 20.
fn filler(random: &mut Random, bytes: usize) -> Bytes {
    format!("{:020}", random.next()).repeat(bytes / 20).into()
}
