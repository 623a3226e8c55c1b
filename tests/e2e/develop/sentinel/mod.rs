//! The Sentinel port of the built program. Its replies to redis-cli, redis-py's Sentinel and the conversation of StackExchange.Redis are
//! compared with those of a real Redis Sentinel. Leaders are killed or transfer their leadership, and clients
//! must be notified.

mod leaving;

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::golden::play_on_both;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::redis::oracle::{Redis, Sentinel};
use kvorum_testkit::repetitions;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Shape, Value, client::http};

fn port_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(_, port)| port)
}

async fn ask(addr: &str, words: &str) -> Result<Value> {
    let words: Vec<&str> = words.split(' ').collect();
    Ok(Connection::open(addr).await?.call(&words).await?)
}

/// The fields and values of a flat array, in their order.
fn fields(value: &Value) -> Vec<(String, String)> {
    let items: Vec<String> =
        value.items().unwrap_or_default().iter().map(|item| item.text().unwrap_or_default()).collect();
    items.as_chunks::<2>().0.iter().map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

fn names(fields: &[(String, String)]) -> Vec<&str> {
    fields.iter().map(|(name, _)| name.as_str()).collect()
}

/// `host:port` of a master, according to a Sentinel.
async fn master_at(sentinel: &str, name: &str) -> Result<String> {
    let reply = ask(sentinel, &format!("SENTINEL GET-MASTER-ADDR-BY-NAME {name}")).await?;
    let parts: Vec<String> = reply.items().unwrap_or_default().iter().filter_map(Value::text).collect();
    let [host, port] = parts.as_slice() else { bail!("{sentinel} answers {reply}") };
    Ok(format!("{host}:{port}"))
}

/// Waits until every Sentinel knows the others, and all of them name the leader that the data ports name.
async fn agree(cluster: &mut Cluster, name: &str, shard: u16) -> Result<String> {
    cluster.ready().await?;
    wait::until("the Sentinels agree", async || {
        let leader = cluster.leader(shard).await?;
        for number in cluster.running() {
            let sentinel = cluster.sentinel_addr(number);
            let told = master_at(&sentinel, name).await?;
            ensure!(told == leader, "{sentinel} names {told}, not {leader}");
            let others = ask(&sentinel, &format!("SENTINEL SENTINELS {name}")).await?;
            let known = others.items().map_or(0, <[Value]>::len) + 1;
            ensure!(known == usize::from(cluster.shape().servers), "{sentinel} knows {others}");
        }
        Ok(leader)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_replies_have_the_shape_of_a_real_sentinels() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let leader = agree(&mut cluster, "mymaster", 0).await?;
    let master = Redis::reference(&[])?;
    let of = format!("127.0.0.1 {}", master.port());
    let _replica = Redis::reference(&["--replicaof", &of, "--repl-diskless-sync-delay", "0"])?;
    let real = Sentinel::pair(&master, 1)?;
    let (ours, real) = (cluster.sentinel_addr(1), real[0].addr());
    // Compares the names of the fields and their order.
    for words in ["MASTER mymaster", "MASTERS", "REPLICAS mymaster", "SLAVES mymaster", "SENTINELS mymaster"]
    {
        let words = format!("SENTINEL {words}");
        let (a, b) = (ask(&ours, &words).await?, ask(&real, &words).await?);
        let first = |value: &Value| match value.items() {
            Some([first @ Value::Array(_), ..]) => fields(first),
            _ => fields(value),
        };
        let (a, b) = (first(&a), first(&b));
        ensure!(!b.is_empty(), "{words}: the real one has none");
        assert_eq!(names(&a), names(&b), "{words}");
        for of_both in ["role-reported", "replica-announced", "voted-leader"] {
            let value = |fields: &[(String, String)]| {
                fields.iter().find(|(name, _)| name == of_both).map(|(_, value)| value.clone())
            };
            assert_eq!(value(&a), value(&b), "{words}: {of_both}");
        }
    }
    // Compares whole replies, mainly errors.
    for words in [
        "SENTINEL",
        "SENTINEL BOGUS",
        "SENTINEL MASTERS x",
        "SENTINEL MASTER nosuch",
        "SENTINEL REPLICAS nosuch",
        "SENTINEL SENTINELS nosuch",
        "SENTINEL GET-MASTER-ADDR-BY-NAME",
        "SENTINEL GET-MASTER-ADDR-BY-NAME nosuch",
        "SENTINEL CKQUORUM nosuch",
        "SENTINEL FAILOVER nosuch",
        "SENTINEL REMOVE nosuch",
        "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 1 0 *",
        "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 x 0 *",
        "SENTINEL CONFIG GET *",
        "SENTINEL CONFIG GET nosuch",
        "SENTINEL CONFIG GET",
        "SENTINEL CONFIG x y",
        "SENTINEL CONFIG GET loglevel announce-ip",
        "SENTINEL CONFIG SET announce-port 0 announce-ip",
        "SENTINEL CONFIG SET announce-port -1",
        "SENTINEL CONFIG SET loglevel x",
        "CLIENT TRACKING ON OPTIN",
        "SENTINEL CONFIG SET foo bar",
        "SENTINEL CONFIG SET resolve-hostnames maybe",
        "SENTINEL SET nosuch quorum 2",
        "SENTINEL SET mymaster quorum",
        "SENTINEL SET mymaster foo 2",
        "SENTINEL SET mymaster quorum x",
        "SENTINEL SET mymaster quorum 2 foo",
        "SENTINEL SET mymaster notification-script /x",
        "SENTINEL SET mymaster down-after-milliseconds 60000",
        "SENTINEL SIMULATE-FAILURE foo",
        "SENTINEL SIMULATE-FAILURE help",
        "SENTINEL DEBUG foo",
        "SENTINEL MONITOR mymaster 127.0.0.1 1 1",
        "SENTINEL MONITOR z 127.0.0.1 x 1",
        "SENTINEL MONITOR z 127.0.0.1 1 x",
        "SENTINEL MONITOR z 127.0.0.1 1 0",
        "SENTINEL FLUSHCONFIG",
        "SENTINEL PENDING-SCRIPTS",
        "SENTINEL RESET nosuch",
        "SENTINEL INFO-CACHE nosuch",
        "PING",
        "PING x",
        "PING x y",
        "ROLE",
        "ROLE x",
        "INFO bogus",
        "INFO persistence",
        "GET x",
        "SET x y",
        "ECHO x",
        "CONFIG GET *",
        "CLUSTER NODES",
        "SELECT 0",
        "MULTI",
        "SSUBSCRIBE a",
        "PUBLISH a b",
        "PUBLISH __sentinel__:hello x",
        "SUBSCRIBE",
        "PSUBSCRIBE a*",
        "SUBSCRIBE a",
        "UNSUBSCRIBE",
        "PUNSUBSCRIBE",
        "UNSUBSCRIBE a",
        "ACL WHOAMI",
        "CLIENT SETNAME a",
        "CLIENT GETNAME",
        "CLIENT BOGUS",
        "CLIENT KILL ID 999999999",
        "COMMAND INFO get",
        "COMMAND BOGUS",
        "AUTH x",
        "HELLO 4",
        "SHUTDOWN foo",
    ] {
        let (a, b) = (ask(&ours, words).await?, ask(&real, words).await?);
        assert_eq!(a, b, "{words}");
    }
    // Compares the commands that a subscriber may send.
    let mut said = Vec::new();
    for addr in [&ours, &real] {
        let mut connection = Connection::open(addr).await?;
        let mut replies = Vec::new();
        for words in [
            "SUBSCRIBE a",
            "PSUBSCRIBE b*",
            "PING",
            "PING x",
            "GET a",
            "INFO",
            "SENTINEL MASTERS",
            "HELLO 3",
            "UNSUBSCRIBE",
            "PUNSUBSCRIBE b*",
            "PING",
        ] {
            replies.push(connection.call(&words.split(' ').collect::<Vec<_>>()).await?);
        }
        said.push(replies);
    }
    assert_eq!(said[0], said[1]);
    // Compares the rows of the Sentinel commands.
    for command in
        ["sentinel|masters", "sentinel|set", "sentinel|help", "subscribe", "unsubscribe", "publish"]
    {
        let words = format!("COMMAND INFO {command}");
        assert_eq!(ask(&ours, &words).await?, ask(&real, &words).await?, "{words}");
    }
    // Plays recorded conversations of clients.
    play_on_both(&["tests/handshakes/sentinel"], &ours, &real)?;
    // A change of a setting is announced only by the Sentinel where it was made.
    let other = cluster.sentinel_addr(2);
    let mut told = Vec::new();
    let mut elsewhere = Connection::open(&other).await?;
    elsewhere.call(&["SUBSCRIBE", "+set"]).await?;
    let port = leader.rsplit_once(':').map_or("", |(_, port)| port);
    for (addr, port) in [(&ours, port), (&real, &master.port().to_string())] {
        let mut subscriber = Connection::open(addr).await?;
        subscriber.call(&["SUBSCRIBE", "+set"]).await?;
        ask(addr, "SENTINEL SET mymaster Parallel-Syncs 1 auth-pass secret quorum 2 auth-user me quorum x")
            .await?;
        let mut payloads = Vec::new();
        for _ in 0..4 {
            let message = subscriber.receive().await?;
            let parts: Vec<String> =
                message.items().unwrap_or_default().iter().filter_map(Value::text).collect();
            let [kind, channel, payload] = parts.as_slice() else { bail!("{addr} says {message}") };
            assert_eq!((kind.as_str(), channel.as_str()), ("message", "+set"));
            payloads.push(payload.replace(&format!("127.0.0.1 {port} "), "ADDRESS "));
        }
        told.push(payloads);
    }
    assert_eq!(told[0], told[1]);
    ensure!(told[0][1].ends_with(" ADDRESS auth-pass ******"), "{told:?}");
    // The next message must be the reply to PING.
    elsewhere.call(&["PING"]).await?.items().context("only what it asked for")?;
    let timeline = http::get(&cluster.http_addr(1), "/events").await?.body;
    ensure!(!timeline.contains("+set"), "the timeline keeps what clients do: {timeline}");
    assert_eq!(
        ask(&leader, "ROLE").await?.items().and_then(|items| items[0].text()).as_deref(),
        Some("master")
    );
    // Data ports do not accept Sentinel commands.
    for number in cluster.numbers() {
        let reply = ask(&cluster.addr(number, 0), "SENTINEL MASTERS").await?;
        ensure!(reply.error().is_some_and(|text| text.starts_with("ERR unknown command")), "{reply}");
    }
    Ok(())
}

/// A subscribed redis-cli, whose output is read line by line.
struct Listener {
    process: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl Listener {
    fn start(addr: &str) -> Result<Listener> {
        let mut process = Command::new("redis-cli")
            .args(["-p", port_of(addr), "PSUBSCRIBE", "*"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting redis-cli")?;
        let lines = BufReader::new(process.stdout.take().context("a pipe")?).lines();
        let mut listener = Listener { process, lines };
        for expected in ["psubscribe", "*", "1"] {
            ensure!(listener.line()? == expected, "redis-cli did not subscribe");
        }
        Ok(listener)
    }

    fn line(&mut self) -> Result<String> {
        Ok(self.lines.next().context("redis-cli ended")??)
    }

    /// Reads messages as `channel payload`, up to the first one that starts with `last`.
    fn until(&mut self, last: &str) -> Result<Vec<String>> {
        let mut heard: Vec<String> = Vec::new();
        while !heard.last().is_some_and(|message| message.starts_with(last)) {
            ensure!(self.line()? == "pmessage" && self.line()? == "*", "no message");
            heard.push(format!("{} {}", self.line()?, self.line()?));
        }
        Ok(heard)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Checks that `heard` contains messages with these beginnings in this order, perhaps with others in between.
fn in_order(heard: &[String], expected: &[String]) -> Result<()> {
    let mut rest = heard.iter();
    for beginning in expected {
        ensure!(
            rest.any(|message| message.starts_with(beginning.as_str())),
            "{beginning:?} does not come in its turn:\n{}",
            heard.join("\n")
        );
    }
    Ok(())
}

/// Checks the messages about a failover from an observer and from the new leader's server, after kill -9 and after SENTINEL FAILOVER.
async fn told_by_redis_cli(shape: Shape, name: &str) -> Result<()> {
    let mut cluster = Cluster::start(shape).await?;
    let old = agree(&mut cluster, name, 0).await?;
    let victim = cluster.server_of(&old);
    let others: Vec<u16> = cluster.numbers().filter(|number| *number != victim).collect();
    let mut listeners =
        others.iter().map(|n| Listener::start(&cluster.sentinel_addr(*n))).collect::<Result<Vec<_>>>()?;
    cluster.kill(victim)?;
    cluster.ready().await?;
    let new = agree(&mut cluster, name, 0).await?;
    let [old_ip_port, new_ip_port] = [&old, &new].map(|addr| addr.replace(':', " "));
    let heard = tokio::task::block_in_place(|| {
        let last = format!("+sdown slave {old} ");
        listeners.iter_mut().map(|listener| listener.until(&last)).collect::<Result<Vec<_>>>()
    })?;
    for (number, heard) in others.iter().zip(&heard) {
        let master = format!("master {name} {old_ip_port}");
        let slave = |addr: &str, of: &str| {
            let [ip_port, of] = [addr, of].map(|addr| addr.replace(':', " "));
            format!("slave {addr} {ip_port} @ {name} {of}")
        };
        let switch = format!("+switch-master {name} {old_ip_port} {new_ip_port}");
        let expected = if cluster.server_of(&new) == *number {
            vec![
                format!("+sdown {master}"),
                format!("+odown {master} #quorum 2/2"),
                "+new-epoch ".to_owned(),
                format!("+try-failover {master}"),
                "+vote-for-leader ".to_owned(),
                format!("+elected-leader {master}"),
                format!("+failover-state-select-slave {master}"),
                format!("+selected-slave {}", slave(&new, &old)),
                format!("+promoted-slave {}", slave(&new, &old)),
                format!("+failover-end {master}"),
                switch,
                format!("+slave {}", slave(&old, &new)),
                format!("+sdown {}", slave(&old, &new)),
            ]
        } else {
            vec![
                format!("+sdown {master}"),
                "+new-epoch ".to_owned(),
                "+vote-for-leader ".to_owned(),
                format!("+odown {master} #quorum 2/2"),
                format!("-role-change {} new reported role is master", slave(&new, &old)),
                "+config-update-from sentinel ".to_owned(),
                switch,
                format!("+slave {}", slave(&old, &new)),
                format!("+sdown {}", slave(&old, &new)),
            ]
        };
        in_order(heard, &expected).with_context(|| format!("told by server {number}"))?;
        eprintln!("sentinel: kill -9, told by server {number}:\n  {}", heard.join("\n  "));
    }
    // The former leader returns.
    cluster.spawn(victim)?;
    cluster.ready().await?;
    let returned =
        format!("+role-change slave {old} {old_ip_port} @ {name} {new_ip_port} new reported role is slave");
    for listener in &mut listeners {
        let heard = tokio::task::block_in_place(|| listener.until(&returned))?;
        in_order(&heard, &[format!("-sdown slave {old}"), returned.clone()])?;
    }
    cluster.caught_up().await?;
    // A server that has just started knows no other servers yet, so it must not report them as down.
    let mut events = Command::new(binary::kvorum());
    let events = succeed(events.args(["cluster", "events", "--server", &cluster.peer_addr(victim)]))?;
    ensure!(events.contains("+monitor") && !events.contains("down "), "{events}");
    // A planned leader transfer, requested from a server that does not lead.
    agree(&mut cluster, name, 0).await?;
    let asked = cluster.sentinel_addr(victim);
    let said =
        succeed(Command::new("redis-cli").args(["-p", port_of(&asked), "SENTINEL", "FAILOVER", name]))?;
    ensure!(said == "OK\n", "SENTINEL FAILOVER: {said}");
    for (number, listener) in others.iter().zip(&mut listeners) {
        let heard = tokio::task::block_in_place(|| listener.until("+switch-master "))?;
        ensure!(heard.iter().all(|message| !message.contains("down master ")), "server {number}: {heard:?}");
        ensure!(
            heard
                .last()
                .is_some_and(|last| last.starts_with(&format!("+switch-master {name} {new_ip_port} ")))
        );
    }
    let next = agree(&mut cluster, name, 0).await?;
    ensure!(next != new, "SENTINEL FAILOVER moved nothing");
    wait::until("all timelines have the transfer", async || timelines(&cluster, name, &new, &next).await)
        .await
}

/// Checks that `kvorum cluster events` and the HTTP port show the same timeline.
async fn timelines(cluster: &Cluster, name: &str, from: &str, to: &str) -> Result<()> {
    let [from, to] = [from, to].map(|addr| addr.replace(':', " "));
    let switch = format!("{name} {from} {to}");
    for number in cluster.numbers() {
        let peer = cluster.peer_addr(number);
        let run = |more: &[&str]| {
            succeed(Command::new(binary::kvorum()).args(["cluster", "events", "--server", &peer]).args(more))
        };
        let events: serde_json::Value = serde_json::from_str(&run(&["--json"])?)?;
        let list = events.as_array().context("a list")?;
        let last = list.iter().rfind(|event| event["event"] == "+switch-master").context("a switch")?;
        ensure!(last["payload"] == switch.as_str(), "server {number}: {last}");
        ensure!(last["cause"].as_str().is_some_and(|cause| cause.contains("took over leadership")), "{last}");
        let table = run(&[])?;
        ensure!(table.starts_with("time (UTC) ") && table.contains(&switch), "{table}");
        let response = http::get(&cluster.http_addr(number), "/events").await?;
        ensure!(response.status == 200, "{}", response.body);
        let over_http: serde_json::Value = serde_json::from_str(&response.body)?;
        ensure!(over_http == events, "server {number} tells something else over HTTP");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_hears_of_failovers_in_standalone_mode() -> Result<()> {
    told_by_redis_cli(Shape::standalone(3, "quorum-memory"), "mymaster").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_hears_of_failovers_of_one_of_three_shards() -> Result<()> {
    // Balancing would transfer the shard to the server that returns, and SENTINEL FAILOVER might undo that.
    let settings = vec!["leader-balance = false".to_owned()];
    told_by_redis_cli(Shape { durability: "quorum-memory", settings, ..Shape::default() }, "shard-0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_hear_once_of_each_new_leader_and_it_serves() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let mut old = agree(&mut cluster, "mymaster", 0).await?;
    let mut subscribers = Vec::new();
    for number in cluster.numbers() {
        let mut connection = Connection::open(&cluster.sentinel_addr(number)).await?;
        connection.call(&["SUBSCRIBE", "+switch-master"]).await?;
        subscribers.push(connection);
    }
    for round in 0..12 {
        cluster.caught_up().await?;
        let asked = cluster.sentinel_addr(1 + round % 3);
        let began = Instant::now();
        assert_eq!(ask(&asked, "SENTINEL FAILOVER mymaster").await?, Value::ok(), "round {round}");
        let mut heard = Vec::new();
        for subscriber in &mut subscribers {
            let message = subscriber.receive_within(TIMEOUT).await?;
            heard.push(message.and_then(|message| message.items()?.get(2)?.text()).context("no message")?);
        }
        eprintln!("sentinel: all subscribers were notified {:.1?} after the request", began.elapsed());
        let new = agree(&mut cluster, "mymaster", 0).await?;
        assert_eq!(heard, vec![format!("mymaster {old} {new}").replace(':', " "); 3]);
        assert_eq!(ask(&new, "SET k v").await?, Value::ok());
        old = new;
    }
    Ok(())
}

/// Runs redis-py's Sentinel client during kill -9, the server's return, and a planned leader transfer.
async fn redis_py(shape: Shape, name: &str) -> Result<()> {
    let mut cluster = Cluster::start(shape).await?;
    let leader = agree(&mut cluster, name, 0).await?;
    let slots =
        if cluster.shape().mode == "standalone" { vec![(0, 16_383)] } else { cluster.slots_of(0).await? };
    let tag = key_in("py", 0, |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot)));
    let sentinels: Vec<String> = cluster.numbers().map(|n| cluster.sentinel_addr(n)).collect();
    let mut client = Command::new(binary::python()?)
        .arg(workspace().join("tests/compat/redis_py_sentinel.py"))
        .args([name, &tag])
        .args(sentinels.iter().map(|addr| port_of(addr)))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut said = BufReader::new(client.stdout.take().context("a pipe")?);
    let mut input = client.stdin.take().context("a pipe")?;
    let mut both_write = || {
        writeln!(input)?;
        let mut line = String::new();
        said.read_line(&mut line)?;
        ensure!(line == "written\n", "redis-py does not write");
        Ok(())
    };
    both_write()?;
    let victim = cluster.server_of(&leader);
    cluster.kill(victim)?;
    both_write()?;
    cluster.spawn(victim)?;
    cluster.ready().await?;
    cluster.caught_up().await?;
    agree(&mut cluster, name, 0).await?;
    let before = cluster.leader(0).await?;
    let asked = cluster.sentinel_addr(victim);
    assert_eq!(ask(&asked, &format!("SENTINEL FAILOVER {name}")).await?, Value::ok());
    cluster.ready().await?;
    ensure!(cluster.leader(0).await? != before, "SENTINEL FAILOVER moved nothing");
    both_write()?;
    drop(input);
    let mut rest = String::new();
    tokio::task::block_in_place(|| said.read_to_string(&mut rest))?;
    let status = client.wait()?;
    eprint!("{}: {rest}", cluster.shape().mode);
    ensure!(status.success() && rest.ends_with(": ok\n"), "{status}: {rest}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_finds_the_master_in_standalone_mode() -> Result<()> {
    redis_py(Shape::standalone(3, "quorum-memory"), "mymaster").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_finds_the_master_of_one_of_three_shards() -> Result<()> {
    redis_py(Shape { durability: "quorum-memory", ..Shape::default() }, "shard-0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_data_ports_hand_the_lead_over() -> Result<()> {
    let mut cluster = Cluster::start(Shape { durability: "quorum-memory", ..Shape::default() }).await?;
    cluster.caught_up().await?;
    for how in ["CLUSTER FAILOVER", "CLUSTER FAILOVER FORCE", "CLUSTER FAILOVER TAKEOVER"] {
        let leader = cluster.leader(1).await?;
        let refused = ask(&leader, how).await?;
        assert_eq!(refused, Value::Error("ERR You should send CLUSTER FAILOVER to a replica".to_owned()));
        let follower = cluster.numbers().map(|n| cluster.addr(n, 1)).find(|addr| *addr != leader);
        let follower = follower.context("a follower")?;
        assert_eq!(ask(&follower, how).await?, Value::ok(), "{how}");
        cluster.ready().await?;
        assert_eq!(cluster.leader(1).await?, follower, "{how}");
        cluster.caught_up().await?;
    }
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    cluster.caught_up().await?;
    let leader = cluster.leader(0).await?;
    assert_eq!(ask(&leader, "FAILOVER").await?, Value::ok());
    cluster.ready().await?;
    let second = cluster.leader(0).await?;
    ensure!(second != leader, "FAILOVER moved nothing");
    cluster.caught_up().await?;
    let to = format!("FAILOVER TO 127.0.0.1 {} FORCE TIMEOUT 60000", port_of(&leader));
    assert_eq!(ask(&second, &to).await?, Value::ok());
    cluster.ready().await?;
    assert_eq!(cluster.leader(0).await?, leader);
    // `failover` is another name of `kvorum cluster handover`.
    let peer = cluster.peer_addr(1);
    let program = binary::kvorum();
    succeed(Command::new(program).args(["cluster", "failover", "--server", &peer, "--shard", "0"]))?;
    cluster.ready().await?;
    ensure!(cluster.leader(0).await? != leader, "`kvorum cluster failover` moved nothing");
    // Several requests at once: each gets a reply, and at least one is carried out.
    cluster.caught_up().await?;
    let asked = (0..9u16).map(|n| {
        let sentinel = cluster.sentinel_addr(1 + n % 3);
        tokio::spawn(async move { ask(&sentinel, "SENTINEL FAILOVER mymaster").await })
    });
    let mut done = 0;
    for asked in asked.collect::<Vec<_>>() {
        let reply = tokio::time::timeout(TIMEOUT, asked).await.context("no answer")???;
        let refused = ["INPROG ", "NOGOODSLAVE ", "ERR leadership transfer failed"];
        let is_refused =
            reply.error().is_some_and(|text| refused.iter().any(|start| text.starts_with(start)));
        ensure!(reply == Value::ok() || is_refused, "{reply}");
        done += usize::from(reply == Value::ok());
    }
    ensure!(done > 0, "none of several was carried out");
    cluster.ready().await?;
    cluster.caught_up().await?;
    // No follower can become leader.
    let leader = cluster.leader(0).await?;
    let own = cluster.server_of(&leader);
    let others: Vec<u16> = cluster.numbers().filter(|number| *number != own).collect();
    cluster.kill_together(&others)?;
    let sentinel = cluster.sentinel_addr(own);
    wait::until("no replica can be promoted", async || {
        let reply = ask(&sentinel, "SENTINEL FAILOVER mymaster").await?;
        ensure!(reply.error() == Some("NOGOODSLAVE No suitable replica to promote"), "{reply}");
        Ok(())
    })
    .await?;
    // A Sentinel without contact to the others does not name a master, because another Sentinel may know a newer one.
    wait::until("the Sentinel names no master", async || master_at(&sentinel, "mymaster").await.is_err())
        .await
}

/// Each change of a leader makes a new view, while other tasks of the server read the last one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lead_moves_hundreds_of_times() -> Result<()> {
    let mut cluster = Cluster::start(Shape { durability: "quorum-memory", ..Shape::default() }).await?;
    cluster.caught_up().await?;
    let mut moved = 0;
    let requests: u16 = repetitions(200, 600);
    for round in 0..requests {
        let addr = cluster.addr(1 + round % 3, round / 3 % 3);
        let reply = ask(&addr, "CLUSTER FAILOVER").await.with_context(|| format!("after {moved} moves"))?;
        moved += u16::from(reply == Value::ok());
    }
    ensure!(moved > requests / 2, "only {moved} of {requests} requests moved the lead");
    cluster.ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_port_may_be_announced() -> Result<()> {
    let settings = vec!["sentinel-announce-port = 36379".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    agree(&mut cluster, "mymaster", 0).await?;
    for number in cluster.numbers() {
        let sentinel = cluster.sentinel_addr(number);
        let others = ask(&sentinel, "SENTINEL SENTINELS mymaster").await?;
        for other in others.items().unwrap_or_default() {
            let fields = fields(other);
            let address: Vec<&str> = fields[1..3].iter().map(|(_, value)| value.as_str()).collect();
            assert_eq!(address, ["127.0.0.1", "36379"], "of server {number}: {fields:?}");
        }
        let shown = fields(&ask(&sentinel, "SENTINEL CONFIG GET announce-port").await?);
        assert_eq!(shown, [("announce-port".to_owned(), "36379".to_owned())]);
        let events = http::get(&cluster.http_addr(number), "/events").await?.body;
        let events: Vec<serde_json::Value> = serde_json::from_str(&events)?;
        let met: Vec<&str> = events
            .iter()
            .filter(|event| event["event"] == "+sentinel")
            .filter_map(|event| event["payload"].as_str())
            .collect();
        ensure!(
            !met.is_empty() && met.iter().all(|payload| payload.contains(" 127.0.0.1 36379 @ ")),
            "{met:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_protected_from_its_clients() -> Result<()> {
    let settings = ["requirepass = \"secret\"", "sentinel-master-name = \"cache\""];
    let shape =
        Shape { settings: settings.map(str::to_owned).to_vec(), ..Shape::standalone(1, "quorum-memory") };
    // Starts without the password, which the test kit's check for a ready cluster does not know.
    let Ok(mut cluster) =
        Cluster::start(Shape { settings: settings[1..].iter().map(|s| (*s).to_owned()).collect(), ..shape })
            .await
    else {
        bail!("no cluster")
    };
    agree(&mut cluster, "cache", 0).await?;
    let (sentinel, data) = (cluster.sentinel_addr(1), cluster.addr(1, 0));
    let mut admin = Connection::open(&data).await?;
    let mut early = Connection::open(&sentinel).await?;
    early.call(&["PING"]).await?;
    admin.call(&["CONFIG", "SET", "requirepass", "secret"]).await?;
    let refused = Value::Error("NOAUTH Authentication required.".to_owned());
    assert_eq!(ask(&sentinel, "SENTINEL MASTERS").await?, refused);
    let mut client = Connection::open(&sentinel).await?;
    assert_eq!(client.call(&["AUTH", "secret"]).await?, Value::ok());
    assert_eq!(client.call(&["PING"]).await?.text().as_deref(), Some("PONG"));
    admin.call(&["CONFIG", "SET", "requirepass", ""]).await?;
    // One client sends requests without reading the replies, and one sends an endless request.
    admin.call(&["CONFIG", "SET", "client-output-buffer-limit", "pubsub 65536 0 0"]).await?;
    let mut deaf = std::net::TcpStream::connect(&sentinel)?;
    deaf.set_write_timeout(Some(TIMEOUT))?;
    let flood = tokio::task::spawn_blocking(move || {
        deaf.write_all(b"SUBSCRIBE a\r\n")?;
        let pings = b"*2\r\n$4\r\nPING\r\n$64\r\n0123456789012345678901234567890123456789012345678901234567890123\r\n".repeat(1000);
        for _ in 0..2000 {
            deaf.write_all(&pings)?;
        }
        std::io::Result::Ok(())
    });
    let ended = flood.await?;
    ensure!(
        ended.is_err_and(|error| error.kind() != std::io::ErrorKind::WouldBlock),
        "it was not disconnected"
    );
    let mut endless = std::net::TcpStream::connect(&sentinel)?;
    let flood = tokio::task::spawn_blocking(move || {
        endless.write_all(b"*100000\r\n")?;
        let words = b"$4\r\nPING\r\n".repeat(1000);
        for _ in 0..1000 {
            endless.write_all(&words)?;
        }
        std::io::Result::Ok(())
    });
    ensure!(flood.await?.is_err(), "a request of a megabyte and more was taken");
    assert_eq!(early.call(&["PING"]).await?.text().as_deref(), Some("PONG"), "the others go on");
    // The limit `maxclients` applies, too.
    admin.call(&["CONFIG", "SET", "maxclients", "2"]).await?;
    let error = Connection::open(&sentinel).await?.receive().await?;
    assert_eq!(error, Value::Error("ERR max number of clients reached".to_owned()));
    Ok(())
}
