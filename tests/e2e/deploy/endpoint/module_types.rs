//! JSON and the probabilistic types give the same bytes on a data port, at an endpoint and through the proxy.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::Proxy;
use kvorum_testkit::client::connection::{encode, words};
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::wait::TIMEOUT;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::events::STABLE_LEADERS;
use super::sharded;

/// The keys are on shard 0.
const ONE_SLOT: &str = "\
    BF.INSERT {b}f CAPACITY 2 NONSCALING ITEMS a b c => *3 #t #t -ERR non scaling filter is full
    BF.MEXISTS {b}f a q => *2 #t #f
    EVAL return(redis.call('BF.MADD',KEYS[1],'a','q')) 1 {b}f => *2 :0 -ERR non scaling filter is full
    EVAL redis.setresp(3);return(redis.call('BF.EXISTS',KEYS[1],'a')) 1 {b}f => #t
    TDIGEST.CREATE {b}t => +OK
    TDIGEST.MIN {b}t => ,nan
    JSON.SET b $ [1] => +OK
    MULTI => +OK
    BF.MADD {b}f a q => +QUEUED
    JSON.NUMINCRBY b $[0] 0.5 => +QUEUED
    EXEC => *2 *2 #f -ERR non scaling filter is full *1 ,1.5
    CMS.MERGE b 1 f => -CROSSSLOT Keys in request don't hash to the same slot
    TDIGEST.MERGE b 1 f => -CROSSSLOT Keys in request don't hash to the same slot";

const ALL_SHARDS: &str = "\
    JSON.MSET a $ 1 b $ 2 c $ 3 => +OK
    JSON.MGET c f a b . => *4 $1 3 _ $1 1 $1 2";

const CROSS_SLOT: &str = "\
    JSON.MSET b $ 1 f $ 2 => -CROSSSLOT Keys in request don't hash to the same slot
    JSON.MGET b f . => -CROSSSLOT Keys in request don't hash to the same slot";

/// A RESP3 client that does not decode replies. Spaces stand for line breaks.
struct RawClient(BufReader<TcpStream>);

impl RawClient {
    async fn open(addr: &str) -> Result<RawClient> {
        let mut client = RawClient(BufReader::new(TcpStream::connect(addr).await?));
        client.0.write_all(b"HELLO 3\r\nPING\r\n").await?;
        let mut hello = String::new();
        while !hello.ends_with("+PONG ") {
            hello += &client.line().await?;
        }
        ensure!(hello.contains("ReJSON"), "{hello}");
        Ok(client)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(tokio::time::timeout(TIMEOUT, self.0.read_line(&mut line)).await?? > 0, "closed");
        Ok(line.replace("\r\n", " "))
    }

    async fn expect(&mut self, expected: &str) -> Result<()> {
        let mut received = String::new();
        while received.trim_end() != expected {
            ensure!(expected.starts_with(&received), "expected {expected}, got {received}");
            received += &self.line().await?;
        }
        Ok(())
    }

    /// Runs lines of the form `COMMAND => reply`.
    async fn run(&mut self, script: &str) -> Result<()> {
        for line in script.lines() {
            let (command, reply) = line.split_once(" => ").context("a line needs an expected reply")?;
            self.0.write_all(&encode(&words(command))).await?;
            self.expect(reply).await.with_context(|| command.to_owned())?;
        }
        Ok(())
    }
}

/// Every write invalidates its key, but only those of JSON send a notification.
async fn check_events(writer: &mut RawClient, addr: &str) -> Result<()> {
    let mut cache = RawClient::open(addr).await?;
    cache
        .run("CLIENT TRACKING ON => +OK\nJSON.MGET {b}x b $.x => *2 _ $2 []\nTDIGEST.MAX {b}t => ,nan")
        .await?;
    let mut subscriber = RawClient::open(addr).await?;
    subscriber.run("PSUBSCRIBE * => >3 $10 psubscribe $1 * :1").await?;
    writer.run("TDIGEST.ADD {b}t 1 => +OK").await?;
    cache.expect(">2 $10 invalidate *1 $4 {b}t").await?;
    writer.run("JSON.CLEAR b => :1").await?;
    cache.expect(">2 $10 invalidate *1 $1 b").await?;
    subscriber.expect(">4 $8 pmessage $1 * $16 __keyspace@0__:b $10 json.clear").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_slots_and_events_are_right_on_every_route() -> Result<()> {
    let cluster = sharded(&[STABLE_LEADERS, NO_CROSS_SLOT]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let endpoint = cluster.leader_port(cluster.follower_of(0).await?);
    let deepest = format!("{}{}", "[".repeat(127), "]".repeat(127));
    let nested = format!("JSON.SET b $ {deepest} => +OK\nJSON.RESP b => {}*1 +[", "*2 +[ ".repeat(126));
    for (addr, several_slots) in
        [(cluster.leader(0).await?, CROSS_SLOT), (endpoint, ALL_SHARDS), (proxy.addr(), ALL_SHARDS)]
    {
        let mut client = RawClient::open(&addr).await?;
        for script in [ONE_SLOT, several_slots, &nested, "CONFIG SET notify-keyspace-events Kd => +OK"] {
            client.run(script).await?;
        }
        check_events(&mut client, &addr).await?;
        client.run("CONFIG SET notify-keyspace-events K => +OK\nDEL b {b}f {b}t => :3").await?;
    }
    Ok(())
}
