//! The link protocol on a data port: malformed traffic, authorization, sessions and limits.
//!
//! The messages are encoded by hand, so that these tests also pin version 1 of the format.

use anyhow::{Context, Result, bail};
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use super::start;

const PING: u8 = 6;
const NOT_RUN: &str = "\x01";
const UNKNOWN: &str = "\x03";
const CANCELLED: &str = "\x04";
const ONE_SLOT: (u8, &[u8]) = (1, b"");
const ONE_SHARD: (u8, &[u8]) = (8, b"\0");
const ALL_SHARDS: (u8, &[u8]) = (9, b"\0");

struct Link {
    connection: Connection,
    /// The encoded ID and token of the session.
    key: Vec<u8>,
    number: usize,
    /// The kind of its batches, and the fields that follow their tags.
    scope: (u8, &'static [u8]),
}

fn varint(number: usize) -> Vec<u8> {
    if number < 0x80 { vec![number as u8] } else { [vec![number as u8 | 0x80], varint(number >> 7)].concat() }
}

fn pack(args: &[&[u8]]) -> Vec<u8> {
    let fields: Vec<_> = args.iter().map(|arg| [&varint(arg.len()), *arg].concat()).collect();
    [varint(args.len()), fields.concat()].concat()
}

fn packed(line: &str) -> Vec<u8> {
    pack(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

/// A transaction with one part, which begins with its kind and database.
fn transaction(name: &str, header: [u8; 2], line: &str) -> Vec<u8> {
    pack(&[name.as_bytes(), b"", &[&header[..], &packed(line)].concat()])
}

async fn log_in(cluster: &Cluster, user: &str) -> Result<Connection> {
    let mut connection = cluster.connect(1, 0).await?;
    assert_eq!(connection.run(&format!("AUTH {user} secret")).await?, Value::ok());
    Ok(connection)
}

#[track_caller]
fn assert_has(reply: impl std::fmt::Debug, expected: &str) {
    assert!(format!("{reply:?}").contains(expected), "expected {expected:?} in {reply:?}");
}

impl Link {
    async fn open(cluster: &Cluster, user: &str) -> Result<Link> {
        let mut link =
            Link { connection: log_in(cluster, user).await?, key: Vec::new(), number: 0, scope: ONE_SLOT };
        assert_eq!(link.connection.run("KVORUM LINK 1").await?, Value::ok());
        link.write(&[2, 0, 0]).await?;
        link.opened().await?;
        Ok(link)
    }

    async fn opened(&mut self) -> Result<()> {
        let message = self.read().await?;
        let key = message.strip_prefix(&[2]).and_then(|rest| rest.strip_suffix(b"\x070-16383"));
        self.key = key.with_context(|| format!("no session: {message:?}"))?.to_vec();
        Ok(())
    }

    async fn write(&mut self, message: &[u8]) -> Result<()> {
        let frame = [format!("${}\r\n", message.len()).as_bytes(), message, b"\r\n"].concat();
        Ok(self.connection.send_raw(&frame).await?)
    }

    /// The next message other than a closure or a pong.
    async fn read(&mut self) -> Result<Vec<u8>> {
        loop {
            match self.connection.receive_within(TIMEOUT).await? {
                Some(Value::Bulk(message)) if matches!(message[0], 4 | PING) => {}
                Some(Value::Bulk(message)) => return Ok(message.to_vec()),
                other => bail!("{other:?}"),
            }
        }
    }

    /// The lane and number of the last batch.
    fn tag(&self) -> Vec<u8> {
        varint(self.number).repeat(2)
    }

    /// Sends a batch that claims to come from a local client of `admin`.
    async fn send(&mut self, is_call: bool, db: u8, commands: &[Vec<u8>]) -> Result<()> {
        self.number += 1;
        let session = &self.key[..self.key.len() - 17];
        let (kind, fields) = self.scope;
        let header = [
            &[kind],
            &self.tag()[..],
            fields,
            session,
            &[is_call.into()],
            b"\0\0\0\0\x01\0\x07\x05admin\0\0",
        ]
        .concat();
        let message = [header, varint(commands.len()), vec![db; commands.len()], commands.concat()].concat();
        for part in message.chunks(1 << 16) {
            self.write(&[&[0, 1], &varint(message.len())[..], part].concat()).await?;
        }
        Ok(())
    }

    /// The next reply. It begins with its status if its lane and number are below 128.
    async fn status(&mut self) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.read().await?[3..]).into_owned())
    }

    async fn batch(&mut self, commands: &[Vec<u8>]) -> Result<String> {
        self.send(false, 0, commands).await?;
        self.status().await
    }

    async fn run(&mut self, line: &str) -> Result<String> {
        self.batch(&[packed(line)]).await
    }

    async fn call(&mut self, line: &str) -> Result<String> {
        self.send(true, 0, &[packed(line)]).await?;
        self.status().await
    }

    /// Asks about a batch of another session.
    async fn verdict(&mut self, key: &[u8], tag: &[u8]) -> Result<String> {
        self.write(&[&[2, 1], key, &[1], tag].concat()).await?;
        let status = self.status().await?;
        self.opened().await?;
        Ok(status)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_are_validated_authorized_and_bounded() -> Result<()> {
    let shape = Shape { servers: 1, shards: 1, ..Shape::default() };
    let cluster = start(shape, &["enable-debug-command = \"local\""]).await?;
    let mut setup = cluster.connect(1, 0).await?;
    for user in
        ["admin on >secret ~* &* +@all", "app on >secret ~app* +@string +eval +publish", "default off"]
    {
        assert_eq!(setup.run(&format!("ACL SETUSER {user}")).await?, Value::ok());
    }
    let admin = &mut log_in(&cluster, "admin").await?;
    the_handshake_is_checked(&cluster, admin).await?;
    malformed_batches_run_nothing(&cluster, admin).await?;
    batches_across_slots_are_checked(&cluster, admin).await?;
    a_link_has_only_its_own_permissions(&cluster, admin).await?;
    only_the_token_closes_and_queries_a_session(&cluster).await?;
    a_verdict_does_not_overtake_a_large_reply(&cluster, admin).await?;
    waits_and_scripts_delay_no_other_batch(&cluster, admin).await?;
    buffers_are_bounded(&cluster, admin).await?;
    a_link_has_no_idle_timeout(&cluster, admin).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_wait_for_memory() -> Result<()> {
    const BATCHES: usize = 80;
    let shape = Shape { servers: 1, shards: 1, ..Shape::default() };
    let cluster = start(shape, &["server-memory = \"128mb\"", "read-mode = \"lease\""]).await?;
    let mut admin = cluster.connect(1, 0).await?;
    assert_eq!(admin.run("ACL SETUSER app on >secret ~* +@all").await?, Value::ok());
    // With a lease, each read has its reply before the next one starts.
    let mut reader = Link::open(&cluster, "app").await?;
    assert_has(reader.run("SETRANGE large 4999999 x").await?, ":5000000");
    for _ in 0..BATCHES / 2 {
        reader.send(false, 0, &[packed("GET large")]).await?;
    }
    let mut bytes = 0;
    while bytes < BATCHES / 2 * 5_000_000 {
        let message = reader.read().await?;
        assert_eq!(message[0], 0, "expected a part of a reply: {message:?}");
        bytes += message.len();
    }

    // These reads have all started before the first reply exists.
    assert_has(admin.run("SETRANGE medium 1999999 x").await?, "2000000");
    let mut slow = Link::open(&cluster, "app").await?;
    assert_eq!(admin.run("CLIENT PAUSE 1000 ALL").await?, Value::ok());
    for _ in 0..BATCHES {
        slow.send(false, 0, &[packed("GET medium")]).await?;
    }
    let mut postponed = 0;
    let mut bytes = 0;
    while postponed + bytes / 2_000_000 < BATCHES {
        let message = slow.read().await?;
        if message[0] == 0 {
            bytes += message.len();
        } else {
            assert_eq!(String::from_utf8_lossy(&message[3..]), NOT_RUN);
            postponed += 1;
        }
    }
    assert!(postponed < BATCHES);

    let mut writer = Link::open(&cluster, "app").await?;
    assert_eq!(admin.run("CLIENT PAUSE 60000 WRITE").await?, Value::ok());
    let batch = [pack(&[b"SET", b"large", &vec![0; 1 << 20]])];
    for _ in 0..BATCHES {
        writer.send(false, 0, &batch).await?;
    }
    assert_eq!(writer.status().await?, NOT_RUN);
    Ok(())
}

async fn the_handshake_is_checked(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    assert_has(cluster.connect(1, 0).await?.run("KVORUM LINK 1").await?, "NOAUTH");
    for (line, expected) in [
        ("KVORUM LINK 2", "NOPROTO"),
        ("EVAL redis.call('kvorum','link','1') 0", "not allowed from script"),
        ("MULTI", "OK"),
        ("KVORUM LINK 1", "not allowed inside a transaction"),
        ("DISCARD", "OK"),
    ] {
        assert_has(admin.run(line).await?, expected);
    }
    for (bytes, cause) in
        [("GET a\r\n", "frame header"), ("$999999\r\n", "frame length"), ("$1\r\nx\r\n", "message kind")]
    {
        let mut link = Link::open(cluster, "app").await?;
        assert_has(link.connection.ask_within(TIMEOUT, bytes.as_bytes()).await?, cause);
        assert!(link.connection.receive_within(TIMEOUT).await.is_err());
    }
    Ok(())
}

async fn malformed_batches_run_nothing(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let mut link = Link::open(cluster, "admin").await?;
    for (command, cause) in [
        (vec![3, 200], "malformed command"),
        ([packed("GET a"), vec![0]].concat(), "malformed command"),
        (packed("SET a"), "wrong number of arguments"),
        (packed("stop-waiting 1"), "unknown command"),
        (packed("PUBLISH a b"), "only data commands"),
        (packed("BLPOP a 0"), "must be alone"),
        (packed("flushall-slots 0-16383 GET a"), "malformed command"),
        (packed("exec-writes"), "malformed transaction"),
        (packed("exec-reads x"), "malformed transaction"),
        (packed("exec-reads  \x01*2\r\n"), "malformed transaction"),
        (transaction("exec-reads", [0, 0], "DEL a"), "malformed transaction"),
        (transaction("exec-writes", [0, 0], "SET a 1"), "malformed transaction"),
        (transaction("exec-writes", [0, 0], "stop-waiting 1"), "malformed transaction"),
        (transaction("exec-writes", [0, 99], "DEL a"), "out of range"),
        (transaction("exec-reads", [0, 0], "WATCH a"), "not allowed inside"),
    ] {
        assert_has(link.batch(&[packed("SET a 1"), command]).await?, cause);
    }
    assert_has(link.batch(&[]).await?, "malformed command");
    assert_has(
        link.batch(&[pack(&[b"SET", b"a", &vec![0; 1 << 20]]), packed("GET a")]).await?,
        "exceeds 1 MiB",
    );
    assert_has(link.run("MSET a 1 b 2").await?, "CROSSSLOT");
    assert_has(link.run("SWAPDB 0 0").await?, "cluster mode");
    link.send(false, 99, &[packed("SET a 1")]).await?;
    assert_has(link.status().await?, "out of range");
    link.send(false, 3, &[transaction("exec-writes", [0, 0], "DEL a")]).await?;
    assert_has(link.status().await?, "malformed transaction");
    assert_eq!(admin.run("DBSIZE").await?, Value::Integer(0));
    assert_has(link.run("DECR a").await?, ":-1");
    assert_has(admin.run("INFO commandstats").await?, "cmdstat_decr:calls=1,");
    Ok(())
}

async fn batches_across_slots_are_checked(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let mut link = Link::open(cluster, "app").await?;
    for scope in [ONE_SHARD, ALL_SHARDS] {
        link.scope = scope;
        assert_has(link.run("MSET app1 1 app2 2").await?, "+OK");
        assert_has(link.run("MSET app1 3 secret 3").await?, "NOPERM");
        assert_has(link.batch(&[transaction("exec-reads", [0, 0], "MGET app1 secret")]).await?, "NOPERM");
        assert_has(link.run("EVAL redis.call('set','secret',1) 2 app1 app2").await?, "ACL failure in script");
    }
    let mut link = Link::open(cluster, "admin").await?;
    link.scope = ONE_SHARD;
    assert_has(link.run("BLPOP a b 0").await?, "CROSSSLOT");
    link.scope = ALL_SHARDS;
    for command in ["FLUSHALL", "WATCH a b"] {
        assert_has(link.run(command).await?, "the coordinator does not run");
    }
    link.send(false, 1, &[packed("SET a 1")]).await?;
    assert_has(link.status().await?, "the coordinator does not run");
    for (read, value) in
        [("GETDEL app1", Value::bulk("1")), ("GETDEL app2", Value::bulk("2")), ("GET secret", Value::Null)]
    {
        assert_eq!(admin.run(read).await?, value);
    }
    Ok(())
}

async fn a_link_has_only_its_own_permissions(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let mut link = Link::open(cluster, "app").await?;
    assert_has(link.run("INCR app").await?, ":1");
    for command in [
        packed("GET hidden"),
        packed("flushall-slots 0-16383 FLUSHALL"),
        transaction("exec-reads", [0, 0], "GET hidden"),
        transaction("exec-reads", [2, 0], "channel message"),
        pack(&[b"exec-reads", b"\0\x01\x06hidden"]),
    ] {
        assert_has(link.batch(&[command]).await?, "NOPERM");
    }
    assert_has(
        link.run("EVAL redis.call('del','app') 1 app").await?,
        "has no permissions to run the 'del' command",
    );
    assert_has(link.call("SAVE").await?, "NOPERM");
    assert_has(link.call("AUTH admin secret").await?, "cannot be called");
    assert_has(admin.run("ACL LOG").await?, "hidden");
    admin.run("ACL SETUSER app -incr").await?;
    assert_has(link.run("INCR app").await?, "NOPERM");
    admin.run("ACL DELUSER app").await?;
    assert!(link.connection.receive_within(TIMEOUT).await.is_err());

    let mut link = Link::open(cluster, "admin").await?;
    assert_eq!(admin.run("DEBUG SLEEP 0").await?, Value::ok());
    assert_has(link.call("DEBUG SLEEP 0").await?, "DEBUG command not allowed");
    assert_has(link.run("DEBUG OBJECT app").await?, "DEBUG command not allowed");
    Ok(())
}

async fn only_the_token_closes_and_queries_a_session(cluster: &Cluster) -> Result<()> {
    let mut owner = Link::open(cluster, "admin").await?;
    let mut other = Link::open(cluster, "admin").await?;
    assert_has(owner.run("INCR counter").await?, ":1");
    other.key.clone_from(&owner.key);
    assert_eq!(other.run("INCR counter").await?, NOT_RUN);
    let mut wrong = owner.key.clone();
    wrong[10] ^= 1;
    other.write(&[&[3], &wrong[..]].concat()).await?;
    assert_eq!(other.verdict(&wrong, &owner.tag()).await?, UNKNOWN);
    assert_has(owner.run("INCR counter").await?, ":2");
    assert_has(other.verdict(&owner.key, &owner.tag()).await?, ":2");
    assert_eq!(owner.run("INCR counter").await?, NOT_RUN);
    Ok(())
}

async fn a_verdict_does_not_overtake_a_large_reply(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    // The reply exceeds the reply cache and the socket buffers.
    let mut link = Link::open(cluster, "admin").await?;
    assert_has(link.run("SETRANGE huge 15999999 x").await?, ":16000000");
    link.send(false, 0, &[packed("GETDEL huge")]).await?;
    link.read().await?;
    let open = [&[2, 1], &link.key[..], &[1], &link.tag()[..]].concat();
    link.write(&open).await?;
    // A later commit gives the leader time to answer while the reply is stalled.
    admin.run("INCR counter").await?;
    let mut message = link.read().await?;
    while message[0] == 0 {
        message = link.read().await?;
    }
    assert_eq!(message[0], 2, "expected a session without a verdict: {message:?}");
    Ok(())
}

async fn waits_and_scripts_delay_no_other_batch(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let mut link = Link::open(cluster, "admin").await?;
    for (setup, line, kind) in
        [("PING", "BLPOP queue 0", 4), ("CLIENT PAUSE 60000 WRITE", "RPUSH queue x", 5)]
    {
        admin.run(setup).await?;
        link.send(false, 0, &[packed(line)]).await?;
        let cancellation = [vec![kind], link.tag()].concat();
        assert_has(link.run("LLEN queue").await?, ":0");
        link.write(&cancellation).await?;
        assert_eq!(link.status().await?, CANCELLED);
    }
    assert_has(link.call("CLIENT UNPAUSE").await?, "+OK");
    assert_eq!(link.run("BLPOP queue 0.01").await?, CANCELLED, "the leader has a timer of its own");

    // The script may be killed before it reaches the default threshold.
    assert_eq!(admin.run("CONFIG SET slowlog-log-slower-than 0").await?, Value::ok());
    link.send(false, 0, &[pack(&[b"EVAL_RO", b"while true do end", b"0"])]).await?;
    let mut first = link.run("SCRIPT KILL").await?;
    while first.contains("NOTBUSY") {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        first = link.run("SCRIPT KILL").await?;
    }
    assert_has([first, link.status().await?], "killed by user");
    assert_has(admin.run("SLOWLOG GET").await?, "while true");
    assert_eq!(admin.run("CONFIG SET slowlog-log-slower-than 10000").await?, Value::ok());

    // A repeated lane ends the link, and with it the session and its waiter.
    link.send(false, 0, &[packed("BLPOP queue 0")]).await?;
    link.run("INCR counter").await?;
    link.number -= 2;
    assert_has(link.run("BLPOP queue 0").await, "lane: it is in use");
    Link::open(cluster, "admin").await?;
    admin.run("RPUSH queue job").await?;
    assert_eq!(admin.run("LLEN queue").await?, Value::Integer(1));
    Ok(())
}

async fn buffers_are_bounded(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    const READS: usize = 1000;
    assert_eq!(admin.run("CONFIG SET client-query-buffer-limit 1mb").await?, Value::ok());
    let mut link = Link::open(cluster, "admin").await?;
    assert_has(
        link.batch(&[pack(&[b"SET", b"large", &vec![0; 3 << 20]])]).await?,
        "client-query-buffer-limit",
    );
    assert_has(link.batch(&[pack(&vec![&b""[..]; 200_000])]).await?, "invalid multibulk length");
    assert_has(link.run("SETRANGE large 59999 x").await?, ":60000");

    let mut wide = Vec::new();
    for expected in [":60000", ":60000", ":60000", "250000 per user"] {
        let mut link = Link { number: 65_534, ..Link::open(cluster, "admin").await? };
        assert_has(link.run("STRLEN large").await?, expected);
        wide.push(link);
    }

    // The leader stops reading from a link that does not take its replies, so the last batch has to wait.
    let mut slow = Link::open(cluster, "admin").await?;
    for line in std::iter::repeat_n("GET large", READS).chain(["INCR order"]) {
        slow.send(false, 0, &[packed(line)]).await?;
    }
    wait::until("replies wait for the slow link", async || {
        admin.run("CLIENT LIST").await.is_ok_and(|list| format!("{list:?}").contains("events=rw"))
    })
    .await?;
    assert_has(link.run("INCR order").await?, ":1");
    let mut bytes = 0;
    for _ in 0..=READS {
        bytes += slow.read().await?.len();
    }
    assert_eq!(bytes / 60_000, READS);
    Ok(())
}

async fn a_link_has_no_idle_timeout(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let mut link = Link::open(cluster, "admin").await?;
    assert_eq!(admin.run("CONFIG SET timeout 1").await?, Value::ok());
    assert!(admin.receive_within(TIMEOUT).await.is_err());
    assert_has(link.run("INCR order").await?, ":3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_commands_of_many_proxies_leave_lanes_for_others() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-memory"), &[]).await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct.run("ACL SETUSER app on >secret ~* +@all").await?;
    direct.run("RPUSH jobs first first first last").await?;
    let mut links = Vec::new();
    for expected in ["first", "first", "first", "max number of blocked proxy requests"] {
        let mut link = Link::open(&cluster, "app").await?;
        // The lane that a proxy uses when this many of its clients are blocked.
        link.number = 60_000;
        assert_has(link.batch(&[packed("BLPOP jobs 0")]).await?, expected);
        links.push(link);
    }
    assert_has(links[3].batch(&[packed("SET k v")]).await?, "+OK");
    assert_has(Link::open(&cluster, "app").await?.batch(&[packed("BLPOP jobs 0")]).await?, "last");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_link_that_has_had_heartbeats_ends_when_it_is_silent() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let mut without = Link::open(&cluster, "default").await?;
    let mut link = Link::open(&cluster, "default").await?;
    link.write(&[11]).await?;
    assert_eq!(link.read().await?[..2], [9, 1], "the answer has the shard's clock");
    assert_has(link.read().await, "the link timed out");
    assert_has(without.run("INCR n").await?, ":1");
    Ok(())
}
