//! Scripts on real servers: they run once, on the leader or as a read, and a runaway harms only its moment.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::wait::{self, Fatal, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};

fn eval(script: &str, keys: &[&str]) -> Vec<Bytes> {
    let count = keys.len().to_string();
    ["EVAL", script, &count].iter().chain(keys).map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

/// Three servers, and a connection to their leader.
async fn three(settings: &[&str]) -> Result<(Cluster, Connection)> {
    let settings = ["leader-balance = false"].iter().chain(settings).map(|line| (*line).to_owned()).collect();
    let cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let leader = Connection::open(&cluster.leader(0).await?).await?;
    Ok((cluster, leader))
}

async fn field(connection: &mut Connection, name: &str) -> Result<String> {
    info_fields(&connection.call(&["INFO", "everything"]).await?)
        .remove(name)
        .with_context(|| format!("INFO {name}"))
}

fn has_error(reply: &Value, text: &str) -> bool {
    reply.error().is_some_and(|error| error.contains(text))
}

/// Repeats a command until it gets this error.
async fn until_error(connection: &mut Connection, command: &str, text: &str) -> Result<()> {
    wait::until(&format!("{command} gets {text}"), async || {
        let reply = connection.call(&words(command)).await.context(Fatal)?;
        ensure!(has_error(&reply, text), "{reply}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_see_the_time_the_subscribers_and_the_server() -> Result<()> {
    let (cluster, mut client) = three(&[]).await?;
    let stamp =
        eval("local t = redis.call('TIME') redis.call('INCR', 'n') return t[1] * 1000000 + t[2]", &[]);
    let entries: u64 = field(&mut client, "raft_applied_index").await?.parse()?;
    let times: Vec<i64> =
        client.pipeline(&vec![stamp; 500]).await?.iter().filter_map(Value::integer).collect();
    ensure!(times.len() == 500 && times.is_sorted_by(|a, b| a < b), "{times:?}");
    let entries = field(&mut client, "raft_applied_index").await?.parse::<u64>()? - entries;
    ensure!(entries < 100, "500 scripts on one key took {entries} entries");

    let mut listener = Connection::open(&cluster.leader(0).await?).await?;
    listener.call(&["SUBSCRIBE", "room"]).await?;
    let asks = "redis.call('INCR', 'n') return {redis.call('PUBLISH', 'room', 'hi'), redis.call('PUBSUB', 'NUMSUB', 'room')[2], \
                redis.call('INFO', 'replication'):match('role:(%a+)'), redis.call('RANDOMKEY'), redis.call('OBJECT', 'IDLETIME', 'n')}";
    let expected =
        [Value::Integer(1), Value::Integer(1), Value::bulk("master"), Value::bulk("n"), Value::Integer(0)];
    assert_eq!(client.call(&eval(asks, &[])).await?, Value::Array(expected.into()));
    // INFO has made the script begin again. It still has one effect.
    client.call(&["PUBLISH", "room", "end"]).await?;
    for text in ["hi", "end"] {
        assert_eq!(listener.receive().await?.items().map(|items| items[2].clone()), Some(Value::bulk(text)));
    }
    assert_eq!(client.call(&["GET", "n"]).await?, Value::bulk("501"));
    ensure!(has_error(
        &client.call(&eval("return redis.call('CONFIG', 'GET', 'port')", &[])).await?,
        "not allowed from script"
    ));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_only_reads_needs_no_entry_and_runs_on_followers() -> Result<()> {
    let (mut cluster, mut client) = three(&["read-mode = \"lease\""]).await?;
    let read = eval("return redis.call('GET', KEYS[1])", &["k"]);
    client.pipeline(&[words("SET k v"), read.clone(), words("WAIT 2 0")]).await?;
    let before: u64 = field(&mut client, "raft_applied_index").await?.parse()?;
    for _ in 0..200 {
        assert_eq!(client.call(&read).await?, Value::bulk("v"));
    }
    // The leader also logs its clock and its comparisons.
    ensure!(field(&mut client, "raft_applied_index").await?.parse::<u64>()? < before + 20);

    cluster.caught_up().await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let mut follower = cluster.connect(leader % 3 + 1, 0).await?;
    assert_eq!(follower.call(&read).await?, Value::bulk("v"));
    let replies = follower.pipeline(&[words("MULTI"), read, words("GET k"), words("EXEC")]).await?;
    assert_eq!(replies[3], Value::Array(vec![Value::bulk("v"); 2]));
    let write = eval("redis.pcall('SET', KEYS[1], 'w') return 1", &["k"]);
    ensure!(has_error(&follower.call(&write).await?, "READONLY "));

    let cluster = Cluster::start(Shape {
        shards: 1,
        settings: vec!["leader-balance = false".to_owned()],
        ..Shape::default()
    })
    .await?;
    let leader = cluster.leader(0).await?;
    let mut follower = cluster.connect(cluster.server_of(&leader) % 3 + 1, 0).await?;
    let read = eval("return redis.call('EXISTS', KEYS[1])", &["k"]);
    let replies = follower.pipeline(&[read.clone(), words("READONLY"), read, write]).await?;
    let moved = Value::Error(format!("MOVED 7629 {leader}"));
    assert_eq!(replies, [moved.clone(), Value::ok(), Value::Integer(0), moved]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_quorum_reads_a_proxys_script_that_only_reads_needs_a_majority_but_no_entry() -> Result<()> {
    let (mut cluster, mut direct) =
        three(&["read-mode = \"quorum\"", "election-timeout-max-ms = 3000"]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let mut clients = [Connection::open(&proxy.addr()).await?, Connection::open(&proxy.addr()).await?];
    let requests = [eval("return redis.call('GET', KEYS[1])", &["k"]), words("LPOP empty")];
    assert_eq!(clients[0].call(&["SET", "k", "v"]).await?, Value::ok());
    let mut entries_for = async |client: &mut Connection| -> Result<u64> {
        let before: u64 = field(&mut direct, "raft_applied_index").await?.parse()?;
        for _ in 0..100 {
            assert_eq!(client.call(&requests[0]).await?, Value::bulk("v"));
            assert_eq!(client.call(&requests[1]).await?, Value::Null);
        }
        Ok(field(&mut direct, "raft_applied_index").await?.parse::<u64>()? - before)
    };
    let address = cluster.leader(0).await?;
    ensure!(entries_for(&mut clients[0]).await? < 20);
    // The log keeps them in order with the later writes of a data port's connection.
    ensure!(entries_for(&mut Connection::open(&address).await?).await? >= 200);

    let leader = cluster.server_of(&address);
    for follower in [leader % 3 + 1, (leader + 1) % 3 + 1] {
        cluster.freeze(follower)?;
    }
    for (client, request) in clients.iter_mut().zip(&requests) {
        client.send(request).await?;
    }
    for client in &mut clients {
        let reply = client.receive_within(Duration::from_millis(300)).await?;
        ensure!(reply.as_ref().is_none_or(|reply| reply.error().is_some()), "{reply:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_runaway_makes_others_busy_and_is_killed_without_a_trace() -> Result<()> {
    let (cluster, mut client) = three(&["write-timeout-ms = 500"]).await?;
    let leader = cluster.leader(0).await?;
    let (mut runaway, mut writer) = (Connection::open(&leader).await?, Connection::open(&leader).await?);
    client.pipeline(&[words("SET k before"), words("CONFIG SET lua-time-limit 1000")]).await?;
    let library =
        "#!lua name=l\nredis.register_function('f', function() redis.call('DEL', 'k') while true do end end)";
    client.call(&["FUNCTION", "LOAD", library]).await?;
    let term = field(&mut client, "raft_term").await?;
    let loops = eval(
        "redis.call('SET', 'k', 'after') redis.call('FLUSHALL') while true do pcall(redis.call, 'INCR', 'n') end",
        &[],
    );
    let matches =
        eval("redis.call('DEL', 'k') return string.rep('a', 9000):find(string.rep('a*', 9) .. 'b')", &[]);
    for (script, kill) in
        [(loops, "SCRIPT KILL"), (matches, "SCRIPT KILL"), (words("FCALL f 0"), "FUNCTION KILL")]
    {
        runaway.send(&script).await?;
        // One of these writes waits behind the script, for longer than the write time-out.
        until_error(&mut writer, "INCR other", kill).await?;
        for command in ["PING", "GET k", "SET k other"] {
            ensure!(has_error(&client.call(&words(command)).await?, "BUSY "), "{command}");
        }
        assert_eq!(client.call(&words(kill)).await?, Value::ok());
        ensure!(has_error(&runaway.receive().await?, "Script killed by user"));
        assert_eq!(
            runaway.pipeline(&[words("GET k"), words("EXISTS n")]).await?,
            [Value::bulk("before"), Value::Integer(0)]
        );
    }
    assert_eq!(field(&mut client, "raft_term").await?, term);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_function_is_shown_and_aborts_transactions() -> Result<()> {
    let cluster = Cluster::start(Shape { leader_ports: true, ..Shape::standalone(1, "none") }).await?;
    let mut runaway = cluster.connect(1, 0).await?;
    let library =
        "#!lua name=l\nredis.register_function('f', function() redis.call('DEL', 'k') while true do end end)";
    runaway.call(&["FUNCTION", "LOAD", library]).await?;
    runaway.call(&words("CONFIG SET busy-reply-threshold 10 script-work-limit 100000000000")).await?;
    for addr in [cluster.addr(1, 0), cluster.leader_port(1)] {
        let mut client = Connection::open(&addr).await?;
        client.call(&words("SET k before")).await?;
        let call = format!("FCALL f 1 k {}{}", "a ".repeat(200), "b".repeat(2000));
        runaway.send(&words(&call)).await?;
        until_error(&mut client, "GET k", "BUSY ").await?;
        for command in ["GET k", "SET k after"] {
            let replies = client.pipeline(&["MULTI", command, "EXEC"].map(words)).await?;
            ensure!(
                has_error(&replies[2], "EXECABORT Transaction discarded because of: BUSY "),
                "{replies:?}"
            );
        }
        let running = wait::until("FUNCTION STATS shows the function", async || {
            let stats = client.call(&words("FUNCTION STATS")).await.context(Fatal)?;
            let running = stats.items().and_then(|stats| stats[1].items());
            running.map(<[Value]>::to_vec).with_context(|| stats.to_string())
        })
        .await?;
        assert_eq!(running[1], Value::bulk("f"));
        assert_eq!(running[3], Value::Array(call.split(' ').map(Value::bulk).collect()));
        assert_eq!(client.call(&words("FUNCTION KILL")).await?, Value::ok());
        ensure!(has_error(&runaway.receive().await?, "Script killed by user"));
        assert_eq!(client.call(&words("GET k")).await?, Value::bulk("before"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_declares_writes_is_rejected_above_maxmemory() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    client.pipeline(&["SET k v", "CONFIG SET maxmemory 1"].map(words)).await?;
    wait::until("the script is rejected", async || {
        let reply =
            client.call(&eval("#!lua\nreturn redis.call('DEL', 'none')", &[])).await.context(Fatal)?;
        ensure!(has_error(&reply, "OOM command not allowed"), "{reply}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runaways_that_read_lock_no_client_out_and_one_kill_ends_them() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    // The key has expired, but not yet by the clock of the log.
    client.call(&words("SET gone 1 PX 2")).await?;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let mut runaways = Vec::new();
    for _ in 0..6 {
        let mut runaway = cluster.connect(1, 0).await?;
        runaway.call(&["PING"]).await?;
        runaway.send(&["EVAL_RO", "redis.call('GET', 'gone') while true do end", "0"]).await?;
        runaways.push(runaway);
    }
    // The server does not show which read-only scripts are running, so there is no condition to wait for.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut late = cluster.connect(1, 0).await?;
    assert_eq!(late.pipeline(&[words("SET k v"), words("SCRIPT KILL")]).await?, [Value::ok(), Value::ok()]);
    for mut runaway in runaways {
        ensure!(has_error(&runaway.receive().await?, "Script killed by user"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_makes_its_own_client_wait_and_nobody_busy_after_its_reply() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let (mut client, mut other) = (cluster.connect(1, 0).await?, cluster.connect(1, 0).await?);
    client.call(&words("CONFIG SET busy-reply-threshold 20")).await?;
    let slow = eval(
        "local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end \
         redis.call('DEL', 'none') local stop = now() + 0.1 while now() < stop do end",
        &[],
    );
    for _ in 0..5 {
        client.call(&slow).await?;
        assert_eq!(other.call(&words("EXISTS n")).await?, Value::Integer(0));
    }
    let replies = client.pipeline(&[vec![slow], vec![words("INCR n"); 600]].concat()).await?;
    assert_eq!(replies[600], Value::Integer(600));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_runaway_does_not_follow_the_leadership() -> Result<()> {
    let (cluster, mut client) = three(&[]).await?;
    let mut runaway = Connection::open(&cluster.leader(0).await?).await?;
    client.call(&words("CONFIG SET busy-reply-threshold 300")).await?;
    runaway.send(&eval("redis.call('SET', 'k', 'v') while true do end", &[])).await?;
    until_error(&mut client, "PING", "BUSY ").await?;
    assert_eq!(client.call(&["FAILOVER"]).await?, Value::ok());
    ensure!(has_error(&runaway.receive().await?, "TRYAGAIN "));
    assert_eq!(runaway.call(&words("SETNX k other")).await?, Value::Integer(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_scripts_do_not_starve_a_large_write() -> Result<()> {
    let (cluster, mut client) = three(&[]).await?;
    let leader = cluster.leader(0).await?;
    let large = async || -> Result<()> {
        let mut client = Connection::open(&leader).await?;
        loop {
            client.call(&eval("redis.call('SET', 'a', string.rep('x', 1500000))", &[])).await?;
        }
    };
    let write = async {
        wait::until("the scripts run", async || {
            client.call(&words("EXISTS a")).await.is_ok_and(|reply| reply == Value::Integer(1))
        })
        .await?;
        tokio::time::timeout(TIMEOUT, client.call(&["SET", "b", &"y".repeat(3 << 20)]))
            .await?
            .map_err(Into::into)
    };
    let reply: Result<Value> = tokio::select! {
        reply = write => reply,
        failed = async { tokio::try_join!(large(), large()) } => failed.map(|_| Value::Integer(0)),
    };
    assert_eq!(reply?, Value::ok());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_scripts_agree_about_the_time() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    let idle = eval("redis.call('DEL', 'none') return redis.call('PTTL', 'k')", &[]);
    client.pipeline(&[words("SET k v PX 100000"), idle.clone()]).await?;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let left = client.pipeline(&[idle, words("PTTL k")]).await?;
    ensure!(left[0].integer() >= left[1].integer(), "{left:?}");

    // A key expires in each millisecond, so every run of the script meets one that the log has not removed.
    client.call(&eval("for n = 1, 20000 do redis.call('SET', n, 1, 'PX', n) end", &[])).await?;
    let count = "local sum = 0 for n = 1, 20000 do sum = sum + redis.call('EXISTS', n) end return sum";
    let left = client.call(&["EVAL_RO", count, "0"]).await?;
    // A script that restarted for each such key would end only after the last one.
    ensure!(left.integer() > Some(0), "{left:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_takes_back_one_script_and_is_named() -> Result<()> {
    let (_cluster, mut client) = three(&[]).await?;
    client.call(&words("CONFIG SET script-work-limit 15000000 script-memory-limit 2mb")).await?;
    client.call(&["SET", &"a".repeat(200_000), "1"]).await?;
    for (body, limit) in [
        ("while true do end", "script-work-limit"),
        ("redis.call('KEYS', '*' .. string.rep('a', 100000) .. 'b')", "script-work-limit"),
        ("local t = {} while true do t[#t + 1] = {} end", "script-memory-limit"),
    ] {
        let script = eval(&format!("redis.call('INCRBY', 'n', 100) {body}"), &[]);
        let replies = client
            .pipeline(&[words("MULTI"), words("SET n 1"), script, words("INCR n"), words("EXEC")])
            .await?;
        let replies = replies[4].items().context("the reply to EXEC")?;
        ensure!(has_error(&replies[1], limit) && replies[2] == Value::Integer(2), "{body}: {replies:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_script_with_large_effects_survives_its_leader() -> Result<()> {
    let (mut cluster, mut client) = three(&["write-timeout-ms = 1000"]).await?;
    let leader = cluster.leader(0).await?;
    let mut waiter = Connection::open(&leader).await?;
    waiter.send(&words("BLPOP list 0")).await?;
    let script = "local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end \
                  for n = 1, 3000 do redis.call('RPUSH', 'list', n .. string.rep('x', 2000)) redis.call('SADD', 'set', n) end \
                  local stop = now() + tonumber(ARGV[1]) while now() < stop do end return redis.call('SPOP', 'set')";
    let popped = client.call(&["EVAL", script, "0", "1.5"]).await?.text().context("a member")?;
    ensure!(
        waiter
            .receive()
            .await?
            .items()
            .and_then(|items| items[1].text())
            .is_some_and(|first| first.starts_with("1x"))
    );
    let sha = client
        .call(&["EVAL", "return redis.sha1hex(ARGV[1])", "0", script])
        .await?
        .text()
        .context("a name")?;

    cluster.kill(cluster.server_of(&leader))?;
    let mut client = cluster.client();
    client.call(&["SET", "k", "v"]).await;
    let mut client = Connection::open(&cluster.leader(0).await?).await?;
    let replies = client
        .pipeline(
            &["LLEN list", "SCARD set", &format!("SISMEMBER set {popped}"), &format!("SCRIPT EXISTS {sha}")]
                .map(words),
        )
        .await?;
    assert_eq!(
        replies,
        [
            Value::Integer(2999),
            Value::Integer(2999),
            Value::Integer(0),
            Value::Array(vec![Value::Integer(1)])
        ]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_scripts_and_transactions_are_counted_and_shown() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let (mut client, mut monitor) = (cluster.connect(1, 0).await?, cluster.connect(1, 0).await?);
    client.call(&words("CONFIG SET slowlog-log-slower-than 0")).await?;
    monitor.call(&["MONITOR"]).await?;
    let forged = "x\n2030-01-01 ERROR forged\x1b[2J";
    let script = "redis.call('STRLEN', 'k') redis.call('APPEND', 'k', 'v') redis.pcall('LPOP', 'k') redis.log(redis.LOG_WARNING, ARGV[1])";
    client.call(&["EVAL", script, "0", forged]).await?;
    for shown in
        ["] \"EVAL\"", "[0 lua] \"STRLEN\" \"k\"", "[0 lua] \"APPEND\" \"k\" \"v\"", "[0 lua] \"LPOP\" \"k\""]
    {
        let line = monitor.receive().await?.to_string();
        ensure!(line.replace('\\', "").contains(shown), "{line} is not {shown}");
    }
    client.pipeline(&["MULTI", "APPEND k w", "HLEN h", "EXEC"].map(words)).await?;
    for (command, calls, failed) in
        [("append", 2, 0), ("strlen", 1, 0), ("lpop", 1, 1), ("hlen", 1, 0), ("eval", 1, 0)]
    {
        let stats = field(&mut client, &format!("cmdstat_{command}")).await?;
        ensure!(
            stats.starts_with(&format!("calls={calls},"))
                && stats.ends_with(&format!("failed_calls={failed}")),
            "{command}: {stats}"
        );
    }
    let slow = client.call(&words("SLOWLOG GET -1")).await?;
    let name = |entry: &Value| entry.items()?.get(3)?.items()?.first()?.text();
    let slow: BTreeSet<String> = slow.items().into_iter().flatten().filter_map(name).collect();
    ensure!(["EVAL", "APPEND", "LPOP", "HLEN"].iter().all(|command| slow.contains(*command)), "{slow:?}");
    let log = cluster.log(1);
    ensure!(log.contains("x\\n2030-01-01 ERROR forged") && !log.contains('\x1b'), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn powers_copies_of_cjson_and_codes_of_errors_are_those_of_redis() -> Result<()> {
    let (_cluster, mut client) = three(&[]).await?;
    let powers = "for n = -20, 20 do local p = tonumber('1e' .. n) if 10^n ~= p or math.pow(10, n) ~= p then return n end end \
                  return 10^-5 * 2 == 2e-5 and loadstring('return 10^-5')() == 1e-5 and 100";
    let reply = client.call(&["EVAL", powers, "0"]).await?;
    ensure!(reply.integer() == Some(100), "{reply:?}");

    let library = "#!lua name=copies\nlocal own redis.register_function('encode', function() \
                   own = cjson.new() own.encode_number_precision(3) collectgarbage() \
                   return own.encode(1.23456) .. ' ' .. cjson.encode(1.23456) .. ' ' .. cjson.new().encode(10^-5) end)";
    client.call(&["FUNCTION", "LOAD", library]).await?;
    for _ in 0..2 {
        let reply = client.call(&["FCALL", "encode", "0"]).await?;
        ensure!(reply.text().as_deref() == Some("1.23 1.23456 1e-05"), "{reply:?}");
    }

    client.call(&["EVAL", "return {err='a:b c'}", "0"]).await?;
    ensure!(field(&mut client, "errorstat_a_b").await? == "count=1");
    Ok(())
}
