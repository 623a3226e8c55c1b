//! Requests whose keys are in several slots of database 0, through an endpoint and a proxy.
//!
//! The keys `b` and `f` are on shard 0, `c` and `g` on shard 1, and `a` and `d` on shard 2.

mod bank;
mod blocking;
mod latency;
mod operation;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape};

use super::proxy::HOLD;
use super::start;

const TRANSACTIONS: &str = r#"
    FLUSHALL; MULTI; SET a 1; SET b 2; INCR c; MGET a b c; EXEC => [OK, OK, (integer) 1, ["1", "2", "1"]]
    MULTI; INCR a; INCR d; EXEC => [(integer) 2, (integer) 1]
    MULTI; GET a; PING; LPOP b; GET c; EXEC => ["2", PONG, (error) WRONGTYPE
    WATCH a b c; MULTI; INCR a; INCR b; EXEC => [(integer) 3, (integer) 3]
    WATCH a b c; INCR c; MULTI; INCR a; INCR b; EXEC => (nil)
    WATCH a d; INCR d; MULTI; INCR a; EXEC => (nil)
    WATCH g; SET g 1; DEL g; MULTI; INCR a; EXEC => (nil)
    MGET a b c d => ["3", "3", "2", "2"]
    EXISTS a b g a => (integer) 3
    MULTI; SET a 0; SET b 0; DBSIZE; KEYS b; EXEC => [OK, OK, (integer) 4, ["b"]]
    MULTI; FLUSHDB; SET g 1; RANDOMKEY; EXEC => [OK, OK, "g"]
    MULTI; SET a 0; FLUSHALL => FLUSHALL
    EXEC => EXECABORT"#;

const COMMANDS: &str = r#"
    FLUSHALL; MSETNX a 1 b 2 c 3 => (integer) 1
    MSETNX g 1 a 2 => (integer) 0
    EXPIRE a 1000; RENAME a g; RENAME g c; MGET a g c => [(nil), (nil), "1"]
    PERSIST c => (integer) 1
    RPUSH a x y; LMOVE a b LEFT LEFT => WRONGTYPE
    LMOVE a g LEFT LEFT; LMOVE a d LEFT LEFT => "y"
    MULTI; LRANGE g 0 -1; LRANGE d 0 -1; EXISTS a; EXEC => [["x"], ["y"], (integer) 0]
    DEL a b c d g; SADD a 1 2; SADD b 2 3; SINTERSTORE c a b; SMEMBERS c => "2"
    SET w2 text; SORT c BY w* ALPHA GET w* => ["text"]
    TS.CREATERULE a b AGGREGATION sum 1 => pinned database"#;

const SCRIPTS: &str = r#"
    FLUSHALL; EVAL return{redis.call('incr',KEYS[1]),redis.call('incr',KEYS[2])} 2 a c => [(integer) 1, (integer) 1]
    EVAL redis.call('incr',KEYS[1])return(redis.call('incr',ARGV[1])) 1 a c => (integer) 2
    EVAL redis.call('incr',KEYS[1])return(redis.call('incr',ARGV[1])) 1 a c => (integer) 3
    EVAL return(redis.call('mget','a','d')) 1 a => ["3", (nil)]
    EVAL_RO return(redis.call('get','c')) 1 a => "3"
    EVAL redis.call('sadd','d','c')return(redis.call('sort','d','alpha','get','*')) 1 d => ["3"]
    EVAL redis.call('del','d')return(redis.call('dbsize')) 1 d => (integer) 2
    MULTI; INCR a; EVAL return(redis.call('get','c')) 1 a; EXEC => [(integer) 4, "3"]
    FUNCTION LOAD REPLACE `#!lua name=lib\nredis.register_function('f',function(k)return(redis.call('mget',k[1],k[2]))end)` => lib
    FCALL f 2 a c => ["4", "3"]"#;

const PERMISSIONS: &str = r"
    FLUSHALL; AUTH app any; MSETNX a 1 c 1 => (integer) 1
    RENAME a b => NOPERM
    WATCH a b => NOPERM
    UNWATCH; MULTI; GET a; MGET c b => NOPERM
    EXEC => EXECABORT
    EVAL return(redis.call('set','b',1)) 2 a c => ACL failure in script
    EVAL redis.call('get','c')return(redis.call('get','b')) 1 a => ACL failure in script
    RESET; EXISTS b => (integer) 0";

/// Three shards and a proxy, with the default of `cross-slot`.
async fn enabled(servers: u16) -> Result<(Cluster, Proxy)> {
    let cluster = start(Shape { servers, durability: "quorum-memory", ..Shape::default() }, &[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    Ok((cluster, proxy))
}

/// Changes the setting, and waits until a cross-slot read gets this reply everywhere.
async fn switch(cluster: &Cluster, proxy: &Proxy, setting: &str, reply: &str) -> Result<()> {
    proxy.connect().await?.expect(&format!("CONFIG SET cross-slot {setting} => OK")).await?;
    for addr in cluster.numbers().map(|number| cluster.leader_port(number)).chain([proxy.addr()]) {
        let client = &mut Connection::open(&addr).await?;
        let probe = format!("SINTERCARD 2 {{a}}none {{c}}none => {reply}");
        wait::until("the setting arrives", async || client.expect(&probe).await).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn database_0_is_one_redis() -> Result<()> {
    let (cluster, proxy) = enabled(1).await?;
    let admin = &mut cluster.connect_endpoint(1).await?;
    assert_eq!(admin.reply_to("ACL SETUSER app on nopass ~a ~c +@all").await?, "OK");
    for (via, addr) in [("endpoint", cluster.leader_port(1)), ("proxy", proxy.addr())] {
        let client = &mut Connection::open(&addr).await?;
        for script in [TRANSACTIONS, COMMANDS, SCRIPTS, PERMISSIONS] {
            client.expect(script).await.context(via)?;
        }
        scripts_reach_the_coordinator(client).await.context(via)?;
        pipelines_keep_their_order(client).await.context(via)?;
        a_large_job_is_consumed(client).await.context(via)?;
        caches_are_invalidated(&addr, admin).await.context(via)?;
    }
    let data_port = &mut Connection::open(&cluster.leader(0).await?).await?;
    data_port.expect("MSETNX b 1 f 2 => CROSSSLOT").await?;

    admin.expect("FLUSHALL; WATCH a c => OK").await?;
    cluster.migrate_key("c", 2).await?;
    admin.expect("MULTI; SET a 1; SET b 1; EXEC => (nil)\nMSETNX a 1 c 1 => (integer) 1").await?;

    switch(&cluster, &proxy, "atomic", "(integer) 0").await?;
    admin.expect(r#"MSET a 1 b 2 g 3; DEL b d; MGET a b g => ["1", (nil), "3"]"#).await?;
    switch(&cluster, &proxy, "no", "CROSSSLOT").await?;
    admin.expect("EVAL return(redis.call('get','b')) 1 a => non local key\nEXISTS a g => (integer) 2").await
}

async fn a_large_job_is_consumed(client: &mut Connection) -> Result<()> {
    let steps = "FLUSHALL; EVAL return(redis.call('rpush','a',string.rep('x',9e6))) 1 a; RPOPLPUSH a c; \
        RENAME c b; MULTI; LREM b 0 none; LPOP b; DEL c; EXEC; DBSIZE => (integer) 0";
    client.expect(steps).await
}

async fn scripts_reach_the_coordinator(client: &mut Connection) -> Result<()> {
    let source = "return(redis.sha1hex(ARGV[1]))";
    for (loaded_by, called_with) in [("1 a", "2 a c"), ("2 a c", "1 a")] {
        client.expect("SCRIPT FLUSH => OK").await?;
        let sha =
            client.run(&format!("EVAL {source} {loaded_by} {source}")).await?.text().context("a SHA-1")?;
        client.expect(&format!("EVALSHA {sha} {called_with} {source} => {sha}")).await?;
    }
    client.expect(&format!("EVALSHA {} 2 a c => NOSCRIPT", "0".repeat(40))).await
}

async fn pipelines_keep_their_order(client: &mut Connection) -> Result<()> {
    let script = "EVAL return(redis.call('incrby','c',redis.call('get','a'))) 1 a";
    client.expect("FLUSHALL => OK").await?;
    let mut pipeline = Vec::new();
    let mut expected = Vec::new();
    for n in 1..=20 {
        for (line, reply) in [
            (format!("SET b {n}"), "OK".to_owned()),
            ("RENAME b a".to_owned(), "OK".to_owned()),
            ("SET c 100".to_owned(), "OK".to_owned()),
            (script.to_owned(), format!("(integer) {}", 100 + n)),
            ("MGET a b c".to_owned(), format!("[\"{n}\", (nil), \"{}\"]", 100 + n)),
            ("INCR c".to_owned(), format!("(integer) {}", 101 + n)),
            ("SET g 1".to_owned(), "OK".to_owned()),
            ("MULTI".to_owned(), "OK".to_owned()),
            ("DBSIZE".to_owned(), "QUEUED".to_owned()),
            ("EXEC".to_owned(), "[(integer) 3]".to_owned()),
            ("DEL g".to_owned(), "(integer) 1".to_owned()),
        ] {
            pipeline.push(words(&line));
            expected.push(reply);
        }
    }
    let replies = tokio::time::timeout(TIMEOUT, client.pipeline(&pipeline)).await??;
    assert_eq!(replies.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
    Ok(())
}

async fn caches_are_invalidated(addr: &str, writer: &mut Connection) -> Result<()> {
    writer.expect("FLUSHALL; MSET a 1 c 2 d 3 g 4 => OK").await?;
    let reader = &mut Connection::open(addr).await?;
    reader.hello3().await?;
    reader.expect("CLIENT TRACKING ON OPTIN => OK").await?;
    let read = "CLIENT CACHING YES; MULTI; PTTL a; PTTL c; MGET a c; EXEC => (integer) -1";
    for (write, key) in [("INCR a", "a"), ("MULTI; INCR b; INCR c; EXEC", "c")] {
        // An invalidation without a change would arrive in the place of PONG.
        reader.expect(&format!("{read}\nPING => PONG")).await?;
        writer.expect(&format!("{write} => (integer)")).await?;
        let push = reader.next_reply().await?;
        ensure!(push.contains("invalidate") && push.contains(&format!("[\"{key}\"]")), "{write}: {push}");
    }
    reader.expect("CLIENT CACHING YES; EVAL_RO return(redis.call('get','g')) 1 d => \"4\"").await?;
    writer.expect("INCR g => (integer) 5").await?;
    let push = reader.next_reply().await?;
    ensure!(push.contains("invalidate") && push.contains("[\"g\"]"), "{push}");
    Ok(())
}
