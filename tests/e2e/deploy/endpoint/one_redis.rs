//! All endpoints and proxies look like one Redis: subscriber counts, clients, INFO and administration.

use super::{sharded, standalone};
use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Proxy, Value};
use std::collections::BTreeSet;

async fn text(client: &mut Connection, line: &str) -> Result<String> {
    let reply = client.run(line).await?;
    reply.error().map(str::to_owned).or(reply.text()).with_context(|| format!("{line}: {reply:?}"))
}

/// The reply, or the last element of an array.
async fn number(client: &mut Connection, line: &str) -> Result<i64> {
    let reply = client.run(line).await?;
    let last = reply.items().and_then(<[Value]>::last).unwrap_or(&reply);
    last.integer().with_context(|| format!("{line}: {reply:?}"))
}

async fn items(client: &mut Connection, line: &str) -> Result<Vec<Value>> {
    let reply = client.run(line).await?;
    Ok(reply.items().with_context(|| format!("{line}: {reply:?}"))?.to_vec())
}

/// Waits until INFO has these prefixes of values. On a slow machine, it may show cached ones first.
async fn expect_info(client: &mut Connection, expected: &[(&str, &str)]) -> Result<()> {
    until("INFO has the totals", async || {
        let info = info_fields(&client.run("INFO everything").await?);
        for (name, prefix) in expected {
            ensure!(
                info.get(*name).is_some_and(|it| it.starts_with(prefix)),
                "{name}: {:?}",
                info.get(*name)
            );
        }
        Ok(())
    })
    .await
}

/// One connection to each server's endpoint, and one to the proxy.
async fn connect_all(cluster: &Cluster, proxy: &Proxy) -> Result<Vec<Connection>> {
    let mut clients = Vec::new();
    for server in 1..=3 {
        clients.push(cluster.connect_endpoint(server).await?);
    }
    clients.push(proxy.connect().await?);
    Ok(clients)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_shards_look_like_one_redis() -> Result<()> {
    let mut cluster = sharded(&[NO_CROSS_SLOT]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let clients = &mut connect_all(&cluster, &proxy).await?;
    info_adds_up_the_shards(clients).await?;
    subscribers_count_once(clients, connect_all(&cluster, &proxy).await?).await?;
    clients_are_found_everywhere(clients, connect_all(&cluster, &proxy).await?).await?;
    logs_are_merged(clients).await?;
    monitoring_sees_the_endpoint(&cluster, &mut clients[0]).await?;
    topology_has_one_node(clients).await?;

    let mut lost = cluster.connect_endpoint(3).await?;
    lost.run("SUBSCRIBE last").await?;
    cluster.inflict(&Fault::Freeze(3))?;
    expect_info(&mut clients[1], &[("db0", "keys=30,")]).await?;
    clients[0].run("SUBSCRIBE last").await?;
    let mut counts =
        async |count| number(&mut clients[1], "PUBSUB NUMSUB last").await.is_ok_and(|n| n == count);
    until("a paused server drops out", async || counts(1).await).await?;
    cluster.heal()?;
    until("and counts again", async || counts(2).await).await?;

    cluster.inflict(&Fault::Kill(3))?;
    cluster.heal()?;
    until("a restarted server learns the counts", async || {
        ensure!(number(&mut cluster.connect_endpoint(3).await?, "PUBLISH last x").await? == 1);
        Ok(())
    })
    .await?;
    until("and its old subscribers are gone", async || counts(1).await).await
}

async fn info_adds_up_the_shards(clients: &mut [Connection]) -> Result<()> {
    clients[1].run("SET key0 x").await?;
    assert_eq!(text(&mut clients[0], "CONFIG RESETSTAT").await?, "OK");
    for key in 0..30 {
        clients[key % 4].run(&format!("SET key{key} x")).await?;
    }
    assert_eq!(text(&mut clients[3], "SAVE").await?, "OK");
    for client in clients {
        let expected = [
            ("redis_mode", "standalone"),
            ("cluster_enabled", "0"),
            ("role", "master"),
            ("connected_slaves", "0"),
            ("db0", "keys=30,"),
            ("blocked_clients", "0"),
            ("cmdstat_set", "calls=30,"),
            ("rdb_changes_since_last_save", "0"),
        ];
        expect_info(client, &expected).await?;
        let hello = items(client, "HELLO").await?;
        assert!(["standalone", "master"].iter().all(|word| hello.contains(&Value::bulk(word))), "{hello:?}");
        assert_eq!(items(client, "ROLE").await?[0], Value::bulk("master"));
        for line in ["FAILOVER", "CLIENT PAUSE 1", "CLUSTER FAILOVER", "SHUTDOWN", "SYNC"] {
            assert!(text(client, line).await?.contains("is not available"), "{line}");
        }
    }
    Ok(())
}

async fn subscribers_count_once(clients: &mut [Connection], mut subscribers: Vec<Connection>) -> Result<()> {
    for (count, subscriber) in (1..).zip(&mut subscribers) {
        subscriber.run("SUBSCRIBE news").await?;
        // The two channels are in different slots.
        assert_eq!(number(subscriber, "SSUBSCRIBE a b").await?, 1);
        for client in &mut *clients {
            assert_eq!(number(client, "PUBSUB NUMSUB news").await?, count);
            assert_eq!(number(client, "PUBSUB SHARDNUMSUB b").await?, count);
        }
    }
    subscribers[1].receive().await?;
    subscribers[1].run("UNSUBSCRIBE news").await?;
    for client in clients {
        assert_eq!(number(client, "PUBLISH news x").await?, 3);
        assert_eq!(number(client, "SPUBLISH a x").await?, 4);
        assert_eq!(items(client, "PUBSUB CHANNELS").await?, [Value::bulk("news")]);
        for script in
            ["return redis.call('PUBLISH','news','x')", "return redis.call('PUBSUB','NUMSUB','news')[2]"]
        {
            assert_eq!(client.call(&["EVAL", script, "1", "key0"]).await?.integer(), Some(3), "{script}");
        }
        client.pipeline(&["MULTI", "SET key0 x", "PUBLISH news x"].map(words)).await?;
        assert_eq!(number(client, "EXEC").await?, 3);
    }
    Ok(())
}

async fn clients_are_found_everywhere(
    clients: &mut [Connection],
    mut workers: Vec<Connection>,
) -> Result<()> {
    let mut ids = Vec::new();
    for worker in &mut workers {
        worker.run("CLIENT SETNAME worker").await?;
        ids.push(number(worker, "CLIENT ID").await?);
        worker.send(&words("BLPOP jobs 0")).await?;
    }
    assert_eq!(ids.iter().filter(|id| **id < 1 << 53).collect::<BTreeSet<_>>().len(), 4);
    assert!(ids[..3].iter().all(|id| i32::try_from(*id).is_ok()), "{ids:?}");
    for client in &mut *clients {
        until("all workers are listed once", async || {
            let list = text(client, "CLIENT LIST").await?;
            let blocked =
                list.lines().filter(|line| line.contains("name=worker") && line.contains("flags=b"));
            ensure!(blocked.count() == 4, "{list}");
            Ok(())
        })
        .await?;
    }
    expect_info(&mut clients[3], &[("blocked_clients", "4")]).await?;
    for ((worker, id), client) in workers.iter_mut().zip(ids).zip(clients.iter_mut().rev()) {
        assert_eq!(number(client, &format!("CLIENT UNBLOCK {id} ERROR")).await?, 1);
        assert!(worker.receive().await?.error().is_some_and(|error| error.starts_with("UNBLOCKED")));
        assert_eq!(number(client, &format!("CLIENT KILL ID {id}")).await?, 1);
        assert!(worker.receive_within(TIMEOUT).await.is_err());
        let me = number(client, "CLIENT ID").await?;
        assert_eq!(number(client, &format!("CLIENT KILL ID {me}")).await?, 0, "SKIPME is the default");
    }
    Ok(())
}

async fn logs_are_merged(clients: &mut [Connection]) -> Result<()> {
    assert_eq!(text(&mut clients[3], "CONFIG SET slowlog-log-slower-than 0").await?, "OK");
    for (n, client) in clients[..3].iter_mut().enumerate() {
        client.run(&format!("STRLEN key{n}")).await?;
        client.run(&format!("AUTH user{n} wrong")).await?;
    }
    assert_eq!(text(&mut clients[0], "CONFIG SET slowlog-log-slower-than -1").await?, "OK");
    for client in &mut *clients {
        let slow = items(client, "SLOWLOG GET -1").await?;
        let commands = slow.iter().filter_map(|entry| entry.items()?[3].items());
        let keys: Vec<_> =
            commands.filter(|it| it[0] == Value::bulk("STRLEN")).filter_map(|it| it[1].text()).collect();
        assert_eq!(keys, ["key2", "key1", "key0"]);
        assert_eq!(items(client, "ACL LOG").await?.len(), 3);
    }
    clients[0].pipeline(&["SLOWLOG RESET", "ACL LOG RESET"].map(words)).await?;
    assert_eq!(number(&mut clients[1], "SLOWLOG LEN").await?, 0);
    assert_eq!(items(&mut clients[1], "ACL LOG").await?, []);
    Ok(())
}

/// `client` is connected to server 1.
async fn monitoring_sees_the_endpoint(cluster: &Cluster, client: &mut Connection) -> Result<()> {
    assert!(text(client, "RENAME a b").await?.starts_with("CROSSSLOT"));
    client.run("CLIENT SETNAME shop").await?;
    let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
    let endpoint = ("shard", "endpoint");
    assert_eq!(metrics.value("kvorum_crossslot_errors_total", &[endpoint, ("command", "rename")]), 1.0);
    assert_eq!(metrics.try_value("kvorum_commands_total", &[endpoint, ("command", "set")]), None);
    assert!(metrics.value("kvorum_connected_clients", &[endpoint]) >= 1.0);
    assert!(metrics.value("kvorum_endpoint_links", &[]) >= 1.0);
    let leader = cluster.http_addr(cluster.leader_of(0).await?);
    let metrics = Exposition::parse(&http::get(&leader, "/metrics").await?.body)?;
    for name in ["kvorum_sessions", "kvorum_session_reply_bytes"] {
        assert!(metrics.value(name, &[("shard", "0")]) >= 1.0, "{name}");
    }
    assert!(http::get(&cluster.http_addr(2), "/console/details").await?.body.contains("\"shop\""));
    let report = cluster.kvorum(&["clients", "--measure-ms=1", "--connect", &cluster.addr(2, 0)]).output()?;
    assert!(String::from_utf8_lossy(&report.stdout).contains("shop"), "{report:?}");
    Ok(())
}

async fn topology_has_one_node(clients: &mut [Connection]) -> Result<()> {
    let id = text(&mut clients[0], "CLUSTER MYID").await?;
    let mut ports = BTreeSet::new();
    for client in &mut *clients {
        let slots = items(client, "CLUSTER SLOTS").await?;
        let range = slots[0].items().context("a range")?;
        assert_eq!((slots.len(), range.len(), range[1].integer()), (1, 3, Some(16383)));
        let node = range[2].items().context("a node")?;
        assert_eq!((&node[0], &node[2]), (&Value::bulk("127.0.0.1"), &Value::bulk(&id)));
        assert!(ports.insert(node[1].integer()), "each shows its own address");
        assert_eq!(text(client, "READONLY").await?, "OK");
        let hidden = text(client, "CLUSTER SHARDS").await?;
        assert!(hidden.contains("cluster") && hidden.contains("endpoint-topology"), "{hidden}");
    }
    clients[0].run("CONFIG SET endpoint-topology full endpoint-announce redis.example:6379").await?;
    let nodes = text(&mut clients[2], "CLUSTER NODES").await?;
    assert_eq!(nodes, format!("{id} redis.example:6379@6379 myself,master - 0 0 1 connected 0-16383\n"));
    assert_eq!(items(&mut clients[2], "CLUSTER SHARDS").await?.len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_followers_endpoint_administers_the_standalone_leader() -> Result<()> {
    let cluster = standalone(&[]).await?;
    let leader = cluster.leader_of(0).await?;
    let direct = &mut cluster.connect(leader, 0).await?;
    let client = &mut cluster.connect_endpoint(cluster.follower_of(0).await?).await?;
    assert_eq!(text(client, "CLUSTER SLOTS").await?, "ERR This instance has cluster support disabled");

    client
        .pipeline(&["SET a 1", "SAVE", "CONFIG SET timeout 777 notify-keyspace-events Ex"].map(words))
        .await?;
    expect_info(direct, &[("rdb_changes_since_last_save", "0")]).await?;
    expect_info(client, &[("raft_role", "leader"), ("db0", "keys=1,"), ("cmdstat_save", "calls=1,")]).await?;
    client.run("CONFIG RESETSTAT").await?;
    assert_eq!(text(client, "BGSAVE x").await?, "ERR syntax error");
    expect_info(client, &[("errorstat_ERR", "count=1")]).await?;
    client.pipeline(&["MULTI", "LPOP a", "EXEC", "EVAL redis.pcall('llen','a') 0"].map(words)).await?;
    expect_info(client, &[("errorstat_WRONGTYPE", "count=2")]).await?;
    let quorum = "CONFIG GET min-replicas-to-write";
    assert_eq!(items(client, quorum).await?, items(direct, quorum).await?);
    assert_eq!(items(direct, "CONFIG GET timeout").await?[1], Value::bulk("777"));
    assert_eq!(items(direct, "CONFIG GET notify-keyspace-events").await?[1], Value::bulk("xE"));
    client
        .pipeline(&["MULTI", "INCR a", "INFO", "CLIENT LIST", "MEMORY STATS", "LASTSAVE"].map(words))
        .await?;
    let replies = items(client, "EXEC").await?;
    assert!(replies.iter().all(|reply| reply.error().is_none()), "{replies:?}");
    assert_eq!(replies[4], direct.run("LASTSAVE").await?);

    let mut subscribers =
        [cluster.connect(leader, 0).await?, cluster.connect_endpoint(leader % 3 + 1).await?];
    for subscriber in &mut subscribers {
        subscriber.run("PSUBSCRIBE n*").await?;
    }
    assert_eq!((number(client, "PUBLISH news x").await?, number(direct, "PUBLISH news x").await?), (2, 2));
    assert_eq!(number(client, "CLIENT KILL TYPE pubsub").await?, 2);

    // The leader's data port keeps its small IDs, and endpoints find its clients by them.
    let receiver = &mut cluster.connect(leader, 0).await?;
    let id = number(receiver, "CLIENT ID").await?;
    assert!(id < 10_000, "{id}");
    receiver.run("SUBSCRIBE __redis__:invalidate").await?;
    assert_eq!(text(client, &format!("CLIENT TRACKING ON BCAST REDIRECT {id}")).await?, "OK");
    client.run("SET tracked 1").await?;
    assert!(receiver.receive_within(TIMEOUT).await?.is_some());
    client.run("CLIENT TRACKING OFF").await?;
    assert_eq!(number(client, &format!("CLIENT KILL ID {id}")).await?, 1);

    assert_eq!(text(client, "CLIENT PAUSE 100000 WRITE").await?, "OK");
    direct.send(&words("INCR a")).await?;
    expect_info(client, &[("blocked_clients", "1")]).await?;
    assert_eq!(text(client, "CLIENT UNPAUSE").await?, "OK");
    assert_eq!(direct.receive().await?.integer(), Some(3));

    assert_eq!(text(client, "FAILOVER").await?, "OK");
    until("another server leads", async || cluster.leader_of(0).await.is_ok_and(|now| now != leader)).await?;
    let me = number(client, "CLIENT ID").await?;
    assert_eq!(number(client, &format!("CLIENT KILL ID {me} SKIPME no")).await?, 1);
    assert!(client.receive_within(TIMEOUT).await.is_err());
    Ok(())
}
