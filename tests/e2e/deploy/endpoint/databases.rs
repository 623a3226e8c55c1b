//! Pinned databases at endpoints and proxies: standalone semantics on one shard of three, and their limits.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use kvorum_keyspace::home_slot;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};
use tokio::net::UnixStream;

use super::proxy::HOLD;
use super::start;
use crate::suite::operate::reshard::operate;

/// The keys `a`, `b` and `c` have slots of different shards.
const STANDALONE_SEMANTICS: &str = r#"
    FLUSHALL; SET a zero; SELECT 2; SET b two; SELECT 1 => OK
    MSETNX a 1 b 2 c 3 => (integer) 1
    RENAME c d; MGET a b c d => ["1", "2", (nil), "3"]
    WATCH a b; MULTI; INCR a; SELECT 1; INCR b; DBSIZE; EXEC => [(integer) 2, OK, (integer) 3, (integer) 3]
    WATCH a b; SET b 3; MULTI; INCR a; EXEC => (nil)
    EVAL return(redis.call('mget','a','b')) 0 => ["2", "3"]
    EVAL return(#redis.call('keys','*')) 2 a b => (integer) 3
    EVAL redis.call('select',1)return(redis.call('info','keyspace')) 0 => db1:keys=3
    RPUSH list a b; SORT list BY * DESC GET * => ["3", "2"]
    BLMOVE list other LEFT LEFT 0; BRPOP none other 0 => ["other", "a"]
    XADD stream 1 k v; XREAD BLOCK 1 STREAMS stream c $ $ => (nil)
    SCAN 0 MATCH li* COUNT 100 => ["0", ["list"]]
    KEYS s* => ["stream"]
    TS.CREATE raw LABELS k v; TS.CREATE sums; TS.CREATERULE raw sums AGGREGATION sum 10 => OK
    TS.MADD raw 1 1 raw 2 2 raw 10 0; TS.RANGE sums - + => [[(integer) 0, 3]]
    TS.MRANGE 1 1 FILTER k=v => [["raw", [], [[(integer) 1, 1]]]]
    MULTI; TS.QUERYINDEX k=v; FLUSHDB; SET only 1; EXEC => [["raw"], OK, OK]
    RANDOMKEY => "only"
    WAITAOF 1 0 0 => [(integer) 1, (integer) 0]
    SET b 1; CLUSTER COUNTKEYSINSLOT 3300 => (integer) 1
    DEL b; CLUSTER KEYSLOT b => (integer) 3300
    CLUSTER SLOTS => cluster support disabled
    CLUSTER SHARDS => cluster support disabled
    CONFIG GET databases => "16"
    HELLO 2 => "mode", "standalone"
    SELECT 16 => out of range
    SELECT 0; CLUSTER SLOTS => 16383
    RENAME a b => CROSSSLOT Keys in request don't hash to the same slot
    MGET a b only => ["zero", (nil), (nil)]
    TS.QUERYINDEX k=v => []"#;

const LIMITS: &str = r#"
    SELECT 1; SWAPDB 1 2 => SWAPDB is not allowed in cluster mode: a command, script or transaction stays in one
    MOVE only 2 => MOVE is not allowed in cluster mode: a command
    COPY only copy DB 0 => COPY to another database is not allowed
    COPY only copy DB 1 => (integer) 1
    EVAL redis.call('select',2) 0 => SELECT of another database in a script is not allowed
    EVAL redis.call('flushall') 0 => FLUSHALL in a script is not allowed
    MULTI; FLUSHALL => FLUSHALL in a transaction is not allowed
    DISCARD; MULTI; DEL only; SELECT 2 => SELECT of another database in a transaction is not allowed
    EXEC => EXECABORT
    SELECT 1; WATCH only; SELECT 2; MULTI; DEL b; EXEC => EXEC with keys watched in another database is not allowed
    GET b => "two"
    SELECT 0; MOVE a 1 => stays in one database
    MULTI; SELECT 0; GET a; EXEC => [OK, "zero"]
    MULTI; SELECT 1 => stays in one database
    DISCARD; SELECT 1; EXISTS only => (integer) 1"#;

/// Database 2 is on another shard than database 1.
const ALL_SHARDS: &str = r"
    SELECT 2; FUNCTION LOAD `#!lua name=lib\nredis.register_function('f',function()return(8)end)` => lib
    SELECT 1; FCALL f 2 a b => (integer) 8
    FUNCTION FLUSH; SELECT 2; FCALL f 0 => Function not found";

async fn connect(addr: &str, db: u16) -> Result<Connection> {
    let mut client = Connection::open(addr).await?;
    client.expect(&format!("SELECT {db} => OK")).await?;
    Ok(client)
}

/// The databases that INFO lists, with their numbers of keys.
fn listed(info: &Value) -> Vec<String> {
    let text = info.text().unwrap_or_default();
    let databases = text.lines().filter(|line| line.starts_with("db"));
    databases.filter_map(|line| Some(line.split_once(',')?.0.to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pinned_database_is_one_redis() -> Result<()> {
    let cluster = start(Shape { servers: 1, ..Shape::default() }, &[NO_CROSS_SLOT]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let socket = Connection::over(UnixStream::connect(cluster.unix_socket(1)).await?);
    let mut clients = [
        ("endpoint", cluster.connect_endpoint(1).await?),
        ("socket", socket),
        ("proxy", proxy.connect().await?),
    ];
    for (via, client) in &mut clients {
        for script in [STANDALONE_SEMANTICS, LIMITS, ALL_SHARDS] {
            client.expect(script).await.context(*via)?;
        }
        scripts_reach_other_shards(client).await?;
        wait::until("INFO lists all databases", async || {
            let databases = listed(&client.run("INFO keyspace").await?);
            ensure!(databases == ["db0:keys=1", "db1:keys=2", "db2:keys=1"], "{databases:?}");
            Ok(())
        })
        .await?;
    }
    data_ports_see_one_database(&cluster).await?;
    for addr in [cluster.leader_port(1), proxy.addr()] {
        let client = &mut connect(&addr, 1).await?;
        let port = cluster.leader_port(1).replace(':', " ");
        let script = format!(
            "MSET a 1 b 2; MIGRATE {port}  3 30000 KEYS a b; EXISTS a b => (integer) 0
             SELECT 3; MGET a b => [\"1\", \"2\"]
             ACL SETUSER app on nopass allkeys +@all -flushall; AUTH app any; RENAME a b => OK
             MULTI; MSET a 1 b 2; EXEC => [OK]
             FLUSHALL => NOPERM
             RESET; SELECT 2; FLUSHALL; DBSIZE => (integer) 0
             SELECT 3; DBSIZE => (integer) 0
             SELECT 0; DBSIZE => (integer) 0"
        );
        client.expect(&script).await?;
    }
    let debugged = &mut connect(&cluster.leader_port(1), 1).await?;
    debugged
        .expect("SET b mine; SCRIPT DEBUG YES; EVAL return(redis.call('get','b')) 2 a b => Stopped at 1")
        .await?;
    debugged.expect("continue => endsession").await?;
    assert_eq!(debugged.next_reply().await?, "\"mine\"");

    let monitor = &mut proxy.connect().await?;
    monitor.expect("MONITOR => OK").await?;
    connect(&cluster.leader_port(1), 5).await?.expect("MSET a 1 b 2 => OK").await?;
    let shown = loop {
        let line = monitor.next_reply().await?;
        if line.contains("MSET") {
            break line;
        }
    };
    assert!(shown.contains(" [5 "), "{shown}");
    Ok(())
}

/// EVAL leaves a script on one shard only.
async fn scripts_reach_other_shards(client: &mut Connection) -> Result<()> {
    let source = "return(redis.sha1hex(ARGV[1]))";
    let sha = client.run(&format!("EVAL {source} 0 {source}")).await?.text().context("a SHA-1")?;
    let script = format!(
        "SELECT 1; EVALSHA {sha} 2 a b {source} => {sha}
         SELECT 3; MULTI; EVALSHA {sha} 0 {source}; EXEC => {sha}
         SCRIPT FLUSH; SELECT 2; EVALSHA {sha} 0 => NOSCRIPT
         SCRIPT LOAD {source}; SELECT 1; SCRIPT EXISTS {sha} => [(integer) 1]"
    );
    client.expect(&script).await
}

async fn data_ports_see_one_database(cluster: &Cluster) -> Result<()> {
    let released = "SELECT 1 => ERR SELECT is not allowed in cluster mode\nCONFIG GET databases => \"1\"";
    let port = &mut cluster.connect(1, 1).await?;
    port.expect(released).await?;
    assert_eq!(port.run("SWAPDB 0 1").await?.error(), Some("ERR SWAPDB is not allowed in cluster mode"));
    assert_eq!(port.run("SELECT 1").await?.error(), Some("ERR SELECT is not allowed in cluster mode"));
    assert_eq!(listed(&port.run("INFO keyspace").await?), [""; 0]);
    Ok(())
}

/// The clients of database 1 at one address, in the middle of their work.
struct Clients {
    addr: String,
    popping: Connection,
    reading: Connection,
    caching: Connection,
    listening: Connection,
    working: Connection,
    /// It watches a key that stays absent.
    enqueuing: Connection,
    sha: String,
    cursor: String,
    scanned: BTreeSet<String>,
}

const SCANNED_KEYS: usize = 50;

impl Clients {
    async fn begin(addr: String, name: &str) -> Result<Clients> {
        let mut clients = Clients {
            popping: connect(&addr, 1).await?,
            reading: connect(&addr, 1).await?,
            caching: connect(&addr, 1).await?,
            listening: connect(&addr, 1).await?,
            working: connect(&addr, 1).await?,
            enqueuing: connect(&addr, 1).await?,
            sha: String::new(),
            cursor: "0".to_owned(),
            scanned: BTreeSet::new(),
            addr,
        };
        let source = format!("redis.call('rpush','{name}:b','job')return(redis.sha1hex(ARGV[1]))");
        let loaded = clients.working.run(&format!("EVAL {source} 0 {source}")).await?;
        clients.sha = loaded.text().context("a SHA-1")?;
        clients.working.expect(&format!("DEL {name}:b; WATCH {name}:watched => OK")).await?;
        clients.enqueuing.expect(&format!("WATCH {name}:new => OK")).await?;
        clients.scan().await?;
        clients.caching.hello3().await?;
        clients.caching.expect(&format!("CLIENT TRACKING ON; GET {name}:cached => (nil)")).await?;
        clients.listening.expect(&format!("SUBSCRIBE __keyspace@1__:{name}:cached => subscribe")).await?;
        for (client, command) in [
            (&mut clients.popping, format!("BLPOP {name}:a {name}:b 0")),
            (&mut clients.reading, format!("XREAD BLOCK 0 STREAMS {name}:x {name}:y $ 0")),
        ] {
            let id = client.run("CLIENT ID").await?.integer().context("an ID")?;
            client.send(&words(&command)).await?;
            wait::until("the client is blocked", async || {
                let line = clients.working.reply_to(&format!("CLIENT LIST ID {id}")).await?;
                ensure!(line.contains(" flags=b"), "{line}");
                Ok(())
            })
            .await?;
        }
        Ok(clients)
    }

    async fn scan(&mut self) -> Result<()> {
        let reply = self.working.run(&format!("SCAN {} MATCH scanned:* COUNT 5", self.cursor)).await?;
        let Some([cursor, keys]) = reply.items() else { anyhow::bail!("SCAN: {reply}") };
        self.cursor = cursor.text().context("a cursor")?;
        self.scanned.extend(keys.items().into_iter().flatten().filter_map(Value::text));
        Ok(())
    }

    async fn finish(mut self, name: &str) -> Result<()> {
        let script = format!(
            "EVALSHA {} 0 x => \"
             XADD {name}:y 1 k v; SET {name}:cached 1; SET {name}:watched 1 => OK",
            self.sha
        );
        connect(&self.addr, 1).await?.expect(&script).await?;
        assert_eq!(self.popping.next_reply().await?, format!("[\"{name}:b\", \"job\"]"));
        assert!(self.reading.next_reply().await?.contains("1-0"));
        assert!(self.listening.next_reply().await?.ends_with("\"set\"]"));
        assert!(self.caching.next_reply().await?.contains(&format!("{name}:cached")));
        self.listening.expect("PING => pong").await?;
        self.working.expect("MULTI; MSET a 1 b 1; EXEC => (nil)").await?;
        self.enqueuing.expect(&format!("MULTI; SET {name}:new 1; EXEC => [OK]")).await?;
        while self.cursor != "0" {
            self.scan().await?;
        }
        assert_eq!(self.scanned.len(), SCANNED_KEYS);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_do_not_notice_a_move_or_a_failover_of_their_database() -> Result<()> {
    let shape = Shape { durability: "quorum-memory", ..Shape::default() };
    let mut cluster =
        start(shape, &["election-timeout-max-ms = 3000", "notify-keyspace-events = \"K$\""]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let home = home_slot(1).context("database 1 is pinned")?.number();
    let home_key = key_in("home", 0, |slot| slot == home);
    let fill: String =
        (0..SCANNED_KEYS).flat_map(|n| [" scanned:", &n.to_string(), " v"].map(str::to_owned)).collect();
    connect(&proxy.addr(), 1).await?.expect(&format!("MSET{fill} => OK")).await?;
    // The proxy keeps its subscriptions at this server.
    let survivor = super::proxy::home_server(&cluster, &mut proxy.connect().await?).await?;
    let victim = survivor % 3 + 1;
    cluster.transfer(0, victim).await?;
    for change in ["move", "kill"] {
        let names = ["endpoint", "proxy"].map(|via| format!("{change}-{via}"));
        let mut all = Vec::new();
        for (addr, name) in [cluster.leader_port(survivor), proxy.addr()].into_iter().zip(&names) {
            all.push(Clients::begin(addr, name).await?);
        }
        match change {
            "move" => cluster.migrate_key(&home_key, 0).await?,
            _ => cluster.kill(victim)?,
        }
        for (clients, name) in all.into_iter().zip(&names) {
            clients.finish(name).await.with_context(|| name.clone())?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connections_and_links_learn_that_databases_are_enabled() -> Result<()> {
    let cluster = crate::suite::upgrade::released::cluster_with_one_database().await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut clients = [cluster.connect_endpoint(1).await?, proxy.connect().await?];
    for client in &mut clients {
        let script = "MSET a 0 b 0 c 0; SELECT 1 => cluster mode until `kvorum cluster upgrade --finish`
                      SELECT 0; CONFIG GET databases => \"1\"
                      RENAME a b => CROSSSLOT
                      MULTI; GET a; SELECT 1 => QUEUED";
        client.expect(script).await?;
    }
    wait::until("both logs name the remedy", async || {
        [proxy.log(), cluster.log(1)]
            .iter()
            .all(|log| log.contains("after `kvorum cluster upgrade --finish`"))
    })
    .await?;
    assert!(
        operate(&cluster, "move-db 1 --to 0")
            .is_err_and(|error| error.to_string().contains("upgrade --finish"))
    );
    wait::until("the clients of the endpoint and of the proxy are named", async || {
        let refusal =
            operate(&cluster, "upgrade --finish").err().context("the upgrade is finished")?.to_string();
        ensure!(refusal.contains("proxy=") && refusal.matches("addr=").count() > 1, "{refusal}");
        Ok(())
    })
    .await?;
    operate(&cluster, "upgrade --finish --yes")?;
    wait::until("the proxy has the databases", async || connect(&proxy.addr(), 1).await).await?;
    for client in &mut clients {
        let script = "EXEC => discarded because of: SELECT of another database in a transaction
                      SELECT 1; MSET a 1 b 2; RENAME a b => OK
                      CONFIG GET databases => \"16\"";
        client.expect(script).await?;
    }
    Ok(())
}
