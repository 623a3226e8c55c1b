//! Commands on a million elements: how long they take, and how long other clients wait meanwhile.
//!
//! Kvorum has two shards on one thread here. In Redis, every other client waits as long as the command takes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::{Value, encode, words};
use kvorum_testkit::loadgen::TIMEOUT;
use kvorum_testkit::loadgen::frames::Frames;
use kvorum_testkit::loadgen::template::MOST_KEYS;
use kvorum_testkit::{Connection, Shape};

use super::{Args, Findings, verdict};
use crate::harness::figures::{Rounds, digits};
use crate::harness::report::Table;
use crate::harness::workload::{Pair, without_snapshots};

/// The hash tag of the collections, which belongs to the first shard.
const TAG: &str = "{b}";

/// A key of each shard, for the other clients.
const OTHER_KEYS: [&str; 2] = ["b", "a"];

/// Pause of the other clients between two requests.
const PAUSE: Duration = Duration::from_millis(1);

/// The collections, and their numbers of elements.
const COLLECTIONS: [(&str, u32); 7] = [
    ("HSET {b}hash @f: #3", MOST_KEYS),
    ("RPUSH {b}list %", MOST_KEYS),
    ("RPUSH {b}mixed % x", MOST_KEYS / 2),
    ("SADD {b}set @f:", MOST_KEYS),
    ("SADD {b}set2 @f: =g:", MOST_KEYS / 2),
    ("ZADD {b}zset % @f:", MOST_KEYS),
    ("ZADD {b}zset2 % @f: % =g:", MOST_KEYS / 2),
];

/// Redis links the nodes of a restored list without looking at its elements. For this command it checks them, as Kvorum always does.
const CHECKED: &str = "RESTORE {b}new 0 {b}list, checked by Redis too";

/// Commands that leave the collections as they are. The last word of a RESTORE stands for Redis's dump of that key.
const KEEPING: [&str; 33] = [
    "HGETALL {b}hash",
    "HRANDFIELD {b}hash 500000",
    "LRANGE {b}list 0 -1",
    "LPOS {b}list nothing",
    "LINSERT {b}list BEFORE nothing x",
    "SORT {b}list",
    "SORT {b}list LIMIT 0 10",
    "SORT {b}set ALPHA STORE {b}new",
    "SMEMBERS {b}set",
    "SRANDMEMBER {b}set -500000",
    "SUNION {b}set {b}set2",
    "SUNIONSTORE {b}new {b}set {b}set2",
    "SINTERCARD 2 {b}set {b}set2",
    "SINTERSTORE {b}new {b}set {b}set2",
    "SDIFFSTORE {b}new {b}set {b}set2",
    "SSCAN {b}set 0 COUNT 1000000",
    "ZRANGE {b}zset 0 -1 WITHSCORES",
    "ZRANGESTORE {b}new {b}zset 0 -1",
    "ZUNION 2 {b}zset {b}zset2",
    "ZUNIONSTORE {b}new 2 {b}zset {b}zset2",
    "ZINTERCARD 2 {b}zset {b}zset2",
    "ZINTERSTORE {b}new 2 {b}zset {b}zset2",
    "ZDIFFSTORE {b}new 2 {b}zset {b}zset2",
    "COPY {b}zset {b}new",
    "DUMP {b}hash",
    "DUMP {b}list",
    "DUMP {b}set",
    "DUMP {b}zset",
    "RESTORE {b}new 0 {b}hash",
    "RESTORE {b}new 0 {b}list",
    "RESTORE {b}new 0 {b}set",
    "RESTORE {b}new 0 {b}zset",
    CHECKED,
];

/// Commands that remove elements. Their collections are loaded again afterwards.
const REMOVING: [&str; 9] = [
    "LTRIM {b}list 250000 750000",
    "LPOP {b}list 500000",
    "LREM {b}mixed 0 x",
    "SPOP {b}set 500000",
    "SPOP {b}set 900000",
    "ZPOPMIN {b}zset 500000",
    "ZREMRANGEBYRANK {b}zset 250000 750000",
    "DEL {b}hash",
    "DEL {b}zset",
];

pub(super) async fn measure(args: &Args, program: &Path) -> Result<Findings> {
    let commands: Vec<&str> = KEEPING.into_iter().chain(REMOVING).filter(|line| args.wants(line)).collect();
    let mut shape = Shape { shards: 2, mode: "cluster", ..without_snapshots() };
    shape.settings.push("threads = 1".to_owned());
    let mut times = Rounds::new(commands.len(), 4);
    for round in (1..=args.run.rounds).filter(|_| !commands.is_empty()) {
        let pair = Pair::start(program, shape.clone()).await?;
        let [redis, ours] = pair.subjects.each_ref().map(|subject| subject.addr);
        let shards = [ours, pair.servers.1.addr(1, 1).parse()?];
        for (line, count) in COLLECTIONS {
            pair.fill(line, count).await?;
        }
        for (row, line) in commands.iter().enumerate() {
            let request = request(line, redis).await?;
            let checks = if *line == CHECKED { "yes" } else { "no" };
            Connection::open(&redis.to_string())
                .await?
                .call(&["CONFIG", "SET", "sanitize-dump-payload", checks])
                .await?;
            let [redis, ..] = beside_others(&request, [redis; 2]).context(*line)?;
            let [ours, same, other] = beside_others(&request, shards).context(*line)?;
            times.push_row(row, [redis, ours, same, other].map(|time| time.as_secs_f64() * 1e3));
            restore_collections(&pair, line).await?;
        }
        eprintln!("long: round {round} of {}", args.run.rounds);
    }

    let mut table = Table::new(["ms", "Redis", "Kvorum", "ratio", "wait in its shard", "in another shard"]);
    let (mut ratios, mut slower) = (Vec::new(), Vec::new());
    for (row, line) in commands.iter().enumerate() {
        let [redis, ours, same, other] = [0, 1, 2, 3].map(|column| times.spread(row, column).middle);
        let (name, ratio) = (line.replace(TAG, ""), times.ratio(row, 0, 1));
        table.row([name.clone()].into_iter().chain([redis, ours, ratio, same, other].map(digits)));
        slower.extend((same.min(ours) > redis).then(|| name.clone()));
        ratios.push((name, ratio));
    }
    let legend = format!(
        "Time to the first byte of the reply, and the longest wait of a client that sends SET and GET to Kvorum meanwhile; median of {} \
         rounds; each collection has a million elements; both shards are on one thread",
        args.run.rounds
    );
    Ok(Findings {
        legend,
        table,
        ratios,
        notes: vec![verdict("Hold their shard longer than Redis", &slower)],
    })
}

async fn request(line: &str, redis: SocketAddr) -> Result<Vec<u8>> {
    let mut argv = words(line.split_once(',').map_or(line, |(command, _remark)| command));
    if let [name, .., last] = &mut argv[..]
        && *name == "RESTORE"
    {
        let dump = Connection::open(&redis.to_string()).await?.call(&[&b"DUMP"[..], last]).await?;
        let Value::Bulk(dump) = dump else { anyhow::bail!("DUMP answered {dump:?}") };
        *last = dump;
    }
    Ok(encode(&argv))
}

/// Takes back what a command has changed.
async fn restore_collections(pair: &Pair, command: &str) -> Result<()> {
    let key_of = |line: &str| line.split(' ').nth(1).unwrap_or_default().to_owned();
    let key = if REMOVING.contains(&command) { key_of(command) } else { format!("{TAG}new") };
    pair.call(&format!("DEL {key}")).await?;
    for (line, count) in COLLECTIONS.into_iter().filter(|(line, _)| key_of(line) == key) {
        pair.fill(line, count).await?;
    }
    Ok(())
}

/// Sends a request to the first shard. Returns its time, and the longest wait of other clients in each shard.
fn beside_others(request: &[u8], shards: [SocketAddr; 2]) -> Result<[Duration; 3]> {
    let is_done = AtomicBool::new(false);
    let other = |addr: SocketAddr, request: Vec<u8>| {
        let (mut client, mut longest) = (Client::open(addr)?, Duration::ZERO);
        while !is_done.load(Ordering::Relaxed) {
            longest = longest.max(client.time(&request)?);
            std::thread::sleep(PAUSE);
        }
        anyhow::Ok(longest)
    };
    let mut client = Client::open(shards[0])?;
    std::thread::scope(|scope| {
        let others = [0, 1].map(|shard| {
            let key = OTHER_KEYS[shard];
            let requests = [encode(&["GET", key]), encode(&["SET", key, "x"])];
            requests.map(|request| scope.spawn(move || other(shards[shard], request)))
        });
        std::thread::sleep(20 * PAUSE);
        let took = client.time(request);
        is_done.store(true, Ordering::Relaxed);
        let [same, another] = others.map(|clients| {
            let [get, set] = clients.map(|client| client.join().expect("a client panicked"));
            anyhow::Ok(get?.max(set?))
        });
        Ok([took?, same?, another?])
    })
}

/// A connection that only looks for the ends of replies.
struct Client {
    socket: TcpStream,
    incoming: Vec<u8>,
}

impl Client {
    fn open(addr: SocketAddr) -> Result<Client> {
        let socket = TcpStream::connect(addr)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Client { socket, incoming: vec![0; 64 << 10] })
    }

    /// Sends a request and takes its reply. Returns the time to the first byte.
    fn time(&mut self, request: &[u8]) -> Result<Duration> {
        let (began, mut first, mut frames) = (Instant::now(), None, Frames::default());
        self.socket.write_all(request)?;
        loop {
            let length = self.socket.read(&mut self.incoming)?;
            ensure!(length > 0, "the server closed the connection");
            let took = *first.get_or_insert_with(|| began.elapsed());
            if frames.feed(&self.incoming[..length])? > 0 {
                return Ok(took);
            }
        }
    }
}
